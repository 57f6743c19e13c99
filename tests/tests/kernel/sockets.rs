//! Tests socket-level load balancing for processes on the node and in its pods.

use std::{
    fs,
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
};

use libtest_mimic::Failed;

use crate::{
    network::run_in_netns,
    node_agent::{self, CGROUP},
    paths::NIC,
    requests,
};

const ROOT_CGROUP: &str = "/sys/fs/cgroup";

/// Guard that keeps this process in the cgroup with socket-level load balancing. Dropping it moves
/// the process back to the root cgroup, which the other tests require.
struct CgroupGuard;

impl CgroupGuard {
    fn enter() -> Self {
        join_cgroup(CGROUP);
        Self
    }
}

impl Drop for CgroupGuard {
    fn drop(&mut self) {
        join_cgroup(ROOT_CGROUP);
    }
}

fn join_cgroup(cgroup: &str) {
    fs::write(format!("{cgroup}/cgroup.procs"), "0").unwrap();
}

pub(crate) fn socket_lb_serves_node_and_pod_clients() -> Result<(), Failed> {
    let network = crate::test_network();
    let agent = node_agent::agent_on_all_devices(network);
    assert_eq!(agent.fetch_status()["cgroup"], CGROUP);
    let _cgroup_guard = CgroupGuard::enter();
    let send_udp_queries = |connected| {
        (0..6)
            .map(|_| requests::send_udp_query(&NIC, connected))
            .collect()
    };
    let send_with_all_socket_types = || {
        [
            send_tcp_requests(),
            send_udp_queries(true),
            send_udp_queries(false),
        ]
    };
    for backends in send_with_all_socket_types() {
        requests::assert_all_backends_answered(&NIC, &backends);
    }
    for backends in run_in_netns(network.first_pod_netns(), send_with_all_socket_types) {
        requests::assert_all_backends_answered(&NIC, &backends);
    }
    Ok(())
}

fn frontend_address() -> SocketAddr {
    (NIC.vip, 80).into()
}

fn send_tcp_requests() -> Vec<String> {
    let send_request = |_| {
        let mut stream =
            TcpStream::connect_timeout(&frontend_address(), requests::REQUEST_TIMEOUT).unwrap();
        stream
            .set_read_timeout(Some(requests::REQUEST_TIMEOUT))
            .unwrap();
        assert_eq!(stream.peer_addr().unwrap(), frontend_address());
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n").unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        let (_, body) = response.split_once("\r\n\r\n").expect("an HTTP response");
        body.trim().to_owned()
    };
    (0..6).map(send_request).collect()
}
