//! Tests stateless reverse NAT: replies of local backends get the frontend as their source without
//! a flow entry.

use lb_common::Algorithm;
use lb_model::Service;

use crate::prelude::*;

/// Returns a Maglev service with two frontends. Stateless reverse NAT maps replies to the first.
fn service_with_two_frontends(family: &FamilyAddrs, pods: &[&str]) -> [Service; 1] {
    [maglev_service(&[family.vip, family.second_frontend], pods)]
}

/// Asserts that replies from `pods[n]` to client `n` get the VIP as their source, for every `n`.
#[track_caller]
fn assert_all_replies_from_vip(node: &mut TestNode, family: &FamilyAddrs, pods: &[String]) {
    for (n, pod) in (0..).zip(pods) {
        assert_replies_from_frontend(node, pod, &family.client_addr(n), family.vip);
    }
}

pub(crate) fn register_tests() {
    case("stateless reverse NAT: replies get the VIP without any flow entry").register(|| {
        for family in FAMILIES {
            let mut node =
                TestNode::new(&family.maglev_services(&family.local_pods)).after_drain_window();
            let backends = send_on_all_flows(&mut node, &family, SYN);
            assert_all_replies_from_vip(&mut node, &family, &backends);
            assert_eq!(send_on_all_flows(&mut node, &family, ACK), backends);
            assert_eq!(node.flow_and_reply_counts(), (0, 0));
            let stats = node.datapath.service_stats(0).unwrap();
            let counters = [
                stats.flows_started,
                stats.packets_from_clients,
                stats.packets_to_clients,
            ];
            assert_eq!(
                counters,
                [1, 2, 3].map(|per_flow| per_flow * u64::from(FLOW_COUNT))
            );
        }
    });
    case("stateless reverse NAT: checksums stay valid when VIP and pod IP have equal sums")
        .register(|| {
            // The VIP and the pod IP have equal checksum sums: 0xf8b3 (IPv4), 0xfd11 (IPv6).
            for (family, pod) in [(V4, "10.244.237.191:3000"), (V6, "[fd00:1::10]:3000")] {
                let (client, vip) = (&family.client_addr(0), family.vip);
                let services = [vip, &format!("{vip}/udp")].map(|vip| {
                    let mut service = maglev_service(&[vip], &[pod]);
                    for endpoint in service.endpoints.values_mut() {
                        endpoint.node = Some("nuc01".to_owned());
                    }
                    service
                });
                let mut node = TestNode::new(&services).after_drain_window();
                node.assert_dnat_to_pod(&family.tcp_to_vip(0, SYN), pod);
                assert_replies_from_frontend(&mut node, pod, client, vip);
                node.assert_dnat_to_pod(&udp(client, vip, b"query"), pod);
                node.assert_reverse_nat(&udp(pod, client, b"answer"), vip);
            }
        });
    case("stateless reverse NAT: a new pod's flows have entries only during the drain window")
        .register(|| {
            let mut node = TestNode::new(&V4.maglev_services(&V4.local_pods));
            let backends = send_on_all_flows(&mut node, &V4, SYN);
            let flows = usize::from(FLOW_COUNT);
            assert_eq!(node.flow_and_reply_counts(), (flows, flows));
            node.end_drain_window();
            let swept = node.sweep_flows();
            assert_eq!(
                (
                    swept.expired_flows,
                    swept.unneeded_flow_entries_removed,
                    swept.orphaned_reply_entries_removed
                ),
                (0, flows, 0)
            );
            assert_eq!(send_on_all_flows(&mut node, &V4, ACK), backends);
            assert_all_replies_from_vip(&mut node, &V4, &backends);
            assert_eq!(node.flow_and_reply_counts(), (0, 0));
        });
    case("stateless reverse NAT: flows to a second frontend get entries and replies from it")
        .register(|| {
            for family in FAMILIES {
                let mut node =
                    TestNode::new(&service_with_two_frontends(&family, &family.local_pods))
                        .after_drain_window();
                let backends = send_on_all_flows(&mut node, &family, SYN);
                assert_eq!(node.flow_and_reply_counts(), (0, 0));
                for n in 0..FLOW_COUNT {
                    assert_port_translated_flow(
                        &mut node,
                        &family.tcp_to_vip(n, SYN).with_dst(family.second_frontend),
                    );
                }
                assert_all_replies_from_vip(&mut node, &family, &backends);
                let flows = usize::from(FLOW_COUNT);
                assert_eq!(node.flow_and_reply_counts(), (flows, flows));
                node.end_drain_window();
                assert_eq!(
                    node.sweep_flows().unneeded_flow_entries_removed,
                    0,
                    "replies still need these flow entries"
                );
            }
        });
    case("stateless reverse NAT: a pod shared by services is stateless for only one of them")
        .register(|| {
            let ([a, b, c], third) = (V4.local_pods, V4.third_frontend);
            let round_robin = Service {
                algorithm: Algorithm::RoundRobin,
                ..maglev_service(&[third], &[a])
            };
            let services = [
                maglev_service(&[WEB_VIP], &[a, b]),
                maglev_service(&[V4.second_frontend], &[b, c]),
                round_robin,
            ];
            let mut node = TestNode::new(&services).after_drain_window();
            for n in 0..FLOW_COUNT {
                let pod = node.send_and_get_backend(&V4.tcp_to_vip(n, SYN));
                assert_replies_from_frontend(&mut node, &pod, &V4.client_addr(n), WEB_VIP);
                // One pod maps to the other service's frontend, so all flows here need entries.
                assert_port_translated_flow(
                    &mut node,
                    &V4.tcp_to_vip(n, SYN).with_dst(V4.second_frontend),
                );
                let entries = usize::from(n) + 1;
                assert_eq!(node.flow_and_reply_counts(), (entries, entries));
            }
            assert_port_translated_flow(&mut node, &V4.tcp_to_vip(0, SYN).with_dst(third));
        });
    case("stateless reverse NAT: client ACKs alone mark a flow entry as established").register(
        || {
            let [a, b, _] = V4.local_pods;
            let mut node = TestNode::new(&V4.maglev_services(&[a])).after_drain_window();
            node.assert_backend(&V4.tcp_to_vip(0, SYN), a);
            node.set_services(&V4.maglev_services(&[&format!("{a}!"), b]));
            for _ in 0..2 {
                node.assert_backend(&V4.tcp_to_vip(0, ACK), a);
                // A flow that is considered half-open would expire after a minute.
                assert_eq!(node.flow_state(CLIENT), "established");
                assert_replies_from_frontend(&mut node, a, CLIENT, WEB_VIP);
            }
            assert_eq!(node.flow_and_reply_counts(), (1, 0));
            // For a connection opened during the drain window, the entry shows whether the client
            // completes the handshake.
            node.send_and_get_backend(&V4.tcp_to_vip(1, SYN));
            node.end_drain_window();
            assert_eq!(node.flow_state(&V4.client_addr(1)), "syn-sent");
            node.send_and_get_backend(&V4.tcp_to_vip(1, ACK));
            assert_eq!(node.flow_state(&V4.client_addr(1)), "established");
        },
    );
    case("stateless reverse NAT: moves to the second frontend when the first is removed").register(
        || {
            let both = service_with_two_frontends(&V4, &V4.local_pods);
            let mut node = TestNode::new(&both).after_drain_window();
            node.send_and_get_backend(&V4.tcp_to_vip(0, SYN));
            assert_port_translated_flow(
                &mut node,
                &V4.tcp_to_vip(1, SYN).with_dst(V4.second_frontend),
            );
            node.set_services(&[maglev_service(&[V4.second_frontend], &V4.local_pods)]);
            assert_port_translated_flow(
                &mut node,
                &V4.tcp_to_vip(1, ACK).with_dst(V4.second_frontend),
            );
            assert_eq!(
                (
                    node.sweep_flows().unneeded_flow_entries_removed,
                    node.flow_and_reply_counts()
                ),
                (0, (1, 1))
            );
            let segment = |flags| V4.tcp_to_vip(3, flags).with_dst(V4.second_frontend);
            let (pod, client) = (
                &node.send_and_get_backend(&segment(SYN)),
                &V4.client_addr(3),
            );
            assert_replies_from_frontend(&mut node, pod, client, V4.second_frontend);
            // Restoring the first frontend must not change the mapping that flows depend on.
            node.set_services(&both);
            assert_replies_from_frontend(&mut node, pod, client, V4.second_frontend);
            node.assert_backend(&segment(ACK), pod);
            assert_port_translated_flow(&mut node, &V4.tcp_to_vip(2, SYN));
            assert_eq!(node.flow_and_reply_counts(), (2, 2));
        },
    );
    case("stateless reverse NAT: a pod removed from a service keeps its connections").register(
        || {
            for new_node in [TestNode::new, TestNode::with_gone_flows_leave] {
                let [a, b, _] = V4.local_pods;
                let services = |pod| {
                    [
                        maglev_service(&[WEB_VIP], &[pod]),
                        maglev_service(&[V4.second_frontend], &[a]),
                    ]
                };
                let mut node = new_node(&services(a)).after_drain_window();
                node.assert_backend(&V4.tcp_to_vip(0, SYN), a);
                assert_replies_from_frontend(&mut node, a, CLIENT, WEB_VIP);
                node.set_services(&services(b));
                for _ in 0..2 {
                    node.assert_backend(&V4.tcp_to_vip(0, ACK), a);
                    assert_replies_from_frontend(&mut node, a, CLIENT, WEB_VIP);
                    node.end_drain_window();
                }
                assert_port_translated_flow(
                    &mut node,
                    &V4.tcp_to_vip(1, SYN).with_dst(V4.second_frontend),
                );
            }
        },
    );
    case("stateless reverse NAT: is not used for UDP, whose local flows all get entries").register(
        || {
            let mut node = TestNode::new(&[maglev_service(&[&format!("{WEB_VIP}/udp")], &[POD])])
                .after_drain_window();
            let reply = udp(POD, CLIENT, b"answer");
            node.assert_unchanged(TcEgress, &reply, NotOurs);
            node.assert_dnat_to_pod(&udp(CLIENT, WEB_VIP, b"query"), POD);
            node.assert_reverse_nat(&reply, WEB_VIP);
            assert_eq!(node.flow_and_reply_counts(), (1, 1));
            // TCP packets from a pod that is only a UDP backend are not translated either.
            node.assert_unchanged(TcEgress, &tcp(POD, CLIENT, ACK), NotOurs);
        },
    );
}
