//! A Service whose VIP is the node's own address, as with k3d's ServiceLB.

use std::{
    io::{ErrorKind, Read, Write},
    net::{TcpListener, UdpSocket},
};

use naru_lab::{ServiceSpec, Topology};

use crate::support::{
    probe,
    scene::{
        self, CLIENT_ADDRESS, NODE, NODE_ADDRESS, Scene, assert_round_robin, find_row,
        responder_names,
    },
};

#[test]
fn a_service_on_the_node_address_does_not_affect_the_nodes_other_traffic() {
    let (lab, manifests) = scene::build_lab(Topology::three_nodes_five_pods());
    for service in scene::services() {
        let address = NODE_ADDRESS;
        let service = ServiceSpec { address, ..service };
        manifests.write_service(&service).unwrap();
    }
    let (client, node) = (lab.netns("client").clone(), lab.netns(NODE).clone());
    let host_port = probe::socket_addr(NODE_ADDRESS, 9999);
    let bind = || (TcpListener::bind(host_port), UdpSocket::bind(host_port));
    let (listener, datagrams) = node.run_inside(bind).unwrap();
    let (listener, datagrams) = (listener.unwrap(), datagrams.unwrap());
    let mut before = probe::connect(&client, 0, host_port).unwrap();
    let (mut accepted, _) = listener.accept().unwrap();

    let scene = Scene::start_agent(lab, manifests, &[]);
    let url = format!("http://{NODE_ADDRESS}/");
    let answers = scene.client().get_many(&url, 10).unwrap();
    assert_round_robin(&responder_names(answers), scene.pods());
    let web = probe::socket_addr(NODE_ADDRESS, 80);
    let answers = probe::udp_responders(&client, 20_000..20_010, web);
    assert_round_robin(&answers, scene.pods());

    // Check the node's other traffic: existing and new connections, UDP, ping, closed ports and
    // outgoing connections.
    let assert_delivers = |from: &mut dyn Write, to: &mut dyn Read| {
        from.write_all(b"hello").unwrap();
        let mut received = [0; 5];
        to.read_exact(&mut received).unwrap();
        assert_eq!(&received, b"hello");
    };
    assert_delivers(&mut before, &mut accepted);
    assert_delivers(&mut accepted, &mut before);
    let mut after = probe::connect(&client, 0, host_port).unwrap();
    assert_delivers(&mut listener.accept().unwrap().0, &mut after);
    let echo_server = std::thread::spawn(move || {
        let mut buffer = [0; 64];
        let (length, from) = datagrams.recv_from(&mut buffer).unwrap();
        datagrams.send_to(&buffer[..length], from).unwrap();
    });
    assert_eq!(probe::query_udp(&client, 0, host_port).unwrap(), "who?");
    echo_server.join().unwrap();
    client
        .run_shell(&format!("ping -c1 -W2 {NODE_ADDRESS}"))
        .unwrap();
    // The host's own stack refuses connections to closed ports.
    let refused = |port| {
        let to = probe::socket_addr(NODE_ADDRESS, port);
        let kind = probe::expect_failure(|| probe::connect(&client, 0, to));
        assert_eq!(kind, ErrorKind::ConnectionRefused);
    };
    refused(81);
    let outside = probe::socket_addr(CLIENT_ADDRESS, 9998);
    let listener = client.run_inside(|| TcpListener::bind(outside).unwrap());
    let mut outgoing = probe::connect(&node, 0, outside).unwrap();
    assert_delivers(&mut listener.unwrap().accept().unwrap().0, &mut outgoing);

    // The kernel answers ARP for the node's address, so the agent must not announce it too.
    assert!(scene.announced_vips().is_empty());
    let status = scene.status();
    let passed_to_host = find_row(&status["verdicts"], "verdict", "host_port");
    assert!(
        passed_to_host["packets"].as_u64() > Some(8),
        "{passed_to_host}"
    );

    // After a detach, the node behaves as it did before the agent started.
    scene.agent.detach().unwrap();
    assert_delivers(&mut before, &mut accepted);
    refused(80);
}
