//! The command `naru-lab`: shows Naru at work on a LAN of network namespaces.
#![forbid(unsafe_code)]

mod demo;
mod ingress;
mod interactive;
mod reach;
mod server;
mod udp_wildcard;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context;
use clap::{Parser, Subcommand};
use naru_lab::Topology;

/// A LAN of network namespaces with real servers as pods.
#[derive(Parser)]
#[command(version, arg_required_else_help = true)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run a demo of Naru, and check each step.
    ///
    /// Needs root. The demo uses its own network namespaces and removes them at the end, also after
    /// Ctrl-C (exit code 130).
    Demo {
        /// The `naru` program
        #[arg(long, value_name = "PATH")]
        naru: PathBuf,
        /// Exit after the last step, also on a terminal
        #[arg(long)]
        once: bool,
    },
    /// Create and control a LAN of network namespaces
    Lab(interactive::Args),
    /// Keeps a lab that is up.
    #[command(hide = true)]
    Keep(interactive::KeeperArgs),
    /// Writes what vagrant/ is made of out of the topology.
    #[command(hide = true)]
    Testbed {
        /// Where to.
        dir: PathBuf,
    },
    /// Serves as a pod.
    #[command(hide = true)]
    Pod(server::Args),
    /// Checks that addresses lead to pods.
    #[command(hide = true)]
    Reach(reach::Args),
    /// Serves as an ingress controller, in a pod.
    #[command(hide = true)]
    Ingress(ingress::Args),
}

fn main() -> ExitCode {
    let result = match Arguments::parse().command {
        Command::Demo { naru, once } => demo::run(&naru, once),
        Command::Lab(args) => interactive::run(&args),
        Command::Keep(args) => interactive::keep(&args),
        Command::Testbed { dir } => naru_lab::testbed::write(&Topology::nuc(), &dir)
            .with_context(|| format!("cannot write below {}", dir.display())),
        Command::Pod(args) => server::run(args),
        Command::Reach(args) => reach::run(&args),
        Command::Ingress(args) => ingress::run(args),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("naru-lab: {error:#}");
            ExitCode::FAILURE
        }
    }
}
