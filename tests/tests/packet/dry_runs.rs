//! Tests that a dry run changes nothing, and what it reports.

use crate::prelude::*;

pub(crate) fn register_tests() {
    case("dry run: no map changes").register_expensive(check_maps_stay_unchanged);
    case("dry run: a real packet after it is handled as always").register(|| {
        for family in FAMILIES {
            let mut node = family.round_robin_node(&[family.remote_backend, family.local_pods[0]]);
            for client in 0..4 {
                let syn = family.tcp_to_vip(client, SYN);
                let predicted = node.dry_run_backend(&syn);
                assert_eq!(node.dry_run_backend(&syn), predicted);
                assert_eq!(node.flow_and_reply_counts().0, usize::from(client));
                node.assert_backend(&syn, &predicted);
            }
        }
    });
    case("dry run: it reports the route even while the next hop is cached").register(|| {
        let mut node = V4.round_robin_node(&[REMOTE]);
        node.assert_nat_forward(first_hook(), &V4.tcp_to_vip(0, SYN), REMOTE);
        let syn = V4.tcp_to_vip(1, SYN).to_bytes();
        let result = node
            .datapath
            .dry_run_frame(&syn, node.ingress_ifindex)
            .unwrap();
        assert_eq!(
            (result.verdict, result.egress_ifindex),
            (ForwardNat, Some(ifindex_of("uplink")))
        );
    });
    case("dry run: a node that is not resolved still has a route").register(|| {
        let mut service = maglev_service(&[WEB_VIP], &[V4.remote_pods[0]]);
        for endpoint in service.endpoints.values_mut() {
            endpoint.node = Some("silent".to_owned());
        }
        let mut node = TestNode::new(&[service]);
        let syn = V4.tcp_to_vip(0, SYN).to_bytes();
        let result = node
            .datapath
            .dry_run_frame(&syn, node.ingress_ifindex)
            .unwrap();
        assert_eq!(result.verdict, NoPeer);
        assert!(result.backend.is_some() && result.tuple_after_nat.is_some());
    });
}

fn check_maps_stay_unchanged() {
    let mut node = TestNode::new(&[
        rr_service(&[V4.vip], &[REMOTE]),
        lb_model::Service {
            affinity_timeout: Some(std::time::Duration::from_secs(60)),
            ..rr_service(&[V4.second_frontend], &[POD])
        },
        maglev_service(&[V4.third_frontend], &[V4.remote_pods[0]]),
        rr_service(&["192.168.56.11:81"], &[]),
    ]);
    let source = node.assert_nat_forward(first_hook(), &V4.tcp_to_vip(1, SYN), REMOTE);
    for (packet, verdict) in [
        (tcp(CLIENT, V4.vip, SYN), ForwardNat),
        (V4.tcp_to_vip(1, FIN | ACK), ForwardNat),
        (tcp(REMOTE, &source, SYN | ACK), ReplyNat),
        (tcp(REMOTE, &source, RST | ACK), ReplyNat),
        (tcp(CLIENT, V4.second_frontend, SYN), ForwardLocal),
        (tcp(CLIENT, V4.third_frontend, SYN), ForwardDsr),
        (tcp(CLIENT, "192.168.56.11:81", SYN), RefusedReset),
        (tcp(CLIENT, "192.168.56.11:82", SYN), VipPort),
        (tcp(CLIENT, "192.168.56.101:22", ACK), NotOurs),
        (tcp(CLIENT, POD, SYN), NotOurs),
    ] {
        assert_eq!(
            node.assert_dry_run_changes_no_map(&packet.to_bytes()),
            verdict
        );
    }
}
