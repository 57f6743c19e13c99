//! One port of a client towards all addresses of a pod at once.

use std::{
    collections::BTreeSet,
    io,
    net::{Ipv4Addr, SocketAddr, TcpStream},
    time::Duration,
};

use naru_lab::{Algorithm, Lab, Manifests, Protocol, ServiceSpec};
use socket2::Socket;

use crate::{
    probe,
    scene::{CLIENT_ADDRESS, NODE_ADDRESS, Scene, VIP, class_room, rows, wait},
};

const SECOND: Ipv4Addr = Ipv4Addr::new(192, 168, 56, 12);
const EXTERNAL: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 7);
const NODE_PORT: u16 = 30_080;

/// The one pod, by two virtual IPs, a node port and an external IP, whose connections go without
/// records where they can. Gives all its addresses, its own first.
fn scene(protocol: Protocol, attach: &str) -> (Scene, [SocketAddr; 5]) {
    let lab = Lab::build(class_room(1)).unwrap();
    let pod = lab.topology().pods[0].clone();
    let manifests = Manifests::create(lab.dir().join("manifests")).unwrap();
    for (name, address, node_port) in [("first", VIP, 0), ("second", SECOND, NODE_PORT)] {
        let service = ServiceSpec::new(name, address, 80, 3000).over(protocol);
        let service = match node_port {
            0 => service.by(Algorithm::Maglev),
            port => service
                .on_node(port)
                .with("externalIPs", &format!("[{EXTERNAL}]")),
        };
        manifests.service(&service).unwrap();
        manifests.endpoints(&service, [&pod]).unwrap();
    }
    let scene = Scene::start(lab, manifests, &["--drain-window", "1", "--attach", attach]);
    let client = scene.lab.node("client");
    for address in [EXTERNAL, pod.address] {
        let route = format!("route add {address} via {NODE_ADDRESS}");
        client.ip(&route).unwrap();
    }
    let ways = [
        probe::at(pod.address, 3000),
        probe::at(VIP, 80),
        probe::at(SECOND, 80),
        probe::at(EXTERNAL, 80),
        probe::at(NODE_ADDRESS, NODE_PORT),
    ];
    (scene, ways)
}

/// Who the client is to the pod on a connection.
fn seen(stream: &mut TcpStream) -> SocketAddr {
    probe::seen_as(stream).1
}

#[test]
fn connections_from_one_port_to_all_addresses_of_a_pod_live_side_by_side() {
    live_side_by_side("native");
}

#[test]
fn so_do_those_from_one_port_where_the_driver_has_no_xdp() {
    live_side_by_side("generic");
}

fn live_side_by_side(attach: &str) {
    let (scene, ways) = scene(Protocol::Tcp, attach);
    wait(
        "connections by the first address go without records",
        || {
            let client = scene.connect().local_addr().unwrap().to_string();
            let flows = scene.json("flows");
            !rows(&flows["flows"])
                .iter()
                .any(|it| it["client"] == client)
        },
    );
    // Each with five connections; of 100,000 none may hang.
    let ports = if naru_tests::all() { 20_000 } else { 400 };
    let hung = scene.lab.node("client").enter(|| {
        let mut hung = 0;
        let mut before: Vec<TcpStream> = Vec::new();
        for n in 0..ports {
            // Those that clients hardly use are among them.
            let port = 1_024 + n * 3 % 60_000;
            let mut open = Vec::new();
            for turn in 0..ways.len() {
                let way = ways[(turn + usize::from(n)) % ways.len()];
                match probe::connect_here(port, way, Duration::from_millis(900)) {
                    Ok(stream) => open.push(stream),
                    Err(error) if error.kind() == io::ErrorKind::TimedOut => hung += 1,
                    Err(error) => panic!("{port} to {way}: {error}"),
                }
            }
            let clients: BTreeSet<SocketAddr> = open.iter_mut().map(seen).collect();
            assert_eq!(clients.len(), open.len(), "the pod takes two for one");
            assert!(clients.iter().all(|it| it.ip() == CLIENT_ADDRESS));
            // Their ports are free at once.
            for stream in before.drain(..) {
                Socket::from(stream)
                    .set_linger(Some(Duration::ZERO))
                    .unwrap();
            }
            before = open;
        }
        hung
    });
    assert_eq!(hung.unwrap(), 0, "of {} connections", u32::from(ports) * 5);
}

#[test]
fn datagrams_from_one_port_to_all_addresses_of_a_pod_are_answered_by_those() {
    let (scene, ways) = scene(Protocol::Udp, "native");
    let client = scene.lab.node("client");
    for port in 20_000..20_010 {
        for turn in 0..2 * ways.len() {
            let way = ways[(turn + usize::from(port)) % ways.len()];
            match probe::ask(client, port, way) {
                Ok(_) => {}
                // The kernel has given it to somebody else.
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
                Err(error) => panic!("{port} to {way}: {error}"),
            }
        }
    }
    assert_eq!(rows(&scene.json("services")).len(), 2);
}
