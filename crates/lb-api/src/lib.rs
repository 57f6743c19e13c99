//! The control socket, through which the CLI queries the running agent.
//!
//! The socket is a Unix socket in the run directory, accessible only to root. A client sends one
//! [`Request`] as a line of JSON and receives one [`Reply`] as a line of JSON. `-o json` prints the
//! same types, so their serialized field names are a stable interface.
//!
//! This crate must not know how the agent gets its answers.
#![forbid(unsafe_code)]

pub mod client;
mod events;
mod findings;
mod merge;
mod owner;
mod selection;
pub mod server;
mod service_proxy;
mod summary;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    path::PathBuf,
};

use lb_common::Protocol;
use lb_findings::ReportedFinding;
use lb_ipam::{AddressAssignment, PoolUsage};
use lb_model::{InterfaceAttachment, LoadBalancerName, ServiceName, SessionStatus};
use serde::{Deserialize, Serialize};

pub use self::{
    events::{AddressMoves, Event, EventKind, MaintenanceStatus},
    findings::{Problem, ProblemKind, StatusFindings},
    merge::{NodeRow, merge_flows, merge_rows},
    owner::{
        ElectionCandidateStatus, ElectionReport, FloatingAddressStatus, GossipStatus, MemberStatus,
    },
    selection::{Selection, matches_service_port},
    service_proxy::{ReplaceKubeProxyMode, ServiceProxyStatus},
};

/// Default directory of the control socket and the agent's lock file. A reboot clears it.
pub const DEFAULT_RUN_DIR: &str = "/run/naru";
/// File name of the control socket in the run directory.
pub const SOCKET_FILE: &str = "control.sock";
/// Maximum size of a request that the agent reads, in bytes.
pub const MAX_REQUEST_BYTES: u64 = 64 * 1024;

/// A request from a control socket client to the agent.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Request {
    /// Gets the agent's status.
    Status,
    /// Lists all services.
    Services,
    /// Lists all backends.
    Backends,
    /// Lists some services.
    ServicesAmong(Selection),
    /// Lists the backends of some services.
    BackendsAmong(Selection),
    /// Lists all address pools and their usage.
    Pools,
    /// Lists flow entries, up to the given number.
    Flows(usize),
    /// Counts the tracked connections of each backend.
    Connections,
    /// Gets the election result for a VIP: its owner and the ranked candidates.
    Owner {
        /// The VIP to look up.
        ip: IpAddr,
        /// The nodes to run the election among. `None` means the live members.
        nodes: Option<Vec<String>>,
    },
    /// Runs the kernel program on a test packet and reports what would happen to the packet.
    Explain(ExplainQuery),
    /// Drains a backend in all services, or undoes a drain.
    Drain {
        /// The backend to drain: `ADDRESS:PORT`, an IP address, or a pod name.
        backend: String,
        /// Whether to put the backend back into service instead of draining it.
        undo: bool,
        /// Whether the request concerns this node alone, and not its group.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        local: bool,
        /// Whether to refuse the drain if the other backends of a service take no new flows either.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        keep_serving: bool,
    },
    /// Gets the reply to an earlier [`Request::Drain`] again, with present counts. Changes nothing.
    DrainProgress {
        /// The backend of that request.
        backend: String,
        /// Whether that request undid a drain.
        undo: bool,
        /// Whether that request concerned this node alone.
        local: bool,
    },
    /// Lists the latest events.
    Events,
    /// Turns the node's maintenance mode on (`true`) or off, and gets the addresses that are still
    /// moving to their new owners.
    Maintenance(bool),
}

/// The agent's reply to a [`Request`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Reply {
    /// The reply to [`Request::Status`].
    Status(Box<Status>),
    /// The reply to [`Request::Services`] and [`Request::ServicesAmong`].
    Services(Vec<Service>),
    /// The reply to [`Request::Backends`] and [`Request::BackendsAmong`].
    Backends(Vec<Backend>),
    /// The reply to [`Request::Pools`].
    Pools(AddressPoolReport),
    /// The reply to [`Request::Flows`].
    Flows(FlowTableListing),
    /// The reply to [`Request::Connections`]: the number of connections with a flow entry, by
    /// backend address and port.
    Connections(BTreeMap<SocketAddr, u64>),
    /// The reply to [`Request::Owner`].
    Owner(ElectionReport),
    /// The reply to [`Request::Explain`].
    Explain(Box<PacketTrace>),
    /// The reply to [`Request::Drain`].
    Drained(DrainResult),
    /// The reply to [`Request::Events`], oldest first.
    Events(Vec<Event>),
    /// The reply to [`Request::Maintenance`].
    Maintenance(MaintenanceStatus),
    /// The request failed. Contains the error message.
    Failed(String),
}

/// The test packet that `naru explain` runs through the kernel program.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ExplainQuery {
    /// The packet's source address and port.
    pub client: SocketAddr,
    /// The packet's destination: a VIP and port.
    pub frontend: SocketAddr,
    /// The transport protocol, serialized as `tcp`, `udp` or `sctp`.
    #[serde(with = "protocol")]
    pub protocol: Protocol,
    /// The ingress interface. Defaults to the first interface that Naru is attached to.
    pub interface: Option<String>,
}

/// The agent's status, as shown by `naru status`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Status {
    /// The agent's release version.
    pub version: String,
    /// The commit that the agent was built from.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub commit: String,
    /// The agent's process ID.
    pub pid: u32,
    /// Seconds since the agent started.
    #[serde(rename = "uptime")]
    pub uptime_secs: u64,
    /// The name of the node that the agent runs on.
    #[serde(rename = "node")]
    pub node_name: String,
    /// ABI version of the BPF map layout.
    #[serde(rename = "abi")]
    pub map_abi_version: u32,
    /// The bpffs directory in which programs and maps are pinned.
    #[serde(rename = "pin_dir")]
    pub bpf_pin_dir: PathBuf,
    /// Interfaces that Naru is attached to.
    #[serde(rename = "attachments")]
    pub attached_interfaces: Vec<InterfaceAttachment>,
    /// The interfaces, such as a VPN, on which Naru attaches only its TC programs to serve clients, and
    /// announces nothing.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "side_attachments")]
    pub side_interfaces: Vec<InterfaceAttachment>,
    /// The local interfaces that lead to pods, by name, each with the reason why its packets cannot
    /// bypass the host's network stack. An interface with a working bypass has no reason (`None`).
    #[serde(default)]
    #[serde(rename = "pods")]
    pub pod_interface_bypass_errors: BTreeMap<String, Option<String>>,
    /// Configured interfaces that do not currently exist.
    pub missing_interfaces: Vec<String>,
    /// The cgroup whose processes get socket-level load balancing. `None` if that feature is off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "cgroup")]
    pub socket_lb_cgroup: Option<PathBuf>,
    /// Tells whether Naru or another service proxy, such as kube-proxy, serves cluster IPs and node
    /// ports. `None` outside a cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service_proxy: Option<ServiceProxyStatus>,
    /// The status of the configuration source that defines the services.
    #[serde(rename = "source")]
    pub config_source: ConfigSourceStatus,
    /// Number of service ports programmed into the BPF maps.
    #[serde(rename = "services")]
    pub service_count: usize,
    /// Number of backends programmed into the BPF maps.
    #[serde(rename = "backends")]
    pub backend_count: usize,
    /// The usage of the flow table. `None` in the agent's first second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub flow_table: Option<FlowTableStatus>,
    /// The status of gossip with the nodes that share the VIPs. `None` if gossip is not configured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gossip: Option<GossipStatus>,
    /// The VIPs for which this node answers ARP and NDP requests.
    #[serde(rename = "announced")]
    pub announced_vips: Vec<AnnouncedVip>,
    /// For each address, how often this node has started and stopped announcing it.
    #[serde(rename = "moves", default, skip_serializing_if = "BTreeMap::is_empty")]
    pub address_moves: BTreeMap<IpAddr, AddressMoves>,
    /// The addresses of the group that the finding `no-standby` stands for.
    #[serde(
        rename = "without_standby",
        default,
        skip_serializing_if = "BTreeSet::is_empty"
    )]
    pub addresses_without_standby: BTreeSet<IpAddr>,
    /// Whether `naru maintenance on` has taken this node out of the elections.
    #[serde(
        rename = "maintenance",
        default,
        skip_serializing_if = "std::ops::Not::not"
    )]
    pub in_maintenance: bool,
    /// The floating addresses in this node's configuration.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub floating_addresses: Vec<FloatingAddressStatus>,
    /// The status of this node's session with each BGP peer.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "routers")]
    pub bgp_sessions: Vec<SessionStatus>,
    /// The VIPs that this node advertises by BGP, each with the names of the peers that receive the
    /// route.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[serde(rename = "routed")]
    pub advertised_routes: BTreeMap<IpAddr, BTreeSet<String>>,
    /// Backends that were drained with `naru drain`.
    #[serde(rename = "drained")]
    pub drained_backends: Vec<String>,
    /// Packet and byte counters for each BPF hook and verdict (the outcome of processing a packet).
    #[serde(rename = "verdicts")]
    pub packet_verdict_counts: Vec<VerdictCount>,
    /// Everything that this node and its peers know to be wrong.
    #[serde(flatten)]
    pub findings: StatusFindings,
}

impl Status {
    /// Returns the findings of this node and of its group, troubles first.
    pub fn list_findings(&self) -> &[ReportedFinding] {
        &self.findings.findings
    }
}

/// The usage of the flow table and of the SNAT ports, as of the agent's last scan.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FlowTableStatus {
    /// The number of flows that the table is sized for.
    pub max_flows: u32,
    /// Number of flows that have not expired.
    pub entries: u32,
    /// Number of established TCP connections, and of active established UDP and SCTP flows.
    pub established: u32,
    /// Number of flows that the full table has evicted since the agent started, by the flow's
    /// state.
    #[serde(rename = "evicted")]
    pub evicted_by_state: BTreeMap<String, u64>,
    /// Number of times that a flow has got another backend since the agent started.
    #[serde(default)]
    pub retries: u64,
    /// The SNAT port usage of the pair of source address and backend whose port range is fullest.
    /// `None` if no flow holds a SNAT port.
    #[serde(rename = "snat_ports")]
    pub fullest_snat_ports: Option<SnatPortUsage>,
}

/// The usage of the SNAT ports of one source address towards one backend.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SnatPortUsage {
    /// The source address that SNAT gives to the flows towards the backend.
    pub source: IpAddr,
    /// The address and port of the backend.
    pub backend: SocketAddr,
    /// The transport protocol: `tcp`, `udp` or `sctp`.
    pub protocol: String,
    /// Number of SNAT ports that are held by existing flows and cannot be reused for a new flow.
    pub used: u32,
    /// Total number of SNAT ports that the source address can use towards the backend.
    pub max: u32,
}

/// The result of a [`Request::Drain`].
#[derive(Debug, Serialize, Deserialize)]
pub struct DrainResult {
    /// A warning that the drain, or its undoing, would be lost at an agent restart, with the reason.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
    /// The address or pod name that the request specified.
    #[serde(rename = "target")]
    pub requested_backend: String,
    /// Whether the request undid a drain.
    #[serde(rename = "undone")]
    pub is_undo: bool,
    /// Whether this node is in a group, and the request has changed no other node.
    #[serde(default, rename = "local", skip_serializing_if = "std::ops::Not::not")]
    pub spares_other_nodes: bool,
    /// The backends that currently match the address or pod name in the drain request.
    #[serde(rename = "backends")]
    pub matching_backends: Vec<SocketAddr>,
    /// The services that use a drained backend and have no backend of nonzero weight left after the
    /// drain.
    #[serde(rename = "without")]
    pub services_without_backend: Vec<String>,
    /// Number of open connections of each matching backend, on all nodes that drain it.
    #[serde(default)]
    #[serde(rename = "connections")]
    pub connections_by_backend: BTreeMap<SocketAddr, u64>,
    /// Number of clients whose session affinity still sends their new connections to a matching
    /// backend.
    #[serde(default)]
    pub clients_with_affinity: usize,
    /// Whether the connection counts may be too low. A connection to a Maglev service may have no flow
    /// entry, and is then counted only once it sends a packet after the backend was drained.
    #[serde(default)]
    #[serde(rename = "uncounted")]
    pub connection_counts_incomplete: bool,
    /// The other nodes that have not confirmed the request yet. Their connections are not counted.
    #[serde(default)]
    pub unconfirmed_nodes: Vec<String>,
    /// The other nodes whose version is too old for this group. They may need the same command.
    #[serde(default)]
    pub older_nodes: Vec<String>,
}

/// The state and ARP/NDP counters of a VIP that this node is set to announce on an interface.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct AnnouncedVip {
    /// The VIP that this node is set to announce by ARP or NDP.
    pub vip: IpAddr,
    /// The name of the interface on which the VIP is announced.
    pub interface: String,
    /// `answering` if the node answers ARP and NDP requests for the VIP, otherwise the reason why
    /// it does not.
    pub state: String,
    /// Number of ARP and NDP requests received for the VIP.
    #[serde(rename = "requests_received")]
    pub arp_ndp_requests_received: u64,
    /// Number of ARP and NDP replies sent for the VIP.
    #[serde(rename = "responses_sent")]
    pub arp_ndp_replies_sent: u64,
    /// Number of gratuitous ARP packets and unsolicited neighbour advertisements sent.
    #[serde(rename = "gratuitous_sent")]
    pub gratuitous_arp_ndp_sent: u64,
    /// Number of ARP and NDP frames in which another host used the VIP as its own address.
    #[serde(rename = "conflicts")]
    pub address_conflict_frames: u64,
}

/// The status of the configuration source that defines the services.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ConfigSourceStatus {
    /// A description of the source, such as a directory, a file, or command-line flags.
    #[serde(rename = "from")]
    pub description: String,
    /// Whether the applied configuration matches the source. If false, the source was rejected and
    /// the last valid configuration stays applied.
    #[serde(rename = "current")]
    pub is_latest_config_applied: bool,
    /// The validation errors for which the source was rejected.
    #[serde(rename = "problems")]
    pub validation_errors: Vec<String>,
    /// Whether an address pool or advertisement in the cluster is invalid and was not applied as
    /// written. `non_fatal_diagnostics` names the object.
    #[serde(rename = "stale")]
    pub has_invalid_pool_or_advertisement: bool,
    /// Non-fatal diagnostics for the author of the configuration.
    #[serde(rename = "notes")]
    pub non_fatal_diagnostics: Vec<String>,
    /// Seconds since the current configuration was accepted. `None` before the first valid
    /// configuration.
    #[serde(rename = "age")]
    pub config_age_secs: Option<u64>,
}

/// The counters of the packets that had one verdict (processing outcome) at one BPF hook.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct VerdictCount {
    /// The BPF hook that processed the packets, such as `xdp`.
    pub hook: String,
    /// The name of the verdict that the kernel program reached.
    pub verdict: String,
    /// Number of packets with this verdict.
    pub packets: u64,
    /// Total size of the packets with this verdict, in bytes.
    pub bytes: u64,
}

/// Traffic counters of a service or a backend.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct TrafficCounters {
    /// Packets from clients.
    pub packets_in: u64,
    /// Bytes from clients.
    pub bytes_in: u64,
    /// Packets to clients.
    pub packets_out: u64,
    /// Bytes to clients.
    pub bytes_out: u64,
    /// Number of new flows.
    #[serde(rename = "flows")]
    pub new_flows: u64,
}

impl From<lb_common::TrafficCounters> for TrafficCounters {
    fn from(stats: lb_common::TrafficCounters) -> Self {
        Self {
            packets_in: stats.packets_from_clients,
            bytes_in: stats.bytes_from_clients,
            packets_out: stats.packets_to_clients,
            bytes_out: stats.bytes_to_clients,
            new_flows: stats.flows_started,
        }
    }
}

/// The configuration and counters of one service port.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Service {
    /// The name of the service port, in the form `namespace/name:port`.
    pub name: String,
    /// The addresses and ports at which clients reach the service, all of one IP family.
    ///
    /// The list of services has a separate entry for each IP family of a dual-stack service. It also
    /// has two entries for a service whose local sockets and incoming packets use different backend
    /// lookup tables.
    pub frontends: Vec<String>,
    /// The frontends that lead to this entry's backends only for clients on this node (its processes
    /// and pods). They are the cluster IPs, and any frontend that has a separate backend lookup table
    /// for external clients.
    #[serde(default)]
    #[serde(rename = "internal")]
    pub in_cluster_frontends: Vec<String>,
    /// The service's node port, if any. It appears in `frontends` once for each address of the
    /// node.
    pub node_port: Option<u16>,
    /// The name of the load-balancing algorithm.
    pub algorithm: String,
    /// Number of slots in the service's backend lookup table.
    #[serde(rename = "slots")]
    pub backend_table_size: u32,
    /// Number of backends that accept new flows.
    #[serde(rename = "backends")]
    pub ready_backends: usize,
    /// The `externalTrafficPolicy`: `Cluster` or `Local`.
    #[serde(rename = "external_policy")]
    pub external_traffic_policy: String,
    /// The `internalTrafficPolicy`, which applies to traffic to a cluster IP: `Cluster` or `Local`.
    #[serde(rename = "internal_policy")]
    pub internal_traffic_policy: String,
    /// The session affinity timeout in seconds. `None` if session affinity is off.
    #[serde(rename = "session_affinity")]
    pub session_affinity_timeout_secs: Option<u64>,
    /// A description of the service's health check, if it has one.
    pub health_check: Option<String>,
    /// The client CIDRs that may use the service. Empty means all clients.
    pub source_ranges: Vec<String>,
    /// The reason why the service needs an address from a pool but has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "without_address")]
    pub no_address_reason: Option<String>,
    /// The service's traffic counters.
    #[serde(flatten)]
    pub traffic: TrafficCounters,
}

impl Service {
    /// Returns the frontend that best identifies the service, preferring a VIP to a node port.
    pub fn frontend_for_display(&self) -> Option<&String> {
        let node_port = self.node_port.map(|port| format!(":{port}/"));
        let is_node_port = |frontend: &&String| {
            node_port
                .as_ref()
                .is_some_and(|port| frontend.contains(port))
        };
        let vip_frontend = self
            .frontends
            .iter()
            .find(|frontend| !is_node_port(frontend));
        vip_frontend
            .or(self.frontends.first())
            .or(self.in_cluster_frontends.first())
    }

    /// Creates an entry of `naru services` with the settings of `service`, but nothing from the BPF maps.
    pub fn from_settings(name: &ServiceName, service: &lb_model::Service) -> Self {
        Self {
            name: name.to_string(),
            frontends: Vec::new(),
            in_cluster_frontends: Vec::new(),
            node_port: None,
            algorithm: service.algorithm.name().to_owned(),
            backend_table_size: 0,
            ready_backends: 0,
            external_traffic_policy: service.external_policy.name().to_owned(),
            internal_traffic_policy: service.internal_policy.name().to_owned(),
            session_affinity_timeout_secs: service
                .affinity_timeout
                .map(|timeout| timeout.as_secs()),
            health_check: service.health_check.as_ref().map(ToString::to_string),
            source_ranges: service
                .source_ranges
                .iter()
                .map(ToString::to_string)
                .collect(),
            no_address_reason: None,
            traffic: TrafficCounters::default(),
        }
    }
}

/// The state and counters of one backend of a service.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Backend {
    /// The name of the service that the backend belongs to.
    pub service: String,
    /// The backend's IP address and port.
    pub address: SocketAddr,
    /// The pod name, if the configuration source provides it.
    pub name: Option<String>,
    /// The node that the backend runs on, if the configuration source names it or the backend has
    /// the address of another node.
    pub node: Option<String>,
    /// The forwarding mode: `local`, `nat`, `dsr` or `announce`.
    #[serde(rename = "mode")]
    pub forwarding_mode: String,
    /// The backend's relative share of new flows.
    pub weight: u32,
    /// The backend's condition: `ready`, `backup` (used only if no other backend is ready),
    /// `draining` (according to the source), `unhealthy` (failed its health checks), `lost` (its
    /// node is down) or `drained` (by `naru drain`).
    pub condition: String,
    /// The clients whose new flows avoid the backend on this node, because it keeps refusing:
    /// `one-client` or `all-clients`.
    #[serde(default)]
    pub avoided_by: Option<String>,
    /// The result of the backend's health checks. `None` if the service has no health check.
    pub health: Option<HealthCheckStatus>,
    /// The backend's ID in the BPF maps: its index, and a generation number that distinguishes it
    /// from earlier backends at that index. Empty if only the source has the backend.
    pub id: String,
    /// The backend's traffic counters, summed over all services that share the endpoint.
    #[serde(flatten)]
    pub traffic: TrafficCounters,
}

impl Backend {
    /// Returns whether the maps have the backend. They do not while its Service waits for an address, or if it
    /// is not ready and its node is down.
    pub const fn is_in_maps(&self) -> bool {
        !self.id.is_empty()
    }
}

/// The result of an endpoint's health checks.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct HealthCheckStatus {
    /// The health state: `healthy`, `unhealthy`, or `unknown` before the first check.
    pub state: String,
    /// Seconds since the health state last changed.
    #[serde(rename = "since")]
    pub state_age_secs: u64,
    /// The error of the last health check. `None` if the check succeeded.
    pub error: Option<String>,
}

/// The usage of the address pools, and the Services that could not get an address.
#[derive(Debug, Serialize, Deserialize)]
pub struct AddressPoolReport {
    /// The usage of each pool, sorted by pool name.
    pub pools: Vec<PoolUsage>,
    /// Services of type LoadBalancer that have no address, each with the reason and a suggested
    /// fix.
    #[serde(rename = "without_address")]
    pub services_without_address: BTreeMap<LoadBalancerName, String>,
}

impl From<&AddressAssignment> for AddressPoolReport {
    fn from(assignment: &AddressAssignment) -> Self {
        let refused = assignment.errors.iter();
        Self {
            pools: lb_ipam::pool_usage(assignment),
            services_without_address: refused
                .map(|(name, reason)| (name.clone(), reason.to_string()))
                .collect(),
        }
    }
}

/// A listing of the flow table, as shown by `naru flows`.
#[derive(Debug, Serialize, Deserialize)]
pub struct FlowTableListing {
    /// The flow entries, up to the requested limit.
    pub flows: Vec<Flow>,
    /// Whether the table has more entries than the requested limit.
    #[serde(rename = "more")]
    pub truncated: bool,
}

/// One entry of the flow table.
#[derive(Debug, Serialize, Deserialize)]
pub struct Flow {
    /// The node that has the entry. Set only in the listing of a whole cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The transport protocol: `tcp`, `udp` or `sctp`.
    pub protocol: String,
    /// The client's address and port.
    pub client: SocketAddr,
    /// The VIP and port that the client connected to.
    pub frontend: SocketAddr,
    /// The flow's backend. `None` if the flow began at another node, or if the backend was removed
    /// and the flow is no longer forwarded to it.
    pub backend: Option<SocketAddr>,
    /// The source address and port after SNAT, as the backend sees them. Set only in `nat` mode.
    #[serde(rename = "snat")]
    pub snat_source: Option<SocketAddr>,
    /// The name of the flow's state. `returned` means that the flow began at the VIP's previous
    /// owner and is forwarded back to that node.
    pub state: String,
    /// Seconds since the flow's last packet.
    #[serde(rename = "idle")]
    pub idle_secs: u32,
}

/// The result of a dry run of the kernel program on a test packet, as shown by `naru explain`.
#[derive(Debug, Serialize, Deserialize)]
pub struct PacketTrace {
    /// The name of the verdict that the kernel program reached.
    pub verdict: String,
    /// A human-readable description of the verdict.
    #[serde(rename = "meaning")]
    pub verdict_description: String,
    /// The ingress interface of the test packet.
    pub interface: String,
    /// The service that the packet matched, if any.
    pub service: Option<String>,
    /// The index that was looked up in the service's backend lookup table to select the backend.
    #[serde(rename = "slot")]
    pub backend_table_index: Option<u32>,
    /// Whether the backend came from an existing flow entry.
    #[serde(rename = "from_flow")]
    pub matched_flow_entry: bool,
    /// The selected backend, if any.
    pub backend: Option<SocketAddr>,
    /// The forwarding mode of the selected backend: `local`, `nat` or `dsr`.
    #[serde(rename = "mode")]
    pub forwarding_mode: Option<String>,
    /// Source of the rewritten packet.
    #[serde(rename = "source")]
    pub rewritten_source: Option<SocketAddr>,
    /// Destination of the rewritten packet.
    #[serde(rename = "destination")]
    pub rewritten_destination: Option<SocketAddr>,
    /// The outer source and destination, if the packet is encapsulated in GUE on its way to another
    /// node.
    #[serde(default)]
    #[serde(rename = "inside")]
    pub tunnel_endpoints: Option<[SocketAddr; 2]>,
    /// The egress interface. `None` if the packet is passed to the local network stack.
    #[serde(rename = "egress")]
    pub egress_interface: Option<String>,
    /// The reason why clients get no reply from the selected backend even though the packet is
    /// forwarded, as read from the host's filter rules and routes.
    #[serde(default)]
    #[serde(rename = "lost")]
    pub host_fault: Option<String>,
}

/// Serializes a [`Protocol`] as its lower-case name.
mod protocol {
    use lb_common::Protocol;
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub(super) fn serialize<S: Serializer>(
        protocol: &Protocol,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(protocol.name())
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Protocol, D::Error> {
        let name = String::deserialize(deserializer)?;
        [Protocol::Tcp, Protocol::Udp, Protocol::Sctp]
            .into_iter()
            .find(|protocol| protocol.name() == name)
            .ok_or_else(|| D::Error::unknown_variant(&name, &["tcp", "udp", "sctp"]))
    }
}
