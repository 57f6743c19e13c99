//! The schedule for announcing a VIP that this node has just taken over: immediately, and then
//! every 1.1 s for 5 s.

use std::time::Duration;

use tokio::time::Instant;

/// The number of times that a new VIP is announced by gratuitous ARP or NDP. The first announcement
/// is sent immediately.
const ROUNDS: u8 = 5;
/// The time between two announcements of a VIP. It exceeds one second, because switches and hosts
/// rate-limit address learning per second.
const INTERVAL: Duration = Duration::from_millis(1100);
/// The delay before a retry when the socket's send buffer is full.
const CONGESTION_BACKOFF: Duration = Duration::from_millis(10);

/// The schedule of the remaining announcements for one address.
#[derive(Clone, Copy, Debug)]
pub(super) struct AnnouncementBurst {
    announcements_left: u8,
    next_due: Instant,
}

impl AnnouncementBurst {
    /// Starts a series of announcements whose first is due at `now`.
    pub(super) fn new(now: Instant) -> Self {
        Self {
            announcements_left: ROUNDS,
            next_due: now,
        }
    }

    /// Returns the time of the next announcement, or `None` if all have been sent.
    pub(super) fn next_due(&self) -> Option<Instant> {
        (self.announcements_left > 0).then_some(self.next_due)
    }

    /// Records that an announcement was sent, and schedules the next one.
    pub(super) fn schedule_next_announcement(&mut self) {
        self.announcements_left = self.announcements_left.saturating_sub(1);
        self.next_due += INTERVAL;
    }

    /// Reschedules an announcement that could not be sent, to retry it shortly.
    pub(super) fn schedule_retry(&mut self, now: Instant) {
        self.next_due = now + CONGESTION_BACKOFF;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_vip_is_announced_five_times_within_five_seconds() {
        let start = Instant::now();
        let mut burst = AnnouncementBurst::new(start);
        let mut rounds = vec![];
        while let Some(due) = burst.next_due() {
            rounds.push((due - start).as_millis());
            burst.schedule_next_announcement();
        }
        assert_eq!(rounds, [0, 1100, 2200, 3300, 4400]);
    }

    #[test]
    fn an_announcement_that_could_not_be_sent_is_retried_and_not_skipped() {
        let start = Instant::now();
        let mut burst = AnnouncementBurst::new(start);
        burst.schedule_retry(start);
        assert_eq!(burst.next_due(), Some(start + CONGESTION_BACKOFF));
        let mut rounds = 0;
        while burst.next_due().is_some() {
            rounds += 1;
            burst.schedule_next_announcement();
        }
        assert_eq!(rounds, ROUNDS);
    }
}
