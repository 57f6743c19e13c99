//! A member without sockets and threads, for simulations. It has the real failure detector, roster and
//! readiness. In place of chitchat, it exchanges the whole state of all members.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use chitchat::ChitchatId;
use lb_group::member::{MemberState, MembershipView};
use lb_model::timers::ANNOUNCE_LEASE;
use tokio::time::Instant;

use super::{
    detector::{FailureDetector, PingReason, ProbeOrFailureReport},
    pace::GossipRoundSchedule,
    readiness::{AgentHeartbeatAndRequests, AnnounceReadiness, ElectionOverrides},
    roster::{Roster, RosterChange},
    wire::{FailureDetectorMessage, PingResponder},
};

const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(50);

/// The version and the state of each run of an agent.
type StatesByIncarnation = BTreeMap<ChitchatId, (u64, Arc<MemberState>)>;

/// What one simulated member sends to another.
pub enum Datagram {
    /// A message of the failure detector.
    Control(FailureDetectorMessage),
    /// A gossip message: the sender's copy of all members' states, and whether the receiver should
    /// reply with its own copy.
    Gossip(Arc<StatesByIncarnation>, bool),
    /// A probe of the receiver's kernel. The simulation answers it by adding the receiver's address to
    /// the sender's [`SimulatedMember::hosts_that_answered_kernel_probe`].
    KernelProbe,
}

/// One run of a node's gossip thread.
pub struct SimulatedMember {
    roster: Roster,
    detector: FailureDetector,
    readiness: AnnounceReadiness,
    round_schedule: GossipRoundSchedule,
    replicated_member_states: Arc<StatesByIncarnation>,
    seeds: Vec<SocketAddr>,
    gossip_round_count: usize,
    agent_heartbeat_and_requests: AgentHeartbeatAndRequests,
    has_view_changed: bool,
    vip_owners_to_ping: BTreeSet<String>,
    local_state: MemberState,
    /// The election overrides that were applied when `local_state` was last gossiped. `None` if
    /// `local_state` may have changed since.
    published_election_overrides: Option<ElectionOverrides>,
    /// The latest membership view.
    pub view: MembershipView,
    /// The addresses whose kernels have answered a probe.
    pub hosts_that_answered_kernel_probe: BTreeSet<IpAddr>,
    /// The datagrams that the simulation has yet to deliver.
    pub outbox: Vec<(SocketAddr, Datagram)>,
    /// The end of the announce lease.
    pub arp_ndp_lease_ends_at: Instant,
}

impl SimulatedMember {
    /// Starts a member that knows only `seeds`.
    pub fn new(id: ChitchatId, seeds: Vec<SocketAddr>, now: Instant) -> Self {
        Self {
            roster: Roster::new(id),
            detector: FailureDetector::new(HEARTBEAT_INTERVAL, now),
            readiness: AnnounceReadiness::new(Duration::ZERO, now),
            round_schedule: GossipRoundSchedule::new(now),
            replicated_member_states: Arc::default(),
            seeds,
            gossip_round_count: 0,
            agent_heartbeat_and_requests: AgentHeartbeatAndRequests::default(),
            has_view_changed: true,
            vip_owners_to_ping: BTreeSet::new(),
            local_state: MemberState::default(),
            published_election_overrides: None,
            view: MembershipView::default(),
            hosts_that_answered_kernel_probe: BTreeSet::new(),
            outbox: Vec::new(),
            arp_ndp_lease_ends_at: now,
        }
    }

    /// Returns this member's own state for modification. The next gossip round publishes it.
    pub const fn edit_local_state(&mut self) -> &mut MemberState {
        self.published_election_overrides = None;
        &mut self.local_state
    }

    /// Records that the simulated agent has processed the current membership view. `watched_owners`
    /// names the VIP owners that this member must ping from now on.
    pub fn acknowledge_view(&mut self, watched_owners: BTreeSet<String>) {
        self.agent_heartbeat_and_requests.acked_view_sequence = self.view.sequence;
        self.has_view_changed |= self.vip_owners_to_ping != watched_owners;
        self.vip_owners_to_ping = watched_owners;
    }

    /// Makes the member listen for its peers again.
    pub const fn request_peer_rediscovery(&mut self) {
        self.agent_heartbeat_and_requests
            .peer_rediscovery_request_count += 1;
        self.view.converged = false;
    }

    /// Handles a datagram of another member.
    pub fn receive_datagram(&mut self, sender: SocketAddr, datagram: Datagram, now: Instant) {
        self.detector.record_datagram(sender, now);
        match datagram {
            Datagram::Gossip(replica, wants_reply) => {
                for (id, (version, state)) in replica.iter() {
                    if self
                        .replicated_member_states
                        .get(id)
                        .is_none_or(|(known, _)| known < version)
                    {
                        self.store_incarnation_state(id, *version, Arc::clone(state), now);
                    }
                }
                if wants_reply {
                    self.send_gossip(sender, false);
                }
            }
            Datagram::Control(FailureDetectorMessage::Ping { requester }) => {
                // Simulated datagrams have no echo.
                if requester.is_none() {
                    self.detector
                        .record_ping_from_peer(sender, Duration::ZERO, now);
                }
                if let Some(responder) = self.roster.local_identity_for_ping_answer() {
                    self.send_failure_detector_message(
                        sender,
                        FailureDetectorMessage::Ack {
                            responder,
                            requester,
                        },
                    );
                }
            }
            Datagram::Control(FailureDetectorMessage::Ack {
                responder,
                requester,
            }) => {
                if let Some(requester) = requester {
                    self.send_failure_detector_message(
                        requester,
                        FailureDetectorMessage::RelayedAck {
                            responder,
                            target: sender,
                        },
                    );
                }
                self.record_ping_answer((sender, responder), sender, now);
            }
            Datagram::Control(FailureDetectorMessage::PingRequest { target }) => {
                self.send_failure_detector_message(
                    target,
                    FailureDetectorMessage::Ping {
                        requester: Some(sender),
                    },
                );
            }
            Datagram::Control(FailureDetectorMessage::RelayedAck { responder, target }) => {
                self.record_ping_answer((target, responder), sender, now);
            }
            Datagram::Control(FailureDetectorMessage::Suspect { target }) => {
                self.detector.schedule_immediate_ping(target, now);
            }
            Datagram::Control(FailureDetectorMessage::GroupFull) | Datagram::KernelProbe => {}
        }
    }

    /// Runs one round of the gossip loop, and returns the time of the next.
    pub fn run_round(&mut self, now: Instant) -> Instant {
        self.agent_heartbeat_and_requests.main_loop_heartbeat += 1;
        if self
            .readiness
            .apply_agent_heartbeat_and_requests(self.agent_heartbeat_and_requests, now)
        {
            for peer in self.roster.peer_addresses() {
                self.detector.schedule_immediate_ping(peer, now);
            }
        }
        self.publish_local_state(now);
        if !self.hosts_that_answered_kernel_probe.is_empty() {
            self.detector.record_kernel_probe_answers(
                &std::mem::take(&mut self.hosts_that_answered_kernel_probe),
                now,
            );
        }
        if self
            .detector
            .next_probe_time()
            .is_some_and(|time| time <= now)
        {
            for probe in self.detector.poll_probes(now) {
                self.send_probe(probe);
            }
        }
        if self.detector.read_and_clear_status_changed() || self.roster.has_pending_members() {
            self.roster.update_live_peers(&self.detector);
            self.has_view_changed = true;
        }
        if self.readiness.is_discovering_peers() {
            self.round_schedule.schedule_fast_rounds();
        }
        if self.round_schedule.start_round_if_due(now).is_some() {
            self.gossip_round_count += 1;
            self.send_gossip(self.seeds[self.gossip_round_count % self.seeds.len()], true);
        }
        self.update_view(now);
        self.readiness.renew_arp_ndp_lease_if_ready(
            || self.arp_ndp_lease_ends_at = now + ANNOUNCE_LEASE,
            now,
        );
        let next = self
            .readiness
            .next_check_time(now)
            .min(self.round_schedule.next_round_time());
        self.detector
            .next_probe_time()
            .map_or(next, |probe| probe.min(next))
    }

    fn publish_local_state(&mut self, now: Instant) {
        let (overrides, id) = (
            self.readiness.compute_election_overrides(now),
            &self.roster.local_id,
        );
        if self.published_election_overrides.replace(overrides) == Some(overrides) {
            return;
        }
        let mut state = self.local_state.clone();
        overrides.apply_to(&mut state.vip_election_state);
        let published = self.replicated_member_states.get(id);
        if published.is_none_or(|(_, published)| **published != state) {
            let version = published.map_or(1, |(version, _)| version + 1);
            self.store_incarnation_state(&id.clone(), version, Arc::new(state), now);
            for peer in self.roster.live_peer_addresses() {
                self.send_gossip(peer, false);
            }
        }
    }

    fn store_incarnation_state(
        &mut self,
        id: &ChitchatId,
        version: u64,
        state: Arc<MemberState>,
        now: Instant,
    ) {
        Arc::make_mut(&mut self.replicated_member_states)
            .insert(id.clone(), (version, Arc::clone(&state)));
        if self
            .roster
            .record_agent_heartbeat_and_state(id, (version, version), || state, now)
            == RosterChange::Runs
        {
            self.detector
                .set_peers(&self.roster.peer_addresses().collect(), now);
            self.detector
                .schedule_immediate_ping(id.gossip_advertise_addr, now);
        }
        self.round_schedule.schedule_fast_rounds();
        self.has_view_changed = true;
    }

    fn record_ping_answer(
        &mut self,
        (peer, responder): (SocketAddr, PingResponder),
        delivered_by: SocketAddr,
        now: Instant,
    ) {
        self.detector.record_ping_answer(peer, now);
        if !self.roster.record_ping_answer(peer, responder, now) {
            self.send_gossip(delivered_by, true);
        }
    }

    fn update_view(&mut self, now: Instant) {
        let is_undecided = || self.roster.has_peers_of_unknown_liveness(&self.detector);
        let has_listened = self
            .readiness
            .finish_peer_discovery_if_due(is_undecided, now);
        if self.readiness.is_discovering_peers() {
            self.view.sequence += u64::from(std::mem::take(&mut self.view.converged));
            return;
        }
        if !(std::mem::take(&mut self.has_view_changed) || has_listened) {
            return;
        }
        let mut next = self
            .roster
            .build_view(&self.view, &self.detector, &BTreeMap::new(), |_| true);
        next.sequence = self.view.sequence;
        next.sequence += u64::from(has_listened || next != self.view);
        self.readiness
            .record_view(next.sequence, next.members.len() <= 1, now);
        let watches: BTreeMap<SocketAddr, PingReason> = self
            .roster
            .select_peers_to_ping_regularly(&next.members, &self.vip_owners_to_ping);
        self.detector.set_regularly_pinged_peers(&watches, now);
        self.view = next;
    }

    fn send_probe(&mut self, probe: ProbeOrFailureReport) {
        let others = |target| {
            self.roster
                .live_peer_addresses()
                .into_iter()
                .filter(move |peer| *peer != target)
        };
        match probe {
            ProbeOrFailureReport::Agent(peer) => {
                self.send_failure_detector_message(
                    peer,
                    FailureDetectorMessage::Ping { requester: None },
                );
            }
            ProbeOrFailureReport::Kernel(peer) => self.outbox.push((peer, Datagram::KernelProbe)),
            ProbeOrFailureReport::Indirect(target) => {
                for relay in others(target).take(2) {
                    self.send_failure_detector_message(
                        relay,
                        FailureDetectorMessage::PingRequest { target },
                    );
                }
            }
            ProbeOrFailureReport::Report(target) => {
                for peer in others(target) {
                    self.send_failure_detector_message(
                        peer,
                        FailureDetectorMessage::Suspect { target },
                    );
                }
            }
        }
    }

    fn send_failure_detector_message(&mut self, peer: SocketAddr, control: FailureDetectorMessage) {
        self.outbox.push((peer, Datagram::Control(control)));
    }

    fn send_gossip(&mut self, peer: SocketAddr, wants_reply: bool) {
        self.outbox.push((
            peer,
            Datagram::Gossip(Arc::clone(&self.replicated_member_states), wants_reply),
        ));
    }
}
