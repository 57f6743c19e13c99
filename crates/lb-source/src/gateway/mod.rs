//! Gateway API support for TCP and UDP. Decides which Gateways, listeners and routes are accepted
//! (a [`GatewayEvaluation`]), and derives their status from that, without any I/O.
//!
//! The node agents and the controller each run this evaluation, and reach the same result.
//! [`crate::kubernetes`] turns each Gateway into an address request and each listener into a service,
//! so later stages do not deal with routes.
//!
//! An invalid object never falls back to an earlier version: a route must lose a backend as soon as
//! its ReferenceGrant is deleted, and the status must describe the current generation.

mod listeners;
pub(crate) mod plan;
mod routes;
mod status;
pub mod types;

use std::{collections::BTreeMap, net::IpAddr, sync::Arc};

use k8s_openapi::api::core::v1::Service;
use lb_model::CauseAndRemedy;

use self::{
    plan::{CONTROLLER_NAME, ObjectIdentityAndStatus, fail_condition},
    types::{Gateway, GatewayClass, ReferenceGrant, TcpRoute, UdpRoute},
};
pub use self::{
    plan::{GatewayEvaluation, parse_gateway_name},
    status::{GatewayAddressAllocation, GatewayStatus, StatusPatch},
};
use crate::{
    Diagnostics,
    metallb::MetalLbConfig,
    object::{ObjectKey, WithOrigin},
};

type ObjectIndex<'a, T> = BTreeMap<ObjectKey, &'a Arc<WithOrigin<T>>>;

/// The Kubernetes objects needed to decide which Gateways, listeners and routes are served.
pub(crate) struct GatewayInputs<'a> {
    pub(crate) classes: ObjectIndex<'a, GatewayClass>,
    pub(crate) gateways: ObjectIndex<'a, Gateway>,
    pub(crate) tcp_routes: ObjectIndex<'a, TcpRoute>,
    pub(crate) udp_routes: ObjectIndex<'a, UdpRoute>,
    pub(crate) grants: ObjectIndex<'a, ReferenceGrant>,
    pub(crate) find_service: &'a dyn Fn(&ObjectKey) -> Option<&'a WithOrigin<Service>>,
    /// The parsed MetalLB configuration, used here only to look up namespace labels.
    pub(crate) metallb_config: &'a MetalLbConfig,
}

/// Validates the Gateway API objects and decides which Gateways, listeners and routes are served.
pub(crate) fn evaluate_gateway_objects(
    inputs: &GatewayInputs<'_>,
    diagnostics: &mut Diagnostics,
) -> GatewayEvaluation {
    let mut plan = GatewayEvaluation::default();
    for (name, class) in &inputs.classes {
        let spec = &class.object.spec;
        if spec.controller_name == CONTROLLER_NAME {
            let accepted = spec.parameters_ref.as_ref().map_or(Ok(()), |_| {
                fail_condition(
                    "InvalidParameters",
                    "Naru has no parameters",
                    &format!("remove parametersRef from GatewayClass {name}"),
                )
            });
            plan.classes
                .push((ObjectIdentityAndStatus::from_resource(class), accepted));
        }
    }
    for gateway in inputs.gateways.values() {
        let class = &gateway.object.spec.gateway_class_name;
        if let Some((_, accepted)) = plan.classes.iter().find(|entry| entry.0.key.name == *class) {
            plan.gateways
                .push(listeners::validate_gateway(gateway, accepted));
        } else if !inputs.classes.keys().any(|key| key.name == *class) {
            let object = ObjectIdentityAndStatus::from_resource(gateway);
            diagnostics
                .warnings
                .push(object.warning(CauseAndRemedy::new(
                    format!("ignored: there is no GatewayClass `{class}`"),
                    format!("for Naru, create it with controllerName {CONTROLLER_NAME}"),
                )));
            plan.gateways_without_class.push(object);
        }
    }
    routes::attach_routes(&inputs.tcp_routes, inputs, &mut plan, diagnostics);
    routes::attach_routes(&inputs.udp_routes, inputs, &mut plan, diagnostics);
    plan
}

/// Returns the addresses in the status of `gateway`, or `None` unless its class among `classes` is Naru's.
pub(crate) fn read_own_addresses<'a>(
    gateway: &Gateway,
    mut classes: impl Iterator<Item = &'a GatewayClass>,
) -> Option<Vec<IpAddr>> {
    let is_own = classes.any(|class| {
        class.metadata.name.as_ref() == Some(&gateway.spec.gateway_class_name)
            && class.spec.controller_name == CONTROLLER_NAME
    });
    is_own.then(|| plan::parse_status_addresses(&gateway.status))
}

#[cfg(test)]
mod tests;
