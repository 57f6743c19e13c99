//! Tests the flows of internal clients while their service changes.

use super::{fixtures::*, refusals::assert_refused, veth_assertions::*};
use crate::prelude::*;

pub(super) fn register_tests() {
    case("internal flows: a removed backend's TCP connection is reset, and its UDP flow moves")
        .register(check_removed_backend);
    case("internal flows: a flow leaves a backend that only another service still has")
        .register(check_backend_in_other_service);
    case("internal flows: a draining backend keeps its flows").register(check_draining_backend);
    case("internal flows: a connection outlives its service, and the next one is not translated")
        .register(check_removed_service);
    case("internal flows: a connection outlives the deletion and the return of its service")
        .register(check_recreated_service);
}

fn check_removed_backend() {
    for (addrs, transport) in families_and_transports() {
        let (client, frontend) = (addrs.client_pod, addrs.cluster_ip);
        let [old, new, _] = addrs.family.local_pods;
        let mut node = addrs.node(&[old]);
        node.assert_pod_dnat(&transport.packet(client, frontend, SYN), old);
        node.assert_node_forward(&transport.packet(addrs.node_socket, addrs.alias, SYN), old);
        node.set_services(&addrs.services(&[new]));
        if transport == Transport::Tcp {
            assert_refused(&mut node, FROM_POD, transport, (client, frontend, ACK));
            assert_refused(
                &mut node,
                FROM_NODE,
                transport,
                (addrs.node_socket, addrs.alias, ACK),
            );
        }
        node.assert_pod_dnat(&transport.packet(client, frontend, SYN), new);
        node.assert_node_forward(&transport.packet(addrs.node_socket, addrs.alias, SYN), new);
        node.assert_reply_to_pod(&transport.packet(new, client, SYN | ACK), frontend, client);
        node.assert_passes_veth(TO_POD, &transport.packet(old, client, ACK));
    }
}

fn check_backend_in_other_service() {
    for (addrs, transport) in families_and_transports() {
        let [old, new, _] = addrs.family.local_pods;
        let clients = [
            (FROM_POD, addrs.client_pod, addrs.cluster_ip),
            (FROM_NODE, addrs.node_socket, addrs.alias),
        ];
        let [from_pod, from_node] =
            clients.map(|(_, client, to)| transport.packet(client, to, SYN));
        let mut node = addrs.node(&[old]);
        node.assert_pod_dnat(&from_pod, old);
        node.assert_node_forward(&from_node, old);
        let suffix = if transport == Transport::Tcp {
            ""
        } else {
            "/udp"
        };
        let other = rr_service(
            &[&format!("{}{suffix}", addrs.family.third_frontend)],
            &[old],
        );
        node.set_services(&[&addrs.services(&[new])[..], &[other]].concat());
        node.audit_flows();
        for (hook, client, to) in clients.into_iter().filter(|_| transport == Transport::Tcp) {
            assert_refused(&mut node, hook, transport, (client, to, ACK));
        }
        node.assert_pod_dnat(&from_pod, new);
        node.assert_node_forward(&from_node, new);
    }
}

fn check_recreated_service() {
    for addrs in INTERNAL_FAMILIES {
        let (client, frontend) = (addrs.client_pod, addrs.cluster_ip);
        let [backend, other, _] = addrs.family.local_pods;
        let mut node = addrs.node(&[backend]);
        node.assert_pod_dnat(&tcp(client, frontend, SYN), backend);
        node.assert_reply_to_pod(&tcp(backend, client, SYN | ACK), frontend, client);
        for services in [
            Vec::new(),
            addrs.services(&[]).into(),
            addrs.services(&[backend]).into(),
        ] {
            node.set_services(&services);
            assert_eq!(node.audit_flows(), 0);
            node.assert_pod_dnat(&tcp(client, frontend, ACK), backend);
            node.assert_reply_to_pod(&tcp(backend, client, ACK), frontend, client);
        }
        node.set_services(&addrs.services(&[other]));
        assert_refused(&mut node, FROM_POD, Transport::Tcp, (client, frontend, ACK));
    }
}

fn check_draining_backend() {
    for (addrs, transport) in families_and_transports() {
        let (client, frontend) = (addrs.client_pod, addrs.cluster_ip);
        let [old, new, _] = addrs.family.local_pods;
        let mut node = addrs.node(&[old]);
        node.assert_pod_dnat(&transport.packet(client, frontend, SYN), old);
        node.set_services(&addrs.services(&[&format!("{old}!"), new]));
        node.audit_flows();
        node.assert_pod_dnat(&transport.packet(client, frontend, ACK), old);
        node.assert_pod_dnat(
            &transport.packet(&with_port(client, 40_001), frontend, SYN),
            new,
        );
    }
}

fn check_removed_service() {
    for addrs in INTERNAL_FAMILIES {
        let (client, frontend) = (addrs.client_pod, addrs.cluster_ip);
        let backend = addrs.family.remote_backend;
        let mut node = addrs.node(&[backend]);
        node.assert_pod_dnat(&tcp(client, frontend, SYN), backend);
        node.assert_reply_to_pod(&tcp(backend, client, SYN | ACK), frontend, client);
        // Naru hands the Service back to kube-proxy.
        node.set_services(&[]);
        for flags in [ACK, FIN | ACK] {
            node.assert_pod_dnat(&tcp(client, frontend, flags), backend);
            node.assert_reply_to_pod(&tcp(backend, client, flags), frontend, client);
        }
        for flags in [SYN, ACK] {
            node.assert_passes_veth(FROM_POD, &tcp(client, frontend, flags));
        }
    }
}
