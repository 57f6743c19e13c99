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
    /// The unhealthy backends at the last call. This node's sockets to a backend are aborted only
    /// once, because later ones, such as those of the health checks, have chosen it on purpose.
    known_unhealthy: BTreeSet<SocketAddr>,
}

impl ConnectionResetter {
    /// Resets the connections to the unhealthy backends, unless no other backend is left. Call it
    /// after the maps have been updated, and again whenever replicas may have been imported.
    pub(crate) fn reset_connections(&mut self, tracker: &HealthTracker, datapath: &Datapath) {
        if !datapath.serves_api_server() {
            return;
        }
        let has_healthy_backend = tracker.checked_endpoints().any(|(_, healthy)| healthy);
        let unhealthy = tracker.unhealthy_endpoints().map(|(_, address)| *address);
        let unhealthy: BTreeSet<SocketAddr> = unhealthy.filter(|_| has_healthy_backend).collect();
        let newly_unhealthy = &unhealthy - &self.known_unhealthy;
        if !unhealthy.is_empty() {
            reset_forwarded_connections(&unhealthy, datapath);
        }
        if !newly_unhealthy.is_empty() {
            abort_local_sockets(&newly_unhealthy);
        }
        self.known_unhealthy = unhealthy;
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
async fn make_clients_send(flows: Vec<Tuple>) {
    for delay in ATTEMPT_DELAYS {
        sleep(delay).await;
        if let Err(error) = net::provoke_challenge_acks(&flows) {
            tracing::warn!(
                "sending to a client of an unhealthy backend failed: {error}; its connection is \
                 reset when it sends"
            );
        }
    }
}

/// Aborts the sockets that the cgroup programs have connected straight to `backends`.
fn abort_local_sockets(backends: &BTreeSet<SocketAddr>) {
    match net::abort_sockets_to(backends) {
        Ok(0) => {}
        Ok(count) => tracing::info!("aborted {count} sockets of this node to unhealthy backends"),
        Err(error) => tracing::warn!(
            "aborting this node's sockets to unhealthy backends failed: {error}; they stay open \
             until they time out; use a kernel with CONFIG_INET_DIAG_DESTROY"
        ),
    }
}
