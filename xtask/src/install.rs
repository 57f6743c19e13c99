//! `cargo xtask install`: builds the programs that a cluster's nodes need, and runs `naru install`.

use std::{
    ffi::OsString,
    process::{Command, ExitCode, Stdio},
};

use anyhow::{Context, Result};

use crate::{
    arch::Arch,
    host,
    image::UNPUBLISHED_REPOSITORY,
    setup::{self, Task},
};

pub(crate) const HELP: &str = "\
Builds the static program for this machine and for the nodes' architectures, and runs `naru install`
with the same options. docs/commands.md lists them.

Examples:
  cargo xtask install --addresses 192.168.56.11-192.168.56.13
  cargo xtask install --dry-run";

/// Command-line options of `cargo xtask install`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// The options of `naru install`
    #[arg(
        value_name = "OPTION",
        allow_hyphen_values = true,
        trailing_var_arg = true
    )]
    options: Vec<OsString>,
}

/// Runs `cargo xtask install`.
pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    setup::ensure_prerequisites(&[Task::Build, Task::Install])?;
    let naru = Arch::HOST.build_static_naru(UNPUBLISHED_REPOSITORY)?;
    let [mut ask, mut install] = [(); 2].map(|()| Command::new(&naru));
    for command in [&mut ask, &mut install] {
        command.arg("install").args(&args.options);
    }
    let answer = ask
        .arg("--list-missing-architectures")
        .stderr(Stdio::inherit())
        .output();
    let answer = answer.with_context(|| format!("cannot run {}", naru.display()))?;
    if !answer.status.success() {
        return Ok(answer
            .status
            .code()
            .map_or(ExitCode::FAILURE, |code| (code as u8).into()));
    }
    if String::from_utf8_lossy(&answer.stdout).contains(Arch::CROSS.name()) {
        setup::ensure_prerequisites(Task::for_arch(Arch::CROSS))?;
        let program = Arch::CROSS.build_static_naru(UNPUBLISHED_REPOSITORY)?;
        install.arg("--program").arg(program);
    }
    host::exec(&mut install)
}
