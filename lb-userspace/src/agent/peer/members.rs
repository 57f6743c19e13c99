//! Tracks the other Naru nodes by gossip: which are alive, the state that they publish, and which
//! node allocates pool addresses.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    time::{Duration, Instant},
};

use lb_node::{
    announce::LocalSubnet,
    datapath::ArpResponderDeadline,
    net::{Link, NetworkSnapshot},
};
use lb_source::ConfigSource;

use super::gossip_options::{GossipOptions, KeyFileStamps};
use crate::{
    agent::{Options, persist::PersistedState, source::ConfigSourceState},
    ipam::{AddressAllocator, AllocationLedger, GossipedAllocations, PeerAllocations},
    membership::{
        self, ANNOUNCE_LEASE, ForwardingFeature, ForwardingFeatures, Member, MemberState,
        Membership, MembershipError, MembershipView,
    },
};

/// Time that a node waits for the other configured nodes before it allocates Service addresses
/// alone. It exceeds the time that a switch takes to start forwarding on a port.
const ALLOCATE_ALONE_DELAY: Duration = Duration::from_secs(60);

/// Time after this agent's start during which the other pods of a new DaemonSet are still expected
/// to appear.
const DAEMONSET_ROLLOUT_PERIOD: Duration = Duration::from_secs(120);

/// Time after this agent's start from which a node that was never heard is reported. The hosts of a
/// group rarely start at the same moment.
const UNHEARD_NODE_REPORT_DELAY: Duration = Duration::from_secs(20);

/// Age up to which the agent acts on a view although a newer one is waiting. Without this allowance,
/// a group whose state changes all the time would announce nothing.
const MAX_VIEW_AGE: Duration = Duration::from_millis(100);

/// The kind of difference between the currently known peers and those in the state file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KnownPeersChange {
    None,
    /// A gossip address has changed, or a peer was forgotten.
    AddressesOnly,
    /// A peer is new or has changed its features, which affects how packets are forwarded to it.
    AffectsForwarding,
}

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
    /// Handle to the gossip thread. `None` before this node has joined, and on a standalone node.
    pub(crate) membership: Option<Membership>,
    /// The membership view as of the last change that the agent has processed.
    pub(crate) membership_view: MembershipView,
    view_fetched_at: Instant,
    /// The gossip address of each peer seen so far, by node name, including peers loaded from the
    /// state file.
    pub(crate) known_peers: BTreeMap<String, SocketAddr>,
    /// The gossip addresses that peers have given up while this agent ran.
    former_peer_addresses: BTreeSet<IpAddr>,
    /// The features that each peer last advertised. A node's BPF program keeps forwarding while its
    /// agent is down, so an entry outlives the peer's membership.
    peer_features: BTreeMap<String, ForwardingFeatures>,
    /// The address with which this agent joined gossip.
    address_at_start: Option<IpAddr>,
    key_file_stamps: KeyFileStamps,
    /// The error of the last attempt to read the key files again, if it failed.
    pub(crate) key_reload_error: Option<String>,
    /// The address allocations that the other members have published.
    peer_address_allocations: PeerAllocations,
    /// Whether this agent exits for a restart, and so keeps its floating addresses.
    pub(crate) is_restarting: bool,
    /// Whether this agent is shutting down.
    pub(crate) is_shutting_down: bool,
}

/// Describes a member whose kernel answers while its agent does not.
fn describe_silent_member(name: &str) -> String {
    format!(
        "the agent on node {name} does not answer, but the node is up and its backends stay in use; \
         check that agent, and that UDP on the gossip port passes between the nodes"
    )
}

impl GossipState {
    /// Creates the state with the peers that the previous agent saved. Does not start gossip.
    pub(crate) fn new(options: &Options, persisted: &PersistedState) -> Self {
        // State files of release dfde454 have no `features`, only the list of peers that accept
        // GUE.
        let implied = persisted.gue_capable_peers.iter().cloned();
        let implied =
            implied.map(|name| (name, ForwardingFeatures::implied_by_legacy_tunnels_key()));
        Self {
            node_name: options.node_name.clone(),
            options: options.gossip.clone(),
            kubernetes_assigns_addresses: matches!(options.config_source, ConfigSource::Cluster(_)),
            agent_started_at: Instant::now(),
            membership: None,
            membership_view: MembershipView::default(),
            view_fetched_at: Instant::now(),
            known_peers: persisted.known_peers.clone(),
            former_peer_addresses: BTreeSet::new(),
            peer_features: implied.chain(persisted.peer_features.clone()).collect(),
            address_at_start: None,
            key_file_stamps: KeyFileStamps::default(),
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
        options: membership::Options,
        arp_deadline: ArpResponderDeadline,
    ) -> anyhow::Result<()> {
        let address = options.gossip_address;
        self.address_at_start = Some(address.ip());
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
        if std::mem::replace(&mut self.key_file_stamps, stamps) == self.key_file_stamps
            && self.key_reload_error.is_none()
        {
            return;
        }
        let error = match options.load_keys() {
            Ok(keys) => {
                if membership.live_settings().keys != keys {
                    let count = 1 + usize::from(keys.second.is_some());
                    tracing::info!("the gossip keys have changed; accepting {count} now");
                }
                membership.update_setting(|settings| &mut settings.keys, keys);
                None
            }
            Err(error) => Some(format!("{error}; gossip continues with the previous keys")),
        };
        if let Some(error) = error.as_ref().filter(|_| error != self.key_reload_error) {
            tracing::warn!("{error}");
        }
        self.key_reload_error = error;
    }

    /// Passes the host's subnets to the gossip thread, and moves gossip to another address if the
    /// host has lost the current one, or if its InternalIP has changed.
    pub(crate) fn follow_host_addresses(
        &self,
        snapshot: &NetworkSnapshot,
        uplinks: &[&Link],
        source_state: &ConfigSourceState,
    ) {
        let (Some(membership), Some(options)) = (&self.membership, &self.options) else {
            return;
        };
        let subnets = LocalSubnet::list_in_snapshot(snapshot);
        membership.update_setting(|settings| &mut settings.local_subnets, subnets);
        let this_node = source_state
            .nodes()
            .find(|(name, _)| self.is_this_node(name));
        let internal_ip = this_node.and_then(|(_, node)| node.addresses.first().copied());
        let current = membership.live_settings().gossip_address;
        let selected = options.select_address(internal_ip, snapshot, uplinks);
        // Peers are known to reach the address of the start, so return to it as soon as possible.
        let preferred = [
            options.local_address.or(internal_ip),
            self.address_at_start,
            Some(current.ip()),
        ];
        let mut candidates = preferred
            .into_iter()
            .chain([selected.map(|address| address.ip())])
            .flatten();
        // An address of the other family would not reach the peers.
        let best =
            candidates.find(|ip| ip.is_ipv4() == current.is_ipv4() && snapshot.has_address(*ip));
        if let Some(ip) = best.filter(|ip| *ip != current.ip()) {
            let address = SocketAddr::new(ip, current.port());
            tracing::info!("gossip moves from {} to {}", current.ip(), address.ip());
            membership.update_setting(|settings| &mut settings.gossip_address, address);
        }
    }

    /// Sets the owners that this node pings at the heartbeat interval.
    pub(crate) fn watch_vip_owners(&self, owners: BTreeSet<String>) {
        if let Some(membership) = &self.membership {
            membership.update_setting(|settings| &mut settings.watched_owners, owners);
        }
    }

    /// Sets the addresses that gossip contacts: the nodes that the configuration lists, the
    /// previously known peers and the explicit seeds.
    pub(crate) fn update_seeds(&self, source_state: &ConfigSourceState) {
        let (Some(membership), Some(options)) = (&self.membership, &self.options) else {
            return;
        };
        let other_nodes = source_state
            .nodes()
            .filter(|(name, _)| !self.is_this_node(name));
        let from_source = other_nodes
            .flat_map(|(_, node)| &node.addresses)
            .map(|&ip| SocketAddr::new(ip, options.port));
        let known_and_configured = self
            .known_peers
            .values()
            .chain(&options.seed_addresses)
            .copied();
        let seeds = from_source.chain(known_and_configured).collect();
        membership.update_setting(|settings| &mut settings.seeds, seeds);
        membership.update_setting(
            |settings| &mut settings.known_peers,
            self.known_peers.clone(),
        );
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

    /// Maps the IP addresses of the other nodes, as known from the configuration or from gossip, to
    /// node names.
    pub(crate) fn other_nodes_by_address(
        &self,
        source_state: &ConfigSourceState,
    ) -> BTreeMap<IpAddr, String> {
        let from_source = source_state.nodes();
        let from_source =
            from_source.flat_map(|(name, node)| node.addresses.iter().map(move |ip| (*ip, name)));
        let from_gossip = self
            .known_peers
            .iter()
            .map(|(name, address)| (address.ip(), name));
        let others = from_source
            .chain(from_gossip)
            .filter(|(_, name)| !self.is_this_node(name));
        let others = others.map(|(ip, name)| (ip, name.clone()));
        let unnamed = self.list_unheard_seeds().map(|ip| (ip, ip.to_string()));
        unnamed.chain(others).collect()
    }

    /// Returns the addresses of `--join` that belong neither to a known peer nor to this host.
    fn list_unheard_seeds(&self) -> impl Iterator<Item = IpAddr> {
        let seeds = self
            .options
            .iter()
            .flat_map(|options| &options.seed_addresses);
        seeds.map(SocketAddr::ip).filter(|ip| {
            let mut members = self.membership_view.members.values();
            !self.former_peer_addresses.contains(ip)
                && self.address_at_start != Some(*ip)
                && !self.known_peers.values().any(|address| address.ip() == *ip)
                && !members.any(|member| {
                    member.address.ip() == *ip || member.state.host_addresses.contains(ip)
                })
        })
    }

    /// Returns the names or addresses of the nodes that should be members, and have never been heard.
    /// Not every configured node must run an agent, so those count only while this node is alone.
    pub(crate) fn list_unheard_nodes<'a>(
        &'a self,
        source_state: &'a ConfigSourceState,
    ) -> impl Iterator<Item = String> {
        let view = &self.membership_view;
        let configured = source_state.nodes().filter(|(name, _)| {
            view.is_isolated() && !self.is_this_node(name) && !self.known_peers.contains_key(*name)
        });
        let configured: Vec<_> = configured.collect();
        let names: Vec<String> = configured.iter().map(|(name, _)| (*name).clone()).collect();
        let seeds = self.list_unheard_seeds().filter(move |ip| {
            view.converged
                && !configured
                    .iter()
                    .any(|(_, node)| node.addresses.contains(ip))
        });
        names.into_iter().chain(seeds.map(|ip| ip.to_string()))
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

    /// Returns whether a Kubernetes node may have an agent that has not yet started and gossiped
    /// its MAC addresses. True only during the rollout period after this agent's start.
    pub(crate) fn may_have_agents_still_starting(&self, source_state: &ConfigSourceState) -> bool {
        let has_macs = |name: &String| {
            let member = self.membership_view.members.get(name);
            self.is_this_node(name)
                || member.is_some_and(|member| !member.state.interface_macs.is_empty())
        };
        self.kubernetes_assigns_addresses
            && self.agent_started_at.elapsed() < DAEMONSET_ROLLOUT_PERIOD
            && !source_state.nodes().all(|(name, _)| has_macs(name))
    }

    /// Returns whether `node` has been seen in gossip, and is therefore known to run Naru. A
    /// standalone node assumes that every node does.
    pub(crate) fn is_known_peer(&self, node: &str) -> bool {
        self.is_standalone() || self.known_peers.contains_key(node)
    }

    /// Returns whether gossip has run long enough to discover all live members. Always true on a
    /// standalone node.
    pub(crate) fn is_converged(&self) -> bool {
        self.is_standalone() || self.membership_view.converged
    }

    /// Restarts the listening period, during which this node announces nothing. Called after
    /// isolation, because other nodes may have taken over its VIPs in the meantime.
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
        let isolation_ended = previous_view.is_isolated() && self.other_members().any(has_started);
        if isolation_ended {
            self.pause_announcing_to_discover_peers();
        }
        Some((previous_view, isolation_ended))
    }

    /// Logs the changes of the other nodes since `previous_view`. Returns them as node and summary.
    pub(crate) fn log_membership_changes(
        &self,
        previous_view: &MembershipView,
    ) -> Vec<(String, &'static str)> {
        let (view, mut changes) = (&self.membership_view, Vec::new());
        for (name, member) in self.other_members() {
            // An agent can restart before this node has missed it.
            let previous = previous_view.members.get(name);
            if previous.is_none_or(|previous| previous.generation != member.generation) {
                tracing::info!("node {name} has joined");
                changes.push((name.clone(), "has joined"));
            }
        }
        for name in view.down_since_by_node.keys() {
            if !previous_view.down_since_by_node.contains_key(name) {
                tracing::warn!(
                    "node {name} has disappeared: its backends take no new flows, unless they are a service's last"
                );
                changes.push((name.clone(), "is down"));
            }
        }
        for name in view.silent_members() {
            if !previous_view.silent_members().any(|silent| silent == name) {
                tracing::warn!("{}", describe_silent_member(name));
                changes.push((name.clone(), "is up, but its agent does not answer"));
            }
        }
        for name in previous_view.members.keys() {
            if !view.members.contains_key(name) && !view.failed_members.contains(name) {
                tracing::info!("node {name} has left");
                changes.push((name.clone(), "has left"));
            }
        }
        if let Some(warning) = self
            .describe_namesake()
            .filter(|_| view.namesake != previous_view.namesake)
        {
            tracing::error!("{warning}");
        }
        changes
    }

    /// Returns a warning if another host has this node's name.
    fn describe_namesake(&self) -> Option<String> {
        let (namesake, name) = (self.membership_view.namesake?, &self.node_name);
        let standby = if namesake.has_precedence {
            "this host"
        } else {
            "that host"
        };
        Some(format!(
            "{} also uses the name {name}, so {standby} announces nothing; start one of the two with \
             --node-name",
            namesake.address.ip()
        ))
    }

    /// Returns the warnings about the other nodes, for `naru status`.
    pub(crate) fn list_warnings<'a>(
        &'a self,
        source_state: &'a ConfigSourceState,
    ) -> impl Iterator<Item = String> {
        let is_overdue = self.agent_started_at.elapsed() >= UNHEARD_NODE_REPORT_DELAY;
        let unheard = self
            .list_unheard_nodes(source_state)
            .filter(move |_| is_overdue);
        let unheard = unheard.map(|node| {
            format!(
                "node {node} has never been heard; check that its agent runs with the same gossip key, \
                 and that UDP on the gossip port passes between the nodes"
            )
        });
        unheard.chain(self.describe_namesake())
    }

    /// Returns the known peers whose agents have shut down.
    pub(crate) fn list_stopped_peers(&self) -> impl Iterator<Item = &String> {
        let view = &self.membership_view;
        self.known_peers.keys().filter(|name| {
            view.converged
                && !view.members.contains_key(*name)
                && !view.failed_members.contains(*name)
        })
    }

    /// Records the addresses and features of the current gossip members, and drops peers that are
    /// neither members nor in the configuration. A restarted agent uses these records to find its
    /// peers despite an invalid configuration, and to forward to them by DSR immediately.
    pub(crate) fn update_known_peers(&mut self, source_state: &ConfigSourceState) {
        let others = self.other_members();
        let addresses: Vec<_> = others
            .map(|(name, member)| (name.clone(), member.address))
            .collect();
        for (name, address) in addresses {
            let is_renamed = |known: &String, at: &mut SocketAddr| *at == address && *known != name;
            for (former, _) in self.known_peers.extract_if(.., is_renamed) {
                tracing::warn!("node {former} at {} is now called {name}", address.ip());
            }
            let former = self.known_peers.insert(name, address);
            self.former_peer_addresses.extend(
                former
                    .filter(|former| *former != address)
                    .map(|former| former.ip()),
            );
        }
        let features: Vec<_> = self
            .other_members()
            // A starting member may not have published its features yet.
            .filter(|(_, peer)| {
                !peer.state.forwarding_features.is_empty()
                    || !peer.state.vip_election_state.starting
            })
            .map(|(name, peer)| (name.clone(), peer.state.forwarding_features.clone()))
            .collect();
        self.peer_features.extend(features);
        if let Some(desired_with_network_facts) = source_state
            .desired_with_network_facts
            .as_ref()
            .filter(|desired| !desired.nodes.is_empty())
        {
            let members = &self.membership_view.members;
            let still_exists = |name: &String| {
                // A file need not list every node. One whose agent is restarting still forwards.
                let view = &self.membership_view;
                let is_up = view.absent_member_states.contains_key(name)
                    && !view.down_since_by_node.contains_key(name);
                desired_with_network_facts.nodes.contains_key(name)
                    || members.contains_key(name)
                    || is_up && !self.kubernetes_assigns_addresses
            };
            self.known_peers.retain(|name, _| still_exists(name));
        }
        self.peer_features
            .retain(|name, _| self.known_peers.contains_key(name));
        self.update_seeds(source_state);
    }

    /// Returns whether the peer `node` has advertised support for `feature`.
    pub(crate) fn peer_supports(&self, node: &str, feature: ForwardingFeature) -> bool {
        let features = self.peer_features.get(node);
        features.is_some_and(|features| features.contains(feature))
    }

    /// Returns the first peer by name that has advertised its features, and `feature` is not among
    /// them.
    pub(crate) fn first_peer_lacking(&self, feature: ForwardingFeature) -> Option<&String> {
        let mut peers = self.peer_features.iter();
        peers.find_map(|(name, features)| (!features.contains(feature)).then_some(name))
    }

    /// Copies the known peers and their features into the persisted state, and returns the kind of
    /// change. Does not write the file.
    pub(crate) fn copy_peers_to_persisted_state(
        &self,
        persisted: &mut PersistedState,
    ) -> KnownPeersChange {
        let is_known = |name| persisted.known_peers.contains_key(name);
        let change = if self.peer_features != persisted.peer_features
            || !self.known_peers.keys().all(is_known)
        {
            KnownPeersChange::AffectsForwarding
        } else if self.known_peers != persisted.known_peers {
            KnownPeersChange::AddressesOnly
        } else {
            return KnownPeersChange::None;
        };
        persisted.known_peers.clone_from(&self.known_peers);
        persisted.peer_features.clone_from(&self.peer_features);
        let tunnels = self.known_peers.keys().cloned();
        let tunnels = tunnels.filter(|name| self.peer_supports(name, ForwardingFeature::Gue));
        persisted.gue_capable_peers = tunnels.collect();
        change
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

    /// Determines who allocates pool addresses to Services: the controller in Kubernetes, this node
    /// if it is standalone, or else the first member of `view` by name that is neither starting nor
    /// leaving.
    pub(crate) fn select_address_allocator<'a>(
        &'a self,
        view: &'a MembershipView,
        source_state: &ConfigSourceState,
    ) -> AddressAllocator<'a> {
        if self.kubernetes_assigns_addresses {
            return AddressAllocator::ServiceStatus;
        }
        if self.is_standalone() {
            return AddressAllocator::Standalone;
        }
        if !self.is_safe_to_allocate_addresses(view, source_state) {
            return AddressAllocator::OtherNode("the other known nodes");
        }
        let is_established = |name: &str, member: &Member| {
            let status = &member.state.vip_election_state;
            if self.is_this_node(name) {
                self.membership_view.converged
                    && source_state.desired_with_network_facts.is_some()
                    && !self.is_shutting_down
            } else {
                !status.starting && !status.leaving
            }
        };
        match view
            .members
            .iter()
            .find(|(name, member)| is_established(name, member))
        {
            Some((name, _)) if self.is_this_node(name) => AddressAllocator::GossipLeader {
                configured_on_peers: self.peer_address_allocations.services_configured_on_peers(),
                has_quorum: self.has_quorum(view, source_state),
            },
            Some((name, _)) => AddressAllocator::OtherNode(name),
            None => AddressAllocator::OtherNode("the first ready node"),
        }
    }

    /// Returns whether `view` contains a majority of all nodes that are known from gossip or from
    /// the configuration.
    fn has_quorum(&self, view: &MembershipView, source_state: &ConfigSourceState) -> bool {
        let nodes = source_state.nodes().map(|(name, _)| name);
        let seen_in_gossip = self.known_peers.keys().chain(view.members.keys());
        let all_nodes: BTreeSet<&String> = nodes.chain(seen_in_gossip).collect();
        2 * view.members.len() > all_nodes.len()
    }

    /// Returns whether this node can allocate addresses with little risk that unreachable nodes
    /// have allocated them already. That holds if it sees a peer, expects none, or has waited long
    /// enough for a late link or gossip key.
    fn is_safe_to_allocate_addresses(
        &self,
        view: &MembershipView,
        source_state: &ConfigSourceState,
    ) -> bool {
        let mut others = source_state
            .nodes()
            .filter(|(name, _)| !self.is_this_node(name));
        view.members.len() > 1
            || others.next().is_none()
            || self.agent_started_at.elapsed() >= ALLOCATE_ALONE_DELAY
    }

    /// Parses and merges the allocations gossiped by the other members if they differ from those in
    /// `previous_view`. Returns whether they did.
    pub(crate) fn merge_gossiped_address_allocations(
        &mut self,
        previous_view: &MembershipView,
    ) -> bool {
        let current = self.address_allocations_by_member(&self.membership_view);
        if current == self.address_allocations_by_member(previous_view) {
            return false;
        }
        let (merged, parse_errors) = PeerAllocations::new(current.into_iter());
        for error in parse_errors {
            tracing::warn!("{error}");
        }
        self.peer_address_allocations = merged;
        true
    }

    /// Returns the address allocations that each other member publishes in `view`, with the
    /// member's name.
    fn address_allocations_by_member<'a>(
        &self,
        view: &'a MembershipView,
    ) -> Vec<(&'a str, &'a GossipedAllocations)> {
        let members = self.other_members_in_view(view);
        members
            .map(|(name, member)| (name.as_str(), &member.state.address_allocations))
            .collect()
    }

    /// Returns this node's record of the addresses allocated to Services, merged with the records
    /// gossiped by the other members.
    pub(crate) fn merge_local_and_peer_allocations(
        &self,
        local_ledger: &AllocationLedger,
    ) -> AllocationLedger {
        let mut ledger = local_ledger.clone();
        ledger.merge(self.peer_address_allocations.ledger());
        ledger
    }
}
