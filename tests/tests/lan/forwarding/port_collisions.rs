//! A client uses one source port towards all addresses that lead to the same pod at once.

use std::{
    collections::BTreeSet,
    io,
    net::{Ipv4Addr, SocketAddr, TcpStream},
    time::Duration,
};

use naru_lab::{Algorithm, Lab, Manifests, Protocol, ServiceSpec};
use socket2::Socket;

use crate::support::{
    probe,
    scene::{CLIENT_ADDRESS, NODE_ADDRESS, Scene, VIP, json_rows, topology_with_pods, wait_until},
};

const SECOND_VIP: Ipv4Addr = Ipv4Addr::new(192, 168, 56, 12);
const EXTERNAL_IP: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 7);
const NODE_PORT: u16 = 30_080;

/// Starts a scene with one pod behind two VIPs, an external IP and a node port. The first VIP uses
/// Maglev, and the second round robin.
///
/// Also returns all five addresses that reach the pod, starting with the pod's own.
fn start_scene(protocol: Protocol, attach: &str) -> (Scene, [SocketAddr; 5]) {
    let lab = Lab::build(topology_with_pods(1)).unwrap();
    let pod = lab.topology().pods[0].clone();
    let manifests = Manifests::create(lab.dir().join("manifests")).unwrap();
    for (name, address, node_port) in [("first", VIP, 0), ("second", SECOND_VIP, NODE_PORT)] {
        let service = ServiceSpec::new(name, address, 80, 3000).with_protocol(protocol);
        let service = match node_port {
            0 => service.with_algorithm(Algorithm::Maglev),
            port => service
                .with_node_port(port)
                .with_spec_field("externalIPs", &format!("[{EXTERNAL_IP}]")),
        };
        manifests.write_service(&service).unwrap();
        manifests.write_endpoints(&service, [&pod]).unwrap();
    }
    let scene = Scene::start_agent(lab, manifests, &["--attach", attach]);
    let client = scene.lab.netns("client");
    for address in [EXTERNAL_IP, pod.address] {
        let route = format!("route add {address} via {NODE_ADDRESS}");
        client.run_ip_batch(&route).unwrap();
    }
    let destinations = [
        probe::socket_addr(pod.address, 3000),
        probe::socket_addr(VIP, 80),
        probe::socket_addr(SECOND_VIP, 80),
        probe::socket_addr(EXTERNAL_IP, 80),
        probe::socket_addr(NODE_ADDRESS, NODE_PORT),
    ];
    (scene, destinations)
}

/// Returns the client's address and port as the pod sees them on this connection.
fn source_seen_by_pod(stream: &mut TcpStream) -> SocketAddr {
    probe::query_pod_and_source(stream).1
}

/// Closes a connection without TIME_WAIT, so that its port can be bound again at once.
fn close_with_reset(stream: TcpStream) {
    let socket = Socket::from(stream);
    socket.set_linger(Some(Duration::ZERO)).unwrap();
}

#[test]
fn connections_from_one_port_to_one_pod_via_different_addresses_do_not_collide_with_native_xdp() {
    assert_connections_coexist("native");
}

#[test]
fn connections_from_one_port_to_one_pod_via_different_addresses_do_not_collide_at_tc() {
    assert_connections_coexist("auto");
}

fn assert_connections_coexist(attach: &str) {
    let (scene, destinations) = start_scene(Protocol::Tcp, attach);
    wait_until("all addresses are served", || {
        let is_served = |to| {
            let stream = TcpStream::connect_timeout(to, Duration::from_secs(1));
            stream.map(close_with_reset).is_ok()
        };
        let all_served = || destinations.iter().all(is_served);
        scene.lab.netns("client").run_inside(all_served).unwrap()
    });
    // Five connections per port. None may hang, even among the 100,000 of a full run.
    let ports = if naru_tests::runs_all_cases() {
        20_000
    } else {
        400
    };
    let hung = scene.lab.netns("client").run_inside(|| {
        let mut hung = Vec::new();
        let mut previous: Vec<TcpStream> = Vec::new();
        for n in 0..ports {
            // Include ports outside the usual ephemeral range.
            let port = 1_024 + n * 3 % 60_000;
            let mut open = Vec::new();
            for step in 0..destinations.len() {
                let destination = destinations[(step + usize::from(n)) % destinations.len()];
                match probe::connect_in_current_netns(port, destination, Duration::from_millis(900))
                {
                    Ok(stream) => open.push(stream),
                    Err(error) if error.kind() == io::ErrorKind::TimedOut => {
                        hung.push((port, destination));
                    }
                    Err(error) => panic!("{port} to {destination}: {error}"),
                }
            }
            let clients: BTreeSet<SocketAddr> = open.iter_mut().map(source_seen_by_pod).collect();
            assert_eq!(
                clients.len(),
                open.len(),
                "the pod sees two connections with the same source"
            );
            assert!(clients.iter().all(|client| client.ip() == CLIENT_ADDRESS));
            previous.drain(..).for_each(close_with_reset);
            previous = open;
        }
        hung
    });
    assert_eq!(hung.unwrap(), [], "of {} connections", u32::from(ports) * 5);
}

#[test]
fn udp_from_one_port_to_one_pod_via_different_addresses_gets_each_reply_from_the_queried_address() {
    let (scene, destinations) = start_scene(Protocol::Udp, "auto");
    let client = scene.lab.netns("client");
    for port in 20_000..20_010 {
        for step in 0..2 * destinations.len() {
            let destination = destinations[(step + usize::from(port)) % destinations.len()];
            match probe::query_udp(client, port, destination) {
                Ok(_) => {}
                // Another socket happens to use this port.
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
                Err(error) => panic!("{port} to {destination}: {error}"),
            }
        }
    }
    assert_eq!(json_rows(&scene.cli_json("services")).len(), 2);
}
