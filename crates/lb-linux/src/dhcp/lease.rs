//! A granted lease, and the times at which the client extends it (RFC 2131 section 4.4.5).
//!
//! The times differ from the RFC, so that a Service keeps its address:
//!
//! - The client pauses for at most a minute, not at least a minute, before it tries an unanswered
//!   renewal again.
//! - A node that takes a lease over, or restarts, counts the lease from the DHCPACK, not from the
//!   request.

use std::time::{Duration, Instant};

/// The minimum and maximum delay before another attempt to extend a lease.
const RETRY_DELAY_RANGE: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(60));
/// The minimum time that a node gets to renew a DHCP lease that it takes over from another agent, even if
/// the lease has expired by this node's clock.
const MIN_INHERITED_LEASE_TIME: Duration = Duration::from_secs(10);

/// The deadlines of a lease on the monotonic clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseTimers {
    /// The time from which the client renews the lease with its server (T1).
    pub renew_at: Instant,
    /// The time from which the client asks any server (T2).
    pub rebind_at: Instant,
    /// The time at which the client must stop using the address.
    pub expires_at: Instant,
}

impl LeaseTimers {
    /// Computes the timers of a lease that was requested at `requested_at`. A T1 or T2 that is
    /// missing, zero or out of order gets its default: a half, or seven eighths, of the lease time.
    pub(super) fn for_granted_lease(
        requested_at: Instant,
        lease_secs: u32,
        (renew_after_secs, rebind_after_secs): (Option<u32>, Option<u32>),
    ) -> Self {
        let lease = Duration::from_secs(lease_secs.into());
        let accept_before = |secs: Option<u32>, limit: Duration| {
            let time = Duration::from_secs(secs?.into());
            (!time.is_zero() && time < limit).then_some(time)
        };
        let rebind = accept_before(rebind_after_secs, lease).unwrap_or(lease * 7 / 8);
        // T1 must precede T2, also if the server has set an early T2.
        let default_renew = if lease / 2 < rebind {
            lease / 2
        } else {
            rebind / 2
        };
        let renew = accept_before(renew_after_secs, rebind).unwrap_or(default_renew);
        Self {
            renew_at: requested_at + renew,
            rebind_at: requested_at + rebind,
            expires_at: requested_at + lease,
        }
    }

    /// Computes the timers of a lease that another agent has held. It is due for renewal at once,
    /// because that agent's clock may differ.
    pub fn for_inherited_lease(lease_secs: u32, remaining: Duration, now: Instant) -> Self {
        let rebinding_time = Duration::from_secs((lease_secs / 8).into());
        Self {
            renew_at: now,
            rebind_at: now + remaining.saturating_sub(rebinding_time),
            expires_at: now + remaining.max(MIN_INHERITED_LEASE_TIME),
        }
    }

    /// Returns when to try again after a failed attempt to extend the lease: halfway to the rebinding
    /// time (T2), or halfway to the expiry if the attempt started after T2. The delay is limited to
    /// `RETRY_DELAY_RANGE`. Returns `None` if the lease has expired.
    pub fn retry_at(&self, now: Instant, attempt_started_at: Instant) -> Option<Instant> {
        let next_stage_at = match attempt_started_at < self.rebind_at {
            true => self.rebind_at,
            false => self.expires_at,
        };
        let delay = next_stage_at.duration_since(now) / 2;
        let delay = delay.clamp(RETRY_DELAY_RANGE.0, RETRY_DELAY_RANGE.1);
        (now < self.expires_at).then(|| (now + delay).min(next_stage_at).max(now))
    }
}
