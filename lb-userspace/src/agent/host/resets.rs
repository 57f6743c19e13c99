//! Resets the connections of unhealthy backends, for the checks with `close_connections`.

use std::{
    collections::BTreeSet,
    io,
    net::SocketAddr,
    time::{Duration, Instant},
};

use lb_common::Tuple;
use lb_model::{DesiredState, Service, SnatSourceKind};
use lb_node::{
    compile::image::MapImage,
    datapath::{Datapath, FailedBackends, FailedBackendsByService, FlowReader},
    net,
};
use tokio::{task::spawn_blocking, time::sleep};

use crate::health::{EndpointKey, IsolatedBackendFailureTracker};

/// The delay before each attempt to provoke an ACK from a client whose connection is to be reset. The
/// first delay leaves time to announce a VIP that has just moved here. The others exceed 500 ms, the
/// minimum interval between Linux's challenge ACKs on one connection.
const ATTEMPT_DELAYS: [Duration; 3] = [
    Duration::from_millis(20),
    Duration::from_millis(550),
    Duration::from_secs(2),
];

/// Time for which the flow table is scanned every second for connections to reset, after a backend has
/// failed or this node has gained a VIP. Other nodes' flow entries may arrive late, and a scan misses a
/// flow that a packet changes meanwhile.
const RESCAN_PERIOD: Duration = Duration::from_secs(30);

/// Resets the connections of clients on the LAN, of pods and of this node's processes.
#[derive(Default)]
pub(crate) struct ConnectionResetter {
    backends_failing_alone: IsolatedBackendFailureTracker,
    rescan_flows_until: Option<Instant>,
    /// The frontends whose stale sockets have already been aborted. A socket of this node is stale if
    /// it connected to the frontend before Naru began to serve it.
    frontends_with_aborted_sockets: BTreeSet<SocketAddr>,
}

/// The applied desired state, the BPF map contents compiled from it, and the datapath that holds them.
#[derive(Clone, Copy)]
pub(crate) struct AppliedMaps<'a> {
    pub(crate) desired: &'a DesiredState,
    pub(crate) image: &'a MapImage,
    pub(crate) datapath: &'a Datapath,
}

impl ConnectionResetter {
    /// Records health check results, and resets the connections of each backend that fails while other
    /// backends pass. Call it after the results have been applied to the maps.
    pub(crate) fn on_health_check_results(
        &mut self,
        results: &[(EndpointKey, bool)],
        maps: AppliedMaps<'_>,
    ) {
        let mut has_new_failure = false;
        for (key, passed) in results {
            has_new_failure |=
                self.backends_failing_alone
                    .record_result(maps.desired, key, *passed);
        }
        if has_new_failure {
            self.start_resets_for_failed_backends(maps);
            abort_sockets_to_failed_backends(self.list_failed_backends(maps), maps.datapath);
        }
        if maps.datapath.serves_api_server() && results.iter().any(|(_, passed)| *passed) {
            self.abort_untranslated_api_server_sockets(maps.datapath);
        }
    }

    /// Resets the forwarded connections to the failed backends, now and during [`RESCAN_PERIOD`]. Call
    /// it when this node has gained a VIP.
    pub(crate) fn start_resets_for_failed_backends(&mut self, maps: AppliedMaps<'_>) {
        self.rescan_flows_until = Some(Instant::now() + RESCAN_PERIOD);
        self.rescan_flows_and_reset_if_due(maps);
    }

    /// Scans the flow table again and resets the connections to failed backends, if a backend has
    /// failed or this node has gained a VIP within [`RESCAN_PERIOD`]. Call it on every tick.
    pub(crate) fn rescan_flows_and_reset_if_due(&mut self, maps: AppliedMaps<'_>) {
        self.backends_failing_alone
            .forget_removed_backends(maps.desired);
        if self
            .rescan_flows_until
            .is_none_or(|end| end < Instant::now())
        {
            return;
        }
        let failed = self.list_failed_backends(maps);
        if !failed.is_empty() {
            let flows = maps.datapath.open_flow_reader();
            tokio::spawn(reset_forwarded_connections(flows, failed));
        }
    }

    fn list_failed_backends(&self, maps: AppliedMaps<'_>) -> FailedBackendsByService {
        let services = maps.image.service_names.iter();
        let failed = services.filter_map(|(index, name)| {
            let addresses = self
                .backends_failing_alone
                .backends_unhealthy_while_others_pass(name)?;
            let service = maps.desired.services.get(name)?;
            Some((*index, build_failed_backends(service, addresses)))
        });
        failed.collect()
    }

    /// Aborts, once, this node's sockets that connected to the Kubernetes API server's VIP before Naru
    /// could translate them, as the kubelet's does because it starts before this agent. Such a socket
    /// sends its packets to the VIP over the LAN. It would hang once this node owns the VIP, because a
    /// node does not answer its own ARP requests.
    fn abort_untranslated_api_server_sockets(&mut self, datapath: &Datapath) {
        let frontends = datapath.socket_frontends();
        let new_frontends: Vec<SocketAddr> = frontends
            .filter(|frontend| self.frontends_with_aborted_sockets.insert(*frontend))
            .collect();
        if !new_frontends.is_empty() {
            spawn_blocking(move || {
                let aborted = net::abort_sockets(None, |peer, _| new_frontends.contains(&peer));
                log_aborted_sockets(aborted, "the API server's address");
            });
        }
    }
}

fn build_failed_backends(service: &Service, addresses: &BTreeSet<SocketAddr>) -> FailedBackends {
    // An entry that leads to another node names no backend. With the VIP as the SNAT source, only the
    // connections to that node's own backends have such entries.
    let nodes = addresses.iter().map(SocketAddr::ip).filter(|ip| {
        let mut endpoints = service.endpoints_at(*ip);
        service.snat_source == Some(SnatSourceKind::Vip)
            && endpoints.all(|(address, _)| addresses.contains(address))
    });
    FailedBackends {
        addresses: addresses.clone(),
        hosting_node_addresses: nodes.collect(),
    }
}

async fn reset_forwarded_connections(flows: FlowReader, failed: FailedBackendsByService) {
    let aborted =
        spawn_blocking(move || anyhow::Ok(flows.abort_connections_to_failed_backends(&failed)?))
            .await;
    match aborted.map_err(anyhow::Error::from).flatten() {
        Ok(clients) if clients.is_empty() => {}
        Ok(clients) => {
            let count = clients.len();
            tracing::info!("resetting {count} connections of clients to unhealthy backends");
            provoke_tcp_segments_from_idle_clients(clients).await;
        }
        Err(error) => tracing::warn!("{error}; connections to unhealthy backends stay open"),
    }
}

/// Makes idle clients send a segment, which the datapath answers with a reset.
pub(crate) async fn provoke_tcp_segments_from_idle_clients(flows: Vec<Tuple>) {
    for delay in ATTEMPT_DELAYS {
        sleep(delay).await;
        if let Err(error) = net::provoke_challenge_acks(&flows) {
            tracing::warn!(
                "sending to the client of a dead connection failed: {error}; the connection is reset \
                 when the client sends"
            );
        }
    }
}

fn abort_sockets_to_failed_backends(failed: FailedBackendsByService, datapath: &Datapath) {
    match datapath.open_socket_abort_handle() {
        Ok(None) => {}
        Ok(Some(sockets)) => drop(spawn_blocking(move || {
            log_aborted_sockets(
                sockets.abort_sockets_to_failed_backends(&failed),
                "unhealthy backends",
            );
        })),
        Err(error) => {
            tracing::warn!("{error}; this node's sockets to unhealthy backends stay open");
        }
    }
}

fn log_aborted_sockets(aborted: io::Result<usize>, peers: &str) {
    match aborted {
        Ok(0) => {}
        Ok(count) => tracing::info!("aborted {count} sockets of this node to {peers}"),
        Err(error) => tracing::warn!(
            "aborting this node's sockets to {peers} failed: {error}; they stay open until they \
             time out"
        ),
    }
}
