//! The entry point of the `naru` binary.
#![forbid(unsafe_code)]

use std::process::ExitCode;

fn main() -> ExitCode {
    naru::build_info::register(env!("NARU_COMMIT"), option_env!("NARU_IMAGE_REPOSITORY"));
    naru::cli::print_shell_completions_if_requested();
    naru::cli::run(naru::cli::parse_arguments(), lb_object::COMPRESSED_OBJECT)
}
