//! Decides when this node may announce VIPs: it has listened to gossip long enough, and its agent
//! keeps up with the membership. Only then is the announce lease renewed, which is the deadline until
//! which the kernel program answers ARP and NDP.

use std::time::Duration;

use lb_group::election::MemberElectionState;
use lb_model::timers::{
    AGENT_HANG_TIMEOUT, ANNOUNCE_LEASE, LEASE_RENEWAL_INTERVAL, MAX_PEER_DISCOVERY_PERIOD,
    PEER_DISCOVERY_POLL_INTERVAL, REJOIN_ACK_TIMEOUT, REJOIN_PEER_DISCOVERY_PERIOD,
    STARTUP_PEER_DISCOVERY_PERIOD,
};
use nix::time::{ClockId, clock_gettime};
use tokio::time::Instant;

/// The heartbeat and requests that the agent's main loop sends to the gossip thread.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct AgentHeartbeatAndRequests {
    /// The sequence number of the last membership view for which the agent has updated the set of
    /// VIPs that it announces.
    pub(super) acked_view_sequence: u64,
    /// A counter that increases with every iteration of the agent's main loop.
    pub(super) main_loop_heartbeat: u64,
    /// The number of times that the agent has asked the gossip thread to rediscover the peers.
    pub(super) peer_rediscovery_request_count: u64,
    /// Whether the gossip thread should shut down.
    pub(super) stop: bool,
}

/// Flags with which the gossip thread overrides this node's input to the VIP elections before gossiping it,
/// for example to get no VIPs while it is still discovering its peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ElectionOverrides {
    /// Whether peers must not hand VIPs to this node.
    pub(super) is_starting: bool,
    /// Whether to gossip an empty set of announced VIPs, so that peers do not wait for this node to
    /// release them. It is set while this node does not answer ARP and NDP: during peer discovery, and
    /// when the kernel program's permission to answer has expired.
    pub(super) hides_announced_vips: bool,
    pub(super) is_in_rejoin_hold_down: bool,
}

impl ElectionOverrides {
    pub(super) fn apply_to(self, state: &mut MemberElectionState) {
        state.starting |= self.is_starting;
        state.in_rejoin_hold_down |= self.is_in_rejoin_hold_down;
        if self.hides_announced_vips {
            state.announced_vips.clear();
        }
    }
}

/// Tracks whether this node may answer ARP and NDP for VIPs: it must have listened to gossip long
/// enough to know its peers, and the agent's main loop must be responsive.
pub(super) struct AnnounceReadiness {
    /// The start and the length of the current listening period, in which this node discovers its peers
    /// before it announces VIPs. The agent gets no new membership view during it.
    peer_discovery_period: Option<(Instant, Duration)>,
    agent_heartbeat_and_requests: AgentHeartbeatAndRequests,
    agent_heartbeat_at: Instant,
    /// The time of the gossip loop's last iteration, and the machine's total suspend time at that moment.
    /// They reveal whether the process or the machine has been suspended since.
    last_loop_time_and_suspend_time: (Instant, Duration),
    last_view_sequence: u64,
    /// The sequence number of the view that the agent must acknowledge before the lease is renewed: the first
    /// one after a peer discovery, or the last one of a hang. Until then, the BPF maps list VIPs that peers may
    /// have taken. `None` until the first view after a discovery is published.
    required_view_sequence: Option<u64>,
    /// The time since which the gossip thread has waited for the agent to acknowledge a membership view.
    /// Each acknowledgement resets it.
    view_ack_awaited_since: Instant,
    /// The sequence number and the time of the first view that contained peers after this node was
    /// alone.
    rejoin_view_sequence_and_time: (u64, Instant),
    is_only_member: bool,
    rejoin_hold_down: Duration,
    rejoin_hold_down_until: Instant,
    arp_ndp_lease_renewed_at: Option<Instant>,
}

impl AnnounceReadiness {
    pub(super) fn new(rejoin_hold_down: Duration, now: Instant) -> Self {
        Self {
            peer_discovery_period: Some((now, STARTUP_PEER_DISCOVERY_PERIOD)),
            agent_heartbeat_and_requests: AgentHeartbeatAndRequests::default(),
            agent_heartbeat_at: now,
            last_loop_time_and_suspend_time: (now, read_total_suspend_time()),
            last_view_sequence: 0,
            required_view_sequence: None,
            view_ack_awaited_since: now,
            rejoin_view_sequence_and_time: (0, now),
            is_only_member: true,
            rejoin_hold_down,
            rejoin_hold_down_until: now,
            arp_ndp_lease_renewed_at: None,
        }
    }

    /// Records the agent's heartbeat and its acknowledgement of views. Starts a rediscovery of the
    /// peers if the agent asks for one, or if this process was suspended for longer than the announce
    /// lease, because its view is then stale. Returns whether a rediscovery has started.
    pub(super) fn apply_agent_heartbeat_and_requests(
        &mut self,
        signals: AgentHeartbeatAndRequests,
        now: Instant,
    ) -> bool {
        let previous = std::mem::replace(&mut self.agent_heartbeat_and_requests, signals);
        if signals.main_loop_heartbeat != previous.main_loop_heartbeat {
            self.agent_heartbeat_at = now;
        }
        if signals.acked_view_sequence != previous.acked_view_sequence {
            self.view_ack_awaited_since = now;
        }
        let suspended = read_total_suspend_time();
        let (updated_at, suspended_before) =
            std::mem::replace(&mut self.last_loop_time_and_suspend_time, (now, suspended));
        let gap = now - updated_at + suspended.saturating_sub(suspended_before);
        if gap > ANNOUNCE_LEASE {
            let gap = gap.as_millis();
            tracing::warn!(
                "this process was suspended for {gap} ms; listening before answering for addresses"
            );
            self.restart_peer_discovery(now);
        } else if signals.peer_rediscovery_request_count != previous.peer_rediscovery_request_count
        {
            self.start_peer_discovery(REJOIN_PEER_DISCOVERY_PERIOD, now);
        } else {
            return false;
        }
        true
    }

    /// Makes this node discover its peers again, by listening to gossip for as long as at startup.
    pub(super) fn restart_peer_discovery(&mut self, now: Instant) {
        self.start_peer_discovery(STARTUP_PEER_DISCOVERY_PERIOD, now);
    }

    fn start_peer_discovery(&mut self, period: Duration, now: Instant) {
        self.peer_discovery_period = Some((now, period));
        self.required_view_sequence = None;
        self.is_only_member = true;
    }

    pub(super) const fn is_discovering_peers(&self) -> bool {
        self.peer_discovery_period.is_some()
    }

    /// Ends the period of listening for peers if its time is up, and returns whether it did. The period
    /// is extended while it is unknown whether some peer is live, because this node could otherwise
    /// take that peer's VIPs.
    pub(super) fn finish_peer_discovery_if_due(
        &mut self,
        has_peers_of_unknown_liveness: impl FnOnce() -> bool,
        now: Instant,
    ) -> bool {
        let finished = self.peer_discovery_period.take_if(|(started_at, period)| {
            let elapsed = now - *started_at;
            elapsed >= MAX_PEER_DISCOVERY_PERIOD
                || elapsed >= *period && !has_peers_of_unknown_liveness()
        });
        finished.is_some()
    }

    pub(super) const fn peer_rediscovery_request_count(&self) -> u64 {
        self.agent_heartbeat_and_requests
            .peer_rediscovery_request_count
    }

    /// Records the sequence number of the current membership view, which the agent must acknowledge.
    /// May be called repeatedly for the same view. If this node was alone and now has peers, starts the
    /// rejoin hold-down, in which it takes only VIPs that no other node can announce.
    pub(super) fn record_view(&mut self, sequence: u64, is_only_member: bool, now: Instant) {
        if std::mem::replace(&mut self.last_view_sequence, sequence)
            == self.agent_heartbeat_and_requests.acked_view_sequence
        {
            self.view_ack_awaited_since = now;
        }
        self.required_view_sequence.get_or_insert(sequence);
        if std::mem::replace(&mut self.is_only_member, is_only_member) && !is_only_member {
            self.rejoin_view_sequence_and_time = (sequence, now);
            self.rejoin_hold_down_until = now + self.rejoin_hold_down;
        }
    }

    pub(super) fn compute_election_overrides(&self, now: Instant) -> ElectionOverrides {
        let is_lease_expired = self
            .arp_ndp_lease_renewed_at
            .is_some_and(|time| now - time > ANNOUNCE_LEASE);
        let hides_announced_vips = self.is_discovering_peers() || is_lease_expired;
        ElectionOverrides {
            // An isolated node will start a listening period once it finds peers, because they went
            // on without it.
            is_starting: hides_announced_vips || self.is_only_member || self.has_just_rejoined(now),
            hides_announced_vips,
            is_in_rejoin_hold_down: now < self.rejoin_hold_down_until,
        }
    }

    /// Checks whether this node has just found peers after being alone, and the agent has not
    /// acknowledged that view yet. The agent may then still request a rediscovery of the peers.
    fn has_just_rejoined(&self, now: Instant) -> bool {
        let (sequence, since) = self.rejoin_view_sequence_and_time;
        self.agent_heartbeat_and_requests.acked_view_sequence < sequence
            && now - since < REJOIN_ACK_TIMEOUT
    }

    /// Calls `renew_lease`, which extends the time for which the kernel program answers ARP and NDP. Does
    /// so only if this node has discovered its peers, the agent has acknowledged the membership view in
    /// time, and the agent's main loop is making progress.
    pub(super) fn renew_arp_ndp_lease_if_ready(
        &mut self,
        renew_lease: impl FnOnce(),
        now: Instant,
    ) {
        let Some(required) = &mut self.required_view_sequence else {
            return;
        };
        let acknowledged = self.agent_heartbeat_and_requests.acked_view_sequence;
        let is_view_overdue = acknowledged != self.last_view_sequence
            && now - self.view_ack_awaited_since >= AGENT_HANG_TIMEOUT;
        if is_view_overdue || now - self.agent_heartbeat_at >= AGENT_HANG_TIMEOUT {
            *required = self.last_view_sequence;
        } else if acknowledged >= *required {
            renew_lease();
            self.arp_ndp_lease_renewed_at = Some(now);
        }
    }

    /// Returns the latest time at which the gossip loop must run again.
    pub(super) fn next_check_time(&self, now: Instant) -> Instant {
        match self.is_discovering_peers() || self.has_just_rejoined(now) {
            true => now + PEER_DISCOVERY_POLL_INTERVAL,
            false => now + LEASE_RENEWAL_INTERVAL,
        }
    }
}

/// Returns the time for which the machine has been suspended since it booted.
fn read_total_suspend_time() -> Duration {
    let read_clock = |clock| clock_gettime(clock).map_or(Duration::ZERO, Duration::from);
    read_clock(ClockId::CLOCK_BOOTTIME).saturating_sub(read_clock(ClockId::CLOCK_MONOTONIC))
}
