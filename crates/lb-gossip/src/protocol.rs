//! Runs the gossip protocol for this node. Connects the UDP socket, the replicated member states and the
//! failure detector: handles the messages of peers, and sends probes and gossip when they are due.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::SocketAddr,
    sync::Arc,
};

use chitchat::ChitchatId;
use lb_group::member::{Member, MemberState, MembershipView};
use lb_linux::announce::HostProber;
use lb_model::timers::{MAX_ANSWER_AGE, SEED_RETRY_INTERVAL};
use rand::seq::IteratorRandom;
use tokio::{sync::mpsc, time::Instant};

use super::{
    detector::{FailureDetector, PeerStatus, ProbeOrFailureReport},
    options::{LiveSettings, MAX_MEMBERS, MembershipError, Options},
    pace::GossipRoundSchedule,
    replica::{self, ChitchatInstance},
    roster::{Roster, RosterChange},
    socket::{self, AuthenticatedMessage, BoundSockets, GossipCounters, GossipSocket, Queue},
    wire::{FailureDetectorMessage, Message, PingResponder},
};

/// Maximum length of the payload of a [`PeerMessage`], which then fits into the minimum IPv6 MTU.
pub const MAX_PEER_PAYLOAD_LEN: usize = 1100;
/// Maximum number of answers to pings that are handled before timers are checked again. Each member may have sent two.
const MAX_ANSWERS_PER_BATCH: usize = 2 * MAX_MEMBERS;
/// Maximum number of other datagrams that are handled before the answers and the timers are checked again. It is below
/// the size of the anti-replay window, which must still reach back to a queued answer.
const MAX_DATAGRAMS_PER_BATCH: usize = 64;
/// Number of members that are asked to ping a peer that does not answer.
const INDIRECT_PINGS: usize = 2;
/// Number of random peers with which this node gossips immediately after its own state has changed.
const LOCAL_CHANGE_FANOUT: usize = 8;
/// Number of seed addresses that the whole group contacts in one attempt. Each member contacts its
/// share of this number.
const SEEDS_PER_ATTEMPT: usize = 64;

/// A datagram from or to the agent of another node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerMessage {
    /// The name of the node that has sent the message, or that is to receive it.
    pub peer: String,
    /// The content, of at most [`MAX_PEER_PAYLOAD_LEN`] bytes.
    pub payload: Vec<u8>,
}

/// A bound gossip socket, and this node's chitchat ID (name, generation and address) for that socket's
/// address.
pub(super) struct BoundSocketAndMemberId {
    socket: BoundSockets,
    id: ChitchatId,
}

/// The state of this node's gossip protocol: the socket, the replicated member states and the failure
/// detector.
pub(super) struct Protocol {
    socket: GossipSocket,
    chitchat_instance: ChitchatInstance,
    roster: Roster,
    detector: FailureDetector,
    host_prober: HostProber,
    round_schedule: GossipRoundSchedule,
    settings: LiveSettings,
    max_members: usize,
    /// The live members, including this node. They are kept up to date even while the agent gets no
    /// membership views.
    members: BTreeMap<String, Member>,
    messages_from_peers: mpsc::Sender<PeerMessage>,
    seeds_contacted_at: Option<Instant>,
    /// Whether the last read of a socket stopped at the end of its batch, so that more
    /// datagrams may be queued.
    has_queued_datagrams: bool,
    has_unread_chitchat_changes: bool,
    has_view_changed: bool,
}

impl BoundSocketAndMemberId {
    /// Binds the gossip socket to `address`, and creates this node's member ID with a new generation
    /// number, which tells peers that the member has restarted.
    pub(super) fn bind_address(
        options: &Options,
        address: SocketAddr,
    ) -> Result<Self, MembershipError> {
        let socket =
            socket::bind_udp_sockets(address).map_err(|error| MembershipError::Socket {
                address,
                reason: error.to_string(),
            })?;
        let generation = replica::advance_generation(&options.state_dir);
        let id = ChitchatId::new(options.node_name.clone(), generation, address);
        Ok(Self { socket, id })
    }
}

impl Protocol {
    pub(super) async fn start_with_identity(
        BoundSocketAndMemberId { socket, id }: BoundSocketAndMemberId,
        options: &Options,
        settings: LiveSettings,
        counters: Arc<GossipCounters>,
        messages_from_peers: mpsc::Sender<PeerMessage>,
    ) -> Result<Self, MembershipError> {
        let now = Instant::now();
        let replica = ChitchatInstance::start_chitchat(id.clone())
            .await
            .map_err(io::Error::other)?;
        let mut protocol = Self {
            socket: GossipSocket::new(
                socket,
                id.gossip_advertise_addr,
                settings.keys.clone(),
                counters,
            )?,
            chitchat_instance: replica,
            roster: Roster::new(id),
            detector: FailureDetector::new(options.heartbeat_interval, now),
            host_prober: HostProber::default(),
            round_schedule: GossipRoundSchedule::new(now),
            settings: settings.clone(),
            max_members: options.max_members,
            members: BTreeMap::new(),
            messages_from_peers,
            seeds_contacted_at: None,
            has_queued_datagrams: false,
            has_unread_chitchat_changes: true,
            has_view_changed: true,
        };
        protocol.apply_settings(settings, now);
        Ok(protocol)
    }

    pub(super) const fn local_address(&self) -> SocketAddr {
        self.roster.local_id.gossip_advertise_addr
    }

    pub(super) fn apply_settings(&mut self, settings: LiveSettings, now: Instant) {
        if !settings.seeds.is_subset(&self.settings.seeds) {
            self.seeds_contacted_at = None;
        }
        self.socket.keys = settings.keys.clone();
        self.host_prober.set_subnets(&settings.local_subnets);
        self.settings = settings;
        self.update_probed_peers(now);
        self.update_members(now);
    }

    /// Waits until a datagram arrives or chitchat has gossip to send. In the second case, sends that
    /// gossip. Cancel safe.
    pub(super) async fn wait_for_activity(&mut self) -> Result<(), MembershipError> {
        tokio::select! {
            outgoing = self.chitchat_instance.outgoing.recv() => {
                let (peer, gossip) = outgoing.ok_or(MembershipError::Ended)?;
                self.socket.send_message(peer, &Message::Gossip(gossip));
                self.send_queued_gossip();
            }
            ready = self.socket.wait_for_datagram() => ready?,
            ready = self.socket.wait_for_answer(), if self.detector.awaits_news_from_an_answer() => ready?,
        }
        Ok(())
    }

    fn send_queued_gossip(&mut self) {
        while let Ok((peer, gossip)) = self.chitchat_instance.outgoing.try_recv() {
            self.socket.send_message(peer, &Message::Gossip(gossip));
        }
    }

    /// Returns the time at which [`Self::handle_datagrams_and_timers`] must run again.
    pub(super) fn next_deadline(&self, now: Instant) -> Instant {
        let round = self.round_schedule.next_round_time();
        let probe = self.detector.next_probe_time();
        match self.has_queued_datagrams {
            true => now,
            false => probe.map_or(round, |probe| probe.min(round)),
        }
    }

    /// Handles the queued datagrams, then sends the probes and the gossip that are due.
    pub(super) async fn handle_datagrams_and_timers(
        &mut self,
        is_discovering_peers: bool,
    ) -> Result<(), MembershipError> {
        // The time is taken first, so that every answer that has arrived by then is counted.
        let now = Instant::now();
        let has_more_answers = self
            .receive_batch(Queue::Answers, MAX_ANSWERS_PER_BATCH, now)
            .await?;
        let has_more_datagrams = self
            .receive_batch(Queue::Main, MAX_DATAGRAMS_PER_BATCH, now)
            .await?;
        self.has_queued_datagrams = has_more_answers || has_more_datagrams;
        self.import_chitchat_state(now).await;
        if self.detector.is_probe_timeout_due(now) {
            let responders = self.host_prober.drain_hosts_that_replied();
            self.detector.record_kernel_probe_answers(&responders, now);
        }
        for probe in self.detector.poll_probes(now) {
            self.send_probe(probe);
        }
        let has_status_changed = self.detector.read_and_clear_status_changed();
        let has_new_members = (has_status_changed || self.roster.has_pending_members())
            && self.roster.update_live_peers(&self.detector);
        if has_status_changed || has_new_members {
            self.update_members(now);
        }
        if let Some(fanout) = self.round_schedule.start_round_if_due(now) {
            self.gossip_with_random_peers(fanout);
            for peer in self
                .roster
                .find_stale_peers(self.round_schedule.max_heartbeat_age(), now)
            {
                self.detector.schedule_immediate_ping(peer, now);
            }
        }
        self.contact_seeds_if_due(is_discovering_peers, now);
        Ok(())
    }

    /// Handles up to `limit` datagrams of `queue`, and returns whether more may be left.
    async fn receive_batch(
        &mut self,
        queue: Queue,
        limit: usize,
        now: Instant,
    ) -> Result<bool, MembershipError> {
        for _ in 0..limit {
            match self.socket.receive_message(queue) {
                Ok(Some(received)) => self.handle_message(received, now).await?,
                Ok(None) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
                // An error of a UDP socket refers to an earlier datagram, or to a lack of memory.
                Err(error) => tracing::debug!(%error, "receiving gossip"),
            }
        }
        Ok(true)
    }

    async fn handle_message(
        &mut self,
        AuthenticatedMessage {
            sender,
            message,
            echo_age,
        }: AuthenticatedMessage,
        now: Instant,
    ) -> Result<(), MembershipError> {
        self.detector.record_datagram(sender, now);
        match message {
            Message::Gossip(_) if self.is_unknown_sender_and_group_full(sender) => {
                self.socket
                    .send_failure_detector_message(sender, FailureDetectorMessage::GroupFull);
            }
            Message::Gossip(gossip) => {
                self.chitchat_instance.process_message(sender, gossip).await;
                self.send_queued_gossip();
                self.has_unread_chitchat_changes = true;
            }
            Message::Challenge => {
                if !self.socket.resend_last_failure_detector_message(sender) {
                    self.chitchat_instance.start_exchange(sender);
                }
            }
            Message::Control(control) => {
                if control == (FailureDetectorMessage::Ping { requester: None }) {
                    self.detector.record_ping_from_peer(sender, echo_age, now);
                }
                if echo_age < MAX_ANSWER_AGE
                    || !matches!(
                        control,
                        FailureDetectorMessage::Ack { .. }
                            | FailureDetectorMessage::RelayedAck { .. }
                    )
                {
                    self.handle_failure_detector_message(sender, control, now)?;
                }
            }
            // The socket passes on only whole messages.
            Message::Segment(_) => {}
            Message::Payload(payload) => {
                let mut members = self.members.iter();
                if let Some((name, _)) = members.find(|(_, member)| member.address == sender)
                    && let Ok(slot) = self.messages_from_peers.try_reserve()
                {
                    let peer = name.clone();
                    slot.send(PeerMessage { peer, payload });
                }
            }
        }
        Ok(())
    }

    fn handle_failure_detector_message(
        &mut self,
        sender: SocketAddr,
        control: FailureDetectorMessage,
        now: Instant,
    ) -> Result<(), MembershipError> {
        match control {
            FailureDetectorMessage::Ping { requester } => {
                if let Some(responder) = self.roster.local_identity_for_ping_answer() {
                    self.socket.send_failure_detector_message(
                        sender,
                        FailureDetectorMessage::Ack {
                            responder,
                            requester,
                        },
                    );
                }
            }
            FailureDetectorMessage::Ack {
                responder,
                requester,
            } => {
                if let Some(requester) = requester {
                    let target = sender;
                    self.socket.send_failure_detector_message(
                        requester,
                        FailureDetectorMessage::RelayedAck { responder, target },
                    );
                }
                self.record_ping_answer(sender, responder, sender, now);
            }
            FailureDetectorMessage::PingRequest { target } => {
                self.socket.send_failure_detector_message(
                    target,
                    FailureDetectorMessage::Ping {
                        requester: Some(sender),
                    },
                );
            }
            FailureDetectorMessage::RelayedAck { responder, target } => {
                self.record_ping_answer(target, responder, sender, now);
            }
            FailureDetectorMessage::Suspect { target } => {
                self.detector.schedule_immediate_ping(target, now);
            }
            FailureDetectorMessage::GroupFull if self.members.len() <= 1 => {
                return Err(MembershipError::GroupFull { refused_by: sender });
            }
            FailureDetectorMessage::GroupFull => {}
        }
        Ok(())
    }

    /// Records that the agent at `peer` has answered a ping. If the answer names a newer state version
    /// than this node has, starts a gossip exchange with `delivered_by`, which is the peer itself or
    /// the member that relayed the answer.
    fn record_ping_answer(
        &mut self,
        peer: SocketAddr,
        responder: PingResponder,
        delivered_by: SocketAddr,
        now: Instant,
    ) {
        if self.detector.peer_status(peer) != PeerStatus::Live {
            self.host_prober.forget_mac_address(peer.ip());
        }
        self.detector.record_ping_answer(peer, now);
        if !self.roster.record_ping_answer(peer, responder, now) {
            self.chitchat_instance.start_exchange(delivered_by);
            self.round_schedule.schedule_fast_rounds();
        }
    }

    /// Returns whether the gossip group has reached its maximum size and `sender` is not a known peer.
    /// The caller then ignores the sender's gossip, which would otherwise add the sender to every
    /// member's gossip digest.
    fn is_unknown_sender_and_group_full(&self, sender: SocketAddr) -> bool {
        self.members.len() >= self.max_members && !self.roster.has_agent_at(sender)
    }

    async fn import_chitchat_state(&mut self, now: Instant) {
        if !std::mem::take(&mut self.has_unread_chitchat_changes) {
            return;
        }
        let roster = &mut self.roster;
        let change = self
            .chitchat_instance
            .with_state(|chitchat| roster.import_chitchat_state(chitchat, now))
            .await;
        if change == RosterChange::Runs {
            self.update_probed_peers(now);
            // An agent can restart before any node has missed it.
            for address in std::mem::take(&mut self.roster.addresses_of_newly_started_agents) {
                self.detector.schedule_immediate_ping(address, now);
            }
        }
        if change != RosterChange::None {
            self.round_schedule.schedule_fast_rounds();
            self.update_members(now);
        }
    }

    fn update_probed_peers(&mut self, now: Instant) {
        let known_peers = self.settings.known_peers.values().copied();
        let mut addresses: BTreeSet<_> = self.roster.peer_addresses().chain(known_peers).collect();
        addresses.remove(&self.local_address());
        self.detector.set_peers(&addresses, now);
        for address in addresses {
            if let Err(error) = self.host_prober.open_probe_socket_if_on_link(address.ip()) {
                tracing::debug!(%address, %error, "cannot open a socket to probe the peer's kernel");
            }
        }
    }

    /// Rebuilds the list of live members. Then updates the interval of the gossip rounds and the
    /// set of regularly pinged peers to match it.
    fn update_members(&mut self, now: Instant) {
        self.has_view_changed = true;
        self.members = self.roster.list_live_members();
        self.round_schedule.member_count = self.members.len();
        let watches = self
            .roster
            .select_peers_to_ping_regularly(&self.members, &self.settings.vip_owners_to_ping);
        self.detector.set_regularly_pinged_peers(&watches, now);
    }

    fn send_probe(&mut self, probe: ProbeOrFailureReport) {
        let local_address = self.local_address();
        let members = self.members.values().map(|member| member.address);
        let others = |target| members.filter(move |peer| ![target, local_address].contains(peer));
        match probe {
            // A peer at whose address no agent is known is contacted as a seed.
            ProbeOrFailureReport::Agent(peer) | ProbeOrFailureReport::Indirect(peer)
                if !self.roster.has_agent_at(peer) => {}
            ProbeOrFailureReport::Agent(peer) => self.socket.send_failure_detector_message(
                peer,
                FailureDetectorMessage::Ping { requester: None },
            ),
            ProbeOrFailureReport::Indirect(target) => {
                for relay in others(target).sample(&mut rand::rng(), INDIRECT_PINGS) {
                    self.socket.send_failure_detector_message(
                        relay,
                        FailureDetectorMessage::PingRequest { target },
                    );
                }
            }
            ProbeOrFailureReport::Kernel(peer) => {
                let macs = self.roster.find_mac_addresses(peer);
                if let Err(error) = self.host_prober.send_probe(peer.ip(), macs) {
                    tracing::debug!(%peer, %error, "cannot probe the peer's kernel");
                }
            }
            ProbeOrFailureReport::Report(target) => {
                for peer in others(target) {
                    self.socket.send_failure_detector_message(
                        peer,
                        FailureDetectorMessage::Suspect { target },
                    );
                }
            }
        }
    }

    fn gossip_with_random_peers(&self, count: usize) {
        let peers = self.roster.live_peer_addresses().into_iter();
        for peer in peers.sample(&mut rand::rng(), count) {
            self.chitchat_instance.start_exchange(peer);
        }
    }

    /// Starts gossip exchanges with a random sample of the seed addresses at which no member is known
    /// yet, if the retry interval has passed.
    fn contact_seeds_if_due(&mut self, is_discovering_peers: bool, now: Instant) {
        let interval = match is_discovering_peers || self.members.len() <= 1 {
            true => SEED_RETRY_INTERVAL,
            false => self.round_schedule.slow_interval(),
        };
        if self
            .seeds_contacted_at
            .is_some_and(|time| now - time < interval)
        {
            return;
        }
        self.seeds_contacted_at = Some(now);
        let pinged = self
            .roster
            .peer_addresses()
            .chain([self.local_address()])
            .collect();
        let count = SEEDS_PER_ATTEMPT.div_ceil(self.members.len().max(1));
        for &seed in self
            .settings
            .seeds
            .difference(&pinged)
            .sample(&mut rand::rng(), count)
        {
            self.chitchat_instance.start_exchange(seed);
        }
    }

    /// Writes this node's state to chitchat. If it has changed, gossips with several peers at once.
    pub(super) async fn publish_local_state(&mut self, state: &MemberState) {
        let write = |chitchat: &mut chitchat::Chitchat| {
            replica::write_member_state(state, chitchat.self_node_state())
        };
        if self.chitchat_instance.with_state(write).await {
            self.has_unread_chitchat_changes = true;
            self.import_chitchat_state(Instant::now()).await;
            self.gossip_with_random_peers(LOCAL_CHANGE_FANOUT);
        }
    }

    /// Sends a message from this agent to another node's agent. Drops it if that node is not a live
    /// member.
    pub(super) fn send_peer_message(&mut self, PeerMessage { peer, payload }: PeerMessage) {
        if let Some(member) = self.members.get(&peer) {
            self.socket
                .send_message(member.address, &Message::Payload(payload));
        }
    }

    /// Schedules an immediate ping of every peer, because their recorded liveness may be out of date.
    pub(super) fn ping_all_peers(&mut self, now: Instant) {
        for peer in self.roster.peer_addresses() {
            self.detector.schedule_immediate_ping(peer, now);
        }
    }

    pub(super) fn has_peers_of_unknown_liveness(&self) -> bool {
        self.roster.has_peers_of_unknown_liveness(&self.detector)
    }

    /// Returns whether the membership view may have changed since the last call.
    pub(super) fn read_and_clear_view_changed(&mut self) -> bool {
        std::mem::take(&mut self.has_view_changed)
    }

    pub(super) fn build_view(&self, previous: &MembershipView) -> MembershipView {
        let is_kernel_probe_reliable = |address: SocketAddr| {
            self.host_prober.is_on_link(address.ip())
                || self.detector.has_kernel_ever_answered(address)
        };
        let known_peers = &self.settings.known_peers;
        self.roster.build_view(
            previous,
            &self.detector,
            known_peers,
            is_kernel_probe_reliable,
        )
    }
}
