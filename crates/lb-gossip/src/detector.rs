//! The failure detector. It decides from direct evidence whether each peer's agent runs, and if not,
//! whether the peer's kernel is still up. It does no I/O.
//!
//! While all is well, a node pings only the owners of the VIPs that it would take over, and its
//! neighbour in a ring of all members, so the cost does not grow with the group. After a missed
//! answer it also asks other members to ping the peer, as SWIM does, and probes the peer's kernel.
//! After three it reports the peer to all members, each of which then checks for itself.
//!
//! Silence is the sum of the waits for unanswered probes, not the time since the last answer. A
//! delay of this node's own thread therefore never counts against a peer.
//!
//! A kernel answers ARP without an agent and behind any firewall, which tells a late agent from a
//! dead node. It is asked only on suspicion, because switches with ARP inspection shut down a port
//! at about 15 ARP packets a second.
//!
//! chitchat cannot supply liveness. It relays heartbeats in a digest of all members, which would
//! need 20 rounds a second, at a cost that grows with the group.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use lb_model::timers::{
    AGENT_TIMEOUT, MISSED_HEARTBEATS, NODE_TIMEOUT, PEER_PROBE_RETRY_INTERVAL, SLOW_PING_INTERVAL,
};
use tokio::time::Instant;

/// Number of times that the report of an unresponsive peer is sent to all members, because a member may
/// miss one.
const SUSPECT_REPORT_COUNT: u8 = 3;
/// Maximum number of unresponsive peers that can each be probed every [`SLOW_PING_INTERVAL`]. If more peers
/// are unresponsive, the interval grows, so that the total probe rate does not.
const MAX_UNRESPONSIVE_PEERS_AT_FULL_PROBE_RATE: usize = 4;
/// The ratio of direct pings to costly probes of an unresponsive peer. Costly probes are the ARP, NDP or
/// ICMP probes of a peer that is down, and the pings that other members relay to a peer whose agent has
/// stopped. They are rarer because switches with ARP inspection shut down a port at about 15 requests a
/// second.
const PINGS_PER_COSTLY_PROBE: u32 = 5;

/// The fraction of a heartbeat interval by which a peer's ping may be late, before this node sends its own.
const HEARTBEAT_SLACK_DIVISOR: u32 = 10;

/// The liveness of a peer's agent and kernel, as this node's failure detector has determined it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PeerStatus {
    /// The peer is new: it has neither answered nor timed out yet.
    Unknown,
    /// The agent answers, directly or through another member.
    Live,
    /// The kernel answers, but the agent does not.
    Silent,
    /// Neither the peer's agent nor its kernel answers. Contains the time at which the peer was
    /// declared down.
    Down(Instant),
}

/// A probe or failure report that the failure detector asks its caller to send. Each variant holds the
/// gossip address of the peer in question.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProbeOrFailureReport {
    /// A ping to the peer's agent.
    Agent(SocketAddr),
    /// A request to other members to ping the peer.
    Indirect(SocketAddr),
    /// ARP, NDP or an ICMP echo request to the peer's kernel.
    Kernel(SocketAddr),
    /// A report to all members that the peer does not answer.
    Report(SocketAddr),
}

/// The reason for pinging a live peer regularly.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PingReason {
    /// The peer owns a VIP for which this node is next in the election.
    Owner,
    /// The peer is the next member after this node in name order, wrapping around at the end.
    RingNeighbour,
}

/// Decides from pings and kernel probes whether each peer is live, has lost its agent, or is down. Peers
/// are identified by their gossip addresses.
pub(super) struct FailureDetector {
    heartbeat_interval: Duration,
    peers: BTreeMap<SocketAddr, Peer>,
    last_datagram_at: Instant,
    has_status_changed: bool,
    /// Whether no peer has answered a ping since a live one went down.
    pub(super) has_no_answer_since_failure: bool,
}

struct Peer {
    status: PeerStatus,
    ping_reason: Option<PingReason>,
    agent_probes: UnansweredProbes,
    kernel_probes: UnansweredProbes,
    has_kernel_ever_answered: bool,
    failure_reports_left_to_send: u8,
}

/// The schedule and the count of unanswered probes for one target: either a peer's agent or its kernel. It
/// is reset when that target answers.
#[derive(Default)]
struct UnansweredProbes {
    next_probe_at: Option<Instant>,
    /// The send time and the timeout of the probe that awaits an answer.
    pending_probe_send_time_and_timeout: Option<(Instant, Duration)>,
    time_without_answer: Duration,
    missed_probe_count: u32,
    /// Whether the next or the pending probe is only a regular one of a target that has answered the last.
    is_routine: bool,
}

// === impl FailureDetector ===

impl FailureDetector {
    pub(super) fn new(heartbeat_interval: Duration, now: Instant) -> Self {
        Self {
            heartbeat_interval,
            peers: BTreeMap::new(),
            last_datagram_at: now,
            has_status_changed: false,
            has_no_answer_since_failure: false,
        }
    }

    /// Replaces the set of peers. New ones are probed at once.
    pub(super) fn set_peers(&mut self, addresses: &BTreeSet<SocketAddr>, now: Instant) {
        self.peers.retain(|address, _| addresses.contains(address));
        for &address in addresses {
            self.peers.entry(address).or_insert_with(|| Peer {
                status: PeerStatus::Unknown,
                ping_reason: None,
                agent_probes: UnansweredProbes {
                    next_probe_at: Some(now),
                    ..UnansweredProbes::default()
                },
                kernel_probes: UnansweredProbes::default(),
                has_kernel_ever_answered: false,
                failure_reports_left_to_send: 0,
            });
        }
    }

    /// Replaces the set of peers that are pinged regularly.
    pub(super) fn set_regularly_pinged_peers(
        &mut self,
        watches: &BTreeMap<SocketAddr, PingReason>,
        now: Instant,
    ) {
        for (address, peer) in &mut self.peers {
            let watch = watches.get(address).copied();
            if std::mem::replace(&mut peer.ping_reason, watch) != watch && watch.is_some() {
                peer.agent_probes.start_probing(now);
            }
        }
    }

    pub(super) fn peer_status(&self, address: SocketAddr) -> PeerStatus {
        let peer = self.peers.get(&address);
        peer.map_or(PeerStatus::Unknown, |peer| peer.status)
    }

    /// Returns whether the peer's kernel is known to answer probes while it is up.
    pub(super) fn has_kernel_ever_answered(&self, address: SocketAddr) -> bool {
        let peer = self.peers.get(&address);
        peer.is_some_and(|peer| peer.has_kernel_ever_answered)
    }

    /// Returns whether the status of a peer has changed since the last call.
    pub(super) fn read_and_clear_status_changed(&mut self) -> bool {
        std::mem::take(&mut self.has_status_changed)
    }

    /// Schedules an immediate ping of a peer that may have failed, unless a ping already awaits its
    /// answer.
    pub(super) fn schedule_immediate_ping(&mut self, address: SocketAddr, now: Instant) {
        if let Some(peer) = self.peers.get_mut(&address) {
            peer.agent_probes.start_probing(now);
        }
    }

    /// Records that an authenticated datagram has arrived from `sender`, and brings the next ping forward
    /// if the sender does not count as live. The datagram itself does not prove liveness, because its
    /// sender may be unable to receive.
    pub(super) fn record_datagram(&mut self, sender: SocketAddr, now: Instant) {
        self.last_datagram_at = now;
        if let Some(peer) = self.peers.get_mut(&sender)
            && peer.status != PeerStatus::Live
            && let Some((sent_at, _)) = peer.agent_probes.pending_probe_send_time_and_timeout
        {
            let earliest = now.max(sent_at + PEER_PROBE_RETRY_INTERVAL);
            peer.agent_probes.next_probe_at = peer.agent_probes.next_probe_at.min(Some(earliest));
        }
    }

    /// Lets a ping from a regularly pinged peer stand in for this node's next one, so that two nodes who watch each other
    /// need only one exchange. The ping must echo a datagram of the last interval, which proves both directions.
    pub(super) fn record_ping_from_peer(
        &mut self,
        sender: SocketAddr,
        echo_age: Duration,
        now: Instant,
    ) {
        let slack = self.heartbeat_interval / HEARTBEAT_SLACK_DIVISOR;
        let next_ping_due_in = self.heartbeat_interval + slack;
        let Some(peer) = self.peers.get_mut(&sender) else {
            return;
        };
        let (wait, silence) = match peer.ping_reason {
            Some(PingReason::Owner) => (next_ping_due_in, slack),
            // On average, a neighbour's failure comes half an interval before the next ping.
            Some(PingReason::RingNeighbour) => (SLOW_PING_INTERVAL / 2, Duration::ZERO),
            None => return,
        };
        let pings = &mut peer.agent_probes;
        if peer.status == PeerStatus::Live
            && pings.pending_probe_send_time_and_timeout.is_none()
            && !pings.is_due(now)
            && echo_age <= next_ping_due_in
            && wait >= next_ping_due_in
        {
            (pings.next_probe_at, pings.time_without_answer) = (Some(now + wait), silence);
            pings.is_routine = false;
        }
    }

    /// Notes that the peer's agent has answered a recent ping.
    pub(super) fn record_ping_answer(&mut self, address: SocketAddr, now: Instant) {
        let Some(peer) = self.peers.get_mut(&address) else {
            return;
        };
        self.has_status_changed |= std::mem::take(&mut self.has_no_answer_since_failure)
            || peer.status != PeerStatus::Live;
        (peer.status, peer.failure_reports_left_to_send) = (PeerStatus::Live, 0);
        let pinged_at = peer
            .agent_probes
            .pending_probe_send_time_and_timeout
            .map_or(now, |(sent_at, _)| sent_at);
        let next_probe_at = match (
            peer.ping_reason,
            peer.agent_probes.pending_probe_send_time_and_timeout,
        ) {
            (None, _) => None,
            (Some(_), None) => peer.agent_probes.next_probe_at,
            (Some(PingReason::Owner), _) => Some(pinged_at + self.heartbeat_interval),
            (Some(PingReason::RingNeighbour), _) => Some(pinged_at + SLOW_PING_INTERVAL),
        };
        peer.agent_probes = UnansweredProbes {
            next_probe_at,
            is_routine: next_probe_at.is_some(),
            ..UnansweredProbes::default()
        };
        peer.kernel_probes = UnansweredProbes::default();
    }

    /// Records that the kernels of `hosts` have answered an ARP, NDP or ICMP echo probe.
    pub(super) fn record_kernel_probe_answers(&mut self, hosts: &BTreeSet<IpAddr>, now: Instant) {
        let recheck_at = now + self.unresponsive_peer_probe_interval();
        for (address, peer) in &mut self.peers {
            if !hosts.contains(&address.ip())
                || peer
                    .kernel_probes
                    .pending_probe_send_time_and_timeout
                    .is_none()
            {
                continue;
            }
            // After an outage of the network, give the agent time to answer as well.
            if matches!(peer.status, PeerStatus::Down(_))
                && peer.kernel_probes.missed_probe_count > 0
            {
                peer.agent_probes.time_without_answer = Duration::ZERO;
            }
            peer.has_kernel_ever_answered = true;
            peer.kernel_probes = UnansweredProbes {
                next_probe_at: Some(recheck_at),
                ..UnansweredProbes::default()
            };
        }
    }

    /// Returns whether the answer to some ping should be read as soon as it arrives. Any other only confirms what is known,
    /// and may wait until its ping times out.
    pub(super) fn awaits_news_from_an_answer(&self) -> bool {
        let mut pings = self.peers.values().map(|peer| &peer.agent_probes);
        pings.any(|ping| !ping.is_routine && ping.pending_probe_send_time_and_timeout.is_some())
    }

    /// Returns the earliest time at which a ping or a kernel probe of any peer is due.
    pub(super) fn next_probe_time(&self) -> Option<Instant> {
        let peers = self.peers.values();
        let times = peers.flat_map(|peer| {
            [
                peer.agent_probes.next_probe_at,
                peer.kernel_probes.next_probe_at,
            ]
        });
        times.flatten().min()
    }

    /// Returns whether a probe of some peer's kernel is due, or a ping has timed out. If so, the caller
    /// must record the kernel probe answers that have arrived before it calls [`Self::poll_probes`],
    /// which would otherwise count those probes as unanswered.
    pub(super) fn is_probe_timeout_due(&self, now: Instant) -> bool {
        self.peers.values().any(|peer| {
            peer.kernel_probes.is_due(now)
                || peer.agent_probes.is_due(now)
                    && peer
                        .agent_probes
                        .pending_probe_send_time_and_timeout
                        .is_some()
        })
    }

    /// Counts the probes that have timed out, updates each peer's status, and returns the probes and
    /// failure reports to send. The caller must first have recorded all answers that have arrived.
    pub(super) fn poll_probes(&mut self, now: Instant) -> Vec<ProbeOrFailureReport> {
        self.align_routine_pings(now);
        let absent_interval = self.unresponsive_peer_probe_interval();
        let mut probes = Vec::new();
        let mut has_live_peer_gone_down = false;
        for (&address, peer) in &mut self.peers {
            let heartbeat_timeout = MISSED_HEARTBEATS * self.heartbeat_interval;
            let (retry_interval, node_timeout) = match peer.ping_reason {
                Some(PingReason::Owner) => (self.heartbeat_interval, heartbeat_timeout),
                _ => {
                    // A longer timeout must not cost more probes.
                    let stretch = heartbeat_timeout.div_duration_f64(NODE_TIMEOUT).max(1.0);
                    (
                        PEER_PROBE_RETRY_INTERVAL.mul_f64(stretch),
                        NODE_TIMEOUT.mul_f64(stretch),
                    )
                }
            };
            let was_live = peer.status == PeerStatus::Live;
            let is_ping_due = peer.agent_probes.count_miss_if_due(now);
            if peer.agent_probes.missed_probe_count > 0 {
                peer.kernel_probes.next_probe_at.get_or_insert(now);
            }
            let is_kernel_probe_due = peer.kernel_probes.count_miss_if_due(now);
            let status = peer.compute_status(node_timeout, retry_interval, now);
            self.has_status_changed |= std::mem::replace(&mut peer.status, status) != status;
            has_live_peer_gone_down |= was_live && matches!(status, PeerStatus::Down(_));
            let is_absent = matches!(status, PeerStatus::Silent | PeerStatus::Down(_));
            if is_ping_due {
                let misses = peer.agent_probes.missed_probe_count;
                let wait = if is_absent {
                    absent_interval
                } else if misses == 0 {
                    // The wait for the peer's own ping must not delay the takeover.
                    retry_interval.saturating_sub(peer.agent_probes.time_without_answer)
                } else {
                    retry_interval
                };
                peer.agent_probes.record_probe(now, wait);
                probes.push(ProbeOrFailureReport::Agent(address));
                if misses > 0 && (!is_absent || misses.is_multiple_of(PINGS_PER_COSTLY_PROBE)) {
                    probes.push(ProbeOrFailureReport::Indirect(address));
                }
                if was_live && peer.ping_reason.is_some() && misses == MISSED_HEARTBEATS {
                    peer.failure_reports_left_to_send = SUSPECT_REPORT_COUNT;
                }
                if peer.failure_reports_left_to_send > 0 {
                    peer.failure_reports_left_to_send -= 1;
                    probes.push(ProbeOrFailureReport::Report(address));
                }
            }
            if is_kernel_probe_due {
                let wait = match status {
                    PeerStatus::Down(_) => PINGS_PER_COSTLY_PROBE * absent_interval,
                    _ => retry_interval,
                };
                peer.kernel_probes.record_probe(now, wait);
                probes.push(ProbeOrFailureReport::Kernel(address));
            }
        }
        self.has_no_answer_since_failure |= has_live_peer_gone_down;
        // The nodes of a rack fail together, and then the nodes that watch them are among them.
        if has_live_peer_gone_down || self.is_isolated_from_all_peers(now) {
            for peer in self.peers.values_mut() {
                peer.agent_probes.start_probing(now);
            }
        }
        probes
    }

    /// Brings the routine pings of the next heartbeat interval forward if one is due, so that all share one wake-up from
    /// then on.
    fn align_routine_pings(&mut self, now: Instant) {
        let is_due = |peer: &Peer| peer.agent_probes.is_routine && peer.agent_probes.is_due(now);
        if !self.peers.values().any(is_due) {
            return;
        }
        // A ping that is due with the next heartbeat stays there.
        let slack = self.heartbeat_interval / HEARTBEAT_SLACK_DIVISOR;
        for pings in self.peers.values_mut().map(|peer| &mut peer.agent_probes) {
            if pings.is_routine
                && pings.pending_probe_send_time_and_timeout.is_none()
                && pings.is_due(now + self.heartbeat_interval - slack)
            {
                pings.next_probe_at = Some(now);
            }
        }
    }

    /// Returns whether this node seems to be isolated: a peer has missed several pings, and no datagram
    /// has arrived from any member for [`NODE_TIMEOUT`]. An isolated node gets no failure reports from
    /// others, so it must ping all peers itself.
    fn is_isolated_from_all_peers(&self, now: Instant) -> bool {
        let is_failing = |peer: &Peer| peer.agent_probes.missed_probe_count >= MISSED_HEARTBEATS;
        now - self.last_datagram_at >= NODE_TIMEOUT && self.peers.values().any(is_failing)
    }

    fn unresponsive_peer_probe_interval(&self) -> Duration {
        let peers = self.peers.values();
        let absent =
            peers.filter(|peer| matches!(peer.status, PeerStatus::Silent | PeerStatus::Down(_)));
        SLOW_PING_INTERVAL
            * absent
                .count()
                .div_ceil(MAX_UNRESPONSIVE_PEERS_AT_FULL_PROBE_RATE)
                .max(1) as u32
    }
}

// === impl Peer ===

impl Peer {
    /// Computes the peer's status from how long its agent and its kernel have not answered. The
    /// kernel's timeout is `retry_interval` shorter than `node_timeout`, because the kernel is first
    /// probed that much later than the agent.
    fn compute_status(
        &self,
        node_timeout: Duration,
        retry_interval: Duration,
        now: Instant,
    ) -> PeerStatus {
        let is_kernel_silent =
            self.kernel_probes.time_without_answer + retry_interval >= node_timeout;
        match self.status {
            PeerStatus::Down(_) if self.kernel_probes.missed_probe_count > 0 => self.status,
            PeerStatus::Live | PeerStatus::Unknown | PeerStatus::Silent
                if is_kernel_silent && self.agent_probes.time_without_answer >= node_timeout =>
            {
                PeerStatus::Down(now)
            }
            _ if self.agent_probes.time_without_answer >= AGENT_TIMEOUT.max(node_timeout) => {
                PeerStatus::Silent
            }
            unchanged => unchanged,
        }
    }
}

// === impl UnansweredProbes ===

impl UnansweredProbes {
    /// Schedules a probe for now, unless one awaits its answer.
    fn start_probing(&mut self, now: Instant) {
        self.is_routine = false;
        if self.pending_probe_send_time_and_timeout.is_none() {
            (self.next_probe_at, self.time_without_answer) = (Some(now), Duration::ZERO);
        }
    }

    fn is_due(&self, now: Instant) -> bool {
        self.next_probe_at.is_some_and(|time| time <= now)
    }

    /// Returns whether the next probe is due. If it is, and the previous probe is still unanswered,
    /// counts that probe as missed.
    fn count_miss_if_due(&mut self, now: Instant) -> bool {
        if self.is_due(now)
            && let Some((sent_at, wait)) = self.pending_probe_send_time_and_timeout.take()
        {
            self.time_without_answer += wait.min(now - sent_at);
            self.missed_probe_count = self.missed_probe_count.saturating_add(1);
            self.is_routine = false;
        }
        self.is_due(now)
    }

    fn record_probe(&mut self, now: Instant, wait: Duration) {
        self.pending_probe_send_time_and_timeout = Some((now, wait));
        self.next_probe_at = Some(now + wait);
    }
}

#[cfg(test)]
mod tests;
