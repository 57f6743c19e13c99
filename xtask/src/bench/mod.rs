//! `cargo xtask bench`: builds what a benchmark needs, then replaces this process with `naru-bench`.

#[path = "../../../bench/src/args.rs"]
mod args;
mod first_build;

use std::{
    env,
    path::{Path, PathBuf},
    process::ExitCode,
};

use anyhow::Result;

pub(crate) use self::args::Bench;
use crate::{
    arch::Arch,
    controlplane, host, image, past_commits,
    setup::{self, Task},
};

const PROGRAM: &str = "naru-bench";

/// Builds what the benchmark needs, and executes `naru-bench` as root with the user's arguments.
pub(crate) fn run(bench: &Bench) -> Result<ExitCode> {
    if let Bench::Build { commit } = bench {
        return first_build::compare_with(commit);
    }
    // `env` sets the variables, because sudo would drop them.
    let mut command = host::root_command_with_env(Path::new("env"))?;
    setup::ensure_prerequisites(list_setup_tasks(bench))?;
    if let Bench::Compare(args) = bench {
        let other = past_commits::ensure_program_of_revision(&args.commit, PROGRAM)?;
        command.arg(format!("NARU_OTHER_BENCH={}", other.display()));
    } else if !matches!(bench, Bench::Forward(_)) {
        let naru = Arch::HOST.build_static_naru(image::UNPUBLISHED_REPOSITORY)?;
        command.arg(format!("NARU_BIN={}", naru.display()));
    }
    command.arg(build_benchmarks(bench)?.join(PROGRAM));
    // Skips the program name and the `bench` subcommand.
    command.args(env::args_os().skip(2));
    if !matches!(bench, Bench::Compare(_)) {
        command
            .arg("--docs")
            .arg(host::workspace_root().join("docs"));
    }
    if let Bench::Cluster(_) | Bench::Metallb(_) = bench {
        let binary_dir = controlplane::ensure_control_plane_binaries()?;
        command.arg("--control-plane").arg(binary_dir);
    }
    if let Bench::Metallb(_) = bench {
        controlplane::ensure_metallb()?;
        command
            .arg("--image")
            .arg(image::build_default_image()?.write_archive()?);
    }
    host::exec(&mut command)
}

const fn list_setup_tasks(bench: &Bench) -> &'static [Task] {
    use Task::{Bench as Peers, Build, ControlPlane, Image, Lab, Package};
    match bench {
        Bench::Forward(_) | Bench::Compare(_) => &[Build, Lab],
        Bench::Gossip(_) => &[Build, Lab, Package],
        Bench::Cluster(_) => &[Build, Lab, Package, Peers, ControlPlane],
        Bench::Metallb(_) => &[Build, Lab, Image, ControlPlane],
        _ => &[Build, Lab, Package, Peers],
    }
}

/// Builds `naru-bench` and `naru-lab`, and returns their directory. They are optimised only if their own
/// work is measured. The kernel programs are the same in every profile.
fn build_benchmarks(bench: &Bench) -> Result<PathBuf> {
    match bench {
        Bench::Forward(_) | Bench::Compare(_) | Bench::Cluster(_) | Bench::Metallb(_) => {
            let mut build = host::cargo_command("build");
            host::run_command(build.args(["--workspace", "--bin", PROGRAM, "--bin", "naru-lab"]))?;
            Ok(host::target_dir().join("debug"))
        }
        _ => host::build_release_binaries(&["naru-lab", PROGRAM]),
    }
}
