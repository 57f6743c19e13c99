//! Tests whether a backend refuses connections, by opening a TCP connection to it from the agent.
//!
//! If a backend refuses a client with an ICMP error, or with a reset that bypasses this node, this node
//! sees only one SYN and nothing more. A SYN flood looks the same. The agent's test connection tells
//! the two cases apart. It also confirms a single reset, which a client could have provoked.

use std::{
    collections::BTreeMap,
    io::ErrorKind,
    net::SocketAddr,
    time::{Duration, Instant},
};

use lb_node::net::half_open::connect_half_open;
use tokio::{sync::oneshot, time::timeout};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The time before a server that has not refused the agent's test connection is probed again.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);

/// Tests whether backends refuse TCP connections, and keeps the latest test of each.
#[derive(Default)]
pub(super) struct ConnectionRefusalProber(BTreeMap<SocketAddr, Probe>);

struct Probe {
    started_at: Instant,
    result: oneshot::Receiver<bool>,
    /// The result of the latest probe that has ended.
    is_refused: bool,
}

impl ConnectionRefusalProber {
    /// Returns whether `server` has refused its latest probe, and starts the next one if it is due.
    pub(super) fn poll_whether_server_refuses(&mut self, server: SocketAddr) -> bool {
        let probe = self
            .0
            .entry(server)
            .or_insert_with(|| start_probe(server, false));
        match probe.result.try_recv() {
            Ok(true) => *probe = start_probe(server, true),
            Ok(false) => probe.is_refused = false,
            // The probe is under way, or its result has been read.
            Err(_) => {}
        }
        probe.is_refused
    }

    /// Forgets the probes that are older than [`PROBE_INTERVAL`], so that their servers can be probed
    /// again.
    pub(super) fn remove_old_probes(&mut self) {
        self.0
            .retain(|_, probe| probe.started_at.elapsed() < PROBE_INTERVAL);
    }
}

fn start_probe(server: SocketAddr, is_refused: bool) -> Probe {
    // A firewall's "administratively prohibited" is EHOSTUNREACH for IPv4, and EACCES for IPv6.
    const REFUSALS: [ErrorKind; 3] = [
        ErrorKind::ConnectionRefused,
        ErrorKind::HostUnreachable,
        ErrorKind::PermissionDenied,
    ];
    let (sender, result) = oneshot::channel();
    tokio::spawn(async move {
        let connected = timeout(CONNECT_TIMEOUT, connect_half_open(server)).await;
        sender.send(matches!(connected, Ok(Err(error)) if REFUSALS.contains(&error.kind())))
    });
    Probe {
        started_at: Instant::now(),
        result,
        is_refused,
    }
}
