//! Tests VIP takeover: connections that started on the previous owner are forwarded back to it,
//! even for services whose flows are normally stateless.

use lb_common::Algorithm;

use crate::{
    common::node::{find_device, neighbour_mac, set_static_neighbour},
    icmp_errors::icmp_error_about_reply,
    prelude::*,
};

/// IP address of the previous owner in these tests, the peer nuc02.
const PREVIOUS_OWNER: Option<&str> = Some("192.168.56.102");
/// Source MAC addresses of frames that this node or the peer nuc02 forwards to the VIP's previous
/// owner, on the first and on the last allowed hop.
const OWN_FIRST_HOP_MAC: [u8; 6] = [0x6e, 0x61, 0x73, 0, 0, 0x65];
const PEER_FIRST_HOP_MAC: [u8; 6] = [0x6e, 0x61, 0x73, 0, 0, 0x66];
const OWN_LAST_HOP_MAC: [u8; 6] = [0x6e, 0x61, 0x74, 0, 0, 0x65];
const PEER_LAST_HOP_MAC: [u8; 6] = [0x6e, 0x61, 0x74, 0, 0, 0x66];

/// Asserts that an ACK of flow `n` is forwarded to the VIP's previous owner.
#[track_caller]
fn assert_sent_to_previous_owner(node: &mut TestNode, family: &FamilyAddrs, n: u16) {
    let packet = family.tcp_to_vip(n, ACK);
    let out = packet.clone().with_macs(OWN_FIRST_HOP_MAC, REMOTE_MAC);
    node.assert_output(first_hook(), &packet, Returned, &out);
}

/// Returns a node whose Maglev service is past its drain window, and which has never owned the VIP.
fn standby_node(family: &FamilyAddrs) -> TestNode {
    let backends = [&family.local_pods[..2], &family.remote_pods[..]].concat();
    TestNode::with_shared_vips(&[maglev_service(&[family.vip], &backends)]).after_drain_window()
}

/// Returns a standby node whose backends are all remote, so that all its flows can be stateless.
fn standby_node_without_pods(family: &FamilyAddrs) -> TestNode {
    TestNode::with_shared_vips(&family.maglev_services(&family.remote_pods)).after_drain_window()
}

pub(crate) fn register_tests() {
    case("takeover: an unknown connection is forwarded to the VIP's previous owner").register(
        || {
            let services =
                FAMILIES.map(|family| family.tcp_and_udp_services(&family.local_pods[..1]));
            let mut node = TestNode::new(&services.concat());
            node.take_over_from(PREVIOUS_OWNER);
            for family in FAMILIES {
                for stray in [
                    family.tcp_to_vip(0, ACK).with_payload(b"more"),
                    family.tcp_to_vip(0, FIN | ACK),
                    // An ICMP error about an unknown connection is forwarded too.
                    icmp_error_about_reply(&family, 0, family.vip),
                ] {
                    let out = stray.clone().with_macs(OWN_FIRST_HOP_MAC, REMOTE_MAC);
                    for hook in [first_hook(), TcIngress, first_hook()] {
                        node.assert_output(hook, &stray, Returned, &out);
                    }
                }
                assert_eq!(node.flow_and_reply_counts(), (0, 0));
                // A packet routed by the previous owner itself is reset: it has given up the VIP.
                let routed = family.tcp_to_vip(0, ACK).with_macs(REMOTE_MAC, NODE_MAC);
                node.assert_verdict(first_hook(), &routed, RefusedReset);
            }
            // New flows are created on this node and stay here.
            for family in FAMILIES {
                let query = udp(&family.client_addr(0), family.vip, b"query");
                for packet in [family.tcp_to_vip(0, SYN), family.tcp_to_vip(0, ACK), query] {
                    node.assert_dnat_to_pod(&packet, family.local_pods[0]);
                }
            }
            // A restarted agent keeps forwarding until the previous owner is cleared.
            let mut node = node.restart_agent();
            assert_sent_to_previous_owner(&mut node, &V6, 1);
            node.take_over_from(None);
            node.assert_verdict(first_hook(), &V6.tcp_to_vip(1, ACK), RefusedReset);
        },
    );
    case("takeover: the previous owner serves its known flows and passes on or resets others")
        .register(check_packets_from_new_owner);
    case("takeover: if the previous owner is unreachable, Maglev serves and round robin resets")
        .register(|| {
            let mut maglev = rr_service(&[WEB_VIP], &V4.remote_pods[..1]);
            maglev.algorithm = Algorithm::Maglev;
            let mut node = TestNode::new(&[maglev, rr_service(&[V4.second_frontend], &[POD])]);
            node.take_over_from(Some("192.168.56.250"));
            // XDP leaves the packet to TC, which cannot resolve the neighbour either.
            node.assert_passes_xdp(&V4.tcp_to_vip(0, ACK), LeftToTc);
            node.assert_verdict(TcIngress, &V4.tcp_to_vip(0, ACK), ForwardNat);
            node.assert_verdict(
                TcIngress,
                &tcp(CLIENT, V4.second_frontend, ACK),
                RefusedReset,
            );
        });
    case("takeover: the previous owner keeps its connections when Maglev replaces round robin")
        .register(|| {
            for family in FAMILIES {
                let mut node = TestNode::with_shared_vips(&[with_dsr(rr_service(
                    &[family.vip],
                    &family.remote_pods,
                ))]);
                node.take_over_from(PREVIOUS_OWNER);
                let own_backend = node.send_and_get_backend(&family.tcp_to_vip(1, SYN));
                node.set_services(&family.maglev_services(&family.remote_pods));
                for _ in 0..2 {
                    assert_sent_to_previous_owner(&mut node, &family, 0);
                    assert_eq!(
                        node.send_and_get_backend(&family.tcp_to_vip(1, ACK)),
                        own_backend
                    );
                    node.end_drain_window();
                }
            }
        });
    case("takeover: old connections stay on the previous owner, new ones stay local").register(
        || {
            for family in FAMILIES {
                let mut node = standby_node_without_pods(&family);
                node.take_over_from(PREVIOUS_OWNER);
                assert_eq!(node.datapath.services.count_stateless_slots(), (0, 1021));
                for _ in 0..2 {
                    assert_sent_to_previous_owner(&mut node, &family, 0);
                }
                assert_eq!(node.flow_and_reply_counts().0, 1);
                // A new connection stays here, and has a flow entry during the drain window.
                let backend = node.send_and_get_backend(&family.tcp_to_vip(1, SYN));
                assert_eq!(
                    node.send_and_get_backend(&family.tcp_to_vip(1, ACK)),
                    backend
                );
                assert_eq!(node.flow_and_reply_counts().0, 2);
                node.end_drain_window();
                assert_sent_to_previous_owner(&mut node, &family, 0);
                assert_eq!(
                    node.send_and_get_backend(&family.tcp_to_vip(1, ACK)),
                    backend
                );
                // A sweep makes every slot stateless, except that of the connection which is still
                // forwarded.
                let swept = node.sweep_flows();
                assert_eq!(
                    (swept.expired_flows, swept.unneeded_flow_entries_removed),
                    (0, 1)
                );
                assert_eq!(
                    node.datapath
                        .services
                        .disable_flow_lookups_for_drained_slots(&swept.drained_slots),
                    1020
                );
                assert_sent_to_previous_owner(&mut node, &family, 0);
                assert_eq!(
                    node.send_and_get_backend(&family.tcp_to_vip(1, ACK)),
                    backend
                );
                assert_eq!(node.flow_and_reply_counts().0, 1);
                // A new SYN on the same tuple starts a connection on this node.
                let new_backend = node.send_and_get_backend(&family.tcp_to_vip(0, SYN));
                assert_eq!(
                    node.send_and_get_backend(&family.tcp_to_vip(0, ACK)),
                    new_backend
                );
            }
        },
    );
    case("takeover: if the previous owner dies, its flows continue by Maglev hash").register(
        || {
            let mut node = standby_node_without_pods(&V4);
            let initial_backends = send_on_all_flows(&mut node, &V4, SYN);
            node.take_over_from(PREVIOUS_OWNER);
            assert_sent_to_previous_owner(&mut node, &V4, 0);
            // Once the previous owner is lost, only the hash can identify a flow's backend.
            node.take_over_from(None);
            assert_eq!(send_on_all_flows(&mut node, &V4, ACK), initial_backends);
            assert_eq!(
                node.sweep_flows().expired_flows,
                0,
                "the flow now belongs to this node"
            );
            node.end_drain_window();
            let swept = node.sweep_flows();
            assert_eq!(swept.unneeded_flow_entries_removed, usize::from(FLOW_COUNT));
            // The agent sets the previous owners on every membership change. An update that changes
            // nothing must not invalidate the sweep.
            let (no_owners, no_vips) = Default::default();
            node.datapath
                .set_previous_vip_owners(&no_owners, &no_vips)
                .unwrap();
            assert_eq!(
                node.datapath
                    .services
                    .disable_flow_lookups_for_drained_slots(&swept.drained_slots),
                1021
            );
            assert_eq!(send_on_all_flows(&mut node, &V4, ACK), initial_backends);
            assert_eq!(node.flow_and_reply_counts(), (0, 0));
        },
    );
    case("takeover: a flow that the previous owner returns by DSR is then served locally")
        .register(|| {
            let mut node = standby_node(&V4);
            node.take_over_from(PREVIOUS_OWNER);
            for n in 0..FLOW_COUNT {
                assert_sent_to_previous_owner(&mut node, &V4, n);
                // The previous owner forwards the packet by DSR, because its backend is here.
                let pod = node.send_and_get_backend(&from_dsr_peer(V4.tcp_to_vip(n, ACK)));
                assert_eq!(
                    node.send_and_get_backend(&V4.tcp_to_vip(n, ACK)),
                    pod,
                    "without a detour through the previous owner"
                );
            }
        });
    case("takeover: DSR flows from a node that has died keep their local pods").register(|| {
        let mut node = standby_node(&V4);
        // Some of these flows hash to a remote backend here, as if the peer had used a different
        // slot table.
        let pods: Vec<_> = (0..FLOW_COUNT)
            .map(|n| node.send_and_get_backend(&from_dsr_peer(V4.tcp_to_vip(n, SYN))))
            .collect();
        node.take_over_from(None);
        for _ in 0..2 {
            assert_eq!(send_on_all_flows(&mut node, &V4, ACK), pods);
            let swept = node.sweep_flows();
            let stateless_slots = node
                .datapath
                .services
                .disable_flow_lookups_for_drained_slots(&swept.drained_slots);
            assert!(
                node.flow_and_reply_counts().0 > 0 && stateless_slots < 1021,
                "{stateless_slots} slots"
            );
        }
        assert!(node.datapath.services.count_stateless_slots().0 > 900);
    });
    case("takeover: also forwards old connections of a service that is added later").register(
        || {
            let mut node = TestNode::with_shared_vips(&[]);
            node.take_over_from(PREVIOUS_OWNER);
            node.set_services(&[maglev_service(&[WEB_VIP], &V4.local_pods)]);
            assert_sent_to_previous_owner(&mut node, &V4, 0);
            node.send_and_get_backend(&V4.tcp_to_vip(1, SYN));
            assert_eq!(node.flow_and_reply_counts().0, 2);
            // A backend change does not stop the forwarding to the previous owner.
            node.set_services(&[maglev_service(&[WEB_VIP], &V4.local_pods[..1])]);
            assert_sent_to_previous_owner(&mut node, &V4, 0);
            assert_sent_to_previous_owner(&mut node, &V4, 2);
            assert_eq!(node.datapath.services.count_stateless_slots().0, 0);
        },
    );
    case("takeover: an unknown flow uses DSR even if the service was just in NAT mode").register(
        || {
            let dsr_service = maglev_service(&[WEB_VIP], &V4.remote_pods[..1]);
            // The service uses NAT until this node has resolved the pod's node.
            let mut nat_service = dsr_service.clone();
            nat_service.remote_forwarding_mode = lb_common::ForwardingMode::Nat;
            let mut node = TestNode::with_shared_vips(&[nat_service]);
            node.take_over_from(PREVIOUS_OWNER);
            node.set_services(&[dsr_service]);
            let stray = V4.tcp_to_vip(0, ACK).with_macs(PEER_LAST_HOP_MAC, NODE_MAC);
            node.assert_verdict(first_hook(), &stray, ForwardDsr);
        },
    );
    case("takeover: a sweep removes flow entries that point to a dead previous owner").register(
        || {
            let mut node = standby_node(&V4);
            node.take_over_from(PREVIOUS_OWNER);
            assert_sent_to_previous_owner(&mut node, &V4, 0);
            node.take_over_from(None);
            assert_eq!(
                (
                    node.sweep_flows().expired_flows,
                    node.flow_and_reply_counts().0
                ),
                (1, 0)
            );
        },
    );
}

fn check_packets_from_new_owner() {
    let from_new_owner = |n, flags| {
        V4.tcp_to_vip(n, flags)
            .with_macs(PEER_FIRST_HOP_MAC, NODE_MAC)
    };
    let nat_frontend = "192.168.56.12:80";
    let remote_pod = V4.remote_pods[0];
    let mut node = TestNode::new(&[
        with_dsr(rr_service(&[WEB_VIP], &[POD, remote_pod])),
        rr_service(&[nat_frontend], &[REMOTE]),
    ]);
    // Each node is the other's previous owner; frames must not loop between them.
    node.take_over_from(PREVIOUS_OWNER);
    let verdicts = [ForwardLocal, ForwardDsr];
    for (n, verdict) in (0..).zip(verdicts) {
        node.assert_verdict(first_hook(), &V4.tcp_to_vip(n, SYN), verdict);
    }
    let source = node.assert_nat_forward(first_hook(), &tcp(CLIENT, nat_frontend, SYN), REMOTE);
    for (n, verdict) in (0..).zip(verdicts) {
        node.assert_verdict(first_hook(), &from_new_owner(n, ACK), verdict);
    }
    let again = node.assert_nat_forward(
        first_hook(),
        &from_new_owner(0, ACK).with_dst(nat_frontend),
        REMOTE,
    );
    assert_eq!(again, source);
    // A flow that is unknown here too is forwarded one more hop, and is reset after that. The RST
    // is routed to the client, because the frame came from a peer.
    node.take_over_from(Some("192.168.56.109"));
    let third_node_mac = neighbour_mac(find_device("uplink"), 109);
    set_static_neighbour([192, 168, 56, 109].into(), third_node_mac, "uplink");
    let out = V4
        .tcp_to_vip(9, ACK)
        .with_macs(OWN_LAST_HOP_MAC, third_node_mac);
    node.assert_output(first_hook(), &from_new_owner(9, ACK), Returned, &out);
    let to_client = [CLIENT_MAC, NODE_MAC].concat();
    let last = V4.tcp_to_vip(9, ACK).with_macs(PEER_LAST_HOP_MAC, NODE_MAC);
    assert_eq!(
        node.assert_verdict(first_hook(), &last, RefusedReset)[..12],
        to_client
    );
    // The RST is also routed to the client for a DSR flow whose local backend was removed.
    node.assert_verdict(
        first_hook(),
        &from_dsr_peer(V4.tcp_to_vip(0, SYN)),
        ForwardLocal,
    );
    node.set_services(&[with_dsr(rr_service(&[WEB_VIP], &[remote_pod]))]);
    let orphan = from_dsr_peer(V4.tcp_to_vip(0, ACK));
    assert_eq!(
        node.assert_verdict(first_hook(), &orphan, RefusedReset)[..12],
        to_client
    );
}
