//! Renews the session affinities of connected clients, on another thread.

use lb_datapath::Datapath;
use lb_findings::{Finding, FindingId};

use crate::runtime::paced_job::PacedJob;

/// The minimum interval between renewals, as a multiple of the duration of the last one. A renewal
/// scans the flow table, so a short affinity timeout on a large table could otherwise occupy a CPU.
const MIN_INTERVAL_TO_DURATION_RATIO: u32 = 5;

/// Schedules the periodic scan of the flow table that keeps the session affinities of connected clients
/// from expiring.
#[derive(Default)]
pub(super) struct AffinityRenewal {
    scan: PacedJob<()>,
    /// The failure of the last scan.
    failure: Option<Finding>,
}

impl AffinityRenewal {
    /// Collects the result of the last scan that renews session affinities, and starts the next scan if
    /// it is due.
    pub(super) fn start_if_due(&mut self, datapath: &Datapath) {
        if let Some(result) = self.scan.take_result() {
            self.failure = result.err().map(|error| {
                let cause = format!(
                    "renewing session affinities failed, so a client with a long connection may get another \
                     backend: {error}"
                );
                Finding::new(FindingId::TaskFailed, "session affinities", cause)
            });
        }
        let Some(interval) = datapath.flows().affinity_renewal_interval() else {
            self.failure = None;
            return;
        };
        let pause = self.scan.pace().cost.elapsed * MIN_INTERVAL_TO_DURATION_RATIO;
        if self.scan.is_due(interval.max(pause)) {
            let affinities = datapath.flows().open_session_affinity_handle();
            self.scan.start(move || affinities.renew());
        }
    }

    pub(super) fn list_findings(&self) -> Option<Finding> {
        self.failure.clone()
    }
}
