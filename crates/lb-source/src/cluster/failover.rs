//! Fails over to the API servers' endpoint addresses when the configured address does not respond.
//!
//! A pod is given the cluster IP of the Service `default/kubernetes`. Without kube-proxy, that
//! address works only after the agent has read the Services. The agent therefore saves the API
//! servers' own addresses and tries them as well. Every address must present a certificate for the
//! configured name before it receives a request.
//!
//! The saved addresses are in `api-servers.json` in the state directory. After them, the agent
//! tries the servers on port 6443, 6444, 8443 or 16443 that the node is connected to, because the
//! kubelet has such a connection.

use std::{
    collections::BTreeSet,
    env,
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
    api::ApiResource,
    client::Body,
    runtime::{WatchStreamExt, watcher},
};
use serde::{Deserialize, Serialize};
use tokio::{
    sync::Mutex,
    task::spawn_blocking,
    time::{sleep, timeout},
};

use super::{decode::RawObject, kubeconfig};
use crate::{state_file, tcp_table};

/// Name of the file in the state directory that holds the saved API server addresses.
const ADDRESS_FILE: &str = "api-servers.json";
/// Delay between connection attempts to successive addresses (Happy Eyeballs, RFC 8305, section 5).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// Time limit for an API server address to respond to a probe request.
const PROBE_TIMEOUT: Duration = Duration::from_secs(4);
/// API server ports used by kubeadm and most distributions, k3s's local load balancer, minikube and
/// MicroK8s.
const COMMON_API_PORTS: [u16; 4] = [6443, 6444, 8443, 16443];

/// The API server addresses saved in [`ADDRESS_FILE`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct SavedApiServerAddresses {
    addresses: BTreeSet<SocketAddr>,
}

struct ApiServerFailoverClient {
    config: Config,
    client_for_configured_address: Client,
    saved_addresses_path: PathBuf,
    /// The client for the API server address that last responded. All requests use it until one of
    /// them fails.
    active_client: Mutex<Option<Arc<Client>>>,
}

/// Builds a client that fails over to the API server addresses saved in `state_dir`.
pub(super) fn build_failover_client(
    config: Config,
    state_dir: Option<&Path>,
) -> kube::Result<Client> {
    let configured = kubeconfig::build_client(config.clone())?;
    // Only a verified certificate proves that another address is the same server.
    let verified = config.cluster_url.scheme_str() == Some("https") && !config.accept_invalid_certs;
    let Some(state_dir) = state_dir.filter(|_| verified) else {
        return Ok(configured);
    };
    let namespace = config.default_namespace.clone();
    let failover = Arc::new(ApiServerFailoverClient {
        config,
        client_for_configured_address: configured,
        saved_addresses_path: state_dir.join(ADDRESS_FILE),
        active_client: Mutex::default(),
    });
    let service = tower::service_fn(move |request| Arc::clone(&failover).send(request));
    Ok(Client::new(service, namespace))
}

impl ApiServerFailoverClient {
    async fn send(self: Arc<Self>, request: Request<Body>) -> kube::Result<Response<Body>> {
        let client = {
            let mut selected = self.active_client.lock().await;
            match &*selected {
                Some(client) => Arc::clone(client),
                None => Arc::clone(selected.insert(Arc::new(self.find_responding_client().await))),
            }
        };
        let response = client.send(request).await;
        if response.is_err() {
            let mut selected = self.active_client.lock().await;
            selected.take_if(|selected| Arc::ptr_eq(selected, &client));
        }
        response
    }

    /// Returns a client for the first API server address that responds. If none does, returns the
    /// client for the configured address, whose error the caller then reports.
    async fn find_responding_client(&self) -> Client {
        let alternatives = self.list_fallback_addresses().await;
        if alternatives.is_empty() {
            return self.client_for_configured_address.clone();
        }
        let addresses = [None].into_iter().chain(alternatives.into_iter().map(Some));
        let mut attempts = FuturesUnordered::new();
        for (rank, address) in (0..).zip(addresses) {
            attempts.push(self.probe_address(address, ATTEMPT_DELAY * rank));
        }
        while let Ok(Some(attempt)) = timeout(PROBE_TIMEOUT, attempts.next()).await {
            if let Some(client) = attempt {
                return client;
            }
        }
        self.client_for_configured_address.clone()
    }

    /// Waits for `delay`, then probes `address` (the configured address if `None`). Returns a
    /// client if the server responds.
    async fn probe_address(&self, address: Option<SocketAddr>, delay: Duration) -> Option<Client> {
        sleep(delay).await;
        let client = match address {
            Some(address) => self.build_client(address)?,
            None => self.client_for_configured_address.clone(),
        };
        let request = Request::get("/version").body(Body::empty()).ok()?;
        let response = timeout(PROBE_TIMEOUT, client.send(request)).await.ok()?;
        if let Err(error) = response {
            tracing::debug!(
                "API server at {address:?}: {}",
                super::format_kube_error(&error)
            );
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
        kubeconfig::build_client(config).ok()
    }

    fn configured_host(&self) -> &str {
        let host = self.config.cluster_url.host().unwrap_or_default();
        host.trim_matches(['[', ']'])
    }

    /// Lists alternative API server addresses: those saved on disk and, in a pod, the peers of this
    /// node's TCP connections to common API server ports. The peers matter on the first start, when
    /// nothing has been saved yet and only the kubelet's connection reveals an address.
    async fn list_fallback_addresses(&self) -> Vec<SocketAddr> {
        let in_pod =
            env::var("KUBERNETES_SERVICE_HOST").is_ok_and(|host| host == self.configured_host());
        let file = self.saved_addresses_path.clone();
        let listed = spawn_blocking(move || {
            let stored: SavedApiServerAddresses = state_file::load(&file).unwrap_or_default();
            let mut connected = BTreeSet::new();
            if in_pod {
                match tcp_table::established_tcp_peer_addresses() {
                    Ok(peers) => connected.extend(peers),
                    Err(error) => tracing::warn!("listing this node's connections: {error}"),
                }
            }
            connected.retain(|peer| COMMON_API_PORTS.contains(&peer.port()));
            let mut connected: Vec<_> = connected.difference(&stored.addresses).copied().collect();
            connected.sort_by_key(SocketAddr::port);
            stored.addresses.into_iter().chain(connected).collect()
        });
        listed.await.unwrap_or_default()
    }
}

/// Watches the API servers' endpoint addresses and saves them in `state_dir`. Never returns.
pub(super) async fn save_api_server_addresses(client: Client, state_dir: &Path) {
    let resource = ApiResource::erase::<EndpointSlice>(&());
    let slices = Api::<RawObject>::namespaced_with(client, "default", &resource);
    let config = watcher::Config::default().fields("metadata.name=kubernetes");
    let events = watcher(slices, config.timeout(super::watches::WATCH_TIMEOUT_SECS));
    let mut slices = pin!(events.default_backoff().applied_objects());
    let writer = state_file::Writer::start(
        state_dir.join(ADDRESS_FILE),
        "the agent may not find the API server after a reboot without kube-proxy",
    );
    while let Some(slice) = slices.next().await {
        // The watch on all EndpointSlices gets the same errors and reports them.
        let Ok(Ok(slice)) = slice.map(|slice| slice.decode()) else {
            continue;
        };
        let addresses = endpoint_slice_addresses(&slice);
        // A single API server removes its endpoint while it restarts. Keep the saved address.
        if addresses.is_empty() {
            continue;
        }
        writer.save(SavedApiServerAddresses { addresses });
    }
    std::future::pending::<()>().await;
}

fn endpoint_slice_addresses(slice: &EndpointSlice) -> BTreeSet<SocketAddr> {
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
    fn the_addresses_that_93d2f48_has_saved_are_read_and_written_alike() {
        let stored = include_str!("../../../../tests/formats/stored/93d2f48/api-servers.json");
        let parsed: SavedApiServerAddresses = serde_json::from_str(stored).unwrap();
        assert_eq!(
            parsed.addresses,
            [([192, 168, 56, 100], 6443).into()].into()
        );
        assert_eq!(
            serde_json::to_string_pretty(&parsed).unwrap(),
            stored.trim()
        );
    }
}
