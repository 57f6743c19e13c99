//! The inputs and the output of translating one Service.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Endpoints, Service};
use lb_common::Protocol;
use lb_model::ServiceName;

use super::{CompactSlice, Sourced};

/// All objects and options that the translation of one Service depends on.
#[derive(Debug)]
pub(super) struct ServiceInputs {
    pub(super) service: Arc<Sourced<Service>>,
    pub(super) slices: Vec<Arc<Sourced<CompactSlice>>>,
    /// The Service's Endpoints object. Set only if it has no EndpointSlices.
    pub(super) legacy_endpoints: Option<Arc<Sourced<Endpoints>>>,
    /// Whether load balancer IPs are allocated from pools.
    pub(super) pools_only: bool,
}

/// A validated entry of a Service's `spec.ports`, used to look up its endpoints.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ParsedPort {
    /// The port's name, or an empty string if it is unnamed.
    pub(super) name: String,
    pub(super) number: u16,
    /// The `targetPort`, if it is given as a number.
    pub(super) target_port: Option<u16>,
    /// The `nodePort`, if one is set.
    pub(super) node_port: Option<u16>,
    pub(super) protocol: Protocol,
}

/// The result of translating one Kubernetes Service.
#[derive(Debug, Default)]
pub(super) struct TranslatedService {
    /// One service for each reachable port. A service whose address comes from a pool may have no
    /// frontend yet.
    pub(super) ports: Vec<(ServiceName, Arc<lb_model::Service>)>,
    /// The request for load balancer IPs, if Naru is the Service's load balancer. The caller fills
    /// in the namespace labels.
    pub(super) address_request: Option<Arc<lb_model::AddressRequest>>,
}

impl PartialEq for ServiceInputs {
    fn eq(&self, other: &Self) -> bool {
        let legacy_ptr =
            |legacy: &Option<Arc<Sourced<Endpoints>>>| legacy.as_ref().map(Arc::as_ptr);
        let slice_ptrs = |slices: &[Arc<Sourced<CompactSlice>>]| {
            slices.iter().map(Arc::as_ptr).collect::<Vec<_>>()
        };
        Arc::ptr_eq(&self.service, &other.service)
            && slice_ptrs(&self.slices) == slice_ptrs(&other.slices)
            && legacy_ptr(&self.legacy_endpoints) == legacy_ptr(&other.legacy_endpoints)
            && self.pools_only == other.pools_only
    }
}
