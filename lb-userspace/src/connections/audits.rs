//! Schedules the searches of the flow table for the flows that cannot stay as they are, and their correction.
//! It repeats them until the table is clean.

use std::{
    collections::BTreeSet,
    net::SocketAddr,
    time::{Duration, Instant},
};

use lb_common::ForwardingMode;
use lb_compile::flow_failures::FlowFailures;
use lb_datapath::{Datapath, FlowAudit, FlowAuditor};
use lb_findings::{Finding, FindingId};
use lb_model::ServiceName;

use super::endings;
use crate::runtime::paced_job::{Pace, PacedJob};
use crate::{forwarding::finishing::FinishingEndpoints, peers::Peers, state::apply::AppliedState};

/// The pause between two searches, as a multiple of the CPU time of the last one, so that the rollouts of
/// a large cluster do not occupy a CPU. The elapsed time would multiply each wait for a CPU or for the main loop.
const PAUSE_TO_CPU_TIME_RATIO: u32 = 10;
/// The longest pause between two searches for late entries, as such a multiple. A small table needs no backoff.
const MAX_BACKOFF_TO_CPU_TIME_RATIO: u32 = 200;
/// The pause before a search that no change of the maps has called for.
const REPEAT_INTERVAL: Duration = Duration::from_secs(2);
/// The time after a failure or a takeover in which the flow entries of other nodes may still arrive.
const LATE_ENTRY_PERIOD: Duration = Duration::from_secs(30);

/// Runs one search of the flow table at a time, on another thread.
#[derive(Default)]
pub(super) struct FlowAudits {
    search: PacedJob<FlowAudit>,
    schedule: AuditSchedule,
    failure: Option<Finding>,
    /// The failures by which flows are judged.
    flow_failures: FlowFailures,
}

/// The facts about the last search that decide when the next one is due.
#[derive(Default)]
struct AuditSchedule {
    /// The time of the last write to the maps, as of the start of the last search.
    searched_maps_written_at: Option<Instant>,
    /// Whether the last search has found stray flows. Their correction may have missed some.
    needs_confirmation: bool,
    /// The time at which the failures have last changed, or have come to concern further flows.
    alerted_at: Option<Instant>,
}

impl AuditSchedule {
    /// Returns whether to search now. `may_have_strays` tells whether flows can go astray without a change of
    /// the maps.
    fn is_search_due(
        &self,
        pace: Pace,
        maps_written_at: Option<Instant>,
        may_have_strays: impl Fn() -> bool,
        now: Instant,
    ) -> bool {
        let has_passed = |time| pace.has_passed(time, now);
        let is_due = self.searched_maps_written_at != maps_written_at
            || has_passed(REPEAT_INTERVAL) && (self.needs_confirmation || may_have_strays());
        // Clients wait for the end of a failed flow, so its first search takes no pause.
        let is_urgent = self.alerted_at > pace.started_at;
        let awaits_entries = self.alerted_at.is_some_and(|alerted_at| {
            // Late entries become ever rarer, so the pauses between costly searches double.
            let backoff = pace.started_at.map_or(Duration::ZERO, |start| {
                start.saturating_duration_since(alerted_at)
            });
            let backoff = backoff.min(pace.cost.cpu_time * MAX_BACKOFF_TO_CPU_TIME_RATIO);
            now < alerted_at + LATE_ENTRY_PERIOD && has_passed(backoff.max(REPEAT_INTERVAL / 4))
        });
        is_urgent
            || (is_due || awaits_entries)
                && has_passed(pace.cost.cpu_time * PAUSE_TO_CPU_TIME_RATIO)
    }
}

/// The endpoints that a search has found to be still finishing connections.
pub(crate) struct EndpointsInUse {
    pub(crate) endpoints: BTreeSet<(ServiceName, SocketAddr)>,
    pub(crate) searched_at: Instant,
}

impl FlowAudits {
    /// Records the present `failures`, and whether this node has just gained addresses with their flows.
    pub(super) fn record_failures(&mut self, failures: &FlowFailures, has_gained_addresses: bool) {
        if self.flow_failures != *failures || has_gained_addresses {
            self.flow_failures.clone_from(failures);
            self.schedule.alerted_at = (*failures != FlowFailures::default()).then(Instant::now);
        }
    }

    /// Starts a search if the maps have changed, or if flows may have gone astray without that.
    pub(super) fn start_if_due(
        &mut self,
        peers: &Peers,
        finishing_endpoints: &FinishingEndpoints,
        applied: &AppliedState,
        datapath: &Datapath,
    ) {
        let (maps_written_at, now) = (applied.applied_at, Instant::now());
        let may_have_strays = || {
            finishing_endpoints.may_any_have_finished()
                || list_dsr_frontends_missing_on_peers(peers, applied)
                    .next()
                    .is_some()
        };
        if self
            .schedule
            .is_search_due(self.search.pace(), maps_written_at, may_have_strays, now)
            && !self.search.is_running()
            && let Some(auditor) = open_auditor(peers, applied, &self.flow_failures, datapath)
        {
            self.schedule.searched_maps_written_at = maps_written_at;
            self.search.start(move || auditor.find_stray_flows());
        }
    }

    /// Waits until a search ends. Cancel safe.
    pub(super) async fn wait_for_search(&mut self) -> anyhow::Result<FlowAudit> {
        self.search.wait_for_result().await
    }

    /// Starts to correct the flows that a search has found.
    pub(super) fn finish_search(
        &mut self,
        searched: anyhow::Result<FlowAudit>,
        peers: &Peers,
        applied: &AppliedState,
        datapath: &Datapath,
    ) -> Option<EndpointsInUse> {
        let searched_at = self.search.pace().started_at?;
        self.schedule.needs_confirmation = !searched.as_ref().is_ok_and(FlowAudit::is_clean);
        self.failure = searched.as_ref().err().map(|error| {
            let cause = format!("flows may stay on backends that have left their service: {error}");
            Finding::new(FindingId::TaskFailed, "flows", cause)
        });
        let mut audit = searched.ok()?;
        let endpoints = std::mem::take(&mut audit.finishing_endpoints);
        if !audit.is_clean()
            && let Some(auditor) = open_auditor(peers, applied, &self.flow_failures, datapath)
        {
            tokio::spawn(endings::end_stray_flows(auditor, audit));
        }
        Some(EndpointsInUse {
            endpoints,
            searched_at,
        })
    }

    pub(super) fn list_findings(&self) -> Option<Finding> {
        self.failure.clone()
    }
}

/// Returns a handle that judges by the applied services, unless the maps hold others.
fn open_auditor(
    peers: &Peers,
    applied: &AppliedState,
    failures: &FlowFailures,
    datapath: &Datapath,
) -> Option<FlowAuditor> {
    let (desired, _) = applied.last_compile_inputs()?;
    let missing =
        list_dsr_frontends_missing_on_peers(peers, applied).filter_map(|(frontend, peer)| {
            let address =
                (peers.forwarding()).peer_address_for_forwarding(peer, frontend.addr.ip())?;
            let overlapping = peers.services().list_overlapping_frontends(frontend, peer);
            Some(((*frontend, address), overlapping))
        });
    datapath
        .flows()
        .open_flow_auditor(desired, missing.collect(), failures.clone())
}

fn list_dsr_frontends_missing_on_peers<'a>(
    peers: &'a Peers,
    applied: &'a AppliedState,
) -> impl Iterator<Item = &'a (lb_model::Frontend, String)> {
    let missing = peers.services().list_frontends_missing_on_peers();
    missing.filter(|(frontend, _)| {
        applied.desired.services.values().any(|service| {
            let mut frontends = service.load_balancer_and_external_ip_frontends();
            service.remote_forwarding_mode == ForwardingMode::Dsr
                && frontends.any(|other| other == frontend)
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const CPU_TIME: Duration = Duration::from_millis(30);

    /// Returns the milliseconds from a search to the next one. `edit` gets the time of the former.
    fn measure_pause(edit: impl Fn(&mut AuditSchedule, Instant)) -> Option<u64> {
        let start = Instant::now();
        let mut schedule = AuditSchedule {
            searched_maps_written_at: Some(start),
            ..AuditSchedule::default()
        };
        edit(&mut schedule, start);
        let mut pace = Pace::default();
        (pace.started_at, pace.cost.cpu_time) = (Some(start), CPU_TIME);
        (0..5000).find(|millis| {
            schedule.is_search_due(
                pace,
                Some(start),
                || false,
                start + Duration::from_millis(*millis),
            )
        })
    }

    #[test]
    fn a_clean_table_is_searched_again_only_for_a_reason_and_a_new_failure_skips_the_pause() {
        assert_eq!(measure_pause(|_, _| {}), None);
        assert_eq!(
            measure_pause(|schedule, _| schedule.searched_maps_written_at = None),
            Some(300)
        );
        assert_eq!(
            measure_pause(|schedule, _| schedule.needs_confirmation = true),
            Some(2000)
        );
        assert_eq!(
            measure_pause(|schedule, start| schedule.alerted_at = Some(start + CPU_TIME)),
            Some(0)
        );
    }

    #[test]
    fn the_search_repeats_after_a_failure_while_entries_of_other_nodes_may_arrive() {
        assert_eq!(
            measure_pause(|schedule, start| schedule.alerted_at = Some(start)),
            Some(500)
        );
        let alert_before = |schedule: &mut AuditSchedule, start: Instant| {
            schedule.alerted_at = start.checked_sub(Duration::from_secs(4));
        };
        assert_eq!(measure_pause(alert_before), Some(4000));
        let alert_long_before = |schedule: &mut AuditSchedule, start: Instant| {
            schedule.alerted_at = start.checked_sub(LATE_ENTRY_PERIOD);
        };
        assert_eq!(measure_pause(alert_long_before), None);
    }
}
