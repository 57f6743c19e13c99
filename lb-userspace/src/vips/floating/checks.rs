//! Runs the health checks that make this host eligible for floating addresses.
//!
//! Unlike the results of backend health checks, these are not saved across restarts. After a restart, a
//! host that still has a floating address counts as healthy until a check has failed `fall` times. Any
//! other host must first pass the checks again.
//!
//! While no host has the address, one pass is enough for a check that has not failed. A check keeps
//! its results when checks or addresses are reordered, added or removed.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::Instant,
};

use lb_findings::{Finding, FindingId};
use lb_group::candidacy::GroupHealth;
use lb_health::{CheckError, CheckResult, EndpointHealth, HealthChecker};
use lb_model::{DesiredState, Endpoint, FloatingAddressGroup, HealthCheck, Service, ServiceName};

/// The running checks of all floating groups, and their results.
pub(crate) struct FloatingAddressHealthChecks {
    checker: HealthChecker,
    /// The running health checks, by the synthetic service name under which the health checker runs
    /// each. A check keeps that name when the configuration file is edited.
    checks: BTreeMap<ServiceName, RunningCheck>,
    started_check_count: u64,
}

#[derive(Clone)]
struct RunningCheck {
    /// The check's name in messages, which gives its position in the file.
    label: String,
    /// The floating addresses that depend on this health check, in the order of the configuration.
    dependent_floating_ips: Vec<IpAddr>,
    settings: HealthCheck,
    health: EndpointHealth,
    /// Whether the check has passed every time, and at least once. `None` before its first result.
    has_always_passed: Option<bool>,
    /// The reason why this host could not run the check the last time.
    failure_to_run_check: Option<String>,
}

impl FloatingAddressHealthChecks {
    pub(crate) fn new(checker: HealthChecker) -> Self {
        Self {
            checker,
            checks: BTreeMap::new(),
            started_check_count: 0,
        }
    }

    /// Starts the health checks of the floating addresses in `groups`, and stops all others. A check
    /// keeps its results if it still runs the same test for at least one of the same addresses.
    pub(super) fn sync_checks(&mut self, groups: &[FloatingAddressGroup]) {
        let previous = std::mem::take(&mut self.checks);
        for group in groups {
            let ips: Vec<IpAddr> = group.ips().collect();
            let Some(first_ip_of_group) = ips.first() else {
                continue;
            };
            for (number, settings) in (1_u32..).zip(&group.health_checks) {
                let same = previous.iter().filter(|(_, old)| {
                    old.settings.has_same_probe(settings)
                        && old.dependent_floating_ips.iter().any(|ip| ips.contains(ip))
                });
                let same = same.min_by_key(|(name, old)| {
                    (old.settings != *settings, self.checks.contains_key(*name))
                });
                self.started_check_count += 1;
                let name = match same {
                    Some((name, _)) if !self.checks.contains_key(name) => name.clone(),
                    _ => ServiceName(format!("floating/{}", self.started_check_count)),
                };
                let old = same.map(|(_, old)| old);
                let check = RunningCheck {
                    label: format!("health check {number} of {first_ip_of_group}"),
                    dependent_floating_ips: ips.clone(),
                    settings: settings.clone(),
                    health: old.map_or_else(
                        || EndpointHealth::from_known_health(false, Instant::now()),
                        |old| old.health.clone(),
                    ),
                    has_always_passed: old.and_then(|old| old.has_always_passed),
                    failure_to_run_check: old.and_then(|old| old.failure_to_run_check.clone()),
                };
                self.checks.insert(name, check);
            }
        }
        // The checker works on services, so each check becomes a service with this host as its backend.
        let services = self.checks.iter().map(|(name, check)| {
            let target =
                SocketAddr::from((Ipv4Addr::LOCALHOST, check.settings.port.unwrap_or_default()));
            let service = Service {
                health_check: Some(check.settings.clone()),
                endpoints: [(target, Endpoint::default())].into_iter().collect(),
                ..Service::default()
            };
            (name.clone(), service)
        });
        self.checker.sync_tasks(&DesiredState {
            services: services.collect(),
            ..DesiredState::default()
        });
    }

    /// Marks the health checks of the addresses that this host has (`held`) as healthy, unless they
    /// have ever failed. A restart or a new check then moves an address only after `fall` failures.
    pub(super) fn assume_healthy_for_held_addresses(&mut self, held: &BTreeSet<IpAddr>) {
        for check in self.checks.values_mut() {
            if !check.health.healthy
                && check.has_always_passed != Some(false)
                && check
                    .dependent_floating_ips
                    .iter()
                    .any(|ip| held.contains(ip))
            {
                check.health = EndpointHealth::from_known_health(true, Instant::now());
            }
        }
    }

    /// Records the result of a health check. Returns whether this may change the host's eligibility for
    /// a floating address, or the reason why it is ineligible.
    pub(crate) fn record_result(&mut self, result: CheckResult) -> bool {
        let is_current = self
            .checker
            .check_config_unless_result_is_stale(&result)
            .is_some();
        let Some(check) = self
            .checks
            .get_mut(&result.endpoint_key.0)
            .filter(|_| is_current)
        else {
            return false;
        };
        match result.outcome {
            Ok(()) => check.record_outcome(Ok(())),
            Err(CheckError::Backend(error)) => check.record_outcome(Err(error)),
            Err(CheckError::Host(cause)) => check.failure_to_run_check.replace(cause).is_none(),
        }
    }

    /// Returns a finding for each check that this host could not run the last time.
    pub(super) fn report_unrunnable_checks(&self) -> impl Iterator<Item = Finding> {
        self.checks.values().filter_map(|check| {
            let (label, cause) = (&check.label, check.failure_to_run_check.as_ref()?);
            let message = format!("{label} cannot run, and keeps its state: {cause}");
            Some(Finding::from_error(
                FindingId::CheckCannotRun,
                label,
                message,
            ))
        })
    }

    /// Returns a finding if a check of `group` keeps failing although this host has its address `held`.
    pub(super) fn report_failing_check_on_owner(
        &self,
        group: &FloatingAddressGroup,
        held: IpAddr,
    ) -> Option<Finding> {
        self.list_checks(group).find_map(|check| {
            let (label, health) = (&check.label, &check.health);
            let error = health.last_error.as_ref()?;
            let reason = match health.healthy {
                true if health.consecutive_results_contradicting_state <= 1 => return None,
                true => format!("until it has failed {} times", check.settings.fall),
                false => "because no other host passes".to_owned(),
            };
            let cause = format!("{label} fails on this host, which keeps the address {reason}");
            Some(
                Finding::new(FindingId::FloatingCheckFails, held, cause)
                    .with_evidence(error.clone()),
            )
        })
    }

    /// Returns the worst result among the health checks of `group`. `is_vacant` says that no other host
    /// has the group's addresses. A check that has never failed then need not pass `rise` times, so
    /// that clients do not wait after a boot.
    pub(super) fn evaluate_group_health(
        &self,
        group: &FloatingAddressGroup,
        is_vacant: bool,
    ) -> GroupHealth {
        let results = self
            .list_checks(group)
            .map(|check| check.evaluate_health(is_vacant));
        results.max().unwrap_or(GroupHealth::Passing)
    }

    fn list_checks(&self, group: &FloatingAddressGroup) -> impl Iterator<Item = &RunningCheck> {
        let checks = self.checks.values();
        checks.filter(|check| check.dependent_floating_ips.first().copied() == group.ips().next())
    }
}

impl RunningCheck {
    /// Records the outcome of one run of this check. Returns whether its [`GroupHealth`] may have
    /// changed.
    fn record_outcome(&mut self, outcome: Result<(), String>) -> bool {
        let read_state = |check: &Self| {
            let health = &check.health;
            (
                health.healthy,
                health.last_error.is_some(),
                check.has_always_passed,
            )
        };
        let (before, was_healthy) = (read_state(self), self.health.healthy);
        let is_first = self.has_always_passed.is_none();
        self.failure_to_run_check = None;
        self.has_always_passed = Some(outcome.is_ok() && self.has_always_passed != Some(false));
        self.health
            .record_result(&self.settings, outcome, Instant::now());
        match (&self.health.last_error, self.health.healthy) {
            (None, true) if !was_healthy || is_first => tracing::info!("{} passes", self.label),
            (Some(error), false) if was_healthy || is_first => {
                tracing::warn!("{} fails: {error}", self.label);
            }
            _ => {}
        }
        before != read_state(self)
    }

    fn evaluate_health(&self, is_vacant: bool) -> GroupHealth {
        let label = &self.label;
        let describe_rise = || format!("{label} has not yet passed `rise` times in a row");
        match (
            self.health.healthy,
            &self.health.last_error,
            self.has_always_passed,
        ) {
            (true, None, _) => GroupHealth::Passing,
            (true, Some(error), _) => GroupHealth::Faltering(format!("{label} fails: {error}")),
            (false, Some(error), _) => GroupHealth::Failing(format!("{label} fails: {error}")),
            (false, None, Some(true)) if is_vacant => GroupHealth::Passing,
            (false, None, Some(true)) => GroupHealth::Unknown(describe_rise()),
            (false, None, Some(false)) => GroupHealth::Recovering(describe_rise()),
            (false, None, None) => match &self.failure_to_run_check {
                Some(cause) => GroupHealth::Unrunnable(format!("{label} cannot run: {cause}")),
                None => GroupHealth::Unknown(format!("{label} has no result yet")),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use lb_model::FloatingAddressConfig;

    use super::*;

    /// Builds a group with a TCP check of each port, and the addresses with these last octets.
    fn build_group(octets: &[u8], ports: &[u16]) -> FloatingAddressGroup {
        let addresses = octets.iter().map(|&octet| FloatingAddressConfig {
            address: IpAddr::from([192, 0, 2, octet]).into(),
            interface: None,
        });
        let checks = ports.iter().map(|&port| HealthCheck {
            port: Some(port),
            rise: 2,
            fall: 2,
            ..HealthCheck::default()
        });
        FloatingAddressGroup {
            addresses: addresses.collect(),
            health_checks: checks.collect(),
            ..FloatingAddressGroup::default()
        }
    }

    fn start_checks(group: &FloatingAddressGroup) -> FloatingAddressHealthChecks {
        let mut checks = FloatingAddressHealthChecks::new(HealthChecker::new().0);
        checks.sync_checks(std::slice::from_ref(group));
        checks
    }

    /// Records results of the check of `port`: `+` for a pass, and `-` for a failure.
    fn record_outcomes(checks: &mut FloatingAddressHealthChecks, port: u16, outcomes: &str) {
        let mut all = checks.checks.values_mut();
        let check = all.find(|check| check.settings.port == Some(port)).unwrap();
        for outcome in outcomes.chars() {
            check.record_outcome((outcome == '+').then_some(()).ok_or("refused".to_owned()));
        }
    }

    fn judge(
        checks: &FloatingAddressHealthChecks,
        group: &FloatingAddressGroup,
        is_vacant: bool,
    ) -> String {
        let text = format!("{:?}", checks.evaluate_group_health(group, is_vacant));
        text.split('(').next().unwrap().to_owned()
    }

    #[tokio::test]
    async fn a_result_stays_with_its_check_when_checks_and_addresses_are_edited() {
        let mut checks = start_checks(&build_group(&[1], &[1, 2]));
        record_outcomes(&mut checks, 1, "++");
        record_outcomes(&mut checks, 2, "-");
        for (octets, ports, expected) in [
            (&[1][..], &[2, 1][..], "Failing"),
            (&[9, 1], &[1, 2], "Failing"),
            (&[9], &[1], "Passing"),
            (&[9], &[3], "Unknown"),
        ] {
            let group = build_group(octets, ports);
            checks.sync_checks(std::slice::from_ref(&group));
            assert_eq!(
                judge(&checks, &group, true),
                expected,
                "{octets:?} {ports:?}"
            );
        }
    }

    #[tokio::test]
    async fn rise_and_fall_hold_for_a_new_check_unless_the_address_has_no_owner() {
        let group = build_group(&[1], &[1]);
        for (is_held_by_this_host, outcomes, is_vacant, expected) in [
            (true, "", false, "Passing"),
            (true, "-", false, "Faltering"),
            (true, "--", false, "Failing"),
            (false, "", true, "Unknown"),
            (false, "+", false, "Unknown"),
            (false, "++", false, "Passing"),
            (false, "+", true, "Passing"),
            (false, "-+", true, "Recovering"),
        ] {
            let mut checks = start_checks(&group);
            checks.assume_healthy_for_held_addresses(
                &group.ips().filter(|_| is_held_by_this_host).collect(),
            );
            record_outcomes(&mut checks, 1, outcomes);
            assert_eq!(
                judge(&checks, &group, is_vacant),
                expected,
                "{is_held_by_this_host} {outcomes}"
            );
        }
    }
}
