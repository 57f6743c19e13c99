//! Renews the session affinities of connected clients, on another thread.

use std::time::{Duration, Instant};

use futures_util::FutureExt;
use lb_datapath::{Datapath, DatapathError};
use lb_findings::{Finding, FindingId};
use tokio::task::{JoinHandle, spawn_blocking};

/// The minimum interval between renewals, as a multiple of the duration of the last one. A renewal
/// scans the flow table, so a short affinity timeout on a large table could otherwise occupy a CPU.
const MIN_INTERVAL_TO_DURATION_RATIO: u32 = 5;

/// Schedules the periodic scan of the flow table that keeps the session affinities of connected clients
/// from expiring.
#[derive(Default)]
pub(super) struct AffinityRenewal {
    /// The running scan that renews session affinities, if any. The task returns how long the scan
    /// took.
    running_task: Option<JoinHandle<Result<Duration, DatapathError>>>,
    last_started_at: Option<Instant>,
    last_duration: Duration,
    /// The failure of the last scan.
    failure: Option<Finding>,
}

impl AffinityRenewal {
    /// Collects the result of the last scan that renews session affinities, and starts the next scan if
    /// it is due.
    pub(super) fn start_if_due(&mut self, datapath: &Datapath) {
        if let Some(running) = &mut self.running_task {
            match running.now_or_never() {
                None => return,
                Some(Ok(Ok(duration))) => {
                    (self.last_duration, self.failure) = (duration, None);
                }
                Some(Ok(Err(error))) => self.record_failure(&error),
                Some(Err(error)) => self.record_failure(&error),
            }
            self.running_task = None;
        }
        let Some(interval) = datapath.affinity_renewal_interval() else {
            self.failure = None;
            return;
        };
        let interval = interval.max(self.last_duration * MIN_INTERVAL_TO_DURATION_RATIO);
        if (self.last_started_at).is_some_and(|time| time.elapsed() < interval) {
            return;
        }
        let started_at = *self.last_started_at.insert(Instant::now());
        let affinities = datapath.open_session_affinity_handle();
        let renew = move || affinities.renew().map(|()| started_at.elapsed());
        self.running_task = Some(spawn_blocking(renew));
    }

    fn record_failure(&mut self, error: &dyn std::error::Error) {
        let cause = format!(
            "renewing session affinities failed, so a client with a long connection may get another \
             backend: {error}"
        );
        self.failure = Some(Finding::new(
            FindingId::TaskFailed,
            "session affinities",
            cause,
        ));
    }

    pub(super) fn list_findings(&self) -> Option<Finding> {
        self.failure.clone()
    }
}
