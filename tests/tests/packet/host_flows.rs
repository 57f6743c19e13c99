//! Tests sharing the node's IP address with the host network stack: its sockets, masquerading and
//! kube-proxy.

use std::collections::BTreeSet;

use lb_common::Family;
use lb_model::{NodePort, Service, Snat};

use crate::prelude::*;

/// Returns this node's IP address with `port`, as `ip:port`.
fn node_address(family: &FamilyAddrs, port: u16) -> String {
    format!("{}:{port}", family.node_ip)
}

/// Adds the node port 30080 to a service.
fn with_node_port(service: Service, left_to_kube_proxy: bool) -> Service {
    let node_port = NodePort {
        port: 30_080,
        protocol: service.protocol().unwrap(),
        families: [Family::V4, Family::V6].into(),
        left_to_kube_proxy,
        is_wildcard: false,
    };
    Service {
        node_port: Some(node_port),
        ..service
    }
}

/// Asserts that an inbound packet passes XDP and TC ingress unchanged.
#[track_caller]
fn assert_passes_to_stack(node: &mut TestNode, packet: &Packet, verdict: Verdict) {
    node.assert_passes_xdp(packet, verdict);
    node.assert_unchanged(TcIngress, packet, verdict);
}

/// Sends a packet from the host stack, and asserts that TC egress changes its source port. Returns
/// the new source.
#[track_caller]
fn assert_src_port_translated(node: &mut TestNode, packet: &Packet) -> String {
    let sent = node.assert_verdict(TcEgress, packet, NotOurs);
    let (source, _) = src_and_dst(&sent);
    assert_ne!(source, src_and_dst(&packet.to_bytes()).0);
    assert_eq!(sent, packet.clone().with_src(&source).to_bytes());
    source
}

pub(crate) fn register_tests() {
    case("after a stop, only the frontends on the host's addresses end, and only for new clients")
        .register(|| {
            let own = "192.168.56.101:80";
            let frontends = [own, &format!("{own}/udp"), WEB_VIP];
            let mut node =
                TestNode::new(&frontends.map(|frontend| rr_service(&[frontend], &[REMOTE])));
            let list_first_packets = |client| {
                let client = V4.client_addr(client);
                [tcp(&client, own, SYN), udp(&client, own, b"?")]
            };
            let minute = std::time::Duration::from_secs(60);
            node.datapath
                .services
                .close_host_frontends_after(minute)
                .unwrap();
            node.wait(minute * 9 / 10);
            for packet in list_first_packets(0) {
                node.assert_verdict(TcIngress, &packet, ForwardNat);
            }
            node.wait(minute / 5);
            for packet in list_first_packets(1) {
                node.assert_verdict(TcIngress, &packet, HostPort);
            }
            node.assert_verdict(TcIngress, &tcp(&V4.client_addr(0), own, ACK), ForwardNat);
            node.assert_verdict(TcIngress, &list_first_packets(0)[1], ForwardNat);
            node.assert_verdict(TcIngress, &V4.tcp_to_vip(2, SYN), ForwardNat);
            let mut node = node.restart_agent();
            node.assert_verdict(TcIngress, &list_first_packets(3)[0], ForwardNat);
        });
    case("replies to a host connection whose source port is a node port reach the stack").register(
        || {
            for family in FAMILIES {
                let services = family.tcp_and_udp_services(&family.local_pods[..1]);
                let mut node =
                    TestNode::new(&services.map(|service| with_node_port(service, false)));
                let (port, server) = (&node_address(&family, 30_080), &family.client_addr(0));
                node.assert_unchanged(TcEgress, &tcp(port, server, SYN), NotOurs);
                node.assert_unchanged(TcEgress, &udp(port, server, b"query"), NotOurs);
                for flags in [SYN | ACK, ACK, FIN | ACK] {
                    assert_passes_to_stack(&mut node, &tcp(server, port, flags), NotOurs);
                }
                assert_passes_to_stack(&mut node, &udp(server, port, b"answer"), NotOurs);
                let sent = tcp(port, server, ACK).with_payload(&[7; 60]);
                let error = icmp_error(server, port, IcmpError::TooBig(1280), &sent.ip_bytes());
                assert_passes_to_stack(&mut node, &error, NotOurs);
                // Other clients, and a new inbound connection on the same tuple, are load-balanced.
                node.assert_dnat_to_pod(
                    &udp(&family.client_addr(1), port, b"query"),
                    family.local_pods[0],
                );
                node.assert_dnat_to_pod(&tcp(server, port, SYN), family.local_pods[0]);
                node.assert_dnat_to_pod(&tcp(server, port, ACK), family.local_pods[0]);
            }
        },
    );
    case("a NAT flow avoids a source port that the host uses towards the same backend").register(
        || {
            let source = Snat::on_host_address([192, 168, 56, 101].into(), 61_001..=61_002);
            let mut node = TestNode::with_snat(&[rr_service(&[WEB_VIP], &[REMOTE])], source);
            let (taken, free) = (&node_address(&V4, 61_001), &node_address(&V4, 61_002));
            node.assert_unchanged(TcEgress, &tcp(taken, REMOTE, SYN), NotOurs);
            assert_passes_to_stack(&mut node, &tcp(REMOTE, taken, SYN | ACK), NotOurs);
            node.assert_unchanged(TcEgress, &tcp(taken, REMOTE, ACK), NotOurs);
            assert_eq!(
                &crate::nat_fast_path::establish_nat_flow(&mut node, 0),
                free
            );
            node.assert_unchanged(first_hook(), &V4.tcp_to_vip(1, SYN), PortsExhausted);
            node.assert_unchanged(TcEgress, &tcp(taken, REMOTE, FIN | ACK), NotOurs);
            assert_passes_to_stack(&mut node, &tcp(REMOTE, taken, FIN | ACK), NotOurs);
            assert_eq!(
                &crate::nat_fast_path::establish_nat_flow(&mut node, 1),
                taken
            );
        },
    );
    case("a host connection that collides with a NAT flow gets another source port").register(
        || {
            for family in FAMILIES {
                let (remote, client) = (family.remote_backend, &family.client_addr(0));
                let mut node = family.round_robin_node(&[remote]);
                for first in [family.tcp_to_vip(0, SYN), udp(client, family.vip, b"query")] {
                    let is_tcp = first.to_bytes() == family.tcp_to_vip(0, SYN).to_bytes();
                    let packet = |from: &str, to: &str| match is_tcp {
                        true => tcp(from, to, ACK).with_payload(&[7; 60]),
                        false => udp(from, to, &[7; 60]),
                    };
                    let nat_source = &node.assert_nat_forward(first_hook(), &first, remote);
                    let wire_source = &assert_src_port_translated(
                        &mut node,
                        &first.with_src(nat_source).with_dst(remote),
                    );
                    node.sweep_flows();
                    let request = packet(nat_source, remote);
                    assert_eq!(
                        &assert_src_port_translated(&mut node, &request),
                        wire_source
                    );
                    assert_eq!(
                        &assert_src_port_translated(
                            &mut node,
                            &request.clone().with_extension_headers()
                        ),
                        wire_source
                    );
                    let (reply, restored) =
                        (packet(remote, wire_source), packet(remote, nat_source));
                    node.assert_passes_xdp(&reply, NotOurs);
                    node.assert_output(TcIngress, &reply, NotOurs, &restored);
                    node.assert_nat_reply(restored.clone(), family.vip, client);

                    // Path MTU discovery works in both directions.
                    let too_big = |from, to, offending: &Packet| {
                        icmp_error(from, to, IcmpError::TooBig(1280), &offending.ip_bytes())
                    };
                    let inbound = too_big(remote, wire_source, &packet(wire_source, remote));
                    node.assert_passes_xdp(&inbound, NotOurs);
                    node.assert_output(
                        TcIngress,
                        &inbound,
                        NotOurs,
                        &too_big(remote, wire_source, &request),
                    );
                    let outbound = too_big(wire_source, remote, &restored);
                    node.assert_output(
                        TcEgress,
                        &outbound,
                        NotOurs,
                        &too_big(wire_source, remote, &reply),
                    );
                }
            }
        },
    );
    case("an unknown ACK to a node port is left to conntrack, and one to a VIP is reset").register(
        || {
            let mut node = TestNode::new(&[with_node_port(rr_service(&[WEB_VIP], &[POD]), false)]);
            assert_passes_to_stack(
                &mut node,
                &tcp(CLIENT, &node_address(&V4, 30_080), ACK),
                HostPort,
            );
            node.assert_verdict(first_hook(), &tcp(CLIENT, WEB_VIP, ACK), RefusedReset);
        },
    );
    case("a node port returned to kube-proxy keeps its flows and accepts no new ones").register(
        || {
            for family in FAMILIES {
                let services = |left_to_kube_proxy| {
                    let round_robin = family.tcp_and_udp_services(&[family.remote_backend]);
                    round_robin.map(|service| with_node_port(service, left_to_kube_proxy))
                };
                let (port, old, new) = (
                    &node_address(&family, 30_080),
                    &family.client_addr(0),
                    &family.client_addr(1),
                );
                let mut node = TestNode::new(&services(true));
                assert_passes_to_stack(&mut node, &tcp(old, port, SYN), NotOurs);
                node.set_services(&services(false));
                let source = node.assert_nat_forward(
                    first_hook(),
                    &tcp(old, port, SYN),
                    family.remote_backend,
                );
                let udp_source = node.assert_nat_forward(
                    first_hook(),
                    &udp(old, port, b"query"),
                    family.remote_backend,
                );
                node.set_services(&services(true));
                let mut node = node.restart_agent();
                node.set_services(&services(true));
                node.assert_nat_reply(tcp(family.remote_backend, &source, SYN | ACK), port, old);
                assert_eq!(
                    node.assert_nat_forward(
                        first_hook(),
                        &tcp(old, port, ACK),
                        family.remote_backend
                    ),
                    source
                );
                let again = node.assert_nat_forward(
                    first_hook(),
                    &udp(old, port, b"query"),
                    family.remote_backend,
                );
                assert_eq!(again, udp_source);
                assert_passes_to_stack(&mut node, &udp(new, port, b"query"), HostPort);
                assert_passes_to_stack(&mut node, &tcp(new, port, SYN), HostPort);
                node.assert_unchanged(TcEgress, &tcp(port, new, SYN | ACK), NotOurs);
                assert_passes_to_stack(&mut node, &tcp(new, port, ACK), NotOurs);
            }
        },
    );
    case("a DSR service uses NAT for its node port and DSR for its VIP").register(|| {
        for family in FAMILIES {
            let backends = &[family.remote_backend];
            let [maglev_service] = family.maglev_services(backends);
            for service in [
                with_dsr(rr_service(&[family.vip], backends)),
                maglev_service,
            ] {
                let mut node =
                    TestNode::new(&[with_node_port(service, false)]).after_drain_window();
                let (port, client) = (&node_address(&family, 30_080), &family.client_addr(0));
                let (source, to) = node.send_and_get_addrs(&tcp(client, port, SYN), ForwardNat);
                assert!(
                    source.starts_with(family.node_ip) && to == backends[0],
                    "{source} {to}"
                );
                node.assert_nat_reply(tcp(&to, &source, SYN | ACK), port, client);
                let later = node.send_and_get_addrs(&tcp(client, port, ACK), ForwardNat);
                assert_eq!(later, (source, to));
                node.assert_verdict(first_hook(), &family.tcp_to_vip(0, SYN), ForwardDsr);
            }
        }
    });
    case("NAT: TCP source ports are reused oldest first").register(|| {
        let source = Snat::on_host_address([192, 168, 56, 101].into(), 61_001..=61_100);
        let mut node = TestNode::with_snat(&[rr_service(&[WEB_VIP], &[REMOTE])], source);
        let mut open_and_close = |n| {
            let source = crate::nat_fast_path::establish_nat_flow(&mut node, n);
            node.assert_nat_reply(tcp(REMOTE, &source, FIN | ACK), WEB_VIP, &V4.client_addr(n));
            node.assert_nat_forward(first_hook(), &V4.tcp_to_vip(n, FIN | ACK), REMOTE);
            source
        };
        let sources: Vec<_> = (0..200).map(&mut open_and_close).collect();
        assert_eq!(sources[..100].iter().collect::<BTreeSet<_>>().len(), 100);
        assert_eq!(sources[..100], sources[100..]);
    });
}
