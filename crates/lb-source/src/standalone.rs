//! Services of plain Linux, from a configuration file or from flags → [`Desired`].

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use lb_common::Protocol;
use lb_model::{Condition, Desired, Endpoint, Frontend, Node, Service, ServiceName};

use super::{Findings, Origin, Outcome, rules};

/// One service as its author wrote it, the addresses already read.
#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub(super) origin: Origin,
    /// Its address where it has no name of its own.
    pub(super) name: Option<String>,
    pub(super) frontend: Frontend,
    /// What else is said of it.
    pub(super) service: Service,
    /// Its backends, each with the place that names it.
    pub(super) backends: Vec<(Origin, SocketAddr, Endpoint)>,
}

/// A backend of this weight; a `backup` serves only where no other one does.
pub(super) fn endpoint(weight: u32, backup: bool, node: Option<String>) -> Endpoint {
    let condition = match backup {
        true => Condition::Backup,
        false => Condition::Ready,
    };
    Endpoint {
        weight,
        condition,
        node,
        name: None,
        hints: None,
    }
}

impl Entry {
    /// `-/NAME:PORT`; UDP is said, since TCP may stand on the same port.
    fn service_name(&self) -> ServiceName {
        let ip = self.frontend.addr.ip().to_string();
        let name = self.name.as_deref().unwrap_or(&ip);
        let port = self.frontend.addr.port();
        ServiceName(match self.frontend.protocol {
            Protocol::Tcp => format!("-/{name}:{port}"),
            other => format!("-/{name}:{port}/{other}"),
        })
    }
}

/// Works out what the entries ask for.
pub(super) fn translate(
    entries: Vec<Entry>,
    nodes: BTreeMap<String, Node>,
    mut findings: Findings,
) -> Outcome {
    let mut desired = Desired {
        nodes,
        ..Desired::default()
    };
    let mut owners: BTreeMap<Frontend, Origin> = BTreeMap::new();
    for entry in entries {
        let object = format!("service {}", entry.frontend);
        let name = entry.service_name();
        if let Some(other) = owners.insert(entry.frontend, entry.origin.clone()) {
            findings.about(&entry.origin, &object).problem(
                format!("this frontend is already taken at {other}"),
                "give one of the two another address or port",
            );
            continue;
        }
        let mut service = entry.service;
        service.frontends = BTreeSet::from([entry.frontend]);
        for (origin, addr, endpoint) in entry.backends {
            let mut about = findings.about(&origin, &object);
            about.read(rules::behind(addr, &entry.frontend));
            if service.endpoints.insert(addr, endpoint).is_some() {
                let what = format!("backend {addr} is named twice");
                about.problem(
                    what,
                    "name it once, with a larger weight if it is to get more flows",
                );
            }
        }
        let mut about = findings.about(&entry.origin, &object);
        if service.endpoints.is_empty() {
            about.note("it has no backends, so clients are refused");
        }
        if desired.services.insert(name.clone(), service).is_some() {
            let what = format!("two services are called {name}");
            about.problem(what, "give each a name of its own");
        }
    }
    findings.outcome(desired)
}
