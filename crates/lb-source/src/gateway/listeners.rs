//! Validates a Gateway's parameters, addresses and listeners.

use std::net::IpAddr;

use kube_core::Selector;
use lb_common::Protocol;
use lb_model::Labels;

use super::{
    plan::{ConditionResult, Gateway, Listener, ObjectIdentityAndStatus, fail_condition},
    types::{self, GROUP, GatewayAddress, RouteNamespaces},
};
use crate::{
    object::{WithOrigin, creation_time, is_valid_kubernetes_name},
    rules::{self, ValidationError},
};

/// The condition reason for listeners that use the same port and transport protocol.
pub(super) const PROTOCOL_CONFLICT: &str = "ProtocolConflict";

/// Validates a Gateway whose class belongs to Naru. The result has no routes attached yet.
pub(super) fn validate_gateway(
    sourced: &WithOrigin<types::Gateway>,
    class_accepted: &ConditionResult,
) -> Gateway {
    let types::Gateway { metadata, spec, .. } = &sourced.object;
    let all = &spec.listeners;
    let listeners: Vec<_> = all
        .iter()
        .map(|spec| validate_listener(spec, all))
        .collect();
    let addresses: ConditionResult<Vec<_>> = spec.addresses.iter().map(parse_address).collect();
    let accepted = if spec.infrastructure.parameters_ref.is_some() {
        fail_condition(
            "InvalidParameters",
            "Naru has no parameters",
            "remove spec.infrastructure.parametersRef",
        )
    } else if let Err(fault) = &addresses {
        Err(fault.clone())
    } else if listeners.iter().all(|listener| listener.accepted.is_err()) {
        fail_condition(
            "ListenersNotValid",
            "no listener is valid",
            "add one with protocol TCP or UDP",
        )
    } else {
        class_accepted.clone()
    };
    let merged = |own: &Option<Labels>, infrastructure: &Labels| {
        let own = own.clone().into_iter().flatten();
        own.chain(infrastructure.clone()).collect()
    };
    Gateway {
        object: ObjectIdentityAndStatus::from_resource(sourced),
        created_at: creation_time(metadata),
        accepted,
        annotation_validation_result: Ok(()),
        annotations: merged(&metadata.annotations, &spec.infrastructure.annotations),
        labels: merged(&metadata.labels, &spec.infrastructure.labels),
        requested_addresses: addresses.unwrap_or_default(),
        listeners,
    }
}

fn parse_address(address: &GatewayAddress) -> ConditionResult<Option<IpAddr>> {
    let reject = |cause, remedy: &str| {
        fail_condition(
            "UnsupportedAddress",
            format!("spec.addresses: {cause}"),
            remedy,
        )
    };
    match (address.r#type.as_deref(), address.value.as_str()) {
        (None | Some("IPAddress"), "") => Ok(None),
        (None | Some("IPAddress"), ip) => rules::parse_vip(ip)
            .map(Some)
            .or_else(|error| reject(error.message, &error.remedy)),
        (Some(other), _) => reject(
            format!("Naru does not support type {other}"),
            "use IPAddress",
        ),
    }
}

fn validate_listener(listener: &types::Listener, all: &[types::Listener]) -> Listener {
    let types::Listener {
        name,
        port,
        protocol,
        allowed_routes,
        ..
    } = listener;
    let supported = match protocol.as_str() {
        "TCP" => Some((Protocol::Tcp, "TCPRoute")),
        "UDP" => Some((Protocol::Udp, "UDPRoute")),
        _ => None,
    };
    let others = || all.iter().filter(|other| !std::ptr::eq(*other, listener));
    let conflicting = others().find(|other| {
        other.port == *port && transport_protocol(other) == transport_protocol(listener)
    });
    let namespaces = parse_namespace_selector(&allowed_routes.namespaces);
    let reject = |reason, cause: &str, remedy: &str| {
        fail_condition(reason, format!("listener {name}: {cause}"), remedy)
    };
    let accepted = match (
        supported,
        conflicting,
        rules::validate_port(*port),
        &namespaces,
    ) {
        (None, ..) => reject(
            "UnsupportedProtocol",
            &format!("Naru does not support protocol {protocol}"),
            "use TCP or UDP",
        ),
        (_, Some(conflicting), ..) => reject(
            PROTOCOL_CONFLICT,
            &format!("listener {} also uses port {port}", conflicting.name),
            "change one of the two",
        ),
        (_, _, Err(error), _) => reject("PortUnavailable", &error.message, &error.remedy),
        (.., Err(error)) => reject(
            "UnsupportedValue",
            &format!("allowedRoutes.namespaces: {}", error.message),
            &error.remedy,
        ),
        _ if !is_valid_kubernetes_name(name) || others().any(|other| other.name == *name) => {
            reject(
                "UnsupportedValue",
                "the name is invalid or not unique",
                "use lower-case letters, digits and `-`",
            )
        }
        (Some((protocol, _)), _, Ok(port), _) => Ok((port, protocol)),
    };
    let (kind, kinds) = (supported.map(|pair| pair.1), &allowed_routes.kinds);
    let is_supported = |route_kind: &types::GatewayApiReference| {
        kind.is_some_and(|kind| route_kind.matches_kind(GROUP, kind))
    };
    let resolved = match kinds.iter().all(is_supported) {
        true => Ok(()),
        false => fail_condition(
            "InvalidRouteKinds",
            format!("listener {name}: allowedRoutes.kinds has an unsupported kind"),
            "use TCPRoute with TCP, and UDPRoute with UDP",
        ),
    };
    Listener {
        name: name.clone(),
        port: *port,
        accepted,
        resolved_refs: resolved,
        route_kind: kind
            .filter(|_| namespaces.is_ok() && (kinds.is_empty() || kinds.iter().any(is_supported))),
        namespace_selector: namespaces.unwrap_or_default(),
        routes: Vec::new(),
        backends: Vec::new(),
        route_error: None,
    }
}

fn transport_protocol(listener: &types::Listener) -> &str {
    match listener.protocol.as_str() {
        "HTTP" | "HTTPS" | "TLS" => "TCP",
        other => other,
    }
}

fn parse_namespace_selector(
    allowed: &RouteNamespaces,
) -> Result<Option<Selector>, ValidationError> {
    match (allowed.from.as_deref(), &allowed.selector) {
        (None | Some("Same"), _) => Ok(None),
        (Some("All"), _) => Ok(Some(Selector::default())),
        (Some("Selector"), Some(selector)) => crate::metallb::parse_selector(selector).map(Some),
        (Some("Selector"), None) => Err(ValidationError::new("the selector is missing", "add one")),
        (Some(other), _) => Err(ValidationError::new(
            format!("`{other}` does not exist"),
            "write Same, All or Selector",
        )),
    }
}
