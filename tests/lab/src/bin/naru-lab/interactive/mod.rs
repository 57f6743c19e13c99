//! `lab`: a LAN to play in, which stays until it is taken down.
//!
//! A process of its own, the keeper, owns the lab and does what it is told over a
//! socket. Where it dies, nothing is left that the next lab, or `lab down`, does not
//! remove.

mod daemon;
mod lab_info;
mod managed_cluster;
mod output;
mod protocol;

use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use naru_lab::{IpFamilies, KubeProxy, OwnerChoice, PodNetwork, Topology};

use lab_info::Record;
use protocol::Request;

/// How long a lab may take to be there: a node is several seconds of a core.
const PATIENCE: Duration = Duration::from_secs(300);

/// What to do with the lab.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// The `naru` that runs on the nodes
    #[arg(long, value_name = "PATH")]
    naru: PathBuf,
    #[command(flatten)]
    cluster: Parts,
    /// The lab, if there are several
    #[arg(long, value_name = "NAME")]
    lab: Option<String>,
    #[command(subcommand)]
    verb: Verb,
}

/// What clusters are made of.
#[derive(clap::Args)]
pub(crate) struct Parts {
    /// The directory with Kubernetes' programs
    #[arg(long, value_name = "DIR", hide = true)]
    control_plane: Option<PathBuf>,
    /// The archive of Naru's image
    #[arg(long, value_name = "FILE", hide = true)]
    image: Option<PathBuf>,
}

#[derive(clap::Subcommand)]
enum Verb {
    /// Create a LAN with an agent on every node
    Up(Wanted),
    /// Run a command, or a shell, on a machine: a node, a client or a pod
    Exec {
        /// The machine
        node: String,
        /// The command; `naru` talks to that node's agent
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        command: Vec<String>,
    },
    /// Print the log of a node's agent, or of a pod
    Logs {
        /// The node or pod
        node: String,
        /// Follow the log
        #[arg(short, long)]
        follow: bool,
    },
    #[command(flatten)]
    Keeper(Request),
}

/// A lab that is to be made.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Wanted {
    /// The topology, which is also the lab's name: nuc, or vxlan with pods behind VXLAN
    name: Name,
    /// Number of nodes
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=50))]
    nodes: u8,
    /// The first node owns all addresses, and the nodes do not gossip
    #[arg(long)]
    static_owner: bool,
    /// Run a Kubernetes cluster on the nodes: API server, controllers, kubelets, DNS
    #[arg(long, conflicts_with = "static_owner")]
    kubernetes: bool,
    /// The IP addresses of the cluster's nodes, pods and Services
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
    kube_proxy: KubeProxy,
    /// Enforce NetworkPolicies, with the controller of kube-router
    #[arg(long, requires = "kubernetes")]
    network_policies: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Name {
    Nuc,
    Vxlan,
}

/// Arguments of the keeper, which `lab up` starts.
#[derive(clap::Args)]
pub(crate) struct KeeperArgs {
    #[arg(long)]
    naru: PathBuf,
    #[command(flatten)]
    cluster: Parts,
    #[command(flatten)]
    wanted: Wanted,
}

// === impl Wanted ===

impl Wanted {
    fn topology(&self) -> Topology {
        let mut topology = self.nodes();
        let pods = usize::from(self.nodes) + 2;
        topology.add_pods("nest-server", naru_lab::PodKind::Echo, 3000, pods);
        topology
    }

    /// The machines, without pods.
    fn nodes(&self) -> Topology {
        let topology = Topology::nuc_of(self.nodes).with_ip_families(self.ip_families);
        match self.name {
            Name::Nuc => topology,
            Name::Vxlan => topology.with_vxlan(),
        }
    }

    fn owner(&self) -> OwnerChoice {
        match self.static_owner {
            true => OwnerChoice::First,
            false => OwnerChoice::Elected,
        }
    }
}

// === impl Name ===

impl Name {
    fn text(self) -> &'static str {
        match self {
            Self::Nuc => "nuc",
            Self::Vxlan => "vxlan",
        }
    }
}

/// The process that owns a lab.
pub(crate) fn keep(args: &KeeperArgs) -> anyhow::Result<()> {
    daemon::run(&args.naru, &args.cluster, &args.wanted)
}

/// One verb.
pub(crate) fn run(args: &Args) -> anyhow::Result<()> {
    if let Verb::Up(wanted) = &args.verb {
        return up(args, wanted);
    }
    let record = Record::find(args.lab.as_deref())?;
    if let Verb::Keeper(Request::Down) = args.verb {
        return down(&record);
    }
    if !record.is_kept()? {
        bail!(
            "the process that owns lab {} has died: `cargo xtask lab down` removes the rest",
            record.name
        );
    }
    match &args.verb {
        Verb::Exec { node, command } => Err(exec(&record, node, command)?),
        Verb::Logs { node, follow } => Err(logs(&record, node, *follow)?),
        Verb::Keeper(request) => tell(&record, request),
        // Dealt with above.
        Verb::Up(_) => Ok(()),
    }
}

/// Has the keeper do something, and shows what it says.
fn tell(record: &Record, request: &Request) -> anyhow::Result<()> {
    println!("{}", protocol::keeper(record, request)?);
    Ok(())
}

fn up(args: &Args, wanted: &Wanted) -> anyhow::Result<()> {
    let name = wanted.name.text();
    if let Some(record) = Record::read(name)? {
        if record.is_kept()? {
            bail!("a lab {name} already exists: `cargo xtask lab down` removes it");
        }
        record.remove()?;
    }
    naru_lab::sweep()?;
    let log = lab_info::log(name);
    let file = lab_info::create(&log)?;
    let naru = args.naru.canonicalize();
    let naru = naru.with_context(|| args.naru.display().to_string())?;
    let own = std::env::current_exe().context("the running program")?;
    println!(
        "Creating a LAN of {} nodes with an agent on each. This takes some seconds for each node …",
        wanted.nodes
    );
    let began = Instant::now();
    // A session of its own: it outlives this command and its terminal.
    let mut command = Command::new("setsid");
    command.arg(own).args(["keep", "--naru"]).arg(naru);
    command.args([name, "--nodes", &wanted.nodes.to_string()]);
    if wanted.static_owner {
        command.arg("--static-owner");
    }
    if wanted.kubernetes {
        command.arg("--kubernetes");
        command.args(["--ip-families", wanted.ip_families.name()]);
        command.args(["--pod-network", wanted.pod_network.name()]);
        command.args(["--kube-proxy", wanted.kube_proxy.name()]);
    }
    if wanted.network_policies {
        command.arg("--network-policies");
    }
    let Parts {
        control_plane,
        image,
    } = &args.cluster;
    for (option, value) in [("--control-plane", control_plane), ("--image", image)] {
        if let Some(value) = value {
            let path = value.canonicalize();
            let path = path.with_context(|| value.display().to_string())?;
            command.arg(option).arg(path);
        }
    }
    command.current_dir("/").stdin(Stdio::null());
    command.stdout(file.try_clone()?).stderr(file);
    let mut keeper = command.spawn().context("cannot run setsid (util-linux)")?;
    let said = || std::fs::read_to_string(&log).unwrap_or_default();
    let record = loop {
        if let Some(record) = Record::read(name)? {
            break record;
        }
        if let Some(status) = keeper.try_wait()? {
            bail!("the lab did not come up ({status}):\n{}", said());
        }
        if began.elapsed() > PATIENCE {
            keeper.kill()?;
            keeper.wait()?;
            naru_lab::sweep()?;
            bail!("no lab after {} s:\n{}", PATIENCE.as_secs(), said());
        }
        std::thread::sleep(Duration::from_millis(50));
    };
    println!(
        "The lab is ready after {:.0} s.\n",
        began.elapsed().as_secs_f64()
    );
    tell(&record, &Request::Status)?;
    println!("\n{}", output::hints(&record));
    Ok(())
}

fn down(record: &Record) -> anyhow::Result<()> {
    if record.is_kept()? {
        tell(record, &Request::Down)?;
        // It holds its lock until it has ended.
        let began = Instant::now();
        while record.is_kept()? && began.elapsed() < Duration::from_secs(10) {
            std::thread::sleep(Duration::from_millis(20));
        }
    } else {
        naru_lab::sweep()?;
        println!(
            "removed the rest of lab {}, whose process had died",
            record.name
        );
    }
    record.remove()?;
    let left = naru_lab::left_of(&record.id)?;
    if !left.is_empty() {
        bail!("still there: {left:?}");
    }
    Ok(())
}

/// Becomes a command on a machine, or in a pod of a cluster; comes back where that fails.
fn exec(record: &Record, node: &str, words: &[String]) -> anyhow::Result<anyhow::Error> {
    let machine = match record.machine(node) {
        Err(_) if record.kubeconfig.is_some() => return exec_in_pod(record, node, words),
        machine => machine?,
    };
    if let Some(cgroup) = &machine.cgroup {
        // Cluster IPs are served there.
        std::fs::write(cgroup, std::process::id().to_string())
            .with_context(|| cgroup.display().to_string())?;
    }
    let mut command = Command::new("nsenter");
    command.arg(format!("--net=/run/netns/{}", machine.namespace));
    command.arg("--");
    match words {
        [] => {
            let shell = std::env::var("SHELL").unwrap_or_else(|_| "/bin/sh".to_owned());
            command.arg(shell).env("PS1", format!("{node}:\\w# "))
        }
        words => command.args(words),
    };
    let path = std::env::var("PATH").unwrap_or_default();
    let dirs = record.program_dirs.iter();
    let dirs: String = dirs.map(|dir| format!("{}:", dir.display())).collect();
    let path = format!("{dirs}/usr/local/sbin:/usr/sbin:/sbin:{path}");
    command.env("PATH", path).envs(&machine.environment);
    // The machine's proxy is not the lab's.
    command.env("no_proxy", "*").env("NO_PROXY", "*");
    Ok(anyhow::Error::new(command.exec()).context("cannot run nsenter (util-linux)"))
}

/// The same in a pod, by `kubectl`, which says where there is none of this name.
fn exec_in_pod(record: &Record, pod: &str, words: &[String]) -> anyhow::Result<anyhow::Error> {
    let (shell, terminal) = (["sh".to_owned()], ["-t".to_owned()]);
    let (terminal, words) = match words {
        [] => (&terminal[..], &shell[..]),
        words => (&[][..], words),
    };
    let kubectl = ["kubectl", "exec", "-i", pod].map(str::to_owned);
    let line = [&kubectl, terminal, &["--".to_owned()], words].concat();
    exec(record, &record.machines[0].name, &line)
}

/// Becomes a command that shows a log.
fn logs(record: &Record, node: &str, follow: bool) -> anyhow::Result<anyhow::Error> {
    let machine = match record.machine(node) {
        Err(_) if record.kubeconfig.is_some() => {
            let follow = format!("--follow={follow}");
            let line = ["kubectl", "logs", &follow, node].map(str::to_owned);
            return exec(record, &record.machines[0].name, &line);
        }
        machine => machine?,
    };
    if machine.log.is_none() && machine.environment.contains_key("NARU_RUN_DIR") {
        return exec(record, node, &cluster_log(node, follow));
    }
    let log = machine.log.as_ref();
    let log = log.with_context(|| format!("{node} has no log: it only sends requests"))?;
    let mut command = Command::new(if follow { "tail" } else { "cat" });
    if follow {
        command.args(["-n", "50", "-F"]);
    }
    Ok(anyhow::Error::new(command.arg(log).exec()).context("cannot show the log"))
}

/// What shows the log of the agent that a DaemonSet runs on a node.
fn cluster_log(node: &str, follow: bool) -> [String; 3] {
    let follow = if follow { "--follow" } else { "" };
    let line = format!(
        "exec kubectl logs -n naru-system {follow} $(kubectl get pods -n naru-system -o name \
         -l app=naru-agent --field-selector spec.nodeName={node})"
    );
    ["sh", "-c", &line].map(str::to_owned)
}
