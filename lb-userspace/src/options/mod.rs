//! The agent's configuration.

pub(crate) mod default_files;
pub(crate) mod gossip;
pub(crate) mod interfaces;

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use ipnet::IpNet;
use lb_datapath::AttachMode;
use lb_linux::net::SnatConfig;
use lb_linux::program::Program;
use lb_model::ServiceDefaults;
use lb_source::ConfigSource;

use self::{default_files::DefaultFiles, gossip::GossipOptions, interfaces::InterfaceSelector};

/// Selects the interfaces whose first attachment waits for this node's turn.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum StaggerAttach {
    /// Wait if the interface's driver is known to reset the link.
    #[default]
    Auto,
    /// Wait with any driver.
    Always,
    /// Attach at once.
    Never,
}

/// The agent's configuration, built from its command line.
#[derive(Clone, Debug)]
pub(crate) struct Options {
    /// The source of service definitions: manifests, a configuration file, flags or a Kubernetes
    /// cluster.
    pub config_source: ConfigSource,
    /// The files among which the source was found. `None` if the command line names it.
    pub default_files: Option<DefaultFiles>,
    /// The interfaces that carry VIP traffic, as given by `--interface`. If empty, the agent
    /// discovers them.
    pub interfaces: Vec<InterfaceSelector>,
    /// The XDP attach mode to use on the interfaces.
    pub attach_mode: AttachMode,
    /// Selects the interfaces on which the nodes attach native XDP one after another, because attaching
    /// may reset the link.
    pub stagger_attach: StaggerAttach,
    /// The cgroup to which the socket-level load balancing programs are attached, so that its processes
    /// can reach services. With `None`, Naru serves neither the node's processes nor its pods.
    pub socket_lb_cgroup: Option<PathBuf>,
    /// Handle to the task that detects whether kube-proxy runs on this node. `None` if the source
    /// is not a Kubernetes cluster.
    pub kube_proxy_detector: Option<crate::kube_proxy::ServiceProxyHandle>,
    /// The DaemonSet that runs the agents, if `--daemonset` names it.
    pub daemon_set: Option<lb_install::remote::coverage::DaemonSetName>,
    /// This node's name, compared with the endpoints' `nodeName`.
    pub node_name: String,
    /// Directory for state that must survive a reboot.
    pub state_dir: PathBuf,
    /// Directory that holds the control socket and the agent's lock file.
    pub run_dir: PathBuf,
    /// Node ports are served on the host's addresses within these networks. If empty, they are
    /// served on all global addresses.
    pub node_port_networks: Vec<IpNet>,
    /// External IPs are served only within these networks. If empty, all are served.
    pub allowed_external_ips: Vec<IpNet>,
    /// Whether cluster IPs are also served for packets that a router sends to this node.
    pub serve_routed_cluster_ips: bool,
    /// Whether this node announces VIPs, which on the LAN means answering ARP and NDP for them.
    pub announce_vips: bool,
    /// Whether to probe the LAN for another host that uses a VIP before claiming that VIP.
    pub detect_address_conflicts: bool,
    /// Whether to probe backends before taking a VIP from another node, and after clients have failed.
    pub probe_backends: bool,
    /// Settings for gossip with the nodes that share VIPs with this node. `None` if the node runs
    /// standalone.
    pub gossip: Option<GossipOptions>,
    /// The time after rejoining gossip during which this node takes only VIPs that no other node can
    /// announce. `Some` also enables `--no-preempt`, under which a VIP stays on any node that can serve
    /// it. With `None`, the elected node takes its VIPs back.
    pub preemption_hold_down: Option<Duration>,
    /// Whether nodes labelled `exclude-from-external-load-balancers` announce VIPs despite the
    /// label.
    pub ignore_exclude_from_lb_label: bool,
    /// Listen address of the Prometheus metrics endpoint. `None` disables it.
    pub metrics_address: Option<SocketAddr>,
    /// Listen address of the kube-proxy-compatible `/healthz` and `/livez` endpoints, as given by
    /// `--healthz`.
    pub healthz_address: Option<SocketAddr>,
    /// A program to run when this node gains or loses a VIP, or a service goes up or down
    /// (`--notify`).
    pub notify_program: Option<Program>,
    /// The settings of the services that do not choose their own.
    pub service_defaults: ServiceDefaults,
    /// Whether the user has given `--gone-flows`.
    pub is_removed_backend_policy_set: bool,
    /// Whether the user has chosen the size of the flow table, which a memory limit then does not reduce.
    pub is_max_flows_set: bool,
    /// Whether the flow table starts small even where growth may come late.
    pub always_grows_flow_table: bool,
    /// The source addresses and ports for SNAT of flows to backends on other nodes.
    pub snat: SnatConfig,
    /// Options for loading and pinning the BPF programs and maps.
    pub datapath: lb_datapath::Options,
}
