//! Slow start: raises the weight of an endpoint in steps after it has begun to receive new flows.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    time::{Duration, Instant},
};

use lb_model::{DesiredState, Endpoint, EndpointCondition, Service, ServiceName, ServiceSubset};

/// The number of steps in which an endpoint reaches its full weight.
const STEPS: u32 = 10;

/// The ready endpoints of the services that have a slow start.
pub(crate) struct SlowStarts {
    services: ServiceSubset,
    /// The time at which each endpoint became ready. `None` if it was ready when its service got a
    /// slow start or the agent started.
    ready_since: BTreeMap<ServiceName, BTreeMap<SocketAddr, Option<Instant>>>,
    /// The current step of each endpoint that is in its slow start.
    current_step_by_endpoint: BTreeMap<ServiceName, BTreeMap<SocketAddr, u32>>,
    next_step_at: Option<Instant>,
}

impl Default for SlowStarts {
    fn default() -> Self {
        Self {
            services: ServiceSubset::with_predicate(|service| service.slow_start.is_some()),
            ready_since: BTreeMap::new(),
            current_step_by_endpoint: BTreeMap::new(),
            next_step_at: None,
        }
    }
}

impl SlowStarts {
    /// Starts, advances and ends the slow starts. Returns whether any step has changed.
    pub(crate) fn update_steps(&mut self, effective_desired: &DesiredState, now: Instant) -> bool {
        let mut previous = std::mem::take(self);
        previous.services.update(&effective_desired.services);
        self.services = previous.services;
        for (name, service) in self.services.iter() {
            let Some(duration) = service.slow_start else {
                continue;
            };
            let ready_since = find_when_endpoints_became_ready(
                service,
                previous.ready_since.remove(name).as_ref(),
                now,
            );
            for (&address, &since) in &ready_since {
                if let Some((step, ends_at)) = since.and_then(|since| {
                    compute_current_step_and_end_time(since, duration / STEPS, now)
                }) {
                    self.current_step_by_endpoint
                        .entry(name.clone())
                        .or_default()
                        .insert(address, step);
                    self.next_step_at =
                        Some(self.next_step_at.map_or(ends_at, |at| at.min(ends_at)));
                }
            }
            self.ready_since.insert(name.clone(), ready_since);
        }
        self.current_step_by_endpoint != previous.current_step_by_endpoint
    }

    /// Lowers the share of new flows for the endpoints that are in slow start. Weights are integers, so
    /// this multiplies the weight of such an endpoint by its current step, and the weights of the
    /// service's other endpoints by `STEPS`.
    pub(crate) fn scale_weights(&self, effective_desired: &mut DesiredState) {
        for (name, steps) in &self.current_step_by_endpoint {
            let service = effective_desired.services.get_mut(name);
            for (address, endpoint) in service
                .into_iter()
                .flat_map(|service| &mut service.endpoints)
            {
                endpoint.weight *= steps.get(address).unwrap_or(&STEPS);
            }
        }
    }

    /// Returns whether the weight of an endpoint is due to rise.
    pub(crate) fn is_step_due(&self, now: Instant) -> bool {
        self.next_step_at.is_some_and(|at| at <= now)
    }
}

/// Returns the time at which each ready endpoint of `service` became ready. `previous` is the result of
/// the last call: an endpoint that it lacks has become ready `now`. Without `previous`, all times are
/// `None`.
fn find_when_endpoints_became_ready(
    service: &Service,
    previous: Option<&BTreeMap<SocketAddr, Option<Instant>>>,
    now: Instant,
) -> BTreeMap<SocketAddr, Option<Instant>> {
    let is_ready =
        |endpoint: &Endpoint| endpoint.condition == EndpointCondition::Ready && endpoint.weight > 0;
    let ready = service
        .endpoints
        .iter()
        .filter(|(_, endpoint)| is_ready(endpoint));
    let ready_since = |address| previous?.get(address).copied().unwrap_or(Some(now));
    ready
        .map(|(address, _)| (*address, ready_since(address)))
        .collect()
}

/// Returns the current step of an endpoint, from 1, and the time at which that step ends. Returns
/// `None` after the last step.
fn compute_current_step_and_end_time(
    ready_since: Instant,
    step_duration: Duration,
    now: Instant,
) -> Option<(u32, Instant)> {
    let mut steps = (1..=STEPS).map(|step| (step, ready_since + step_duration * step));
    steps.find(|&(_, ends_at)| now < ends_at)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the weights of a service with a slow start of 10 s, whose endpoints have `weights`.
    fn scale(slow_starts: &mut SlowStarts, weights: &[u32], now: Instant) -> Vec<u32> {
        let endpoints = (1..).zip(weights).map(|(host, &weight)| {
            (
                ([10, 0, 0, host], 80).into(),
                Endpoint {
                    weight,
                    ..Endpoint::default()
                },
            )
        });
        let service = Service {
            slow_start: Some(Duration::from_secs(10)),
            endpoints: endpoints.collect(),
            ..Service::default()
        };
        let mut desired = DesiredState::default();
        desired
            .services
            .insert(ServiceName("-/web".to_owned()), service);
        slow_starts.update_steps(&desired, now);
        slow_starts.scale_weights(&mut desired);
        let endpoints = desired
            .services
            .values()
            .flat_map(|service| service.endpoints.values());
        endpoints.map(|endpoint| endpoint.weight).collect()
    }

    #[test]
    fn a_new_or_returning_endpoint_reaches_its_weight_in_ten_steps() {
        let (start, slow_starts) = (Instant::now(), &mut SlowStarts::default());
        let at = |seconds| start + Duration::from_secs(seconds);
        assert_eq!(scale(slow_starts, &[2], at(0)), [2]);
        assert_eq!(scale(slow_starts, &[2, 3], at(1)), [20, 3]);
        assert!(!slow_starts.is_step_due(at(1)) && slow_starts.is_step_due(at(2)));
        assert_eq!(scale(slow_starts, &[2, 3], at(5)), [20, 15]);
        assert_eq!(scale(slow_starts, &[2, 3], at(11)), [2, 3]);
        assert!(!slow_starts.is_step_due(at(99)));
        assert_eq!(scale(slow_starts, &[0, 3], at(12)), [0, 3]);
        assert_eq!(scale(slow_starts, &[2, 3], at(13)), [2, 30]);
    }
}
