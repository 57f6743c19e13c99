//! Combines the replicated state of the members with the verdicts of the failure detector into a
//! membership view.
//!
//! chitchat identifies a run of an agent by name, generation and address, and keeps dead runs for
//! some minutes. The detector knows only addresses. The answer to a ping tells which run is at an
//! address now.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use chitchat::{Chitchat, ChitchatId};
use lb_group::member::{HostWithSameNodeName, Member, MemberState, MembershipView};
use lb_model::Mac;
use tokio::time::Instant;

use super::{
    detector::{FailureDetector, PeerStatus, PingReason},
    wire::{IncarnationHash, PingResponder},
};

/// All agent runs that this node knows of, including its own. A run is one start of an agent,
/// identified by node name, generation and address.
pub(super) struct Roster {
    pub(super) local_id: ChitchatId,
    incarnations: BTreeMap<ChitchatId, AgentIncarnation>,
    /// The last ping answer from each address whose responding agent does not count as a live member
    /// yet, for example because its current state has not arrived or because it has just restarted.
    ping_answers_of_pending_members: BTreeMap<SocketAddr, PingResponder>,
    /// The peers that count as live members, by address. A peer is admitted once it answers pings and
    /// its current gossiped state has arrived. Before that, this node would act on the state from
    /// before a partition.
    live_peer_ids_by_address: BTreeMap<SocketAddr, ChitchatId>,
    /// The addresses at which gossip has revealed a new or restarted agent that has not been pinged
    /// since.
    pub(super) addresses_of_newly_started_agents: BTreeSet<SocketAddr>,
}

struct AgentIncarnation {
    incarnation_hash: IncarnationHash,
    heartbeat: u64,
    /// The time at which this agent's gossiped heartbeat last advanced, or the agent last answered a ping.
    heard_at: Instant,
    /// The time at which this agent last answered a ping.
    answered_at: Option<Instant>,
    state_version: u64,
    state: Arc<MemberState>,
}

/// The kind of change that was found in chitchat's copy of the members' states.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RosterChange {
    None,
    /// The gossiped state of a known agent has changed.
    State,
    /// An agent was discovered or has restarted, or chitchat has forgotten a dead one.
    Runs,
}

impl Roster {
    pub(super) fn new(local_id: ChitchatId) -> Self {
        Self {
            local_id,
            incarnations: BTreeMap::new(),
            ping_answers_of_pending_members: BTreeMap::new(),
            live_peer_ids_by_address: BTreeMap::new(),
            addresses_of_newly_started_agents: BTreeSet::new(),
        }
    }

    /// Copies each agent's heartbeat and, if it has changed, its state from chitchat. Drops the agents
    /// that chitchat has forgotten.
    pub(super) fn import_chitchat_state(
        &mut self,
        chitchat: &Chitchat,
        now: Instant,
    ) -> RosterChange {
        let mut change = RosterChange::None;
        let node_states = chitchat.node_states();
        for (id, node_state) in node_states {
            let decode = || Arc::new(MemberState::from_key_values(node_state.key_values()));
            let versions = (node_state.heartbeat().into(), node_state.max_version());
            change = change.max(self.record_agent_heartbeat_and_state(id, versions, decode, now));
        }
        if self.incarnations.len() > node_states.len() {
            self.incarnations
                .retain(|id, _| node_states.contains_key(id));
            self.live_peer_ids_by_address
                .retain(|_, id| node_states.contains_key(id));
            change = RosterChange::Runs;
        }
        change
    }

    /// Records the heartbeat and the state version of the agent `id`. `decode` is called only if the
    /// version has changed.
    pub(super) fn record_agent_heartbeat_and_state(
        &mut self,
        id: &ChitchatId,
        (heartbeat, state_version): (u64, u64),
        decode: impl FnOnce() -> Arc<MemberState>,
        now: Instant,
    ) -> RosterChange {
        let mut change = RosterChange::None;
        if !self.incarnations.contains_key(id) {
            change = RosterChange::Runs;
            self.addresses_of_newly_started_agents
                .insert(id.gossip_advertise_addr);
            self.incarnations
                .insert(id.clone(), AgentIncarnation::new(id, now));
        }
        let Some(run) = self.incarnations.get_mut(id) else {
            return change;
        };
        if std::mem::replace(&mut run.heartbeat, heartbeat) != heartbeat {
            run.heard_at = now;
        }
        if run.state_version == state_version {
            return change;
        }
        (run.state_version, run.state) = (state_version, decode());
        change.max(RosterChange::State)
    }

    /// Returns the identity and the state version with which this node answers pings.
    pub(super) fn local_identity_for_ping_answer(&self) -> Option<PingResponder> {
        self.incarnations
            .get(&self.local_id)
            .map(AgentIncarnation::identity_for_ping_answer)
    }

    /// Returns the gossip addresses of all known agents, live or dead, except this node's own address.
    pub(super) fn peer_addresses(&self) -> impl Iterator<Item = SocketAddr> {
        let addresses = self.incarnations.keys().map(|id| id.gossip_advertise_addr);
        addresses.filter(|address| *address != self.local_id.gossip_advertise_addr)
    }

    /// Returns whether another agent, live or dead, is known at `address`.
    pub(super) fn has_agent_at(&self, address: SocketAddr) -> bool {
        self.peer_addresses().any(|known| known == address)
    }

    /// Returns the MAC addresses that the agent at `address` has published.
    pub(super) fn find_mac_addresses(&self, address: SocketAddr) -> Option<&BTreeSet<Mac>> {
        let macs = &self.find_latest_agent_at(address)?.state.interface_macs;
        (!macs.is_empty()).then_some(macs)
    }

    /// Returns the most recently heard of the agents that have run at `address`. Each restart counts as
    /// another agent.
    fn find_latest_agent_at(&self, address: SocketAddr) -> Option<&AgentIncarnation> {
        let runs = self.incarnations.iter();
        let runs = runs.filter(|(id, _)| id.gossip_advertise_addr == address);
        let latest = runs.max_by_key(|(id, run)| (run.heard_at, id.generation_id));
        latest.map(|(_, run)| run)
    }

    /// Records the answer to a ping. Returns whether this node already has the responder's current
    /// gossiped state.
    pub(super) fn record_ping_answer(
        &mut self,
        address: SocketAddr,
        responder: PingResponder,
        now: Instant,
    ) -> bool {
        let mut runs = self.incarnations.iter_mut();
        let run = runs.find(|(_, run)| run.incarnation_hash == responder.incarnation_hash);
        let (is_admitted, has_current_state) = run.map_or((false, false), |(id, run)| {
            (run.heard_at, run.answered_at) = (now, Some(now));
            let is_admitted = self.live_peer_ids_by_address.get(&address) == Some(id);
            (is_admitted, run.state_version >= responder.state_version)
        });
        if !is_admitted {
            self.ping_answers_of_pending_members
                .insert(address, responder);
        }
        has_current_state
    }

    /// Accepts as live members the agents that have answered a ping and whose current state has
    /// arrived, and removes those that no longer answer. Returns whether the live members have changed.
    pub(super) fn update_live_peers(&mut self, detector: &FailureDetector) -> bool {
        let is_live = |address: &SocketAddr| detector.peer_status(*address) == PeerStatus::Live;
        let previous_count = self.live_peer_ids_by_address.len();
        self.live_peer_ids_by_address
            .retain(|address, _| is_live(address));
        let mut changed = self.live_peer_ids_by_address.len() < previous_count;
        self.ping_answers_of_pending_members
            .retain(|address, responder| {
                let mut runs = self.incarnations.iter();
                let current = runs.find(|(_, run)| {
                    run.incarnation_hash == responder.incarnation_hash
                        && run.state_version >= responder.state_version
                });
                if let Some((id, _)) = current.filter(|_| is_live(address)) {
                    self.live_peer_ids_by_address.insert(*address, id.clone());
                    changed = true;
                }
                current.is_none() && is_live(address)
            });
        changed
    }

    pub(super) fn has_pending_members(&self) -> bool {
        !self.ping_answers_of_pending_members.is_empty()
    }

    /// Returns whether it is still unknown if some peer is a live member: its first probes are under
    /// way, or it has answered but its state has not arrived.
    pub(super) fn has_peers_of_unknown_liveness(&self, detector: &FailureDetector) -> bool {
        let is_unknown = |address| detector.peer_status(address) == PeerStatus::Unknown;
        self.has_pending_members() || self.peer_addresses().any(is_unknown)
    }

    /// Returns the addresses to ping again: the live members that have not been heard of for `max_age`,
    /// and the peers that have answered a ping but whose current state has not arrived.
    pub(super) fn find_stale_peers(&self, max_age: Duration, now: Instant) -> Vec<SocketAddr> {
        let is_stale = |id| {
            self.incarnations
                .get(id)
                .is_some_and(|run| now - run.heard_at > max_age)
        };
        let stale = self
            .live_peer_ids_by_address
            .iter()
            .filter(|(_, id)| is_stale(*id));
        let stale = stale.map(|(address, _)| address);
        stale
            .chain(self.ping_answers_of_pending_members.keys())
            .copied()
            .collect()
    }

    /// Returns the sort key that decides which of several hosts with the same node name is accepted as
    /// a member. The lowest key wins, and all members compute the same keys. A host that has finished
    /// starting beats those that have not, and the losers stay in the starting state.
    fn rank_for_name_conflict(&self, id: &ChitchatId) -> impl Ord + use<> {
        let is_starting = self
            .incarnations
            .get(id)
            .is_none_or(|run| run.state.vip_election_state.starting);
        (is_starting, id.generation_id, id.gossip_advertise_addr)
    }

    /// Finds another live host that has this node's name.
    fn find_host_with_same_node_name(&self) -> Option<HostWithSameNodeName> {
        let admitted = self.live_peer_ids_by_address.values();
        let namesakes = admitted.filter(|id| id.node_id == self.local_id.node_id);
        let first = namesakes.min_by_key(|id| self.rank_for_name_conflict(id))?;
        Some(HostWithSameNodeName {
            address: first.gossip_advertise_addr,
            has_precedence: self.rank_for_name_conflict(first)
                < self.rank_for_name_conflict(&self.local_id),
        })
    }

    /// Returns the live members by name: this node, and the peers that answer pings and whose state has
    /// arrived.
    pub(super) fn list_live_members(&self) -> BTreeMap<String, Member> {
        let mut ids: Vec<&ChitchatId> = self.live_peer_ids_by_address.values().collect();
        ids.sort_by_cached_key(|id| Reverse(self.rank_for_name_conflict(id)));
        let members = ids.into_iter().chain([&self.local_id]).filter_map(|id| {
            let member = Member {
                address: id.gossip_advertise_addr,
                generation: id.generation_id,
                state: Arc::clone(&self.incarnations.get(id)?.state),
            };
            Some((id.node_id.to_string(), member))
        });
        members.collect()
    }

    /// Selects the `members` to ping regularly: the one that follows this node in name order, and the
    /// `watched_owners`, which own VIPs that this node would take over.
    pub(super) fn select_peers_to_ping_regularly(
        &self,
        members: &BTreeMap<String, Member>,
        watched_owners: &BTreeSet<String>,
    ) -> BTreeMap<SocketAddr, PingReason> {
        let local_name = &*self.local_id.node_id;
        let peers = members.iter().filter(|(name, _)| *name != local_name);
        let ring_neighbour = peers
            .clone()
            .min_by_key(|(name, _)| name.as_str() < local_name);
        let ring_neighbour =
            ring_neighbour.map(|(_, member)| (member.address, PingReason::RingNeighbour));
        let owners = peers.filter(|(name, _)| watched_owners.contains(*name));
        let owners = owners.map(|(_, member)| (member.address, PingReason::Owner));
        ring_neighbour.into_iter().chain(owners).collect()
    }

    /// Builds the next membership view. `previous` supplies the last known state of the nodes that
    /// chitchat has forgotten, and `known_peers` the addresses of nodes that chitchat may not know.
    ///
    /// `is_kernel_probe_reliable` tells whether the kernel at an address would answer probes if it were
    /// up; a firewall may drop ICMP. If it returns false, a node that answers nothing counts as down
    /// only if its agent has stopped without announcing a shutdown.
    pub(super) fn build_view(
        &self,
        previous: &MembershipView,
        detector: &FailureDetector,
        known_peers: &BTreeMap<String, SocketAddr>,
        is_kernel_probe_reliable: impl Fn(SocketAddr) -> bool,
    ) -> MembershipView {
        let namesake = self.find_host_with_same_node_name();
        let mut view = MembershipView {
            converged: namesake.is_none_or(|namesake| !namesake.has_precedence),
            host_with_same_node_name: namesake,
            members: self.list_live_members(),
            has_no_answer_since_failure: detector.has_no_answer_since_failure,
            ..MembershipView::default()
        };
        let known = known_peers.iter();
        let mut absent: BTreeMap<&str, _> = known
            .map(|(name, address)| (&**name, (*address, None)))
            .collect();
        // The latest run is inserted last. Generations do not show it, because a clock can go back.
        let mut runs: Vec<_> = self.incarnations.iter().collect();
        runs.sort_by_key(|(_, run)| (run.answered_at, run.heard_at));
        for (id, run) in runs {
            absent.insert(&id.node_id, (id.gossip_advertise_addr, Some(&run.state)));
        }
        // A host that has another name now is not absent.
        let addresses: BTreeSet<_> = view.members.values().map(|member| member.address).collect();
        absent.retain(|name, (address, _)| {
            !view.members.contains_key(*name) && !addresses.contains(address)
        });
        for (name, (address, state)) in absent {
            let status = detector.peer_status(address);
            let is_absent = matches!(status, PeerStatus::Silent | PeerStatus::Down(_));
            let has_failed = match state {
                Some(state) if is_absent => !state.vip_election_state.leaving,
                _ => previous.failed_members.contains(name),
            };
            let down_since = match status {
                PeerStatus::Down(since) if has_failed || is_kernel_probe_reliable(address) => {
                    Some(since.into_std())
                }
                _ => None,
            };
            let state = state.or_else(|| previous.absent_member_states.get(name));
            view.failed_members
                .extend(has_failed.then(|| name.to_owned()));
            view.down_since_by_node
                .extend(down_since.map(|since| (name.to_owned(), since)));
            view.absent_member_states
                .extend(state.map(|state| (name.to_owned(), Arc::clone(state))));
        }
        view
    }

    /// Returns the gossip addresses of the other live members.
    pub(super) fn live_peer_addresses(&self) -> BTreeSet<SocketAddr> {
        self.live_peer_ids_by_address.keys().copied().collect()
    }
}

impl AgentIncarnation {
    fn new(id: &ChitchatId, now: Instant) -> Self {
        Self {
            incarnation_hash: IncarnationHash::for_member(id),
            heartbeat: 0,
            heard_at: now,
            answered_at: None,
            state_version: 0,
            state: Arc::new(MemberState::from_key_values(std::iter::empty())),
        }
    }

    fn identity_for_ping_answer(&self) -> PingResponder {
        PingResponder {
            incarnation_hash: self.incarnation_hash,
            state_version: self.state_version,
        }
    }
}
