//! Tests that clients keep their servers when a port becomes a range, or a range is narrowed or split.

use std::{net::IpAddr, time::Duration};

use lb_common::Algorithm;
use lb_model::Service;

use crate::{
    port_ranges::{at_port, range_service},
    prelude::*,
};

/// The port that the clients use, on the VIP and on the servers.
const PORT: u16 = 3000;

/// The frontends before and after each edit.
const EDITS: [[&[&str]; 2]; 5] = [
    [&["3000"], &["3000-3010"]],
    [&["2990-3010"], &["3000"]],
    [&["2990-3010"], &["2990-2999", "3000-3010"]],
    [&["2990-3010"], &["2990-2999", "3000", "3001-3010"]],
    [&["3000-3010"], &["2990-3010"]],
];

/// Returns a service for each of the `frontends`, which are [`PORT`] or ranges. `suffix` names the protocol.
fn build_services(
    family: &FamilyAddrs,
    frontends: &[&str],
    suffix: &str,
    servers: &[&str],
) -> Vec<Service> {
    let build_service = |ports: &&str| match ports.contains('-') {
        true => range_service(family.vip, &format!("{ports}{suffix}"), servers),
        false => rr_service(&[&(at_port(family.vip, PORT) + suffix)], servers),
    };
    frontends.iter().map(build_service).collect()
}

pub(crate) fn register_tests() {
    // One test for both families would be silent for so long in an emulator that it looks hung.
    case("port change: IPv4 connections to local and NAT backends continue")
        .register(|| check_tracked_flows(&V4));
    case("port change: IPv6 connections to local and NAT backends continue")
        .register(|| check_tracked_flows(&V6));
    case("port change: stateless flows keep their servers").register(check_stateless_flows);
    case("port change: clients keep their session affinity").register(check_affinity);
    case("port change: a server that leaves a range loses its connections").register(check_removal);
}

fn check_tracked_flows(family: &FamilyAddrs) {
    let merge: [&[&str]; 2] = [&["3000", "3001-3010"], &["3000-3010"]];
    let (pod, server) = (family.local_pods[0], family.remote_backend);
    let (vip, [local, remote]) = (
        at_port(family.vip, PORT),
        [0, 1].map(|n| family.client_addr(n)),
    );
    for [before, after] in EDITS.into_iter().chain([merge]) {
        let services = |frontends, servers: &[&str]| build_services(family, frontends, "", servers);
        let mut node = TestNode::new(&services(before, &[pod]));
        node.assert_dnat_to_pod(&tcp(&local, &vip, SYN), pod);
        let mut with_server = services(before, &[pod, server]);
        for (address, endpoint) in with_server
            .iter_mut()
            .flat_map(|service| &mut service.endpoints)
        {
            endpoint.weight = (address.ip() == parse_addr(server).ip()).into();
        }
        node.set_services(&with_server);
        let source = node.assert_nat_forward(first_hook(), &tcp(&remote, &vip, SYN), server);
        let edited = services(after, &[pod, server]);
        node.set_services(&edited);
        let mut node = node.restart_agent();
        assert_eq!(node.set_services(&edited).total(), 0);
        assert_eq!(
            node.sweep_flows().expired_flows,
            0,
            "{before:?} to {after:?}"
        );
        for _ in 0..3 {
            node.assert_reverse_nat(&tcp(pod, &local, ACK), &vip);
            node.assert_dnat_to_pod(&tcp(&local, &vip, ACK), pod);
            node.assert_nat_reply(tcp(server, &source, ACK), &vip, &remote);
            let segment = tcp(&remote, &vip, ACK);
            assert_eq!(
                node.assert_nat_forward(first_hook(), &segment, server),
                source
            );
        }
        // The earlier backends leave with their servers.
        node.set_services(&services(after, &[family.local_pods[1]]));
        node.assert_verdict(first_hook(), &tcp(&local, &vip, ACK), RefusedReset);
        node.assert_verdict(first_hook(), &tcp(&remote, &vip, ACK), RefusedReset);
    }
}

fn check_stateless_flows() {
    let vip = at_port(WEB_VIP, PORT);
    let services = |frontends| {
        let both =
            ["", "/udp"].map(|suffix| build_services(&V4, frontends, suffix, &V4.remote_pods));
        let with_maglev = |service| Service {
            algorithm: Algorithm::Maglev,
            maglev_slots: 1021,
            ..with_dsr(service)
        };
        both.into_iter()
            .flatten()
            .map(with_maglev)
            .collect::<Vec<_>>()
    };
    let send_on_flows = |node: &mut TestNode| -> Vec<IpAddr> {
        let clients = (0..FLOW_COUNT).map(|n| V4.client_addr(n));
        let packets =
            clients.flat_map(|client| [tcp(&client, &vip, ACK), udp(&client, &vip, b"rtp")]);
        packets
            .map(|packet| parse_addr(&node.send_and_get_backend(&packet)).ip())
            .collect()
    };
    for [before, after] in EDITS {
        let mut node = TestNode::new(&services(before)).after_drain_window();
        let servers = send_on_flows(&mut node);
        assert_eq!(node.flow_and_reply_counts(), (0, 0));
        node.set_services(&services(after));
        assert_eq!(send_on_flows(&mut node), servers, "{before:?} to {after:?}");
        node.end_drain_window();
        node.sweep_flows();
        assert_eq!(send_on_flows(&mut node), servers, "{before:?} to {after:?}");
    }
}

fn check_affinity() {
    let vip = at_port(WEB_VIP, PORT);
    let services = |frontends| {
        let services = build_services(&V4, frontends, "", &V4.local_pods).into_iter();
        let with_affinity = |service| Service {
            affinity_timeout: Some(Duration::from_secs(600)),
            ..service
        };
        services.map(with_affinity).collect::<Vec<_>>()
    };
    let connect = |node: &mut TestNode, client: usize, port: u16| {
        node.send_and_get_pod(&tcp(&format!("192.168.57.{client}:{port}"), &vip, SYN))
    };
    for [before, after] in EDITS {
        let mut node = TestNode::new(&services(before));
        let pods = [0, 1, 2].map(|client| connect(&mut node, client, 1000));
        node.set_services(&services(after));
        // A new rotation would give the pods in the opposite order.
        for (client, pod) in pods.iter().enumerate().rev() {
            assert_eq!(
                connect(&mut node, client, 1001),
                *pod,
                "{before:?} to {after:?}"
            );
        }
    }
}

fn check_removal() {
    let (vip, [a, b, _]) = (at_port(WEB_VIP, PORT), V4.local_pods);
    let other_service = rr_service(&[&at_port(V4.third_frontend, PORT)], &[a]);
    let range = |pod| range_service(&vip, "3000-3010", &[pod]);
    let mut node = TestNode::new(&[range(a), other_service.clone()]);
    node.assert_dnat_to_pod(&tcp(CLIENT, &vip, SYN), a);
    node.set_services(&[range(b), other_service]);
    node.assert_verdict(first_hook(), &tcp(CLIENT, &vip, ACK), RefusedReset);
}
