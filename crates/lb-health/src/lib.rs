//! Active health checks of service endpoints.
//!
//! [`HealthChecker`] runs one task for each endpoint of a service that has a health check, and
//! delivers all results through one channel. [`HealthTracker`] applies the rise and fall thresholds
//! to the results, and is the only record of which endpoints are healthy. Neither touches the
//! kernel: the agent recompiles the maps when the tracker reports a state change.
//!
//! An unhealthy endpoint gets no new flows, but its existing flows continue unless the check has
//! `close_connections` and [`IsolatedBackendFailureTracker`] finds that it fails alone. If all endpoints are
//! unhealthy, clients are refused immediately, as in HAProxy and keepalived. The outage is then
//! visible, and clients that have an alternative can use it.
//!
//! This crate must not know the maps, or which addresses a node announces.
#![forbid(unsafe_code)]

mod checker;
mod command;
mod dns;
mod error;
mod http;
mod http_stream;
mod lone_failures;
mod probe;
mod scheduler;
mod tls;
mod tracker;

use std::net::SocketAddr;

use lb_model::{DesiredState, EndpointCondition, HealthCheck, ServiceName};

pub use self::lone_failures::IsolatedBackendFailureTracker;
pub use self::{
    checker::{CheckResult, HealthChecker},
    command::list_programs,
    error::CheckError,
    tracker::{EndpointHealth, HealthTracker, SavedHealthFreshness},
};

/// Identifies a health-checked endpoint by its service name and its address.
pub type EndpointKey = (ServiceName, SocketAddr);

/// Returns every endpoint that has a health check configured, together with that check.
pub fn endpoints_to_check(
    desired: &DesiredState,
) -> impl Iterator<Item = (EndpointKey, &HealthCheck)> {
    desired.services.iter().flat_map(|(name, service)| {
        let endpoints = service.endpoints.keys();
        let check = service.health_check.as_ref();
        check.into_iter().flat_map(move |check| {
            endpoints
                .clone()
                .map(move |&addr| ((name.clone(), addr), check))
        })
    })
}

/// Sets the condition of each unhealthy endpoint in `desired`, so that it gets no new flows.
pub fn mark_unhealthy_endpoints(desired: &mut DesiredState, tracker: &HealthTracker) {
    for (name, addr) in tracker.unhealthy_endpoints() {
        if let Some(service) = desired.services.get_mut(name)
            && let Some(endpoint) = service.endpoints.get_mut(addr)
        {
            endpoint.condition = EndpointCondition::Unhealthy;
        }
    }
}

/// Keeps new flows from the endpoints that await their first check, in each service that can do without them.
pub fn hold_back_unproven_endpoints(desired: &mut DesiredState, tracker: &HealthTracker) {
    for (name, unproven) in tracker.list_unproven_endpoints() {
        let Some(service) = desired.services.get_mut(name) else {
            continue;
        };
        let (unproven, others): (Vec<_>, Vec<_>) =
            (service.endpoints.iter_mut()).partition(|(addr, _)| unproven.contains(addr));
        if others.iter().any(|(_, endpoint)| endpoint.is_usable()) {
            for (_, endpoint) in unproven {
                endpoint.condition = EndpointCondition::Unhealthy;
            }
        }
    }
}
