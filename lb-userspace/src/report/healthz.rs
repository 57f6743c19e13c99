//! Serves kube-proxy's health port in its place. External load balancers query `/healthz` to learn
//! whether they may send traffic to this node, and liveness probes query `/livez`.
//!
//! The responses match those of kube-proxy (kubernetes `pkg/proxy/healthcheck/proxy_health.go`).

use std::{
    net::SocketAddr,
    time::{Duration, Instant},
};

use hyper::{Response, StatusCode};
use k8s_openapi::jiff::Timestamp;
use lb_observe::http;
use serde_json::json;
use tokio::{net::TcpListener, sync::watch, task::JoinSet};

use super::health_ports::HealthPortBinder;
use crate::kube_proxy::ServiceProxyHandle;

/// Time without a heartbeat from the main loop after which the agent is reported as unhealthy.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(30);

/// Serves `/healthz` and `/livez`: permanently on the `--healthz` address, or on kube-proxy's
/// address while Naru replaces kube-proxy.
pub(crate) struct HealthzServer {
    main_loop_heartbeat: watch::Sender<Heartbeat>,
    port_binder: HealthPortBinder,
    kube_proxy_detector: Option<ServiceProxyHandle>,
    /// The servers that run only while Naru replaces kube-proxy.
    kube_proxy_port_servers: Option<JoinSet<()>>,
}

/// The latest heartbeat of the agent's main loop, with the state of its node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Heartbeat {
    sent_at: Instant,
    /// Whether the node is about to be removed from the cluster.
    is_node_being_removed: bool,
}

impl Heartbeat {
    /// Returns whether the heartbeat is younger than `HEARTBEAT_TIMEOUT`, which shows that the main
    /// loop still keeps the BPF maps up to date.
    pub(super) fn is_recent(self) -> bool {
        self.sent_at.elapsed() < HEARTBEAT_TIMEOUT
    }
}

impl HealthzServer {
    pub(crate) fn new(
        port_binder: HealthPortBinder,
        kube_proxy: Option<ServiceProxyHandle>,
    ) -> Self {
        let sent_at = Instant::now();
        Self {
            main_loop_heartbeat: watch::Sender::new(Heartbeat {
                sent_at,
                is_node_being_removed: false,
            }),
            port_binder,
            kube_proxy_detector: kube_proxy,
            kube_proxy_port_servers: None,
        }
    }

    /// Returns a receiver of the main loop's heartbeats.
    pub(crate) fn subscribe_to_heartbeats(&self) -> watch::Receiver<Heartbeat> {
        self.main_loop_heartbeat.subscribe()
    }

    /// Spawns a task that serves the health endpoints on `listener` until the agent exits.
    pub(crate) fn serve(&mut self, listener: TcpListener) {
        tokio::spawn(self.build_server(listener));
    }

    /// Records a heartbeat, and starts or stops serving kube-proxy's health port, depending on
    /// whether Naru currently replaces kube-proxy.
    pub(crate) fn record_heartbeat(&mut self, is_node_leaving: bool) {
        let sent_at = Instant::now();
        self.main_loop_heartbeat.send_replace(Heartbeat {
            sent_at,
            is_node_being_removed: is_node_leaving,
        });
        let handle = self.kube_proxy_detector.as_ref();
        match handle.filter(|handle| handle.status.borrow().is_served_by_naru()) {
            None => self.kube_proxy_port_servers = None,
            Some(_) if self.kube_proxy_port_servers.is_some() => {}
            Some(handle) => {
                self.kube_proxy_port_servers = Some(self.start_servers(&handle.healthz_addresses));
            }
        }
    }

    fn start_servers(&self, addresses: &[SocketAddr]) -> JoinSet<()> {
        let mut servers = JoinSet::new();
        for &address in addresses {
            match self.port_binder.listen(address) {
                Ok(listener) => drop(servers.spawn(self.build_server(listener))),
                // The host probably has IPv6 disabled, which is harmless because another address is
                // served.
                Err(error) if address.is_ipv6() && !servers.is_empty() => {
                    tracing::debug!("/healthz is not served at {address}: {error}");
                }
                Err(error) => tracing::error!(
                    "/healthz is not served at {address}: {error}; give --healthz another address"
                ),
            }
        }
        servers
    }

    fn build_server(&self, listener: TcpListener) -> impl Future<Output = ()> + use<> {
        let heartbeat = self.main_loop_heartbeat.subscribe();
        http::serve_http(listener, "--healthz", move |request| {
            let response = build_health_response(request.uri().path(), *heartbeat.borrow());
            async { response }
        })
    }
}

fn build_health_response(path: &str, heartbeat: Heartbeat) -> Response<String> {
    let heartbeat_age = heartbeat.sent_at.elapsed();
    let healthy = heartbeat.is_recent();
    let now = Timestamp::now();
    let updated = if healthy { now } else { now - heartbeat_age };
    let mut body = json!({
        "lastUpdated": updated.to_string(),
        "currentTime": now.to_string(),
        "healthy": healthy,
    });
    let is_ok = match path {
        "/livez" => healthy,
        "/healthz" => {
            body["nodeEligible"] = (!heartbeat.is_node_being_removed).into();
            healthy && !heartbeat.is_node_being_removed
        }
        _ => {
            return http::text_response(
                StatusCode::NOT_FOUND,
                "the health endpoints are /healthz and /livez\n",
            );
        }
    };
    let status = match is_ok {
        true => StatusCode::OK,
        false => StatusCode::SERVICE_UNAVAILABLE,
    };
    http::json_response(status, &body)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hung_agent_fails_healthz_and_livez_but_node_being_removed_fails_only_healthz() {
        let status_codes = |heartbeat_age_secs, is_node_leaving| {
            let sent_at = Instant::now().checked_sub(Duration::from_secs(heartbeat_age_secs));
            let heartbeat = Heartbeat {
                sent_at: sent_at.unwrap(),
                is_node_being_removed: is_node_leaving,
            };
            ["/healthz", "/livez", "/"]
                .map(|path| build_health_response(path, heartbeat).status().as_u16())
        };
        assert_eq!(status_codes(0, false), [200, 200, 404]);
        assert_eq!(status_codes(0, true), [503, 200, 404]);
        assert_eq!(status_codes(31, false), [503, 503, 404]);
    }
}
