//! The command `naru`.
#![forbid(unsafe_code)]

use std::process::ExitCode;

use clap::Parser;

fn main() -> ExitCode {
    naru::cli::complete();
    naru::cli::run(naru::cli::Cli::parse(), lb_object::OBJECT)
}
