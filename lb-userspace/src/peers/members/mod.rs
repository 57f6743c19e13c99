//! Tracks the other Naru nodes by gossip: which are alive, and the state that they publish.

mod allocator;
mod known_peers;
mod messages;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    time::Instant,
};

use lb_datapath::ArpResponderDeadline;
use lb_gossip::{Membership, MembershipError};
use lb_group::member::{ForwardingFeatures, Member, MemberState, MembershipView};
use lb_ipam::PeerAllocations;
use lb_linux::{announce::LocalSubnet, net::NetworkSnapshot};
use lb_model::timers::{ANNOUNCE_LEASE, MAX_VIEW_AGE};
use lb_source::ConfigSource;

use crate::{
    options::{
        Options,
        gossip::{GossipOptions, KeyFileMetadata},
    },
    state::persist::PersistedState,
};

/// The agent's knowledge of the other Naru nodes, gathered by gossip.
pub(crate) struct GossipState {
    /// The name of this node.
    node_name: String,
    /// The gossip settings. `None` if this node runs standalone.
    options: Option<GossipOptions>,
    /// Whether Service addresses are read from the Service status in Kubernetes, instead of being
    /// allocated by the agents.
    kubernetes_assigns_addresses: bool,
    pub(crate) agent_started_at: Instant,
    /// Whether no earlier agent of this node has met a peer.
    pub(crate) has_started_without_peers: bool,
    /// Handle to the gossip thread. `None` before this node has joined, and on a standalone node.
    pub(crate) membership: Option<Membership>,
    /// The membership view as of the last change that the agent has processed.
    pub(crate) membership_view: MembershipView,
    view_fetched_at: Instant,
    /// Whether a peer has been down at some time since this node has heard the last one.
    has_missed_kernel_in_isolation: bool,
    /// The gossip address of each peer seen so far, by node name, including peers loaded from the
    /// state file.
    pub(crate) known_peers: BTreeMap<String, SocketAddr>,
    /// The gossip addresses that peers have given up while this agent ran, and the `--join` addresses that
    /// a member has had beside its gossip address.
    other_heard_addresses: BTreeSet<IpAddr>,
    /// The time since which each known peer has had no agent, after an orderly stop.
    stopped_since: BTreeMap<String, Instant>,
    /// The features that each peer last advertised. A node's BPF program keeps forwarding while its
    /// agent is down, so an entry outlives the peer's membership.
    peer_features: BTreeMap<String, ForwardingFeatures>,
    /// The address with which this agent joined gossip.
    gossip_address_at_start: Option<IpAddr>,
    key_file_metadata: KeyFileMetadata,
    /// The error of the last attempt to read the key files again, if it failed.
    key_reload_error: Option<String>,
    /// The address allocations that the other members have published.
    peer_address_allocations: PeerAllocations,
    /// Whether this agent exits for a restart, and so keeps its floating addresses.
    pub(crate) is_restarting: bool,
    /// Whether this agent is shutting down.
    pub(crate) is_shutting_down: bool,
}

impl GossipState {
    /// Creates the state with the peers that the previous agent saved. Does not start gossip.
    pub(crate) fn new(options: &Options, persisted: &PersistedState) -> Self {
        // A state file without `features` may have the list of peers that accept GUE.
        let implied = persisted.gue_capable_peers.iter().cloned();
        let implied = implied.map(|name| (name, ForwardingFeatures::default()));
        Self {
            node_name: options.node_name.clone(),
            options: options.gossip.clone(),
            kubernetes_assigns_addresses: matches!(options.config_source, ConfigSource::Cluster(_)),
            agent_started_at: Instant::now(),
            has_started_without_peers: persisted.known_peers.is_empty(),
            membership: None,
            membership_view: MembershipView::default(),
            view_fetched_at: Instant::now(),
            has_missed_kernel_in_isolation: false,
            known_peers: persisted.known_peers.clone(),
            other_heard_addresses: BTreeSet::new(),
            stopped_since: BTreeMap::new(),
            peer_features: implied.chain(persisted.peer_features.clone()).collect(),
            gossip_address_at_start: None,
            key_file_metadata: KeyFileMetadata::default(),
            key_reload_error: None,
            peer_address_allocations: PeerAllocations::default(),
            is_restarting: false,
            is_shutting_down: false,
        }
    }

    /// Starts the gossip thread, which from then on renews the deadline until which the BPF program
    /// answers ARP and NDP. The node announces no VIP until it has discovered the live members.
    pub(crate) fn start_gossip(
        &mut self,
        options: lb_gossip::Options,
        arp_deadline: ArpResponderDeadline,
    ) -> anyhow::Result<()> {
        let address = options.gossip_address;
        self.gossip_address_at_start = Some(address.ip());
        let mut last_renewal_failed = false;
        let renew = move || {
            let renewed = arp_deadline.renew(ANNOUNCE_LEASE);
            if let Err(error) = &renewed
                && !last_renewal_failed
            {
                tracing::error!("{error}; this node does not answer for its addresses");
            }
            last_renewal_failed = renewed.is_err();
        };
        self.membership = Some(Membership::start_thread(options, renew)?);
        tracing::info!("gossip on {}, port {}", address.ip(), address.port());
        Ok(())
    }

    /// Returns the error with which the gossip thread has ended, if it has.
    pub(crate) fn check_gossip_thread(&mut self) -> Result<(), MembershipError> {
        let ended = self
            .membership
            .take_if(|membership| !membership.is_running());
        ended.map_or(Ok(()), |membership| {
            membership.stop_gossip().and(Err(MembershipError::Ended))
        })
    }

    /// Reads changed key files again, so that a change of the key needs no restart. If they are invalid,
    /// the keys stay as they are.
    pub(crate) fn reload_keys(&mut self) {
        let (Some(membership), Some(options)) = (&self.membership, &self.options) else {
            return;
        };
        let stamps = options.stat_key_files();
        if std::mem::replace(&mut self.key_file_metadata, stamps) == self.key_file_metadata
            && self.key_reload_error.is_none()
        {
            return;
        }
        self.key_reload_error = match options.load_keys() {
            Ok(keys) => {
                if membership.live_settings().keys != keys {
                    let count = 1 + usize::from(keys.verification_only_key.is_some());
                    tracing::info!("the gossip keys have changed; accepting {count} now");
                }
                membership.update_setting(|settings| &mut settings.keys, keys);
                None
            }
            Err(error) => Some(error.to_string()),
        };
    }

    /// Passes the host's subnets to the gossip thread, and moves gossip to the `planned` address if there
    /// is one.
    pub(crate) fn update_local_address_and_subnets(
        &self,
        snapshot: &NetworkSnapshot,
        planned: Option<SocketAddr>,
    ) {
        let Some(membership) = &self.membership else {
            return;
        };
        let subnets = LocalSubnet::list_in_snapshot(snapshot);
        membership.update_setting(|settings| &mut settings.local_subnets, subnets);
        let current = membership.live_settings().gossip_address;
        if let Some(address) = planned.filter(|address| *address != current) {
            tracing::info!("gossip moves from {} to {}", current.ip(), address.ip());
            membership.update_setting(|settings| &mut settings.gossip_address, address);
        }
    }

    /// Sets the VIP owners that gossip pings at the heartbeat interval, because this node would take
    /// over from them.
    pub(crate) fn set_vip_owners_to_ping(&self, owners: BTreeSet<String>) {
        if let Some(membership) = &self.membership {
            membership.update_setting(|settings| &mut settings.vip_owners_to_ping, owners);
        }
    }

    /// Returns whether this node is configured to run without gossip.
    pub(crate) const fn is_standalone(&self) -> bool {
        self.options.is_none()
    }

    /// Returns whether `name` is the name of this node.
    pub(crate) fn is_this_node(&self, name: &str) -> bool {
        self.node_name == name
    }

    /// Returns the live gossip members other than this node, ordered by name.
    pub(crate) fn other_members(&self) -> impl Iterator<Item = (&String, &Member)> {
        self.other_members_in_view(&self.membership_view)
    }

    /// Returns the names of the other members that are neither starting nor leaving.
    pub(crate) fn peers_neither_starting_nor_leaving(&self) -> impl Iterator<Item = &String> {
        let others = self.other_members();
        let is_established = |member: &Member| {
            !member.state.vip_election_state.starting && !member.state.vip_election_state.leaving
        };
        others
            .filter(move |(_, member)| is_established(member))
            .map(|(name, _)| name)
    }

    /// Returns whether this node sorts first, by `rank` and then by name, among the gossip members
    /// that are neither starting nor leaving. Used to pick one node for a task. Always true on a
    /// standalone node, and false until gossip has converged.
    pub(crate) fn is_this_node_ranked_first_by<K: Ord>(
        &self,
        rank: impl Fn(&MemberState) -> K,
    ) -> bool {
        let members = self
            .membership_view
            .members
            .iter()
            .map(|(name, member)| (name, &member.state));
        let established = members.filter(|(name, member_state)| match self.is_this_node(name) {
            // An isolated node gossips that it is starting, so use the local flag for this node.
            true => !self.is_shutting_down,
            false => {
                !member_state.vip_election_state.starting
                    && !member_state.vip_election_state.leaving
            }
        });
        let first = established.min_by_key(|(_, member_state)| rank(member_state));
        self.is_standalone()
            || self.membership_view.converged
                && first.is_some_and(|(name, _)| self.is_this_node(name))
    }

    fn other_members_in_view<'a>(
        &self,
        view: &'a MembershipView,
    ) -> impl Iterator<Item = (&'a String, &'a Member)> {
        let members = view.members.iter();
        members.filter(|(name, _)| !self.is_this_node(name))
    }

    /// Returns this node's gossip address, with the interface on whose subnet it is.
    pub(crate) fn find_local_address(&self) -> Option<(IpAddr, Option<u32>)> {
        let settings = self.membership.as_ref()?.live_settings();
        let ip = settings.gossip_address.ip();
        let subnet = settings
            .local_subnets
            .iter()
            .find(|subnet| subnet.address.addr() == ip);
        Some((ip, subnet.map(|subnet| subnet.ifindex)))
    }

    /// Returns whether gossip has run long enough to discover all live members. Always true on a
    /// standalone node.
    pub(crate) fn is_converged(&self) -> bool {
        self.is_standalone() || self.membership_view.converged
    }

    /// Returns whether this node is known to be the last one: all others have said that they leave, and none is
    /// missed, which could also mean that it is cut off.
    pub(crate) fn is_last_node(&self) -> bool {
        let view = &self.membership_view;
        self.is_converged()
            && view.failed_members.is_empty()
            && view.down_since_by_node.is_empty()
            && (self.other_members()).all(|(_, member)| member.state.vip_election_state.leaving)
    }

    /// Makes gossip discover the live members again. This node announces nothing until that has
    /// finished. Called after isolation, because other nodes may have taken over its VIPs in the
    /// meantime.
    pub(crate) fn pause_announcing_to_discover_peers(&mut self) {
        if let Some(membership) = &self.membership {
            tracing::info!("listening for other nodes before answering for addresses");
            membership.request_peer_rediscovery();
            self.membership_view = membership.current_view();
        }
    }

    /// Fetches the current membership view. Returns the previous view, and
    /// whether this node was isolated and now has a peer again. Returns `None` if gossip is not
    /// running.
    pub(crate) fn refresh_membership_view(&mut self) -> Option<(MembershipView, bool)> {
        let view = self.membership.as_ref()?.current_view();
        self.view_fetched_at = Instant::now();
        let previous_view = std::mem::replace(&mut self.membership_view, view);
        // After isolation, listen before announcing: the first peer to reappear may not be the
        // VIPs' owner, and its current state may not have arrived yet.
        let has_started =
            |(_, member): (&String, &Member)| !member.state.vip_election_state.starting;
        self.has_missed_kernel_in_isolation = previous_view.is_isolated()
            && (self.has_missed_kernel_in_isolation
                || !previous_view.down_since_by_node.is_empty());
        // While only gossip is blocked, the nodes still find each other's addresses by ARP and NDP. An owner
        // that listened would make its addresses move twice.
        let was_only_gossip_blocked =
            !self.has_missed_kernel_in_isolation && !previous_view.failed_members.is_empty();
        let isolation_ended = previous_view.is_isolated()
            && !was_only_gossip_blocked
            && self.other_members().any(has_started);
        if isolation_ended {
            self.pause_announcing_to_discover_peers();
        }
        Some((previous_view, isolation_ended))
    }

    /// Returns whether neither the agent nor the kernel of a node answers.
    pub(crate) fn is_node_down(&self, node: &str) -> bool {
        self.membership_view.down_since_by_node.contains_key(node)
    }

    /// Returns whether the gossip thread has published a newer view while the agent was busy.
    pub(crate) fn is_view_outdated(&self) -> bool {
        let latest = self.membership.as_ref().map(Membership::view_sequence);
        latest.is_some_and(|sequence| sequence != self.membership_view.sequence)
            && self.view_fetched_at.elapsed() > MAX_VIEW_AGE
    }
}
