//! Hosts that are reached by routes: anycast servers, a floating address behind a router, and routes with a `src`.

use std::net::SocketAddr;

use naru_tests::Bird;
use serde_json::json;

use super::{CLIENT, FAR, Hosts, NODES, SERVER, start_server};
use crate::support::{
    finding_queries::{find_finding, wait_for_own_finding, wait_until_cleared},
    group::{PAIR_ADDRESSES, start_members, write_config},
    probe,
    scene::{NODE, VIP, assert_contains_all, cli_json, wait_until},
};

const ANYCAST: &str = "10.99.7.1";
const FLOATING: &str = "10.99.7.2";
const BIRD_CONFIG: &str = "\
router id 192.168.56.1;
protocol device {}
protocol kernel { ipv4 { export all; }; merge paths on; }
template bgp host { local as 64513; passive on; error wait time 1, 1; ipv4 { import all; export none; }; }
protocol bgp nuc01 from host { neighbor 192.168.56.101 as 64512; }
protocol bgp nuc02 from host { neighbor 192.168.56.102 as 64512; }
";

impl Hosts {
    /// Returns the hosts of the pair to which the client has a route for `ip`.
    fn list_next_hops(&self, ip: &str) -> Vec<&'static str> {
        let route = self.run(CLIENT, &format!("ip route show {ip}"));
        let hosts = [NODE, SERVER].into_iter().zip(PAIR_ADDRESSES);
        hosts
            .filter_map(|(host, address)| route.contains(address).then_some(host))
            .collect()
    }

    #[track_caller]
    fn wait_for_next_hops(&self, ip: &str, hosts: &[&str]) {
        wait_until(&format!("{ip} is routed to {hosts:?}"), || {
            self.list_next_hops(ip) == hosts
        });
    }

    #[track_caller]
    fn assert_served_by(&self, request: &str, host: &str) {
        let answer = self.ask(CLIENT, request).unwrap_or_default();
        assert!(answer.starts_with(host), "{request}: {answer}");
    }
}

#[test]
fn a_routed_pair_advertises_a_floating_address_from_its_owner_and_drains_localhost_on_one_host() {
    let hosts = Hosts::build();
    let _server = start_server(&hosts.lab, NODE);
    let _router = Bird::start(&hosts.lab, BIRD_CONFIG);
    let floating = format!(
        "{NODES}
bgp: {{asn: 64512, routers: [{{address: 192.168.56.1, asn: 64513}}]}}
floating_addresses:
- {{addresses: [{FLOATING}, {VIP}, 203.0.113.5/29], interface: eth0, priority: {{nuc01: 2, nuc02: 1}}}}
"
    );
    let with_service = format!(
        "{floating}services: [{{name: web, frontend: '{ANYCAST}:80', backends: ['localhost:8080']}}]"
    );
    let [first, second] = start_members(
        &hosts.lab,
        write_config(&hosts.lab, &with_service),
        PAIR_ADDRESSES,
    );

    hosts.wait_for_next_hops(ANYCAST, &[NODE, SERVER]);
    let output = first.run_cli(&["drain", "localhost:8080"]).unwrap();
    assert_contains_all(&output, &["is drained on this node"]);
    hosts.wait_for_next_hops(ANYCAST, &[SERVER]);
    wait_for_own_finding(&first, "no-backend-here", "warning", "-/web:80");
    hosts.assert_served_by(&format!("tcp {ANYCAST} 80 9"), SERVER);
    assert_eq!(cli_json(&second, "status")["drained"], json!([]));
    first.run_cli(&["status", "--check"]).unwrap();
    second.run_cli(&["drain", "127.0.0.1"]).unwrap();
    for agent in [&first, &second] {
        wait_for_own_finding(agent, "no-backend", "trouble", "-/web:80");
    }
    wait_until_cleared(&first, "no-backend-here");
    first
        .run_cli(&["drain", "localhost:8080", "--undo"])
        .unwrap();
    hosts.wait_for_next_hops(ANYCAST, &[NODE]);

    write_config(&hosts.lab, &floating);
    hosts.wait_for_next_hops(ANYCAST, &[]);
    hosts.wait_for_next_hops(FLOATING, &[NODE]);
    let request = format!("tcp {FLOATING} 8080 9");
    hosts.assert_served_by(&request, NODE);
    for on_link in [&VIP.to_string(), "203.0.113.5"] {
        assert_eq!(hosts.list_next_hops(on_link), [""; 0]);
    }
    assert_eq!(find_finding(&first, "address-outside-subnets"), None);
    let monitor = hosts.lab.dir().join("routes.log");
    let client = hosts.lab.netns(CLIENT);
    let _monitor = client
        .spawn_process("ip", &["-4", "monitor", "route"], &monitor)
        .unwrap();
    let has_session = |agent| cli_json(agent, "status")["routers"][0]["established"] == true;
    for agent in [&first, &second] {
        agent.restart_like_systemd().unwrap();
        wait_until("the restarted agent has a session", || has_session(agent));
    }
    let changes = std::fs::read_to_string(&monitor).unwrap();
    assert!(!changes.contains(FLOATING), "{changes}");
    first.run_cli(&["maintenance", "on"]).unwrap();
    hosts.wait_for_next_hops(FLOATING, &[SERVER]);
    hosts.assert_served_by(&request, SERVER);
}

#[test]
fn nat_flows_leave_from_the_src_of_their_route_and_keep_it() {
    let hosts = Hosts::build();
    let _server = start_server(&hosts.lab, FAR);
    hosts.run(
        FAR,
        "ip address add 10.9.0.2/32 dev eth0; ip route add 10.255.0.0/24 via 192.168.56.101 src 10.9.0.2",
    );
    let set_source = |source: &str| {
        hosts.run(
            NODE,
            &format!("ip route replace 10.9.0.2 via 192.168.56.103 src {source}"),
        );
    };
    hosts.run(
        NODE,
        "ip address add 10.255.0.1/32 dev lo; ip address add 10.255.0.2/32 dev lo",
    );
    set_source("10.255.0.1");
    let routed = format!("{{frontend: '{VIP}:81/udp', backends: ['10.9.0.2:8080']}}");
    let _agent = hosts.start_agent(&format!("services: [{routed}]"), &[]);
    let client = hosts.lab.netns(CLIENT);
    let is_seen_as = |client_port, port, source: &str| {
        let answer = probe::query_udp(client, client_port, SocketAddr::from((VIP, port)));
        answer.is_ok_and(|answer| answer.contains(&format!(" {source}\n")))
    };
    wait_until("a flow has the route's source", || {
        is_seen_as(20_000, 81, "10.255.0.1")
    });
    let mut ports = 20_001..;
    let mut wait_for_source = |port, source: &str| {
        wait_until(
            &format!("new flows to port {port} come from {source}"),
            || is_seen_as(ports.next().unwrap(), port, source),
        );
    };
    set_source("10.255.0.2");
    wait_for_source(81, "10.255.0.2");
    assert!(is_seen_as(20_000, 81, "10.255.0.1"));

    // Two routes through one interface have different sources.
    let on_link = format!("{{frontend: '{VIP}:80/udp', backends: ['192.168.56.102:8080']}}");
    let by_tcp = routed.replace("/udp", "");
    write_config(
        &hosts.lab,
        &format!("services: [{routed}, {by_tcp}, {on_link}]"),
    );
    wait_for_source(80, "192.168.56.101");
    wait_for_source(81, "10.255.0.2");
    let answer = hosts.ask(CLIENT, &format!("tcp {VIP} 81 9"));
    assert_eq!(answer, Some(format!("{FAR} 10.255.0.2")));
    assert!(is_seen_as(20_000, 81, "10.255.0.1"));
}
