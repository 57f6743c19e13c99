//! Attaches routes to listeners, and finds their backends.

use kube_core::SelectorExt;
use lb_model::Labels;

use super::{
    Index, Written,
    plan::{Backend, Check, Gateway, Listener, Plan, Route, Subject, fault},
    types::{GROUP, Reference, Resource, RouteSpec},
};
use crate::{Findings, object::Key};

/// Adds the routes of one kind to a plan that has all Gateways.
pub(super) fn attach<const UDP: bool>(
    routes: &Index<'_, Resource<RouteSpec<UDP>>>,
    written: &Written<'_>,
    plan: &mut Plan,
    findings: &mut Findings,
) {
    let mut routes: Vec<_> = routes.iter().collect();
    // The specification's order of precedence.
    routes
        .sort_by_cached_key(|(key, it)| (&it.object.metadata.creation_timestamp, key.to_string()));
    for (key, route) in routes {
        let (subject, spec) = (Subject::of(route), &route.object.spec);
        let protocol = if UDP { "UDP" } else { "TCP" };
        let references = spec.rules.iter().flat_map(|it| &it.backend_refs);
        let backends: Vec<_> = references
            .map(|it| backend(it, &subject, protocol, written))
            .collect();
        let labels = written.lan.namespace_labels(&key.namespace);
        let mut parents = Vec::new();
        for parent in spec.parent_refs.iter().filter(|it| it.is(GROUP, "Gateway")) {
            let name = parent.key(key);
            if let Ok(at) = plan
                .gateways
                .binary_search_by(|it| it.subject.key.cmp(&name))
            {
                let accepted = join(&mut plan.gateways[at], parent, &subject, &labels, &backends);
                parents.push((parent.clone(), accepted));
            } else if !written.gateways.contains_key(&name) {
                let what = format!("there is no Gateway {name}; create it, or correct parentRefs");
                findings.notes.push(subject.note(&what));
            }
        }
        let resolved = backends.into_iter().try_for_each(|it| it.map(drop));
        plan.routes.push(Route {
            subject,
            resolved,
            parents,
        });
    }
}

/// Attaches a route to the listeners that `parent` selects. `labels` are those of its namespace.
fn join(
    gateway: &mut Gateway,
    parent: &Reference,
    route: &Subject,
    labels: &Labels,
    backends: &[Check<Backend>],
) -> Check<Option<String>> {
    let (name, Subject { key, kind, .. }) = (&gateway.subject.key, route);
    let selected = |it: &Listener| {
        parent
            .section_name
            .as_ref()
            .is_none_or(|name| *name == it.name)
            && parent.port.is_none_or(|port| port == it.port)
    };
    if !gateway.listeners.iter().any(selected) {
        let what = format!("Gateway {name} has no such listener; correct sectionName or port");
        return fault("NoMatchingParent", what);
    }
    let allows = |it: &Listener| {
        let admitted = match &it.namespaces {
            Some(selector) => selector.matches(labels),
            None => key.namespace == name.namespace,
        };
        selected(it) && admitted && it.kind == Some(kind)
    };
    if !gateway.listeners.iter().any(allows) {
        let what = format!(
            "no selected listener of Gateway {name} allows a {kind} from namespace {}; change the \
             listener's protocol or allowedRoutes",
            key.namespace
        );
        return fault("NotAllowedByListeners", what);
    }
    let mut remark = None;
    for listener in gateway.listeners.iter_mut().filter(|it| allows(it)) {
        match listener.routes.first() {
            None => listener.backends = backends.iter().flatten().cloned().collect(),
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

fn backend(
    reference: &Reference,
    route: &Subject,
    protocol: &str,
    written: &Written<'_>,
) -> Check<Backend> {
    let service = reference.key(&route.key);
    let refuse = |reason, what: &str| fault(reason, format!("backend {service}: {what}"));
    if !reference.is("", "Service") {
        return refuse("InvalidKind", "Naru supports only Services; refer to one");
    }
    // Before the lookup, so that the status does not reveal which Services exist.
    if !is_granted(&service, route, written) {
        let what = "it is in another namespace; create a ReferenceGrant there";
        return refuse("RefNotPermitted", what);
    }
    let found = written.services.get(&service);
    let Some(spec) = found.and_then(|it| it.object.spec.as_ref()) else {
        let what = "there is no such Service; create it, or correct the name";
        return refuse("BackendNotFound", what);
    };
    // Naru does not watch the EndpointSlices of headless Services.
    if spec.cluster_ip.as_deref() == Some("None") || spec.type_.as_deref() == Some("ExternalName") {
        let what = "the Service is headless or of type ExternalName; use one with a cluster IP";
        return refuse("InvalidKind", what);
    }
    let Some(number) = reference.port else {
        return refuse(
            "BackendNotFound",
            "the port is missing; add it to the route",
        );
    };
    let mut ports = spec.ports.iter().flatten();
    let port = ports
        .position(|it| it.port == number && it.protocol.as_deref().unwrap_or("TCP") == protocol);
    let Some(port) = port else {
        let what =
            format!("the Service has no {protocol} port {number}; use one of its spec.ports");
        return refuse("BackendNotFound", &what);
    };
    let weight = reference.weight.unwrap_or(1);
    Ok(Backend {
        service,
        port,
        weight,
    })
}

fn is_granted(service: &Key, route: &Subject, written: &Written<'_>) -> bool {
    let namespace = &route.key.namespace;
    let from =
        |it: &Reference| it.is(GROUP, route.kind) && it.namespace.as_ref() == Some(namespace);
    let to = |it: &Reference| {
        it.is("", "Service") && it.name.as_ref().is_none_or(|it| *it == service.name)
    };
    service.namespace == *namespace
        || written.grants.iter().any(|(key, grant)| {
            let spec = &grant.object.spec;
            key.namespace == service.namespace
                && spec.from.iter().any(from)
                && spec.to.iter().any(to)
        })
}
