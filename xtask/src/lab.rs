//! `cargo xtask lab`: creates and controls a LAN of network namespaces for experiments.

use std::process::ExitCode;

use anyhow::Result;

use crate::{
    controlplane, host, image,
    setup::{self, Task},
};

pub(crate) const HELP: &str = "\
Creates a LAN of network namespaces with an agent on every node. It stays until `lab down`.
Needs root, or sudo. docs/dev/lab.md is a tutorial.

Examples:
  cargo xtask lab up nuc                 # three nodes, a client, five servers
  cargo xtask lab up nuc --nodes 7
  cargo xtask lab up nuc --kubernetes    # a Kubernetes cluster on the nodes
  # Bring up a scenario of the tests. `lab event` runs its event.
  cargo xtask lab up scenario join dsr ipv6 agent-killed
  cargo xtask lab exec client curl -s 192.168.56.11
  cargo xtask lab exec nuc01 naru status
  cargo xtask lab cut nuc02        # unplug the cable; `heal nuc02` plugs it in
  cargo xtask lab off nuc02        # cut the power; `on nuc02` turns it on
  cargo xtask lab status           # machines, and which node owns each address
  cargo xtask lab logs nuc01 -f    # log of the agent on nuc01
  cargo xtask lab down             # remove everything, also after a crash

`cargo xtask lab help` lists all commands. If there are several labs, choose one with `--lab NAME`.";

/// Command-line arguments of `cargo xtask lab`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// The lab command and its arguments
    #[arg(
        trailing_var_arg = true,
        allow_hyphen_values = true,
        required = true,
        value_name = "up | exec | cut | heal | off | on | event | status | logs | down"
    )]
    words: Vec<String>,
}

/// Runs `cargo xtask lab`: builds the binaries if a lab is being created, then replaces this
/// process with `naru-lab`.
pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    let kubernetes = args.words.iter().any(|word| word == "--kubernetes");
    let bin_dir = host::target_dir().join("debug");
    let lab_binary = bin_dir.join("naru-lab");
    // Other commands skip the build, so that they start at once and do not replace the binaries of
    // a running lab.
    if args.words.iter().any(|word| word == "up") || !lab_binary.is_file() {
        let mut tasks = vec![Task::Build, Task::Lab];
        if kubernetes {
            tasks.extend([Task::ControlPlane, Task::Image]);
        }
        setup::ensure_prerequisites(&tasks)?;
        host::build_debug_binaries()?;
    }
    let mut command = host::root_command_with_env(&lab_binary)?;
    command.arg("lab").arg("--naru").arg(bin_dir.join("naru"));
    if kubernetes {
        let control_plane_dir = controlplane::ensure_control_plane_binaries()?;
        command.arg("--control-plane").arg(control_plane_dir);
        command
            .arg("--image")
            .arg(image::build_default_image()?.write_archive()?);
    }
    host::exec(command.args(&args.words))
}
