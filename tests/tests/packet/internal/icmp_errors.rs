//! Tests NAT of ICMP errors about the flows of internal clients. The receiver of an error must find
//! the packet that it sent in the quote.

use super::{fixtures::*, veth_assertions::*};
use crate::prelude::*;

pub(super) fn register_tests() {
    case("internal ICMP errors: a pod's flow gets them in both directions")
        .register(check_pod_flow);
    case("internal ICMP errors: a pod that is its own backend gets them back")
        .register(check_hairpin_flow);
    case("internal ICMP errors: a flow of the node gets them in both directions")
        .register(check_node_flow);
}

/// Returns the error that `receiver` sends about a packet from `sender`.
fn error_about(transport: Transport, sender: &str, receiver: &str) -> Packet {
    let quote = transport.packet(sender, receiver, ACK).ip_bytes();
    icmp_error(receiver, sender, IcmpError::PortUnreachable, &quote)
}

fn check_pod_flow() {
    for (addrs, transport) in families_and_transports() {
        let (client, frontend) = (addrs.client_pod, addrs.cluster_ip);
        let backend = addrs.family.remote_backend;
        let error = |sender, receiver| error_about(transport, sender, receiver);
        let mut node = addrs.node(&[backend]);
        node.assert_passes_veth(TO_POD, &error(client, backend));
        node.assert_passes_veth(FROM_POD, &error(frontend, client));
        node.assert_pod_dnat(&transport.packet(client, frontend, SYN), backend);
        node.assert_passes_as(TO_POD, &error(client, backend), &error(client, frontend));
        let from_router = error(client, backend).with_src(addrs.family.bridge_ip);
        node.assert_passes_as(TO_POD, &from_router, &error(client, frontend));
        node.assert_passes_as(FROM_POD, &error(frontend, client), &error(backend, client));
        // If the backend is a local pod, its own veth leaves the error to that of the client.
        node.assert_passes_veth(FROM_POD, &error(client, backend));
    }
}

fn check_hairpin_flow() {
    for (addrs, transport) in families_and_transports() {
        let (backend, frontend) = (addrs.family.local_pods[0], addrs.cluster_ip);
        let client = &with_port(backend, 40_000)[..];
        let mut node = addrs.node(&[backend]);
        let source = &node.assert_hairpin(&transport.packet(client, frontend, SYN), backend)[..];
        let error = |sender, receiver| error_about(transport, sender, receiver);
        for (sent, expected) in [
            (error(source, backend), error(client, frontend)),
            (error(frontend, client), error(backend, source)),
        ] {
            node.assert_redirected_as(FROM_POD, &sent, &reflected(expected.clone()));
            node.assert_passes_veth(TO_POD, &expected);
        }
    }
}

fn check_node_flow() {
    for (addrs, transport) in families_and_transports() {
        let (client, alias) = (addrs.node_socket, addrs.alias);
        for backend in [addrs.family.remote_backend, addrs.family.local_pods[0]] {
            let mut node = addrs.node(&[backend]);
            let source =
                &node.assert_node_forward(&transport.packet(client, alias, SYN), backend)[..];
            let error = |sender, receiver| error_about(transport, sender, receiver);
            let (sent, expected) = (error(source, backend), on_node_veth(error(client, alias)));
            if backend == addrs.family.remote_backend {
                node.assert_passes_xdp(&sent, LeftToTc);
                node.assert_output(TcIngress, &sent, ErrorReply, &expected);
            } else {
                node.assert_redirected_as(FROM_POD, &sent, &expected);
            }
            let forwarded = on_node_veth(error(backend, source)).with_ttl(63);
            node.assert_redirected_as(FROM_NODE, &on_node_veth(error(alias, client)), &forwarded);
        }
    }
}
