//! Tests the SYN flood defence: when it starts and ends, and which SYNs it lets through.

use crate::{nat_fast_path::establish_nat_flow, prelude::*};

/// The `--half-open-limit` of these tests.
const LIMIT: u16 = 4;

/// Sends a frame through `hook`, and returns whether the flood defence dropped it. The dry run is
/// left out, because the defence does not apply to it.
fn is_held_back(node: &mut TestNode, hook: Hook, packet: &Packet) -> bool {
    let drops = |node: &TestNode| {
        node.datapath
            .stats()
            .count_packets_with_verdict(SynFlood)
            .unwrap()
    };
    let before = drops(node);
    let output = (node.datapath)
        .links
        .test_run(hook, &packet.to_bytes(), node.ingress_ifindex);
    let action = HookAction::from_return_code(hook, output.unwrap().return_code);
    let is_counted = drops(node) == before + 1;
    assert_eq!(action == HookAction::Drop, is_counted);
    is_counted
}

/// Sends as many SYNs as the limit allows, from clients that never answer.
fn reach_limit(node: &mut TestNode, family: &FamilyAddrs) {
    for client in 100..100 + LIMIT {
        assert!(!is_held_back(
            node,
            first_hook(),
            &family.tcp_to_vip(client, SYN)
        ));
    }
}

pub(crate) fn register_tests() {
    case("SYN flood: beyond the limit, only a retransmitted SYN starts a flow").register(|| {
        let services = FAMILIES.map(|family| rr_service(&[family.vip], &[family.remote_backend]));
        let node = &mut TestNode::with_half_open_limit(&services, LIMIT.into());
        for family in FAMILIES {
            reach_limit(node, &family);
            let syn = |client| family.tcp_to_vip(client, SYN);
            let in_slow_path = syn(1).with_extension_headers().with_ipv4_options(&[1; 4]);
            for (hook, syn) in [
                (first_hook(), syn(0)),
                (first_hook(), in_slow_path),
                (TcIngress, syn(2)),
            ] {
                let other_connection = syn.clone().with_tcp_header(SYN, 1, 0);
                let (flows, _) = node.flow_and_reply_counts();
                assert!(is_held_back(node, hook, &other_connection));
                assert!(is_held_back(node, hook, &syn));
                assert_eq!(node.flow_and_reply_counts().0, flows);
                assert!(!is_held_back(node, hook, &syn));
                assert_eq!(node.flow_and_reply_counts().0, flows + 1);
            }
        }
        node.assert_verdict(TcIngress, &V4.tcp_to_vip(3, SYN), SynFlood);
    });
    case("SYN flood: other services, connections and dry runs are not affected").register(|| {
        let (other_vip, udp_vip) = ("192.168.56.12:80", format!("{WEB_VIP}/udp"));
        let services = [WEB_VIP, other_vip, &udp_vip].map(|vip| rr_service(&[vip], &[REMOTE]));
        let node = &mut TestNode::with_half_open_limit(&services, LIMIT.into());
        let source = establish_nat_flow(node, 0);
        reach_limit(node, &V4);
        let client = V4.client_addr(1);
        assert!(is_held_back(
            node,
            first_hook(),
            &tcp(&client, WEB_VIP, SYN)
        ));
        node.assert_nat_forward(first_hook(), &tcp(&client, other_vip, SYN), REMOTE);
        node.assert_nat_forward(first_hook(), &udp(&client, WEB_VIP, b"query"), REMOTE);
        let segment = V4.tcp_to_vip(0, ACK);
        assert_eq!(
            node.assert_nat_forward(first_hook(), &segment, REMOTE),
            source
        );
        assert_eq!(node.dry_run_backend(&V4.tcp_to_vip(2, SYN)), REMOTE);
    });
    case("SYN flood: completed handshakes do not count, and the defence ends by itself").register(
        || {
            let services = [rr_service(&[WEB_VIP], &[REMOTE, POD])];
            let node = &mut TestNode::with_half_open_limit(&services, LIMIT.into());
            for (clients, hook) in [
                (0..2 * LIMIT, first_hook()),
                (20..20 + 2 * LIMIT, TcIngress),
            ] {
                for (client, flags) in clients.flat_map(|n| [(n, SYN), (n, ACK), (n, ACK)]) {
                    assert!(!is_held_back(node, hook, &V4.tcp_to_vip(client, flags)));
                }
            }
            reach_limit(node, &V4);
            assert!(is_held_back(node, first_hook(), &V4.tcp_to_vip(50, SYN)));
            node.wait(TICK);
            assert!(!is_held_back(node, first_hook(), &V4.tcp_to_vip(51, SYN)));
        },
    );
    case("SYN flood: there is no defence with the limit 0, or for flows without entries").register(
        || {
            let stateless = maglev_service(&[WEB_VIP], &[REMOTE]);
            for (service, limit) in [(rr_service(&[WEB_VIP], &[REMOTE]), 0), (stateless, LIMIT)] {
                let mut node = TestNode::with_half_open_limit(&[service], limit.into());
                node.end_drain_window();
                for client in 0..5 * LIMIT {
                    assert!(!is_held_back(
                        &mut node,
                        first_hook(),
                        &V4.tcp_to_vip(client, SYN)
                    ));
                }
            }
        },
    );
}
