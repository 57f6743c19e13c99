//! The task runner for developing Naru: set-up, tests, benchmarks and packaging.
//! `cargo xtask --help` lists the tasks.
#![forbid(unsafe_code)]

mod arch;
mod bench;
mod check;
mod controlplane;
mod debian_root;
mod docs;
mod files;
mod host;
mod image;
mod install;
mod lab;
mod package;
mod past_commits;
mod release;
mod run;
mod setup;
mod test;
mod testbed;
mod tidy;

use std::process::ExitCode;

use clap::{Parser, Subcommand};

/// Sets up, runs and tests Naru.
#[derive(Parser)]
#[command(
    name = "cargo xtask",
    bin_name = "cargo xtask",
    after_help = "Examples:
  cargo xtask run               # a demo in network namespaces
  cargo xtask lab up nuc        # a LAN of network namespaces to experiment with
  cargo xtask test              # install what is missing, then run the tests
  cargo xtask test lint unit    # only the tests that need no root rights
  cargo xtask check             # quick checks while writing code"
)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Install what `cargo build` needs: a compiler and a linker for eBPF
    #[command(after_help = setup::HELP)]
    Setup(setup::Args),
    /// Run a demo in network namespaces, or `naru` on this host
    #[command(after_help = run::HELP)]
    Run(run::Args),
    /// Create a LAN of network namespaces to experiment with
    #[command(after_help = lab::HELP)]
    Lab(lab::Args),
    /// Run the benchmarks
    #[command(subcommand)]
    Bench(Box<bench::Bench>),
    /// Run the tests
    #[command(after_help = test::HELP)]
    Test(test::Args),
    /// Run rustfmt, clippy and the unit tests
    Check,
    /// Run the fuzz targets, each for a limited time
    #[command(after_help = test::fuzz::HELP)]
    Fuzz(test::fuzz::Args),
    /// Record how many instructions the BPF verifier processes on each kernel
    #[command(after_help = test::kernel::HELP)]
    Verifier,
    /// Install or upgrade Naru in the cluster of kubectl
    #[command(after_help = install::HELP)]
    Install(install::Args),
    /// Build the Debian package
    #[command(after_help = package::HELP)]
    Package(package::Args),
    /// Build the container image
    #[command(after_help = image::HELP)]
    Image(image::Args),
    /// Build the package and the box for the virtual machines of vagrant/
    #[command(after_help = testbed::HELP)]
    Testbed,
    /// Build all files of a release, for x86-64 and arm64
    #[command(after_help = release::HELP)]
    Release(release::Args),
    /// Generate the documentation pages and tables that are derived from the code
    #[command(after_help = docs::HELP)]
    Docs,
    /// Build the manual as a site with navigation and search
    #[command(after_help = docs::site::HELP)]
    Site,
}

fn main() -> ExitCode {
    let result = match Cli::parse().command {
        Command::Setup(args) => setup::run(&args),
        Command::Run(args) => run::run(&args),
        Command::Lab(args) => lab::run(&args),
        Command::Bench(bench) => bench::run(&bench),
        Command::Test(args) => test::run(&args),
        Command::Check => check::run(),
        Command::Fuzz(args) => test::fuzz::run(&args),
        Command::Verifier => test::kernel::update_verifier_baseline(),
        Command::Install(args) => install::run(&args),
        Command::Package(args) => package::run(&args),
        Command::Image(args) => image::run(&args),
        Command::Testbed => testbed::run(),
        Command::Release(args) => release::run(&args),
        Command::Docs => docs::run(),
        Command::Site => docs::site::run(),
    };
    match result {
        Ok(code) => code,
        Err(error) => {
            eprintln!("cargo xtask: {error:#}");
            ExitCode::FAILURE
        }
    }
}
