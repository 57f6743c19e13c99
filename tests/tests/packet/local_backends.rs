//! Tests Maglev flows to local backends: their entries, and collisions between frontends.

use crate::prelude::*;

pub(crate) fn register_tests() {
    case("local backends: every Maglev flow has an entry, and its replies come from the VIP")
        .register(|| {
            for family in FAMILIES {
                let mut node =
                    TestNode::new(&family.maglev_services(&family.local_pods)).after_drain_window();
                let backends = send_on_all_flows(&mut node, &family, SYN);
                for (n, pod) in (0..).zip(&backends) {
                    assert_replies_from_frontend(
                        &mut node,
                        pod,
                        &family.client_addr(n),
                        family.vip,
                    );
                }
                assert_eq!(send_on_all_flows(&mut node, &family, ACK), backends);
                assert_eq!(node.sweep_flows().unneeded_flow_entries_removed, 0);
                let flows = usize::from(FLOW_COUNT);
                assert_eq!(node.flow_and_reply_counts(), (flows, flows));
                let stats = node.datapath.stats().service_stats(0).unwrap();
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
    case("local backends: checksums stay valid when VIP and pod IP have equal sums").register(
        || {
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
                let mut node = TestNode::new(&services);
                node.assert_dnat_to_pod(&family.tcp_to_vip(0, SYN), pod);
                assert_replies_from_frontend(&mut node, pod, client, vip);
                node.assert_dnat_to_pod(&udp(client, vip, b"query"), pod);
                node.assert_reverse_nat(&udp(pod, client, b"answer"), vip);
            }
        },
    );
    case("local backends: a flow through a second frontend changes its port only on a collision")
        .register(|| {
            for family in FAMILIES {
                let (pod, second) = (family.local_pods[0], family.second_frontend);
                let mut node = TestNode::new(&[maglev_service(&[family.vip, second], &[pod])])
                    .after_drain_window();
                node.assert_dnat_to_pod(&family.tcp_to_vip(0, SYN), pod);
                node.assert_dnat_to_pod(&family.tcp_to_vip(1, SYN).with_dst(second), pod);
                assert_port_translated_flow(&mut node, &family.tcp_to_vip(0, SYN).with_dst(second));
                assert_replies_from_frontend(&mut node, pod, &family.client_addr(0), family.vip);
                assert_replies_from_frontend(&mut node, pod, &family.client_addr(1), second);
            }
        });
    case("local backends: a pod removed from a service keeps its connections").register(|| {
        for new_node in [TestNode::new, TestNode::with_gone_flows_leave] {
            let [a, b, _] = V4.local_pods;
            let services = |pod| {
                [
                    maglev_service(&[WEB_VIP], &[pod]),
                    maglev_service(&[V4.second_frontend], &[a]),
                ]
            };
            let mut node = new_node(&services(a));
            node.assert_backend(&V4.tcp_to_vip(0, SYN), a);
            node.set_services(&services(b));
            for _ in 0..2 {
                node.assert_backend(&V4.tcp_to_vip(0, ACK), a);
                node.assert_reverse_nat(&tcp(a, CLIENT, ACK), WEB_VIP);
                node.end_drain_window();
            }
        }
    });
    case("local backends: a packet without a flow entry gets no reverse NAT").register(|| {
        let services =
            [WEB_VIP, &format!("{WEB_VIP}/udp")].map(|vip| maglev_service(&[vip], &[POD]));
        let mut node = TestNode::new(&services).after_drain_window();
        node.assert_unchanged(TcEgress, &udp(POD, CLIENT, b"answer"), NotOurs);
        node.assert_unchanged(TcEgress, &tcp(POD, CLIENT, ACK), NotOurs);
    });
}
