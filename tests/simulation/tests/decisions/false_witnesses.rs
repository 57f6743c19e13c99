//! Clients that only seem to fail do not make a healthy service fail the check.

use std::time::Duration;

use naru_simulation::{Host, now, sleep_ms};

use super::support::{
    Service, ask, ask_once, query_status, start_single_node, wait_for, wait_until_served_by,
};
use crate::group::{DNS, Group, PORT_ON_NODES, VIP, WEB};

crate::list_tests! {
    a_client_that_ignores_the_syn_acks_raises_no_trouble: 1,
    a_client_that_the_backend_has_banned_raises_no_trouble: 1,
    queries_that_a_dns_server_ignores_raise_no_trouble: 1,
}

/// Longer than the agent needs to confirm a real failure.
const OBSERVATION_TIME: Duration = Duration::from_secs(6);
/// A finding may have to wait 30 s for the next probe of its backend.
const MAX_TIME_UNTIL_NOTICED: Duration = Duration::from_secs(50);
/// The time for which a client repeats its SYN.
const CONNECT_TIMEOUT_MS: u64 = 3500;

/// Repeats `misbehave`, and asserts that the agent sees the finding `id`, but never a trouble.
#[track_caller]
fn assert_no_trouble_during(node: Host, id: &str, misbehave: impl Fn()) {
    let (start, mut is_noticed) = (now(), false);
    while now() < start + OBSERVATION_TIME || !is_noticed {
        assert!(
            now() < start + MAX_TIME_UNTIL_NOTICED,
            "{id} is not noticed"
        );
        misbehave();
        let status = query_status(node);
        let findings = status.list_findings();
        assert!(status.findings.problems.is_empty(), "{findings:?}");
        is_noticed |= findings.iter().any(|finding| finding.id == id);
    }
}

/// Starts a node whose only server is on that node, and so sees the addresses of the clients.
fn start_web_server() -> (Group, Host) {
    let (group, node, _) = start_single_node(|group| Service::new("web", 11, &group.nodes));
    wait_until_served_by(&group, WEB, &[node]);
    (group, node)
}

fn a_client_that_ignores_the_syn_acks_raises_no_trouble() {
    let (group, node) = start_web_server();
    assert_no_trouble_during(node, "replies-lost", || {
        let connection = group.client.connect_tcp(WEB);
        let port = connection.record().port;
        group.client.set_source_blocked(VIP, port, true);
        sleep_ms(CONNECT_TIMEOUT_MS);
        assert!(connection.record().answers.is_empty());
        connection.close();
    });
    wait_for("a served client ends the finding", || {
        ask_once(&group, WEB).is_some() && query_status(node).list_findings().is_empty()
    });
}

fn a_client_that_the_backend_has_banned_raises_no_trouble() {
    let (_, node) = start_web_server();
    let banned = Host::add("banned", 202);
    node.set_source_blocked(banned.ip(), PORT_ON_NODES, true);
    assert_no_trouble_during(node, "backend-silent", || {
        let connection = banned.connect_tcp(WEB);
        sleep_ms(CONNECT_TIMEOUT_MS);
        assert!(connection.record().answers.is_empty());
        connection.close();
    });
}

/// The server answers only the agent's probe, as it would if the client sent garbage.
fn queries_that_a_dns_server_ignores_raise_no_trouble() {
    let (group, node, _) = start_single_node(|group| Service {
        frontend: DNS,
        target_port: DNS.port(),
        protocols: &["UDP"],
        ..Service::new("dns", 11, &group.nodes)
    });
    node.set_source_blocked(group.client.ip(), DNS.port(), true);
    assert_no_trouble_during(node, "backend-silent", || {
        assert_eq!(ask(&group.client.connect_udp(DNS)), None);
    });
}
