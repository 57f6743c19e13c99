//! Tests frontends with a range of ports, and session affinity that spans several ports.

use std::{
    net::{SocketAddr, TcpListener, UdpSocket},
    time::Duration,
};

use lb_common::Algorithm;
use lb_model::{Service, SnatSourceKind};

use crate::{
    icmp_errors::icmp_error_about_reply,
    prelude::*,
    replicas::{export_all, import_all},
};

/// Returns the IP address of `addr` with another port.
pub(crate) fn at_port(addr: &str, port: u16) -> String {
    SocketAddr::new(parse_addr(addr).ip(), port).to_string()
}

/// Returns a service for `ports`, such as `10-20/udp`, on the IP address of `vip`.
pub(crate) fn range_service(vip: &str, ports: &str, backends: &[&str]) -> Service {
    let frontend = at_port(vip, 0);
    let frontend = format!("{}{ports}", frontend.strip_suffix('0').unwrap());
    let backends: Vec<String> = backends.iter().map(|addr| at_port(addr, 0)).collect();
    let backends: Vec<&str> = backends.iter().map(String::as_str).collect();
    rr_service(&[&frontend], &backends)
}

/// Returns a control port, a TCP range and a UDP range whose session affinity spans all three.
fn services_with_one_affinity(family: &FamilyAddrs, backends: &[&str]) -> [Service; 3] {
    let services = [
        rr_service(&[family.vip], backends),
        range_service(family.vip, "10000-20000", backends),
        range_service(family.vip, "10000-20000/udp", backends),
    ];
    services.map(|service| Service {
        affinity_timeout: Some(Duration::from_secs(60)),
        affinity_group: Some("ftp".to_owned()),
        ..service
    })
}

/// Returns an address of client machine `n`.
pub(crate) fn other_client(family: &FamilyAddrs, n: u8) -> String {
    match parse_addr(family.vip).is_ipv4() {
        true => format!("192.168.56.{}:40000", 30 + n),
        false => format!("[fd00::{}]:40000", 30 + n),
    }
}

pub(crate) fn register_tests() {
    case("port range: a local pod gets the port that the client asked for").register(check_local);
    case("port range: NAT and DSR keep the port, on the slow and the fast path")
        .register(check_remote);
    case("port range: a single port wins, and a flow outlives changes of the ranges")
        .register(check_precedence);
    case("port range: fragments and ICMP errors follow their flow")
        .register(check_fragments_and_errors);
    case("port range: on a host address, the host keeps its sockets and connections")
        .register(|| run_in_own_netns(check_host_address));
    case("port range: flows and session affinity continue on another node")
        .register(check_replicas);
    case("port range: session affinity spans ports and protocols").register(check_affinity);
    case("port range: session affinity lasts on all ports while a connection is open")
        .register(check_affinity_of_open_connection);
    case("port range: a drained server keeps its clients on all ports, also on another node")
        .register(check_affinity_of_drained_server);
    case("port range: Maglev gives a client one server on all ports without an affinity entry")
        .register(check_maglev_affinity);
}

fn check_local() {
    for family in FAMILIES {
        let (client, pod) = (family.client_addr(0), family.local_pods[0]);
        let services = ["10000-20000", "10000-20000/udp", "10000-20000/sctp"];
        let mut node =
            TestNode::new(&services.map(|ports| range_service(family.vip, ports, &[pod])));
        assert_eq!(
            node.datapath
                .services
                .current_map_contents()
                .frontends
                .len(),
            3
        );
        for port in [10_000, 15_000, 20_000] {
            let (vip, pod) = (at_port(family.vip, port), at_port(pod, port));
            node.assert_dnat_to_pod(&tcp(&client, &vip, SYN), &pod);
            node.assert_reverse_nat(&tcp(&pod, &client, SYN | ACK), &vip);
            node.assert_dnat_to_pod(&sctp(&client, &vip, b"init"), &pod);
            for _ in 0..3 {
                node.assert_dnat_to_pod(&tcp(&client, &vip, ACK), &pod);
                node.assert_dnat_to_pod(&udp(&client, &vip, b"rtp"), &pod);
                node.assert_reverse_nat(&udp(&pod, &client, b"rtp"), &vip);
            }
            assert_eq!(node.dry_run_backend(&tcp(&client, &vip, SYN)), pod);
        }
        for port in [0, 9_999, 20_001, 65_535] {
            let outside = tcp(&client, &at_port(family.vip, port), SYN);
            node.assert_unchanged(first_hook(), &outside, VipPort);
        }
    }
}

fn check_remote() {
    for family in FAMILIES {
        let (client, server) = (family.client_addr(0), family.remote_backend);
        let mut node = TestNode::new(&[
            range_service(family.vip, "1-65535", &[server]),
            with_dsr(range_service(
                family.vip,
                "1-65535/udp",
                &family.remote_pods[..1],
            )),
        ]);
        for port in [1, 6_080, 65_535] {
            let (vip, server) = (at_port(family.vip, port), at_port(server, port));
            let source = node.assert_nat_forward(first_hook(), &tcp(&client, &vip, SYN), &server);
            node.assert_nat_reply(tcp(&server, &source, SYN | ACK), &vip, &client);
            let datagram = udp(&client, &vip, b"rtp");
            let out = datagram.clone().with_macs(OWN_DSR_MAC, REMOTE_MAC);
            for hook in [first_hook(), first_hook(), first_hook(), TcIngress] {
                let segment = tcp(&client, &vip, ACK);
                assert_eq!(node.assert_nat_forward(hook, &segment, &server), source);
                node.assert_output(hook, &datagram, ForwardDsr, &out);
            }
        }
        // The agent needs the answer that renews the lease of a VIP.
        let renewal = udp(&at_port(&client, 67), &at_port(family.vip, 68), b"ack");
        node.assert_passes_xdp(&renewal, LeftToTc);
        node.assert_unchanged(TcIngress, &renewal, VipPort);
    }
}

fn check_precedence() {
    let [a, b, c] = V4.local_pods;
    let (vip, pod) = (|port| at_port(WEB_VIP, port), at_port);
    let high = range_service(WEB_VIP, "101-200", &[c]);
    let mut node = TestNode::new(&[
        range_service(WEB_VIP, "80-100", &[a]),
        rr_service(&[WEB_VIP], &[b]),
        high.clone(),
    ]);
    node.assert_dnat_to_pod(&tcp(CLIENT, &vip(80), SYN), b);
    node.assert_dnat_to_pod(&tcp(CLIENT, &vip(100), SYN), &pod(a, 100));
    node.assert_dnat_to_pod(&tcp(CLIENT, &vip(101), SYN), &pod(c, 101));
    let services = [
        range_service(WEB_VIP, "70-100", &[a]),
        rr_service(&[&vip(100)], &[b]),
    ];
    node.set_services(&services);
    let mut node = node.restart_agent();
    assert_eq!(node.set_services(&services).total(), 0);
    for _ in 0..3 {
        node.assert_dnat_to_pod(&tcp(CLIENT, &vip(100), ACK), &pod(a, 100));
    }
    node.assert_dnat_to_pod(&tcp(&V4.client_addr(1), &vip(100), SYN), b);
    node.assert_dnat_to_pod(&tcp(&V4.client_addr(1), &vip(80), SYN), &pod(a, 80));
    node.assert_unchanged(first_hook(), &tcp(CLIENT, &vip(101), SYN), VipPort);
    // If two services' port ranges overlap, only the first service's range is served.
    node.set_services(&[high, range_service(WEB_VIP, "101-300", &[a])]);
    node.assert_dnat_to_pod(&tcp(CLIENT, &vip(200), SYN), &pod(c, 200));
    node.assert_unchanged(first_hook(), &tcp(CLIENT, &vip(201), SYN), VipPort);
}

fn check_fragments_and_errors() {
    for family in FAMILIES {
        let client = family.client_addr(0);
        let [vip, pod] = [family.vip, family.local_pods[0]].map(|addr| at_port(addr, 15_000));
        let stateless = Service {
            algorithm: Algorithm::Maglev,
            maglev_slots: 1021,
            ..with_dsr(range_service(&vip, "30000-40000", &family.remote_pods[..1]))
        };
        let mut node = TestNode::new(&[
            range_service(&vip, "10000-20000", &[&pod]),
            range_service(&vip, "10000-20000/udp", &[&pod]),
            stateless,
        ])
        .after_drain_window();
        let datagram = udp(&client, &vip, &[7; 4000]);
        let out = datagram.clone().with_dst(&pod).fragment_for_min_mtu(9);
        for (fragment, out) in datagram.fragment_for_min_mtu(9).iter().zip(out) {
            node.assert_output(first_hook(), fragment, ForwardLocal, &out);
        }
        node.assert_dnat_to_pod(&tcp(&client, &vip, SYN), &pod);
        let [error, out] = [&vip, &pod].map(|from| icmp_error_about_reply(&family, 0, from));
        node.assert_output(first_hook(), &error, ErrorLocal, &out);
        let error = icmp_error_about_reply(&family, 0, &at_port(&vip, 35_000));
        let out = error.clone().with_macs(OWN_DSR_MAC, REMOTE_MAC);
        node.assert_output(first_hook(), &error, ErrorDsr, &out);
    }
}

fn check_host_address() {
    for family in FAMILIES {
        let (client, pod, server) = (
            family.client_addr(0),
            family.local_pods[0],
            family.remote_backend,
        );
        let host = |port| at_port(family.node_ip, port);
        let mut node = TestNode::new(&[
            range_service(family.node_ip, "1-65535", &[pod]),
            range_service(family.node_ip, "1-65535/udp", &[pod]),
            rr_service(&[family.vip], &[server]),
            // The host is also the backend of a range, as a pod with `hostNetwork` is.
            range_service(family.third_frontend, "10000-20000", &[family.node_ip]),
        ]);
        let wildcard = if parse_addr(pod).is_ipv4() {
            "0.0.0.0:22"
        } else {
            "[::]:22"
        };
        let _sockets = (
            TcpListener::bind(wildcard).unwrap(),
            UdpSocket::bind(host(53)).unwrap(),
        );
        // A masqueraded connection has no socket.
        node.assert_unchanged(TcEgress, &tcp(&host(50_000), &client, SYN), NotOurs);
        node.assert_unchanged(TcEgress, &udp(&host(50_000), &client, b"query"), NotOurs);
        for hook in [first_hook(), TcIngress] {
            for packet in [
                tcp(&client, &host(22), SYN),
                udp(&client, &host(53), b"query"),
                tcp(&client, &host(50_000), SYN | ACK),
                udp(&client, &host(50_000), b"answer"),
            ] {
                node.assert_unchanged(hook, &packet, HostPort);
            }
        }
        let source = node.assert_nat_forward(first_hook(), &family.tcp_to_vip(0, SYN), server);
        node.assert_nat_reply(tcp(server, &source, SYN | ACK), family.vip, &client);
        node.assert_dnat_to_pod(&tcp(&client, &host(23), SYN), &at_port(pod, 23));
        let vip = at_port(family.third_frontend, 15_000);
        node.assert_dnat_to_pod(&tcp(&client, &vip, SYN), &host(15_000));
        node.assert_reverse_nat(&tcp(&host(15_000), &client, SYN | ACK), &vip);
        // A socket that is bound later gets only new flows.
        let datagram = udp(&client, &host(54), b"rtp");
        node.assert_dnat_to_pod(&datagram, &at_port(pod, 54));
        let _later = UdpSocket::bind(host(54)).unwrap();
        node.assert_dnat_to_pod(&datagram, &at_port(pod, 54));
        node.assert_unchanged(
            first_hook(),
            &datagram.with_src(&family.client_addr(1)),
            HostPort,
        );
    }
}

fn check_replicas() {
    for family in FAMILIES {
        let (client, vip) = (family.client_addr(0), at_port(family.vip, 15_000));
        let server = at_port(family.remote_backend, 15_000);
        let services = [Service {
            snat_source: Some(SnatSourceKind::Vip),
            affinity_timeout: Some(Duration::from_secs(60)),
            ..range_service(&vip, "1-65535", &[&server])
        }];
        let mut owner = TestNode::new(&services);
        let source = owner.assert_nat_forward(first_hook(), &tcp(&client, &vip, SYN), &server);
        owner.assert_nat_reply(tcp(&server, &source, SYN | ACK), &vip, &client);
        owner.assert_nat_forward(first_hook(), &tcp(&client, &vip, ACK), &server);
        let replicas = export_all(owner);
        let mut successor = TestNode::new(&services);
        assert_eq!(import_all(&successor, &replicas), 2, "{replicas:?}");
        successor.assert_nat_reply(tcp(&server, &source, ACK), &vip, &client);
        let segment = tcp(&client, &vip, ACK);
        assert_eq!(
            successor.assert_nat_forward(first_hook(), &segment, &server),
            source
        );
        // A node that has single ports in place of the range takes the flow, and not the affinity.
        drop(successor);
        let single_ports = Service {
            frontends: [&vip, &at_port(&vip, 1)]
                .map(|addr| parse_frontend(addr))
                .into(),
            endpoints: rr_service(&[], &[&server]).endpoints,
            ..services[0].clone()
        };
        assert_eq!(import_all(&TestNode::new(&[single_ports]), &replicas), 1);
    }
}

fn check_affinity() {
    for family in FAMILIES {
        let (pods, data_port) = (family.local_pods, at_port(family.vip, 12_345));
        let mut node = TestNode::new(&services_with_one_affinity(&family, &pods));
        let first_packets = |n| {
            let client = other_client(&family, n);
            [
                tcp(&client, family.vip, SYN),
                tcp(&client, &data_port, SYN),
                udp(&client, &data_port, b"rtp"),
            ]
        };
        let reached_ips = |node: &mut TestNode, packets: &[Packet]| {
            let reached = packets
                .iter()
                .map(|packet| parse_addr(&node.send_and_get_pod(packet)).ip());
            let mut reached: Vec<_> = reached.collect();
            reached.dedup();
            reached
        };
        // Each port's own rotation would start at the first pod, and then at the second.
        for (n, (first, pod)) in (0..).zip([(0, 0), (0, 1), (1, 0), (0, 2), (2, 0), (2, 1)]) {
            let mut packets = first_packets(n);
            packets.rotate_left(first);
            assert_eq!(
                reached_ips(&mut node, &packets),
                [parse_addr(pods[pod]).ip()]
            );
        }
        // A client whose pod is gone moves on all ports.
        node.set_services(&services_with_one_affinity(&family, &pods[1..]));
        for n in [0, 2, 4] {
            let source = at_port(&other_client(&family, n), 41_000);
            let packets = first_packets(n).map(|packet| packet.with_src(&source));
            assert_eq!(reached_ips(&mut node, &packets).len(), 1);
        }
    }
}

/// Returns the server that gets a new connection from `port` of client machine `n` to the range.
fn open_data_connection(node: &mut TestNode, n: u8, port: u16) -> String {
    let client = at_port(&other_client(&V4, n), port);
    let reached = node.send_and_get_pod(&tcp(&client, &at_port(WEB_VIP, 12_345), SYN));
    at_port(&reached, 3000)
}

fn check_affinity_of_open_connection() {
    let [a, b, _] = V4.local_pods;
    let services = services_with_one_affinity(&V4, &V4.local_pods).map(|service| Service {
        affinity_timeout: Some(Duration::from_secs(2)),
        ..service
    });
    let mut node = TestNode::new(&services);
    let clients = [0, 1, 2].map(|n| other_client(&V4, n));
    for (client, pod) in clients.iter().zip(V4.local_pods) {
        node.assert_dnat_to_pod(&tcp(client, WEB_VIP, SYN), pod);
        node.assert_reverse_nat(&tcp(pod, client, SYN | ACK), WEB_VIP);
    }
    // The first client never completes its handshake, and the third closes its connection.
    node.assert_dnat_to_pod(&tcp(&clients[1], WEB_VIP, ACK), b);
    node.assert_dnat_to_pod(&tcp(&clients[2], WEB_VIP, FIN | ACK), V4.local_pods[2]);
    node.wait(3 * TICK);
    let affinities = node.datapath.flows().open_session_affinity_handle();
    affinities.renew().unwrap();
    assert_eq!(open_data_connection(&mut node, 1, 41_000), b);
    // The others follow the range's own rotation.
    assert_eq!(open_data_connection(&mut node, 2, 41_000), a);
    assert_eq!(open_data_connection(&mut node, 0, 41_000), b);
}

fn check_affinity_of_drained_server() {
    let [a, b, _] = V4.local_pods;
    let with_drained = |backends: &[&str], drained: &[&str]| {
        services_with_one_affinity(&V4, backends).map(|mut service| {
            for (address, endpoint) in &mut service.endpoints {
                let mut drained = drained.iter();
                let is_drained = drained.any(|pod| parse_addr(pod).ip() == address.ip());
                endpoint.weight = (!is_drained).into();
            }
            service
        })
    };
    let mut node = TestNode::new(&with_drained(&[a, b], &[]));
    node.assert_dnat_to_pod(&tcp(&other_client(&V4, 0), WEB_VIP, SYN), a);
    node.set_services(&with_drained(&[a, b], &[a, b]));
    assert_eq!(open_data_connection(&mut node, 0, 41_000), a);
    node.set_services(&with_drained(&[a, b], &[a]));
    let mut node = node.restart_agent();
    node.set_services(&with_drained(&[a, b], &[a]));
    assert_eq!(open_data_connection(&mut node, 0, 41_001), a);
    for n in 1..4 {
        assert_eq!(open_data_connection(&mut node, n, 41_000), b);
    }
    let affinities = node.datapath.flows().open_session_affinity_handle();
    let count = affinities.count_clients_of_drained_backends(&[parse_addr(a)]);
    assert_eq!(count.unwrap(), 1);
    drop(affinities);

    let replicas = export_all(node);
    let mut node = TestNode::new(&with_drained(&[a, b], &[a]));
    import_all(&node, &replicas);
    assert_eq!(open_data_connection(&mut node, 0, 41_002), a);
    // A drained server that fails loses its clients.
    let mut failed = with_drained(&[a, b], &[a]);
    for endpoint in failed
        .iter_mut()
        .flat_map(|service| service.endpoints.values_mut())
    {
        if endpoint.weight == 0 {
            endpoint.condition = lb_model::EndpointCondition::Unhealthy;
        }
    }
    node.set_services(&failed);
    assert_eq!(open_data_connection(&mut node, 0, 41_003), b);
}

fn check_maglev_affinity() {
    let services = services_with_one_affinity(&V4, &PODS).map(|service| Service {
        algorithm: Algorithm::Maglev,
        maglev_slots: 1021,
        ..service
    });
    let mut node = TestNode::new(&services);
    for n in 0..20 {
        let [control, data] = [80, 12_345].map(|port| {
            let syn = tcp(&other_client(&V4, n), &at_port(WEB_VIP, port), SYN);
            parse_addr(&node.dry_run_backend(&syn)).ip()
        });
        assert_eq!(control, data);
    }
}
