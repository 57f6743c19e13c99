//! The agent's state, divided into components. A component accesses only itself and the components
//! passed to its methods. Logic that spans several components is in the `impl AgentState` blocks of
//! other modules.

use std::{collections::BTreeSet, net::IpAddr};

use lb_common::AddressRoles;
use lb_model::InterfacePrefixes;
use lb_node::{
    announce::Announcer,
    datapath::{ArpDeadline, Datapath},
    net::NetlinkClient,
};
use lb_source::Source;

use super::{
    Options,
    address::{assign::AddressAssigner, dhcp::DhcpLeases},
    apply::AppliedState,
    health::BackendHealth,
    host::{links::Links, netlink_cache::NetlinkCache, pods::PodVeths},
    monitor::{
        health_node_port::HealthCheckNodePorts, health_ports::HealthPortBinder,
        healthz::HealthzServer, notify::NotifyHook, warnings::Warnings,
    },
    peer::{members::GossipState, reachability::ForwardingPeers},
    persist::PersistedState,
    selftest::path_probe::PathProber,
    source::SourceState,
    vip::{bgp::BgpAdvertiser, conflicts::ConflictDetector, election_state::ElectionState},
};
use crate::{health::HealthChecker, k8s::status::StatusWriter};

/// All state of the agent, in the order of the reconcile pipeline.
pub(super) struct AgentState {
    pub(super) options: Options,
    /// The latest valid configuration from the source, and the source's status.
    pub(super) source_state: SourceState,
    /// The assignment of pool addresses to LoadBalancer Services.
    pub(super) address_assigner: AddressAssigner,
    /// The Service addresses leased from DHCP servers.
    pub(super) dhcp_leases: DhcpLeases,
    /// The IPv6 prefixes on this node's interfaces.
    pub(super) local_ipv6_prefixes: InterfacePrefixes,
    /// The backend health checks and their results.
    pub(super) backend_health: BackendHealth,
    /// The other Naru nodes, as known by gossip.
    pub(super) gossip: GossipState,
    /// The nodes that packets can be forwarded to, on-link or by GUE.
    pub(super) forwarding_peers: ForwardingPeers,
    /// The host-side veths of the local pods.
    pub(super) pod_veths: PodVeths,
    /// The host's network interfaces and their BPF attachments.
    pub(super) links: Links,
    /// The links, addresses and routes cached from netlink.
    pub(super) netlink_cache: NetlinkCache,
    /// The configuration currently applied to the BPF maps.
    pub(super) applied: AppliedState,
    /// Detects other hosts on the LAN that use a VIP.
    pub(super) conflict_detector: ConflictDetector,
    /// The results of the VIP elections, including the VIPs that this node announces.
    pub(super) election: ElectionState,
    /// The BGP sessions, and the VIPs advertised over them.
    pub(super) bgp: BgpAdvertiser,
    /// Probes that check whether client traffic to each VIP reaches a backend and returns.
    pub(super) path_prober: PathProber,
    /// Reconcile failures and host misconfigurations, shown in `naru status`.
    pub(super) warnings: Warnings,
    /// The state that is saved to disk for the next agent.
    pub(super) persisted: PersistedState,
    pub(super) network: NetlinkClient,
    pub(super) datapath: Datapath,
    /// The deadline until which the BPF program answers ARP and NDP for the claimed VIPs.
    pub(super) arp_deadline: ArpDeadline,
    pub(super) announcer: Announcer,
    pub(super) health_check_node_ports: HealthCheckNodePorts,
    /// Serves `/healthz` and `/livez` in place of kube-proxy.
    pub(super) healthz_server: HealthzServer,
    /// Writes this node's announcement status to the Kubernetes API. `None` for other sources.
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
    /// Creates the initial state from the pinned maps and the state file, before the source is
    /// applied.
    pub(super) fn new(
        options: Options,
        mut datapath: Datapath,
        arp_deadline: ArpDeadline,
        network: NetlinkClient,
        announcer: Announcer,
        persisted: PersistedState,
        checker: HealthChecker,
    ) -> Self {
        let kubernetes_status_writer = match &options.source {
            Source::Cluster(cluster) => Some(StatusWriter::start(
                cluster.clone(),
                options.node_name.clone(),
            )),
            _ => None,
        };
        let notify_hook = options.notify_program.clone().map(|program| {
            let inherited_vips = datapath.claims().into_keys().collect();
            NotifyHook::start(program, options.node_name.clone(), inherited_vips)
        });
        let port_binder = HealthPortBinder::new(options.kube_proxy.as_ref(), &mut datapath);
        Self {
            source_state: SourceState::new(&options.source),
            address_assigner: AddressAssigner::default(),
            dhcp_leases: DhcpLeases::new(persisted.dhcp_leases.clone()),
            local_ipv6_prefixes: InterfacePrefixes::new(),
            backend_health: BackendHealth::new(checker),
            gossip: GossipState::new(&options, &persisted),
            forwarding_peers: ForwardingPeers::default(),
            pod_veths: PodVeths::default(),
            links: Links::default(),
            netlink_cache: NetlinkCache::default(),
            applied: AppliedState::from_pinned_maps(&datapath),
            conflict_detector: ConflictDetector::new(&datapath.claims()),
            election: ElectionState::default(),
            bgp: BgpAdvertiser::new(announceable_vips(&datapath)),
            path_prober: PathProber::default(),
            warnings: Warnings::default(),
            persisted,
            network,
            datapath,
            arp_deadline,
            announcer,
            health_check_node_ports: HealthCheckNodePorts::new(port_binder.clone()),
            healthz_server: HealthzServer::new(port_binder, options.kube_proxy.clone()),
            kubernetes_status_writer,
            notify_hook,
            options,
        }
    }
}
