//! Tests the modes `direct` and `dnat`, in which servers without Naru see the client's address.

use lb_common::ForwardingMode;
use lb_model::Service;

use crate::{
    icmp_errors::icmp_error_about_reply,
    prelude::*,
    replicas::{export_all, import_all},
};

fn dnat_service(vip: &str, server: &str) -> Service {
    Service {
        has_external_servers_without_snat: true,
        ..rr_service(&[vip], &[server])
    }
}

fn direct_service(vip: &str, server: &str) -> Service {
    Service {
        remote_forwarding_mode: ForwardingMode::Dsr,
        ..dnat_service(vip, server)
    }
}

pub(crate) fn register_tests() {
    case("plain servers: direct routing changes only the MAC addresses").register(check_direct);
    case("plain servers: direct routing resolves a neighbour, and uses NAT across a router")
        .register(check_direct_without_mac);
    case("plain servers: dnat keeps the source, and its flows continue on another node")
        .register(check_dnat);
}

fn check_direct() {
    for family in FAMILIES {
        let services = [direct_service(family.vip, family.remote_backend)];
        let mut node = TestNode::new(&services);
        for (hook, flags) in [
            (first_hook(), SYN),
            (first_hook(), ACK),
            (first_hook(), ACK),
            (TcIngress, ACK),
        ] {
            let segment = family.tcp_to_vip(0, flags);
            let out = segment.clone().with_macs(OWN_DSR_MAC, REMOTE_MAC);
            node.assert_output(hook, &segment, ForwardDsr, &out);
        }
        let error = icmp_error_about_reply(&family, 0, family.vip);
        let out = error.clone().with_macs(OWN_DSR_MAC, REMOTE_MAC);
        node.assert_output(first_hook(), &error, ErrorDsr, &out);
        let replicas = export_all(node);
        let mut successor = TestNode::new(&services);
        assert_eq!(import_all(&successor, &replicas), 1);
        successor.assert_verdict(first_hook(), &family.tcp_to_vip(0, ACK), ForwardDsr);
    }
}

fn check_direct_without_mac() {
    let (syn, behind_router) = (V4.tcp_to_vip(0, SYN), V4.remote_pods[0]);
    let mut node = TestNode::new(&[direct_service(WEB_VIP, "192.168.56.250:80")]);
    node.assert_passes_xdp(&syn, LeftToTc);
    node.assert_unchanged(TcIngress, &syn, ForwardDsr);
    node.set_services(&[direct_service(WEB_VIP, behind_router)]);
    for flags in [SYN, ACK, ACK] {
        node.assert_nat_forward(first_hook(), &V4.tcp_to_vip(1, flags), behind_router);
    }
}

fn check_dnat() {
    for family in FAMILIES {
        let (client, server) = (family.client_addr(0), family.low_mtu_backend);
        let services = [dnat_service(family.vip, server)];
        let mut owner = TestNode::new(&services);
        owner.assert_dnat_to_pod(&family.tcp_to_vip(0, SYN), server);
        owner.assert_reverse_nat(&tcp(server, &client, SYN | ACK), family.vip);
        owner.assert_dnat_to_pod(&family.tcp_to_vip(0, ACK), server);
        // The server's other connections pass through its gateway as they are.
        owner.assert_unchanged(TcEgress, &tcp(server, &family.client_addr(1), SYN), NotOurs);
        let replicas = export_all(owner);
        let mut successor = TestNode::new(&services);
        let is_dropped = |node: &mut TestNode, flags| {
            let segment = tcp(server, &client, flags).to_bytes();
            let output = node
                .datapath
                .links
                .test_run(TcIngress, &segment, node.ingress_ifindex);
            HookAction::from_return_code(TcIngress, output.unwrap().return_code) == HookAction::Drop
        };
        assert!(!is_dropped(&mut successor, ACK), "no address has moved");
        let mut holds = successor.datapath.flows().open_reset_suppression_handle();
        holds.drop_unknown_dnat_replies_briefly().unwrap();
        assert!(
            is_dropped(&mut successor, ACK),
            "the replica has not arrived"
        );
        assert!(
            !is_dropped(&mut successor, SYN),
            "the server's own connection"
        );
        assert_eq!(import_all(&successor, &replicas), 1);
        assert!(!is_dropped(&mut successor, ACK), "the replica has arrived");
        successor.assert_reverse_nat(&tcp(server, &client, ACK), family.vip);
        successor.assert_dnat_to_pod(&family.tcp_to_vip(0, ACK), server);
    }
}
