//! `cargo xtask bench`: builds release binaries, then replaces this process with `naru-bench`.

#[path = "../../../bench/src/args.rs"]
mod args;

use std::{env, process::ExitCode};

use anyhow::Result;

pub(crate) use self::args::Bench;
use crate::{
    controlplane, host,
    setup::{self, Task},
};

/// Builds release binaries, and executes `naru-bench` as root with the user's arguments.
pub(crate) fn run(bench: &Bench) -> Result<ExitCode> {
    let tasks: &[Task] = match bench {
        Bench::Forward(_) | Bench::Gossip(_) => &[Task::Build, Task::Lab],
        Bench::Cluster(_) => &[Task::Build, Task::Lab, Task::Bench, Task::ControlPlane],
        _ => &[Task::Build, Task::Lab, Task::Bench],
    };
    setup::ensure_prerequisites(tasks)?;
    let bin_dir = host::build_release_binaries(&["naru", "naru-lab", "naru-bench"])?;
    let mut command = host::root_command_with_env(&bin_dir.join("naru-bench"))?;
    // Skips the program name and the `bench` subcommand.
    command.args(env::args_os().skip(2));
    command
        .arg("--docs")
        .arg(host::workspace_root().join("docs"));
    if let Bench::Cluster(_) = bench {
        let binary_dir = controlplane::ensure_control_plane_binaries()?;
        command.arg("--control-plane").arg(binary_dir);
    }
    host::exec(&mut command)
}
