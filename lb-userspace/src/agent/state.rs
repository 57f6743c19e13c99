//! The agent's state, divided into components. A component accesses only itself and the components
//! passed to its methods. Logic that spans several components is in the `impl AgentState` blocks of
//! other modules.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::{Duration, Instant},
};

use lb_common::AddressRoles;
use lb_model::InterfacePrefixes;
use lb_node::{
    announce::Announcer,
    datapath::{ArpResponderDeadline, Datapath},
    net::NetlinkClient,
};
use lb_source::ConfigSource;

use super::{
    Options,
    address::{
        assign::AddressAssigner, dhcp::DhcpLeases, prefixes::PrefixHoldDown,
        unusable::UnusableAddresses,
    },
    affinity::AffinityRenewal,
    apply::AppliedState,
    floating::FloatingAddresses,
    health::BackendHealth,
    host::{
        bridge_ports::BridgePorts, conntrack::ConntrackLimits, hooks::HookMonitor,
        links::HostInterfaces, netlink_cache::NetlinkCache, pods::PodVeths,
        resets::ConnectionResetter,
    },
    monitor::{
        attempts::ConnectionAttemptMonitor, events::EventLog, flow_table::FlowTableMonitor,
        health_node_port::HealthCheckNodePorts, health_ports::HealthPortBinder,
        healthz::HealthzServer, notify::NotifyHook, silence::SilentInterfaceMonitor,
        warnings::Warnings,
    },
    peer::{
        addresses::NodeAddresses, exclusion::ExcludedNodes, members::GossipState,
        missed_changes::EndpointChangesMissedByPeers, paths::DsrPathMonitor,
        reachability::ForwardingPeers,
    },
    persist::PersistedState,
    replication::FlowReplication,
    selftest::path_probe::PathProber,
    slow_start::SlowStarts,
    source::ConfigSourceState,
    state_writer::StateWriter,
    vip::{
        bgp::BgpAdvertiser, eligibility::VipEligibility, lan_prober::LanProber,
        lingering::LingeringVips, snat_neighbours::SnatVipNeighbours,
    },
};
use crate::{
    k8s::status::StatusWriter,
    ownership::{self, Ownership},
};

/// All state of the agent, in the order of the reconcile pipeline.
pub(super) struct AgentState {
    pub(super) options: Options,
    /// The latest valid configuration from files, flags or Kubernetes, and any errors in loading
    /// it.
    pub(super) config_source: ConfigSourceState,
    /// The assignment of pool addresses to LoadBalancer Services.
    pub(super) address_assigner: AddressAssigner,
    /// The Service addresses leased from DHCP servers.
    pub(super) dhcp_leases: DhcpLeases,
    /// The IPv6 prefixes on this node's interfaces.
    pub(super) local_ipv6_prefixes: InterfacePrefixes,
    pub(super) prefix_hold_down: PrefixHoldDown,
    /// The backend health checks and their results.
    pub(super) backend_health: BackendHealth,
    /// Resets the connections to unhealthy backends whose health check has `close_connections`.
    pub(super) connection_resetter: ConnectionResetter,
    /// The other Naru nodes, as known by gossip.
    pub(super) gossip: GossipState,
    /// The IP addresses of the nodes' hosts.
    pub(super) node_addresses: NodeAddresses,
    /// The endpoints whose weights are still rising.
    pub(super) slow_starts: SlowStarts,
    /// The nodes whose endpoints get no new flows.
    pub(super) excluded_nodes: ExcludedNodes,
    /// The nodes that packets can be forwarded to, on-link or by GUE.
    pub(super) forwarding_peers: ForwardingPeers,
    /// The results of probing the path of DSR to each of those nodes.
    pub(super) dsr_path_monitor: DsrPathMonitor,
    /// The endpoint changes that peers have missed while their agents are not running.
    pub(super) endpoint_changes_missed_by_peers: EndpointChangesMissedByPeers,
    /// The nodes that are down, and whose connections this node has reset.
    pub(super) down_nodes_with_connections_already_reset: BTreeSet<String>,
    /// The host-side veths of the local pods.
    pub(super) pod_veths: PodVeths,
    pub(super) conntrack_limits: ConntrackLimits,
    /// The ports of the attached bridges.
    pub(super) bridge_ports: BridgePorts,
    /// The check that packets still reach the attached programs.
    pub(super) hook_monitor: HookMonitor,
    /// The host's network interfaces and their BPF attachments.
    pub(super) links: HostInterfaces,
    /// The links, addresses and routes cached from netlink.
    pub(super) netlink_cache: NetlinkCache,
    /// The configuration currently applied to the BPF maps.
    pub(super) applied: AppliedState,
    /// The host's own addresses and the network and broadcast addresses of its subnets, which no
    /// Service may get.
    pub(super) unusable_addresses: UnusableAddresses,
    /// The results of the self-tests and link checks that decide which addresses this node can serve.
    pub(super) vip_eligibility: VipEligibility,
    /// The VIPs that have open connections, but no backend for new ones.
    pub(super) lingering_vips: LingeringVips,
    /// The state of each address, including whether this node announces it.
    pub(super) ownership: Ownership,
    /// The time at which the ownership of addresses must be decided again, even if nothing changes.
    pub(super) next_vip_ownership_decision_at: Option<tokio::time::Instant>,
    /// Asks the LAN which hosts answer for an address.
    pub(super) lan_prober: LanProber,
    /// The floating addresses, with their checks.
    pub(super) floating_addresses: FloatingAddresses,
    /// Maps each VIP to the IP address of the node that owned it before, as the previous agent left it
    /// in the BPF maps. Emptied once a configuration allows resolving these addresses to node names.
    pub(super) previous_vip_owners_found_at_startup: BTreeMap<IpAddr, IpAddr>,
    /// Exchanges flow entries with other nodes. `None` without gossip.
    pub(super) flow_replication: Option<FlowReplication>,
    /// The neighbour entries of this node's VIPs that are SNAT sources.
    pub(super) snat_vip_neighbours: SnatVipNeighbours,
    /// Keeps the session affinities of connected clients from expiring.
    pub(super) affinity_renewal: AffinityRenewal,
    /// The BGP sessions, and the VIPs advertised over them.
    pub(super) bgp: BgpAdvertiser,
    /// Probes that check whether client traffic to each VIP reaches a backend and returns.
    pub(super) path_prober: PathProber,
    /// Reconcile failures and host misconfigurations, shown in `naru status`.
    pub(super) warnings: Warnings,
    /// The backends whose clients get no answer.
    pub(super) connection_attempt_monitor: ConnectionAttemptMonitor,
    /// The interfaces that receive nothing.
    pub(super) silent_interface_monitor: SilentInterfaceMonitor,
    /// The usage of the flow table and of the SNAT ports.
    pub(super) flow_table_monitor: FlowTableMonitor,
    /// The state that is saved to disk and reloaded after a restart.
    pub(super) persisted: PersistedState,
    pub(super) state_writer: StateWriter,
    /// The recent gains and losses of addresses and changes of health, for `naru events`.
    pub(super) events: EventLog,
    pub(super) netlink: NetlinkClient,
    pub(super) datapath: Datapath,
    /// The deadline until which the BPF program answers ARP and NDP for this node's VIPs. It
    /// expires if the agent stops renewing it.
    pub(super) arp_responder_deadline: ArpResponderDeadline,
    pub(super) gratuitous_arp_announcer: Announcer,
    pub(super) health_check_node_ports: HealthCheckNodePorts,
    /// Serves `/healthz` and `/livez` in place of kube-proxy.
    pub(super) healthz_server: HealthzServer,
    /// Writes to the Kubernetes API which Services this node announces. `None` if the configuration
    /// comes from files or flags.
    pub(super) kubernetes_status_writer: Option<StatusWriter>,
    /// Runs the `--notify` program on VIP and service events, if one is configured.
    pub(super) notify_hook: Option<NotifyHook>,
}

/// Returns the VIPs that the BPF maps mark as eligible for announcement.
pub(super) fn announceable_vips(datapath: &Datapath) -> BTreeSet<IpAddr> {
    let addresses = datapath.addresses();
    addresses
        .filter(|(_, usage)| usage.contains(AddressRoles::ANNOUNCED))
        .map(|(addr, _)| addr.to_ip())
        .collect()
}

impl AgentState {
    /// Creates the initial state from the pinned BPF maps and the state file, before any configuration
    /// is applied.
    ///
    /// # Errors
    ///
    /// Fails if the thread that writes the state file cannot be started.
    pub(super) fn new(
        options: Options,
        mut datapath: Datapath,
        network: NetlinkClient,
        announcer: Announcer,
        persisted: PersistedState,
        backend_health: BackendHealth,
        floating: FloatingAddresses,
    ) -> anyhow::Result<Self> {
        let kubernetes_status_writer = match &options.config_source {
            ConfigSource::Cluster(cluster) => Some(StatusWriter::start(
                cluster.clone(),
                options.node_name.clone(),
            )),
            _ => None,
        };
        let notify_hook = options.notify_program.clone().map(|program| {
            // The previous agent may have lost a floating address without reporting it.
            let inherited_vips = datapath.arp_ndp_addresses().into_keys();
            let inherited_vips = inherited_vips.chain(floating.configured_ips()).collect();
            NotifyHook::start(program, options.node_name.clone(), inherited_vips)
        });
        let port_binder =
            HealthPortBinder::new(options.kube_proxy_detector.as_ref(), &mut datapath);
        let previous_vip_owners_found_at_startup = datapath.previous_vip_owners();
        let formerly_owned = datapath.arp_ndp_addresses().into_keys();
        let formerly_owned =
            formerly_owned.chain(previous_vip_owners_found_at_startup.keys().copied());
        let mut inherited_claims = datapath.arp_ndp_addresses();
        for held in floating.installer.list_addresses() {
            let interfaces = inherited_claims.entry(held.address.addr()).or_default();
            interfaces.insert(held.ifindex);
        }
        let settings = ownership::Settings {
            node_name: options.node_name.clone(),
            is_announcing_enabled: options.announce_vips,
            detects_address_conflicts: options.detect_address_conflicts,
            no_preempt: options.preemption_hold_down.is_some(),
            ignore_exclude_from_lb_label: options.ignore_exclude_from_lb_label,
        };
        let ownership = Ownership::new(settings, inherited_claims, formerly_owned, Instant::now());
        let healthz_server =
            HealthzServer::new(port_binder.clone(), options.kube_proxy_detector.clone());
        Ok(Self {
            config_source: ConfigSourceState::new(&options.config_source),
            address_assigner: AddressAssigner::new(&options.allowed_external_ips),
            dhcp_leases: DhcpLeases::new(persisted.dhcp_leases.clone()),
            local_ipv6_prefixes: InterfacePrefixes::new(),
            prefix_hold_down: PrefixHoldDown::default(),
            backend_health,
            connection_resetter: ConnectionResetter::default(),
            gossip: GossipState::new(&options, &persisted),
            node_addresses: NodeAddresses::default(),
            slow_starts: SlowStarts::default(),
            excluded_nodes: ExcludedNodes::default(),
            forwarding_peers: ForwardingPeers::default(),
            dsr_path_monitor: DsrPathMonitor::new(persisted.peers_without_dsr_path.clone()),
            down_nodes_with_connections_already_reset: BTreeSet::new(),
            pod_veths: PodVeths::default(),
            conntrack_limits: ConntrackLimits::default(),
            bridge_ports: BridgePorts::default(),
            hook_monitor: HookMonitor::default(),
            connection_attempt_monitor: ConnectionAttemptMonitor::default(),
            silent_interface_monitor: SilentInterfaceMonitor::default(),
            links: HostInterfaces::default(),
            netlink_cache: NetlinkCache::default(),
            applied: AppliedState::from_pinned_maps(&datapath),
            unusable_addresses: UnusableAddresses::default(),
            vip_eligibility: VipEligibility::default(),
            ownership,
            next_vip_ownership_decision_at: None,
            lan_prober: LanProber::default(),
            floating_addresses: floating,
            previous_vip_owners_found_at_startup,
            flow_replication: None,
            snat_vip_neighbours: SnatVipNeighbours::default(),
            affinity_renewal: AffinityRenewal::default(),
            lingering_vips: LingeringVips::default(),
            endpoint_changes_missed_by_peers: EndpointChangesMissedByPeers::new(
                options
                    .gossip
                    .as_ref()
                    .map_or(Duration::ZERO, |gossip| gossip.heartbeat_interval),
            ),
            bgp: BgpAdvertiser::new(announceable_vips(&datapath)),
            path_prober: PathProber::default(),
            warnings: Warnings::default(),
            flow_table_monitor: FlowTableMonitor::default(),
            persisted,
            state_writer: StateWriter::start_thread(options.state_dir.clone())?,
            events: EventLog::default(),
            netlink: network,
            arp_responder_deadline: datapath.open_arp_deadline_handle(),
            datapath,
            gratuitous_arp_announcer: announcer,
            health_check_node_ports: HealthCheckNodePorts::new(
                port_binder,
                healthz_server.subscribe_to_heartbeats(),
            ),
            healthz_server,
            kubernetes_status_writer,
            notify_hook,
            options,
        })
    }
}
