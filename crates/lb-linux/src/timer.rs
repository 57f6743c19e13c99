//! A timer for the loops that run while a node is idle.
//!
//! tokio's timer wheel wakes its thread twice for most deadlines, once only to move the entry to a finer
//! level. A `timerfd` wakes it once.

use std::{
    io,
    os::fd::{AsFd, AsRawFd, RawFd},
    time::Duration,
};

use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
use tokio::{io::unix::AsyncFd, time::Instant};

/// A `timerfd` on the monotonic clock.
pub struct Timer {
    descriptor: AsyncFd<TimerDescriptor>,
    armed_for: Option<Instant>,
}

struct TimerDescriptor(TimerFd);

impl AsRawFd for TimerDescriptor {
    fn as_raw_fd(&self) -> RawFd {
        self.0.as_fd().as_raw_fd()
    }
}

impl Timer {
    /// Creates a timer. Must be called inside a tokio runtime with I/O.
    ///
    /// # Errors
    ///
    /// Fails if the process may open no more files.
    pub fn new() -> io::Result<Self> {
        let flags = TimerFlags::TFD_NONBLOCK | TimerFlags::TFD_CLOEXEC;
        let descriptor = TimerDescriptor(TimerFd::new(ClockId::CLOCK_MONOTONIC, flags)?);
        #[allow(deprecated, reason = "its successor is an unsafe function")]
        let descriptor = AsyncFd::new(descriptor)?;
        Ok(Self {
            descriptor,
            armed_for: None,
        })
    }

    /// Waits until `deadline`. Cancel safe.
    ///
    /// # Errors
    ///
    /// Fails if the runtime is shutting down.
    pub async fn sleep_until(&mut self, deadline: Instant) -> io::Result<()> {
        // A loop whose deadlines have always passed must not starve the thread's other tasks.
        tokio::task::consume_budget().await;
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining == Duration::ZERO {
                return Ok(());
            }
            if self.armed_for.replace(deadline) != Some(deadline) {
                let TimerDescriptor(timer) = self.descriptor.get_ref();
                let expiration = Expiration::OneShot(remaining.into());
                timer.set(expiration, TimerSetTimeFlags::empty())?;
            }
            // Each expiry is a new edge, so the descriptor need not be read.
            self.descriptor.readable().await?.clear_ready();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_sleep_ends_at_its_own_deadline_whatever_a_cancelled_one_has_left() {
        let (mut timer, step) = (Timer::new().unwrap(), Duration::from_millis(20));
        for cancelled_delay in [step / 2, 1000 * step] {
            tokio::select! {
                biased;
                _ = timer.sleep_until(Instant::now() + cancelled_delay) => {}
                () = tokio::task::yield_now() => {}
            }
            std::thread::sleep(step);
            let deadline = Instant::now() + step;
            timer.sleep_until(deadline).await.unwrap();
            assert!((deadline..deadline + 500 * step).contains(&Instant::now()));
        }
    }
}
