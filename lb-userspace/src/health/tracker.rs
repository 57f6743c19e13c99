//! Tracks endpoint health by applying rise and fall thresholds to check results. Does no I/O; the
//! caller passes the time in.

use std::{collections::BTreeMap, time::Instant};

use lb_model::{DesiredState, HealthCheck};

use super::EndpointKey;

/// The health state of every endpoint that has a health check.
#[derive(Clone, Debug, Default)]
pub struct HealthTracker {
    endpoints: BTreeMap<EndpointKey, EndpointHealth>,
}

/// The health state of one endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EndpointHealth {
    /// Whether the endpoint gets new flows. An endpoint counts as healthy until its first check
    /// fails.
    pub healthy: bool,
    /// Whether the endpoint has been checked at least once, by this agent or before a restart.
    pub has_been_checked: bool,
    /// The time at which the endpoint entered its current state.
    pub changed_at: Instant,
    /// The error of the last check. `None` if the check passed.
    pub last_error: Option<String>,
    /// Number of consecutive check results that contradict the current state.
    pub consecutive_opposite_results: u32,
}

// === impl HealthTracker ===

impl HealthTracker {
    /// Adds and removes entries to match the health-checked endpoints in `desired`. `saved_health`
    /// returns the state that a previous agent saved for a newly added endpoint.
    pub fn sync_endpoints(
        &mut self,
        desired: &DesiredState,
        saved_health: impl Fn(&EndpointKey) -> Option<bool>,
        now: Instant,
    ) {
        let mut old_endpoints = std::mem::take(&mut self.endpoints);
        for (key, _) in super::endpoints_to_check(desired) {
            let health = old_endpoints
                .remove(&key)
                .unwrap_or_else(|| EndpointHealth::new(saved_health(&key), now));
            self.endpoints.insert(key, health);
        }
    }

    /// Records the result of a check. Returns true if the endpoint's state changed or this was its
    /// first check.
    pub fn record_result(
        &mut self,
        key: &EndpointKey,
        check: &HealthCheck,
        outcome: Result<(), String>,
        now: Instant,
    ) -> bool {
        let health = self.endpoints.get_mut(key);
        health.is_some_and(|health| health.record_result(check, outcome, now))
    }

    /// Returns the endpoints that are currently unhealthy.
    pub fn unhealthy_endpoints(&self) -> impl Iterator<Item = &EndpointKey> {
        let endpoints = self.endpoints.iter();
        endpoints
            .filter(|(_, health)| !health.healthy)
            .map(|(key, _)| key)
    }

    /// Returns every endpoint that has been checked at least once, and whether it is healthy.
    pub fn checked_endpoints(&self) -> impl Iterator<Item = (&EndpointKey, bool)> {
        let endpoints = self
            .endpoints
            .iter()
            .filter(|(_, health)| health.has_been_checked);
        endpoints.map(|(key, health)| (key, health.healthy))
    }

    /// Returns the health state of an endpoint, or `None` if it has no health check.
    pub fn get(&self, key: &EndpointKey) -> Option<&EndpointHealth> {
        self.endpoints.get(key)
    }
}

// === impl EndpointHealth ===

impl EndpointHealth {
    fn new(saved_health: Option<bool>, now: Instant) -> Self {
        Self {
            healthy: saved_health.unwrap_or(true),
            has_been_checked: saved_health.is_some(),
            changed_at: now,
            last_error: None,
            consecutive_opposite_results: 0,
        }
    }

    fn record_result(
        &mut self,
        check: &HealthCheck,
        outcome: Result<(), String>,
        now: Instant,
    ) -> bool {
        let passed = outcome.is_ok();
        self.last_error = outcome.err();
        let is_first_check = !std::mem::replace(&mut self.has_been_checked, true);
        if passed == self.healthy {
            self.consecutive_opposite_results = 0;
            return is_first_check;
        }
        self.consecutive_opposite_results = self.consecutive_opposite_results.saturating_add(1);
        // An endpoint that has never passed a check becomes unhealthy on its first failure.
        let threshold = match self.healthy {
            true if is_first_check => 1,
            true => check.fall,
            false => check.rise,
        };
        if self.consecutive_opposite_results < threshold {
            return is_first_check;
        }
        *self = Self {
            healthy: passed,
            changed_at: now,
            consecutive_opposite_results: 0,
            ..self.clone()
        };
        true
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn check_with_thresholds(rise: u32, fall: u32) -> HealthCheck {
        HealthCheck {
            rise,
            fall,
            ..HealthCheck::default()
        }
    }

    fn check_outcome(passed: bool) -> Result<(), String> {
        passed.then_some(()).ok_or_else(|| "refused".to_owned())
    }

    /// Returns the health state after each check result. In both strings, `+` means passed or
    /// healthy, and `-` failed or unhealthy.
    fn states_after(saved_health: Option<bool>, check: &HealthCheck, outcomes: &str) -> String {
        let mut health = EndpointHealth::new(saved_health, Instant::now());
        let mut states = String::new();
        for letter in outcomes.chars() {
            health.record_result(check, check_outcome(letter == '+'), Instant::now());
            states.push(if health.healthy { '+' } else { '-' });
        }
        states
    }

    #[test]
    fn health_changes_after_the_configured_number_of_consecutive_passes_or_failures() {
        let check = check_with_thresholds(2, 3);
        assert_eq!(states_after(Some(true), &check, "--+---++"), "+++++--+");
        assert_eq!(states_after(Some(true), &check, "---+-+++-"), "++----+++");
        assert_eq!(states_after(Some(false), &check, "+-+++"), "---++");
        // The first check of a new endpoint sets its state immediately.
        assert_eq!(states_after(None, &check, "-+++"), "--++");
        assert_eq!(states_after(None, &check, "+---"), "+++-");
    }

    proptest! {
        #[test]
        fn health_changes_exactly_when_consecutive_contrary_results_reach_the_threshold(
            rise in 1_u32..5,
            fall in 1_u32..5,
            outcomes in prop::collection::vec(any::<bool>(), 1..60),
        ) {
            let check = check_with_thresholds(rise, fall);
            let mut health = EndpointHealth::new(Some(true), Instant::now());
            let mut last_change = 0;
            for (i, &passed) in outcomes.iter().enumerate() {
                let before = health.healthy;
                let changed = health.record_result(&check, check_outcome(passed), Instant::now());
                prop_assert_eq!(changed, before != health.healthy);
                prop_assert_eq!(health.last_error.is_none(), passed);
                let needed = if before { fall } else { rise } as usize;
                let run = outcomes[last_change..=i].iter().rev();
                let run = run.take_while(|&&result| result != before).count();
                prop_assert_eq!(changed, run >= needed);
                if changed {
                    last_change = i + 1;
                }
            }
        }
    }
}
