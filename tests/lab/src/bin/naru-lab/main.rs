//! The `naru-lab` command, which runs Naru in a LAN of network namespaces for demos and
//! experiments.
#![forbid(unsafe_code)]

mod demo;
mod ingress;
mod interactive;
mod reach;
mod server;
mod udp_wildcard;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context;
use clap::{Parser, Subcommand};
use naru_lab::Topology;
use naru_lab::scenario::{Scenario, traffic};

/// Run Naru in a LAN of network namespaces, with real servers as pods.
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
        /// Path of the `naru` binary
        #[arg(long, value_name = "PATH")]
        naru: PathBuf,
        /// Exit after the last step, also on a terminal
        #[arg(long)]
        once: bool,
    },
    /// Create and control a LAN of network namespaces
    Lab(interactive::Args),
    /// Run the daemon that owns a lab created by `lab up`.
    #[command(hide = true)]
    Keep(interactive::DaemonArgs),
    /// Generate the files in vagrant/ from the topology.
    #[command(hide = true)]
    Testbed {
        /// The output directory.
        dir: PathBuf,
    },
    /// Run the HTTP and UDP server of a pod.
    #[command(hide = true)]
    Pod(server::Args),
    /// Check that pods are reachable at the given addresses.
    #[command(hide = true)]
    Reach(reach::Args),
    /// Run an nginx-based ingress controller inside a pod.
    #[command(hide = true)]
    Ingress(ingress::Args),
    /// Run a client of a scenario.
    #[command(hide = true)]
    ScenarioClient { dir: PathBuf, scenario: String },
    /// Run the server of a scenario's backend.
    #[command(hide = true)]
    ScenarioServer {
        dir: PathBuf,
        name: String,
        addresses: Vec<SocketAddr>,
    },
}

fn main() -> ExitCode {
    let result = match Arguments::parse().command {
        Command::Demo { naru, once } => demo::run(&naru, once),
        Command::Lab(args) => interactive::run(&args),
        Command::Keep(args) => interactive::run_daemon(&args),
        Command::Testbed { dir } => {
            naru_lab::testbed::write_files(&Topology::three_nodes_five_pods(), &dir)
                .with_context(|| format!("cannot write below {}", dir.display()))
        }
        Command::Pod(args) => server::run(args),
        Command::Reach(args) => reach::run(&args),
        Command::Ingress(args) => ingress::run(args),
        Command::ScenarioClient { dir, scenario } => {
            let scenario = scenario.parse::<Scenario>().map_err(Into::into);
            scenario.map(|scenario| traffic::run_client(&dir, scenario))
        }
        Command::ScenarioServer {
            dir,
            name,
            addresses,
        } => traffic::run_server(&dir, &name, &addresses).map_err(Into::into),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("naru-lab: {error:#}");
            ExitCode::FAILURE
        }
    }
}
