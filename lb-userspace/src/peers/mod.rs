//! The other nodes: gossip membership, and how packets can be forwarded to them.

pub(crate) mod addresses;
mod change;
pub(crate) mod members;
mod missed_changes;
pub(crate) mod other_members;
mod paths;
mod reachability;
mod return_paths;
mod services;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use lb_api::EventKind;
use lb_common::ForwardingMode;
use lb_datapath::{ArpResponderDeadline, Datapath};
use lb_findings::Finding;
use lb_gossip::{ExcludedNodes, MembershipError, PeerMessage, PeerSender};
use lb_linux::net::{Link, NetError, NetworkSnapshot};
use lb_model::{DesiredState, Frontend, NodeFacts, timers::PEER_RETURN_PERIOD};
use tokio::sync::mpsc;

use self::{
    addresses::NodeAddresses,
    change::MembershipChange,
    members::GossipState,
    missed_changes::EndpointChangesMissedByPeers,
    paths::DsrPathMonitor,
    reachability::ForwardingPeers,
    return_paths::{ReturnObstacles, ReturnPathMonitor},
    services::GroupServices,
};
use super::host::{HostNetwork, links::HostInterfaces};
use crate::{
    options::Options,
    runtime::{event_log::EventLog, outdated::Outdated},
    state::{persist::PersistedState, source::ConfigSourceState, state_writer::StateStore},
};

/// Everything that this node knows about the other nodes.
pub(crate) struct Peers {
    gossip: GossipState,
    addresses: NodeAddresses,
    excluded_nodes: ExcludedNodes,
    /// Whether this node has lost all carriers, or has heard neither a peer nor any other packet for a tick.
    is_cut_off: bool,
    last_cut_off_until: Option<Instant>,
    forwarding: ForwardingPeers,
    dsr_paths: DsrPathMonitor,
    return_paths: ReturnPathMonitor,
    /// Whether an applied service uses DSR from this node or to it.
    uses_dsr: bool,
    missed_changes: EndpointChangesMissedByPeers,
    services: GroupServices,
}

impl Peers {
    /// Creates the state with the peers that the previous agent saved. Does not start gossip.
    pub(crate) fn new(options: &Options, persisted: &PersistedState) -> Self {
        let gossip = options.gossip.as_ref();
        let heartbeat_interval = gossip.map_or(Duration::ZERO, |gossip| gossip.heartbeat_interval);
        Self {
            gossip: GossipState::new(options, persisted),
            addresses: NodeAddresses::default(),
            excluded_nodes: ExcludedNodes::default(),
            is_cut_off: false,
            last_cut_off_until: None,
            forwarding: ForwardingPeers::default(),
            dsr_paths: DsrPathMonitor::new(persisted),
            return_paths: ReturnPathMonitor::default(),
            uses_dsr: false,
            missed_changes: EndpointChangesMissedByPeers::new(heartbeat_interval),
            services: GroupServices::default(),
        }
    }

    pub(crate) const fn gossip(&self) -> &GossipState {
        &self.gossip
    }

    pub(crate) const fn addresses(&self) -> &NodeAddresses {
        &self.addresses
    }

    pub(crate) const fn excluded_nodes(&self) -> &ExcludedNodes {
        &self.excluded_nodes
    }

    pub(crate) const fn forwarding(&self) -> &ForwardingPeers {
        &self.forwarding
    }

    pub(crate) const fn dsr_paths(&self) -> &DsrPathMonitor {
        &self.dsr_paths
    }

    pub(crate) const fn return_obstacles(&self) -> &ReturnObstacles {
        self.return_paths.obstacles()
    }

    /// Returns whether a member behind a router may still drop this node's DSR packets. It accepts GUE only
    /// once its agent has learnt of this node.
    pub(crate) fn has_unproven_tunnel(&self, links: &HostInterfaces) -> bool {
        self.uses_dsr
            && self
                .forwarding
                .list_paths_to_probe(&self.gossip, links)
                .iter()
                .any(|(name, path)| {
                    path.link.is_none()
                        && path.has_agent
                        && !self.dsr_paths.has_result_for_peer(name)
                })
    }

    /// Returns the frontends whose packets the peers may forward to this node by DSR.
    pub(crate) fn list_own_dsr_frontends(&self) -> Arc<BTreeSet<Frontend>> {
        let (mut frontends, filtered) = (
            Arc::clone(self.services.own_dsr_frontends()),
            &self.return_obstacles().filtered_vips,
        );
        if !filtered.is_empty() {
            Arc::make_mut(&mut frontends)
                .retain(|frontend| !filtered.contains(&frontend.addr.ip()));
        }
        frontends
    }

    pub(crate) const fn missed_changes(&self) -> &EndpointChangesMissedByPeers {
        &self.missed_changes
    }

    pub(crate) const fn services(&self) -> &GroupServices {
        &self.services
    }

    /// Records whether the `applied` services use DSR, and the frontends for which the maps now accept it,
    /// so that gossip tells the peers.
    pub(crate) fn record_dsr_services(
        &mut self,
        applied: &DesiredState,
        frontends: BTreeSet<Frontend>,
    ) {
        self.uses_dsr = !frontends.is_empty()
            || applied.services.values().any(|service| {
                service.remote_forwarding_mode == ForwardingMode::Dsr
                    && service
                        .endpoints
                        .values()
                        .any(|endpoint| endpoint.node.is_some())
            });
        self.return_paths.record_frontends(&frontends, applied);
        self.services.record_own_dsr_frontends(frontends);
    }

    /// Records the services that this node has applied from files, which may differ from its peers'.
    pub(crate) fn record_services_of_own_files(&mut self, desired: &DesiredState) {
        if !self.gossip.is_standalone() {
            self.services.record_own_services(desired);
        }
    }

    /// Starts gossip. Returns the channel for messages to and from single peers.
    pub(crate) async fn join_gossip(
        &mut self,
        mut settings: lb_gossip::Options,
        source: &ConfigSourceState,
        host: &mut HostNetwork,
        arp_deadline: ArpResponderDeadline,
    ) -> anyhow::Result<Option<(PeerSender, mpsc::Receiver<PeerMessage>)>> {
        let (snapshot, planned) = (host.snapshot().await?, host.links().plan().gossip_address);
        // The host may have got another address since the preflight checks.
        settings.gossip_address = planned.unwrap_or(settings.gossip_address);
        self.gossip.start_gossip(settings, arp_deadline)?;
        self.gossip
            .update_local_address_and_subnets(&snapshot, planned);
        self.gossip.update_seeds(source);
        let membership = self.gossip.membership.as_mut();
        Ok(membership.and_then(|membership| membership.take_peer_message_channel()))
    }

    /// Returns the error with which the gossip thread has ended, if it has.
    pub(crate) fn check_gossip_thread(&mut self) -> Result<(), MembershipError> {
        self.gossip.check_gossip_thread()
    }

    /// Waits until a member joins, leaves or publishes new state. Never completes without gossip.
    pub(crate) async fn wait_for_change(&mut self) {
        match &mut self.gossip.membership {
            Some(membership) => membership.wait_for_change().await,
            None => std::future::pending().await,
        }
    }

    /// Fetches the new membership view, and draws the conclusions that concern only the peers.
    pub(crate) fn on_membership_change(
        &mut self,
        source: &ConfigSourceState,
        links: &HostInterfaces,
        store: &mut StateStore,
        events: &mut EventLog,
    ) -> Outdated {
        let Some((previous, has_isolation_ended)) = self.gossip.refresh_membership_view() else {
            return Outdated::NOTHING;
        };
        for (node, text) in self.gossip.log_membership_changes(&previous) {
            events.record_event(EventKind::Node, node, text.to_owned());
        }
        let have_allocations_changed = self.gossip.merge_gossiped_address_allocations(&previous);
        let have_exclusions_changed = self.update_excluded_nodes(links);
        self.gossip.update_known_peers(source);
        let has_forwarding_changed = self.gossip.save_known_peers(store);
        let have_backends_changed = self.services.record_peer_dsr_frontends(&self.gossip);
        let have_drains_changed = self.gossip.merge_gossiped_drains(store);
        let current = &self.gossip.membership_view;
        let select_allocator = |view| self.gossip.select_address_allocator(view, source);
        let change = MembershipChange {
            previous: &previous,
            current,
            has_isolation_ended,
            has_forwarding_changed,
            have_exclusions_changed,
            have_drains_changed,
            have_allocations_changed: have_allocations_changed
                || select_allocator(&previous) != select_allocator(current),
        };
        change.list_outdated_stages() | Outdated::MAPS.when(have_backends_changed)
    }

    pub(crate) fn record_host_addresses(&mut self, snapshot: &NetworkSnapshot) {
        self.addresses.record_host_addresses(snapshot);
    }

    /// Follows a change of the host's links: moves gossip to another address if necessary, and listens
    /// for the others first if this node may have been cut off.
    pub(crate) fn follow_links(
        &mut self,
        snapshot: &NetworkSnapshot,
        links: &HostInterfaces,
        previous_links: &BTreeMap<u32, Link>,
    ) {
        self.gossip
            .update_local_address_and_subnets(snapshot, links.plan().gossip_address);
        if self.gossip.membership_view.is_isolated() && links.has_regained_carrier(previous_links) {
            self.gossip.pause_announcing_to_discover_peers();
        }
        self.update_excluded_nodes(links);
    }

    /// Returns true once after each time in which this node was cut off from the LAN.
    pub(crate) fn has_own_outage_ended(&mut self, links: &HostInterfaces) -> bool {
        let was_cut_off = self.is_cut_off;
        self.is_cut_off =
            !links.has_carrier_towards_clients() || was_cut_off && self.hears_nobody();
        let has_ended = was_cut_off && !self.is_cut_off;
        if has_ended {
            self.last_cut_off_until = Some(Instant::now());
        }
        has_ended
    }

    /// Returns whether this node was cut off so recently that its peers may still be returning.
    pub(crate) fn is_returning_from_own_outage(&self) -> bool {
        (self.last_cut_off_until).is_some_and(|end| end.elapsed() < PEER_RETURN_PERIOD)
    }

    fn hears_nobody(&self) -> bool {
        self.excluded_nodes.may_this_node_be_isolated() && self.gossip.membership_view.is_isolated()
    }

    /// Updates the nodes whose endpoints get no new flows, and returns whether they have changed.
    fn update_excluded_nodes(&mut self, links: &HostInterfaces) -> bool {
        self.excluded_nodes.update_from_membership_view(
            &self.gossip.membership_view,
            links.has_carrier_towards_clients(),
            Instant::now(),
        )
    }

    /// Finds out how packets can be forwarded to each peer, and stores that in `node_facts`. A peer is
    /// on-link only on one of the `ethernet_interfaces`.
    pub(crate) async fn discover_forwarding_paths(
        &mut self,
        source: &ConfigSourceState,
        ethernet_interfaces: &BTreeSet<u32>,
        host_addresses: &BTreeSet<IpAddr>,
        host: &mut HostNetwork,
        node_facts: &mut NodeFacts,
    ) -> Result<(), NetError> {
        let desired = source.desired_with_network_facts.as_ref();
        self.forwarding
            .discover_peers(
                desired,
                &self.gossip,
                ethernet_interfaces,
                host_addresses,
                host,
            )
            .await?;
        self.forwarding.copy_peer_reachability_into(node_facts);
        let without_route = self.return_obstacles().unrouted_client_by_peer.keys();
        node_facts.peers_unreachable_by_dsr = without_route
            .chain(self.dsr_paths.failing_peers())
            .cloned()
            .collect();
        node_facts.dsr_frontends_by_peer = self.services.dsr_frontends_by_peer().clone();
        Ok(())
    }

    /// Tells the datapath whether packets for on-link peers need this node's own MAC address or the GUE
    /// tunnel, and makes TCP segments fit into the tunnel if any peer needs it.
    /// `mtu` is the smallest of the interfaces that face clients.
    pub(crate) fn configure_forwarding(&self, mtu: Option<u32>, datapath: &Datapath) {
        let needs_tunnel = self.dsr_paths.needs_tunnel_on_link();
        datapath
            .services
            .set_own_source_mac_for_forwarding(self.dsr_paths.needs_own_source_mac());
        datapath.services.set_on_link_encapsulation(needs_tunnel);
        datapath
            .services
            .set_mss_clamp(mtu.filter(|_| needs_tunnel || self.forwarding.has_tunneled_peers()));
    }

    /// Stores in `node_facts` the endpoints whose nodes do not know them, because their agents are away.
    pub(crate) fn record_missed_changes(
        &mut self,
        desired: &DesiredState,
        node_facts: &mut NodeFacts,
    ) {
        let absent = self.gossip.list_peers_without_agent().collect();
        let is_converged = self.gossip.membership_view.converged;
        self.missed_changes
            .update(&desired.services, &absent, is_converged);
        node_facts.endpoints_unknown_to_their_node = self
            .missed_changes
            .list_endpoints_unsafe_for_dsr()
            .collect();
    }

    /// Returns the on-link peers whose MAC addresses the kernel should keep resolved.
    pub(crate) fn list_neighbours(&self) -> BTreeSet<(u32, IpAddr)> {
        self.forwarding.neighbours_to_keep_resolved(&self.gossip)
    }

    /// Reloads changed keys and probes the paths to the peers.
    pub(crate) async fn on_tick(
        &mut self,
        source: &ConfigSourceState,
        host: &HostNetwork,
        store: &mut StateStore,
        datapath: &mut Datapath,
    ) -> Outdated {
        self.gossip.reload_keys();
        if let Some(desired) = &source.desired_with_network_facts {
            self.services.compare_files(&self.gossip, desired);
        }
        let have_endpoints_moved = self.addresses.record_peer_addresses(&self.gossip, source);
        let have_paths_changed = self.probe_dsr_paths(host, store, datapath)
            | self.check_return_paths(host, datapath).await;
        let has_received_packets = host.silent_interfaces().has_received_packets();
        self.is_cut_off |= !has_received_packets && self.hears_nobody();
        self.excluded_nodes
            .record_whether_tick_received_packets(has_received_packets);
        let have_exclusions_changed = self.update_excluded_nodes(host.links());
        Outdated::MAPS.when(have_endpoints_moved || have_paths_changed || have_exclusions_changed)
    }

    /// Probes whether packets forwarded by DSR reach each peer. Returns whether the way to forward
    /// them has changed.
    fn probe_dsr_paths(
        &mut self,
        host: &HostNetwork,
        store: &mut StateStore,
        datapath: &mut Datapath,
    ) -> bool {
        let paths = self
            .forwarding
            .list_paths_to_probe(&self.gossip, host.links());
        let probed = self.dsr_paths.probe_paths(paths, self.uses_dsr, datapath);
        if let Err(error) = probed {
            tracing::warn!("probing the paths to the other nodes: {error:#}");
        }
        (self.dsr_paths).forget_failures_of_unknown_peers(|name| self.gossip.has_heard_peer(name));
        self.dsr_paths.save_results(store)
    }

    /// Checks whether replies can go straight to the clients. Returns whether the result has changed.
    async fn check_return_paths(&mut self, host: &HostNetwork, datapath: &mut Datapath) -> bool {
        let before = self.return_obstacles().clone();
        let probed = self.return_paths.probe_from_vips(&self.dsr_paths, datapath);
        let checked = self
            .return_paths
            .check_routes_to_clients(&self.gossip, host, datapath)
            .await;
        if let Err(error) = probed.and(checked) {
            tracing::warn!("checking the way back to the clients: {error:#}");
        }
        *self.return_obstacles() != before
    }

    /// Makes this node gossip that it leaves. If it `is_restarting`, it keeps its floating addresses.
    pub(crate) const fn begin_leaving(&mut self, is_restarting: bool) {
        (self.gossip.is_shutting_down, self.gossip.is_restarting) = (true, is_restarting);
    }

    /// Fetches the membership view while this node leaves, when only the announcements follow it.
    pub(crate) fn fetch_view_while_leaving(&mut self) {
        if let Some(membership) = &self.gossip.membership {
            self.gossip.membership_view = membership.current_view();
        }
    }

    pub(crate) fn stop_gossip(&mut self) {
        self.gossip.membership = None;
    }

    pub(crate) fn list_findings(
        &self,
        source: &ConfigSourceState,
        applied_desired: &DesiredState,
    ) -> Vec<Finding> {
        let mut findings = self.gossip.list_findings(source);
        findings.extend(self.services.list_findings(&self.gossip, applied_desired));
        findings.extend(self.return_paths.list_findings());
        findings
    }
}
