//! Schedules the gossip rounds. They are frequent after a member's state has changed and rare
//! otherwise, as in the Trickle algorithm (RFC 6206). The slow interval grows with the number of
//! members, as the digest does, so that an idle node's traffic does not depend on the size of the
//! group.

use std::time::Duration;

use tokio::time::Instant;

/// Interval between gossip rounds just after a member's state has changed.
pub(super) const FAST_INTERVAL: Duration = Duration::from_millis(50);
/// Number of peers with which this node exchanges state in each of the fast gossip rounds that follow a
/// change. In other rounds it contacts one peer.
const FAST_FANOUT: usize = 3;
/// Number of gossip rounds that run at `FAST_INTERVAL` after a member's state has changed.
const FAST_ROUNDS: u8 = 3;
const MIN_SLOW_INTERVAL: Duration = Duration::from_secs(1);
const SLOW_INTERVAL_PER_MEMBER: Duration = Duration::from_millis(10);
/// Number of gossip rounds at the slow (idle) interval after which the heartbeat of every live member has
/// almost certainly been relayed to this node.
const SLOW_ROUNDS_PER_HEARTBEAT: u32 = 12;

/// The schedule of the gossip rounds.
pub(super) struct GossipRoundSchedule {
    last_round_at: Instant,
    fast_rounds_left: u8,
    pub(super) member_count: usize,
}

impl GossipRoundSchedule {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            last_round_at: now,
            fast_rounds_left: 0,
            member_count: 1,
        }
    }

    /// Schedules the next gossip rounds at `FAST_INTERVAL`, so that a change of a member's state spreads
    /// quickly.
    pub(super) fn schedule_fast_rounds(&mut self) {
        self.fast_rounds_left = FAST_ROUNDS;
    }

    pub(super) fn next_round_time(&self) -> Instant {
        self.last_round_at
            + if self.uses_fast_interval() {
                FAST_INTERVAL
            } else {
                self.slow_interval()
            }
    }

    /// Starts a round if one is due, and returns the number of peers to gossip with.
    pub(super) fn start_round_if_due(&mut self, now: Instant) -> Option<usize> {
        if now < self.next_round_time() {
            return None;
        }
        let fanout = if self.uses_fast_interval() {
            FAST_FANOUT
        } else {
            1
        };
        self.last_round_at = now;
        self.fast_rounds_left = self.fast_rounds_left.saturating_sub(1);
        Some(fanout)
    }

    /// Returns the time after which a member whose heartbeat has not advanced should be pinged.
    pub(super) fn max_heartbeat_age(&self) -> Duration {
        SLOW_ROUNDS_PER_HEARTBEAT * self.slow_interval()
    }

    pub(super) fn slow_interval(&self) -> Duration {
        MIN_SLOW_INTERVAL.max(SLOW_INTERVAL_PER_MEMBER * self.member_count as u32)
    }

    fn uses_fast_interval(&self) -> bool {
        self.fast_rounds_left > 0
    }
}
