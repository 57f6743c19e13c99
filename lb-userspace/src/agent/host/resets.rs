//! Resets the connections to unhealthy API servers (`--api-server`).
//!
//! A Kubernetes client sends all requests over one HTTP/2 connection, and a watch sends nothing. So a
//! client stays with a failed server until its connection ends.

use std::{collections::BTreeSet, net::SocketAddr, time::Duration};

use lb_common::Tuple;
use lb_node::{datapath::Datapath, net};
use tokio::time::sleep;

use crate::health::HealthTracker;

/// The pauses before each attempt to reach the clients. The first lets the announcement of a VIP that
/// has just moved go ahead. Linux sends a connection's challenge ACKs at least 500 ms apart.
const ATTEMPT_DELAYS: [Duration; 3] = [
    Duration::from_millis(20),
    Duration::from_millis(550),
    Duration::from_secs(2),
];

/// Resets the connections of clients on the LAN and of this node's processes.
#[derive(Default)]
pub(crate) struct ConnectionResetter {
    /// The peers whose sockets on this node have been aborted. That happens only once, because later
    /// sockets, such as those of the health checks, have chosen their peer on purpose.
    aborted_peers: BTreeSet<SocketAddr>,
}

impl ConnectionResetter {
    /// Resets the connections to the unhealthy backends, unless no other backend is left. Call it
    /// after the maps have been updated, and again whenever replicas may have been imported.
    pub(crate) fn reset_connections(&mut self, tracker: &HealthTracker, datapath: &Datapath) {
        let mut checked = tracker.checked_endpoints();
        if !datapath.serves_api_server() || !checked.any(|(_, healthy)| healthy) {
            self.aborted_peers.clear();
            return;
        }
        let unhealthy = tracker.unhealthy_endpoints().map(|(_, address)| *address);
        let unhealthy: BTreeSet<SocketAddr> = unhealthy.collect();
        if !unhealthy.is_empty() {
            reset_forwarded_connections(&unhealthy, datapath);
        }
        // The kubelet starts before this agent, and connects to the VIP over the LAN. Such a socket
        // would hang once this node owns the VIP, because a node does not answer its own ARP requests.
        let peers: BTreeSet<SocketAddr> = datapath.socket_frontends().chain(unhealthy).collect();
        let new_peers = &peers - &self.aborted_peers;
        if !new_peers.is_empty() {
            abort_local_sockets(&new_peers);
        }
        self.aborted_peers = peers;
    }
}

fn reset_forwarded_connections(backends: &BTreeSet<SocketAddr>, datapath: &Datapath) {
    match datapath.remove_connections_to(backends) {
        Ok(flows) if flows.is_empty() => {}
        Ok(flows) => {
            let count = flows.len();
            tracing::info!("resetting {count} connections of clients to unhealthy backends");
            tokio::spawn(make_clients_send(flows));
        }
        Err(error) => tracing::warn!("{error}; connections to unhealthy backends stay open"),
    }
}

/// Makes idle clients send a segment, which the datapath answers with a reset.
pub(crate) async fn make_clients_send(flows: Vec<Tuple>) {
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

/// Aborts this node's sockets to `peers`. They have no flow entry, because the socket programs
/// connect them straight to a backend.
fn abort_local_sockets(peers: &BTreeSet<SocketAddr>) {
    match net::abort_sockets_to(peers) {
        Ok(0) => {}
        Ok(count) => tracing::info!("aborted {count} sockets of this node to {peers:?}"),
        Err(error) => tracing::warn!(
            "aborting this node's sockets to {peers:?} failed: {error}; they stay open until they \
             time out; use a kernel with CONFIG_INET_DIAG_DESTROY"
        ),
    }
}
