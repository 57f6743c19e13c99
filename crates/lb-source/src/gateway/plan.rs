//! The result of evaluating the Gateway API objects. It does not depend on endpoints.

use std::{collections::BTreeSet, net::IpAddr};

use kube_core::Selector;
use lb_common::Protocol;
use lb_model::{CauseAndRemedy, Labels, LoadBalancerName};
use serde_json::Value;

use super::types::{GatewayApiObject, GatewayApiReference, ResourceSpec};
use crate::{
    ConfigWarning, Diagnostics, SourceLocation,
    object::{KubeObject, ObjectKey, WithOrigin},
};

/// The `controllerName` of Naru's GatewayClasses.
pub(super) const CONTROLLER_NAME: &str = "naru.dev/naru";
/// The condition reason for a Gateway that exceeds a limit.
pub(crate) const OVER_LIMIT: &str = "Invalid";
/// The separator in `NAMESPACE/gateway/NAME`, the name under which a Gateway requests addresses. No
/// Service name can contain it, so a Gateway's request never has the same name as a Service's.
const GATEWAY_SEPARATOR: &str = "/gateway/";

/// The acceptance state and route attachments of all Gateway API objects that concern Naru.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct GatewayEvaluation {
    pub(super) classes: Vec<(ObjectIdentityAndStatus, ConditionResult)>,
    /// The Gateways of Naru's classes, sorted by namespace and name.
    pub(crate) gateways: Vec<Gateway>,
    /// Gateways whose GatewayClass does not exist.
    pub(super) gateways_without_class: Vec<ObjectIdentityAndStatus>,
    /// All TCPRoutes and UDPRoutes, even those not attached to Naru's Gateways, because these may
    /// still carry a stale status that Naru must remove.
    pub(super) routes: Vec<Route>,
    /// The Services that routes name as backends, whether or not they exist.
    pub(crate) referenced_services: BTreeSet<ObjectKey>,
}

/// The identity and current status of a Gateway API object, as needed to patch its status.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ObjectIdentityAndStatus {
    pub(crate) origin: SourceLocation,
    pub(crate) key: ObjectKey,
    pub(super) api_version: String,
    pub(super) kind: &'static str,
    pub(super) plural: &'static str,
    pub(super) generation: Option<i64>,
    pub(super) resource_version: Option<String>,
    pub(super) status: Value,
}

/// The reason and message of a status condition that is `False`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ConditionFailure {
    /// The condition's `reason`, spelled as in the Gateway API specification.
    pub(super) reason: &'static str,
    /// The condition's `message`: the cause and how to fix it.
    pub(super) message: String,
    /// The parts of the message.
    pub(super) diagnosis: CauseAndRemedy,
}

pub(crate) type ConditionResult<T = ()> = Result<T, ConditionFailure>;

pub(crate) fn fail_condition<T>(
    reason: &'static str,
    cause: impl Into<String>,
    remedy: &str,
) -> ConditionResult<T> {
    let diagnosis = CauseAndRemedy::new(cause, remedy);
    Err(ConditionFailure {
        reason,
        message: diagnosis.to_string(),
        diagnosis,
    })
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Gateway {
    pub(crate) object: ObjectIdentityAndStatus,
    /// The creation time in seconds since the Unix epoch.
    pub(crate) created_at: Option<i64>,
    pub(crate) accepted: ConditionResult,
    /// The result of validating the Gateway's annotations.
    pub(crate) annotation_validation_result: ConditionResult,
    pub(crate) annotations: Labels,
    pub(crate) labels: Labels,
    /// The addresses requested in `spec.addresses`. For an entry that is `None`, Naru chooses the
    /// address.
    pub(crate) requested_addresses: Vec<Option<IpAddr>>,
    pub(crate) listeners: Vec<Listener>,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Listener {
    pub(crate) name: String,
    pub(super) port: i32,
    pub(crate) accepted: ConditionResult<(u16, Protocol)>,
    pub(super) resolved_refs: ConditionResult,
    /// The kind of route that may attach to this listener, or `None` if no route may.
    pub(super) route_kind: Option<&'static str>,
    /// Selects the namespaces whose routes may attach. `None` allows only the Gateway's namespace.
    pub(super) namespace_selector: Option<Selector>,
    /// The attached routes, oldest first.
    pub(super) routes: Vec<ObjectKey>,
    /// The valid backends of the oldest route that is attached to this listener. Only that route gets
    /// traffic.
    pub(crate) backends: Vec<Backend>,
    /// The error of that route or, if none is attached, that of a route which may have been meant for this listener.
    pub(super) route_error: Option<CauseAndRemedy>,
}

/// A resolved `backendRef`: a Service port and its relative share of new flows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Backend {
    pub(crate) service: ObjectKey,
    /// Index into the Service's `spec.ports`.
    pub(crate) service_port_index: usize,
    pub(crate) weight: u32,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Route {
    pub(super) object: ObjectIdentityAndStatus,
    pub(super) resolved_refs: ConditionResult,
    /// The route's `parentRefs` to Naru's Gateways, each with its `Accepted` condition.
    /// `Ok(Some(message))` means that the route is accepted, but an older route gets the listener's
    /// traffic.
    pub(super) parent_refs_with_acceptance:
        Vec<(GatewayApiReference, ConditionResult<Option<String>>)>,
}

/// Splits `NAMESPACE/gateway/NAME`, the name under which a Gateway requests addresses, into
/// namespace and name. Returns `None` for the name of a Service.
pub fn parse_gateway_name(balancer: &LoadBalancerName) -> Option<(&str, &str)> {
    balancer.0.split_once(GATEWAY_SEPARATOR)
}

impl Gateway {
    pub(crate) fn load_balancer_name(&self) -> LoadBalancerName {
        let ObjectKey { namespace, name } = &self.object.key;
        LoadBalancerName(format!("{namespace}{GATEWAY_SEPARATOR}{name}"))
    }

    pub(crate) fn status_addresses(&self) -> Vec<IpAddr> {
        parse_status_addresses(&self.object.status)
    }
}

/// Returns the IP addresses in a Gateway's status, skipping host names left by another controller.
pub(super) fn parse_status_addresses(status: &Value) -> Vec<IpAddr> {
    json_array_items(&status["addresses"])
        .filter_map(|address| crate::rules::parse_vip(address["value"].as_str()?).ok())
        .collect()
}

impl Listener {
    /// Returns the reason why the listener has no backend, or `None` if it has one.
    pub(crate) fn diagnose_routes(&self) -> Option<CauseAndRemedy> {
        let kind = self.route_kind.unwrap_or("route");
        self.backends
            .is_empty()
            .then(|| match (&self.route_error, self.routes.first()) {
                (Some(error), _) => error.clone(),
                (None, Some(route)) => CauseAndRemedy::new(
                    format!("{kind} {route} has no backendRefs"),
                    "add a Service there",
                ),
                (None, None) => CauseAndRemedy::new(
                    "no route is attached to it",
                    format!("create a {kind} that names the Gateway in parentRefs"),
                ),
            })
    }
}

/// Iterates over a JSON array. Yields nothing if the value is missing or not an array.
pub(super) fn json_array_items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

impl ObjectIdentityAndStatus {
    pub(super) fn from_resource<S: ResourceSpec>(
        WithOrigin { origin, object }: &WithOrigin<GatewayApiObject<S>>,
    ) -> Self {
        Self {
            origin: origin.clone(),
            key: object.key(),
            api_version: object.api_version.clone(),
            kind: S::KIND,
            plural: S::PLURAL,
            generation: object.metadata.generation,
            resource_version: object.metadata.resource_version.clone(),
            status: object.status.clone(),
        }
    }

    /// Returns a warning that is no rejection. After one, a restarted agent would apply no file, in order to
    /// preserve an earlier version.
    pub(super) fn warning(&self, diagnosis: CauseAndRemedy) -> ConfigWarning {
        ConfigWarning::new(
            self.origin.clone(),
            format!("{} {}", self.kind, self.key),
            diagnosis,
        )
    }

    fn failed_condition_warning<T>(&self, check: &ConditionResult<T>) -> Option<ConfigWarning> {
        check
            .as_ref()
            .err()
            .map(|failure| self.warning(failure.diagnosis.clone()))
    }

    /// Returns the warning about a failed condition that takes a Gateway or a listener out of service.
    fn gateway_or_listener_rejection_warning<T>(
        &self,
        accepted: &ConditionResult<T>,
    ) -> Option<ConfigWarning> {
        let failure = accepted.as_ref().err()?;
        Some(ConfigWarning {
            // A Gateway that exceeds a limit is reported with the Services that do.
            fails_config_check: failure.reason != OVER_LIMIT,
            ..self.warning(failure.diagnosis.clone())
        })
    }
}

impl GatewayEvaluation {
    /// Reports every failed condition as a warning, because objects in files have no status to show
    /// it.
    pub(crate) fn report_failures(&self, diagnostics: &mut Diagnostics) {
        let warnings = &mut diagnostics.warnings;
        for (object, accepted) in &self.classes {
            warnings.extend(object.failed_condition_warning(accepted));
        }
        for gateway @ Gateway { object, .. } in &self.gateways {
            warnings.extend(object.gateway_or_listener_rejection_warning(&gateway.accepted));
            // An annotation for which the Gateway is not accepted fails both conditions.
            if gateway.accepted.is_ok() {
                warnings
                    .extend(object.failed_condition_warning(&gateway.annotation_validation_result));
            }
            for listener in &gateway.listeners {
                warnings.extend(object.gateway_or_listener_rejection_warning(&listener.accepted));
                warnings.extend(object.failed_condition_warning(&listener.resolved_refs));
            }
        }
        for route @ Route { object, .. } in &self.routes {
            for (_, accepted) in &route.parent_refs_with_acceptance {
                warnings.extend(object.failed_condition_warning(accepted));
                warnings.extend(object.failed_condition_warning(&route.resolved_refs));
                warnings.extend(
                    accepted
                        .iter()
                        .flatten()
                        .map(|message| object.warning(CauseAndRemedy::new(message, ""))),
                );
            }
        }
    }
}
