//! Tracks endpoint health by applying rise and fall thresholds to check results. Does no I/O; the
//! caller passes the time in.

use std::{
    cell::LazyCell,
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    time::{Duration, Instant},
};

use lb_model::{DesiredState, HealthCheck, ServiceName};

use super::EndpointKey;

/// The longest time for which an endpoint waits for the others that return to service with it.
const MAX_RETURN_DELAY: Duration = Duration::from_secs(1);

/// The health state of every endpoint that has a health check.
#[derive(Clone, Debug, Default)]
pub struct HealthTracker {
    endpoints: BTreeMap<EndpointKey, EndpointHealth>,
    /// The health check configuration of each service, under which the results of its endpoints were
    /// recorded.
    checks: BTreeMap<ServiceName, HealthCheck>,
    /// The endpoints that were out of service without a recent result, each with the end of its wait for the
    /// others of its service. If they returned one by one, the first would get the flows of all.
    returning_together: BTreeMap<EndpointKey, Instant>,
}

/// The age of the health check results that the previous agent has saved, which decides how far they
/// are trusted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SavedHealthFreshness {
    /// The agent has just restarted, so the saved health states count as current.
    Recent,
    /// The saved results may be outdated, because no agent has run for a while. Each applies only until
    /// the endpoint's first new result.
    Old,
    /// The saved results are not trusted, because no BPF programs were attached when the agent started,
    /// as after a reboot. An endpoint with a saved result gets no flows until it passes a check.
    Void,
}

/// The health state of one endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EndpointHealth {
    /// Whether the endpoint gets new flows. An endpoint counts as healthy until its first check
    /// fails.
    pub healthy: bool,
    /// Whether the endpoint has a recent health check result. If not, the next result sets its state at
    /// once, regardless of the `rise` and `fall` thresholds.
    pub has_been_checked: bool,
    /// Whether the endpoint has joined a checked service and has no result yet. It then gets new flows only
    /// if no other endpoint can take them.
    pub is_unproven: bool,
    /// The time at which the endpoint entered its current state.
    pub changed_at: Instant,
    /// The error of the last check. `None` if the check passed.
    pub last_error: Option<String>,
    /// Number of consecutive check results that contradict the current state.
    pub consecutive_results_contradicting_state: u32,
}

// === impl HealthTracker ===

impl HealthTracker {
    /// Adds and removes entries to match the health-checked endpoints in `desired`. A new entry
    /// inherits the state of an existing one with the same address and the same probe, which covers a
    /// renamed service. Otherwise it starts with the state that a previous agent has saved, which
    /// `saved_health` returns.
    pub fn sync_endpoints(
        &mut self,
        desired: &DesiredState,
        saved_health: impl Fn(&EndpointKey) -> Option<(bool, SavedHealthFreshness)>,
        now: Instant,
    ) {
        let old = std::mem::take(self);
        let old_by_address = LazyCell::new(|| {
            let mut by_address: BTreeMap<_, Vec<_>> = BTreeMap::new();
            for ((name, address), health) in &old.endpoints {
                by_address.entry(*address).or_default().push((name, health));
            }
            by_address
        });
        for (key, check) in super::endpoints_to_check(desired) {
            let had_probe = |name: &ServiceName| {
                old.checks
                    .get(name)
                    .is_some_and(|old| old.has_same_probe(check))
            };
            let health = match old.endpoints.get(&key) {
                Some(health) if had_probe(&key.0) => health.clone(),
                // An edit changes no state, but only results of the new probe count towards a change.
                Some(health) => EndpointHealth {
                    consecutive_results_contradicting_state: 0,
                    ..health.clone()
                },
                None => {
                    let mut same_address = old_by_address.get(&key.1).into_iter().flatten();
                    match same_address.find(|(name, _)| had_probe(name)) {
                        Some((_, health)) => (*health).clone(),
                        None => EndpointHealth {
                            is_unproven: old.checks.contains_key(&key.0),
                            ..EndpointHealth::new(saved_health(&key), now)
                        },
                    }
                }
            };
            if !self.checks.contains_key(&key.0) {
                self.checks.insert(key.0.clone(), check.clone());
            }
            let first_wait = health.awaits_return().then(|| now + MAX_RETURN_DELAY);
            if let Some(until) = old.returning_together.get(&key).copied().or(first_wait) {
                self.returning_together.insert(key.clone(), until);
            }
            self.endpoints.insert(key, health);
        }
    }

    /// Discards the failures so far, because this host has been cut off. An unhealthy endpoint returns with
    /// its next passed check.
    pub fn discard_failures(&mut self, now: Instant) {
        for (key, health) in &mut self.endpoints {
            health.consecutive_results_contradicting_state = 0;
            if !health.healthy {
                health.has_been_checked = false;
                self.returning_together
                    .insert(key.clone(), now + MAX_RETURN_DELAY);
            }
        }
    }

    /// Ends the wait in each service whose returning endpoints all have a result, or have waited long enough.
    /// Returns whether an endpoint is in service again.
    pub fn release_returning_endpoints(&mut self, now: Instant) -> bool {
        let waits = self.returning_together.iter();
        let awaited =
            waits.filter(|(key, until)| now < **until && self.endpoints[key].awaits_return());
        let waiting_services = BTreeSet::from_iter(awaited.map(|((name, _), _)| name.clone()));
        let released = self
            .returning_together
            .extract_if(.., |(name, _), _| !waiting_services.contains(name));
        released
            .filter(|(key, _)| self.endpoints[key].healthy)
            .count()
            > 0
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

    /// Returns the endpoints that are unhealthy, or wait for others to return with them.
    pub fn unhealthy_endpoints(&self) -> impl Iterator<Item = &EndpointKey> {
        let endpoints = self.endpoints.iter();
        endpoints
            .filter(|(key, health)| !health.healthy || self.returning_together.contains_key(key))
            .map(|(key, _)| key)
    }

    /// Returns the services that have [unproven](EndpointHealth::is_unproven) endpoints, with those endpoints.
    pub fn list_unproven_endpoints(&self) -> BTreeMap<&ServiceName, BTreeSet<SocketAddr>> {
        let mut by_service: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        for ((name, addr), _) in self
            .endpoints
            .iter()
            .filter(|(_, health)| health.is_unproven)
        {
            by_service.entry(name).or_default().insert(*addr);
        }
        by_service
    }

    /// Returns the endpoints that have been checked or are unhealthy, each with whether it is healthy.
    /// Omits those that only count as healthy until their first check.
    pub fn checked_endpoints(&self) -> impl Iterator<Item = (&EndpointKey, bool)> {
        let endpoints = self
            .endpoints
            .iter()
            .filter(|(_, health)| health.has_been_checked || !health.healthy);
        endpoints.map(|(key, health)| (key, health.healthy))
    }

    /// Returns the health state of an endpoint, or `None` if it has no health check.
    pub fn get(&self, key: &EndpointKey) -> Option<&EndpointHealth> {
        self.endpoints.get(key)
    }
}

// === impl EndpointHealth ===

impl EndpointHealth {
    fn new(saved_health: Option<(bool, SavedHealthFreshness)>, now: Instant) -> Self {
        let (healthy, age) = saved_health.unwrap_or((true, SavedHealthFreshness::Old));
        Self {
            has_been_checked: age == SavedHealthFreshness::Recent,
            ..Self::from_known_health(healthy && age != SavedHealthFreshness::Void, now)
        }
    }

    /// Creates the state of an endpoint that is known to be `healthy` or not. It counts as checked, so
    /// only `rise` passes or `fall` failures in a row change it.
    pub const fn from_known_health(healthy: bool, now: Instant) -> Self {
        Self {
            healthy,
            has_been_checked: true,
            is_unproven: false,
            changed_at: now,
            last_error: None,
            consecutive_results_contradicting_state: 0,
        }
    }

    const fn awaits_return(&self) -> bool {
        !self.healthy && !self.has_been_checked
    }

    /// Records the result of `check`. Returns true if the state changed or this was the first result.
    pub fn record_result(
        &mut self,
        check: &HealthCheck,
        outcome: Result<(), String>,
        now: Instant,
    ) -> bool {
        let passed = outcome.is_ok();
        self.last_error = outcome.err();
        self.is_unproven = false;
        let is_first_check = !std::mem::replace(&mut self.has_been_checked, true);
        if passed == self.healthy {
            self.consecutive_results_contradicting_state = 0;
            return is_first_check;
        }
        self.consecutive_results_contradicting_state = self
            .consecutive_results_contradicting_state
            .saturating_add(1);
        let threshold = match self.healthy {
            _ if is_first_check => 1,
            true => check.fall,
            false => check.rise,
        };
        if self.consecutive_results_contradicting_state < threshold {
            return is_first_check;
        }
        *self = Self {
            healthy: passed,
            changed_at: now,
            consecutive_results_contradicting_state: 0,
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
        let saved_health = saved_health.map(|healthy| (healthy, SavedHealthFreshness::Recent));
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

    #[test]
    fn an_outdated_saved_result_yields_to_the_first_new_one() {
        let check = check_with_thresholds(2, 3);
        for (age, saved, passed) in [SavedHealthFreshness::Old, SavedHealthFreshness::Void]
            .map(|age| [(age, true, false), (age, false, true), (age, true, true)])
            .concat()
        {
            let mut health = EndpointHealth::new(Some((saved, age)), Instant::now());
            assert_eq!(health.healthy, saved && age == SavedHealthFreshness::Old);
            health.record_result(&check, check_outcome(passed), Instant::now());
            assert_eq!(health.healthy, passed, "{age:?} {saved}");
        }
    }

    #[test]
    fn results_follow_their_probe_when_a_service_is_renamed_or_its_check_is_edited() {
        let address = ([192, 0, 2, 1], 80).into();
        let mut tracker = HealthTracker::default();
        let mut edit_and_check = |name: &str, port: u16, outcomes: &str| {
            let check = HealthCheck {
                port: Some(port),
                ..check_with_thresholds(2, 2)
            };
            let key = (ServiceName(name.to_owned()), address);
            let service = lb_model::Service {
                health_check: Some(check.clone()),
                endpoints: [(address, lb_model::Endpoint::default())]
                    .into_iter()
                    .collect(),
                ..lb_model::Service::default()
            };
            let desired = DesiredState {
                services: [(key.0.clone(), service)].into(),
                ..DesiredState::default()
            };
            tracker.sync_endpoints(&desired, |_| None, Instant::now());
            for letter in outcomes.chars() {
                tracker.record_result(&key, &check, check_outcome(letter == '+'), Instant::now());
            }
            tracker.get(&key).unwrap().healthy
        };
        assert!(!edit_and_check("old", 1, "-"));
        assert!(!edit_and_check("new", 1, "+"));
        assert!(!edit_and_check("new", 2, "+"));
        assert!(edit_and_check("new", 2, "+"));
    }

    #[test]
    fn endpoints_that_a_boot_or_an_outage_has_put_out_of_service_return_together() {
        let (start, check) = (Instant::now(), check_with_thresholds(2, 2));
        let name = ServiceName("web".to_owned());
        let keys = [1, 2, 3].map(|host| (name.clone(), ([192, 0, 2, host], 80).into()));
        let endpoints = keys
            .iter()
            .map(|key| (key.1, lb_model::Endpoint::default()));
        let service = lb_model::Service {
            health_check: Some(check.clone()),
            endpoints: endpoints.collect(),
            ..lb_model::Service::default()
        };
        let desired = DesiredState {
            services: [(name, service)].into(),
            ..DesiredState::default()
        };
        let count_in_service_after = |tracker: &mut HealthTracker, outcomes: &str, time| {
            for (key, letter) in keys.iter().zip(outcomes.chars()) {
                if letter != ' ' {
                    tracker.record_result(key, &check, check_outcome(letter == '+'), start);
                }
            }
            tracker.release_returning_endpoints(start + time);
            keys.len() - tracker.unhealthy_endpoints().count()
        };
        let mut tracker = HealthTracker::default();
        tracker.sync_endpoints(
            &desired,
            |_| Some((true, SavedHealthFreshness::Void)),
            start,
        );
        assert_eq!(
            count_in_service_after(&mut tracker, "++ ", Duration::ZERO),
            0
        );
        assert_eq!(
            count_in_service_after(&mut tracker, "  -", Duration::ZERO),
            2
        );
        assert_eq!(
            count_in_service_after(&mut tracker, "-- ", Duration::ZERO),
            2
        );
        assert_eq!(
            count_in_service_after(&mut tracker, "-  ", Duration::ZERO),
            1
        );

        // The healthy endpoint needs two new failures, and a silent one holds up the other only for a while.
        tracker.discard_failures(start);
        assert_eq!(
            count_in_service_after(&mut tracker, "+- ", Duration::ZERO),
            1
        );
        assert_eq!(
            count_in_service_after(&mut tracker, "   ", MAX_RETURN_DELAY),
            2
        );
    }

    proptest! {
        #[test]
        fn health_changes_exactly_when_consecutive_contrary_results_reach_the_threshold(
            rise in 1_u32..5,
            fall in 1_u32..5,
            outcomes in prop::collection::vec(any::<bool>(), 1..60),
        ) {
            let check = check_with_thresholds(rise, fall);
            let mut health = EndpointHealth::from_known_health(true, Instant::now());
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
