//! Decides which addresses this node announces. It does no I/O, and reads no clock.
//!
//! ```text
//! membership, configuration, links, checks ──► Inputs ───────┐
//! probe replies, ARP and NDP of other hosts ─► NetworkEvent ─┴─► Ownership::step ─► Actions
//! ```
//!
//! Each address has one record (`record.rs`). The elected node announces an address once no member
//! claims it and no other host answers for it. It releases the address as soon as another node is
//! elected. If two hosts announce it all the same, `rival.rs` decides who yields.
//!
//! A takeover from a live or a dead node does not wait for a conflict probe, which follows later.
//! The node probes first if only the agent of the other node is silent. It also probes when its
//! link comes back up, unless another node owns the address by then.
//!
//! The module is free of I/O because its faults need several nodes, a certain order of messages and
//! tens of seconds. A simulation runs such a sequence in milliseconds, and replays it from its
//! seed.

mod elections;
mod gains;
mod handover;
mod history;
mod inputs;
mod record;
mod report;
mod rival;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::{Duration, Instant},
};

use lb_model::{
    InterfacesByVip, Mac,
    timers::{FLAP_PERIOD, RECHECK_INTERVAL, SPEAKER_ALLOWANCE, START_ALLOWANCE},
};

use self::{
    elections::{CachedElectionInputs, Election},
    history::OwnersAndRunnerUp,
    inputs::OwnershipContext,
    record::{AddressRecord, AnnouncementPhase},
};
pub use self::{
    gains::GainCounts,
    history::{LocalOwnership, OwnerHistory},
    inputs::{AnnounceableAddress, Host, Inputs, NetworkEvent, ProbeReplies, Settings},
    report::AddressMove,
};
use crate::{
    election::{self, IneligibleReason, MemberElectionState},
    member::{MembershipView, Obstacle},
};

/// Maximum number of addresses in one probe. Each costs three broadcast or multicast frames.
const MAX_ADDRESSES_PER_PROBE: usize = 256;
/// Number of its announced addresses that a node probes for conflicts at each [`RECHECK_INTERVAL`]. It
/// is small because switches with ARP inspection shut down a port at about 15 requests a second. The
/// limit is raised once another node has been found to answer for an address.
const ADDRESSES_PER_RECHECK: usize = 2;

/// The state machine that decides which addresses this node announces, with one record for each
/// address.
#[derive(Debug)]
pub struct Ownership {
    /// The options that the agent has started with.
    pub settings: Settings,
    address_records: BTreeMap<IpAddr, AddressRecord>,
    cached_election_inputs: CachedElectionInputs,
    /// The addresses that this node announces, each with its interfaces. It is derived from `address_records`.
    announced_addresses: InterfacesByVip,
    /// This node's election state as of the last step, without the addresses that it announces.
    local_election_state: MemberElectionState,
    pending_probe: Option<ConflictProbe>,
    /// The time of the last conflict probe for addresses that this node already announces, and the last
    /// address in that probe. The next probe continues after it.
    last_reprobe_time_and_address: Option<(Instant, IpAddr)>,
    /// The addresses that this node announces and that still need an ARP or NDP conflict probe. This
    /// node has taken them over without a probe, or kept them while another host announced them too or
    /// the LAN may have been split.
    addresses_needing_conflict_probe: BTreeSet<IpAddr>,
    /// The names of the live members at the last step.
    live_members: BTreeSet<String>,
    /// The names of the nodes that were down at the last step.
    down_nodes: BTreeSet<String>,
    /// The time at which each node that was down has come back up. Entries older than [`FLAP_PERIOD`]
    /// are removed.
    recovery_time_by_node: BTreeMap<String, Instant>,
    /// The pairs of an address and another member that a fault kept from it at the last step.
    faults_of_members: BTreeSet<(IpAddr, String)>,
    has_begun_announcing: bool,
}

/// A request to ask the LAN which hosts have some addresses. [`NetworkEvent::ProbeFinished`] answers it.
#[derive(Clone, Debug)]
pub struct ConflictProbe {
    /// The addresses to ask for, each with the interfaces to ask on.
    pub addresses: InterfacesByVip,
    /// Whether to ask for the other nodes' addresses too, to learn their MAC addresses.
    pub also_probes_node_addresses: bool,
}

/// The actions that the agent must perform after a run of the ownership state machine, in addition to
/// announcing the addresses that this node owns ([`Ownership::announced_addresses`]).
#[derive(Debug, Default)]
pub struct Actions {
    /// The addresses that this node has just begun to announce, or that another node has just stopped
    /// announcing alongside this one.
    pub gained_addresses: BTreeSet<IpAddr>,
    /// The addresses that need gratuitous ARP or NDP although this node already had them.
    pub addresses_to_announce_again: BTreeSet<IpAddr>,
    /// The addresses that may have moved, so that packets of unknown connections must not be reset for
    /// a while.
    pub addresses_to_suppress_tcp_resets_for: BTreeSet<IpAddr>,
    /// The floating addresses that need a [`HOST_RESET_HOLD`](lb_model::timers::HOST_RESET_HOLD) before they are
    /// put on an interface.
    pub addresses_to_hold_host_resets_for: BTreeSet<IpAddr>,
    /// The conflict probe to start.
    pub probe: Option<ConflictProbe>,
    /// The hosts to poll until they stop answering for an address.
    pub host_to_poll_by_address: BTreeMap<IpAddr, Mac>,
    /// The addresses whose host may be busy starting an agent: the owner of a floating address in a restart, or
    /// MetalLB's speaker during Naru's installation. The probe and the polls must wait this much longer for that host.
    pub allowance_by_address_of_busy_host: BTreeMap<IpAddr, Duration>,
    /// The elected owners from which this node would take over, and which it must therefore ping.
    pub vip_owners_to_ping: BTreeSet<String>,
    /// This node's gains and losses of addresses, for the operator.
    pub address_moves: Vec<AddressMove>,
    /// The time at which the next step is due, even if nothing changes.
    pub next_deadline: Option<Instant>,
    /// The number of elections that the step has run.
    pub election_count: usize,
}

impl Ownership {
    /// Creates the state of a new agent. `inherited_claims` has the addresses that the previous agent
    /// announced last, each with its interfaces. `formerly_owned` has all addresses that this node is
    /// known to have owned.
    pub fn new(
        settings: Settings,
        inherited_claims: InterfacesByVip,
        formerly_owned: impl Iterator<Item = IpAddr>,
        now: Instant,
    ) -> Self {
        let mut records: BTreeMap<IpAddr, AddressRecord> = BTreeMap::new();
        for ip in formerly_owned {
            records.entry(ip).or_default().history.local_ownership = LocalOwnership::EndedAt(now);
        }
        for (ip, interfaces) in inherited_claims {
            records.entry(ip).or_default().conflict_free_interfaces = interfaces;
        }
        Self {
            settings,
            address_records: records,
            cached_election_inputs: CachedElectionInputs::default(),
            announced_addresses: InterfacesByVip::new(),
            local_election_state: MemberElectionState::default(),
            pending_probe: None,
            last_reprobe_time_and_address: None,
            addresses_needing_conflict_probe: BTreeSet::new(),
            live_members: BTreeSet::new(),
            down_nodes: BTreeSet::new(),
            recovery_time_by_node: BTreeMap::new(),
            faults_of_members: BTreeSet::new(),
            has_begun_announcing: false,
        }
    }

    /// Runs the elections, and decides for every address whether this node announces it, probes for it
    /// or waits. Returns the work that follows for the agent.
    pub fn step(
        &mut self,
        inputs: &Inputs<'_>,
        evidence: Vec<NetworkEvent>,
        now: Instant,
    ) -> Actions {
        let settings = self.settings.clone();
        let situation = OwnershipContext::new(&settings, inputs);
        let mut actions = Actions::default();
        self.local_election_state
            .clone_from(&inputs.local_election_state);
        self.add_records_for_new_addresses(&situation);
        self.handle_failed_and_returned_nodes(&situation, now, &mut actions);
        for evidence in evidence {
            self.record_network_event(evidence, &situation, now);
        }
        if situation.may_announce() {
            self.step_back_if_cordoned(&situation);
            actions.election_count = self.run_elections(&situation);
        }
        let (mut to_probe, mut deadlines) = (InterfacesByVip::new(), Vec::new());
        for (&ip, record) in &mut self.address_records {
            let was_claimed = record.announcing_interfaces().is_some();
            let was_checked = matches!(
                record.phase,
                AnnouncementPhase::Probing | AnnouncementPhase::Announcing(_)
            );
            let requests = record.update_phase(ip, &situation, now);
            if !matches!(record.phase, AnnouncementPhase::Announcing(_)) {
                self.addresses_needing_conflict_probe.remove(&ip);
            } else if !was_checked {
                self.addresses_needing_conflict_probe.insert(ip);
            }
            deadlines.extend(requests.deadlines);
            if !requests.interfaces_to_probe.is_empty() {
                to_probe.insert(ip, requests.interfaces_to_probe);
            }
            actions
                .addresses_to_announce_again
                .extend(requests.should_announce_again.then_some(ip));
            let is_gained = record.announcing_interfaces().is_some() && !was_claimed
                || requests.has_become_sole_owner;
            actions.gained_addresses.extend(is_gained.then_some(ip));
            let address_move = report::detect_address_move(ip, record, &situation);
            if settings.counts_gains {
                let (is_held, has_moved) = (
                    record.is_reported_as_owned_by_this_node,
                    address_move.is_some(),
                );
                record.history.gains.own += u64::from(is_held && has_moved);
                record
                    .history
                    .gains
                    .record_gains_of_members(ip, is_held && !has_moved, &situation);
            }
            actions.address_moves.extend(address_move);
            record_owners((ip, record), &situation, now, &mut actions);
            let vacancy = record
                .period_without_owner
                .as_ref()
                .filter(|vacancy| vacancy.has_winner);
            deadlines.extend(vacancy.map(|vacancy| vacancy.report_at));
        }
        self.remove_records_of_unused_addresses(inputs);
        self.rebuild_announced_addresses();
        self.announce_again_after_faults_of_members(&situation, &mut actions);
        actions.probe = self.start_conflict_probe(to_probe, &situation, now, &mut deadlines);
        actions.next_deadline = deadlines.into_iter().filter(|time| *time > now).min();
        actions
    }

    /// Adds a record for each new address. Resumes announcing the floating addresses that have stayed
    /// on their interfaces while this node discovered its peers, so that they still count for
    /// `--no-preempt`.
    fn add_records_for_new_addresses(&mut self, situation: &OwnershipContext<'_>) {
        let inputs = situation.inputs;
        for &ip in inputs
            .election_group_by_address
            .keys()
            .chain(inputs.vips_in_bpf_maps)
        {
            self.address_records.entry(ip).or_default();
        }
        // A leaving agent wins no election, so it passes on the claims that it has inherited.
        let is_first = situation.may_announce()
            && !inputs.local_election_state.leaving
            && !self.has_begun_announcing;
        self.has_begun_announcing |= is_first;
        for (&ip, local) in inputs.announceable_addresses {
            let record = self.address_records.entry(ip).or_default();
            record.existed_at_startup |= is_first;
            if local.is_assigned_to_interface
                && situation.may_announce()
                && record.announcing_interfaces().is_none()
                && situation.list_announcing_members(ip).is_empty()
            {
                record.phase = AnnouncementPhase::Announcing(local.interfaces.clone());
                self.announced_addresses
                    .insert(ip, local.interfaces.clone());
                // Meanwhile nobody has watched for other hosts, or remembered those that were known.
                self.addresses_needing_conflict_probe.insert(ip);
            }
        }
    }

    /// Reacts to nodes that have gone down or come back. A node that was cut off may have announced any
    /// address unnoticed, and may have connections to it. When a node returns, this node therefore
    /// repeats its gratuitous ARP and NDP. In both cases, packets of unknown connections get no TCP
    /// reset for a while. If the node flaps, resets are suppressed only for the addresses that it has
    /// owned, because they would otherwise be suppressed permanently for all.
    fn handle_failed_and_returned_nodes(
        &mut self,
        situation: &OwnershipContext<'_>,
        now: Instant,
        actions: &mut Actions,
    ) {
        let view = situation.inputs.view;
        let live_members: BTreeSet<String> = view.members.keys().cloned().collect();
        let down_nodes: BTreeSet<String> = view.down_since_by_node.keys().cloned().collect();
        if !live_members.is_subset(&self.live_members) || !self.down_nodes.is_subset(&down_nodes) {
            for record in self.address_records.values_mut() {
                record.needs_gratuitous_arp_ndp |= record.announcing_interfaces().is_some();
            }
        }
        if !self.down_nodes.is_subset(&down_nodes) {
            // A foreign host on the other side of a split may have found an address free.
            self.addresses_needing_conflict_probe
                .extend(self.announced_addresses.keys());
        }
        let was_alone = self.live_members.len() <= 1 || live_members.len() <= 1;
        self.recovery_time_by_node
            .retain(|_, time| now < *time + FLAP_PERIOD);
        for node in down_nodes.symmetric_difference(&self.down_nodes) {
            let is_flapping = self.recovery_time_by_node.contains_key(node) && !was_alone;
            let served = situation.inputs.vips_in_bpf_maps.iter();
            actions
                .addresses_to_suppress_tcp_resets_for
                .extend(served.filter(|ip| {
                    !is_flapping
                        || self
                            .address_records
                            .get(ip)
                            .is_some_and(|record| record.history.is_recent_owner(node))
                }));
            if !down_nodes.contains(node) {
                self.recovery_time_by_node.insert(node.clone(), now);
            }
        }
        (self.live_members, self.down_nodes) = (live_members, down_nodes);
    }

    /// Repeats the gratuitous ARP and NDP for an address when another member's fault for it ends. A member that
    /// gossips on another link may have been cut off from the LAN, so its guests have missed the address's move.
    fn announce_again_after_faults_of_members(
        &mut self,
        situation: &OwnershipContext<'_>,
        actions: &mut Actions,
    ) {
        let faults = BTreeSet::from_iter(situation.other_members().flat_map(|(name, member)| {
            let obstacles = member.state.obstacle_by_address.iter();
            let faults = obstacles.filter(|(_, obstacle)| matches!(obstacle, Obstacle::Fault(_)));
            faults.map(|(ip, _)| (*ip, name.clone()))
        }));
        let ended = self.faults_of_members.difference(&faults).map(|(ip, _)| ip);
        actions
            .addresses_to_announce_again
            .extend(ended.filter(|ip| {
                let record = self.address_records.get(ip);
                record
                    .is_some_and(|record| matches!(record.phase, AnnouncementPhase::Announcing(_)))
            }));
        self.faults_of_members = faults;
    }

    fn record_network_event(
        &mut self,
        evidence: NetworkEvent,
        situation: &OwnershipContext<'_>,
        now: Instant,
    ) {
        match evidence {
            NetworkEvent::ProbeFinished(replies) => {
                let Some(probe) = self.pending_probe.take() else {
                    return;
                };
                let decided = probe
                    .addresses
                    .into_iter()
                    .filter(|(ip, _)| !replies.undecided_addresses.contains(ip));
                for (ip, interfaces) in decided {
                    match (
                        self.address_records.get_mut(&ip),
                        replies.responder_mac_by_address.get(&ip),
                    ) {
                        (Some(record), _) if probe.also_probes_node_addresses => {
                            record.record_conflict_probe_result(
                                (ip, interfaces),
                                &replies,
                                situation,
                                now,
                            );
                        }
                        (Some(record), Some(&mac)) => {
                            record.record_use_by_other_host(ip, mac, situation, now);
                        }
                        _ => {}
                    }
                }
            }
            NetworkEvent::AddressUsed(ip, mac) => {
                if let Some(record) = self.address_records.get_mut(&ip) {
                    record.record_use_by_other_host(ip, mac, situation, now);
                }
            }
            NetworkEvent::HostStopped(ip, change) => {
                if let Some(record) = self.address_records.get_mut(&ip) {
                    record.record_conflicting_host_stopped(change, situation);
                }
            }
            NetworkEvent::LinksChanged(changed) => {
                let free = self
                    .address_records
                    .values_mut()
                    .map(|record| &mut record.conflict_free_interfaces);
                let probed = self.pending_probe.iter_mut();
                for interfaces in free.chain(probed.flat_map(|probe| probe.addresses.values_mut()))
                {
                    interfaces.retain(|index| !changed.contains(index));
                }
            }
        }
    }

    /// Lets a cordoned node gossip a failed self-test for each address that another node can take. Unlike a new
    /// rule of the election, that also moves it to a node that has not seen the cordon.
    fn step_back_if_cordoned(&mut self, situation: &OwnershipContext<'_>) {
        if !situation.is_node_cordoned(&self.settings.node_name) {
            return;
        }
        let inputs = situation.inputs;
        let members = self.list_election_states(inputs.view);
        let context = self
            .settings
            .build_election_context(&members, inputs.desired);
        for (&ip, group) in inputs.election_group_by_address {
            if election::has_fit_uncordoned_candidate(group, &context) {
                self.local_election_state.vips_failing_self_test.insert(ip);
            }
        }
    }

    /// Runs the elections whose inputs have changed, and returns their number.
    fn run_elections(&mut self, situation: &OwnershipContext<'_>) -> usize {
        let inputs = situation.inputs;
        let members = self.list_election_states(inputs.view);
        let context = self
            .settings
            .build_election_context(&members, inputs.desired);
        let affected = self
            .cached_election_inputs
            .update_and_find_affected_elections(&context);
        let mut count = 0;
        for (ip, record) in &mut self.address_records {
            let Some(group) = inputs.election_group_by_address.get(ip) else {
                record.election = None;
                continue;
            };
            let (previous, this_node) = (record.election.as_ref(), &self.settings.node_name);
            if let Some(new) =
                Election::run_if_outdated(previous, group, &affected, &context, this_node)
            {
                record.election = Some(new);
                count += 1;
            }
        }
        count
    }

    fn remove_records_of_unused_addresses(&mut self, inputs: &Inputs<'_>) {
        // Until this node announces, it may still lack the configuration of what it has inherited.
        let is_inherited = |record: &AddressRecord| {
            !self.has_begun_announcing && !record.conflict_free_interfaces.is_empty()
        };
        self.address_records.retain(|ip, record| {
            inputs.election_group_by_address.contains_key(ip)
                || inputs.announceable_addresses.contains_key(ip)
                || inputs.vips_in_bpf_maps.contains(ip)
                || record.find_foreign_host_mac().is_some()
                || is_inherited(record)
        });
    }

    fn rebuild_announced_addresses(&mut self) {
        let records = self.address_records.iter();
        let claims =
            records.filter_map(|(&ip, record)| Some((ip, record.announcing_interfaces()?.clone())));
        self.announced_addresses = claims.collect();
    }

    /// Returns the next ARP and NDP probe to send, and records it as pending. It covers the `requested`
    /// addresses, or else some that this node announces. Returns `None` if a probe is under way or none
    /// is needed.
    fn start_conflict_probe(
        &mut self,
        requested: InterfacesByVip,
        situation: &OwnershipContext<'_>,
        now: Instant,
        deadlines: &mut Vec<Instant>,
    ) -> Option<ConflictProbe> {
        if self.pending_probe.is_some() {
            return None;
        }
        let identifies_nodes = !requested.is_empty();
        let addresses: InterfacesByVip = match identifies_nodes {
            true => requested
                .into_iter()
                .take(MAX_ADDRESSES_PER_PROBE)
                .collect(),
            false => self.select_owned_addresses_to_probe(situation, now, deadlines),
        };
        self.pending_probe = (!addresses.is_empty()).then_some(ConflictProbe {
            addresses,
            also_probes_node_addresses: identifies_nodes,
        });
        self.pending_probe.clone()
    }

    /// Selects, round robin, some of the addresses that this node announces for an ARP or NDP probe, to
    /// find out whether another host answers for them too.
    ///
    /// While gossip does not reach some node, all these addresses are candidates: that node may have
    /// taken any of them while the LAN was split, and only a probe can reveal it. Otherwise only those
    /// in `addresses_needing_conflict_probe` are, because a host outside the cluster may have begun to
    /// use one while it moved between nodes.
    fn select_owned_addresses_to_probe(
        &mut self,
        situation: &OwnershipContext<'_>,
        now: Instant,
        deadlines: &mut Vec<Instant>,
    ) -> InterfacesByVip {
        let misses_node = situation.may_unreachable_node_announce_addresses();
        let is_suspect =
            |ip: &IpAddr| misses_node || self.addresses_needing_conflict_probe.contains(ip);
        let first_claim = self.announced_addresses.keys().find(|ip| is_suspect(ip));
        let Some(&first_claim) = first_claim.filter(|_| self.settings.detects_address_conflicts)
        else {
            self.last_reprobe_time_and_address = None;
            return InterfacesByVip::new();
        };
        let (checked_at, cursor) = *self
            .last_reprobe_time_and_address
            .get_or_insert((now, first_claim));
        if now < checked_at + RECHECK_INTERVAL {
            deadlines.push(checked_at + RECHECK_INTERVAL);
            return InterfacesByVip::new();
        }
        let mut responders = self
            .address_records
            .values()
            .filter_map(|record| record.conflicting_host.as_ref());
        let count = match responders.any(|responder| responder.node_name().is_some()) {
            true => MAX_ADDRESSES_PER_PROBE,
            false => ADDRESSES_PER_RECHECK,
        };
        let after_cursor = self
            .announced_addresses
            .range(cursor..)
            .filter(|(ip, _)| **ip != cursor);
        let in_turn = after_cursor.chain(self.announced_addresses.range(..=cursor));
        let selected: Vec<_> = in_turn
            .filter(|(ip, _)| is_suspect(ip))
            .take(count)
            .collect();
        self.last_reprobe_time_and_address =
            Some((now, selected.last().map_or(cursor, |(ip, _)| **ip)));
        for (ip, _) in &selected {
            self.addresses_needing_conflict_probe.remove(ip);
        }
        selected
            .into_iter()
            .map(|(ip, interfaces)| (*ip, interfaces.clone()))
            .collect()
    }

    /// Returns the addresses that this node announces, each with its interfaces.
    pub const fn announced_addresses(&self) -> &InterfacesByVip {
        &self.announced_addresses
    }

    /// Stops announcing the addresses that the agent has failed to set up. `failures` has the reason
    /// for each.
    pub fn stop_announcing_failed_addresses(&mut self, failures: &BTreeMap<IpAddr, String>) {
        for (ip, reason) in failures {
            if let (Some(_), Some(record)) = (
                self.announced_addresses.remove(ip),
                self.address_records.get_mut(ip),
            ) {
                record.phase = AnnouncementPhase::Ineligible(reason.clone());
            }
        }
    }

    /// Returns the election state of every live member. This node's is its current one, which is newer
    /// than the gossiped one.
    pub fn list_election_states(
        &self,
        view: &MembershipView,
    ) -> BTreeMap<String, MemberElectionState> {
        let members = view.members.iter();
        let mut states: BTreeMap<String, MemberElectionState> = members
            .map(|(name, member)| (name.clone(), member.state.vip_election_state.clone()))
            .collect();
        let local = states.entry(self.settings.node_name.clone()).or_default();
        *local = MemberElectionState {
            in_rejoin_hold_down: local.in_rejoin_hold_down
                || self.local_election_state.in_rejoin_hold_down,
            announced_vips: self.announced_addresses.keys().copied().collect(),
            ..self.local_election_state.clone()
        };
        states
    }

    /// Records `node` as the previous owner of `ip`. Packets to `ip` that have no flow entry on this
    /// node are forwarded there.
    pub fn set_previous_owner(&mut self, ip: IpAddr, node: String) {
        self.address_records
            .entry(ip)
            .or_default()
            .history
            .previous_owner = Some(node);
    }

    /// Returns each address's previous owner, unless that node is down.
    pub fn list_previous_owners(&self) -> impl Iterator<Item = (IpAddr, &String)> {
        let histories = self.list_owner_histories();
        let owners =
            histories.filter_map(|(ip, history)| Some((ip, history.previous_owner.as_ref()?)));
        owners.filter(|(_, node)| !self.down_nodes.contains(*node))
    }

    /// Returns the names of the nodes that were down at the last step.
    pub const fn down_nodes(&self) -> &BTreeSet<String> {
        &self.down_nodes
    }

    /// Returns each address with its present and former owners.
    pub fn list_owner_histories(&self) -> impl Iterator<Item = (IpAddr, &OwnerHistory)> {
        self.address_records
            .iter()
            .map(|(ip, record)| (*ip, &record.history))
    }

    /// Returns whether the state machine has a record for `ip`.
    pub fn is_address_tracked(&self, ip: IpAddr) -> bool {
        self.address_records.contains_key(&ip)
    }

    /// Returns the node that is elected for `ip`.
    pub fn find_election_winner(&self, ip: IpAddr) -> Option<&String> {
        self.address_records
            .get(&ip)?
            .election
            .as_ref()?
            .winner
            .as_ref()
            .ok()
    }

    /// Returns whether this node's own configuration makes it ineligible for `ip`.
    pub fn is_excluded_by_configuration(&self, ip: IpAddr) -> bool {
        use IneligibleReason::{ExcludedByLabel, NetworkUnavailable, NoLocalEndpoint, NotSelected};
        let election = self
            .address_records
            .get(&ip)
            .and_then(|record| record.election.as_ref());
        matches!(
            election.and_then(|election| election.local_ineligible_reason),
            Some(ExcludedByLabel | NetworkUnavailable | NoLocalEndpoint | NotSelected)
        )
    }

    /// Returns whether this agent has discovered its peers once, and has stood in elections since.
    pub const fn has_begun_announcing(&self) -> bool {
        self.has_begun_announcing
    }

    /// Returns the eligible node that comes next in the election for `ip`.
    pub fn find_election_runner_up(&self, ip: IpAddr) -> Option<&String> {
        self.address_records
            .get(&ip)?
            .election
            .as_ref()?
            .runner_up
            .as_ref()
    }
}

/// Records which nodes announce an address now. Adds the resulting work to `actions`: the owner to
/// ping, the host to poll by ARP or NDP, and the suppression of resets if the address has moved.
fn record_owners(
    (ip, record): (IpAddr, &mut AddressRecord),
    situation: &OwnershipContext<'_>,
    now: Instant,
    actions: &mut Actions,
) {
    let election = record.election.as_ref();
    let owners = OwnersAndRunnerUp {
        this_node_if_owner: record
            .announcing_interfaces()
            .map(|_| &situation.settings.node_name),
        remote_owners: situation.list_announcing_members(ip),
        runner_up: election.and_then(|election| election.runner_up.as_ref()),
        returning_node: election.and_then(|election| election.returning_node.as_ref()),
    };
    if owners
        .runner_up
        .is_some_and(|name| situation.is_this_node(name))
    {
        let winner = election.and_then(|election| election.winner.clone().ok());
        actions.vip_owners_to_ping.extend(winner);
    }
    let is_gained = actions.gained_addresses.contains(&ip);
    let mut former_owners = record.history.latest_owners.iter();
    if is_gained
        && situation.is_floating_address(ip)
        && former_owners.any(|name| situation.is_node_down(name))
    {
        actions.addresses_to_hold_host_resets_for.insert(ip);
    }
    if record.history.record_owners(&owners, is_gained, now)
        && situation.inputs.vips_in_bpf_maps.contains(&ip)
    {
        actions.addresses_to_suppress_tcp_resets_for.insert(ip);
    }
    let is_owned = owners.this_node_if_owner.is_some() || !owners.remote_owners.is_empty();
    // The datapath of the releasing node has the entries of the connections that started there. The
    // claim may follow the release only in a later step.
    let released_by = record.released_by.take_if(|_| is_owned);
    if let (Some(Some(node)), true) = (released_by, owners.this_node_if_owner.is_some()) {
        record.history.previous_owner = Some(node);
    }
    record.track_time_without_owner(ip, is_owned, situation, now);
    let responder = record.conflicting_host.as_ref();
    let polled = responder.filter(|responder| responder.identity != rival::HostIdentity::Foreign);
    actions
        .host_to_poll_by_address
        .extend(polled.map(|responder| (ip, responder.mac)));
    let may_be_held_by_speaker = situation.inputs.is_being_installed
        && record.existed_at_startup
        && record.history.latest_owners.is_empty();
    // The agent on a member continues the connections of a speaker there.
    let is_held_by_member = responder
        .is_some_and(|responder| matches!(responder.identity, rival::HostIdentity::Member(_)));
    let allowance = match may_be_held_by_speaker && !is_held_by_member {
        true => Some(SPEAKER_ALLOWANCE),
        false => {
            (record.is_held_by_restarting_node || may_be_held_by_speaker).then_some(START_ALLOWANCE)
        }
    };
    actions
        .allowance_by_address_of_busy_host
        .extend(allowance.map(|allowance| (ip, allowance)));
}
