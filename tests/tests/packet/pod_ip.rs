//! Tests that connections to and from a backend's own pod IP, which use no frontend, are not
//! translated.

use crate::prelude::*;

/// Asserts that a segment from client `n` to the first pod's own IP passes `hook` unchanged.
#[track_caller]
fn assert_inbound_passes(node: &mut TestNode, hook: Hook, family: &FamilyAddrs, n: u16, flags: u8) {
    let packet = family.tcp_to_vip(n, flags).with_dst(family.local_pods[0]);
    node.assert_unchanged(hook, &packet, NotOurs);
}

/// Asserts that a segment from the first pod to client `n` leaves without reverse NAT.
#[track_caller]
fn assert_outbound_passes(node: &mut TestNode, family: &FamilyAddrs, n: u16, flags: u8) {
    let packet = tcp(family.local_pods[0], &family.client_addr(n), flags);
    node.assert_unchanged(TcEgress, &packet.with_payload(b"HTTP/1.1 200"), NotOurs);
}

fn node_with_one_pod(family: &FamilyAddrs) -> TestNode {
    TestNode::new(&family.maglev_services(&family.local_pods[..1])).after_drain_window()
}

pub(crate) fn register_tests() {
    case("pod IP: a connection to a backend's own address is not translated").register(|| {
        for family in FAMILIES {
            let mut node = node_with_one_pod(&family);
            // An inbound packet passes XDP and then TC.
            let assert_passes_both_hooks = |node: &mut TestNode, flags| {
                let packet = family.tcp_to_vip(0, flags).with_dst(family.local_pods[0]);
                node.assert_passes_xdp(&packet, NotOurs);
                assert_inbound_passes(node, TcIngress, &family, 0, flags);
            };
            assert_passes_both_hooks(&mut node, SYN);
            for flags in [SYN | ACK, ACK | PSH, FIN | ACK] {
                assert_outbound_passes(&mut node, &family, 0, flags);
                assert_passes_both_hooks(&mut node, ACK);
            }
            assert_eq!(
                (node.pod_ip_flow_count(), node.flow_and_reply_counts()),
                (1, (0, 0))
            );
            // Replies to another client, which uses the VIP, still get reverse NAT.
            node.send_and_get_backend(&family.tcp_to_vip(1, SYN));
            assert_replies_from_frontend(
                &mut node,
                family.local_pods[0],
                &family.client_addr(1),
                family.vip,
            );
        }
    });
    case("pod IP: TC does not mistake a packet translated by XDP for a pod IP flow")
        .register_for_xdp(|| {
            for family in FAMILIES {
                let mut node = node_with_one_pod(&family);
                for flags in [SYN, ACK] {
                    node.assert_backend(&family.tcp_to_vip(0, flags), family.local_pods[0]);
                    assert_inbound_passes(&mut node, TcIngress, &family, 0, flags);
                }
                assert_eq!(node.pod_ip_flow_count(), 0);
                assert_replies_from_frontend(
                    &mut node,
                    family.local_pods[0],
                    &family.client_addr(0),
                    family.vip,
                );
            }
        });
    case("pod IP: a VIP connection reuses a pod IP flow's port only after that flow has ended")
        .register(|| {
            for family in FAMILIES {
                let (mut node, pod) = (node_with_one_pod(&family), family.local_pods[0]);
                assert_inbound_passes(&mut node, first_hook(), &family, 0, SYN);
                assert_outbound_passes(&mut node, &family, 0, SYN | ACK);
                assert_port_translated_flow(&mut node, &family.tcp_to_vip(0, SYN));
                // The pod IP connection is unaffected.
                assert_inbound_passes(&mut node, first_hook(), &family, 0, ACK);
                assert_inbound_passes(&mut node, first_hook(), &family, 0, RST);
                assert_eq!(node.pod_ip_flow_count(), 1);
                node.wait(TICK * 20);
                assert_port_translated_flow(&mut node, &family.tcp_to_vip(0, ACK));
                node.send_and_get_backend(&family.tcp_to_vip(0, RST));
                node.assert_backend(&family.tcp_to_vip(0, SYN), pod);
                assert_replies_from_frontend(&mut node, pod, &family.client_addr(0), family.vip);
            }
        });
    case("pod IP: a connection does not inherit the translated port of a closed one").register(
        || {
            for family in FAMILIES {
                let (mut node, pod) = (node_with_one_pod(&family), family.local_pods[0]);
                node.assert_dnat_to_pod(&family.tcp_to_vip(0, SYN), pod);
                for flags in [SYN, FIN | ACK] {
                    node.assert_dnat_with_new_src_port(&family.tcp_to_vip(0, flags).with_dst(pod));
                }
                node.assert_dnat_to_pod(&family.tcp_to_vip(0, RST), pod);
                for flags in [SYN, ACK] {
                    assert_inbound_passes(&mut node, first_hook(), &family, 0, flags);
                }
            }
        },
    );
    case("pod IP: a sweep removes flows that have ended or were idle for a day").register(|| {
        let mut node = node_with_one_pod(&V4);
        for n in 0..5 {
            assert_inbound_passes(&mut node, first_hook(), &V4, n, SYN);
        }
        // Flow 4 never completes its handshake and flow 3 is reset. Flow 2 sends a FIN, followed by
        // a final ACK.
        for (n, flags) in [
            (0, ACK),
            (1, ACK),
            (2, ACK),
            (3, ACK),
            (3, RST),
            (2, FIN | ACK),
            (2, ACK),
        ] {
            assert_inbound_passes(&mut node, first_hook(), &V4, n, flags);
        }
        for (idle_ticks, remaining, reason) in [
            (0, 5, "no flow has expired"),
            (20, 4, "the reset flow has expired"),
            (50, 3, "the half-open flow has expired"),
            (3_500, 3, "the half-closed flow remains"),
            (200, 2, "the half-closed flow has expired"),
            (80_000, 2, "established flows last a day"),
        ] {
            node.wait(TICK * idle_ticks);
            node.sweep_flows();
            assert_eq!(node.pod_ip_flow_count(), remaining, "{reason}");
        }
        assert_outbound_passes(&mut node, &V4, 0, ACK);
        assert_inbound_passes(&mut node, first_hook(), &V4, 0, ACK);
        node.wait(TICK * 30_000);
        node.sweep_flows();
        assert_eq!(
            node.pod_ip_flow_count(),
            1,
            "only the recently active flow remains"
        );
        assert_outbound_passes(&mut node, &V4, 0, ACK);
    });
    case("pod IP: a connection that a pod opens from its service port is untouched").register(
        || {
            for family in FAMILIES {
                let mut node = node_with_one_pod(&family);
                for flags in [SYN, ACK, ACK | PSH, FIN | ACK] {
                    assert_outbound_passes(&mut node, &family, 7, flags);
                    assert_inbound_passes(&mut node, first_hook(), &family, 7, ACK);
                }
                assert_eq!(
                    (node.pod_ip_flow_count(), node.flow_and_reply_counts()),
                    (1, (0, 0))
                );
            }
        },
    );
    case("pod IP: connections that predate the service are not translated").register(|| {
        for family in FAMILIES {
            let (mut node, pod) = (TestNode::new(&[]), family.local_pods[0]);
            assert_inbound_passes(&mut node, first_hook(), &family, 0, ACK);
            assert_outbound_passes(&mut node, &family, 0, ACK);
            node.set_services(&family.maglev_services(&[pod]));
            assert_outbound_passes(&mut node, &family, 0, ACK | PSH);
            // A packet from the client makes the flow tracked.
            assert_inbound_passes(&mut node, first_hook(), &family, 0, ACK);
            // New connections to the VIP get reverse NAT.
            for n in [1, 2] {
                assert_outbound_passes(&mut node, &family, 0, ACK | PSH);
                node.send_and_get_backend(&family.tcp_to_vip(n, SYN));
                assert_replies_from_frontend(&mut node, pod, &family.client_addr(n), family.vip);
                assert_eq!(node.flow_and_reply_counts(), (n.into(), n.into()));
                node.end_drain_window();
            }
        }
    });
    case("pod IP: a VIP's client keeps its port unless it uses that port through the VIP")
        .register(|| {
            for family in FAMILIES {
                let pod = family.local_pods[0];
                let mut node = TestNode::new(&family.maglev_services(&[pod]));
                node.assert_backend(&family.tcp_to_vip(0, SYN), pod);
                assert_inbound_passes(&mut node, first_hook(), &family, 1, SYN);
                assert_port_translated_flow(&mut node, &family.tcp_to_vip(0, SYN).with_dst(pod));
            }
        });
    case("pod IP: only TCP to a backend's port is tracked, and never by a dry run").register(
        || {
            let services =
                [WEB_VIP, &format!("{WEB_VIP}/udp")].map(|vip| maglev_service(&[vip], &[POD]));
            let mut node = TestNode::new(&services).after_drain_window();
            for packet in [
                tcp(CLIENT, "10.244.1.2:3001", SYN),
                tcp(CLIENT, "10.244.1.3:3000", SYN),
                udp(CLIENT, POD, b"query"),
            ] {
                node.assert_unchanged(first_hook(), &packet, NotOurs);
            }
            assert_eq!(node.pod_ip_flow_count(), 0);
            let (ingress, packet) = (node.ingress_ifindex, tcp(CLIENT, POD, SYN).to_bytes());
            let explained = node.datapath.dry_run_frame(&packet, ingress).unwrap();
            assert_eq!((explained.verdict, node.pod_ip_flow_count()), (NotOurs, 0));
            // A dry run does not remove a pod IP flow either.
            assert_inbound_passes(&mut node, first_hook(), &V4, 0, SYN);
            node.dry_run_backend(&V4.tcp_to_vip(0, SYN));
            assert_eq!(node.pod_ip_flow_count(), 1);
            // Packets from a pod's port that belongs to no service are not translated.
            node.assert_unchanged(TcEgress, &tcp("10.244.1.2:3001", CLIENT, ACK), NotOurs);
        },
    );
}
