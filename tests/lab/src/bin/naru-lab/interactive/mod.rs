//! The `lab` subcommand: an interactive lab that keeps running until `lab down`.
//!
//! A daemon process owns the lab and executes the requests that it receives on a Unix socket. If
//! the daemon dies, the next lab or `lab down` removes the remaining resources.

mod daemon;
mod lab_info;
mod managed_cluster;
mod output;
mod protocol;
mod scenario;

use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use naru_lab::scenario::{Scenario, Value};
use naru_lab::{IpFamilies, KubeProxyMode, PodNetwork, Topology, VipOwnership};

use lab_info::LabInfo;
use protocol::Request;

/// Timeout for `lab up`. Each node needs several seconds of CPU time to start.
const START_TIMEOUT: Duration = Duration::from_secs(300);

/// The command-line arguments of `naru-lab lab`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Path of the `naru` binary that runs on the nodes
    #[arg(long, value_name = "PATH")]
    naru: PathBuf,
    #[command(flatten)]
    kubernetes_files: KubernetesFiles,
    /// The name of the lab, needed if several labs are running
    #[arg(long, value_name = "NAME")]
    lab: Option<String>,
    #[command(subcommand)]
    subcommand: LabSubcommand,
}

/// Paths of the files needed to run a Kubernetes cluster in the lab.
#[derive(clap::Args)]
pub(crate) struct KubernetesFiles {
    /// The directory that holds the Kubernetes binaries
    #[arg(long, value_name = "DIR", hide = true)]
    control_plane: Option<PathBuf>,
    /// The tar archive of Naru's container image
    #[arg(long, value_name = "FILE", hide = true)]
    image: Option<PathBuf>,
}

#[derive(clap::Subcommand)]
enum LabSubcommand {
    /// Create a LAN with an agent on every node
    Up(LabConfig),
    /// Run a command, or a shell, on a machine: a node, a client or a pod
    Exec {
        /// The name of the node, client or pod
        node: String,
        /// The command to run; `naru` connects to that node's agent
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        command: Vec<String>,
    },
    /// Print the log of a node's agent, or of a pod
    Logs {
        /// The name of the node or pod
        node: String,
        /// Follow the log
        #[arg(short, long)]
        follow: bool,
    },
    #[command(flatten)]
    Keeper(Request),
}

/// The configuration of the lab that `lab up` creates.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct LabConfig {
    /// The topology, which is also the lab's name: nuc, vxlan with pods behind VXLAN, or scenario
    name: TopologyName,
    /// For `scenario`: its values, as a failed test prints them
    #[arg(conflicts_with_all = ["nodes", "static_owner", "kubernetes"])]
    values: Vec<String>,
    /// Number of nodes
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=50))]
    nodes: u8,
    /// The first node owns all addresses, and the nodes do not gossip
    #[arg(long)]
    static_owner: bool,
    /// Run a Kubernetes cluster on the nodes: API server, controllers, kubelets, DNS
    #[arg(long, conflicts_with = "static_owner")]
    kubernetes: bool,
    /// The IP families of the cluster's nodes, pods and Services
    #[arg(
        long,
        value_enum,
        default_value_t,
        requires = "kubernetes",
        value_name = "FAMILIES"
    )]
    ip_families: IpFamilies,
    /// The software that connects the cluster's pods
    #[arg(
        long,
        value_enum,
        default_value_t,
        requires = "kubernetes",
        value_name = "NETWORK"
    )]
    pod_network: PodNetwork,
    /// Run kube-proxy in this mode
    #[arg(
        long,
        value_enum,
        default_value_t,
        requires = "kubernetes",
        value_name = "MODE"
    )]
    kube_proxy: KubeProxyMode,
    /// Enforce NetworkPolicies, with the controller of kube-router
    #[arg(long, requires = "kubernetes")]
    network_policies: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum TopologyName {
    Nuc,
    Vxlan,
    Scenario,
}

/// The command-line arguments of the lab daemon, which `lab up` starts.
#[derive(clap::Args)]
pub(crate) struct DaemonArgs {
    #[arg(long)]
    naru: PathBuf,
    #[command(flatten)]
    kubernetes_files: KubernetesFiles,
    #[command(flatten)]
    lab_config: LabConfig,
}

// === impl LabConfig ===

impl LabConfig {
    /// Returns the scenario to bring up, or `None` for the other topologies.
    fn scenario(&self) -> anyhow::Result<Option<Scenario>> {
        match (self.name, &self.values[..]) {
            (TopologyName::Scenario, []) => {
                let lines = Value::all().map(Value::describe);
                bail!("name some of these values:\n{}", lines.collect::<String>())
            }
            (TopologyName::Scenario, values) => Ok(Some(values.join(" ").parse()?)),
            (_, []) => Ok(None),
            (_, [value, ..]) => bail!("{value}: only `lab up scenario` takes values"),
        }
    }

    fn topology_with_pods(&self) -> Topology {
        let mut topology = self.topology_without_pods();
        let pods = usize::from(self.nodes) + 2;
        topology.add_pods("nest-server", naru_lab::PodKind::Echo, 3000, pods);
        topology
    }

    /// Returns the configured topology with its nodes and client, but no pods.
    fn topology_without_pods(&self) -> Topology {
        let topology = Topology::with_node_count(self.nodes).with_ip_families(self.ip_families);
        match self.name {
            TopologyName::Nuc | TopologyName::Scenario => topology,
            TopologyName::Vxlan => topology.with_vxlan(),
        }
    }

    fn vip_ownership(&self) -> VipOwnership {
        match self.static_owner {
            true => VipOwnership::FirstNode,
            false => VipOwnership::Elected,
        }
    }
}

// === impl TopologyName ===

impl TopologyName {
    fn as_str(self) -> &'static str {
        match self {
            Self::Nuc => "nuc",
            Self::Vxlan => "vxlan",
            Self::Scenario => "scenario",
        }
    }
}

/// Runs the daemon that creates and owns a lab.
pub(crate) fn run_daemon(args: &DaemonArgs) -> anyhow::Result<()> {
    daemon::run(&args.naru, &args.kubernetes_files, &args.lab_config)
}

/// Runs one `lab` subcommand.
pub(crate) fn run(args: &Args) -> anyhow::Result<()> {
    if let LabSubcommand::Up(config) = &args.subcommand {
        return bring_lab_up(args, config);
    }
    let info = LabInfo::find(args.lab.as_deref())?;
    if let LabSubcommand::Keeper(Request::Down) = args.subcommand {
        return take_lab_down(&info);
    }
    if !info.is_daemon_running()? {
        bail!(
            "the process that owns lab {} has died: `cargo xtask lab down` removes the rest",
            info.name
        );
    }
    match &args.subcommand {
        LabSubcommand::Exec { node, command } => Err(exec_on_machine(&info, node, command)?),
        LabSubcommand::Logs { node, follow } => Err(exec_log_viewer(&info, node, *follow)?),
        LabSubcommand::Keeper(request) => send_and_print(&info, request),
        // `Up` returned early above.
        LabSubcommand::Up(_) => Ok(()),
    }
}

/// Sends a request to the lab daemon and prints its reply.
fn send_and_print(info: &LabInfo, request: &Request) -> anyhow::Result<()> {
    println!("{}", protocol::send_request(info, request)?);
    Ok(())
}

fn bring_lab_up(args: &Args, config: &LabConfig) -> anyhow::Result<()> {
    let (name, scenario) = (config.name.as_str(), config.scenario()?);
    if let Some(info) = LabInfo::load(name)? {
        if info.is_daemon_running()? {
            bail!("a lab {name} already exists: `cargo xtask lab down` removes it");
        }
        info.remove_files()?;
    }
    naru_lab::remove_orphaned_labs()?;
    let log = lab_info::daemon_log_path(name);
    let file = lab_info::create_empty_file(&log)?;
    let naru = args.naru.canonicalize();
    let naru = naru.with_context(|| args.naru.display().to_string())?;
    let current_exe = std::env::current_exe().context("locating the current executable")?;
    println!(
        "Creating a LAN of {} nodes with an agent on each. This takes some seconds for each node …",
        scenario.map_or(config.nodes, Scenario::node_count)
    );
    let start_time = Instant::now();
    // Start the daemon in a new session, so that it outlives this command and its terminal.
    let mut command = Command::new("setsid");
    command.arg(current_exe).args(["keep", "--naru"]).arg(naru);
    match scenario {
        Some(_) => command.arg(name).args(&config.values),
        None => command.args([name, "--nodes", &config.nodes.to_string()]),
    };
    if config.static_owner {
        command.arg("--static-owner");
    }
    if config.kubernetes {
        command.arg("--kubernetes");
        command.args(["--ip-families", config.ip_families.name()]);
        command.args(["--pod-network", config.pod_network.name()]);
        command.args(["--kube-proxy", config.kube_proxy.name()]);
    }
    if config.network_policies {
        command.arg("--network-policies");
    }
    let KubernetesFiles {
        control_plane,
        image,
    } = &args.kubernetes_files;
    for (option, value) in [("--control-plane", control_plane), ("--image", image)] {
        if let Some(value) = value {
            let path = value.canonicalize();
            let path = path.with_context(|| value.display().to_string())?;
            command.arg(option).arg(path);
        }
    }
    command.current_dir("/").stdin(Stdio::null());
    command.stdout(file.try_clone()?).stderr(file);
    let mut daemon = command.spawn().context("cannot run setsid (util-linux)")?;
    let read_log = || std::fs::read_to_string(&log).unwrap_or_default();
    let info = loop {
        if let Some(info) = LabInfo::load(name)? {
            break info;
        }
        if let Some(status) = daemon.try_wait()? {
            bail!("the lab did not come up ({status}):\n{}", read_log());
        }
        if start_time.elapsed() > START_TIMEOUT {
            daemon.kill()?;
            daemon.wait()?;
            naru_lab::remove_orphaned_labs()?;
            bail!(
                "the lab was not ready after {} s:\n{}",
                START_TIMEOUT.as_secs(),
                read_log()
            );
        }
        std::thread::sleep(Duration::from_millis(50));
    };
    println!(
        "The lab is ready after {:.0} s.\n",
        start_time.elapsed().as_secs_f64()
    );
    send_and_print(&info, &Request::Status)?;
    println!("\n{}", output::format_hints(&info));
    Ok(())
}

fn take_lab_down(info: &LabInfo) -> anyhow::Result<()> {
    if info.is_daemon_running()? {
        send_and_print(info, &Request::Down)?;
        // The daemon holds its lock until it exits.
        let start_time = Instant::now();
        while info.is_daemon_running()? && start_time.elapsed() < Duration::from_secs(10) {
            std::thread::sleep(Duration::from_millis(20));
        }
    } else {
        naru_lab::remove_orphaned_labs()?;
        println!(
            "removed the rest of lab {}, whose process had died",
            info.name
        );
    }
    info.remove_files()?;
    let leftovers = naru_lab::leftover_resources(&info.id)?;
    if !leftovers.is_empty() {
        bail!("resources were not removed: {leftovers:?}");
    }
    Ok(())
}

/// Replaces this process with a command that runs on a lab machine or in a Kubernetes pod. Returns
/// only on failure.
fn exec_on_machine(info: &LabInfo, node: &str, argv: &[String]) -> anyhow::Result<anyhow::Error> {
    let machine = match info.find_machine(node) {
        Err(_) if info.kubeconfig.is_some() => return exec_in_pod(info, node, argv),
        machine => machine?,
    };
    if let Some(cgroup) = &machine.cgroup_procs_file {
        // Join the node's cgroup, in which the agent translates cluster IPs.
        std::fs::write(cgroup, std::process::id().to_string())
            .with_context(|| cgroup.display().to_string())?;
    }
    let mut command = Command::new("nsenter");
    command.arg(format!("--net=/run/netns/{}", machine.namespace));
    command.arg("--");
    match argv {
        [] => {
            let shell = std::env::var("SHELL").unwrap_or_else(|_| "/bin/sh".to_owned());
            command.arg(shell).env("PS1", format!("{node}:\\w# "))
        }
        argv => command.args(argv),
    };
    let path = std::env::var("PATH").unwrap_or_default();
    let dirs = info.program_dirs.iter();
    let dirs: String = dirs.map(|dir| format!("{}:", dir.display())).collect();
    let path = format!("{dirs}/usr/local/sbin:/usr/sbin:/sbin:{path}");
    command.env("PATH", path).envs(&machine.environment);
    // Bypass the host's proxy, which does not apply inside the lab.
    command.env("no_proxy", "*").env("NO_PROXY", "*");
    Ok(anyhow::Error::new(command.exec()).context("cannot run nsenter (util-linux)"))
}

/// Replaces this process with `kubectl exec` for a pod. `kubectl` reports the error if the pod does
/// not exist.
fn exec_in_pod(info: &LabInfo, pod: &str, argv: &[String]) -> anyhow::Result<anyhow::Error> {
    let (shell, terminal) = (["sh".to_owned()], ["-t".to_owned()]);
    let (terminal, argv) = match argv {
        [] => (&terminal[..], &shell[..]),
        argv => (&[][..], argv),
    };
    let kubectl = ["kubectl", "exec", "-i", pod].map(str::to_owned);
    let line = [&kubectl, terminal, &["--".to_owned()], argv].concat();
    exec_on_machine(info, &info.machines[0].name, &line)
}

/// Replaces this process with a command that prints the log of an agent or pod. Returns only on
/// failure.
fn exec_log_viewer(info: &LabInfo, node: &str, follow: bool) -> anyhow::Result<anyhow::Error> {
    let machine = match info.find_machine(node) {
        Err(_) if info.kubeconfig.is_some() => {
            let follow = format!("--follow={follow}");
            let line = ["kubectl", "logs", &follow, node].map(str::to_owned);
            return exec_on_machine(info, &info.machines[0].name, &line);
        }
        machine => machine?,
    };
    if machine.log_file.is_none() && machine.environment.contains_key("NARU_RUN_DIR") {
        return exec_on_machine(info, node, &agent_pod_log_command(node, follow));
    }
    let log = machine.log_file.as_ref();
    let log = log.with_context(|| format!("{node} has no log: it only sends requests"))?;
    let mut command = Command::new(if follow { "tail" } else { "cat" });
    if follow {
        command.args(["-n", "50", "-F"]);
    }
    Ok(anyhow::Error::new(command.arg(log).exec()).context("cannot show the log"))
}

/// Returns the command that prints the log of the agent's DaemonSet pod on `node`.
fn agent_pod_log_command(node: &str, follow: bool) -> [String; 3] {
    let follow = if follow { "--follow" } else { "" };
    let line = format!(
        "exec kubectl logs -n naru-system {follow} $(kubectl get pods -n naru-system -o name \
         -l app=naru-agent --field-selector spec.nodeName={node})"
    );
    ["sh", "-c", &line].map(str::to_owned)
}
