//! Checks a Gateway: its parameters, addresses and listeners.

use std::net::IpAddr;

use kube_core::Selector;
use lb_common::Protocol;
use lb_model::Labels;

use super::{
    plan::{Check, Gateway, Listener, Subject, fault},
    types::{self, Address, GROUP, Namespaces},
};
use crate::{
    object::{Sourced, is_name},
    rules,
};

/// The reason for listeners that share a port.
pub(super) const CONFLICT: &str = "ProtocolConflict";

/// Reads a Gateway of one of Naru's classes. No route is attached yet.
pub(super) fn gateway(sourced: &Sourced<types::Gateway>, class: &Check) -> Gateway {
    let types::Gateway { metadata, spec, .. } = &sourced.object;
    let all = &spec.listeners;
    let listeners: Vec<_> = all.iter().map(|it| listener(it, all)).collect();
    let addresses: Check<Vec<_>> = spec.addresses.iter().map(address).collect();
    let accepted = if spec.infrastructure.parameters_ref.is_some() {
        let what = "Naru has no parameters; remove spec.infrastructure.parametersRef";
        fault("InvalidParameters", what)
    } else if let Err(fault) = &addresses {
        Err(fault.clone())
    } else if listeners.iter().all(|it| it.accepted.is_err()) {
        let what = "no listener is valid; add one with protocol TCP or UDP";
        fault("ListenersNotValid", what)
    } else {
        class.clone()
    };
    let merged = |own: &Option<Labels>, infrastructure: &Labels| {
        let own = own.clone().into_iter().flatten();
        own.chain(infrastructure.clone()).collect()
    };
    Gateway {
        subject: Subject::of(sourced),
        accepted,
        annotated: Ok(()),
        annotations: merged(&metadata.annotations, &spec.infrastructure.annotations),
        labels: merged(&metadata.labels, &spec.infrastructure.labels),
        addresses: addresses.unwrap_or_default(),
        listeners,
    }
}

fn address(address: &Address) -> Check<Option<IpAddr>> {
    let refuse = |what| fault("UnsupportedAddress", format!("spec.addresses: {what}"));
    match (address.r#type.as_deref(), address.value.as_str()) {
        (None | Some("IPAddress"), "") => Ok(None),
        (None | Some("IPAddress"), ip) => rules::vip(ip)
            .map(Some)
            .or_else(|it| refuse(it.to_string())),
        (Some(other), _) => refuse(format!("Naru does not support type {other}; use IPAddress")),
    }
}

fn listener(listener: &types::Listener, all: &[types::Listener]) -> Listener {
    let types::Listener {
        name,
        port,
        protocol,
        allowed_routes,
        ..
    } = listener;
    let served = match protocol.as_str() {
        "TCP" => Some((Protocol::Tcp, "TCPRoute")),
        "UDP" => Some((Protocol::Udp, "UDPRoute")),
        _ => None,
    };
    let others = || all.iter().filter(|it| !std::ptr::eq(*it, listener));
    let rival = others().find(|it| it.port == *port && transport(it) == transport(listener));
    let namespaces = namespaces(&allowed_routes.namespaces);
    let refuse = |reason, what: &str| fault(reason, format!("listener {name}: {what}"));
    let accepted = match (served, rival, rules::port(*port), &namespaces) {
        (None, ..) => refuse(
            "UnsupportedProtocol",
            &format!("Naru does not support protocol {protocol}; use TCP or UDP"),
        ),
        (_, Some(rival), ..) => refuse(
            CONFLICT,
            &format!(
                "listener {} also uses port {port}; change one of the two",
                rival.name
            ),
        ),
        (_, _, Err(why), _) => refuse("PortUnavailable", &why.to_string()),
        (.., Err(why)) => refuse(
            "UnsupportedValue",
            &format!("allowedRoutes.namespaces: {why}"),
        ),
        _ if !is_name(name) || others().any(|it| it.name == *name) => refuse(
            "UnsupportedValue",
            "the name is invalid or not unique; use lower-case letters, digits and `-`",
        ),
        (Some((protocol, _)), _, Ok(port), _) => Ok((port, protocol)),
    };
    let (kind, kinds) = (served.map(|it| it.1), &allowed_routes.kinds);
    let fits = |it: &types::Reference| kind.is_some_and(|kind| it.is(GROUP, kind));
    let resolved = match kinds.iter().all(fits) {
        true => Ok(()),
        false => fault(
            "InvalidRouteKinds",
            format!(
                "listener {name}: allowedRoutes.kinds has an unsupported kind; use TCPRoute with \
                 TCP, and UDPRoute with UDP"
            ),
        ),
    };
    Listener {
        name: name.clone(),
        port: *port,
        accepted,
        resolved,
        kind: kind.filter(|_| namespaces.is_ok() && (kinds.is_empty() || kinds.iter().any(fits))),
        namespaces: namespaces.unwrap_or_default(),
        routes: Vec::new(),
        backends: Vec::new(),
    }
}

fn transport(listener: &types::Listener) -> &str {
    match listener.protocol.as_str() {
        "HTTP" | "HTTPS" | "TLS" => "TCP",
        other => other,
    }
}

fn namespaces(allowed: &Namespaces) -> Result<Option<Selector>, String> {
    match (allowed.from.as_deref(), &allowed.selector) {
        (None | Some("Same"), _) => Ok(None),
        (Some("All"), _) => Ok(Some(Selector::default())),
        (Some("Selector"), Some(selector)) => crate::metallb::selector(selector)
            .map(Some)
            .map_err(|it| it.to_string()),
        (Some("Selector"), None) => Err("the selector is missing; add one".to_owned()),
        (Some(other), _) => Err(format!(
            "`{other}` does not exist; write Same, All or Selector"
        )),
    }
}
