//! The inputs and the output of translating one Service, and the inputs of the Gateways.

use std::{collections::BTreeSet, net::IpAddr, sync::Arc};

use k8s_openapi::api::core::v1::{Endpoints, Service};
use lb_common::Protocol;
use lb_model::ServiceName;

use super::{CompactEndpointSlice, KubernetesObjects, WithOrigin};
use crate::{
    Diagnostics,
    gateway::types::{Gateway, GatewayClass, ReferenceGrant, TcpRoute, UdpRoute},
};

type Objects<T> = Vec<Arc<WithOrigin<T>>>;

/// All objects and options that the translation of one Service depends on.
#[derive(Debug)]
pub(super) struct ServiceTranslationInputs {
    pub(super) service: Arc<WithOrigin<Service>>,
    pub(super) slices: Vec<Arc<WithOrigin<CompactEndpointSlice>>>,
    /// The Service's Endpoints object. Set only if it has no EndpointSlices.
    pub(super) legacy_endpoints: Option<Arc<WithOrigin<Endpoints>>>,
    /// The Service's Endpoints object, converted to one EndpointSlice for each of its `subsets`. It is
    /// stored so that the conversion is not repeated for each port.
    pub(super) legacy_slices: Vec<CompactEndpointSlice>,
    /// Whether load balancer IPs are allocated only from pools.
    pub(super) allocate_only_from_pools: bool,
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
    /// One load-balanced service for each reachable port of the Kubernetes Service. Load balancer IPs
    /// that come from a pool are not included, because they are allocated later.
    pub(super) ports: Vec<(ServiceName, Arc<lb_model::Service>)>,
    /// The request for load balancer IPs, if Naru is the Service's load balancer. The caller fills
    /// in the namespace labels.
    pub(super) address_request: Option<Arc<lb_model::AddressRequest>>,
    /// The IPs that another load balancer has assigned to the Service. Naru serves them like
    /// `spec.externalIPs`.
    pub(super) ips_from_other_load_balancer: BTreeSet<IpAddr>,
    /// The reason why the Service is refused, if it exceeds the limit on frontends, backends or source
    /// ranges. `ports` is then empty.
    pub(super) size_limit_error: Option<String>,
}

/// The cached translation of one Service, with the inputs that produced it.
#[derive(Debug)]
pub(super) struct CachedServiceTranslation {
    pub(super) input: ServiceTranslationInputs,
    pub(super) translated: TranslatedService,
    /// The problems and warnings from translating the Service.
    pub(super) diagnostics: Diagnostics,
}

impl PartialEq for ServiceTranslationInputs {
    fn eq(&self, other: &Self) -> bool {
        let legacy_ptr =
            |legacy: &Option<Arc<WithOrigin<Endpoints>>>| legacy.as_ref().map(Arc::as_ptr);
        let slice_ptrs = |slices: &[Arc<WithOrigin<CompactEndpointSlice>>]| {
            slices.iter().map(Arc::as_ptr).collect::<Vec<_>>()
        };
        Arc::ptr_eq(&self.service, &other.service)
            && slice_ptrs(&self.slices) == slice_ptrs(&other.slices)
            && legacy_ptr(&self.legacy_endpoints) == legacy_ptr(&other.legacy_endpoints)
            && self.allocate_only_from_pools == other.allocate_only_from_pools
    }
}

/// All objects of the Gateway API. They are few, so a change of one translates them all.
#[derive(Debug, Default)]
pub(crate) struct GatewayObjects {
    pub(crate) classes: Objects<GatewayClass>,
    pub(crate) gateways: Objects<Gateway>,
    pub(crate) tcp_routes: Objects<TcpRoute>,
    pub(crate) udp_routes: Objects<UdpRoute>,
    pub(crate) grants: Objects<ReferenceGrant>,
}

impl GatewayObjects {
    pub(super) fn select_from(objects: &KubernetesObjects) -> Self {
        Self {
            classes: objects.gateway_classes.clone(),
            gateways: objects.gateways.clone(),
            tcp_routes: objects.tcp_routes.clone(),
            udp_routes: objects.udp_routes.clone(),
            grants: objects.reference_grants.clone(),
        }
    }
}
