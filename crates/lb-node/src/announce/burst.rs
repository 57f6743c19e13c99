//! The schedule for announcing a newly claimed address: immediately, and then every 1.1 s for 5 s.

use std::time::Duration;

use tokio::time::Instant;

/// The number of announcement rounds in a burst. The first is sent immediately.
const ROUNDS: u8 = 5;
/// The time between rounds. It exceeds one second, because switches and hosts rate-limit address
/// learning per second.
const INTERVAL: Duration = Duration::from_millis(1100);
/// The delay before a retry when the socket's send buffer is full.
const CONGESTION_BACKOFF: Duration = Duration::from_millis(10);

/// The schedule of the remaining announcements for one address.
#[derive(Clone, Copy, Debug)]
pub(super) struct AnnouncementBurst {
    rounds_left: u8,
    next_due: Instant,
}

impl AnnouncementBurst {
    /// Starts a burst whose first round is due at `now`.
    pub(super) fn new(now: Instant) -> Self {
        Self {
            rounds_left: ROUNDS,
            next_due: now,
        }
    }

    /// Returns the time of the next round, or `None` if all rounds have been sent.
    pub(super) fn next_due(&self) -> Option<Instant> {
        (self.rounds_left > 0).then_some(self.next_due)
    }

    /// Records that a round was sent, and schedules the next one.
    pub(super) fn advance(&mut self) {
        self.rounds_left = self.rounds_left.saturating_sub(1);
        self.next_due += INTERVAL;
    }

    /// Reschedules a round that could not be sent, to retry it shortly.
    pub(super) fn postpone(&mut self, now: Instant) {
        self.next_due = now + CONGESTION_BACKOFF;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_sends_five_rounds_within_five_seconds() {
        let start = Instant::now();
        let mut burst = AnnouncementBurst::new(start);
        let mut rounds = vec![];
        while let Some(due) = burst.next_due() {
            rounds.push((due - start).as_millis());
            burst.advance();
        }
        assert_eq!(rounds, [0, 1100, 2200, 3300, 4400]);
    }

    #[test]
    fn a_postponed_round_is_not_lost() {
        let start = Instant::now();
        let mut burst = AnnouncementBurst::new(start);
        burst.postpone(start);
        assert_eq!(burst.next_due(), Some(start + CONGESTION_BACKOFF));
        let mut rounds = 0;
        while burst.next_due().is_some() {
            rounds += 1;
            burst.advance();
        }
        assert_eq!(rounds, ROUNDS);
    }
}
