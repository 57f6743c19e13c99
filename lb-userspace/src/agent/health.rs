//! Tracks the results of active health checks on backends, and persists them across restarts.

use std::{collections::BTreeMap, path::Path, time::Instant};

use lb_model::DesiredState;

use super::persist::{PersistedHealth, PersistedState};
use crate::health::{CheckResult, HealthChecker, HealthTracker};

/// The running backend health checks, and the health state derived from their results.
pub(super) struct BackendHealth {
    checker: HealthChecker,
    pub(super) tracker: HealthTracker,
}

impl BackendHealth {
    pub(super) fn new(checker: HealthChecker) -> Self {
        Self {
            checker,
            tracker: HealthTracker::default(),
        }
    }

    /// Starts the backend health checks that the configuration defines and stops all others. An
    /// endpoint starts with its saved health state, if it has one.
    pub(super) fn sync_checks(
        &mut self,
        desired_with_network_facts: &DesiredState,
        persisted: &mut PersistedState,
        state_dir: &Path,
    ) {
        let saved = persisted.endpoint_health.iter();
        let saved: BTreeMap<_, _> = saved
            .map(|entry| ((entry.service.clone(), entry.endpoint), entry.healthy))
            .collect();
        let now = Instant::now();
        self.tracker.sync_endpoints(
            desired_with_network_facts,
            |key| saved.get(key).copied(),
            now,
        );
        self.checker.sync_tasks(desired_with_network_facts);
        self.save_health_states(persisted, state_dir);
    }

    /// Records a batch of health check results. Returns two flags: whether any endpoint changed
    /// between healthy and unhealthy, and whether [`Self::save_health_states`] needs to be called.
    pub(super) fn record_results(&mut self, observations: Vec<CheckResult>) -> (bool, bool) {
        let (mut changed, mut needs_save) = (false, false);
        for observation in observations {
            // Skip results of a check that has since been removed.
            let Some(check) = self
                .checker
                .health_check_config_of_current_task(&observation)
            else {
                continue;
            };
            let key = observation.endpoint_key;
            let was_healthy = self.tracker.get(&key).is_some_and(|health| health.healthy);
            needs_save |=
                self.tracker
                    .record_result(&key, check, observation.outcome, Instant::now());
            let Some(health) = self.tracker.get(&key) else {
                continue;
            };
            if health.healthy != was_healthy {
                changed = true;
                let (service, endpoint) = &key;
                match &health.last_error {
                    None => tracing::info!("{service}: {endpoint} is healthy again"),
                    Some(error) => tracing::warn!("{service}: {endpoint} is unhealthy: {error}"),
                }
            }
        }
        (changed, needs_save)
    }

    /// Saves to the state file whether each checked endpoint is healthy, if that has changed. A
    /// failure is only logged, because a restarted agent can check the endpoints again.
    pub(super) fn save_health_states(&self, persisted: &mut PersistedState, state_dir: &Path) {
        let health = self.tracker.checked_endpoints();
        let health: Vec<_> = health
            .map(|((service, endpoint), healthy)| PersistedHealth {
                service: service.clone(),
                endpoint: *endpoint,
                healthy,
            })
            .collect();
        if health != persisted.endpoint_health {
            persisted.endpoint_health = health;
            if let Err(error) = persisted.save(state_dir) {
                tracing::warn!("health states cannot be saved for the next agent: {error}");
            }
        }
    }
}
