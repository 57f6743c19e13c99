//! Tests connections from one port of a pod to several addresses of the same backend. The backend must
//! see distinct tuples, and each reply must come from the address that the pod used.

use std::collections::BTreeSet;

use super::{fixtures::*, veth_assertions::*};
use crate::prelude::*;

pub(super) fn register_tests() {
    case("pod tuple collision: later connections from one port get other source ports")
        .register(check_several_addresses);
    case("pod tuple collision: a connection to a service yields to an older direct one")
        .register(check_older_direct_connection);
    case("pod tuple collision: the older direct connection loses no data")
        .register(check_data_of_direct_connection);
    case("pod tuple collision: a direct connection takes the tuple of a reset flow")
        .register(check_reset_flow);
    case("pod tuple collision: a direct connection does not inherit the port of a closed one")
        .register(check_closed_direct_flow);
    case("pod tuple collision: a new flow takes tuples that have just passed untranslated")
        .register(check_tuples_that_have_passed);
}

/// Sends a pod's packet, and returns the source that `backend` sees.
#[track_caller]
fn send_request(node: &mut TestNode, packet: &Packet, backend: &str) -> String {
    node.assert_full_nat(
        FROM_POD,
        (packet, backend),
        HookAction::Pass,
        packet.clone(),
    )
}

fn check_several_addresses() {
    for (addrs, transport) in families_and_transports() {
        let (client, backend) = (addrs.client_pod, addrs.family.remote_backend);
        let mut node = addrs.node(&[backend]);
        let destinations = [
            addrs.cluster_ip,
            addrs.second_cluster_ip,
            addrs.family.vip,
            backend,
        ];
        let mut exchange = |sent, answered| {
            destinations.map(|destination| {
                let request = transport.packet(client, destination, sent);
                let source = send_request(&mut node, &request, backend);
                let reply = transport.packet(backend, &source, answered);
                node.assert_reply_to_pod(&reply, destination, client);
                source
            })
        };
        let sources = exchange(SYN, SYN | ACK);
        assert_eq!(exchange(ACK, ACK), sources);
        assert_eq!(BTreeSet::from_iter(&sources).len(), sources.len());
        assert_eq!(sources[0], client);
        for source in &sources[1..] {
            assert_remapped_source(source, client);
        }
    }
}

fn check_older_direct_connection() {
    for addrs in INTERNAL_FAMILIES {
        let (client, backend) = (addrs.client_pod, addrs.family.remote_backend);
        let mut node = addrs.node(&[backend]);
        // The direct connection has no flow entry, so the collision shows only when the backend
        // answers the SYN with a challenge ACK (RFC 5961 section 4).
        node.assert_passes_veth(FROM_POD, &tcp(client, backend, SYN));
        let syn = tcp(client, addrs.cluster_ip, SYN);
        node.assert_pod_dnat(&syn, backend);
        // The connecting socket gets that ACK. Its reset must not reach the direct connection.
        node.assert_reply_to_pod(&tcp(backend, client, ACK), addrs.cluster_ip, client);
        node.assert_dropped(FROM_POD, &tcp(client, addrs.cluster_ip, RST), TupleClash);
        let source = &send_request(&mut node, &syn, backend);
        assert_remapped_source(source, client);
        node.assert_reply_to_pod(&tcp(backend, source, SYN | ACK), addrs.cluster_ip, client);
        node.assert_passes_veth(FROM_POD, &tcp(client, backend, ACK));
        node.assert_passes_veth(TO_POD, &tcp(backend, client, ACK));
    }
}

fn check_data_of_direct_connection() {
    for addrs in INTERNAL_FAMILIES {
        let (client, backend) = (addrs.client_pod, addrs.family.remote_backend);
        let data = tcp(backend, client, ACK).with_payload(b"data");
        for segment in [data, tcp(backend, client, FIN | ACK)] {
            let (mut node, syn) = (addrs.node(&[backend]), tcp(client, addrs.cluster_ip, SYN));
            node.assert_pod_dnat(&syn, backend);
            node.assert_passes_veth(TO_POD, &segment);
            assert_remapped_source(&send_request(&mut node, &syn, backend), client);
        }
    }
}

fn check_reset_flow() {
    for addrs in INTERNAL_FAMILIES {
        let (client, backend) = (addrs.client_pod, addrs.family.remote_backend);
        let mut node = addrs.node(&[backend]);
        for flags in [SYN, RST] {
            node.assert_pod_dnat(&tcp(client, addrs.cluster_ip, flags), backend);
        }
        node.assert_passes_veth(FROM_POD, &tcp(client, backend, SYN));
        node.assert_passes_veth(TO_POD, &tcp(backend, client, SYN | ACK));
        assert_eq!(node.flow_and_reply_counts(), (0, 0));
    }
}

fn check_closed_direct_flow() {
    for addrs in INTERNAL_FAMILIES {
        let (client, backend) = (addrs.client_pod, addrs.family.remote_backend);
        let mut node = addrs.node(&[backend]);
        node.assert_pod_dnat(&tcp(client, addrs.cluster_ip, SYN), backend);
        for flags in [SYN, FIN | ACK] {
            let source = send_request(&mut node, &tcp(client, backend, flags), backend);
            assert_remapped_source(&source, client);
        }
        node.assert_pod_dnat(&tcp(client, addrs.cluster_ip, RST), backend);
        for flags in [SYN, ACK] {
            node.assert_passes_veth(FROM_POD, &tcp(client, backend, flags));
        }
    }
}

fn check_tuples_that_have_passed() {
    for addrs in INTERNAL_FAMILIES {
        let (client, backend) = (addrs.client_pod, addrs.family.remote_backend);
        let mut node = addrs.node(&[backend]);
        let (request, reply) = (
            tcp(client, addrs.cluster_ip, ACK),
            tcp(backend, client, ACK),
        );
        node.assert_passes_veth(FROM_POD, &request);
        node.assert_passes_veth(TO_POD, &reply);
        node.assert_pod_dnat(&tcp(client, addrs.cluster_ip, SYN), backend);
        node.assert_reply_to_pod(&tcp(backend, client, SYN | ACK), addrs.cluster_ip, client);
        node.assert_pod_dnat(&request, backend);
        node.assert_reply_to_pod(&reply, addrs.cluster_ip, client);

        let direct = udp(client, backend, b"x");
        node.assert_passes_veth(FROM_POD, &direct);
        node.assert_pod_dnat(&udp(client, addrs.cluster_ip, b"x"), backend);
        assert_remapped_source(&send_request(&mut node, &direct, backend), client);
    }
}
