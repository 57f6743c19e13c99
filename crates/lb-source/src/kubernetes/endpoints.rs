//! EndpointSlices and Endpoints → the endpoints of one service port.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use k8s_openapi::api::core::v1::{Endpoints, Service};
use lb_common::Family;
use lb_model::Endpoint;

use super::{
    Key, Sourced,
    annotations::Weights,
    input::{Input, Port},
    slice::{self, SERVICE_LABEL, Slice},
};
use crate::{
    About, Findings,
    rules::{self, Objection},
};

/// Finds what stands behind a Service.
pub(super) struct Index<'a> {
    slices: BTreeMap<&'a Key, Vec<&'a Arc<Sourced<Slice>>>>,
    legacy: BTreeMap<Key, &'a Arc<Sourced<Endpoints>>>,
}

impl<'a> Index<'a> {
    pub(super) fn new(
        slices: BTreeMap<Key, &'a Arc<Sourced<Slice>>>,
        legacy: BTreeMap<Key, &'a Arc<Sourced<Endpoints>>>,
        services: &BTreeMap<Key, &Arc<Sourced<Service>>>,
        findings: &mut Findings,
    ) -> Self {
        let mut by_service: BTreeMap<&Key, Vec<_>> = BTreeMap::new();
        for (key, slice) in slices {
            let mut note = |what| {
                let object = format!("EndpointSlice {key}");
                findings.note(&slice.origin, &object, what);
            };
            let Some(service) = &slice.object.service else {
                note(format!("ignored: it has no label {SERVICE_LABEL}"));
                continue;
            };
            if !services.contains_key(service) {
                note(format!("ignored: there is no Service {service}"));
            }
            by_service.entry(service).or_default().push(slice);
        }
        for (key, endpoints) in &legacy {
            let what = if by_service.contains_key(key) {
                "ignored: the same Service also has EndpointSlices"
            } else if services.contains_key(key) {
                continue;
            } else {
                "ignored: there is no Service of that name"
            };
            findings.note(&endpoints.origin, &format!("Endpoints {key}"), what);
        }
        Self {
            slices: by_service,
            legacy,
        }
    }

    /// What a Service depends on; `pooled` says that addresses come from pools.
    pub(super) fn input(&self, key: &Key, service: &Arc<Sourced<Service>>, pooled: bool) -> Input {
        let slices = self.slices.get(key);
        let legacy = self.legacy.get(key).filter(|_| slices.is_none());
        Input {
            service: Arc::clone(service),
            slices: slices
                .into_iter()
                .flatten()
                .map(|&it| Arc::clone(it))
                .collect(),
            legacy: legacy.map(|&it| Arc::clone(it)),
            pooled,
        }
    }
}

impl Input {
    /// The endpoints of one port of the Service.
    pub(super) fn endpoints(
        &self,
        key: &Key,
        port: &Port,
        weights: &Weights,
        about: &mut About<'_>,
    ) -> BTreeMap<SocketAddr, Endpoint> {
        let mut pool = Pool {
            port,
            weights,
            endpoints: BTreeMap::new(),
            seen: Vec::new(),
            offered: false,
            empty: true,
        };
        for slice in &self.slices {
            let object = format!("EndpointSlice {}", slice.object.key);
            let mut about = about.findings.about(&slice.origin, &object);
            pool.add(&slice.object, &mut about);
        }
        if let Some(endpoints) = &self.legacy {
            let object = format!("Endpoints {key}");
            let mut about = about.findings.about(&endpoints.origin, &object);
            for slice in Slice::of_subsets(key, &endpoints.object) {
                pool.add(&slice, &mut about);
            }
        }
        if !pool.offered && !pool.empty {
            about.note(format!(
                "no endpoint has a port named `{}` ({}), so port {} has no backend",
                port.name, port.protocol, port.number
            ));
        }
        for unused in weights.unused(&pool.seen) {
            let what = format!(
                "naru.dev/weights: `{unused}` is not an endpoint of this Service \
                                now"
            );
            about.note(what);
        }
        pool.endpoints
    }
}

/// Gathers the endpoints of one port.
struct Pool<'a> {
    port: &'a Port,
    weights: &'a Weights,
    endpoints: BTreeMap<SocketAddr, Endpoint>,
    /// Address and name of every endpoint that was looked at.
    seen: Vec<(IpAddr, Option<String>)>,
    /// Whether any object offers the port.
    offered: bool,
    /// Whether no object lists any endpoint.
    empty: bool,
}

impl Pool<'_> {
    /// Several slices may list an endpoint while it moves from one to another.
    fn add(&mut self, slice: &Slice, about: &mut About<'_>) {
        self.empty &= slice.endpoints.is_empty();
        let family = match &*slice.address_type {
            "IPv4" => Some(Family::V4),
            "IPv6" => Some(Family::V6),
            // Hand-written slices forget it; the addresses tell.
            "" => None,
            // As kube-proxy does: nothing is forwarded to a name.
            "FQDN" => {
                return about
                    .note("ignored: its endpoints are names, and Naru serves only addresses");
            }
            other => {
                let what = format!("addressType `{other}` cannot be balanced");
                return about.problem(what, "use addressType IPv4 or IPv6");
            }
        };
        for port in &slice.ports {
            let Some(number) = about.read(self.matching(port)).flatten() else {
                continue;
            };
            self.offered = true;
            for endpoint in &slice.endpoints {
                let Some(address) = &endpoint.address else {
                    let what = "an endpoint has no address";
                    about.problem(what, "give it one, or remove it");
                    continue;
                };
                if endpoint.has_others {
                    // As kube-proxy does; the meaning of further ones is undefined.
                    about.note(format!(
                        "Naru uses only {address} of an endpoint's addresses"
                    ));
                }
                let Some(ip) = about.read(rules::endpoint(address)) else {
                    continue;
                };
                match family.filter(|family| *family != Family::of(ip)) {
                    None => self.take(SocketAddr::new(ip, number), endpoint),
                    Some(family) => about.problem(
                        format!("endpoint {ip} is not of addressType {family}"),
                        "put the endpoints of each family into a slice of their own",
                    ),
                }
            }
        }
    }

    /// The port that endpoints listen on, if an object's port is the one looked for.
    fn matching(&self, port: &slice::Port) -> Result<Option<u16>, Objection> {
        let is_named = port.name.as_deref().unwrap_or_default() == self.port.name;
        if !is_named || rules::protocol(port.protocol.as_deref())? != self.port.protocol {
            return Ok(None);
        }
        match port.number {
            Some(number) => rules::port(number).map(Some),
            None => Ok(Some(self.port.target.unwrap_or(self.port.number))),
        }
    }

    fn take(&mut self, at: SocketAddr, found: &slice::Endpoint) {
        let name = found.name.as_deref();
        self.seen.push((at.ip(), name.map(str::to_owned)));
        let Some(condition) = found.condition else {
            return;
        };
        // Of two mentions the one that lets it take new flows counts.
        let before = self.endpoints.get(&at);
        if before.is_none_or(|before| condition < before.condition) {
            let node = found.node.as_deref().filter(|node| !node.is_empty());
            let endpoint = Endpoint {
                weight: self.weights.of(at.ip(), name),
                condition,
                node: node.map(str::to_owned),
                name: name.map(str::to_owned),
                hints: found.hints.clone(),
            };
            self.endpoints.insert(at, endpoint);
        }
    }
}
