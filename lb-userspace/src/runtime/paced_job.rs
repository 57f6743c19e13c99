//! Runs a blocking job, such as a scan of the flow table, on another thread, one run at a time. Its owner
//! decides when a run is due, from the start and the cost of the last one.

use std::time::{Duration, Instant};

use futures_util::FutureExt;
use nix::time::ClockId;
use tokio::task::{JoinHandle, spawn_blocking};

/// A job that yields a `T` in each run.
pub(crate) struct PacedJob<T> {
    running: Option<JoinHandle<(anyhow::Result<T>, Cost)>>,
    pace: Pace,
}

/// The facts by which the next run is paced.
#[derive(Clone, Copy, Default)]
pub(crate) struct Pace {
    /// The start of the latest run.
    pub(crate) started_at: Option<Instant>,
    /// The cost of the last run that has ended.
    pub(crate) cost: Cost,
}

#[derive(Clone, Copy, Default)]
pub(crate) struct Cost {
    /// The time from the start to the end, with all waits for a CPU.
    pub(crate) elapsed: Duration,
    pub(crate) cpu_time: Duration,
}

impl Pace {
    /// Returns whether the latest run has started at least `interval` before `now`, or there was none.
    pub(crate) fn has_passed(&self, interval: Duration, now: Instant) -> bool {
        self.started_at.is_none_or(|start| now >= start + interval)
    }
}

impl<T> Default for PacedJob<T> {
    fn default() -> Self {
        Self {
            running: None,
            pace: Pace::default(),
        }
    }
}

impl<T: Send + 'static> PacedJob<T> {
    pub(crate) const fn pace(&self) -> Pace {
        self.pace
    }

    /// Returns whether a run is under way, or its result has not been taken.
    pub(crate) const fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// Returns whether a run may start, if runs are to start `interval` apart.
    pub(crate) fn is_due(&self, interval: Duration) -> bool {
        !self.is_running() && self.pace.has_passed(interval, Instant::now())
    }

    /// Returns the time from which [`Self::is_due`] holds, or `None` during a run.
    pub(crate) fn find_due_time(&self, interval: Duration) -> Option<Instant> {
        let due_at = self.pace.started_at.map(|start| start + interval);
        (!self.is_running()).then(|| due_at.unwrap_or_else(Instant::now))
    }

    /// Makes the next run due at any interval.
    pub(crate) const fn skip_pause(&mut self) {
        self.pace.started_at = None;
    }

    /// Starts a run. No other must be under way.
    pub(crate) fn start<E: Into<anyhow::Error>>(
        &mut self,
        job: impl FnOnce() -> Result<T, E> + Send + 'static,
    ) {
        let started_at = *self.pace.started_at.insert(Instant::now());
        self.running = Some(spawn_blocking(move || {
            let cpu_time_before = read_cpu_time();
            let result = job().map_err(Into::into);
            let cost = Cost {
                elapsed: started_at.elapsed(),
                cpu_time: read_cpu_time().saturating_sub(cpu_time_before),
            };
            (result, cost)
        }));
    }

    /// Waits until a run ends, and forever if none is under way. Cancel safe.
    pub(crate) async fn wait_for_result(&mut self) -> anyhow::Result<T> {
        let Some(running) = &mut self.running else {
            return std::future::pending().await;
        };
        let joined = running.await;
        self.running = None;
        let result;
        (result, self.pace.cost) = joined?;
        result
    }

    /// Returns the result of a run that has ended since the last call.
    pub(crate) fn take_result(&mut self) -> Option<anyhow::Result<T>> {
        tokio::task::unconstrained(self.wait_for_result()).now_or_never()
    }
}

fn read_cpu_time() -> Duration {
    let time = ClockId::CLOCK_THREAD_CPUTIME_ID.now();
    time.map_or(Duration::ZERO, Duration::from)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::panic, clippy::unwrap_used)]
    use std::{sync::mpsc, thread::sleep};

    use super::*;

    #[tokio::test]
    async fn no_run_is_due_until_the_last_result_is_taken_and_a_wait_costs_no_cpu_time() {
        const WAIT: Duration = Duration::from_millis(100);
        let (mut job, (release, released)) = (PacedJob::default(), mpsc::channel());
        assert!(job.is_due(Duration::from_hours(1)));
        job.start(move || released.recv().inspect(|_| sleep(WAIT)));
        assert!(job.take_result().is_none() && !job.is_due(Duration::ZERO));
        release.send(7).unwrap();
        assert_eq!(job.wait_for_result().await.unwrap(), 7);
        let cost = job.pace().cost;
        assert!(cost.cpu_time < WAIT && cost.elapsed >= WAIT);
        assert!(job.is_due(WAIT) && !job.is_due(Duration::from_hours(1)));
        job.skip_pause();
        assert!(job.is_due(Duration::from_hours(1)));
    }

    #[tokio::test]
    async fn a_panic_is_an_error_and_the_next_run_may_start() {
        let mut job = PacedJob::<()>::default();
        job.start(|| -> anyhow::Result<()> { panic!("a fault of the job") });
        assert!(job.wait_for_result().await.is_err() && job.is_due(Duration::ZERO));
    }
}
