//! Tests the rewriting and forwarding of packets to a backend, and of replies to the client.

use crate::{
    common::node::{find_device, neighbour_mac},
    prelude::*,
};

pub(crate) fn register_tests() {
    case("local pod: XDP and TC rewrite only the destination, and replies only the source")
        .register(|| {
            for (family, hook) in FAMILIES
                .iter()
                .flat_map(|family| [(family, first_hook()), (family, TcIngress)])
            {
                let (vip, pod, client) =
                    (family.vip, family.local_pods[0], &family.client_addr(0)[..]);
                let mut node = family.round_robin_node(&[pod]);
                for request in [
                    tcp(client, vip, SYN),
                    tcp(client, vip, ACK)
                        .with_payload(b"GET /")
                        .with_vlan_tags(&[10]),
                    tcp(client, vip, ACK).with_vlan_tags(&[10, 20]),
                    tcp(client, vip, ACK | PSH)
                        .with_payload(b"GET / HTTP/1.1")
                        .with_extension_headers(),
                    udp(client, vip, b"query"),
                    udp(client, vip, b"even").with_extension_headers(),
                ] {
                    node.assert_output(
                        hook,
                        &request,
                        ForwardLocal,
                        &request.clone().with_dst(pod),
                    );
                }
                for reply in [
                    tcp(pod, client, SYN | ACK),
                    tcp(pod, client, ACK).with_payload(b"200 OK"),
                    tcp(pod, client, ACK).with_vlan_tags(&[10, 20]),
                    udp(pod, client, b"answer"),
                ] {
                    node.assert_reverse_nat(&reply.with_macs(NODE_MAC, CLIENT_MAC), vip);
                }
            }
        });
    case("UDP: an absent checksum stays absent, and a computed 0 is sent as 0xffff").register(
        || {
            let mut node = V4.round_robin_node(&[POD]);
            let no_checksum = udp(CLIENT, WEB_VIP, b"query").without_checksum();
            for hook in [first_hook(), TcIngress] {
                node.assert_output(
                    hook,
                    &no_checksum,
                    ForwardLocal,
                    &no_checksum.clone().with_dst(POD),
                );
            }
            // Using the packet's own checksum as its payload makes the computed checksum 0.
            let payload = &udp(CLIENT, POD, &[0, 0]).to_bytes()[40..42];
            let query = udp(CLIENT, WEB_VIP, payload);
            assert_eq!(query.clone().with_dst(POD).to_bytes()[40..42], [0xff, 0xff]);
            node.assert_dnat_to_pod(&query, POD);
        },
    );
    case("IPv4 options are preserved when a packet is rewritten").register(|| {
        let mut node = V4.round_robin_node(&[POD]);
        for words in [1, 5, 10] {
            // The options are all No Operation (RFC 791).
            node.assert_dnat_to_pod(
                &V4.tcp_to_vip(0, SYN).with_ipv4_options(&vec![1; words * 4]),
                POD,
            );
        }
    });
    case("NAT: both addresses are rewritten and the TTL decremented, in both directions").register(
        || {
            for family in FAMILIES {
                let (vip, remote, client) = (
                    family.vip,
                    family.remote_backend,
                    &family.client_addr(0)[..],
                );
                let mut node = family.round_robin_node(&[remote]);
                for (request, next, reply) in [
                    (
                        tcp(client, vip, SYN),
                        tcp(client, vip, ACK).with_payload(b"GET /"),
                        tcp(remote, client, SYN | ACK),
                    ),
                    (
                        udp(client, vip, b"query"),
                        udp(client, vip, b"another"),
                        udp(remote, client, b"answer"),
                    ),
                ] {
                    let source = node.assert_nat_forward(first_hook(), &request, remote);
                    let (source_ip, port) = source.rsplit_once(':').unwrap();
                    assert_eq!(source_ip, family.node_ip);
                    assert!((1_024..=65_535).contains(&port.parse().unwrap()), "{port}");
                    let again = node.assert_nat_forward(first_hook(), &next, remote);
                    assert_eq!(again, source, "a flow keeps its port");
                    node.assert_nat_reply(reply.with_dst(&source), vip, client);
                    let from_other_port = tcp(&remote.replace(":3000", ":3001"), &source, ACK);
                    node.assert_unchanged(first_hook(), &from_other_port, NotOurs);
                }
            }
        },
    );
    case("NAT: TC forwards what XDP cannot (VLAN, unresolved neighbour, no native XDP)").register(
        || {
            let slow = find_device("slow");
            let to_slow = (slow.mac, neighbour_mac(slow, 9));
            for (backend, tags, (src_mac, dst_mac)) in [
                (REMOTE, &[10][..], (NODE_MAC, REMOTE_MAC)),
                // The kernel resolves the neighbour and writes the MAC addresses after the redirect.
                ("192.168.56.103:3000", &[], (CLIENT_MAC, NODE_MAC)),
                ("10.6.0.9:80", &[], to_slow),
            ] {
                let mut node = V4.round_robin_node(&[backend]);
                let packet = V4.tcp_to_vip(0, SYN);
                let tagged = packet.clone().with_vlan_tags(tags);
                node.assert_passes_xdp(&tagged, LeftToTc);
                let output = node.assert_verdict(TcIngress, &tagged, ForwardNat);
                let (source, _) = src_and_dst(&output);
                let expected = packet.with_src(&source).with_dst(backend).with_ttl(63);
                assert_same_frame(&output, &expected.with_macs(src_mac, dst_mac));
                assert_eq!(
                    node.flow_and_reply_counts().0,
                    1,
                    "both hooks use the same flow entry"
                );
            }
        },
    );
    case("NAT: a packet is redirected to a backend behind another interface").register(|| {
        let (backend, east) = ("10.7.0.9:80", find_device("east"));
        let packet = V4.tcp_to_vip(0, SYN);
        let out = V4.round_robin_node(&[backend]).assert_verdict_and_action(
            first_hook(),
            &packet,
            ForwardNat,
            HookAction::Redirect,
        );
        let (source, _) = src_and_dst(&out);
        assert!(
            source.starts_with("10.7.0.1:"),
            "the source must be the egress interface's address"
        );
        let expected = packet.with_src(&source).with_dst(backend).with_ttl(63);
        let expected = expected.with_macs(east.mac, neighbour_mac(east, 9));
        assert_eq!(out, expected.to_bytes());
    });
    case("packets that arrive on an unattached interface are not load-balanced").register_for_xdp(
        || {
            let mut node = V4.round_robin_node(&[REMOTE]);
            node.ingress_ifindex = ifindex_of("pods");
            node.assert_unchanged(
                first_hook(),
                &tcp("10.244.1.9:5000", WEB_VIP, SYN),
                OtherHost,
            );
        },
    );
    case("pod egress packets that match no flow are not rewritten").register(|| {
        let mut node = TestNode::new(&[rr_service(&[WEB_VIP], &[POD])]);
        node.assert_dnat_to_pod(&tcp(CLIENT, WEB_VIP, SYN), POD);
        for packet in [
            tcp(POD, "192.168.56.1:40001", SYN | ACK),
            tcp("10.244.1.2:3001", CLIENT, ACK),
            tcp("10.244.1.3:3000", CLIENT, ACK),
            udp(POD, CLIENT, b"another protocol"),
        ] {
            node.assert_unchanged(TcEgress, &packet, NotOurs);
        }
    });
    case("SCTP: addresses are rewritten while ports and checksum stay unchanged").register(|| {
        for family in FAMILIES {
            let (vip, pod, client) = (
                family.sctp_frontend,
                family.local_pods[0],
                &family.client_addr(0)[..],
            );
            let mut node = TestNode::new(&[rr_service(&[&format!("{vip}/sctp")], &[pod])]);
            node.assert_dnat_to_pod(&sctp(client, vip, b"chunk"), pod);
            node.assert_reverse_nat(&sctp(pod, client, b"chunk"), vip);
        }
        let vip = V4.sctp_frontend;
        let mut node = TestNode::new(&[rr_service(&[&format!("{vip}/sctp")], &[REMOTE])]);
        let packet = sctp(CLIENT, vip, b"chunk");
        let out = packet
            .clone()
            .with_src("192.168.56.101:40000")
            .with_dst(REMOTE);
        node.assert_output(
            first_hook(),
            &packet,
            ForwardNat,
            &out.forwarded_to(REMOTE_MAC),
        );
        // SCTP ports cannot be translated, so a second client with the same source port is dropped.
        node.assert_unchanged(
            first_hook(),
            &packet.with_src("192.168.56.2:40000"),
            PortsExhausted,
        );
    });
}
