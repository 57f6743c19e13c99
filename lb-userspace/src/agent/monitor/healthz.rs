//! kube-proxy's health port, which the agent can serve in its place: load balancers before the nodes ask
//! `/healthz` whether they may send to this one, and probes ask `/livez` whether it works.
//!
//! Answers as kube-proxy does (kubernetes `pkg/proxy/healthcheck/proxy_health.go`).

use std::{
    net::SocketAddr,
    time::{Duration, Instant},
};

use hyper::{Response, StatusCode};
use k8s_openapi::jiff::Timestamp;
use serde_json::json;
use tokio::{net::TcpListener, sync::watch, task::JoinSet};

use super::health_ports::HealthPorts;
use crate::{kube_proxy::Handle, observe::http};

/// After so long without a sign of life the agent hangs.
const PATIENCE: Duration = Duration::from_secs(30);

/// Serves the port: always at `--healthz`, or in turns with kube-proxy.
pub(crate) struct Healthz {
    sign: watch::Sender<Sign>,
    ports: HealthPorts,
    kube_proxy: Option<Handle>,
    /// The servers that run only while Naru replaces kube-proxy.
    shared: Option<JoinSet<()>>,
}

/// What is known of the agent and its node.
#[derive(Clone, Copy, Debug)]
struct Sign {
    at: Instant,
    /// The node is about to be removed.
    leaving: bool,
}

impl Healthz {
    pub(crate) fn new(ports: HealthPorts, kube_proxy: Option<Handle>) -> Self {
        let at = Instant::now();
        Self {
            sign: watch::Sender::new(Sign { at, leaving: false }),
            ports,
            kube_proxy,
            shared: None,
        }
    }

    /// Answers on a listener for as long as the agent runs.
    pub(crate) fn serve(&mut self, listener: TcpListener) {
        tokio::spawn(self.build_server(listener));
    }

    /// Gives a sign of life, and takes over or returns kube-proxy's port.
    pub(crate) fn tell(&mut self, leaving: bool) {
        let at = Instant::now();
        self.sign.send_replace(Sign { at, leaving });
        let handle = self.kube_proxy.as_ref();
        match handle.filter(|handle| handle.status.borrow().is_naru()) {
            None => self.shared = None,
            Some(_) if self.shared.is_some() => {}
            Some(handle) => self.shared = Some(self.start_servers(&handle.healthz)),
        }
    }

    fn start_servers(&self, addresses: &[SocketAddr]) -> JoinSet<()> {
        let mut servers = JoinSet::new();
        for &address in addresses {
            match self.ports.listen(address) {
                Ok(listener) => drop(servers.spawn(self.build_server(listener))),
                // The host has no IPv6.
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
        let sign = self.sign.subscribe();
        http::serve(listener, "--healthz", move |request| {
            let answer = answer(request.uri().path(), *sign.borrow());
            async { answer }
        })
    }
}

fn answer(path: &str, sign: Sign) -> Response<String> {
    let silent = sign.at.elapsed();
    let healthy = silent < PATIENCE;
    let now = Timestamp::now();
    let updated = if healthy { now } else { now - silent };
    let mut text = json!({
        "lastUpdated": updated.to_string(),
        "currentTime": now.to_string(),
        "healthy": healthy,
    });
    let well = match path {
        "/livez" => healthy,
        "/healthz" => {
            text["nodeEligible"] = (!sign.leaving).into();
            healthy && !sign.leaving
        }
        _ => return http::plain(StatusCode::NOT_FOUND, "they are at /healthz and /livez\n"),
    };
    let status = match well {
        true => StatusCode::OK,
        false => StatusCode::SERVICE_UNAVAILABLE,
    };
    http::json(status, &text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_agent_that_hangs_is_not_well_and_a_node_that_leaves_gets_nothing_more() {
        let said = |silent, leaving| {
            let at = Instant::now().checked_sub(Duration::from_secs(silent));
            let sign = Sign {
                at: at.unwrap(),
                leaving,
            };
            ["/healthz", "/livez", "/"].map(|path| answer(path, sign).status().as_u16())
        };
        assert_eq!(said(0, false), [200, 200, 404]);
        assert_eq!(said(0, true), [503, 200, 404]);
        assert_eq!(said(31, false), [503, 503, 404]);
    }
}
