//! Translates services from a configuration file or from flags into the [`DesiredState`] state.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use lb_common::Protocol;
use lb_model::{DesiredState, Endpoint, EndpointCondition, Frontend, Node, Service, ServiceName};

use super::{Diagnostics, LoadResult, SourceLocation, rules};

/// A service as the user defined it, with its addresses already parsed.
#[derive(Clone, Debug)]
pub(super) struct ServiceDefinition {
    pub(super) origin: SourceLocation,
    /// The service's name. If `None`, the frontend's IP address is used as the name.
    pub(super) name: Option<String>,
    pub(super) frontend: Frontend,
    /// The service's settings other than name, frontend and backends, such as its algorithm and
    /// health check.
    pub(super) settings: Service,
    /// The backends, each with the location of its definition.
    pub(super) backends: Vec<(SourceLocation, SocketAddr, Endpoint)>,
}

/// Creates an endpoint with the given weight. A `backup` endpoint is used only when no regular
/// endpoint is available.
pub(super) fn new_endpoint(weight: u32, backup: bool, node: Option<String>) -> Endpoint {
    let condition = match backup {
        true => EndpointCondition::Backup,
        false => EndpointCondition::Ready,
    };
    Endpoint {
        weight,
        condition,
        node,
        name: None,
        hints: None,
    }
}

impl ServiceDefinition {
    /// Returns the service's name as `-/NAME:PORT`, where `-` stands for the absent Kubernetes
    /// namespace. Appends the protocol unless it is TCP, since protocols can share a port.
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

/// Builds the desired state from service definitions. Rejects duplicate frontends, backends and
/// names.
pub(super) fn build_desired_state(
    entries: Vec<ServiceDefinition>,
    nodes: BTreeMap<String, Node>,
    mut diagnostics: Diagnostics,
) -> LoadResult {
    let mut desired = DesiredState {
        nodes,
        ..DesiredState::default()
    };
    let mut owners: BTreeMap<Frontend, SourceLocation> = BTreeMap::new();
    for entry in entries {
        let object = format!("service {}", entry.frontend);
        let name = entry.service_name();
        if let Some(first_origin) = owners.insert(entry.frontend, entry.origin.clone()) {
            diagnostics
                .reporter_for(&entry.origin, &object)
                .add_problem(
                    format!("this frontend is already taken at {first_origin}"),
                    "give one of the two another address or port",
                );
            continue;
        }
        let mut service = entry.settings;
        service.frontends = BTreeSet::from([entry.frontend]);
        for (origin, addr, endpoint) in entry.backends {
            let mut reporter = diagnostics.reporter_for(&origin, &object);
            reporter.ok_or_report(rules::validate_endpoint_for_frontend(addr, &entry.frontend));
            if service.endpoints.insert(addr, endpoint).is_some() {
                let message = format!("backend {addr} is named twice");
                reporter.add_problem(
                    message,
                    "name it once, with a larger weight if it is to get more flows",
                );
            }
        }
        let mut reporter = diagnostics.reporter_for(&entry.origin, &object);
        if service.endpoints.is_empty() {
            reporter.warn("it has no backends, so clients are refused");
        }
        if desired.services.insert(name.clone(), service).is_some() {
            let message = format!("two services are called {name}");
            reporter.add_problem(message, "give each a name of its own");
        }
    }
    diagnostics.into_result(desired)
}
