//! One Kubernetes Service → a service for each of its ports.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use k8s_openapi::{api::core::v1::ServicePort, apimachinery::pkg::util::intstr::IntOrString};
use lb_common::{Family, Protocol, maglev};
use lb_model::{Frontend, NodePort, ServiceName, TrafficPolicy};

use super::{
    Key, Sourced, Terms,
    addresses::{self, Addresses},
    annotations,
    input::{Found, Input, Port},
    policies,
};
use crate::{About, Findings, health, object::is_name, rules};

/// Reads it.
pub(super) fn ports(key: &Key, input: &Input, terms: &Terms, findings: &mut Findings) -> Found {
    let Sourced { origin, object } = &*input.service;
    let label = format!("Service {key}");
    let about = &mut findings.about(origin, &label);
    let Some(spec) = &object.spec else {
        about.problem("spec is missing", "write its ports and type");
        return Found::default();
    };
    // What holds for each of its ports.
    let mut every = lb_model::Service::default();
    let weights = annotations::read(object.metadata.annotations.as_ref(), &mut every, about);
    let Some(addresses) = addresses::read(object, spec, terms, about) else {
        return Found::default();
    };
    policies::read(object, spec, &mut every, about);
    every.health_check_port = every.health_check_port.filter(|_| !terms.beside_kube_proxy);

    let ports = spec.ports.as_deref().unwrap_or_default();
    if ports.is_empty() {
        about.problem("spec.ports is empty", "name at least one port");
    }
    let mut named = BTreeSet::new();
    let mut services = Vec::new();
    let mut balanced = BTreeMap::new();
    for port in ports {
        let Some(port) = about.read(read_port(port)) else {
            continue;
        };
        let Port { name, number, .. } = &port;
        if !name.is_empty() && !is_name(name) {
            let what = format!("Kubernetes does not accept `{name}` as the name of a port");
            about.problem(what, "use lower-case letters, digits and `-`");
            continue;
        }
        if !named.insert(name.clone()) {
            let what = match name.as_str() {
                "" => "it has several ports, and not all have a name".to_owned(),
                _ => format!("two ports are called {name}"),
            };
            about.problem(what, "give each port a name of its own");
            continue;
        }
        if addresses.wants_node_ports && port.on_node.is_none() {
            let what = format!(
                "port {number} has no nodePort, and Naru does not allocate one: \
                                write one"
            );
            about.note(what);
        }
        if !addresses.reach(&port) {
            continue;
        }
        let found = input.endpoints(key, &port, &weights, about);
        let at = |ips: &BTreeSet<IpAddr>| -> BTreeSet<Frontend> {
            let frontend = |&ip| Frontend {
                addr: SocketAddr::new(ip, port.number),
                protocol: port.protocol,
            };
            ips.iter().map(frontend).collect()
        };
        let served = lb_model::Service {
            frontends: at(&addresses.load_balancer),
            external: at(&addresses.external),
            cluster: match port.protocol {
                Protocol::Sctp => BTreeSet::new(),
                Protocol::Tcp | Protocol::Udp => at(&addresses.cluster),
            },
            node_port: node_port(&port, &addresses, &found),
            endpoints: found,
            ..every.clone()
        };
        if addresses.take_packets(&port)
            && let Some(objection) = on_other_ports(&port, &addresses)
        {
            about.problem(objection.what, objection.remedy);
        } else if port.on_node.is_some() && addresses.node_ports && served.node_port.is_none() {
            about.note(format!(
                "port {number} has no node port: over SCTP a node port has to equal the targetPort"
            ));
        }
        if port.protocol == Protocol::Sctp && !addresses.cluster.is_empty() {
            about.note(format!(
                "port {number} is not served at its cluster IP: Naru does not translate SCTP \
                 sockets"
            ));
        }
        if served.protocol().is_none() && !addresses.pooled {
            continue;
        }
        if let Some(check) = &every.health_check {
            let fits = health::fits(check, port.protocol);
            about.read_in("annotation naru.dev/health-check", fits);
        }
        examine(&served, about);
        if addresses.pooled {
            // Its address is not known yet.
            for &endpoint in served.endpoints.keys() {
                about.read(rules::on_port(endpoint, *number, port.protocol));
            }
        }
        let name = match name.as_str() {
            "" => ServiceName(format!("{key}:{number}")),
            _ => ServiceName(format!("{key}:{name}")),
        };
        balanced.insert(name.clone(), (*number, port.protocol));
        services.push((name, Arc::new(served)));
    }
    let balancer = addresses.wish.filter(|_| !balanced.is_empty());
    let balancer = balancer.map(|mut it| {
        it.external_policy = every.external_policy;
        if it.external_policy == TrafficPolicy::Local {
            let selector = spec.selector.iter().flatten();
            let selector: Vec<_> = selector.map(|(key, it)| format!("{key}={it}")).collect();
            it.backend_key = selector.join(",");
        }
        it.ports = balanced;
        Arc::new(it)
    });
    Found {
        ports: services,
        balancer,
    }
}

/// The node port of a port, and the families in which it is served.
fn node_port(
    port: &Port,
    addresses: &Addresses,
    endpoints: &BTreeMap<SocketAddr, lb_model::Endpoint>,
) -> Option<NodePort> {
    let number = port
        .on_node
        .filter(|_| addresses.node_ports || addresses.node_ports_left)?;
    let mut targets = endpoints.keys().map(SocketAddr::port).chain(port.target);
    if !targets.all(|target| rules::same_port(port.protocol, number, target)) {
        return None;
    }
    let mut families = addresses.families.clone();
    if families.is_empty() {
        families = endpoints.keys().map(|addr| Family::of(addr.ip())).collect();
    }
    if families.is_empty() {
        families.insert(Family::V4);
    }
    Some(NodePort {
        port: number,
        protocol: port.protocol,
        families,
        left_to_kube_proxy: addresses.node_ports_left,
    })
}

/// What is wrong with a port over SCTP whose `targetPort` is another one.
fn on_other_ports(port: &Port, addresses: &Addresses) -> Option<rules::Objection> {
    let target = port.target?;
    let from = match port.on_node.filter(|_| addresses.wants_node_ports) {
        Some(number) => number,
        None => port.number,
    };
    if rules::same_port(port.protocol, from, target) {
        return None;
    }
    Some(rules::Objection::new(
        format!(
            "port {from} has targetPort {target}: over SCTP the port cannot be changed, because \
             the checksum covers the whole packet"
        ),
        "make the two equal, or remove the port",
    ))
}

/// Looks at what a port came to as a whole.
fn examine(service: &lb_model::Service, about: &mut About<'_>) {
    let family = |addr: &SocketAddr| Family::of(addr.ip());
    for frontend in service.named() {
        for &endpoint in service.endpoints.keys() {
            about.read(rules::behind(endpoint, frontend));
        }
        let wanted = family(&frontend.addr);
        let mut endpoints = service.endpoints.keys();
        if !service.endpoints.is_empty() && !endpoints.any(|it| family(it) == wanted) {
            let what = format!("frontend {frontend} has no backend: no endpoint is {wanted}");
            about.note(what);
        }
    }
    let (slots, n) = (service.maglev_slots, service.endpoints.len() as u64);
    let uneven = u64::from(slots) < n * 100 && slots < maglev::DEFAULT_SLOTS;
    if service.algorithm.hashes() && uneven {
        about.note(format!(
            "{slots} Maglev slots are too few to balance {n} endpoints evenly; use at least 100 \
             for each endpoint"
        ));
    }
}

pub(super) fn read_port(port: &ServicePort) -> Result<Port, rules::Objection> {
    Ok(Port {
        name: port.name.clone().unwrap_or_default(),
        number: rules::port(port.port)?,
        target: match port.target_port {
            // An unset target port reads as 0 from some tools.
            None | Some(IntOrString::String(_) | IntOrString::Int(0)) => None,
            Some(IntOrString::Int(target)) => Some(rules::port(target)?),
        },
        on_node: match port.node_port {
            None | Some(0) => None,
            Some(number) => Some(rules::port(number)?),
        },
        protocol: rules::protocol(port.protocol.as_deref())?,
    })
}
