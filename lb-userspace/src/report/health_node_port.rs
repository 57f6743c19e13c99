//! Serves `spec.healthCheckNodePort`, on which an external load balancer checks which nodes have
//! endpoints of a Service.
//!
//! The responses match those of kube-proxy (kubernetes `pkg/proxy/healthcheck/service_health.go`):
//! 200 for any request path if this node has ready endpoints and the agent's main loop runs, and 503
//! otherwise.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

use hyper::{Response, StatusCode};
use lb_findings::{Finding, FindingId};
use lb_linux::descriptors;
use lb_model::{DesiredState, EndpointCondition, NodeFacts, ServiceName, ServiceSubset};
use lb_observe::http;
use serde_json::json;
use tokio::{sync::watch, task::AbortHandle};

use super::{health_ports::HealthPortBinder, healthz::Heartbeat};

/// The response header with the number of local endpoints, which load balancers can use as the
/// node's weight.
const ENDPOINT_WEIGHT_HEADER: &str = "x-load-balancing-endpoint-weight";

/// The HTTP servers for all health check node ports. Each port is served on every node port
/// address.
pub(crate) struct HealthCheckNodePorts {
    port_binder: HealthPortBinder,
    heartbeats: watch::Receiver<Heartbeat>,
    services: ServiceSubset,
    servers: BTreeMap<SocketAddr, HealthCheckServer>,
}

/// The HTTP server of a health check node port on one address. Dropping it stops the server.
struct HealthCheckServer {
    health_tx: watch::Sender<ServiceHealth>,
    task: AbortHandle,
}

/// The data that a health check node port reports for one Service.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ServiceHealth {
    namespace: String,
    name: String,
    /// The IP addresses of the Service's ready endpoints on this node.
    local_endpoints: BTreeSet<IpAddr>,
}

impl HealthCheckNodePorts {
    pub(crate) fn new(
        port_binder: HealthPortBinder,
        heartbeats: watch::Receiver<Heartbeat>,
    ) -> Self {
        let servers = BTreeMap::new();
        Self {
            port_binder,
            heartbeats,
            services: ServiceSubset::with_predicate(|service| {
                service.health_check_node_port.is_some()
            }),
            servers,
        }
    }

    /// Starts, updates and stops servers to match the applied services. Returns a finding
    /// for each server that could not start.
    pub(crate) fn sync_servers(
        &mut self,
        applied_desired: &DesiredState,
        node_facts: &NodeFacts,
    ) -> Vec<Finding> {
        self.services.update(&applied_desired.services);
        let health_by_address = health_by_listen_address(&self.services, node_facts);
        self.servers
            .retain(|address, _| health_by_address.contains_key(address));
        let mut failures = Vec::new();
        let max_servers = descriptors::max_descriptors_per_subsystem();
        for (address, health) in health_by_address {
            if let Some(server) = self.servers.get(&address) {
                server.health_tx.send_if_modified(|current| {
                    let differs = *current != health;
                    *current = health;
                    differs
                });
                continue;
            }
            let service = format!("{}/{}", health.namespace, health.name);
            let report = |reason: String| {
                let cause = format!(
                    "Service {service}: its health check at {address} is not served: {reason}"
                );
                Finding::new(FindingId::HealthPortUnavailable, &service, cause)
            };
            if self.servers.len() >= max_servers {
                let reason =
                    format!("the agent's limit of open files allows {max_servers} such listeners");
                failures.push(report(reason).with_remedy("raise that limit"));
                continue;
            }
            match HealthCheckServer::start(
                &self.port_binder,
                address,
                health,
                self.heartbeats.clone(),
            ) {
                Ok(server) => {
                    self.servers.insert(address, server);
                }
                Err(error) => failures.push(report(error.to_string())),
            }
        }
        failures
    }
}

impl HealthCheckServer {
    fn start(
        port_binder: &HealthPortBinder,
        address: SocketAddr,
        health: ServiceHealth,
        heartbeats: watch::Receiver<Heartbeat>,
    ) -> std::io::Result<Self> {
        let listener = port_binder.listen(address)?;
        let (health_tx, health_rx) = watch::channel(health);
        let handler = move |_| {
            let response = health_rx
                .borrow()
                .to_http_response(heartbeats.borrow().is_recent());
            async { response }
        };
        let task = tokio::spawn(http::serve_http(listener, "health checks", handler));
        Ok(Self {
            health_tx,
            task: task.abort_handle(),
        })
    }
}

impl Drop for HealthCheckServer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl ServiceHealth {
    fn without_endpoints(ServiceName(name): &ServiceName) -> Self {
        let service = name.rsplit_once(':').map_or(name.as_str(), |parts| parts.0);
        let (namespace, name) = service.split_once('/').unwrap_or(("", service));
        Self {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            local_endpoints: BTreeSet::new(),
        }
    }

    fn to_http_response(&self, is_agent_healthy: bool) -> Response<String> {
        let count = self.local_endpoints.len();
        let status = match count > 0 && is_agent_healthy {
            true => StatusCode::OK,
            false => StatusCode::SERVICE_UNAVAILABLE,
        };
        let body = json!({
            "service": {"namespace": self.namespace, "name": self.name},
            "localEndpoints": count,
            "serviceProxyHealthy": is_agent_healthy,
        });
        let mut response = http::json_response(status, &body);
        response
            .headers_mut()
            .insert(ENDPOINT_WEIGHT_HEADER, count.into());
        response
    }
}

/// Returns the health to report on each listen address. The endpoints of all ports of a Service are
/// counted together.
fn health_by_listen_address(
    services: &ServiceSubset,
    node_facts: &NodeFacts,
) -> BTreeMap<SocketAddr, ServiceHealth> {
    let mut health_by_address = BTreeMap::new();
    for (name, service) in services.iter() {
        let Some(port) = service.health_check_node_port else {
            continue;
        };
        let local_ready = service.endpoints.iter().filter(|&(&addr, endpoint)| {
            endpoint.condition == EndpointCondition::Ready
                && lb_compile::is_on_this_node(addr, endpoint, node_facts)
        });
        let local_ready: BTreeSet<IpAddr> = local_ready.map(|(addr, _)| addr.ip()).collect();
        for &ip in &node_facts.node_port_addresses {
            let health = health_by_address
                .entry(SocketAddr::new(ip, port))
                .or_insert_with(|| ServiceHealth::without_endpoints(name));
            health.local_endpoints.extend(&local_ready);
        }
    }
    health_by_address
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hung_agent_answers_503_although_the_node_has_endpoints() {
        let mut health = ServiceHealth::without_endpoints(&ServiceName("default/web:80".into()));
        health.local_endpoints.insert([10, 0, 0, 1].into());
        assert_eq!(health.to_http_response(true).status(), StatusCode::OK);
        let response = health.to_http_response(false);
        assert_eq!(response.status(), StatusCode::SERVICE_UNAVAILABLE);
        let body: serde_json::Value = serde_json::from_str(response.body()).unwrap();
        assert_eq!(body["serviceProxyHealthy"], false);
    }
}
