//! Naru shares the node's address with netfilter and with the node's own sockets.

use std::{
    net::{SocketAddr, TcpStream},
    ops::Range,
};

use naru_lab::{Algorithm, Lab, Manifests, PodSpec, ServiceSpec};

use crate::support::{
    probe,
    scene::{
        NODE, NODE_ADDRESS, NetNs, Scene, TUNNEL_ADDRESS, VIP, build_lab, services,
        topology_with_pods, wait_until,
    },
};

const NODE_PORT: u16 = 30_080;
/// A port that only netfilter serves.
const NETFILTER_PORT: u16 = 8_000;
/// A port range so small that Naru's and netfilter's SNAT ports must collide.
const SNAT_PORT_RANGE: &str = "40000-40019";

/// Returns the address of a pod's server.
fn server_address(pod: &PodSpec) -> SocketAddr {
    probe::socket_addr(pod.address, 3000)
}

/// Installs rules like kube-proxy's, which send `matching` packets to a pod and masquerade them.
fn install_dnat(node: &NetNs, matching: &str, pod: &PodSpec, masquerade: &str) {
    let target = server_address(pod);
    let rules = format!(
        "table ip proxy {{
            chain pre {{ type nat hook prerouting priority -100; {matching} dnat to {target}; }}
            chain post {{ type nat hook postrouting priority 100; meta l4proto tcp ct status dnat masquerade {masquerade}; }}
            chain forward {{ type filter hook forward priority 0; ct state invalid drop; }}
        }}\n"
    );
    node.run_with_stdin("nft", &["-f", "-"], &rules).unwrap();
}

/// Opens a connection from each of `ports`, and asserts that each gets a response.
fn open_connections(machine: &NetNs, ports: Range<u16>, to: SocketAddr) -> Vec<TcpStream> {
    let connect = |port| {
        probe::connect(machine, port, to)
            .unwrap_or_else(|error| panic!("from port {port} to {to}: {error}"))
    };
    let mut streams: Vec<_> = ports.map(connect).collect();
    assert_answered(&mut streams);
    streams
}

#[track_caller]
fn assert_answered(streams: &mut [TcpStream]) {
    for stream in streams {
        let answer = probe::query_pod_name(stream);
        assert!(answer.is_ok(), "{:?}: {answer:?}", stream.local_addr());
    }
}

/// Builds a lab whose Services have a single endpoint, on a node other than the agent's.
fn build_lab_with_remote_pod(
    vxlan: bool,
    change: fn(ServiceSpec) -> ServiceSpec,
) -> (Lab, Manifests, PodSpec) {
    let topology = topology_with_pods(2);
    let (lab, manifests) = build_lab(if vxlan {
        topology.with_vxlan()
    } else {
        topology
    });
    let mut pods = lab.topology().pods.iter();
    let pod = pods.find(|pod| pod.node != NODE).unwrap().clone();
    for service in services().map(change) {
        manifests.write_service(&service).unwrap();
        manifests.write_endpoints(&service, [&pod]).unwrap();
    }
    (lab, manifests, pod)
}

#[test]
fn host_connections_whose_source_port_equals_a_node_port_get_their_replies() {
    let (lab, manifests, pod) =
        build_lab_with_remote_pod(false, |service| service.with_node_port(NODE_PORT));
    let port = NODE_PORT..NODE_PORT + 1;
    let mut older = open_connections(lab.netns(NODE), port, server_address(&pod));
    let scene = Scene::start_agent(lab, manifests, &[]);
    assert_answered(&mut older);
    let answer = probe::query_udp(scene.node(), NODE_PORT, server_address(&pod));
    assert_eq!(answer.unwrap().trim(), pod.name);
    let client = scene.lab.netns("client");
    open_connections(
        client,
        20_000..20_002,
        probe::socket_addr(NODE_ADDRESS, NODE_PORT),
    );
    probe::assert_echoes(older, 1 << 20);
}

#[test]
fn netfilter_masquerading_and_naru_snat_share_a_port_range_without_conflicts() {
    assert_snat_ports_are_shared(false);
}

#[test]
fn netfilter_masquerading_and_naru_snat_share_a_port_range_over_vxlan() {
    assert_snat_ports_are_shared(true);
}

/// Asserts that 27 connections to one pod all work while netfilter and Naru allocate from the same
/// 20 SNAT ports.
fn assert_snat_ports_are_shared(vxlan: bool) {
    let (lab, manifests, pod) = build_lab_with_remote_pod(vxlan, |service| service);
    let matching = format!("tcp dport {NETFILTER_PORT}");
    let ports = format!("to :{SNAT_PORT_RANGE} fully-random");
    install_dnat(lab.netns(NODE), &matching, &pod, &ports);
    let (client, netfilter) = (
        lab.netns("client").clone(),
        probe::socket_addr(NODE_ADDRESS, NETFILTER_PORT),
    );
    let mut streams = open_connections(&client, 20_000..20_010, netfilter);
    let mut args = vec!["--snat-ports", SNAT_PORT_RANGE];
    if vxlan {
        args.extend([
            "--interface",
            naru_lab::UPLINK,
            "--interface",
            naru_lab::TUNNEL,
        ]);
    }
    let mut scene = Scene::start_agent(lab, manifests, &args);
    wait_until("the address is announced", || {
        !scene.announced_vips().is_empty()
    });
    streams.extend(open_connections(
        &client,
        20_010..20_019,
        probe::socket_addr(VIP, 80),
    ));
    // Netfilter does not know Naru's flows, so it considers their ports free.
    streams.extend(open_connections(&client, 20_020..20_028, netfilter));
    assert_answered(&mut streams);

    scene.restart_agent_with(&args);
    let source = if vxlan { TUNNEL_ADDRESS } else { NODE_ADDRESS };
    let seen = streams
        .iter_mut()
        .map(|stream| probe::query_pod_and_source(stream).1);
    let seen: Vec<_> = seen.collect();
    assert!(seen.iter().all(|seen| seen.ip() == source), "{seen:?}");
    let translated = |seen: &SocketAddr| !(40_000..40_020).contains(&seen.port());
    assert!(seen[19..].iter().any(translated), "{seen:?}");
    assert!(!seen[..19].iter().any(translated), "{seen:?}");
    probe::assert_echoes(streams, 1 << 16);
}

#[test]
fn existing_netfilter_dnat_connections_survive_when_naru_takes_over() {
    let by_maglev = |service: ServiceSpec| {
        service
            .with_algorithm(Algorithm::Maglev)
            .with_node_port(NODE_PORT)
    };
    let (lab, manifests, pod) = build_lab_with_remote_pod(false, by_maglev);
    // Give Naru a different backend than netfilter's, so that it cannot pick the right one by
    // chance.
    let local: Vec<_> = lab
        .topology()
        .pods
        .iter()
        .filter(|pod| pod.node == NODE)
        .collect();
    for service in services() {
        manifests.write_endpoints(&service, local.clone()).unwrap();
    }
    let local = local[0].name.clone();
    let matching = format!("ip daddr {{ {VIP}, {NODE_ADDRESS} }} tcp dport {{ 80, {NODE_PORT} }}");
    install_dnat(lab.netns(NODE), &matching, &pod, "fully-random");
    let client = lab.netns("client").clone();
    client
        .run_ip_batch(&format!("route add {VIP} via {NODE_ADDRESS}"))
        .unwrap();
    let frontends = [
        probe::socket_addr(VIP, 80),
        probe::socket_addr(NODE_ADDRESS, NODE_PORT),
    ];
    let mut streams: Vec<_> = frontends
        .iter()
        .flat_map(|to| open_connections(&client, 50_000..50_005, *to))
        .collect();

    let _scene = Scene::start_agent(lab, manifests, &["--drain-window", "1"]);
    for round in 0..15 {
        for stream in &mut streams {
            assert_eq!(
                probe::query_pod_name(stream).unwrap(),
                pod.name,
                "round {round}"
            );
        }
        // The fast path takes over when the drain window has passed.
        std::thread::sleep(std::time::Duration::from_millis(200));
    }
    for to in frontends {
        assert_eq!(
            probe::tcp_responders(&client, 20_000..20_001, to),
            [local.as_str()]
        );
    }
}
