//! The command line: what `naru` understands, and what people get to see.

mod agent;
mod check;
mod complete;
mod controller;
mod dirs;
mod election_report;
mod in_cluster;
mod man;
mod owner;
mod pools;
mod show;
mod status;
mod table;
mod top;

use std::{
    ffi::OsString,
    io::IsTerminal,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::ExitCode,
};

use clap::{Parser, Subcommand, ValueEnum};
use clap_complete::{ArgValueCompleter, Shell};
use lb_common::Protocol;
use lb_node::datapath;
use lb_source::{Source, flags::Vip, metallb::crd};
use tracing_subscriber::EnvFilter;

pub use self::complete::complete;
use crate::control::{self, Question, Reply, Request, client::ClientError};

/// What the client of a cluster says of each attempt is told once, by whoever asked.
const DEFAULT_LOG: &str = "info,kube_client=off,kube_runtime::watcher=error";

const EXAMPLES: &str = "\
Examples:
  Balance one address over two servers, on the interface eth0:
    naru agent --vip 192.168.56.11:80 --backend 10.0.0.11:8080 --backend 10.0.0.12:8080 --interface eth0
  Serve the Services and EndpointSlices in a directory, and apply changes to it:
    naru agent --manifests /etc/naru/manifests --interface eth0
  Validate that directory without changing anything:
    naru check /etc/naru/manifests
  Show the state, and which backend a client would get:
    naru status
    naru top
    naru explain 192.168.56.1:40000 192.168.56.11:80
  Take a server out of service for maintenance, and put it back:
    naru drain 10.0.0.11
    naru drain 10.0.0.11 --undo
  Remove everything from the kernel:
    naru detach

Exit status:
  0  success
  1  failure, or `naru check` found a problem
  2  invalid command line
  3  no agent is running
  4  `naru status --check`: a service has no backend, or no node answers for an address;
     `naru check --strict`: the source is valid, but there are notes
  5  `naru status --check`: the agent does not answer
  78 under systemd: the agent cannot start until its arguments, its rights or the kernel change";

/// An L4 load balancer in the Linux kernel, for bare-metal Kubernetes and for plain Linux.
#[derive(Debug, Parser)]
#[command(name = "naru", version, after_help = EXAMPLES, max_term_width = 100)]
pub struct Cli {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    dirs: dirs::Dirs,
}

/// How to print a reply.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
enum Format {
    /// For people.
    #[default]
    Table,
    /// For programs.
    Json,
}

#[derive(Debug, clap::Args)]
struct Output {
    /// Print a table or JSON
    #[arg(short, long, value_name = "FORMAT", default_value = "table")]
    output: Format,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run the load balancer on this host
    Agent(Box<agent::Args>),
    /// Assign addresses to the cluster's Services of type LoadBalancer
    Controller(controller::Args),
    /// Validate manifests or a configuration file, without changing anything
    #[command(after_help = "\
The exit status is 0 if the source is valid, and 1 if it has problems. If an object in a directory
of manifests is invalid, the agent still applies the others. It rejects an invalid configuration
file as a whole.

Examples:
  naru check /etc/naru/manifests
  naru check --strict web.yaml")]
    Check {
        /// Directory of Kubernetes YAML, one file of it, or a configuration file
        path: PathBuf,
        /// Exit with status 4 if the source is valid but there are notes
        #[arg(long)]
        strict: bool,
        #[command(flatten)]
        output: Output,
    },
    /// Show the agent's state: problems, interfaces, announced addresses, packets by verdict
    Status(status::Args),
    /// Show the routers that this node speaks BGP to, and how many routes they have from it
    Bgp(Output),
    /// List the services, with their counters
    Services(Output),
    /// List the backends, with their health, mode and counters
    #[command(after_help = "\
CONDITION is what the source says, unless a health check failed or the backend is drained. HEALTH is
the result of Naru's own health check; - means that there is none.
The counters are those of an address and port. Services with the same backend share them. Replies in
mode dsr do not pass this node, and are not counted.")]
    Backends(Output),
    /// Show services, backends, owners and verdicts live in the terminal
    Top(top::Args),
    /// List the recorded flows
    #[command(after_help = "\
Naru records a flow only if the Maglev table alone cannot find its backend. These are recorded:
  - flows of round-robin services, and of services with session affinity
  - flows in mode nat, and UDP flows to pods of this node
  - with --gossip-key, all flows of services that are not in mode dsr with policy Cluster
  - flows that began before or during a change of backends
  - flows that began while another node had the address (state returned: they go back to it)
`naru services` counts all new flows. IDLE can be up to 70 s too high while only the backend sends.

Examples:
  naru flows --limit 20
  naru flows -o json")]
    Flows {
        /// Show at most this many
        #[arg(long, value_name = "N", default_value_t = 1000)]
        limit: usize,
        #[command(flatten)]
        output: Output,
    },
    /// Show what happens to a client's packet, by running the loaded program on it
    #[command(after_help = "\
The answer ends where the packet leaves Naru. It does not test whether the backend answers.

Examples:
  naru explain 192.168.56.1:40000 192.168.56.11:80
  naru explain 192.168.56.1:40000 192.168.56.11:53/udp -o json")]
    Explain {
        /// Address and port of the client
        #[arg(value_name = "CLIENT:PORT")]
        client: SocketAddr,
        /// Virtual IP and port
        #[arg(value_name = "VIP:PORT[/udp]")]
        frontend: Vip,
        /// The interface on which the packet arrives
        #[arg(long, value_name = "IF")]
        interface: Option<String>,
        #[command(flatten)]
        output: Output,
    },
    /// Send no new flows to a backend; its existing flows continue
    #[command(after_help = "\
The backend stays drained until --undo, even if the agent restarts. Run the command again to see
how many connections the backend still has. `naru completions` lets root's shell complete the names
of backends.

Examples:
  naru drain 10.0.0.11:8080          one port of a server
  naru drain 10.0.0.11               all its ports
  naru drain default/web-0           a pod, by its name; the namespace is optional
  naru drain 10.0.0.11 --undo")]
    Drain {
        /// Address and port, address, or name of a pod
        #[arg(add = ArgValueCompleter::new(complete::backends))]
        backend: String,
        /// Put the backend back into service
        #[arg(long)]
        undo: bool,
        #[command(flatten)]
        output: Output,
    },
    /// List the address pools and who uses their addresses
    #[command(after_help = "\
Examples:
  naru pools                                   the pools of the running agent
  naru pools --manifests /etc/naru/manifests   the pools in a directory, and what they would assign")]
    Pools {
        /// Read a directory of Kubernetes YAML instead of asking the agent
        #[arg(long, value_name = "DIR")]
        manifests: Option<PathBuf>,
        #[command(flatten)]
        output: Output,
    },
    /// Show which node announces a virtual IP, which nodes come next, and why
    Owner(owner::Args),
    /// Convert the ConfigMap of MetalLB 0.12 and older into custom resources
    #[command(after_help = "\
Prints IPAddressPools, L2Advertisements and MetalLB's BGP resources as YAML. This step is optional:
Naru also reads the ConfigMap itself.

Examples:
  naru convert metallb-config.yaml > pools.yaml
  kubectl -n metallb-system get configmap config -o yaml | naru convert - | kubectl apply -f -")]
    Convert {
        /// A file with the ConfigMap, or only with its `config` text; - for standard input
        file: PathBuf,
    },
    /// Print the CustomResourceDefinitions of pools and advertisements, for clusters without
    /// MetalLB
    #[command(after_help = "Example:\n  naru crds | kubectl apply -f -")]
    Crds,
    /// Remove Naru's programs and maps from the kernel; stop the agent first
    Detach,
    /// Print completions for a shell
    #[command(after_help = "Example:\n  naru completions bash > /etc/bash_completion.d/naru")]
    Completions {
        /// The shell
        shell: Shell,
    },
    /// Write the manual pages, for those who make packages
    #[command(hide = true)]
    Man {
        /// The directory to write them to
        dir: PathBuf,
    },
}

/// Runs what the command line asks for; `object` is the kernel program, compiled. Errors are printed;
/// the exit status tells.
pub fn run(cli: Cli, object: &[u8]) -> ExitCode {
    let stays = match &cli.command {
        Command::Agent(_) | Command::Controller(_) => true,
        Command::Top(args) => !args.once,
        _ => false,
    };
    if !stays {
        // `naru flows | head` ends as it would with any other tool.
        sigpipe::reset();
    }
    let run_dir = cli.dirs.run_dir();
    let outcome = match cli.command {
        Command::Agent(args) => agent::run(*args, cli.dirs, object),
        Command::Controller(args) => controller::run(args),
        Command::Check {
            path,
            strict,
            output,
        } => Ok(check(path, strict, output.output)),
        Command::Pools {
            manifests: Some(dir),
            output,
        } => pools::offline(dir, output.output),
        Command::Pools { output, .. } => ask(run_dir, &Request::Pools, output.output),
        Command::Owner(args) => owner::run(args, run_dir),
        Command::Convert { file } => pools::convert(&file),
        Command::Crds => crds(),
        Command::Detach => detach(run_dir, &cli.dirs.pin_dir),
        Command::Completions { shell } => complete::script(shell),
        Command::Man { dir } => man::write(&dir),
        Command::Status(args) => status::run(&args, &cli.dirs),
        Command::Bgp(output) => bgp(run_dir, output.output),
        Command::Services(output) => ask(run_dir, &Request::Services, output.output),
        Command::Backends(output) => ask(run_dir, &Request::Backends, output.output),
        Command::Top(args) => top::run(&args, run_dir),
        Command::Flows { limit, output } => ask(run_dir, &Request::Flows(limit), output.output),
        Command::Drain {
            backend,
            undo,
            output,
        } => ask(run_dir, &Request::Drain { backend, undo }, output.output),
        Command::Explain {
            client,
            frontend,
            interface,
            output,
        } => {
            let Vip(frontend) = frontend;
            let protocol: Protocol = frontend.protocol;
            let question = Question {
                client,
                frontend: frontend.addr,
                protocol,
                interface,
            };
            explain(run_dir, question, output.output)
        }
    };
    outcome.unwrap_or_else(|error| {
        eprintln!("naru: {error:#}");
        match error.downcast_ref() {
            Some(ClientError::NotRunning { .. }) => ExitCode::from(3),
            _ if agent::is_final(&error) => ExitCode::from(agent::FINAL),
            _ => ExitCode::FAILURE,
        }
    })
}

/// Whether to colour what goes to standard error (https://no-color.org).
fn has_colours(is_terminal: bool, no_color: Option<OsString>) -> bool {
    is_terminal && no_color.is_none_or(|it| it.is_empty())
}

/// Logs to standard error, what RUST_LOG says or else this.
fn log_to_stderr(default: &str) {
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new(default));
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_target(false)
        .with_ansi(has_colours(
            std::io::stderr().is_terminal(),
            std::env::var_os("NO_COLOR"),
        ))
        .with_writer(std::io::stderr)
        .init();
}

fn bgp(run_dir: &Path, format: Format) -> anyhow::Result<ExitCode> {
    match control::client::call(run_dir, &Request::Status)? {
        Reply::Status(status) => show::routers(&status.routers, format)?,
        reply => show::reply(&reply, format)?,
    }
    Ok(ExitCode::SUCCESS)
}

fn ask(run_dir: &Path, request: &Request, format: Format) -> anyhow::Result<ExitCode> {
    let reply = control::client::call(run_dir, request)?;
    show::reply(&reply, format)?;
    Ok(ExitCode::SUCCESS)
}

fn explain(run_dir: &Path, question: Question, format: Format) -> anyhow::Result<ExitCode> {
    let ip = question.frontend.ip();
    let exit = ask(run_dir, &Request::Explain(question), format)?;
    if format == Format::Table
        && let Reply::Owner(owner) =
            control::client::call(run_dir, &Request::Owner { ip, nodes: None })?
        && !owner.services.is_empty()
    {
        println!("announced: {}", election_report::announcer(&owner));
    }
    Ok(exit)
}

fn crds() -> anyhow::Result<ExitCode> {
    print!("{}", crd::yaml()?);
    Ok(ExitCode::SUCCESS)
}

fn check(path: PathBuf, strict: bool, format: Format) -> ExitCode {
    let report = check::check(&Source::at(path));
    match format {
        Format::Table => print!("{report}"),
        Format::Json => println!("{}", report.json()),
    }
    match report.is_valid() {
        false => ExitCode::FAILURE,
        true if strict && report.has_notes() => ExitCode::from(4),
        true => ExitCode::SUCCESS,
    }
}

fn detach(run_dir: &Path, pin_dir: &Path) -> anyhow::Result<ExitCode> {
    // A running agent would go on announcing addresses that nothing serves any more.
    let _lock = control::server::RunDir::lock(run_dir)?;
    let removed = datapath::detach(pin_dir)?;
    if removed.is_empty() {
        println!("nothing is attached: no pins in {}", pin_dir.display());
    } else {
        println!(
            "removed {} pins from {}: {}",
            removed.len(),
            pin_dir.display(),
            removed.join(", ")
        );
    }
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_terminal_gets_colours_and_none_where_no_color_says_something() {
        let cases = [
            (true, None, true),
            (true, Some(""), true),
            (true, Some("1"), false),
            (false, None, false),
        ];
        for (is_terminal, no_color, expected) in cases {
            assert_eq!(has_colours(is_terminal, no_color.map(Into::into)), expected);
        }
    }
}
