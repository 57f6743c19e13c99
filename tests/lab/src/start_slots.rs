//! Limits how many agents of one process start at the same time.
//!
//! Tests mostly wait, so many can run side by side. But a start keeps a core busy with the verifier, and
//! too many at once would make the running agents miss their deadlines.

use std::{
    sync::{Condvar, Mutex, PoisonError},
    thread,
    time::{Duration, Instant},
};

/// The time after which a start no longer counts. It then waits for something else than the CPU.
const MAX_HOLD_TIME: Duration = Duration::from_secs(6);

static TAKEN_AT: Mutex<Vec<Instant>> = Mutex::new(Vec::new());
static RELEASED: Condvar = Condvar::new();

/// The permission to start an agent, until this value is dropped.
pub(crate) struct StartSlot(Instant);

impl StartSlot {
    /// Waits until fewer agents are starting than the machine has cores.
    pub(crate) fn acquire() -> Self {
        let core_count = thread::available_parallelism().map_or(1, usize::from);
        let mut taken_at = TAKEN_AT.lock().unwrap_or_else(PoisonError::into_inner);
        loop {
            taken_at.retain(|time| time.elapsed() < MAX_HOLD_TIME);
            let Some(oldest) = taken_at.first().filter(|_| taken_at.len() >= core_count) else {
                let now = Instant::now();
                taken_at.push(now);
                return Self(now);
            };
            let timeout = MAX_HOLD_TIME.saturating_sub(oldest.elapsed());
            (taken_at, _) = RELEASED
                .wait_timeout(taken_at, timeout)
                .unwrap_or_else(PoisonError::into_inner);
        }
    }
}

impl Drop for StartSlot {
    fn drop(&mut self) {
        let mut taken_at = TAKEN_AT.lock().unwrap_or_else(PoisonError::into_inner);
        taken_at.retain(|time| *time != self.0);
        RELEASED.notify_one();
    }
}
