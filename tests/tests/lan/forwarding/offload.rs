//! Host bypass: packets to and from local pods skip the node's network stack.

use std::{
    net::{TcpStream, UdpSocket},
    time::{Duration, Instant},
};

use naru_lab::NetNs;

use crate::support::{
    probe,
    scene::{NODE_ADDRESS, Scene, VIP, topology_with_pods, wait_until},
};

/// A typical host firewall that drops packets with conntrack state `invalid`. It also counts the
/// packets that the stack forwards to and from pods.
const FIREWALL: &str = "\
add table ip watch
add chain ip watch forward { type filter hook forward priority 0; }
add rule ip watch forward ct state invalid drop
add rule ip watch forward ip daddr 10.244.0.0/16 counter
add rule ip watch forward ip saddr 10.244.0.0/16 counter
";

/// Returns the number of packets that the stack has forwarded, as `[to pods, from pods]`.
fn forwarded_packet_counts(node: &NetNs) -> [u64; 2] {
    let chain = node.run("nft", &["list", "chain", "ip", "watch", "forward"]);
    let chain = chain.unwrap();
    let counts = chain.split("counter packets ").skip(1);
    let counts = counts.map(|text| text.split(' ').next().unwrap().parse().unwrap());
    counts.collect::<Vec<u64>>().try_into().unwrap()
}

/// Sends `requests` requests on one connection. Returns how many packets the stack forwarded
/// meanwhile, as `[to pods, from pods]`.
fn count_packets_through_stack(scene: &Scene, stream: &mut TcpStream, requests: u64) -> [u64; 2] {
    let [to, from] = forwarded_packet_counts(scene.node());
    for _ in 0..requests {
        probe::query_pod_name(stream).unwrap();
    }
    let [to_now, from_now] = forwarded_packet_counts(scene.node());
    [to_now - to, from_now - from]
}

#[test]
fn a_busy_connection_skips_the_host_network_stack_while_the_firewall_allows_it_with_native_xdp() {
    assert_bypasses_stack("native");
}

#[test]
fn a_busy_connection_skips_the_host_network_stack_while_the_firewall_allows_it_at_tc() {
    assert_bypasses_stack("auto");
}

fn assert_bypasses_stack(attach: &str) {
    const REQUESTS: u64 = 1_000;
    let mut scene = Scene::with_topology(topology_with_pods(1), &["--attach", attach]);
    scene
        .node()
        .run_with_stdin("nft", &["-f", "-"], FIREWALL)
        .unwrap();
    let mut stream = scene.connect();
    let few = |counts: [u64; 2]| counts.iter().all(|count| *count < REQUESTS / 10);
    wait_until("most packets bypass the stack", || {
        few(count_packets_through_stack(&scene, &mut stream, REQUESTS))
    });
    // Repeatedly send far more than a TCP window past conntrack, which must not then mark the
    // connection as invalid.
    let began = Instant::now();
    let body = vec![b'.'; 1 << 20];
    while began.elapsed() < Duration::from_secs(3) {
        assert!(probe::post_echo(&mut stream, &body).unwrap().body == body);
    }

    scene.restart_agent_with(&["--attach", attach, "--local-path", "stack"]);
    let [to, from] = count_packets_through_stack(&scene, &mut stream, REQUESTS);
    assert!(to >= REQUESTS && from >= REQUESTS, "{to} and {from}");
    scene.restart_agent_with(&["--attach", attach]);
    wait_until("most packets bypass the stack again", || {
        few(count_packets_through_stack(&scene, &mut stream, REQUESTS))
    });

    let drop = "insert rule ip watch forward ip daddr 10.244.0.0/16 drop";
    scene
        .node()
        .run_with_stdin("nft", &["-f", "-"], drop)
        .unwrap();
    wait_until("the drop rule takes effect", || {
        probe::query_pod_name(&mut stream).is_err()
    });
}

#[test]
fn packets_to_a_pod_with_third_party_tc_filters_skip_the_host_stack_only_if_a_flag_forces_it() {
    let mut scene = Scene::with_topology(topology_with_pods(1), &[]);
    let pods = |scene: &Scene| scene.status()["pods"].as_object().unwrap().clone();
    let (veth, reason) = pods(&scene).into_iter().next().unwrap();
    assert!(reason.is_null(), "{reason}");
    let filters = ["qdisc", "add", "dev", &veth, "clsact"];
    scene.node().run("tc", &filters).unwrap();
    wait_until("the TC filters are detected", || {
        pods(&scene)[&veth] == "other TC filters are attached"
    });
    scene.restart_agent_with(&["--local-path", "direct"]);
    wait_until("the TC filters are ignored", || {
        pods(&scene)[&veth].is_null()
    });
}

#[test]
fn one_udp_socket_gets_its_replies_from_a_host_port_and_a_vip_of_the_same_pod() {
    let scene = Scene::with_topology(topology_with_pods(1), &[]);
    let host_port = format!(
        "iptables -t nat -A PREROUTING -d {NODE_ADDRESS} -p udp --dport 5060 -j DNAT --to {}:3000",
        scene.pods()[0].address
    );
    scene.node().run_shell(&host_port).unwrap();
    let addresses =
        [(NODE_ADDRESS, 5060), (VIP, 80)].map(|(ip, port)| probe::socket_addr(ip, port));
    for order in [[0, 1], [1, 0]] {
        let bind = || UdpSocket::bind("0.0.0.0:0");
        let socket = scene.lab.netns("client").run_inside(bind).unwrap().unwrap();
        socket
            .set_read_timeout(Some(Duration::from_secs(2)))
            .unwrap();
        let began = Instant::now();
        while began.elapsed() < Duration::from_millis(2_500) {
            for to in order.map(|index| addresses[index]) {
                socket.send_to(b"who?", to).unwrap();
                assert_eq!(socket.recv_from(&mut [0; 64]).unwrap().1, to, "{order:?}");
            }
        }
    }
}

#[test]
fn a_pod_without_a_route_to_its_clients_is_served_with_the_masquerading_rule_of_the_manual() {
    let scene = Scene::with_topology(topology_with_pods(1), &[]);
    let pod = scene.lab.netns(&scene.pods()[0].name);
    pod.run_ip_batch("route del default\n").unwrap();
    let manual = include_str!("../../../../docs/troubleshooting.md");
    let rule = manual.lines().find(|line| line.ends_with("MASQUERADE"));
    scene
        .node()
        .run_shell(&rule.unwrap().replace("8080", "3000"))
        .unwrap();
    let mut stream = scene.connect();
    for _ in 0..1_000 {
        probe::query_pod_name(&mut stream).unwrap();
    }
}
