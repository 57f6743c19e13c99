//! Sends client requests to a VIP and checks which backends answer them.

use std::{
    collections::BTreeSet,
    net::{SocketAddr, UdpSocket},
    sync::atomic::{AtomicU16, Ordering},
    time::Duration,
};

use crate::{
    network::{TestNetwork, run_in_netns},
    paths::TestPath,
};

/// Timeout of one request. It is long enough for a TCP retransmission.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// Sends `count` HTTP requests, each on a new connection. Returns the names of the backends that
/// answered.
pub(crate) fn send_tcp_requests(
    network: &TestNetwork,
    path: &TestPath,
    count: usize,
) -> Vec<String> {
    run_in_netns(&network.client_netns, || {
        let url = format!("http://{}/", path.vip);
        (0..count)
            .map(|_| naru_lab::http_get(&url, REQUEST_TIMEOUT).unwrap().pod)
            .collect()
    })
}

/// Sends `count` UDP queries, each from a new source port. Returns the names of the backends that
/// answered.
pub(crate) fn send_udp_queries(
    network: &TestNetwork,
    path: &TestPath,
    count: usize,
) -> Vec<String> {
    run_in_netns(&network.client_netns, || {
        (0..count).map(|_| send_udp_query(path, true)).collect()
    })
}

/// Sends one UDP query from a connected or unconnected socket, and asserts that the reply comes
/// from the VIP. Returns the name of the backend that answered.
pub(crate) fn send_udp_query(path: &TestPath, connected: bool) -> String {
    // Use a new source port each time. A port that is reused within 30 s matches the old flow and
    // skips the round robin.
    static NEXT_PORT: AtomicU16 = AtomicU16::new(20_000);
    let port = NEXT_PORT.fetch_add(1, Ordering::Relaxed);
    let socket = UdpSocket::bind(("0.0.0.0", port)).unwrap();
    socket.set_read_timeout(Some(REQUEST_TIMEOUT)).unwrap();
    let vip = SocketAddr::from((path.vip, 80));
    if connected {
        socket.connect(vip).unwrap();
        assert_eq!(socket.peer_addr().unwrap(), vip);
        socket.send(b"who?").unwrap();
    } else {
        socket.send_to(b"who?", vip).unwrap();
    }
    let mut reply = [0; 64];
    let (length, from) = socket.recv_from(&mut reply).unwrap();
    assert_eq!(from, vip);
    String::from_utf8_lossy(&reply[..length]).into_owned()
}

/// Asserts that `backends` cycles through all backends of `path` in a fixed order.
#[track_caller]
pub(crate) fn assert_round_robin(path: &TestPath, backends: &[String]) {
    let round: Vec<_> = backends.iter().take(path.backends.len()).collect();
    for (index, backend) in backends.iter().enumerate() {
        assert_eq!(backend, round[index % round.len()], "{backends:?}");
    }
    assert_all_backends_answered(path, backends);
}

/// Asserts that `backends` contains every backend of `path` and no other name.
#[track_caller]
pub(crate) fn assert_all_backends_answered(path: &TestPath, backends: &[String]) {
    let actual: BTreeSet<&str> = backends.iter().map(String::as_str).collect();
    let expected = path.backends.map(|(name, _)| name);
    assert_eq!(actual, BTreeSet::from(expected), "{backends:?}");
}
