//! The `naru` command line: argument parsing, dispatch to the subcommands, and output.

mod agent;
mod all_agents;
mod api_server;
mod check;
mod check_details;
mod cluster_tables;
mod complete;
mod connection_test;
mod controller;
mod detach;
mod dirs;
mod drain;
mod election_report;
mod events;
mod heading;
mod help;
mod in_cluster;
mod install;
mod maintenance;
mod man;
mod output;
mod owner;
mod pools;
mod prepare_node;
mod remote;
mod run_programs;
mod service_names;
mod show;
mod status;
mod status_report;
mod table;
mod top;
mod traffic;

use std::{
    ffi::OsString,
    io::IsTerminal,
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    process::ExitCode,
};

use anyhow::Context;
use clap::{CommandFactory, Parser, Subcommand, ValueEnum, error::ErrorKind};
use clap_complete::Shell;
use lb_api::{ExplainQuery, Reply, Request, client::ClientError};
use lb_common::Protocol;
use lb_source::{ConfigSource, flags::Vip, metallb::crd};
use tracing_subscriber::EnvFilter;

pub use self::agent::run_agent_until;
use self::remote::Scope;
pub use self::{
    complete::print_shell_completions_if_requested,
    help::{build_command, parse_arguments},
};
pub use crate::runtime::stop_signals::StopReason;
use crate::{
    build_info,
    runtime::log_writer::{self, LogWriter},
};

/// Default log filter. It silences the kube crates' messages about each failed attempt, because the
/// callers log those errors once. `notify` would report the vanished watch of each replaced file.
const DEFAULT_LOG_FILTER: &str = "info,kube_client=off,kube_runtime::watcher=error,notify=warn";

const EXAMPLES: &str = "\
Examples:
  # Install Naru in the cluster of kubectl, and ask it from there.
  naru install --addresses 192.168.56.11-192.168.56.13
  naru --cluster status
  # Balance one address over two servers.
  naru agent --vip 192.168.56.11:80 \\
      --backend 10.0.0.11:8080 --backend 10.0.0.12:8080
  # Validate a configuration file, then serve it and apply changes to it.
  naru check /etc/naru/naru.yaml
  naru agent --config /etc/naru/naru.yaml
  # Show the state, and which backend a client would get.
  naru status
  naru top
  naru explain 192.168.56.1 192.168.56.11:80
  # Take a server out of service for maintenance, and put it back.
  naru drain 10.0.0.11
  naru drain 10.0.0.11 --undo
  # Remove everything from the kernel.
  naru detach

Exit status:
  0  success
  1  failure, or `naru check` found a problem
  2  invalid command line
  3  no agent is running
  4  `naru status --check`: clients are not served, for example because no node answers;
     `naru check --strict`: the source is valid, but there are notes
  5  `naru status --check`: the agent does not answer
  78 under systemd: the agent cannot start until its arguments, its rights or the kernel change";

/// An L4 load balancer in the Linux kernel, for bare-metal Kubernetes and for plain Linux.
#[derive(Debug, Parser)]
#[command(name = "naru", version = build_info::version_with_commit())]
#[command(after_help = EXAMPLES, max_term_width = 100)]
pub struct Cli {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    cluster: remote::ClusterArgs,
    #[command(flatten)]
    dirs: dirs::AgentDirs,
}

/// The output format of a command.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
enum OutputFormat {
    /// A human-readable table.
    #[default]
    Table,
    /// Machine-readable JSON.
    Json,
}

#[derive(Debug, clap::Args)]
struct OutputArgs {
    /// Print a table or JSON
    #[arg(short, long, value_name = "FORMAT", default_value = "table")]
    output: OutputFormat,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run the load balancer on this host
    Agent(Box<agent::Args>),
    /// Assign addresses to the cluster's Services of type LoadBalancer
    Controller(controller::Args),
    /// Install or upgrade Naru in a Kubernetes cluster
    Install(install::InstallArgs),
    /// Remove Naru from a Kubernetes cluster
    Uninstall(install::UninstallArgs),
    /// Validate manifests or a configuration file, without changing anything
    #[command(after_help = "\
The exit status is 0 if the source is valid, and 1 if it has problems. If an object in a directory
of manifests is invalid, the agent still applies the others. It rejects an invalid configuration
file as a whole.
For a configuration file, root also learns which rules this host's firewall lacks for its services.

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
        output: OutputArgs,
    },
    /// Show whether clients are served, and what to do if they are not
    Status(status::Args),
    /// Show the BGP sessions, and how many routes each one carries
    Bgp(OutputArgs),
    /// List the services, with their traffic counters
    Services(OutputArgs),
    /// List the backends, with their health, mode and counters
    #[command(after_help = "\
CONDITION is what the source says, unless a health check failed or the backend is drained. A removed
backend is listed while its connections may finish. An avoided backend keeps refusing connections,
so new ones on this node prefer the others. HEALTH is the result of Naru's own health check; - means
that there is none.
The counters are those of an address and port. Services with the same backend share them. Replies in
mode dsr do not pass this node, and are not counted. With --cluster, the counters of all nodes are
added up, so a request in mode dsr counts on both of the nodes that it passes.")]
    Backends {
        /// Only those of this service, such as default/web
        service: Option<String>,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Show services, backends, owners and verdicts live in the terminal
    Top(top::Args),
    /// List the entries of the flow table
    #[command(after_help = "\
Every flow has an entry, except those that a maglev service forwards to another node in mode dsr.
They get one if the service has session affinity, a slow start or close_connections, or if the
backends have changed. The state returned marks a flow that goes back to the address's last owner.
`naru services` counts all new flows. IDLE can be up to 70 s too high while only the backend sends.

Examples:
  naru flows --limit 20
  naru flows -o json")]
    Flows {
        /// Show at most this many flows
        #[arg(long, value_name = "N", default_value_t = 1000)]
        limit: usize,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Show what the loaded program does with a client's packet
    #[command(after_help = "\
The answer ends where the packet leaves Naru. It does not test whether the backend answers.

Examples:
  naru explain 192.168.56.1 192.168.56.11:80
  naru explain 192.168.56.1:40000 192.168.56.11:53/udp -o json")]
    Explain {
        /// Address of the client. With its port, the answer is that for an existing flow or a hash
        #[arg(value_name = "CLIENT[:PORT]", value_parser = parse_client)]
        client: SocketAddr,
        /// Virtual IP and port
        #[arg(value_name = "VIP:PORT[/udp]")]
        frontend: Vip,
        /// The interface on which the packet arrives
        #[arg(long, value_name = "IF")]
        interface: Option<String>,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Send no new flows to a backend; its existing flows continue
    Drain(drain::Args),
    /// Move all addresses off this node, or let them return
    Maintenance(maintenance::Args),
    /// List the latest moves of addresses, and changes of nodes and backends
    Events(events::Args),
    /// List the address pools and the Services that use their addresses
    #[command(after_help = "\
Examples:
  naru pools
  # Show the pools in a directory, and what they would assign.
  naru pools --manifests /etc/naru/manifests")]
    Pools {
        /// Read a directory of Kubernetes YAML instead of asking the agent
        #[arg(long, value_name = "DIR")]
        manifests: Option<PathBuf>,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Show which node announces a virtual IP, and which would follow it
    Owner(owner::Args),
    /// Convert the ConfigMap of MetalLB 0.12 and older into custom resources
    #[command(after_help = "\
Prints IPAddressPools, L2Advertisements and MetalLB's BGP resources as YAML. This step is optional:
Naru also reads the ConfigMap itself.

Examples:
  naru convert metallb-config.yaml > pools.yaml
  kubectl -n metallb-system get configmap config -o yaml \\
      | naru convert - | kubectl apply -f -")]
    Convert {
        /// A file with the ConfigMap, or only with its `config` text; - for standard input
        file: PathBuf,
    },
    /// Print MetalLB's CustomResourceDefinitions, for clusters without MetalLB
    #[command(after_help = "Example:\n  naru crds | kubectl apply -f -")]
    Crds,
    /// Print a manifest for kubeadm or k3s that serves the API server's address
    ApiServerManifest(api_server::Args),
    /// Remove Naru's programs and maps from the kernel; stop the agent first
    #[command(after_help = "\
Without a directory option, the command also removes what the host's other agents have left below
/sys/fs/bpf, such as the one for the API server's address. It keeps those that are running.")]
    Detach,
    /// Mount a BPF file system if the node has none, and create the tether, for an init container
    #[command(hide = true)]
    PrepareNode {
        /// The node's mount namespace, such as /host/proc/1/ns/mnt
        namespace: PathBuf,
    },
    /// Run the agent's checks and notify programs, for naru-programs.service
    #[command(hide = true)]
    RunPrograms {
        /// The Unix socket at which the agent asks
        socket: PathBuf,
    },
    /// Connect to this pod through a Service's load balancer address, for `helm test`
    #[command(hide = true)]
    TestConnection(connection_test::Args),
    /// Print completions for a shell
    #[command(after_help = "Example:\n  naru completions bash > /etc/bash_completion.d/naru")]
    Completions {
        /// The shell to generate completions for
        shell: Shell,
    },
    /// Print the version
    Version,
    /// Generate the manual pages, for packaging
    #[command(hide = true)]
    Man {
        /// The directory in which to write the manual pages
        dir: PathBuf,
    },
}

impl Command {
    fn find_scope(&self) -> Scope {
        match self {
            Self::Agent(_) | Self::Controller(_) => Scope::ThisMachine {
                has_kubeconfig: true,
            },
            Self::Detach
            | Self::PrepareNode { .. }
            | Self::RunPrograms { .. }
            | Self::TestConnection(_) => Scope::ThisMachine {
                has_kubeconfig: false,
            },
            Self::Install(_) | Self::Uninstall(_) => Scope::Installation,
            Self::Check { .. }
            | Self::Pools {
                manifests: Some(_), ..
            }
            | Self::Convert { .. }
            | Self::Crds
            | Self::ApiServerManifest(_)
            | Self::Completions { .. }
            | Self::Version
            | Self::Man { .. } => Scope::Files,
            Self::Owner(args) if args.offline || args.manifests.is_some() => Scope::Files,
            Self::Maintenance(_) => Scope::OneNode,
            Self::Drain(args) if args.local => Scope::OneNode,
            Self::Status(args) if args.check && !args.group => Scope::Verdict,
            Self::Top(args) if !args.once => Scope::AnyAgentOnTerminal,
            Self::Status(_)
            | Self::Bgp(_)
            | Self::Services(_)
            | Self::Backends { .. }
            | Self::Top(_)
            | Self::Flows { .. }
            | Self::Explain { .. }
            | Self::Drain(_)
            | Self::Events(_)
            | Self::Pools { .. }
            | Self::Owner(_) => Scope::AnyAgent,
        }
    }
}

/// Runs the selected subcommand and returns its exit status. Errors are printed to standard error.
/// `bpf_object` is the compiled kernel program.
pub fn run(cli: Cli, bpf_object: &'static [u8]) -> ExitCode {
    let is_long_running = match &cli.command {
        // The installer must not be killed before it has removed its pods.
        Command::Agent(_)
        | Command::Controller(_)
        | Command::RunPrograms { .. }
        | Command::Install(_)
        | Command::Uninstall(_) => true,
        Command::Top(args) => !args.once,
        _ => false,
    };
    if !is_long_running {
        // Restore the default SIGPIPE action, so that `naru flows | head` exits quietly like other
        // Unix tools.
        sigpipe::reset();
    }
    let (run_dir, scope) = (cli.dirs.run_dir(), cli.command.find_scope());
    let is_remote = cli.cluster.is_remote(scope, remote::is_kubectl_plugin());
    let is_remote = is_remote.unwrap_or_else(|why| {
        Cli::command()
            .error(ErrorKind::ArgumentConflict, why)
            .exit()
    });
    remote::end_with_workstation();
    let outcome = match cli.command {
        command if is_remote => run_in_cluster(&command, &cli.cluster),
        Command::Install(args) => install::install(args, &cli.cluster),
        Command::Uninstall(args) => install::uninstall(args, &cli.cluster),
        Command::Agent(args) => agent::run(*args, cli.dirs, bpf_object),
        Command::Controller(args) => controller::run(args),
        Command::Check {
            path,
            strict,
            output,
        } => Ok(run_check_command(path, strict, output.output)),
        Command::Pools {
            manifests: Some(dir),
            output,
        } => pools::print_pools_from_manifests(dir, output.output),
        Command::Pools { output, .. } => {
            query_agent_and_print_reply(run_dir, &Request::Pools, output.output)
        }
        Command::Owner(args) => owner::run(args, run_dir),
        Command::Maintenance(args) => maintenance::run(&args, run_dir),
        Command::Events(args) => events::run(&args, run_dir),
        Command::Convert { file } => pools::convert_metallb_configmap(&file),
        Command::Crds => print_crds(),
        Command::ApiServerManifest(args) => api_server::print_manifest(args),
        Command::Detach => detach::run(&cli.dirs),
        Command::PrepareNode { namespace } => prepare_node::run(&namespace, cli.dirs.pin_dir()),
        Command::RunPrograms { socket } => run_programs::run(&socket),
        Command::TestConnection(args) => connection_test::run(&args),
        Command::Completions { shell } => complete::print_completion_setup_script(shell),
        Command::Version => {
            print!("{}", Cli::command().render_version());
            Ok(ExitCode::SUCCESS)
        }
        Command::Man { dir } => man::write_man_pages(&dir),
        Command::Status(args) => status::run(&args, &cli.dirs),
        Command::Bgp(output) => run_bgp_command(run_dir, output.output),
        Command::Services(output) => traffic::print_services(run_dir, output.output),
        Command::Backends { service, output } => {
            traffic::print_backends(run_dir, service.as_deref(), output.output)
        }
        Command::Top(args) => top::run(&args, top::Target::Agent(run_dir)),
        Command::Flows { limit, output } => {
            query_agent_and_print_reply(run_dir, &Request::Flows(limit), output.output)
        }
        Command::Drain(args) => drain::run(&args, run_dir),
        Command::Explain {
            client,
            frontend,
            interface,
            output,
        } => {
            let Vip(frontend) = frontend;
            let protocol: Protocol = frontend.protocol;
            let query = ExplainQuery {
                client,
                frontend: frontend.addr,
                protocol,
                interface,
            };
            run_explain_command(run_dir, query, output.output)
        }
    };
    log_writer::flush_log();
    outcome.unwrap_or_else(|error| {
        output::print_error(&error);
        match error.downcast_ref() {
            Some(ClientError::NotRunning { .. }) => ExitCode::from(3),
            _ if error.is::<remote::NoAgent>() => ExitCode::from(remote::EXIT_NO_AGENT),
            _ if agent::is_permanent_error(&error) => ExitCode::from(agent::EXIT_PERMANENT_ERROR),
            _ => ExitCode::FAILURE,
        }
    })
}

/// Asks all agents if each has only its own part of the answer, and otherwise runs `command` in the pod of one.
fn run_in_cluster(command: &Command, args: &remote::ClusterArgs) -> anyhow::Result<ExitCode> {
    match args.names_no_node().then_some(command) {
        Some(Command::Services(output)) => cluster_tables::print_services(args, output.output),
        Some(Command::Backends { service, output }) => {
            cluster_tables::print_backends(args, service.as_deref(), output.output)
        }
        Some(Command::Bgp(output)) => cluster_tables::print_bgp_sessions(args, output.output),
        Some(Command::Flows { limit, output }) => {
            cluster_tables::print_flows(args, *limit, output.output)
        }
        Some(Command::Top(top)) => top::run(top, top::Target::Cluster(args)),
        _ => remote::run(args, command.find_scope()),
    }
}

/// Decides whether to use colours on standard error, honouring `NO_COLOR` (https://no-color.org).
fn should_use_colours(is_terminal: bool, no_color: Option<OsString>) -> bool {
    is_terminal && no_color.is_none_or(|value| value.is_empty())
}

/// Sets up logging to standard error, filtered by `RUST_LOG` or else by `default_filter`.
fn init_logging(default_filter: &str) -> anyhow::Result<()> {
    let writer = LogWriter::start_thread().context("starting the thread that writes the log")?;
    let filter =
        EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new(default_filter));
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_target(false)
        .fmt_fields(output::log_field_formatter())
        .with_ansi(should_use_colours(
            std::io::stderr().is_terminal(),
            std::env::var_os("NO_COLOR"),
        ))
        .with_writer(move || writer.clone())
        .init();
    Ok(())
}

fn run_bgp_command(run_dir: &Path, format: OutputFormat) -> anyhow::Result<ExitCode> {
    match lb_api::client::send_request(run_dir, &Request::Status)? {
        Reply::Status(status) => show::print_bgp_sessions(&status.bgp_sessions, format)?,
        reply => show::print_reply(&reply, format)?,
    }
    Ok(ExitCode::SUCCESS)
}

fn query_agent_and_print_reply(
    run_dir: &Path,
    request: &Request,
    format: OutputFormat,
) -> anyhow::Result<ExitCode> {
    let reply = lb_api::client::send_request(run_dir, request)?;
    show::print_reply(&reply, format)?;
    Ok(ExitCode::SUCCESS)
}

fn parse_client(text: &str) -> Result<SocketAddr, &'static str> {
    /// Neither Linux nor Windows chooses this port, so no existing flow decides the answer.
    const UNUSED_CLIENT_PORT: u16 = 20_000;
    let without_port = text
        .trim_matches(['[', ']'])
        .parse()
        .map(|ip: IpAddr| (ip, UNUSED_CLIENT_PORT).into());
    text.parse()
        .or(without_port)
        .map_err(|_| "write it as 192.168.56.1 or 192.168.56.1:40000")
}

fn run_explain_command(
    run_dir: &Path,
    query: ExplainQuery,
    format: OutputFormat,
) -> anyhow::Result<ExitCode> {
    let ip = query.frontend.ip();
    let exit = query_agent_and_print_reply(run_dir, &Request::Explain(query), format)?;
    if format == OutputFormat::Table
        && let Reply::Owner(owner) =
            lb_api::client::send_request(run_dir, &Request::Owner { ip, nodes: None })?
        && !owner.services.is_empty()
    {
        println!(
            "announced: {}",
            election_report::format_announcing_node(&output::escape_controls_in_strings(&owner)?)
        );
    }
    Ok(exit)
}

fn print_crds() -> anyhow::Result<ExitCode> {
    print!("{}", crd::metallb_crds_yaml()?);
    Ok(ExitCode::SUCCESS)
}

fn run_check_command(path: PathBuf, strict: bool, format: OutputFormat) -> ExitCode {
    let source = ConfigSource::from_path(path);
    let mut report = check::validate_config_source(&source);
    if source.is_plain() {
        report.add_firewall_advice();
        report.add_advice_on_programs();
    }
    if let Err(error) = report.add_floating_routes() {
        eprintln!("cannot tell which floating addresses BGP advertises: {error:#}");
    }
    match format {
        OutputFormat::Table => print!("{report}"),
        OutputFormat::Json => output::print_json(&report.to_json().to_string()),
    }
    match report.is_valid() {
        false => ExitCode::FAILURE,
        true if strict && report.has_non_fatal_diagnostics() => ExitCode::from(4),
        true => ExitCode::SUCCESS,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn colours_are_used_only_on_a_terminal_with_no_color_unset_or_empty() {
        let cases = [
            (true, None, true),
            (true, Some(""), true),
            (true, Some("1"), false),
            (false, None, false),
        ];
        for (is_terminal, no_color, expected) in cases {
            assert_eq!(
                should_use_colours(is_terminal, no_color.map(Into::into)),
                expected
            );
        }
    }
}
