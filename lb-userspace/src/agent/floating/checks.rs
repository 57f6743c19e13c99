//! Runs the checks that make this host eligible for floating addresses.
//!
//! The results are not saved as those of backends are: after a reboot, a host must pass its checks
//! again before it takes an address.

use std::{
    collections::BTreeMap,
    net::{Ipv4Addr, SocketAddr},
    time::Instant,
};

use lb_model::{DesiredState, Endpoint, FloatingGroup, HealthCheck, Service, ServiceName};

use crate::health::{CheckError, CheckResult, EndpointKey, HealthChecker, HealthTracker};

/// The running checks of all floating groups, and their results.
pub(crate) struct FloatingChecks {
    checker: HealthChecker,
    tracker: HealthTracker,
    /// The checks that this host could not run the last time, each with the cause.
    host_errors: BTreeMap<EndpointKey, String>,
}

impl FloatingChecks {
    pub(crate) fn new(checker: HealthChecker) -> Self {
        Self {
            checker,
            tracker: HealthTracker::default(),
            host_errors: BTreeMap::new(),
        }
    }

    /// Starts the checks of `groups`, and stops all others.
    pub(super) fn sync_checks(&mut self, groups: &[FloatingGroup]) {
        // The checker works on services, so each check becomes a service with this host as its backend.
        let checks = groups.iter().flat_map(list_checks);
        let services = checks.map(|((name, target), check)| {
            let service = Service {
                health_check: Some(check.clone()),
                endpoints: [(target, Endpoint::default())].into_iter().collect(),
                ..Service::default()
            };
            (name, service)
        });
        let desired = DesiredState {
            services: services.collect(),
            ..DesiredState::default()
        };
        self.tracker
            .sync_endpoints(&desired, |_| None, Instant::now());
        self.checker.sync_tasks(&desired);
        self.host_errors.clear();
    }

    /// Records the result of a check. Returns whether this host's eligibility, or the reason for its
    /// lack, may have changed.
    pub(crate) fn record_result(&mut self, result: CheckResult) -> bool {
        let Some(check) = self.checker.health_check_config_of_current_task(&result) else {
            return false;
        };
        let key = result.endpoint_key;
        let outcome = match result.outcome {
            Ok(()) => Ok(()),
            Err(CheckError::Backend(error)) => Err(error),
            Err(CheckError::Host(cause)) => {
                let is_new = self
                    .host_errors
                    .insert(key.clone(), cause.clone())
                    .is_none();
                if is_new {
                    tracing::warn!("{} cannot run on this host: {cause}", key.0);
                }
                return is_new;
            }
        };
        self.host_errors.remove(&key);
        let now = Instant::now();
        let has_changed = self
            .tracker
            .record_result(&key, check, outcome.clone(), now);
        match outcome {
            Ok(()) if has_changed => tracing::info!("{} passes", key.0),
            Err(error) if has_changed => tracing::warn!("{} fails: {error}", key.0),
            _ => {}
        }
        has_changed
    }

    /// Returns a warning for each check that this host could not run the last time.
    pub(crate) fn host_error_warnings(&self) -> impl Iterator<Item = String> {
        let errors = self.host_errors.iter();
        errors.map(|((name, _), cause)| format!("{name} cannot run, and keeps its state: {cause}"))
    }

    /// Describes the first check of `group` that has failed repeatedly, but not yet `fall` times.
    pub(super) fn find_pending_failure(&self, group: &FloatingGroup) -> Option<String> {
        list_checks(group).find_map(|(key, check)| {
            let health = self.tracker.get(&key).filter(|health| health.healthy)?;
            let (failures, error) = (health.consecutive_opposite_results, health.last_error.as_ref()?);
            (failures > 1).then(|| {
                format!(
                    "{} has failed {failures} times on this host, which keeps the address until it \
                     has failed {} times: {error}; check that the server runs, and that no firewall \
                     drops its packets",
                    key.0, check.fall
                )
            })
        })
    }

    /// Describes the first check of `group` that this host does not pass. A check without a result
    /// passes only if the group `is_held` here, so that a restart or a new check moves no address.
    pub(super) fn find_failure(&self, group: &FloatingGroup, is_held: bool) -> Option<String> {
        list_checks(group).find_map(|(key, _)| {
            let (name, health) = (&key.0, self.tracker.get(&key)?);
            if !health.has_been_checked {
                return (!is_held).then(|| match self.host_errors.get(&key) {
                    Some(cause) => format!("{name} cannot run: {cause}"),
                    None => format!("{name} has no result yet"),
                });
            }
            (!health.healthy).then(|| match &health.last_error {
                Some(error) => format!("{name} fails: {error}"),
                None => format!("{name} has not yet passed `rise` times in a row"),
            })
        })
    }
}

/// Returns the checks of `group`, each with its name and target.
fn list_checks(group: &FloatingGroup) -> impl Iterator<Item = (EndpointKey, &HealthCheck)> {
    let first_ip = group.ips().next();
    let checks = (1..).zip(&group.health_checks);
    checks.filter_map(move |(number, check): (u32, _)| {
        let name = ServiceName(format!("health check {number} of {}", first_ip?));
        let target = SocketAddr::from((Ipv4Addr::LOCALHOST, check.port.unwrap_or_default()));
        Some(((name, target), check))
    })
}
