//! The Gateway API for TCP and UDP. Pure: objects → [`Plan`] → status.
//!
//! Agents and controller compute the same plan. [`crate::kubernetes`] makes a balancer of each
//! Gateway and a service of each listener, so nothing after the source knows of routes.
//!
//! A fault never restores an object's former version: a route must lose a backend as soon as its
//! ReferenceGrant is gone, and the status has to describe the present generation.

mod listeners;
pub(crate) mod plan;
mod routes;
mod status;
pub mod types;

use std::{collections::BTreeMap, sync::Arc};

use k8s_openapi::api::core::v1::Service;

use self::{
    plan::{CONTROLLER, Subject, fault},
    types::{Gateway, GatewayClass, ReferenceGrant, TcpRoute, UdpRoute},
};
pub use self::{
    plan::{Plan, named},
    status::{Assigned, StatusPatch},
};
use crate::{
    Findings,
    metallb::Lan,
    object::{Key, Sourced},
};

type Index<'a, T> = BTreeMap<Key, &'a Arc<Sourced<T>>>;

/// The objects that a plan depends on.
pub(crate) struct Written<'a> {
    pub(crate) classes: Index<'a, GatewayClass>,
    pub(crate) gateways: Index<'a, Gateway>,
    pub(crate) tcp_routes: Index<'a, TcpRoute>,
    pub(crate) udp_routes: Index<'a, UdpRoute>,
    pub(crate) grants: Index<'a, ReferenceGrant>,
    pub(crate) services: &'a Index<'a, Service>,
    /// For the labels of namespaces.
    pub(crate) lan: &'a Lan,
}

/// Decides which Gateways, listeners and routes are served.
pub(crate) fn read(written: &Written<'_>, findings: &mut Findings) -> Plan {
    let mut plan = Plan::default();
    for (name, class) in &written.classes {
        let spec = &class.object.spec;
        if spec.controller_name == CONTROLLER {
            let accepted = spec.parameters_ref.as_ref().map_or(Ok(()), |_| {
                let what = format!(
                    "Naru has no parameters; remove parametersRef from GatewayClass {name}"
                );
                fault("InvalidParameters", what)
            });
            plan.classes.push((Subject::of(class), accepted));
        }
    }
    for gateway in written.gateways.values() {
        let class = &gateway.object.spec.gateway_class_name;
        if let Some((_, accepted)) = plan.classes.iter().find(|it| it.0.key.name == *class) {
            plan.gateways.push(listeners::gateway(gateway, accepted));
        } else if !written.classes.keys().any(|it| it.name == *class) {
            let subject = Subject::of(gateway);
            let what = format!(
                "ignored: there is no GatewayClass `{class}`; for Naru, create it with \
                 controllerName {CONTROLLER}"
            );
            findings.notes.push(subject.note(&what));
            plan.orphans.push(subject);
        }
    }
    routes::attach(&written.tcp_routes, written, &mut plan, findings);
    routes::attach(&written.udp_routes, written, &mut plan, findings);
    plan
}

#[cfg(test)]
mod tests;
