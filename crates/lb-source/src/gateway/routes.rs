//! Attaches routes to listeners and resolves their backends.

use kube_core::SelectorExt;
use lb_model::{CauseAndRemedy, Labels};

use super::{
    GatewayInputs, ObjectIndex,
    plan::{
        Backend, ConditionResult, Gateway, GatewayEvaluation, Listener, ObjectIdentityAndStatus,
        Route, fail_condition,
    },
    types::{GROUP, GatewayApiObject, GatewayApiReference, RouteSpec},
};
use crate::{Diagnostics, object::ObjectKey};

/// Attaches all TCPRoutes or all UDPRoutes to the Gateway listeners that they select, and records
/// the results in `plan`, which must already contain all Gateways.
pub(super) fn attach_routes<const UDP: bool>(
    routes: &ObjectIndex<'_, GatewayApiObject<RouteSpec<UDP>>>,
    inputs: &GatewayInputs<'_>,
    plan: &mut GatewayEvaluation,
    diagnostics: &mut Diagnostics,
) {
    let mut routes: Vec<_> = routes.iter().collect();
    // Sort by the specification's order of precedence: creation time, then namespace and name.
    routes.sort_by_cached_key(|(key, route)| {
        (&route.object.metadata.creation_timestamp, key.to_string())
    });
    for (key, route) in routes {
        let (object, spec) = (
            ObjectIdentityAndStatus::from_resource(route),
            &route.object.spec,
        );
        let protocol = if UDP { "UDP" } else { "TCP" };
        let references = spec.rules.iter().flat_map(|rule| &rule.backend_refs);
        plan.referenced_services.extend(
            references
                .clone()
                .map(|reference| reference.target_key(key)),
        );
        let backends: Vec<_> = references
            .map(|reference| resolve_backend(reference, &object, protocol, inputs))
            .collect();
        let labels = inputs.metallb_config.namespace_labels(&key.namespace);
        let mut parents = Vec::new();
        for parent in spec
            .parent_refs
            .iter()
            .filter(|parent| parent.matches_kind(GROUP, "Gateway"))
        {
            let name = parent.target_key(key);
            if let Ok(index) = plan
                .gateways
                .binary_search_by(|gateway| gateway.object.key.cmp(&name))
            {
                let accepted = attach_to_gateway(
                    &mut plan.gateways[index],
                    parent,
                    &object,
                    &labels,
                    &backends,
                );
                if let Err(failure) = &accepted {
                    let error = object.warning(failure.diagnosis.clone()).diagnose();
                    for listener in &mut plan.gateways[index].listeners {
                        if listener.routes.is_empty() && listener.route_kind == Some(object.kind) {
                            listener.route_error.get_or_insert_with(|| error.clone());
                        }
                    }
                }
                parents.push((parent.clone(), accepted));
            } else if !inputs.gateways.contains_key(&name) {
                let diagnosis = CauseAndRemedy::new(
                    format!("there is no Gateway {name}"),
                    "create it, or correct parentRefs",
                );
                diagnostics.warnings.push(object.warning(diagnosis));
            }
        }
        let resolved = backends
            .into_iter()
            .try_for_each(|backend| backend.map(drop));
        plan.routes.push(Route {
            object,
            resolved_refs: resolved,
            parent_refs_with_acceptance: parents,
        });
    }
}

/// Attaches a route to the listeners that `parent` selects. `labels` are the labels of the route's
/// namespace.
fn attach_to_gateway(
    gateway: &mut Gateway,
    parent: &GatewayApiReference,
    route: &ObjectIdentityAndStatus,
    labels: &Labels,
    backends: &[ConditionResult<Backend>],
) -> ConditionResult<Option<String>> {
    let (name, ObjectIdentityAndStatus { key, kind, .. }) = (&gateway.object.key, route);
    let selected = |listener: &Listener| {
        parent
            .section_name
            .as_ref()
            .is_none_or(|name| *name == listener.name)
            && parent.port.is_none_or(|port| port == listener.port)
    };
    if !gateway.listeners.iter().any(selected) {
        let message = format!("Gateway {name} has no such listener");
        return fail_condition("NoMatchingParent", message, "correct sectionName or port");
    }
    let allows = |listener: &Listener| {
        let admitted = match &listener.namespace_selector {
            Some(selector) => selector.matches(labels),
            None => key.namespace == name.namespace,
        };
        selected(listener) && admitted && listener.route_kind == Some(kind)
    };
    if !gateway.listeners.iter().any(allows) {
        let message = format!(
            "no selected listener of Gateway {name} allows a {kind} from namespace {}",
            key.namespace
        );
        return fail_condition(
            "NotAllowedByListeners",
            message,
            "change the listener's protocol or allowedRoutes",
        );
    }
    let mut remark = None;
    for listener in gateway
        .listeners
        .iter_mut()
        .filter(|listener| allows(listener))
    {
        match listener.routes.first() {
            None => {
                listener.backends = backends.iter().flatten().cloned().collect();
                let failure = backends.iter().find_map(|backend| backend.as_ref().err());
                listener.route_error =
                    failure.map(|failure| route.warning(failure.diagnosis.clone()).diagnose());
            }
            Some(first) if first == key => {}
            Some(first) => {
                remark = Some(format!(
                    "{kind} {first} has precedence and gets all traffic of listener {} of Gateway \
                     {name}; to split traffic, list all backends in one route",
                    listener.name
                ));
            }
        }
        // Two parentRefs may select the same listener.
        if listener.routes.last() != Some(key) {
            listener.routes.push(key.clone());
        }
    }
    Ok(remark)
}

fn resolve_backend(
    reference: &GatewayApiReference,
    route: &ObjectIdentityAndStatus,
    protocol: &str,
    inputs: &GatewayInputs<'_>,
) -> ConditionResult<Backend> {
    let service = reference.target_key(&route.key);
    let reject = |reason, cause: &str, remedy: &str| {
        fail_condition(reason, format!("backend {service}: {cause}"), remedy)
    };
    if !reference.matches_kind("", "Service") {
        return reject("InvalidKind", "Naru supports only Services", "refer to one");
    }
    // Check permission before the lookup, so that the status does not reveal which Services exist.
    if !is_reference_permitted(&service, route, inputs) {
        return reject(
            "RefNotPermitted",
            "it is in another namespace",
            "create a ReferenceGrant there",
        );
    }
    let found = (inputs.find_service)(&service);
    let Some(spec) = found.and_then(|service| service.object.spec.as_ref()) else {
        return reject(
            "BackendNotFound",
            "there is no such Service",
            "create it, or correct the name",
        );
    };
    // Naru does not watch the EndpointSlices of headless Services.
    if spec.cluster_ip.as_deref() == Some("None") || spec.type_.as_deref() == Some("ExternalName") {
        return reject(
            "InvalidKind",
            "the Service is headless or of type ExternalName",
            "use one with a cluster IP",
        );
    }
    let Some(number) = reference.port else {
        return reject(
            "BackendNotFound",
            "the port is missing",
            "add it to the route",
        );
    };
    let mut ports = spec.ports.iter().flatten();
    let port = ports.position(|port| {
        port.port == number && port.protocol.as_deref().unwrap_or("TCP") == protocol
    });
    let Some(port) = port else {
        let message = format!("the Service has no {protocol} port {number}");
        return reject("BackendNotFound", &message, "use one of its spec.ports");
    };
    let weight = reference.weight.unwrap_or(1);
    Ok(Backend {
        service,
        service_port_index: port,
        weight,
    })
}

fn is_reference_permitted(
    service: &ObjectKey,
    route: &ObjectIdentityAndStatus,
    inputs: &GatewayInputs<'_>,
) -> bool {
    let namespace = &route.key.namespace;
    let from = |source: &GatewayApiReference| {
        source.matches_kind(GROUP, route.kind) && source.namespace.as_ref() == Some(namespace)
    };
    let to = |target: &GatewayApiReference| {
        target.matches_kind("", "Service")
            && target
                .name
                .as_ref()
                .is_none_or(|name| *name == service.name)
    };
    service.namespace == *namespace
        || inputs.grants.iter().any(|(key, grant)| {
            let spec = &grant.object.spec;
            key.namespace == service.namespace
                && spec.from.iter().any(from)
                && spec.to.iter().any(to)
        })
}
