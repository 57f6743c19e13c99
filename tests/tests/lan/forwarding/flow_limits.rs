//! The warnings before the flow table or the SNAT ports run out, and what clients see when they do
//! and during a SYN flood.

use std::{
    net::{Ipv4Addr, SocketAddr, SocketAddrV4, TcpStream},
    process,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use etherparse::PacketBuilder;
use naru_lab::{AgentOptions, PodKind, Topology};
use socket2::{Domain, Protocol, Socket, Type};

use crate::support::{
    finding_queries::{wait_for_finding, wait_until_cleared},
    probe,
    scene::{self, NODE, Scene, VIP, naru_binary, wait_until},
};

/// Starts an agent with these arguments, and with one pod on another node as its backend.
fn start_with_remote_pod(args: &[&str]) -> Scene {
    // Each connection needs a file descriptor here and in the pod, which inherits the limit.
    let pid = process::id().to_string();
    let mut prlimit = process::Command::new("prlimit");
    let raised = prlimit.args(["--nofile=4096:", "--pid", &pid]).status();
    assert!(raised.unwrap().success());
    let mut topology = Topology::three_nodes_no_pods();
    topology.add_pods("nest-server", PodKind::Echo, 3000, 2);
    topology.pods.retain(|pod| pod.node != NODE);
    let (lab, manifests) = scene::build_lab(topology);
    let options = AgentOptions::new(naru_binary()).with_manifests(&manifests);
    let options = options.args(["--metrics", "127.0.0.1:7948"]).args(args);
    let scene = Scene {
        agent: lab.start_agent(NODE, options).unwrap(),
        manifests,
        lab,
    };
    wait_until("the VIP is announced", || {
        !scene.announced_vips().is_empty()
    });
    scene
}

/// Opens up to `count` connections, and stops at the first that gets no answer.
fn open_connections(scene: &Scene, count: usize) -> Vec<TcpStream> {
    let (vip, timeout) = (probe::socket_addr(VIP, 80), Duration::from_millis(1500));
    let connect = |_| {
        let mut stream = probe::connect_in_current_netns(0, vip, timeout).ok()?;
        probe::query_pod_name(&mut stream).unwrap();
        Some(stream)
    };
    let client = scene.lab.netns("client");
    let opened = client.run_inside(|| (0..count).map_while(connect).collect());
    opened.unwrap()
}

/// Waits for the warning with this id, asserts that the log has it too, and returns its cause.
fn wait_for_warning(scene: &Scene, id: &str) -> String {
    let finding = wait_for_finding(&scene.agent, id, "warning");
    assert!(scene.agent.read_log().contains(&format!("[{id}]")));
    finding["cause"].to_string()
}

fn wait_for_metric(scene: &Scene, name: &str, value: usize) {
    wait_until(&format!("{name} is {value}"), || {
        let curl = "curl -sS http://127.0.0.1:7948/metrics";
        let metrics = scene.node().run_shell(curl).unwrap();
        metrics.contains(&format!("\n{name} {value}\n"))
    });
}

fn assert_all_answer(connections: &mut [TcpStream]) {
    for connection in connections {
        probe::query_pod_name(connection).unwrap();
    }
}

#[test]
fn a_filling_flow_table_is_reported_and_drops_new_connections_instead_of_established_ones() {
    let scene = start_with_remote_pod(&["--max-flows", "1024"]);
    let mut connections = open_connections(&scene, 800);
    wait_for_metric(&scene, "naru_flow_table_established", 800);
    assert_eq!(scene.status()["warnings"], serde_json::json!([]));

    connections.extend(open_connections(&scene, 100));
    assert_eq!(connections.len(), 900);
    wait_for_warning(&scene, "flow-table-nearly-full");

    connections.extend(open_connections(&scene, 1_000));
    assert!(connections.len() >= 1_024, "{}", connections.len());
    wait_for_warning(&scene, "flow-table-full");
    assert_all_answer(&mut connections);
    let evictions = "naru_flow_table_evictions_total{state=\"established\"}";
    wait_for_metric(&scene, evictions, 0);

    connections.clear();
    wait_for_metric(&scene, "naru_flow_table_established", 0);
    wait_until_cleared(&scene.agent, "flow-table-nearly-full");
    assert_eq!(open_connections(&scene, 100).len(), 100);
}

#[test]
fn snat_ports_are_reported_before_and_when_they_run_out() {
    let scene = start_with_remote_pod(&["--max-flows", "1024", "--snat-ports", "2000-2049"]);
    let mut connections = open_connections(&scene, 40);
    let backend = scene.pods()[0].address;
    let usage = wait_for_warning(&scene, "snat-ports-nearly-exhausted");
    scene::assert_contains_all(
        &usage,
        &["40 of 50", "192.168.56.101", &format!("{backend}:3000/tcp")],
    );
    wait_for_metric(&scene, "naru_snat_ports_used", 40);

    connections.extend(open_connections(&scene, 20));
    wait_for_warning(&scene, "snat-ports-exhausted");
    assert_all_answer(&mut connections);

    connections.clear();
    wait_until_cleared(&scene.agent, "snat-ports-nearly-exhausted");
}

/// Sends about 2,000 SYNs a second to `vip` from addresses that no machine has, until `is_done` is
/// set or a minute has passed.
fn send_spoofed_syns(vip: SocketAddrV4, is_done: &AtomicBool) {
    let raw_with_ip_header = Protocol::from(nix::libc::IPPROTO_RAW);
    let socket = Socket::new(Domain::IPV4, Type::RAW, Some(raw_with_ip_header)).unwrap();
    socket.connect(&SocketAddr::V4(vip).into()).unwrap();
    let (start, mut random) = (Instant::now(), fastrand::Rng::with_seed(1));
    while !is_done.load(Ordering::Relaxed) && start.elapsed() < Duration::from_secs(60) {
        for _ in 0..20 {
            let source = Ipv4Addr::new(198, 18, random.u8(..), random.u8(..));
            let ip = PacketBuilder::ipv4(source.octets(), vip.ip().octets(), 64);
            let syn = ip.tcp(random.u16(1024..), vip.port(), random.u32(..), u16::MAX);
            let mut packet = Vec::new();
            syn.syn().write(&mut packet, &[]).unwrap();
            socket.send(&packet).unwrap();
        }
        thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn during_a_syn_flood_real_clients_connect_and_the_flood_is_reported() {
    let scene = start_with_remote_pod(&["--max-flows", "1024", "--half-open-limit", "20"]);
    let mut connections = open_connections(&scene, 100);
    assert_eq!(connections.len(), 100);
    assert_eq!(scene.status()["warnings"], serde_json::json!([]));
    let SocketAddr::V4(vip) = probe::socket_addr(VIP, 80) else {
        panic!("the VIP is an IPv4 address");
    };
    let (client, is_done) = (scene.lab.netns("client"), AtomicBool::new(false));
    let connect = || {
        // The time allows for a second retransmission, which a busy machine may need.
        let connect = || probe::connect_in_current_netns(0, vip.into(), Duration::from_secs(5));
        client.run_inside(connect).unwrap().unwrap()
    };
    thread::scope(|scope| {
        scope.spawn(|| {
            client
                .run_inside(|| send_spoofed_syns(vip, &is_done))
                .unwrap();
        });
        wait_for_warning(&scene, "syn-flood");
        let clients: Vec<_> = (0..20).map(|_| scope.spawn(connect)).collect();
        connections.extend(clients.into_iter().map(|client| client.join().unwrap()));
        assert_all_answer(&mut connections);
        is_done.store(true, Ordering::Relaxed);
    });
}
