//! Naru shares the node's address with netfilter and with the node's own sockets.

use std::{
    net::{SocketAddr, TcpStream},
    ops::Range,
};

use naru_lab::{Algorithm, Lab, Manifests, PodSpec, ServiceSpec};

use crate::{
    probe,
    scene::{
        NODE, NODE_ADDRESS, NetNs, Scene, TUNNEL_ADDRESS, VIP, class_room, services, set_up, wait,
    },
};

const NODE_PORT: u16 = 30_080;
/// A port that only netfilter serves.
const NETFILTER_PORT: u16 = 8_000;
/// Few enough ports that Naru and netfilter must meet.
const FEW_PORTS: &str = "40000-40019";

/// Returns the address of a pod's server.
fn server(pod: &PodSpec) -> SocketAddr {
    probe::at(pod.address, 3000)
}

/// Installs rules like kube-proxy's, which send `matching` packets to a pod and masquerade them.
fn install_dnat(node: &NetNs, matching: &str, pod: &PodSpec, masquerade: &str) {
    let target = server(pod);
    let rules = format!(
        "table ip proxy {{
            chain pre {{ type nat hook prerouting priority -100; {matching} dnat to {target}; }}
            chain post {{ type nat hook postrouting priority 100; meta l4proto tcp ct status dnat masquerade {masquerade}; }}
            chain forward {{ type filter hook forward priority 0; ct state invalid drop; }}
        }}\n"
    );
    node.feed("nft", &["-f", "-"], &rules).unwrap();
}

/// Opens connections from these ports, each of which has been answered once.
fn open(machine: &NetNs, ports: Range<u16>, to: SocketAddr) -> Vec<TcpStream> {
    let connect = |port| probe::connect(machine, port, to).unwrap();
    let mut streams: Vec<_> = ports.map(connect).collect();
    assert_answered(&mut streams);
    streams
}

#[track_caller]
fn assert_answered(streams: &mut [TcpStream]) {
    for stream in streams {
        let answer = probe::who(stream);
        assert!(answer.is_ok(), "{:?}: {answer:?}", stream.local_addr());
    }
}

/// Builds a lab whose Services have one pod, on another node than the agent's.
fn with_remote_pod(
    vxlan: bool,
    change: fn(ServiceSpec) -> ServiceSpec,
) -> (Lab, Manifests, PodSpec) {
    let topology = class_room(2);
    let (lab, manifests) = set_up(if vxlan {
        topology.with_vxlan()
    } else {
        topology
    });
    let mut pods = lab.topology().pods.iter();
    let pod = pods.find(|pod| pod.node != NODE).unwrap().clone();
    for service in services().map(change) {
        manifests.service(&service).unwrap();
        manifests.endpoints(&service, [&pod]).unwrap();
    }
    (lab, manifests, pod)
}

#[test]
fn the_nodes_connections_from_a_node_ports_number_get_their_replies() {
    let (lab, manifests, pod) = with_remote_pod(false, |service| service.on_node(NODE_PORT));
    let port = NODE_PORT..NODE_PORT + 1;
    let mut older = open(lab.node(NODE), port, server(&pod));
    let scene = Scene::start(lab, manifests, &[]);
    assert_answered(&mut older);
    let answer = probe::ask(scene.node(), NODE_PORT, server(&pod));
    assert_eq!(answer.unwrap().trim(), pod.name);
    let client = scene.lab.node("client");
    open(client, 20_000..20_002, probe::at(NODE_ADDRESS, NODE_PORT));
    probe::assert_echoes(older, 1 << 20);
}

#[test]
fn masqueraded_connections_and_nat_flows_share_ports() {
    share_ports(false);
}

#[test]
fn masqueraded_connections_and_nat_flows_share_ports_behind_a_tunnel() {
    share_ports(true);
}

/// Netfilter and Naru use the same 20 ports towards one pod, for 27 connections.
fn share_ports(vxlan: bool) {
    let (lab, manifests, pod) = with_remote_pod(vxlan, |service| service);
    let matching = format!("tcp dport {NETFILTER_PORT}");
    let ports = format!("to :{FEW_PORTS} fully-random");
    install_dnat(lab.node(NODE), &matching, &pod, &ports);
    let (client, netfilter) = (
        lab.node("client").clone(),
        probe::at(NODE_ADDRESS, NETFILTER_PORT),
    );
    let mut streams = open(&client, 20_000..20_010, netfilter);
    let mut args = vec!["--snat-ports", FEW_PORTS];
    if vxlan {
        args.extend([
            "--interface",
            naru_lab::UPLINK,
            "--interface",
            naru_lab::TUNNEL,
        ]);
    }
    let mut scene = Scene::start(lab, manifests, &args);
    wait("the address is announced", || !scene.announced().is_empty());
    streams.extend(open(&client, 20_010..20_019, probe::at(VIP, 80)));
    // Netfilter believes that the ports of those flows are free.
    streams.extend(open(&client, 20_020..20_028, netfilter));
    assert_answered(&mut streams);

    scene.upgrade(&args);
    let source = if vxlan { TUNNEL_ADDRESS } else { NODE_ADDRESS };
    let seen = streams.iter_mut().map(|stream| probe::seen_as(stream).1);
    let seen: Vec<_> = seen.collect();
    assert!(seen.iter().all(|seen| seen.ip() == source), "{seen:?}");
    let translated = |seen: &SocketAddr| !(40_000..40_020).contains(&seen.port());
    assert!(seen[19..].iter().any(translated), "{seen:?}");
    assert!(!seen[..19].iter().any(translated), "{seen:?}");
    probe::assert_echoes(streams, 1 << 16);
}

#[test]
fn connections_that_netfilter_carries_survive_when_naru_takes_over() {
    let by_maglev = |service: ServiceSpec| service.by(Algorithm::Maglev).on_node(NODE_PORT);
    let (lab, manifests, pod) = with_remote_pod(false, by_maglev);
    // Naru knows another pod than netfilter, so that it cannot guess right.
    let local: Vec<_> = lab
        .topology()
        .pods
        .iter()
        .filter(|pod| pod.node == NODE)
        .collect();
    for service in services() {
        manifests.endpoints(&service, local.clone()).unwrap();
    }
    let local = local[0].name.clone();
    let matching = format!("ip daddr {{ {VIP}, {NODE_ADDRESS} }} tcp dport {{ 80, {NODE_PORT} }}");
    install_dnat(lab.node(NODE), &matching, &pod, "fully-random");
    let client = lab.node("client").clone();
    client
        .ip(&format!("route add {VIP} via {NODE_ADDRESS}"))
        .unwrap();
    let frontends = [probe::at(VIP, 80), probe::at(NODE_ADDRESS, NODE_PORT)];
    let mut streams: Vec<_> = frontends
        .iter()
        .flat_map(|to| open(&client, 50_000..50_005, *to))
        .collect();

    let _scene = Scene::start(lab, manifests, &["--drain-window", "1"]);
    for round in 0..15 {
        for stream in &mut streams {
            assert_eq!(probe::who(stream).unwrap(), pod.name, "round {round}");
        }
        // The fast path takes over when the drain window has passed.
        std::thread::sleep(std::time::Duration::from_millis(200));
    }
    for to in frontends {
        assert_eq!(
            probe::who_from(&client, 20_000..20_001, to),
            [local.as_str()]
        );
    }
}
