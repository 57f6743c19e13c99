//! Tests the flows of internal clients while their service changes.

use super::{fixtures::*, refusals::assert_refused, veth_assertions::*};
use crate::prelude::*;

pub(super) fn register_tests() {
    case("internal flows: a removed backend's TCP connection is reset, and its UDP flow moves")
        .register(check_removed_backend);
    case("internal flows: a UDP flow leaves a backend that only another service still has")
        .register(check_backend_in_other_service);
    case("internal flows: a draining backend keeps its flows").register(check_draining_backend);
    case("internal flows: a connection outlives its service, and the next one is not translated")
        .register(check_removed_service);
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
    for addrs in INTERNAL_FAMILIES {
        let [old, new, _] = addrs.family.local_pods;
        let query = udp(addrs.client_pod, addrs.cluster_ip, b"query");
        let mut node = addrs.node(&[old]);
        node.assert_pod_dnat(&query, old);
        // The program checks the service of a UDP flow once per tick.
        node.age_flows(1);
        node.assert_pod_dnat(&query, old);
        let other = rr_service(&[&format!("{}/udp", addrs.family.third_frontend)], &[old]);
        node.set_services(&[&addrs.services(&[new])[..], &[other]].concat());
        node.age_flows(1);
        node.assert_pod_dnat(&query, new);
        assert_eq!(node.flow_and_reply_counts(), (1, 1));
    }
}

fn check_draining_backend() {
    for (addrs, transport) in families_and_transports() {
        let (client, frontend) = (addrs.client_pod, addrs.cluster_ip);
        let [old, new, _] = addrs.family.local_pods;
        let mut node = addrs.node(&[old]);
        node.assert_pod_dnat(&transport.packet(client, frontend, SYN), old);
        node.set_services(&addrs.services(&[&format!("{old}!"), new]));
        node.age_flows(1);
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
