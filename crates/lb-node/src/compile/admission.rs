//! Admits as much of a desired state as fits into the maps.
//!
//! A cluster has many users, and one excess or oversized Service must not block updates for all
//! others. Such a Service gets a smaller table if that is enough. Otherwise it is served partly or
//! not at all.

use std::collections::BTreeMap;

use lb_common::Algorithm;
use lb_model::{DesiredState, NodeFacts, Service, ServiceName};

use super::{
    CompileCache, CompileError, Result, SOURCE_RANGES, compile_full, compile_incremental,
    compile_with_cache,
    image::{LiveMapState, MapImage},
};

/// A requested state, together with the part of it that fits into the maps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Admission {
    /// The full effective state (with addresses assigned and health applied) that was passed to the
    /// compiler.
    pub requested: DesiredState,
    /// The state that is actually served, after degrading the services that do not fit.
    pub admitted: DesiredState,
    /// The services that are not served as requested, by name.
    pub degraded: BTreeMap<ServiceName, Degradation>,
    /// Whether `degraded` was carried over from the previous compile without checking again whether
    /// those services fit.
    pub carried_over: bool,
}

/// Describes how and why a service is not served as requested.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Degradation {
    fallback: Fallback,
    /// A message for the user that states the fallback and the reason.
    pub message: String,
}

/// The fallback for a service that does not fit into the maps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fallback {
    /// Use round robin, whose table needs only about one slot per endpoint.
    UseRoundRobin,
    /// Do not serve the load balancer addresses, which are the ones that source ranges restrict.
    DropLoadBalancerFrontends,
    /// Do not serve the service at all.
    DropService,
}

/// Compiles like [`compile_incremental`], but degrades services that do not fit instead of failing.
/// Returns the image and the admitted state.
///
/// Live services keep their resources. New services, which after a start means all services, are
/// admitted in name order. If there are too many source ranges, the service with the most ranges
/// loses its load balancer addresses, and a new service does so before one that was already served.
/// The result is deterministic.
///
/// # Errors
///
/// Fails if the error cannot be attributed to a single service.
pub fn compile_with_admission(
    previous: Option<((&Admission, &NodeFacts), &MapImage)>,
    (requested, node_facts): (&DesiredState, &NodeFacts),
    live_state: &LiveMapState,
    cache: &mut CompileCache,
) -> Result<(MapImage, Admission)> {
    let previous_admission = previous.map(|((admission, _), _)| admission);
    let mut admission = Admission::from_previous(requested, previous_admission);
    let current = (&admission.admitted, node_facts);
    let mut compiled = match previous {
        Some(((previous_admission, previous_facts), image)) => compile_incremental(
            ((&previous_admission.admitted, previous_facts), image),
            current,
            live_state,
            cache,
        ),
        None => compile_with_cache(&admission.admitted, node_facts, live_state, cache),
    };
    loop {
        match compiled {
            Ok(image) => return Ok((image, admission)),
            Err(error) => admission.degrade_for_error(error, previous_admission)?,
        }
        // The retry is part of the same compile, so it does not reset the Maglev table cache.
        compiled = compile_full(
            &admission.admitted,
            node_facts,
            live_state,
            &mut cache.maglev_tables,
        )
        .map(|(image, _)| image);
    }
}

impl Admission {
    /// Returns an admission that serves all of `requested`.
    pub fn admit_all(requested: &DesiredState) -> Self {
        Self {
            requested: requested.clone(),
            admitted: requested.clone(),
            degraded: BTreeMap::new(),
            carried_over: false,
        }
    }

    /// Starts an admission for `requested`. Carries over the previous degradations if the services
    /// still need the same resources.
    fn from_previous(requested: &DesiredState, previous: Option<&Self>) -> Self {
        let mut admission = Self::admit_all(requested);
        let Some(previous) = previous.filter(|admission| {
            !admission.degraded.is_empty() && admission.has_same_resource_needs(requested)
        }) else {
            return admission;
        };
        for (name, degradation) in &previous.degraded {
            admission.degrade_service(name.clone(), degradation.clone());
        }
        admission.carried_over = true;
        admission
    }

    fn has_same_resource_needs(&self, requested: &DesiredState) -> bool {
        let size = |service: &Service| {
            (
                service.algorithm,
                service.maglev_slots,
                service.source_ranges.len(),
            )
        };
        let sizes = |state: &DesiredState| -> Vec<_> {
            let services = state.services.iter();
            services
                .map(|(name, service)| (name.clone(), size(service)))
                .collect()
        };
        sizes(&self.requested) == sizes(requested)
    }

    /// Degrades the service that caused `error`. Returns the error if no single service caused it.
    fn degrade_for_error(&mut self, error: CompileError, previous: Option<&Self>) -> Result<()> {
        let culprit = match &error {
            CompileError::SlotsExhausted { service, .. } => {
                let services = &self.admitted.services;
                let hashed = services
                    .get(service)
                    .is_some_and(|service| service.algorithm.is_hash_based());
                let fallback = if hashed {
                    Fallback::UseRoundRobin
                } else {
                    Fallback::DropService
                };
                Some((service.clone(), fallback))
            }
            CompileError::DuplicateFrontend { second: name, .. }
            | CompileError::MixedProtocols(name)
            | CompileError::ServiceIndicesExhausted(name) => {
                Some((name.clone(), Fallback::DropService))
            }
            CompileError::CapacityExceeded { resource, .. } if *resource == SOURCE_RANGES => self
                .service_with_most_source_ranges(previous)
                .map(|name| (name, Fallback::DropLoadBalancerFrontends)),
            CompileError::BackendIndicesExhausted { .. }
            | CompileError::CapacityExceeded { .. } => None,
        };
        let Some((name, fallback)) =
            culprit.filter(|(name, _)| self.admitted.services.contains_key(name))
        else {
            return Err(error);
        };
        let served = match fallback {
            Fallback::UseRoundRobin => "served by round robin",
            Fallback::DropLoadBalancerFrontends => "not served at its load balancer addresses",
            Fallback::DropService => "not served",
        };
        let message = format!("{name} is {served}: {error}");
        self.degrade_service(name, Degradation { fallback, message });
        Ok(())
    }

    /// Returns the service with the most source ranges, preferring services that were not
    /// previously served with that many.
    fn service_with_most_source_ranges(&self, previous: Option<&Self>) -> Option<ServiceName> {
        let range_count = |service: &Service| match service.frontends.is_empty() {
            true => 0,
            false => service.source_ranges.len(),
        };
        let was_served = |name: &ServiceName, ranges: usize| {
            let previous_service =
                previous.and_then(|admission| admission.admitted.services.get(name));
            previous_service.is_some_and(|service| range_count(service) >= ranges)
        };
        let services = self.admitted.services.iter();
        let range_counts = services.map(|(name, service)| (name, range_count(service)));
        let most = range_counts
            .filter(|(_, ranges)| *ranges > 0)
            .max_by_key(|&(name, ranges)| (!was_served(name, ranges), ranges));
        most.map(|(name, _)| name.clone())
    }

    fn degrade_service(&mut self, name: ServiceName, degradation: Degradation) {
        let services = &mut self.admitted.services;
        match degradation.fallback {
            Fallback::UseRoundRobin => {
                if let Some(service) = services.get_mut(&name) {
                    service.algorithm = Algorithm::RoundRobin;
                }
            }
            Fallback::DropLoadBalancerFrontends => {
                if let Some(service) = services.get_mut(&name) {
                    service.frontends.clear();
                }
            }
            Fallback::DropService => drop(services.remove(&name)),
        }
        self.degraded.insert(name, degradation);
    }
}
