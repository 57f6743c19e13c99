//! What a Service depends on, and what it comes to.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Endpoints, Service};
use lb_common::Protocol;
use lb_model::ServiceName;

use super::{Slice, Sourced};

/// All that a Service depends on.
#[derive(Debug)]
pub(super) struct Input {
    pub(super) service: Arc<Sourced<Service>>,
    pub(super) slices: Vec<Arc<Sourced<Slice>>>,
    /// Where there are no slices.
    pub(super) legacy: Option<Arc<Sourced<Endpoints>>>,
    /// Whether addresses come from pools.
    pub(super) pooled: bool,
}

/// One port of a Service, as its endpoints are looked up by it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Port {
    /// Empty where the port has no name.
    pub(super) name: String,
    pub(super) number: u16,
    /// `targetPort` where it is a number.
    pub(super) target: Option<u16>,
    /// `nodePort` where there is one.
    pub(super) on_node: Option<u16>,
    pub(super) protocol: Protocol,
}

/// What one Kubernetes Service comes to.
#[derive(Debug, Default)]
pub(super) struct Found {
    /// A service for each port; none where nobody reaches it. Those that take their address
    /// from a pool may have no frontend yet.
    pub(super) ports: Vec<(ServiceName, Arc<lb_model::Service>)>,
    /// It as a load balancer, where naru is that; the labels of its namespace are not known yet.
    pub(super) balancer: Option<Arc<lb_model::Balancer>>,
}

impl PartialEq for Input {
    fn eq(&self, other: &Self) -> bool {
        let one = |it: &Option<Arc<Sourced<Endpoints>>>| it.as_ref().map(Arc::as_ptr);
        let all = |it: &[Arc<Sourced<Slice>>]| it.iter().map(Arc::as_ptr).collect::<Vec<_>>();
        Arc::ptr_eq(&self.service, &other.service)
            && all(&self.slices) == all(&other.slices)
            && one(&self.legacy) == one(&other.legacy)
            && self.pooled == other.pooled
    }
}
