//! Distinguishes the failure of a single backend from a stall of all backends of a service. Does no
//! I/O.
//!
//! Backends that stall together are found unhealthy one by one, and recover one by one, so another
//! backend being healthy at one moment proves nothing. An unhealthy backend counts as failing alone
//! only if another backend passed every check throughout the unhealthy one's last `fall` failed checks.
//! `fall` is the number of consecutive failures that make a backend unhealthy.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    net::SocketAddr,
};

use lb_model::{DesiredState, Endpoint, EndpointCondition, Service, ServiceName};

use super::EndpointKey;

/// Finds the backends that fail alone: they are unhealthy while another backend of their service keeps
/// passing its checks. Only services whose health check has `close_connections` are tracked.
#[derive(Default)]
pub struct IsolatedBackendFailureTracker {
    check_results_by_service: BTreeMap<ServiceName, ServiceCheckResults>,
}

/// The recent health check results of one service's backends. Each result gets a sequence number, in the
/// order of arrival.
#[derive(Default)]
struct ServiceCheckResults {
    last_result_sequence_number: u64,
    /// The backends whose latest check has passed.
    pass_streak_by_backend: BTreeMap<SocketAddr, ConsecutivePasses>,
    /// The backends whose latest health check has failed. Each has the sequence numbers of its last
    /// `fall + 1` results, where `fall` is the number of failures that make a backend unhealthy. The first number
    /// marks when the last `fall` checks began, because a check starts only after the previous one has
    /// ended.
    sequence_numbers_by_failing_backend: BTreeMap<SocketAddr, VecDeque<u64>>,
    unhealthy_while_others_pass: BTreeSet<SocketAddr>,
}

/// An unbroken series of passed checks of one backend, as the sequence numbers of its first and last
/// result.
struct ConsecutivePasses {
    first_sequence_number: u64,
    last_sequence_number: u64,
}

impl IsolatedBackendFailureTracker {
    /// Records a health check result. `applied` is the state in the BPF maps after that result has
    /// taken effect. Returns whether the result shows that an unhealthy backend fails alone, that is,
    /// while another backend of the service kept passing.
    pub fn record_result(
        &mut self,
        applied: &DesiredState,
        (name, address): &EndpointKey,
        passed: bool,
    ) -> bool {
        let service = applied.services.get(name);
        let Some(service) = service.filter(|service| service.closes_connections_when_unhealthy())
        else {
            return false;
        };
        let fall = service.health_check.as_ref().map_or(0, |check| check.fall) as usize;
        let results = self
            .check_results_by_service
            .entry(name.clone())
            .or_default();
        results.last_result_sequence_number += 1;
        if !passed {
            results.record_failure(*address, fall);
            return false;
        }
        results.record_pass(*address, service, fall)
    }

    /// Forgets the backends that are no longer in `applied`, and the services that no longer close the
    /// connections of unhealthy backends.
    pub fn forget_removed_backends(&mut self, applied: &DesiredState) {
        self.check_results_by_service.retain(|name, results| {
            let Some(service) = applied.services.get(name) else {
                return false;
            };
            let exists = |address: &SocketAddr| service.endpoints.contains_key(address);
            results
                .pass_streak_by_backend
                .retain(|address, _| exists(address));
            results
                .sequence_numbers_by_failing_backend
                .retain(|address, _| exists(address));
            results
                .unhealthy_while_others_pass
                .retain(|address| is_unhealthy(service, address));
            service.closes_connections_when_unhealthy()
        });
    }

    /// Returns whether a backend of any service fails alone.
    pub fn has_any_failure(&self) -> bool {
        let mut services = self.check_results_by_service.values();
        services.any(|results| !results.unhealthy_while_others_pass.is_empty())
    }

    /// Returns the backends of the service `name` that became unhealthy while another one kept passing
    /// its checks, or `None` if there are none.
    pub fn backends_unhealthy_while_others_pass(
        &self,
        name: &ServiceName,
    ) -> Option<&BTreeSet<SocketAddr>> {
        Some(
            &self
                .check_results_by_service
                .get(name)?
                .unhealthy_while_others_pass,
        )
        .filter(|backends| !backends.is_empty())
    }
}

impl ServiceCheckResults {
    fn record_failure(&mut self, address: SocketAddr, fall: usize) {
        if self.unhealthy_while_others_pass.contains(&address) {
            return;
        }
        let numbers = self
            .sequence_numbers_by_failing_backend
            .entry(address)
            .or_default();
        numbers.extend(
            self.pass_streak_by_backend
                .remove(&address)
                .map(|run| run.last_sequence_number),
        );
        numbers.push_back(self.last_result_sequence_number);
        numbers.drain(..numbers.len().saturating_sub(fall + 1));
    }

    /// Records a passed check of the backend at `address`. Returns whether an unhealthy backend is
    /// newly found to fail alone, because this one kept passing during that backend's last `fall`
    /// failed checks.
    fn record_pass(&mut self, address: SocketAddr, service: &Service, fall: usize) -> bool {
        self.sequence_numbers_by_failing_backend.remove(&address);
        self.unhealthy_while_others_pass.remove(&address);
        let (first, last) = (
            self.last_result_sequence_number,
            self.last_result_sequence_number,
        );
        let run = self
            .pass_streak_by_backend
            .entry(address)
            .or_insert(ConsecutivePasses {
                first_sequence_number: first,
                last_sequence_number: last,
            });
        run.last_sequence_number = last;
        // Clients gain nothing from a reset unless this backend can take their new connections.
        if !service
            .endpoints
            .get(&address)
            .is_some_and(Endpoint::is_usable)
        {
            return false;
        }
        let known = self.unhealthy_while_others_pass.len();
        let found = self
            .sequence_numbers_by_failing_backend
            .extract_if(.., |other, numbers| {
                numbers.len() > fall
                    && numbers
                        .front()
                        .is_some_and(|before| run.first_sequence_number < *before)
                    && other.is_ipv4() == address.is_ipv4()
                    && is_unhealthy(service, other)
            });
        self.unhealthy_while_others_pass
            .extend(found.map(|(other, _)| other));
        self.unhealthy_while_others_pass.len() > known
    }
}

fn is_unhealthy(service: &Service, address: &SocketAddr) -> bool {
    let endpoint = service.endpoints.get(address);
    endpoint.is_some_and(|endpoint| endpoint.condition == EndpointCondition::Unhealthy)
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use lb_model::HealthCheck;

    use super::*;
    use crate::{HealthTracker, mark_unhealthy_endpoints};

    /// Feeds results to a service with the backends `a`, `b` and `c`, `rise` 2 and `fall` 3. A capital
    /// letter is a passed check and a small one a failed check. Returns the results, with the backends
    /// that are found to fail alone in brackets.
    fn annotate_results(results: &str, configure: impl FnOnce(&mut Service)) -> String {
        let name = ServiceName("-/db:5432".to_owned());
        let address = |letter: char| SocketAddr::from(([10, 0, 0, letter as u8], 5432));
        let check = HealthCheck {
            close_connections_when_unhealthy: Some(true),
            ..HealthCheck::default()
        };
        let mut service = Service {
            health_check: Some(check.clone()),
            endpoints: "abc"
                .chars()
                .map(|letter| (address(letter), Endpoint::default()))
                .collect(),
            ..Service::default()
        };
        configure(&mut service);
        let mut desired = DesiredState::default();
        desired.services.insert(name.clone(), service);
        let (mut tracker, mut failures) = (
            HealthTracker::default(),
            IsolatedBackendFailureTracker::default(),
        );
        tracker.sync_endpoints(&desired, |_| None, Instant::now());
        let mut annotated = String::new();
        for letter in results.chars() {
            annotated.push(letter);
            if letter == ' ' {
                continue;
            }
            let (key, passed) = (
                (name.clone(), address(letter.to_ascii_lowercase())),
                letter.is_uppercase(),
            );
            let outcome = passed.then_some(()).ok_or_else(String::new);
            tracker.record_result(&key, &check, outcome, Instant::now());
            let mut applied = desired.clone();
            mark_unhealthy_endpoints(&mut applied, &tracker);
            if failures.record_result(&applied, &key, passed) {
                let alone = failures
                    .backends_unhealthy_while_others_pass(&name)
                    .unwrap();
                let letters = "abc"
                    .chars()
                    .filter(|letter| alone.contains(&address(*letter)));
                annotated += &format!("[{}]", letters.collect::<String>());
            }
        }
        annotated
    }

    #[track_caller]
    fn assert_findings(expected: &str) {
        let parts = expected.split(['[', ']']);
        let results: String = parts.step_by(2).collect();
        assert_eq!(annotate_results(&results, |_| ()), expected);
    }

    #[test]
    fn a_backend_fails_alone_once_another_passes_after_it_has_turned_unhealthy() {
        assert_findings("ABC ABC aBC aBC aB[a]C aBC ABC ABC aBC aBC aB[a]C");
        assert_findings("ABC ABC abC abC abC[ab]");
    }

    #[test]
    fn no_backend_fails_alone_in_a_stall_of_all() {
        assert_findings("ABC ABC abc abc abc abc ABC ABC ABC");
        // They fail one by one, and recover one by one.
        assert_findings("ABC ABC aBC abC abc abc abc Abc ABc ABc ABC ABC");
        // The stall ends when only one is unhealthy.
        assert_findings("ABC ABC abc abc aBC ABC ABC");
    }

    #[test]
    fn a_former_primary_fails_alone_after_a_standby_is_promoted() {
        assert_findings("Ab Ab ab ab ab ab aB aB aB aB aB[a]");
    }

    #[test]
    fn the_setting_and_a_backend_that_takes_connections_are_needed() {
        let results = "AB AB aB aB aB aB";
        let drain = |service: &mut Service| {
            service
                .endpoints
                .values_mut()
                .for_each(|endpoint| endpoint.weight = 0);
        };
        assert_eq!(annotate_results(results, drain), results);
        let unset = |service: &mut Service| service.health_check = Some(HealthCheck::default());
        assert_eq!(annotate_results(results, unset), results);
    }
}
