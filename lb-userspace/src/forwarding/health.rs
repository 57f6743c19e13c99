//! Tracks the results of active health checks on backends, and persists them across restarts.
//!
//! A restarted agent uses the saved results, and `rise` and `fall` hold. If no agent has run for
//! over a minute, or for two without gossip, the first new result applies at once.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use lb_api::EventKind;
use lb_findings::{Finding, FindingId};
use lb_health::{CheckError, CheckResult, HealthChecker, HealthTracker, SavedHealthFreshness};
use lb_model::DesiredState;

use crate::{
    runtime::event_log::EventLog,
    state::{persist::PersistedHealth, state_writer::StateStore},
};

/// Time for which `naru status` keeps warning that a health check could not run, counted from when the
/// check's next result is due. The warning must outlast its cause, because an agent that is out of file
/// descriptors cannot answer `naru status`.
const HOST_FAILURE_WARNING_TIME: Duration = Duration::from_secs(5);
/// Maximum downtime of the agent after which it still fully trusts the saved health states of backends.
/// After a longer one, a single new check result overrides the saved state.
const MAX_RESULT_AGE: Duration = Duration::from_secs(60);

/// The running backend health checks, and the health state derived from their results.
pub(crate) struct BackendHealth {
    checker: HealthChecker,
    tracker: HealthTracker,
    /// The age of the results in the state file.
    saved_results_age: SavedHealthFreshness,
    /// The reason why this host last could not run a check, and the time until which that is reported.
    last_failure_to_run_check: Option<(String, Instant)>,
}

impl BackendHealth {
    /// Creates the state of a new agent. `downtime` is the time for which the programs have forwarded
    /// without an agent, or `None` if none were attached.
    pub(crate) fn new(checker: HealthChecker, downtime: Option<Duration>) -> Self {
        Self {
            checker,
            saved_results_age: match downtime {
                None => SavedHealthFreshness::Void,
                Some(time) if time > MAX_RESULT_AGE => SavedHealthFreshness::Old,
                Some(_) => SavedHealthFreshness::Recent,
            },
            tracker: HealthTracker::default(),
            last_failure_to_run_check: None,
        }
    }

    pub(crate) const fn tracker(&self) -> &HealthTracker {
        &self.tracker
    }

    /// Returns a finding if this host has recently been unable to run a check.
    pub(crate) fn list_findings(&self) -> Option<Finding> {
        let (reason, ends_at) = self.last_failure_to_run_check.as_ref()?;
        let cause =
            "health checks cannot run on this host, so their backends keep the last known state";
        let finding = Finding::new(FindingId::CheckCannotRun, "backends", cause);
        (Instant::now() < *ends_at).then(|| finding.with_evidence(reason.clone()))
    }

    /// Starts the backend health checks that the configuration defines and stops all others. An
    /// endpoint starts with its saved health state, if it has one.
    pub(crate) fn sync_checks(
        &mut self,
        desired_with_network_facts: &DesiredState,
        store: &mut StateStore,
    ) {
        let saved = store.state().endpoint_health.iter();
        let saved: BTreeMap<_, _> = saved
            .map(|entry| ((entry.service.clone(), entry.endpoint), entry.healthy))
            .collect();
        let now = Instant::now();
        self.tracker.sync_endpoints(
            desired_with_network_facts,
            |key| Some((*saved.get(key)?, self.saved_results_age)),
            now,
        );
        self.checker.sync_tasks(desired_with_network_facts);
        self.save_health_states(store);
    }

    /// Checks all backends anew after this host has been cut off, because the failures so far may be its own.
    pub(crate) fn restart_checks(&mut self) {
        self.tracker.discard_failures(Instant::now());
        self.checker.restart_tasks();
    }

    /// Returns whether endpoints have ended their wait for others, and are in service again.
    pub(crate) fn release_returning_endpoints(&mut self) -> bool {
        self.tracker.release_returning_endpoints(Instant::now())
    }

    /// Records a batch of health check results. Returns whether any endpoint changed between healthy
    /// and unhealthy, or is no longer unproven.
    pub(crate) fn record_results(
        &mut self,
        observations: Vec<CheckResult>,
        events: &mut EventLog,
        store: &mut StateStore,
    ) -> bool {
        let (mut changed, mut needs_save) = (false, false);
        for observation in observations {
            // Skip results of a check that has since been removed.
            let Some(check) = self
                .checker
                .check_config_unless_result_is_stale(&observation)
            else {
                continue;
            };
            let outcome = match observation.outcome {
                Ok(()) => Ok(()),
                Err(CheckError::Backend(error)) => Err(error),
                Err(CheckError::Host(cause)) => {
                    let next_result_at = Instant::now() + check.interval + check.timeout;
                    self.last_failure_to_run_check =
                        Some((cause, next_result_at + HOST_FAILURE_WARNING_TIME));
                    continue;
                }
            };
            let key = observation.endpoint_key;
            let before = self.tracker.get(&key);
            let was_healthy = before.is_some_and(|health| health.healthy);
            let had_result =
                before.is_some_and(|health| health.has_been_checked || health.last_error.is_some());
            changed |= before.is_some_and(|health| health.is_unproven);
            needs_save |= self
                .tracker
                .record_result(&key, check, outcome, Instant::now());
            let Some(health) = self.tracker.get(&key) else {
                continue;
            };
            changed |= health.healthy != was_healthy;
            // An endpoint without any result so far is news only if it fails.
            if health.healthy != (was_healthy || !had_result) {
                let (service, endpoint) = (key.0.label(), key.1);
                match &health.last_error {
                    None => tracing::info!("{service}: {endpoint} is healthy again"),
                    Some(error) => tracing::warn!("{service}: {endpoint} is unhealthy: {error}"),
                }
                let (kind, text) = match &health.last_error {
                    None => (EventKind::Healthy, service.to_owned()),
                    Some(error) => (EventKind::Unhealthy, format!("{service}: {error}")),
                };
                events.record_event(kind, endpoint.to_string(), text);
            }
        }
        if needs_save {
            self.save_health_states(store);
        }
        changed | self.release_returning_endpoints()
    }

    /// Saves to the state file whether each checked endpoint is healthy, if that has changed.
    fn save_health_states(&self, store: &mut StateStore) {
        let health = self.tracker.checked_endpoints();
        let health: Vec<_> = health
            .map(|((service, endpoint), healthy)| PersistedHealth {
                service: service.clone(),
                endpoint: *endpoint,
                healthy,
            })
            .collect();
        if health != store.state().endpoint_health {
            store.edit_and_save(|state| state.endpoint_health = health);
        }
    }
}
