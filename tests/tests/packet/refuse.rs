//! Tests the responses that the load balancer generates itself: TCP RST and ICMP port unreachable
//! when there is no backend, and echo replies.

use lb_model::{Service, TrafficPolicy};

use crate::prelude::*;

/// Returns the expected RST for a client's segment, with the given flags and sequence numbers.
fn expected_reset(packet: &Packet, flags: u8, seq: u32, ack: u32) -> Packet {
    let (vip, client) = (packet.dst.to_string(), packet.src.to_string());
    let mut reset = tcp(&vip, &client, 0).with_tcp_header(flags, seq, ack);
    reset.headers.vlan_tags = packet.headers.vlan_tags.clone();
    reset.with_macs(NODE_MAC, CLIENT_MAC)
}

pub(crate) fn register_tests() {
    case("TCP to a service without backends is refused with an RST (RFC 9293)").register(|| {
        for family in FAMILIES {
            let mut node = family.round_robin_node(&[]);
            for (flags, payload, sequence_len) in [
                (SYN, &b""[..], 1),
                (SYN, b"fast open", 10),
                (SYN | FIN, b"", 2),
                (0, b"null", 4),
                (FIN | PSH, b"xmas", 5),
            ] {
                let packet = family.tcp_to_vip(0, flags).with_payload(payload);
                let reset =
                    |packet: &Packet| expected_reset(packet, RST | ACK, 0, SEQ + sequence_len);
                for hook in [first_hook(), TcIngress] {
                    node.assert_output(hook, &packet, RefusedReset, &reset(&packet));
                }
                // The RST keeps the VLAN tags, but not IP options or extension headers.
                for packet in [
                    packet
                        .clone()
                        .with_ipv4_options(&[1; 40])
                        .with_extension_headers(),
                    packet.clone().with_vlan_tags(&[10]),
                    packet.with_vlan_tags(&[10, 20]),
                ] {
                    node.assert_output(first_hook(), &packet, RefusedReset, &reset(&packet));
                }
            }
            for flags in [ACK, ACK | PSH, ACK | FIN, SYN | ACK] {
                let packet = family.tcp_to_vip(0, flags).with_payload(b"data");
                let reset = expected_reset(&packet, RST, ACK_NUMBER, 0);
                node.assert_output(first_hook(), &packet, RefusedReset, &reset);
            }
        }
    });
    case("UDP to a service without backends gets ICMP port unreachable with a quote").register(
        || {
            for (family, hook) in FAMILIES
                .iter()
                .flat_map(|family| [(family, first_hook()), (family, TcIngress)])
            {
                let mut node = family.round_robin_node(&[]);
                for length in [0, 1, 9, 1400] {
                    let query = udp(&family.client_addr(0), family.vip, &vec![7; length]);
                    let queries = [
                        query.clone(),
                        query
                            .clone()
                            .with_ipv4_options(&[1; 4])
                            .with_extension_headers(),
                        query.clone().with_ipv4_options(&[1; 40]),
                        query.clone().with_vlan_tags(&[10]),
                        query.with_vlan_tags(&[10, 20]),
                    ];
                    for query in queries {
                        let response = query.icmp_error_response(IcmpError::PortUnreachable);
                        node.assert_output(hook, &query, RefusedUnreachable, &response);
                    }
                }
            }
        },
    );
    case("the checksum of an ICMP error covers a quote of any length").register(|| {
        for (family, longest) in FAMILIES.iter().zip([520, 1184]) {
            let mut node = family.round_robin_node(&[]);
            for length in (0..=64).chain(longest - 40..=longest + 1) {
                let query = udp(&family.client_addr(0), family.vip, &vec![0xfe; length]);
                let response = query.icmp_error_response(IcmpError::PortUnreachable);
                node.assert_output(first_hook(), &query, RefusedUnreachable, &response);
            }
        }
    });
    case("traffic policy Local: new flows are dropped, not refused, if only remote pods exist")
        .register(|| {
            for family in FAMILIES {
                let udp_vip = format!("{}/udp", family.vip);
                let services = |backends: &[&str]| {
                    [family.vip, &udp_vip].map(|vip| Service {
                        external_policy: TrafficPolicy::Local,
                        ..rr_service(&[vip], backends)
                    })
                };
                let query = udp(&family.client_addr(0), family.vip, b"query");
                let mut node = TestNode::new(&services(&[family.remote_backend]));
                node.assert_unchanged(first_hook(), &family.tcp_to_vip(0, SYN), NotHere);
                node.assert_unchanged(first_hook(), &query, NotHere);
                // An existing connection has lost its backend, so its client gets an RST.
                node.assert_verdict(first_hook(), &family.tcp_to_vip(0, ACK), RefusedReset);
                node.set_services(&services(&[]));
                node.assert_verdict(first_hook(), &family.tcp_to_vip(0, SYN), RefusedReset);
                node.assert_verdict(first_hook(), &query, RefusedUnreachable);
            }
        });
    case("no refusal is sent for an RST or to a source that is not a single host").register(|| {
        let v4 = [
            "224.0.0.5",
            "239.1.2.3",
            "255.255.255.255",
            "0.0.0.0",
            "127.0.0.1",
        ];
        for (family, invalid_sources) in [(V4, &v4[..]), (V6, &["ff02::1", "::", "::1"])] {
            let mut node = family.round_robin_node(&[]);
            for flags in [RST, RST | ACK] {
                node.assert_unchanged(
                    first_hook(),
                    &family.tcp_to_vip(0, flags),
                    RefusalSuppressed,
                );
            }
            for source in invalid_sources {
                node.assert_unchanged(
                    first_hook(),
                    &tcp(source, family.vip, SYN),
                    RefusalSuppressed,
                );
                node.assert_unchanged(
                    first_hook(),
                    &udp(source, family.vip, b"x"),
                    RefusalSuppressed,
                );
            }
        }
    });
    case("refusals are rate-limited per CPU").register(|| {
        let mut node = V4.round_robin_node(&[]);
        let packet = V4.tcp_to_vip(0, SYN).to_bytes();
        let is_refusal_sent = |node: &mut TestNode| node.send_unchecked(&packet) != packet;
        assert!(is_refusal_sent(&mut node));
        let remaining = 10;
        node.datapath.set_remaining_refusals(remaining);
        let attempts = remaining * aya::util::nr_cpus().unwrap().get() + 1;
        let sent = (0..attempts).filter(|_| is_refusal_sent(&mut node)).count() as u32;
        assert!((remaining..attempts).contains(&sent), "{sent} were sent");
        let (limited, refused) = (attempts - sent, 1 + sent);
        let verdicts = node.verdict_counts();
        assert_eq!(
            verdicts[&(first_hook(), RefusalLimited)],
            u64::from(limited)
        );
        assert_eq!(verdicts[&(first_hook(), RefusedReset)], u64::from(refused));
        crate::COVERED_VERDICTS
            .lock()
            .unwrap()
            .insert(RefusalLimited);
    });
    case("an ACK without a flow entry to a round-robin service gets an RST").register(|| {
        let stray = V4.tcp_to_vip(0, ACK);
        let reset = expected_reset(&stray, RST, ACK_NUMBER, 0);
        V4.round_robin_node(&[POD])
            .assert_output(first_hook(), &stray, RefusedReset, &reset);
    });
    case("a ping to a VIP is answered if the VIP has backends, and dropped otherwise").register(
        || {
            for (family, invalid_source) in [(V4, "224.0.0.5"), (V6, "ff02::1")] {
                let (client, vip) = (&family.client_addr(0)[..], family.vip);
                let mut node = family.round_robin_node(&family.local_pods);
                for tags in [&[][..], &[10], &[10, 20]] {
                    let ping = echo_request(client, vip).with_vlan_tags(tags);
                    let pong = ping.echo_reply();
                    node.assert_output(first_hook(), &ping, EchoReply, &pong);
                    node.assert_output(TcIngress, &ping, EchoReply, &pong);
                }
                node.assert_unchanged(
                    first_hook(),
                    &echo_request(invalid_source, vip),
                    RefusalSuppressed,
                );
                node.set_services(&[rr_service(&[vip], &[])]);
                node.assert_unchanged(first_hook(), &echo_request(client, vip), VipEcho);
            }
        },
    );
}
