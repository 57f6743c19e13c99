//! Tests SNAT port allocation, and the eviction of flows when no port is free.

use std::{collections::BTreeSet, time::Duration};

use lb_model::Snat;

use crate::{nat_fast_path::establish_nat_flow, prelude::*};

/// Returns a node with one NAT service and a SNAT range of only four ports.
fn node_with_four_snat_ports(frontend: &str) -> TestNode {
    let source = Snat::on_host_address([192, 168, 56, 101].into(), 61_001..=61_004);
    TestNode::with_snat(&[rr_service(&[frontend], &[REMOTE])], source)
}

/// Sends a segment from client `n` to the NAT backend. Returns the SNAT source that the backend
/// sees.
#[track_caller]
fn send_client_segment(node: &mut TestNode, n: u16, flags: u8) -> String {
    node.assert_nat_forward(first_hook(), &V4.tcp_to_vip(n, flags), REMOTE)
}

/// Sends a UDP query from client `n` and the backend's reply. Returns the SNAT source that the
/// backend sees.
#[track_caller]
fn exchange_udp_query(node: &mut TestNode, n: u16) -> String {
    let client = &V4.client_addr(n);
    let source = node.assert_nat_forward(first_hook(), &udp(client, WEB_VIP, b"query"), REMOTE);
    node.assert_nat_reply(udp(REMOTE, &source, b"answer"), WEB_VIP, client);
    source
}

pub(crate) fn register_tests() {
    case("SNAT: the default port range supports 50,000 flows to one backend").register_expensive(
        || {
            const FLOW_COUNT: u16 = 50_000;
            for (protocol, frontend) in [("tcp", WEB_VIP), ("udp", &format!("{WEB_VIP}/udp"))] {
                let mut node =
                    TestNode::with_max_flows(&[rr_service(&[frontend], &[REMOTE])], 1 << 16);
                let mut used = BTreeSet::new();
                for n in 0..FLOW_COUNT {
                    let client = format!("192.168.56.{}:{}", 60 + n / 10_000, 1024 + n % 10_000);
                    let (first, reply, next) = match protocol {
                        "tcp" => (
                            tcp(&client, WEB_VIP, SYN),
                            tcp(REMOTE, WEB_VIP, SYN | ACK),
                            tcp(&client, WEB_VIP, ACK),
                        ),
                        _ => (
                            udp(&client, WEB_VIP, b"?"),
                            udp(REMOTE, WEB_VIP, b"!"),
                            udp(&client, WEB_VIP, b"?"),
                        ),
                    };
                    let (source, _) = src_and_dst(&node.send_unchecked(&first));
                    node.send_unchecked(&reply.with_dst(&source));
                    node.send_unchecked(&next);
                    assert!(source.starts_with("192.168.56.101:"), "{source}");
                    assert!(parse_addr(&source).port() >= 1024, "privileged: {source}");
                    assert!(
                        used.insert(source),
                        "flow {n}: its port is already allocated"
                    );
                }
                assert_eq!(
                    node.verdict_counts()[&(first_hook(), ForwardNat)],
                    2 * u64::from(FLOW_COUNT)
                );
                assert_eq!(
                    node.flow_and_reply_counts(),
                    (FLOW_COUNT.into(), FLOW_COUNT.into()),
                    "some flows were evicted"
                );
            }
        },
    );
    case("SNAT: a dedicated SNAT address is used as the source").register(|| {
        let source = Snat::on_dedicated_address([192, 168, 56, 50].into());
        let mut node = TestNode::with_snat(&[rr_service(&[WEB_VIP], &[REMOTE])], source);
        assert!(establish_nat_flow(&mut node, 0).starts_with("192.168.56.50:"));
    });
    case("SNAT: when ports run out, new flows are dropped until a flow closes").register(|| {
        let mut node = node_with_four_snat_ports(WEB_VIP);
        let sources: Vec<_> = (0..4).map(|n| establish_nat_flow(&mut node, n)).collect();
        let distinct: BTreeSet<_> = sources.iter().collect();
        assert_eq!(distinct.len(), 4, "a port was allocated twice: {sources:?}");
        node.assert_unchanged(first_hook(), &V4.tcp_to_vip(4, SYN), PortsExhausted);
        // The port of a flow closed by FIN is reused only if no other port is free, because the
        // backend may be in TIME_WAIT. The port of a reset flow is free at once.
        node.assert_nat_reply(
            tcp(REMOTE, &sources[1], FIN | ACK),
            WEB_VIP,
            &V4.client_addr(1),
        );
        send_client_segment(&mut node, 1, FIN | ACK);
        node.assert_nat_reply(tcp(REMOTE, &sources[2], RST), WEB_VIP, &V4.client_addr(2));
        assert_eq!(establish_nat_flow(&mut node, 4), sources[2]);
        assert_eq!(establish_nat_flow(&mut node, 5), sources[1]);
        node.assert_unchanged(first_hook(), &V4.tcp_to_vip(6, SYN), PortsExhausted);
    });
    case("SNAT: the last free port of a small range is found, whatever the range's size").register(
        || {
            for size in [6, 20, 21, 32, 63, 90] {
                let ports = 61_001..=61_000 + size;
                let source = Snat::on_host_address([192, 168, 56, 101].into(), ports);
                let mut node = TestNode::with_snat(&[rr_service(&[WEB_VIP], &[REMOTE])], source);
                let sources = Vec::from_iter((0..size).map(|n| establish_nat_flow(&mut node, n)));
                // Each new client searches in an order of its own.
                for (n, source) in (0..size).zip(&sources).rev() {
                    node.assert_nat_reply(tcp(REMOTE, source, RST), WEB_VIP, &V4.client_addr(n));
                    assert_eq!(&establish_nat_flow(&mut node, size + n), source, "{size}");
                }
            }
        },
    );
    case("SNAT: if closed connections hold all ports, they are reused oldest first").register(
        || {
            const PORTS: u16 = 32;
            let source = Snat::on_host_address([192, 168, 56, 101].into(), 61_001..=61_000 + PORTS);
            let mut node = TestNode::with_snat(&[rr_service(&[WEB_VIP], &[REMOTE])], source);
            let open_and_close = |n| {
                let source = establish_nat_flow(&mut node, n);
                node.assert_nat_reply(tcp(REMOTE, &source, FIN | ACK), WEB_VIP, &V4.client_addr(n));
                send_client_segment(&mut node, n, FIN | ACK);
                source
            };
            let sources: Vec<_> = (0..2 * PORTS).map(open_and_close).collect();
            let (first_use, second_use) = sources.split_at(PORTS.into());
            assert_eq!(BTreeSet::from_iter(first_use).len(), usize::from(PORTS));
            assert_eq!(first_use, second_use);
        },
    );
    case("SNAT: a SYN flood evicts half-open flows but not established ones").register(|| {
        let mut node = node_with_four_snat_ports(WEB_VIP);
        let established = establish_nat_flow(&mut node, 0);
        for n in 1..40 {
            assert_ne!(
                send_client_segment(&mut node, n, SYN),
                established,
                "flow {n}"
            );
        }
        assert_eq!(send_client_segment(&mut node, 0, ACK), established);
        // An evicted flow must be removed, or its client could inject packets into the port's new
        // connection.
        node.assert_verdict(first_hook(), &V4.tcp_to_vip(1, ACK), RefusedReset);
        establish_nat_flow(&mut node, 1);
    });
    case("SNAT: idle half-open flows are evicted before new ones").register(|| {
        let mut node = node_with_four_snat_ports(WEB_VIP);
        for round in 0..3 {
            // Each round must take all four ports from the previous round, and none from its own
            // flows.
            let clients = 4 * round..4 * (round + 1);
            let taken = clients.map(|n| send_client_segment(&mut node, n, SYN));
            assert_eq!(taken.collect::<BTreeSet<_>>().len(), 4, "round {round}");
            // Wait for more than two clock ticks.
            node.wait(Duration::from_secs(4));
        }
    });
    case("SNAT: a UDP flow with one exchange is evicted, an ongoing one is not").register(|| {
        let mut node = node_with_four_snat_ports(&format!("{WEB_VIP}/udp"));
        let ongoing = exchange_udp_query(&mut node, 0);
        assert_eq!(exchange_udp_query(&mut node, 0), ongoing);
        for n in 1..40 {
            assert_ne!(exchange_udp_query(&mut node, n), ongoing, "flow {n}");
        }
        assert_eq!(exchange_udp_query(&mut node, 0), ongoing);
    });
}
