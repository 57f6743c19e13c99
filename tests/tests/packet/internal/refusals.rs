//! Tests the packets of internal clients that are refused with an error, or dropped.

use std::net::IpAddr;

use lb_model::Service;

use super::{fixtures::*, veth_assertions::*};
use crate::{common::node::find_device, prelude::*};

pub(super) fn register_tests() {
    case("internal clients: a service without backends refuses pods and the node")
        .register(check_service_without_backends);
    case("internal clients: an alias refuses unknown ports and connections")
        .register(check_unknown_destination);
    case("internal clients: a cluster IP resets an unknown connection at its retransmission")
        .register(check_forgotten_connection);
    case("internal clients: source ranges apply to the VIP and not to the cluster IP")
        .register(check_source_ranges);
    case("internal clients: a packet of the node that exceeds the MTU gets ICMP too big")
        .register(check_mtu);
}

/// Asserts that a packet returns to its sender as a TCP reset or an ICMP port unreachable error.
#[track_caller]
pub(super) fn assert_refused(
    node: &mut TestNode,
    hook: VethHook,
    transport: Transport,
    (client, frontend, flags): (&str, &str, u8),
) {
    let packet = transport.packet(client, frontend, flags);
    let reset =
        |flags, seq, ack| reflected(tcp(frontend, client, 0).with_tcp_header(flags, seq, ack));
    let (verdict, expected) = match transport {
        // The reset acknowledges the SYN and four bytes of data.
        Transport::Tcp if flags == SYN => (RefusedReset, reset(RST | ACK, 0, SEQ + 5)),
        Transport::Tcp => (RefusedReset, reset(RST, ACK_NUMBER, 0)),
        Transport::Udp => (
            RefusedUnreachable,
            packet.icmp_error_response(IcmpError::PortUnreachable),
        ),
    };
    let output = node.run_on_veth(hook, &packet, HookAction::Redirect, Some(verdict));
    assert_same_frame(&output, &expected);
}

fn check_service_without_backends() {
    for (addrs, transport) in families_and_transports() {
        let mut node = addrs.node(&[]);
        assert_refused(
            &mut node,
            FROM_POD,
            transport,
            (addrs.client_pod, addrs.cluster_ip, SYN),
        );
        assert_refused(
            &mut node,
            FROM_NODE,
            transport,
            (addrs.node_socket, addrs.alias, SYN),
        );
        let reset = tcp(addrs.node_socket, addrs.alias, RST);
        node.assert_dropped(FROM_NODE, &reset, RefusalSuppressed);
        assert_eq!(node.flow_and_reply_counts(), (0, 0));
    }
}

fn check_unknown_destination() {
    for (addrs, transport) in families_and_transports() {
        let (mut node, client) = (addrs.node(&addrs.family.local_pods), addrs.node_socket);
        for frontend in [
            &with_port(addrs.alias, 81),
            &with_port(addrs.node_hairpin_ip, 80),
        ] {
            assert_refused(&mut node, FROM_NODE, transport, (client, frontend, SYN));
        }
        assert_refused(
            &mut node,
            FROM_NODE,
            Transport::Tcp,
            (client, addrs.alias, ACK),
        );
    }
}

fn check_forgotten_connection() {
    for addrs in INTERNAL_FAMILIES {
        let (mut node, client) = (addrs.node(&addrs.family.local_pods), addrs.node_socket);
        let segment = Transport::Tcp.packet(client, addrs.cluster_ip, ACK);
        // Segments that differ may be strays of a connection that kube-proxy's rules translate.
        for (seq, ack) in [
            (SEQ + 1, ACK_NUMBER + 1),
            (SEQ + 1, ACK_NUMBER),
            (SEQ, ACK_NUMBER),
        ] {
            let stray = segment.clone().with_tcp_header(ACK, seq, ack);
            node.run_on_veth(FROM_NODE, &stray, HookAction::Drop, None);
        }
        assert_refused(
            &mut node,
            FROM_NODE,
            Transport::Tcp,
            (client, addrs.cluster_ip, ACK),
        );
    }
}

fn check_source_ranges() {
    for (addrs, transport) in families_and_transports() {
        let (family, backend) = (&addrs.family, addrs.family.remote_backend);
        let allowed_pod = &with_port(family.local_pods[0], 40_000);
        let allowed = parse_addr(allowed_pod).ip();
        let mut node =
            addrs.node_with_services(&addrs.services(&[backend]).map(|service| Service {
                source_ranges: vec![allowed.into()],
                ..service
            }));
        let request = |client, frontend| transport.packet(client, frontend, SYN);
        node.assert_dropped(
            FROM_POD,
            &request(addrs.client_pod, family.vip),
            SourceDenied,
        );
        node.assert_dropped(
            FROM_NODE,
            &request(addrs.node_socket, addrs.vip_alias),
            SourceDenied,
        );
        node.assert_pod_dnat(&request(allowed_pod, family.vip), backend);
        node.assert_pod_dnat(&request(addrs.client_pod, addrs.cluster_ip), backend);
        node.assert_node_forward(&request(addrs.node_socket, addrs.alias), backend);

        let admit_address_of = |interface| {
            let device = find_device(interface);
            let ranges = [IpAddr::from(device.ipv4_addr), device.ipv6_addr.into()].map(Into::into);
            addrs.services(&[backend]).map(|service| Service {
                source_ranges: ranges.to_vec(),
                ..service
            })
        };
        let from_node = request(addrs.node_socket, addrs.vip_alias);
        // The node's address on the pods' bridge is never the source of a packet for a VIP.
        node.set_services(&admit_address_of("pods"));
        node.assert_dropped(FROM_NODE, &from_node, SourceDenied);
        // Its address in a second network of clients admits the node, but no pod.
        node.set_services(&admit_address_of("east"));
        node.assert_node_forward(&from_node, backend);
        let from_pod = request(addrs.client_pod, family.vip);
        node.assert_dropped(FROM_POD, &from_pod, SourceDenied);
    }
}

fn check_mtu() {
    for (addrs, transport) in families_and_transports() {
        let backend = addrs.family.low_mtu_backend;
        let mut node = addrs.node(&[backend]);
        let small = transport.packet(addrs.node_socket, addrs.alias, SYN);
        let large = small.clone().with_payload(&[7; 1_300]);
        let output = node.run_on_veth(FROM_NODE, &large, HookAction::Redirect, Some(TooBig));
        assert_same_frame(
            &output,
            &large.icmp_error_response(IcmpError::TooBig(1_280)),
        );
        node.assert_node_forward(&small, backend);
    }
}
