//! Tests the translation of the node's own packets on the node veth, and of their replies.

use lb_datapath::VethProgram::ToPod;

use super::{fixtures::*, veth_assertions::*};
use crate::prelude::*;

pub(super) fn register_tests() {
    case("node client: a remote backend sees the node's address, and replies return to the alias")
        .register(check_remote_backend);
    case("node client: a local pod's replies get reverse NAT on that pod's veth")
        .register(check_local_pod);
    case(
        "node client: a backend on the node itself sees its own address, on the loopback interface",
    )
    .register(check_backend_on_node);
    case("node client: a packet that leaves for a cluster IP or an alias is diverted to the node veth")
        .register(check_diversion);
    case("node client: other traffic on the loopback interface and the node veth is left alone")
        .register(check_unrelated_loopback_traffic);
    case("node client: a packet that cannot be translated does not return to the stack")
        .register(check_untranslatable_packets);
    case("node client: packets from an attached interface cannot reach the aliases")
        .register(check_access_to_aliases);
}

const ON_LOOPBACK: VethHook = VethHook {
    program: ToPod,
    veth: "lo",
    ingress: None,
};
const OUT_OF_NODE_VETH: VethHook = VethHook::sent_into("naru-node");

fn check_remote_backend() {
    for (addrs, transport) in families_and_transports() {
        let (client, backend) = (addrs.node_socket, addrs.family.remote_backend);
        for frontend in [addrs.alias, addrs.vip_alias, addrs.cluster_ip] {
            let mut node = addrs.node(&[backend]);
            let source =
                &node.assert_node_forward(&transport.packet(client, frontend, SYN), backend);
            assert_eq!(parse_addr(source).ip(), parse_addr(client).ip());
            for flags in [SYN | ACK, ACK, ACK] {
                let reply = transport.packet(backend, source, flags);
                let restored = on_node_veth(transport.packet(frontend, client, flags));
                node.assert_passes_xdp(&reply, LeftToTc);
                node.assert_output(TcIngress, &reply, ReplyNat, &restored);
                let request = transport.packet(client, frontend, ACK);
                assert_eq!(&node.assert_node_forward(&request, backend), source);
            }
        }
    }
}

fn check_local_pod() {
    for (addrs, transport) in families_and_transports() {
        let (client, pod) = (addrs.node_socket, addrs.family.local_pods[0]);
        let mut node = addrs.node(&[pod]);
        let source = &node.assert_node_forward(&transport.packet(client, addrs.alias, SYN), pod);
        assert_remapped_source(source, client);
        node.assert_passes_veth(TO_POD, &transport.packet(source, pod, SYN));
        for flags in [SYN | ACK, ACK] {
            let restored = on_node_veth(transport.packet(addrs.alias, client, flags));
            node.assert_redirected_as(FROM_POD, &transport.packet(pod, source, flags), &restored);
        }
        // The same socket may also talk to the pod directly.
        node.assert_passes_veth(FROM_POD, &transport.packet(pod, client, ACK));
    }
}

fn check_backend_on_node() {
    for (addrs, transport) in families_and_transports() {
        let client = addrs.node_socket;
        let packet = |src: &str, dst: &str, flags| on_node_veth(transport.packet(src, dst, flags));
        // The backend has the client's address, or another address of the node.
        for backend in [client, addrs.family.bridge_ip].map(|addr| with_port(addr, 3_000)) {
            let mut node = addrs.node(&[&backend]);
            let request = packet(client, addrs.alias, SYN);
            let flow = (&request, &backend[..]);
            let source =
                &node.assert_full_nat(FROM_NODE, flow, HookAction::Redirect, request.clone());
            assert_remapped_source(source, &backend);
            let reply = packet(&backend, source, SYN | ACK);
            let restored = packet(addrs.alias, client, SYN | ACK);
            node.assert_redirected_as(FROM_NODE, &reply, &restored);
            for sent in [&request, &reply] {
                node.assert_redirected_as(ON_LOOPBACK, sent, sent);
            }
            for translated in [&packet(source, &backend, SYN), &restored] {
                node.assert_redirected_as(OUT_OF_NODE_VETH, translated, translated);
            }
            let next = packet(client, addrs.alias, ACK);
            node.assert_redirected_as(FROM_NODE, &next, &packet(source, &backend, ACK));
        }
    }
}

fn check_diversion() {
    for (addrs, transport) in families_and_transports() {
        let mut node = addrs.node(&[addrs.family.remote_backend]);
        let packet_to = |frontend| transport.packet(addrs.node_socket, frontend, SYN);
        for packet in [addrs.cluster_ip, addrs.alias].map(packet_to) {
            let output =
                (node.datapath)
                    .links
                    .test_run(TcEgress, &packet.to_bytes(), node.ingress_ifindex);
            let output = output.unwrap();
            let action = HookAction::from_return_code(TcEgress, output.return_code);
            assert_eq!(action, HookAction::Redirect);
            assert_same_frame(&output.output_frame, &on_node_veth(packet));
        }
        node.assert_unchanged(TcEgress, &packet_to(addrs.family.vip), NotOurs);
    }
}

fn check_unrelated_loopback_traffic() {
    for (addrs, transport) in families_and_transports() {
        let (client, server) = (addrs.node_socket, &with_port(addrs.node_socket, 3_000));
        let mut node = addrs.node(&[server]);
        for (src, dst) in [(client, &server[..]), (server, client)] {
            node.assert_passes_veth(ON_LOOPBACK, &transport.packet(src, dst, ACK));
        }
        // The packets of other machines must not look like loopback traffic to the firewall.
        let guest = &addrs.family.client_addr(0);
        for (src, dst) in [(addrs.alias, &guest[..]), (addrs.cluster_ip, client)] {
            node.assert_passes_veth(OUT_OF_NODE_VETH, &transport.packet(src, dst, ACK));
        }
        let hairpin_source = with_port(addrs.node_hairpin_ip, 2_000);
        node.assert_passes_veth(
            OUT_OF_NODE_VETH,
            &transport.packet(&hairpin_source, server, ACK),
        );
    }
}

fn check_untranslatable_packets() {
    for addrs in INTERNAL_FAMILIES {
        let client = addrs.node_socket;
        let mut node = addrs.node(&[addrs.family.remote_backend]);
        for packet in [
            echo_request(client, addrs.alias),
            tcp(client, addrs.cluster_ip, ACK),
            udp(client, addrs.alias, b"query").with_ttl(1),
        ] {
            node.run_on_veth(FROM_NODE, &on_node_veth(packet), HookAction::Drop, None);
        }
    }
    // Naru is not attached to the interface of this backend, so it would miss the replies.
    let query = on_node_veth(udp(INTERNAL_V4.node_socket, INTERNAL_V4.alias, b"query"));
    (INTERNAL_V4.node(&["10.9.0.9:80"])).assert_dropped(FROM_NODE, &query, NoDevice);
}

fn check_access_to_aliases() {
    for addrs in INTERNAL_FAMILIES {
        let mut node = addrs.node(&addrs.family.local_pods);
        let packet = on_node_veth(udp(&addrs.family.client_addr(0), addrs.alias, b"query"));
        let routed_from = |ingress| VethHook {
            program: ToPod,
            veth: "naru-node",
            ingress,
        };
        node.assert_dropped(routed_from(Some("uplink")), &packet, SourceDenied);
        node.assert_passes_veth(routed_from(Some("side")), &packet);
        node.assert_passes_veth(routed_from(None), &packet);
        let output =
            (node.datapath)
                .links
                .test_run(TcIngress, &packet.to_bytes(), node.ingress_ifindex);
        let action = HookAction::from_return_code(TcIngress, output.unwrap().return_code);
        assert_eq!(action, HookAction::Drop);
    }
}
