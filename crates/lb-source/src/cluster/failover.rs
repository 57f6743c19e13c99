//! Reaches the API server when its configured address does not answer.
//!
//! A pod is given the cluster IP of the Service `default/kubernetes`. Without kube-proxy that
//! address works only once the agent has read the Services. The agent therefore stores the API
//! servers' own addresses, and tries them as well. Every address has to present a certificate for
//! the configured name before it gets a request.

use std::{
    collections::BTreeSet,
    env, io,
    net::SocketAddr,
    path::{Path, PathBuf},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use futures_util::{StreamExt, stream::FuturesUnordered};
use hyper::{Request, Response};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::{
    Api, Client, Config,
    client::Body,
    runtime::{WatchStreamExt, watcher},
};
use serde::{Deserialize, Serialize};
use tokio::{
    sync::Mutex,
    task::spawn_blocking,
    time::{sleep, timeout},
};

use crate::{state_file, tcp_table};

/// Name of the file in the state directory.
const FILE: &str = "api-servers.json";
/// Head start of each address before the next one (RFC 8305, section 5).
const STAGGER: Duration = Duration::from_millis(250);
/// Time limit for finding an address that answers.
const SELECTION: Duration = Duration::from_secs(4);
/// API server ports of kubeadm and most others, k3s's local balancer, minikube and MicroK8s.
const USUAL_PORTS: [u16; 4] = [6443, 6444, 8443, 16443];

/// The contents of [`FILE`].
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Stored {
    addresses: BTreeSet<SocketAddr>,
}

struct Failover {
    config: Config,
    configured: Client,
    file: PathBuf,
    /// The client that requests use until one of them fails.
    selected: Mutex<Option<Arc<Client>>>,
}

/// Builds a client that falls back to the addresses stored in `state_dir`.
pub(super) fn client(config: Config, state_dir: Option<&Path>) -> kube::Result<Client> {
    let configured = Client::try_from(config.clone())?;
    // Only a verified certificate proves that another address is the same server.
    let verified = config.cluster_url.scheme_str() == Some("https") && !config.accept_invalid_certs;
    let Some(state_dir) = state_dir.filter(|_| verified) else {
        return Ok(configured);
    };
    let namespace = config.default_namespace.clone();
    let failover = Arc::new(Failover {
        config,
        configured,
        file: state_dir.join(FILE),
        selected: Mutex::default(),
    });
    let service = tower::service_fn(move |request| Arc::clone(&failover).send(request));
    Ok(Client::new(service, namespace))
}

impl Failover {
    async fn send(self: Arc<Self>, request: Request<Body>) -> kube::Result<Response<Body>> {
        let client = {
            let mut selected = self.selected.lock().await;
            match &*selected {
                Some(client) => Arc::clone(client),
                None => Arc::clone(selected.insert(Arc::new(self.select().await))),
            }
        };
        let response = client.send(request).await;
        if response.is_err() {
            let mut selected = self.selected.lock().await;
            selected.take_if(|selected| Arc::ptr_eq(selected, &client));
        }
        response
    }

    /// Returns the first client that gets an answer. If none does, returns the configured one, whose
    /// error the caller then reports.
    async fn select(&self) -> Client {
        let alternatives = self.list_alternatives().await;
        if alternatives.is_empty() {
            return self.configured.clone();
        }
        let addresses = [None].into_iter().chain(alternatives.into_iter().map(Some));
        let mut attempts = FuturesUnordered::new();
        for (rank, address) in (0..).zip(addresses) {
            attempts.push(self.attempt(address, STAGGER * rank));
        }
        while let Ok(Some(attempt)) = timeout(SELECTION, attempts.next()).await {
            if let Some(client) = attempt {
                return client;
            }
        }
        self.configured.clone()
    }

    /// Returns a client for `address`, or for the configured one, if a server answers there.
    async fn attempt(&self, address: Option<SocketAddr>, delay: Duration) -> Option<Client> {
        sleep(delay).await;
        let client = match address {
            Some(address) => self.build_client(address)?,
            None => self.configured.clone(),
        };
        let request = Request::get("/version").body(Body::empty()).ok()?;
        let response = timeout(SELECTION, client.send(request)).await.ok()?;
        if let Err(error) = response {
            tracing::debug!("API server at {address:?}: {}", super::causes(&error));
            return None;
        }
        if let Some(address) = address {
            tracing::info!("reaching the API server at {address}");
        }
        Some(client)
    }

    fn build_client(&self, address: SocketAddr) -> Option<Client> {
        let mut config = self.config.clone();
        let name = self.configured_host().to_owned();
        config.tls_server_name.get_or_insert(name);
        config.cluster_url = format!("https://{address}").parse().ok()?;
        Client::try_from(config).ok()
    }

    fn configured_host(&self) -> &str {
        let host = self.config.cluster_url.host().unwrap_or_default();
        host.trim_matches(['[', ']'])
    }

    /// Lists the stored addresses. In a pod, adds the servers that this node is connected to on an
    /// API server's port: on a first start the kubelet's connection is the only clue.
    async fn list_alternatives(&self) -> Vec<SocketAddr> {
        let in_pod =
            env::var("KUBERNETES_SERVICE_HOST").is_ok_and(|host| host == self.configured_host());
        let file = self.file.clone();
        let listed = spawn_blocking(move || {
            let stored: Stored = state_file::load(&file).unwrap_or_default();
            let mut connected = BTreeSet::new();
            if in_pod {
                match tcp_table::peers() {
                    Ok(peers) => connected.extend(peers),
                    Err(error) => tracing::warn!("listing this node's connections: {error}"),
                }
            }
            connected.retain(|peer| USUAL_PORTS.contains(&peer.port()));
            let mut connected: Vec<_> = connected.difference(&stored.addresses).copied().collect();
            connected.sort_by_key(SocketAddr::port);
            stored.addresses.into_iter().chain(connected).collect()
        });
        listed.await.unwrap_or_default()
    }
}

/// Keeps the API servers' addresses in `state_dir` up to date. Never returns.
pub(super) async fn store_addresses(client: Client, state_dir: &Path) {
    let slices = Api::<EndpointSlice>::namespaced(client, "default");
    let config = watcher::Config::default().fields("metadata.name=kubernetes");
    let events = watcher(slices, config.timeout(super::watches::WATCH));
    let mut slices = pin!(events.default_backoff().applied_objects());
    while let Some(slice) = slices.next().await {
        // The watch of all EndpointSlices meets the same errors, and reports them.
        let Ok(slice) = slice else { continue };
        let addresses = slice_addresses(&slice);
        // A single API server removes its endpoint while it restarts.
        if addresses.is_empty() {
            continue;
        }
        let file = state_dir.join(FILE);
        let saved = spawn_blocking(move || state_file::save(&file, &Stored { addresses })).await;
        if let Err(error) = saved.map_err(io::Error::other).flatten() {
            tracing::warn!(
                "{}: {error}; after a reboot without kube-proxy the agent may not find the API \
                 server; make --state-dir writable",
                state_dir.join(FILE).display()
            );
        }
    }
    std::future::pending::<()>().await;
}

fn slice_addresses(slice: &EndpointSlice) -> BTreeSet<SocketAddr> {
    let mut ports = slice.ports.iter().flatten();
    let Some(port) = ports.find_map(|port| u16::try_from(port.port?).ok()) else {
        return BTreeSet::new();
    };
    let endpoints = slice.endpoints.iter().flatten();
    let ips = endpoints.flat_map(|endpoint| &endpoint.addresses);
    ips.filter_map(|ip| Some(SocketAddr::new(ip.parse().ok()?, port)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_state_file_survives_a_round_trip() {
        let golden = include_str!("../../../../tests/formats/api-servers.json");
        let parsed: Stored = serde_json::from_str(golden).unwrap();
        let expected: serde_json::Value = serde_json::from_str(golden).unwrap();
        assert_eq!(serde_json::to_value(parsed).unwrap(), expected);
    }
}
