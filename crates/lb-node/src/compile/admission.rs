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

/// A desired state, together with the part of it that fits into the BPF maps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MapCapacityAdmission {
    /// The full effective state (with addresses assigned and health applied) that was passed to the
    /// compiler.
    pub requested_state: DesiredState,
    /// The state that is actually served. Services that do not fit into the BPF maps have a smaller
    /// lookup table in it, have fewer frontends, or are left out.
    pub admitted_state: DesiredState,
    /// The services that are not served as requested, by name.
    pub services_over_capacity: BTreeMap<ServiceName, OverCapacityOutcome>,
    /// Whether the list of services that do not fit into the BPF maps was copied from the previous
    /// compile without checking it again.
    pub reuses_previous_fallbacks: bool,
}

/// Describes how a service that does not fit into the BPF maps is reduced, and why.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OverCapacityOutcome {
    fallback: OverCapacityFallback,
    /// A message for the user that states why the service does not fit into the BPF maps, and what
    /// is served instead.
    pub message: String,
}

/// The fallback for a service that does not fit into the maps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OverCapacityFallback {
    /// Serve the oversized service by round robin, whose lookup table needs only about one slot per
    /// endpoint.
    UseRoundRobin,
    /// Stop serving the load balancer addresses of a service with too many source ranges. The
    /// ranges restrict only those addresses.
    DropLoadBalancerFrontends,
    /// Do not serve the service at all, because it does not fit into the BPF maps.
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
pub fn compile_within_map_capacity(
    previous: Option<((&MapCapacityAdmission, &NodeFacts), &MapImage)>,
    (requested, node_facts): (&DesiredState, &NodeFacts),
    live_state: &LiveMapState,
    cache: &mut CompileCache,
) -> Result<(MapImage, MapCapacityAdmission)> {
    let previous_admission = previous.map(|((admission, _), _)| admission);
    let mut admission =
        MapCapacityAdmission::reusing_previous_fallbacks(requested, previous_admission);
    let current = (&admission.admitted_state, node_facts);
    let mut compiled = match previous {
        Some(((previous_admission, previous_facts), image)) => compile_incremental(
            ((&previous_admission.admitted_state, previous_facts), image),
            current,
            live_state,
            cache,
        ),
        None => compile_with_cache(&admission.admitted_state, node_facts, live_state, cache),
    };
    loop {
        match compiled {
            Ok(image) => return Ok((image, admission)),
            Err(error) => admission.apply_fallback_for_error(error, previous_admission)?,
        }
        // The retry is part of the same compile, so it does not reset the Maglev table cache.
        compiled = compile_full(
            &admission.admitted_state,
            node_facts,
            live_state,
            &mut cache.maglev_tables,
        )
        .map(|(image, _)| image);
    }
}

impl MapCapacityAdmission {
    /// Returns the result for the case that all of `requested` fits into the BPF maps.
    pub fn admit_all(requested: &DesiredState) -> Self {
        Self {
            requested_state: requested.clone(),
            admitted_state: requested.clone(),
            services_over_capacity: BTreeMap::new(),
            reuses_previous_fallbacks: false,
        }
    }

    /// Starts fitting `requested` into the BPF maps. Services that did not fit last time keep their
    /// fallbacks if all services still need the same resources.
    fn reusing_previous_fallbacks(requested: &DesiredState, previous: Option<&Self>) -> Self {
        let mut admission = Self::admit_all(requested);
        let Some(previous) = previous.filter(|admission| {
            !admission.services_over_capacity.is_empty()
                && admission.has_same_resource_needs(requested)
        }) else {
            return admission;
        };
        for (name, degradation) in &previous.services_over_capacity {
            admission.apply_fallback_to_service(name.clone(), degradation.clone());
        }
        admission.reuses_previous_fallbacks = true;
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
        sizes(&self.requested_state) == sizes(requested)
    }

    /// Shrinks or drops the service that caused the capacity `error`. Returns the error if no
    /// single service caused it.
    fn apply_fallback_for_error(
        &mut self,
        error: CompileError,
        previous: Option<&Self>,
    ) -> Result<()> {
        let culprit = match &error {
            CompileError::SlotsExhausted { service, .. } => {
                let services = &self.admitted_state.services;
                let hashed = services
                    .get(service)
                    .is_some_and(|service| service.algorithm.is_hash_based());
                let fallback = if hashed {
                    OverCapacityFallback::UseRoundRobin
                } else {
                    OverCapacityFallback::DropService
                };
                Some((service.clone(), fallback))
            }
            CompileError::DuplicateFrontend { second: name, .. }
            | CompileError::MixedProtocols(name)
            | CompileError::ServiceIndicesExhausted(name) => {
                Some((name.clone(), OverCapacityFallback::DropService))
            }
            CompileError::CapacityExceeded { resource, .. } if *resource == SOURCE_RANGES => self
                .service_with_most_source_ranges(previous)
                .map(|name| (name, OverCapacityFallback::DropLoadBalancerFrontends)),
            CompileError::BackendIndicesExhausted { .. }
            | CompileError::CapacityExceeded { .. } => None,
        };
        let Some((name, fallback)) =
            culprit.filter(|(name, _)| self.admitted_state.services.contains_key(name))
        else {
            return Err(error);
        };
        let served = match fallback {
            OverCapacityFallback::UseRoundRobin => "served by round robin",
            OverCapacityFallback::DropLoadBalancerFrontends => {
                "not served at its load balancer addresses"
            }
            OverCapacityFallback::DropService => "not served",
        };
        let message = format!("{name} is {served}: {error}");
        self.apply_fallback_to_service(name, OverCapacityOutcome { fallback, message });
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
                previous.and_then(|admission| admission.admitted_state.services.get(name));
            previous_service.is_some_and(|service| range_count(service) >= ranges)
        };
        let services = self.admitted_state.services.iter();
        let range_counts = services.map(|(name, service)| (name, range_count(service)));
        let most = range_counts
            .filter(|(_, ranges)| *ranges > 0)
            .max_by_key(|&(name, ranges)| (!was_served(name, ranges), ranges));
        most.map(|(name, _)| name.clone())
    }

    fn apply_fallback_to_service(&mut self, name: ServiceName, degradation: OverCapacityOutcome) {
        let services = &mut self.admitted_state.services;
        match degradation.fallback {
            OverCapacityFallback::UseRoundRobin => {
                if let Some(service) = services.get_mut(&name) {
                    service.algorithm = Algorithm::RoundRobin;
                }
            }
            OverCapacityFallback::DropLoadBalancerFrontends => {
                if let Some(service) = services.get_mut(&name) {
                    service.frontends.clear();
                }
            }
            OverCapacityFallback::DropService => drop(services.remove(&name)),
        }
        self.services_over_capacity.insert(name, degradation);
    }
}
