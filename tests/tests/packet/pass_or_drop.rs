//! Tests packets that are passed to the network stack or dropped, without being modified.

use crate::{common::node::find_device, prelude::*};

pub(crate) fn register_tests() {
    case("a packet that matches no service passes to the stack, or is dropped at a VIP").register(
        || {
            let mut web = rr_service(&[WEB_VIP], &[POD]);
            web.cluster_ip_frontends = ["10.96.0.1:80", "[fd00:96::1]:80"]
                .map(parse_frontend)
                .into();
            let syn_to = |dst| tcp(CLIENT, dst, SYN);
            let syn_to_mac = |mac| syn_to(WEB_VIP).with_macs(CLIENT_MAC, mac);
            let mut gre = syn_to(WEB_VIP).to_bytes();
            gre[23] = 47;
            let mut node = TestNode::new(&[web]);
            let frames: &[(&str, &dyn ToFrameBytes, Verdict)] = &[
                ("the host", &syn_to("192.168.56.101:22"), NotOurs),
                ("a pod", &udp(CLIENT, "10.244.1.2:53", b"x"), NotOurs),
                // Cluster IPs are translated only at the socket level.
                ("a cluster IP", &syn_to("10.96.0.1:80"), NotOurs),
                (
                    "another port of a cluster IP",
                    &syn_to("10.96.0.1:81"),
                    NotOurs,
                ),
                (
                    "IPv6",
                    &V6.tcp_to_vip(0, SYN).with_dst("[fd00:96::1]:80"),
                    NotOurs,
                ),
                (
                    "a ping to a cluster IP",
                    &echo_request(CLIENT, "10.96.0.1"),
                    NotOurs,
                ),
                (
                    "another host's MAC",
                    &syn_to_mac([2, 0, 0, 0, 0, 0x77]),
                    OtherHost,
                ),
                ("the broadcast MAC", &syn_to_mac([0xff; 6]), OtherHost),
                (
                    "too many tags",
                    &syn_to(WEB_VIP).with_vlan_tags(&[1, 2, 3]),
                    Unparsed,
                ),
                ("another port", &syn_to("192.168.56.11:81"), VipPort),
                ("UDP", &udp(CLIENT, WEB_VIP, b"x"), VipPort),
                ("GRE", &gre, VipProtocol),
            ];
            for (description, frame, verdict) in frames {
                node.assert_ingress_unchanged(description, *frame, *verdict);
            }
        },
    );
    case("a DHCP reply to a VIP passes XDP for the agent, and is dropped at TC").register(|| {
        let mut node = TestNode::new(&[rr_service(&[WEB_VIP], &[POD])]);
        let reply = udp("192.168.56.1:67", "192.168.56.11:68", b"x");
        node.assert_passes_xdp(&reply, LeftToTc);
        node.assert_unchanged(TcIngress, &reply, VipPort);
        node.assert_unchanged(
            first_hook(),
            &udp(CLIENT, "192.168.56.11:68", b"x"),
            VipPort,
        );
    });
    case("when the VIP is a host IP, only the service's port is load-balanced").register(|| {
        let host = "192.168.56.101:80";
        let mut node = TestNode::new(&[rr_service(&[host], &[POD])]);
        node.assert_unchanged(
            first_hook(),
            &tcp(CLIENT, "192.168.56.101:22", SYN),
            HostPort,
        );
        node.assert_unchanged(first_hook(), &udp(CLIENT, host, b"x"), HostPort);
        node.assert_unchanged(first_hook(), &echo_request(CLIENT, host), HostPort);
        node.assert_dnat_to_pod(&tcp(CLIENT, host, SYN), POD);
    });
    case("truncated frames and invalid IP headers pass to the stack unchanged").register(|| {
        // BPF_PROG_TEST_RUN rejects frames that are shorter than an Ethernet header.
        for (family, ip_header_end, tcp_header_end) in [(V4, 34, 54), (V6, 54, 74)] {
            let (mut node, frame) = (
                family.round_robin_node(&family.local_pods),
                family.tcp_to_vip(0, SYN).to_bytes(),
            );
            for len in 14..tcp_header_end {
                let verdict = if len < ip_header_end {
                    Truncated
                } else {
                    BadLength
                };
                node.assert_unchanged(first_hook(), &frame[..len].to_vec(), verdict);
            }
        }
        let mut node = V4.round_robin_node(&[POD]);
        for (description, offset, value, verdict) in [
            ("version 6 in an IPv4 header", 14, 0x65, BadHeader),
            ("a header of 16 bytes", 14, 0x44, BadHeader),
            ("options beyond the end", 14, 0x4f, BadLength),
            ("a total length below the header's", 17, 19, BadLength),
            ("a total length beyond the frame", 17, 41, BadLength),
        ] {
            node.assert_ingress_unchanged(
                description,
                &with_byte_replaced(&V4.tcp_to_vip(0, SYN), offset, value),
                verdict,
            );
        }
    });
    case("invalid TCP or UDP lengths are dropped at a VIP and passed at a host IP").register(
        || {
            let segment = V4.tcp_to_vip(0, SYN).with_payload(b"four");
            let datagram = udp(CLIENT, WEB_VIP, b"four");
            let mut node = V4.round_robin_node(&[POD]);
            for (description, packet, offset, value, verdict) in [
                ("a TCP header of 16 bytes", &segment, 46, 0x40, BadTcp),
                ("a TCP header beyond the end", &segment, 46, 0x70, BadTcp),
                ("an end within the TCP header", &segment, 17, 39, Short),
                ("a UDP length below its header's", &datagram, 39, 7, BadUdp),
                ("a UDP length beyond the end", &datagram, 39, 13, BadUdp),
                ("an end within the UDP header", &datagram, 17, 27, Short),
            ] {
                node.assert_ingress_unchanged(
                    description,
                    &with_byte_replaced(packet, offset, value),
                    verdict,
                );
                let host = packet.clone().with_dst("192.168.56.101:80");
                node.assert_ingress_unchanged(
                    "for the host",
                    &with_byte_replaced(&host, offset, value),
                    NotOurs,
                );
            }
        },
    );
    case("a packet with an expiring TTL passes to the stack and does not advance round robin")
        .register(|| {
            let mut node = V4.round_robin_node(&[POD, REMOTE]);
            for ttl in [0, 1] {
                node.assert_unchanged(
                    first_hook(),
                    &V4.tcp_to_vip(0, SYN).with_ttl(ttl),
                    TtlExpired,
                );
            }
            node.assert_dnat_to_pod(&V4.tcp_to_vip(0, SYN).with_ttl(2), POD);
        });
    case("a packet to an unreachable backend is dropped with a verdict for the cause").register(
        || {
            for (backend, ingress, verdict) in [
                ("203.0.113.9:80", "uplink", NoRoute),
                // Naru is not attached to the interface that leads to this backend.
                ("10.9.0.9:80", "uplink", NoDevice),
                (REMOTE, "still", ForwardingOff),
            ] {
                let mut node = V4.round_robin_node(&[backend]);
                node.ingress_ifindex = ifindex_of(ingress);
                let mac = find_device(ingress).mac;
                node.assert_unchanged(
                    first_hook(),
                    &V4.tcp_to_vip(0, SYN).with_macs(CLIENT_MAC, mac),
                    verdict,
                );
            }
        },
    );
}

/// Returns the packet's frame with the byte at `offset` set to `value`.
fn with_byte_replaced(packet: &Packet, offset: usize, value: u8) -> Vec<u8> {
    let mut frame = packet.to_bytes();
    frame[offset] = value;
    frame
}
