//! Tests GUE encapsulation of packets between nodes that are separated by routers.

use std::net::SocketAddr;

use crate::prelude::*;

/// MAC address of the next-hop router towards the node nuc04.
const ROUTER_MAC: [u8; 6] = [0x02, 0, 0, 1, 0, 2];

/// The GUE endpoint of the off-link node nuc04 and a pod on that node, for IPv4 and IPv6.
const OFF_LINK_PEER: [(&str, &str); 2] = [
    ("10.20.0.104:6080", "10.244.4.2:3000"),
    ("[fd00:20::104]:6080", "[fd00:4::2]:3000"),
];

/// Returns this node's GUE endpoint as `ip:port`.
fn own_gue_endpoint(family: &FamilyAddrs) -> String {
    SocketAddr::new(parse_addr(family.node_ip).ip(), 6080).to_string()
}

/// Encapsulates `packet` in a GUE datagram that arrives through the router.
fn encapsulate(packet: &Packet, outer_src: &str, outer_dst: &str) -> Packet {
    let outer = udp(outer_src, outer_dst, &packet.ip_bytes()).without_checksum();
    outer.with_macs(ROUTER_MAC, NODE_MAC)
}

fn tunnel_node(family: &FamilyAddrs, backends: &[&str]) -> TestNode {
    let mut service = with_dsr(rr_service(&[family.vip], backends));
    for (backend, endpoint) in &mut service.endpoints {
        let is_off_link = OFF_LINK_PEER
            .iter()
            .any(|(_, pod)| parse_addr(pod) == *backend);
        endpoint.node = is_off_link.then(|| "nuc04".to_owned());
    }
    TestNode::new(&[service])
}

pub(crate) fn register_tests() {
    case("GUE: a packet for an off-link node is encapsulated by XDP and TC").register(|| {
        for (family, (peer, pod)) in FAMILIES.iter().zip(OFF_LINK_PEER) {
            let mut node = tunnel_node(family, &[pod]);
            for packet in [
                family.tcp_to_vip(0, SYN),
                family.tcp_to_vip(0, ACK).with_payload(b"GET /"),
            ] {
                for hook in [first_hook(), TcIngress] {
                    let output = node.assert_verdict(hook, &packet, ForwardDsr);
                    let (from, to) = src_and_dst(&output);
                    let (from, port) = (parse_addr(&from).ip(), parse_addr(&from).port());
                    assert_eq!((from, &*to), (parse_addr(family.node_ip).ip(), peer));
                    assert!(port >= 0xc000, "{port}");
                    let from = SocketAddr::new(from, port).to_string();
                    let out = encapsulate(&packet, &from, peer);
                    assert_same_frame(&output, &out.with_macs(NODE_MAC, ROUTER_MAC));
                }
            }
        }
    });
    case("GUE: unknown connections are tunnelled to an off-link previous owner").register(|| {
        let mut node = V4.round_robin_node(&[PODS[0]]).after_drain_window();
        node.take_over_from(Some("10.20.0.104"));
        let packet = V4.tcp_to_vip(0, ACK);
        let src_port_marker = |frame: &[u8]| parse_addr(&src_and_dst(frame).0).port() >> 12;
        let first = node.assert_verdict(first_hook(), &packet, Returned);
        assert_eq!(src_port_marker(&first), 0xd, "once");
        // A packet that was forwarded once may be forwarded again, to the owner before that.
        let again = encapsulate(&packet, "10.20.0.104:53248", "192.168.56.101:6080");
        assert_eq!(
            src_port_marker(&node.assert_verdict(first_hook(), &again, Returned)),
            0xe,
            "twice"
        );
        let last = encapsulate(&packet, "10.20.0.104:57344", "192.168.56.101:6080");
        // After the last hop, round robin cannot identify the flow's backend, so the connection is
        // reset.
        node.assert_verdict(first_hook(), &last, RefusedReset);
    });
    case("GUE: a packet too big for the tunnel gets ICMP too big with the inner MTU").register(
        || {
            for (family, (_, pod), inner_mtu) in
                [(V4, OFF_LINK_PEER[0], 1_472), (V6, OFF_LINK_PEER[1], 1_452)]
            {
                let mut node = tunnel_node(&family, &[pod]);
                node.assert_verdict(first_hook(), &family.tcp_to_vip(0, SYN), ForwardDsr);
                let header_len = family.tcp_to_vip(0, ACK).ip_bytes().len();
                let segment = |len: usize| {
                    family
                        .tcp_to_vip(0, ACK)
                        .with_payload(&vec![7; len - header_len])
                };
                node.assert_verdict(TcIngress, &segment(inner_mtu as usize), ForwardDsr);
                node.assert_passes_xdp(&segment(inner_mtu as usize + 1), LeftToTc);
                let large = segment(inner_mtu as usize + 1);
                let response = large.icmp_error_response(IcmpError::TooBig(inner_mtu));
                node.assert_output(TcIngress, &large, TooBig, &response);
            }
        },
    );
    case("GUE: only packets from a known peer to a VIP are decapsulated and delivered").register(
        || {
            for (family, (peer, pod)) in FAMILIES.iter().zip(OFF_LINK_PEER) {
                let mut node = tunnel_node(family, &[family.local_pods[0]]);
                let request = family.tcp_to_vip(0, SYN);
                let own_endpoint = own_gue_endpoint(family);
                let from = SocketAddr::new(parse_addr(peer).ip(), 0xc001).to_string();
                let from_peer = |packet: &Packet| encapsulate(packet, &from, &own_endpoint);
                for hook in [first_hook(), TcIngress] {
                    let out = request.clone().with_dst(family.local_pods[0]);
                    let dsr_src_mac = [0x6e, 0x61, 0x72, 1, 0, 2];
                    node.assert_output(
                        hook,
                        &from_peer(&request),
                        ForwardLocal,
                        &out.with_macs(dsr_src_mac, NODE_MAC),
                    );
                }
                let from_unknown_host =
                    encapsulate(&request, &family.client_addr(7), &own_endpoint);
                node.assert_unchanged(first_hook(), &from_unknown_host, NotOurs);
                let wrong_port = SocketAddr::new(parse_addr(&own_endpoint).ip(), 6081).to_string();
                node.assert_unchanged(
                    first_hook(),
                    &encapsulate(&request, peer, &wrong_port),
                    NotOurs,
                );
                node.assert_unchanged(
                    first_hook(),
                    &udp(peer, &own_endpoint, b"").with_macs(ROUTER_MAC, NODE_MAC),
                    NotOurs,
                );
                let to_pod_ip = request.clone().with_dst(family.local_pods[0]);
                node.assert_unchanged(first_hook(), &from_peer(&to_pod_ip), NotOurs);
                // A decapsulated packet is never forwarded to another node.
                drop(node);
                let mut node = tunnel_node(family, &[pod]);
                node.assert_verdict(first_hook(), &from_peer(&request), NotHere);
            }
        },
    );
}
