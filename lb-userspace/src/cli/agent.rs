//! `naru agent`: defines the flags and converts them into the agent's options.

use std::{
    env,
    net::{AddrParseError, IpAddr, SocketAddr},
    ops::RangeInclusive,
    path::{Path, PathBuf},
    process::ExitCode,
    time::Duration,
};

use anyhow::Context;
use futures_util::future::BoxFuture;
use ipnet::IpNet;
use lb_common::{Algorithm, ForwardingMode, config};
use lb_datapath::{
    AttachMode, DatapathError, RemovedBackendPolicy, RequestedTcMechanism, StackBypassMode,
};
use lb_linux::{
    net::SnatConfig,
    program::{Program, look_up_user},
};
use lb_model::{ServiceDefaults, SnatSourceKind};
use lb_source::{
    ConfigSource,
    cluster::KubeSource,
    duration::parse_duration_or_seconds,
    flags::{Backend, ServiceFlags, Vip},
};

use super::{api_server, dirs::AgentDirs, heading, in_cluster};
use crate::options::{
    Options, StaggerAttach,
    default_files::{DEFAULT_CONFIG_DIR, DefaultFiles},
    gossip::GossipOptions,
    interfaces::InterfaceSelector,
};
use crate::runtime::{
    stop_signals::{StopReason, StopSignals},
    threads::run_event_loop,
};

const USAGE: &str = "\
naru agent --kubernetes [OPTIONS]
       naru agent [--config <FILE> | --manifests <DIR>] [OPTIONS]
       naru agent --vip <IP:PORT> --backend <IP:PORT>... [OPTIONS]";

const EXAMPLES: &str = "\
Examples:
  naru agent --kubernetes --cgroup /sys/fs/cgroup
  naru agent --config /etc/naru/naru.yaml
  naru agent --vip 192.168.56.11:80 \\
      --backend 10.0.0.11:8080 --backend 10.0.0.12:8080
  # Share the addresses with a node that has the same file and key.
  naru agent --config /etc/naru/naru.yaml \\
      --gossip-key /etc/naru/gossip.key --join 192.168.56.102

Without a source, the agent uses /etc/naru/naru.yaml or /etc/naru/manifests,
and the key /etc/naru/gossip.key if that exists.
If the agent stops, the kernel keeps balancing. `naru detach` ends that. After a minute, a file's
frontends on the host's own addresses take no new clients.
SIGHUP reloads the files, and RUST_LOG=debug gives a more detailed log.";

/// The flags of `naru agent`. `-h` shows only those without `hide_short_help`, and only the first
/// paragraph of their comments.
#[derive(Debug, clap::Args)]
#[command(override_usage = USAGE, after_help = EXAMPLES)]
pub(super) struct Args {
    /// Serve the Services in this directory of Kubernetes YAML
    #[arg(long, value_name = "DIR", group = "source")]
    #[arg(help_heading = heading::SOURCE)]
    manifests: Option<PathBuf>,
    /// Serve the services in this configuration file
    #[arg(long, value_name = "FILE", group = "source")]
    #[arg(help_heading = heading::SOURCE)]
    config: Option<PathBuf>,
    /// The --config has the address of a Kubernetes API server: run beside this node's other agent,
    /// without XDP, and reset the connections to unhealthy servers. `naru api-server-manifest` prints
    /// a pod with this option
    #[arg(long, requires = "config",
          conflicts_with_all = ["manifests", "kubernetes", "vip", "attach", "local_path"])]
    #[arg(help_heading = heading::KUBERNETES, hide_short_help = true)]
    api_server: bool,
    /// Serve the Services of a Kubernetes cluster
    #[arg(long, group = "source")]
    #[arg(help_heading = heading::SOURCE)]
    kubernetes: bool,
    /// The kubeconfig file for connecting to the API server [default: $KUBECONFIG, ~/.kube/config,
    /// or the pod's service account]
    #[arg(long, value_name = "FILE", requires = "kubernetes")]
    #[arg(help_heading = heading::KUBERNETES, hide_short_help = true)]
    kubeconfig: Option<PathBuf>,
    /// Announce only addresses of Services with this loadBalancerClass [default: those without a
    /// class, and those with naru.dev/naru]. Packets for other load balancers' addresses are still
    /// forwarded
    #[arg(long, value_name = "CLASS", requires = "kubernetes")]
    #[arg(help_heading = heading::KUBERNETES, hide_short_help = true)]
    load_balancer_class: Option<String>,
    #[command(flatten)]
    in_cluster: in_cluster::Args,
    /// Serve this virtual IP and port, or with :PORT all of the host's IPv4 addresses; repeatable
    #[arg(
        long,
        value_name = "IP:PORT[/udp]",
        group = "source",
        requires = "backend"
    )]
    #[arg(help_heading = heading::SOURCE)]
    vip: Vec<Vip>,
    /// A backend server of the --vip, by IP address or name; repeatable
    ///
    /// A backup gets flows only while no other server is available. With HOST:*, the server gets the
    /// port that the client asked for, as a --vip with a port range (IP:FIRST-LAST) needs
    #[arg(long, value_name = "HOST:PORT[=WEIGHT|=backup]", requires = "vip")]
    #[arg(help_heading = heading::SOURCE)]
    backend: Vec<Backend>,
    /// Check each --backend, as in 'tcp' or 'http:/healthz interval=2s'
    #[arg(long, value_name = "CHECK", requires = "vip")]
    #[arg(help_heading = heading::SOURCE, hide_short_help = true)]
    health_check: Option<String>,
    /// The load-balancing algorithm that selects the backend for a new flow to a --vip
    #[arg(long, value_name = "NAME", default_value = "round-robin", requires = "vip",
          value_parser = parse_algorithm)]
    #[arg(help_heading = heading::SOURCE, hide_short_help = true)]
    algorithm: Algorithm,
    /// Attach only to this interface; repeatable
    ///
    /// List the interfaces that lead to clients and to backends. Naru waits for a missing
    /// interface, and a pattern such as 'eth*' also matches interfaces created later. 'auto' adds
    /// the interfaces that Naru detects [default: auto, the interfaces of the default route, of the
    /// node's address, of the virtual IPs' subnets, and all that lead to backends on other machines]
    #[arg(long, value_name = "IF")]
    #[arg(help_heading = heading::HOST)]
    interface: Vec<InterfaceSelector>,
    /// The hook for incoming packets: XDP in the driver (native), TC alone (tc), or native XDP only on
    /// known cards with 10 Gbit/s or more (auto). Tunnels never use native XDP. The value generic means tc
    #[arg(long, value_name = "MODE", default_value = "auto")]
    #[arg(help_heading = heading::HOST, hide_short_help = true)]
    attach: AttachMode,
    /// Let the nodes take turns at the first attachment of native XDP, for which some drivers reset
    /// the link. A node waits up to 40 seconds
    #[arg(long, value_name = "WHEN", default_value = "auto")]
    #[arg(help_heading = heading::HOST, hide_short_help = true)]
    stagger_attach: StaggerAttach,
    /// The TC attach mode: BPF links (tcx, kernel 6.6 and newer), filters (clsact), or the best
    /// available (auto)
    #[arg(long, value_name = "MODE", default_value = "auto")]
    #[arg(help_heading = heading::HOST, hide_short_help = true)]
    tc: RequestedTcMechanism,
    /// The path of packets to and from pods on this node: bypassing the kernel's network stack for
    /// connections that the stack has accepted, or always through the stack
    #[arg(long, value_name = "WAY", default_value = "auto")]
    #[arg(help_heading = heading::HOST, hide_short_help = true)]
    local_path: StackBypassMode,
    /// Also serve this node's pods, and its processes in this cgroup
    ///
    /// They then reach cluster IPs and all other frontends. The cgroup must be of version 2. Use
    /// /sys/fs/cgroup for all processes, also with hybrid cgroups
    #[arg(long, value_name = "DIR")]
    #[arg(help_heading = heading::HOST)]
    cgroup: Option<PathBuf>,
    /// Also serve cluster IPs for packets that a router sends to this node, as kube-proxy does.
    /// Every host that can route packets to the node then reaches all Services
    #[arg(long, requires = "cgroup")]
    #[arg(help_heading = heading::KUBERNETES, hide_short_help = true)]
    routed_cluster_ips: bool,
    /// This node's name in Kubernetes, or in the `nodes` of a configuration file [default: the host's
    /// name; with --api-server, the entry of `nodes` that has an address of this host]
    #[arg(long, value_name = "NAME")]
    #[arg(help_heading = heading::ANNOUNCING, hide_short_help = true)]
    node_name: Option<String>,
    /// Serve node ports and wildcards only on the host's addresses within this CIDR; repeatable
    /// [default: all global addresses of the host]
    #[arg(long, value_name = "CIDR")]
    #[arg(help_heading = heading::KUBERNETES, hide_short_help = true)]
    node_port_addresses: Vec<IpNet>,
    /// Serve the external IPs of Services only within this CIDR; repeatable. 0.0.0.0/32 allows none.
    /// Use the same setting on all nodes [default: all addresses]
    #[arg(long, value_name = "CIDR")]
    #[arg(help_heading = heading::KUBERNETES, hide_short_help = true)]
    allowed_external_ips: Vec<IpNet>,
    /// Serve a status page and metrics on this address
    ///
    /// Anyone who can reach the address can read the page at /, and the metrics for Prometheus at
    /// /metrics
    #[arg(long, value_name = "IP:PORT")]
    #[arg(help_heading = heading::MONITORING)]
    metrics: Option<SocketAddr>,
    /// Serve /healthz and /livez on this address, as kube-proxy does on 0.0.0.0:10256, for load
    /// balancers in front of the nodes [default with --replace-kube-proxy=auto: port 10256, while
    /// Naru replaces kube-proxy]
    #[arg(long, value_name = "IP:PORT")]
    #[arg(help_heading = heading::KUBERNETES, hide_short_help = true)]
    healthz: Option<SocketAddr>,
    /// Run this program on events, as FILE EVENT SUBJECT
    ///
    /// The events are address-gained and address-lost when this node starts or stops announcing an
    /// address, and service-down and service-up when a service loses its last backend or regains one
    #[arg(long, value_name = "FILE", value_parser = parse_absolute_path)]
    #[arg(help_heading = heading::MONITORING)]
    notify: Option<PathBuf>,
    /// Run the program of --notify with the rights of this account [default: root]
    #[arg(long, value_name = "USER", requires = "notify", value_parser = parse_user)]
    #[arg(help_heading = heading::MONITORING, hide_short_help = true)]
    notify_user: Option<String>,
    /// Do not announce the virtual IPs by ARP, NDP or BGP, because static routes lead to this host
    /// or they are configured on it
    #[arg(long)]
    #[arg(help_heading = heading::ANNOUNCING, hide_short_help = true)]
    no_announce: bool,
    /// Do not check whether another host on the LAN uses a virtual IP; for networks whose router
    /// answers ARP for every address
    #[arg(long)]
    #[arg(help_heading = heading::ANNOUNCING, hide_short_help = true)]
    no_conflict_detection: bool,
    /// Send no probes to backends; health checks still run
    ///
    /// A node that has booted then takes its addresses back without waiting for the pod network, and a
    /// failure of clients is only a warning unless the host's own rules explain it
    #[arg(long)]
    #[arg(help_heading = heading::ANNOUNCING, hide_short_help = true)]
    no_probes: bool,
    /// Share the virtual IPs with the nodes that have this key
    ///
    /// The file contains a secret key, which must be identical on all nodes. A key in FILE.second
    /// is accepted too, while the key is being changed
    #[arg(long, value_name = "FILE")]
    #[arg(help_heading = heading::ANNOUNCING)]
    gossip_key: Option<PathBuf>,
    /// This node's address for gossip, over UDP [default: its InternalIP in the Node objects, its
    /// address in the subnet of --join, or an address of an --interface; port 7947]
    #[arg(long, value_name = "IP[:PORT]", requires = "gossip_key", value_parser = parse_gossip_address)]
    #[arg(help_heading = heading::ANNOUNCING, hide_short_help = true)]
    gossip_address: Option<SocketAddr>,
    /// Gossip address of another node; repeatable
    ///
    /// The default is the addresses of the Node objects, or of the configuration file's `nodes`
    #[arg(long, value_name = "IP[:PORT]", requires = "gossip_key", value_parser = parse_gossip_address)]
    #[arg(help_heading = heading::ANNOUNCING)]
    join: Vec<SocketAddr>,
    /// Interval at which this node pings the owners of the virtual IPs that it would take over, from
    /// 5ms to 2s. It takes over after three pings that neither the agent nor the kernel answers
    #[arg(long, value_name = "DURATION", default_value = "50ms", requires = "gossip_key", value_parser = parse_heartbeat_interval)]
    #[arg(help_heading = heading::ANNOUNCING, hide_short_help = true)]
    heartbeat_interval: Duration,
    /// Keep a virtual IP on its current owner, instead of moving it back when the preferred node
    /// returns
    #[arg(long)]
    #[arg(help_heading = heading::ANNOUNCING, hide_short_help = true)]
    no_preempt: bool,
    /// With --no-preempt: for this time after rejoining, a node takes only addresses that
    /// no other node can announce
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "60s",
        value_parser = parse_hold_down,
        requires = "no_preempt"
    )]
    #[arg(help_heading = heading::ANNOUNCING, hide_short_help = true)]
    hold_down: Duration,
    /// Also announce from nodes with the label
    /// node.kubernetes.io/exclude-from-external-load-balancers, which kubeadm gives to control-plane
    /// nodes. Use the same setting on all nodes
    #[arg(long)]
    #[arg(help_heading = heading::KUBERNETES, hide_short_help = true)]
    ignore_exclude_lb: bool,
    /// Allocate this many entries for the flow table at once, at about 370 bytes each. If the table is full, a
    /// new flow evicts an idle or unestablished one, or else is dropped. A restart with another value keeps the
    /// connections [default: grow with need to 262144, or to fewer under a memory limit]
    #[arg(long, value_name = "N",
          value_parser = clap::value_parser!(u32).range(1024..=16_777_216))]
    #[arg(help_heading = heading::FLOW_TABLE, hide_short_help = true)]
    max_flows: Option<u32>,
    /// Start with a small flow table that grows with need, even with --max-flows, on a large machine or under
    /// tight limits
    #[arg(long, conflicts_with = "preallocate_maps")]
    #[arg(help_heading = heading::FLOW_TABLE, hide_short_help = true)]
    grow_flow_table: bool,
    /// Give all BPF maps their largest size at once, instead of letting them grow with need
    #[arg(long)]
    #[arg(help_heading = heading::FLOW_TABLE, hide_short_help = true)]
    preallocate_maps: bool,
    /// Defend a service against a SYN flood once its half-open connections grow by this many within
    /// a second: a new connection then starts when its client retransmits the SYN. 0 turns this off
    #[arg(long, value_name = "N", default_value_t = config::DEFAULT_HALF_OPEN_LIMIT)]
    #[arg(help_heading = heading::FLOW_TABLE, hide_short_help = true)]
    half_open_limit: u32,
    /// Reach backends by nat or dsr, or only announce
    ///
    /// This applies to services with a virtual IP that do not choose a mode. dsr takes effect once
    /// all nodes have it. announce leaves the packets of Kubernetes Services to kube-proxy [env:
    /// NARU_DEFAULT_MODE]
    #[arg(
        long,
        value_name = "MODE",
        default_value = "nat",
        hide_possible_values = true,
        env = "NARU_DEFAULT_MODE",
        hide_env = true,
        requires_if("dsr", "gossip_key")
    )]
    #[arg(help_heading = heading::FORWARDING)]
    default_mode: DefaultMode,
    /// Source address of flows in mode nat, for services that do not choose one: node, or vip, with
    /// which connections survive the loss of the node that owns the virtual IP
    #[arg(long, value_name = "SOURCE", default_value = "node", value_parser = SnatSourceKind::from_name)]
    #[arg(help_heading = heading::FORWARDING, hide_short_help = true)]
    default_snat_source: SnatSourceKind,
    /// Source address of flows to backends on other nodes (SNAT); repeatable. It has to be an unused
    /// address of the LAN [default: the route's src, or the interface's address]
    #[arg(long, value_name = "IP")]
    #[arg(help_heading = heading::FORWARDING, hide_short_help = true)]
    snat_address: Vec<IpAddr>,
    /// Source port range for SNAT of flows to backends on other nodes, when the source is one of
    /// this host's own addresses
    #[arg(long, value_name = "FIRST-LAST", default_value = "1024-65535", value_parser = parse_port_range)]
    #[arg(help_heading = heading::FORWARDING, hide_short_help = true)]
    snat_ports: RangeInclusive<u16>,
    /// The action for TCP flows whose backend was removed: reset them, or keep forwarding them
    /// until they end. By default they are reset, unless the backend came from a configuration file or
    /// flags, was a pod that is still ready, or was an endpoint without nodeName in a Service without a selector
    #[arg(long, value_name = "WHAT")]
    #[arg(help_heading = heading::FORWARDING, hide_short_help = true)]
    gone_flows: Option<RemovedBackendPolicy>,
    /// Time for which existing Maglev flows keep their backend after a change of backends. A
    /// flow that sends at least one packet in that time keeps its backend until it ends
    #[arg(long, value_name = "DURATION", default_value = "300s", value_parser = parse_drain_window)]
    #[arg(help_heading = heading::FORWARDING, hide_short_help = true)]
    drain_window: Duration,
    /// Seed of the hashes and Maglev tables, which must be identical on all nodes that share
    /// virtual IPs. Changing it breaks Maglev connections that have no flow entry
    #[arg(long, value_name = "N", default_value_t = config::DEFAULT_SEED)]
    #[arg(help_heading = heading::FORWARDING, hide_short_help = true)]
    seed: u64,
    /// Log every packet to or from a service; slow, for debugging
    #[arg(long)]
    #[arg(help_heading = heading::MONITORING, hide_short_help = true)]
    log_packets: bool,
    /// Only print the rules that the host's firewall lacks, and exit with 3 if a restart would shut clients out, for the package
    #[arg(long, hide = true)]
    check_firewall: bool,
}

/// The values of `--default-mode`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum DefaultMode {
    Nat,
    Dsr,
    Announce,
}

/// The exit status for errors that a restart cannot fix (see [`is_permanent_error`]): `EX_CONFIG`
/// from sysexits.h.
pub(super) const EXIT_PERMANENT_ERROR: u8 = 78;

/// The error returned when the command line specifies no configuration source.
#[derive(Debug, thiserror::Error)]
#[error(
    "nothing to serve: give --kubernetes, --manifests DIR, --config FILE, or --vip and --backend, \
     or write {DEFAULT_CONFIG_DIR}/naru.yaml"
)]
struct NoConfigSourceError;

/// Checks whether the agent runs under systemd and a restart cannot fix `error`, because the flags,
/// privileges or kernel must change first. Without systemd, all failures exit with status 1.
pub(super) fn is_permanent_error(error: &anyhow::Error) -> bool {
    let cause = error.downcast_ref();
    let host_unsupported = matches!(
        cause,
        Some(
            DatapathError::Privileges { .. }
                | DatapathError::UserNamespace
                | DatapathError::Kernel { .. }
                | DatapathError::RealTimeKernel { .. }
        )
    );
    env::var_os("NOTIFY_SOCKET").is_some()
        && (host_unsupported || error.is::<NoConfigSourceError>())
}

pub(super) fn run(
    args: Args,
    dirs: AgentDirs,
    bpf_object: &'static [u8],
) -> anyhow::Result<ExitCode> {
    let log_packets = args.log_packets;
    super::init_logging(if log_packets {
        "debug"
    } else {
        super::DEFAULT_LOG_FILTER
    })?;
    lb_linux::descriptors::raise_open_files_soft_limit();
    let (in_cluster, is_only_check) = (args.in_cluster.clone(), args.check_firewall);
    let options = args.into_options(dirs)?;
    if is_only_check {
        return Ok(check_firewall(&options));
    }
    run_event_loop(async |timer| {
        in_cluster::run_agent(in_cluster, options, bpf_object, timer).await
    })?;
    Ok(ExitCode::SUCCESS)
}

/// Runs an agent with the `arguments` of `naru agent` until `stop` ends. It leaves the log and the stop signals of
/// the process alone, so that the simulation can run several agents in one.
///
/// # Errors
///
/// Fails if the arguments are invalid, or the agent cannot start.
pub fn run_agent_until(
    stop: BoxFuture<'static, StopReason>,
    arguments: Vec<String>,
    bpf_object: &'static [u8],
) -> anyhow::Result<()> {
    #[derive(clap::Parser)]
    #[command(no_binary_name = true)]
    struct CommandLine {
        #[command(flatten)]
        args: Args,
        #[command(flatten)]
        dirs: AgentDirs,
    }
    let CommandLine { args, dirs } = clap::Parser::try_parse_from(arguments)?;
    let (options, stop_signals) = (args.into_options(dirs)?, StopSignals::from_future(stop));
    run_event_loop(async |timer| crate::agent::run(options, bpf_object, stop_signals, timer).await)
}

fn check_firewall(options: &Options) -> ExitCode {
    const EXIT_SHUT: u8 = 3;
    if !options.config_source.is_plain() || options.datapath.serves_api_server {
        return ExitCode::SUCCESS;
    }
    let mut report = super::check::validate_config_source(&options.config_source);
    let preview = report.add_firewall_advice();
    // A container loses nothing if the running programs ask about it already. Without --cgroup, they always have.
    let are_containers_served = options.datapath.serves_internal_clients
        && !lb_datapath::do_programs_ask_about_containers(&options.datapath.pin_dir);
    let is_any_shut = !preview.shut_frontends.is_empty()
        || are_containers_served && !preview.refused_containers.is_empty();
    for advice in &report.firewall_advice {
        println!("{}", lb_model::escape_control_characters(advice));
    }
    ExitCode::from(if is_any_shut { EXIT_SHUT } else { 0 })
}

impl Args {
    fn into_options(self, dirs: AgentDirs) -> anyhow::Result<Options> {
        let mut default_files = None;
        let source = match (self.manifests, self.config) {
            (Some(dir), _) => ConfigSource::Manifests(dir),
            (None, Some(file)) => ConfigSource::Config(file),
            (None, None) if self.kubernetes => ConfigSource::Cluster(KubeSource {
                kubeconfig: self.kubeconfig,
                load_balancer_class: self.load_balancer_class,
                coexists_with_kube_proxy: None,
                state_dir: Some(dirs.state_dir().to_owned()),
            }),
            (None, None) if !self.vip.is_empty() => ConfigSource::Flags(ServiceFlags {
                vips: self.vip,
                backends: self.backend,
                health_check: self.health_check,
                algorithm: self.algorithm,
            }),
            (None, None) => default_files
                .insert(DefaultFiles::in_directory(Path::new(DEFAULT_CONFIG_DIR)))
                .find_source(dirs.state_dir())
                .ok_or(NoConfigSourceError)?,
        };
        anyhow::ensure!(
            self.default_mode != DefaultMode::Announce
                || matches!(
                    source,
                    ConfigSource::Cluster(_) | ConfigSource::Manifests(_)
                ),
            "--default-mode announce leaves the packets to kube-proxy, which knows only Kubernetes Services; \
             write nat or dsr"
        );
        let default_key = default_files
            .as_ref()
            .and_then(DefaultFiles::find_gossip_key);
        let node = match self.node_name {
            Some(name) => name,
            None if self.api_server => api_server::find_own_node_name(&source)?,
            None => nix::unistd::gethostname()
                .context("the host's name cannot be read; give --node-name")?
                .to_string_lossy()
                // kubelet also lower-cases the host name to get the node name.
                .to_lowercase(),
        };
        let attach_mode = match self.api_server {
            // An interface has room for one XDP program, which belongs to the other agent.
            true => AttachMode::Tc,
            false => self.attach,
        };
        Ok(Options {
            config_source: source,
            default_files,
            interfaces: self.interface,
            attach_mode,
            stagger_attach: self.stagger_attach,
            socket_lb_cgroup: self.cgroup.as_deref().map(lb_datapath::find_cgroup2),
            kube_proxy_detector: None,
            daemon_set: None,
            node_name: node,
            state_dir: dirs.state_dir().to_owned(),
            run_dir: dirs.run_dir().to_owned(),
            node_port_networks: self.node_port_addresses,
            allowed_external_ips: self.allowed_external_ips,
            serve_routed_cluster_ips: self.routed_cluster_ips,
            announce_vips: !self.no_announce,
            detect_address_conflicts: !self.no_conflict_detection,
            probe_backends: !self.no_probes,
            metrics_address: self.metrics,
            healthz_address: self.healthz,
            notify_program: self.notify.map(|path| Program {
                user: self.notify_user,
                ..Program::new(path)
            }),
            gossip: self.gossip_key.or(default_key).map(|key| GossipOptions {
                key_file: key,
                initial_key_file: None,
                local_address: self
                    .gossip_address
                    .map(|address| address.ip())
                    .filter(|ip| !ip.is_unspecified()),
                port: self
                    .gossip_address
                    .map_or(lb_gossip::DEFAULT_PORT, |address| address.port()),
                seed_addresses: self.join,
                heartbeat_interval: self.heartbeat_interval,
            }),
            preemption_hold_down: self.no_preempt.then_some(self.hold_down),
            ignore_exclude_from_lb_label: self.ignore_exclude_lb,
            is_removed_backend_policy_set: self.gone_flows.is_some(),
            service_defaults: ServiceDefaults {
                forwarding_mode: match self.default_mode {
                    DefaultMode::Dsr => ForwardingMode::Dsr,
                    DefaultMode::Nat | DefaultMode::Announce => ForwardingMode::Nat,
                },
                is_announced_only: self.default_mode == DefaultMode::Announce,
                snat_source: self.default_snat_source,
                // The manifests of earlier releases rely on this, and do not have the field.
                close_connections_when_unhealthy: self.api_server,
            },
            always_grows_flow_table: self.grow_flow_table,
            is_max_flows_set: self.max_flows.is_some(),
            snat: SnatConfig {
                dedicated_addresses: self.snat_address,
                ports_on_host_address: self.snat_ports,
            },
            datapath: lb_datapath::Options {
                pin_dir: dirs.pin_dir().to_owned(),
                max_flows: self.max_flows.unwrap_or(config::DEFAULT_MAX_FLOWS as u32),
                preallocated_map_groups: match (
                    self.preallocate_maps,
                    self.grow_flow_table || self.max_flows.is_none(),
                ) {
                    (true, _) => lb_datapath::MapGroup::ALL.into(),
                    (false, false) => [lb_datapath::MapGroup::Flows].into(),
                    (false, true) => [].into(),
                },
                max_half_open_flow_growth_per_tick: self.half_open_limit,
                flow_hash_seed: self.seed,
                removed_backend_policy: self.gone_flows.unwrap_or(RemovedBackendPolicy::Reset),
                connection_drain_period: self.drain_window,
                tc_attach_mode: self.tc,
                stack_bypass_mode: self.local_path,
                // The node veth and the pods' veths belong to the other agent. TCP needs neither,
                // because the socket programs connect it straight to a backend.
                serves_internal_clients: self.cgroup.is_some() && !self.api_server,
                serves_api_server: self.api_server,
                log_packets: self.log_packets,
                keeps_line_info: self.log_packets,
                has_fast_path: true,
                preloaded_programs: lb_datapath::PreloadedPrograms::WithoutXdp,
                ..lb_datapath::Options::default()
            },
        })
    }
}

fn parse_algorithm(text: &str) -> Result<Algorithm, String> {
    Algorithm::from_name(text).ok_or_else(|| Algorithm::UNKNOWN_NAME_HINT.to_owned())
}

fn parse_absolute_path(text: &str) -> Result<PathBuf, String> {
    let path = PathBuf::from(text);
    let absolute = path.is_absolute().then_some(path);
    absolute.ok_or_else(|| "write an absolute path, such as /etc/naru/notify".to_owned())
}

fn parse_user(name: &str) -> Result<String, String> {
    look_up_user(name).map(|user| user.name)
}

fn parse_heartbeat_interval(text: &str) -> Result<Duration, String> {
    let allowed = Duration::from_millis(5)..=Duration::from_secs(2);
    let interval = parse_duration_or_seconds(text);
    let interval = interval.filter(|interval| allowed.contains(interval));
    interval.ok_or_else(|| "write a duration from 5ms to 2s, such as 10ms".to_owned())
}

fn parse_hold_down(text: &str) -> Result<Duration, &'static str> {
    parse_duration_or_seconds(text).ok_or("write a duration such as 90s or 5m")
}

fn parse_drain_window(text: &str) -> Result<Duration, &'static str> {
    let allowed = Duration::from_secs(1)..=Duration::from_hours(24);
    let window = parse_duration_or_seconds(text).filter(|window| allowed.contains(window));
    window.ok_or("write a duration from 1s to 24h, such as 5m")
}

fn parse_gossip_address(text: &str) -> Result<SocketAddr, String> {
    let address = text.parse::<SocketAddr>();
    address
        .or_else(|_| {
            Ok(SocketAddr::new(
                text.parse::<IpAddr>()?,
                lb_gossip::DEFAULT_PORT,
            ))
        })
        .map_err(|_: AddrParseError| {
            "write an address such as 192.168.56.101, 192.168.56.101:7947 or [fd00::1]:7947"
                .to_owned()
        })
}

fn parse_port_range(text: &str) -> Result<RangeInclusive<u16>, String> {
    let parse = |part: &str| part.trim().parse::<u16>().ok().filter(|&port| port > 0);
    text.split_once('-')
        .and_then(|(first, last)| Some((parse(first)?, parse(last)?)))
        .filter(|(first, last)| first < last)
        .map(|(first, last)| first..=last)
        .ok_or_else(|| "write a range of ports, such as 61001-65535".to_owned())
}
