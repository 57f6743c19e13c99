//! Tests the flows of clients behind a side interface, whose replies must return to this node.

use lb_common::ForwardingMode;
use lb_model::{Service, SnatSourceKind};

use crate::{common::node::find_device, prelude::*};

pub(crate) fn register_tests() {
    case("side interface: every mode becomes NAT from the node's address").register(check_modes);
}

fn check_modes() {
    for family in FAMILIES {
        let (client, backend) = (family.client_addr(0), family.remote_backend);
        let nat = rr_service(&[family.vip], &[backend]);
        let from_vip = Service {
            snat_source: Some(SnatSourceKind::Vip),
            ..nat.clone()
        };
        let dnat = Service {
            has_external_servers_without_snat: true,
            ..nat
        };
        let direct = Service {
            remote_forwarding_mode: ForwardingMode::Dsr,
            ..dnat.clone()
        };
        for service in [from_vip, dnat, direct] {
            let mut node = TestNode::new(&[service]);
            let send_request = |node: &mut TestNode, flags| {
                node.ingress_ifindex = ifindex_of("side");
                let request = family.tcp_to_vip(0, flags);
                let request = request.with_macs(CLIENT_MAC, find_device("side").mac);
                let source = node.assert_nat_forward(TcIngress, &request, backend);
                node.ingress_ifindex = ifindex_of("uplink");
                source
            };
            let source = send_request(&mut node, SYN);
            assert_ne!(parse_addr(&source).ip(), parse_addr(family.vip).ip());
            node.assert_nat_reply(tcp(backend, &source, SYN | ACK), family.vip, &client);
            for _ in 0..2 {
                assert_eq!(send_request(&mut node, ACK), source);
            }
        }
    }
}
