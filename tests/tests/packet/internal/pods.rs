//! Tests the translation of a pod's packets to a service, and of their replies.

use std::{net::SocketAddr, time::Duration};

use aya::maps::HashMap;
use lb_common::{BridgePort, LinkProperty};
use lb_model::Service;
use naru_tests::ip;
use socket2::{Domain, Socket, Type};

use super::{fixtures::*, veth_assertions::*};
use crate::{
    common::{
        node::{find_device, neighbour_mac},
        veths::{BRIDGED_VETH, ROUTED_VETH, create_veths},
    },
    prelude::*,
    retries::build_refusal,
};

pub(super) fn register_tests() {
    case("pod client: a request gets DNAT and its reply reverse NAT, on the client's veth")
        .register(check_request_and_reply);
    case("pod client: IP options, extension headers and fragments are translated")
        .register(check_unusual_headers);
    case("pod client: packets that are not for a service pass both programs unchanged")
        .register(check_unrelated_packets);
    case("pod client: a flow keeps its backend, and is counted for it").register(check_balancing);
    case("pod client: session affinity binds a pod to one backend").register(check_affinity);
    case("pod client: a frame for a backend on the same bridge gets that backend's MAC address")
        .register(check_bridged_backend);
    case(
        "pod client: a container on an attached bridge is an external client, but for cluster IPs",
    )
    .register(check_container_on_attached_bridge);
    case("pod client: a pod that is its own backend sees the frontend as the client")
        .register(check_hairpin);
    case("pod client: a retry follows a refusal, silence or port unreachable")
        .register(check_retries);
    case("pod client: SCTP keeps its ports and its checksum").register(check_sctp);
    case("pod client: a socket of the node that is bound to a cluster IP takes its packets")
        .register(|| run_in_own_netns(check_bound_socket));
    case("pod client: the veth programs leave the flows of external clients alone")
        .register(check_external_flow);
}

fn check_request_and_reply() {
    for (addrs, transport) in families_and_transports() {
        let (family, client) = (&addrs.family, addrs.client_pod);
        for (frontend, backend) in [
            (addrs.cluster_ip, family.local_pods[0]),
            (addrs.cluster_ip, family.remote_backend),
            (family.vip, family.remote_backend),
            // A socket that is older than the pod's programs is connected to an alias.
            (addrs.alias, family.local_pods[0]),
        ] {
            let mut node = addrs.node(&[backend]);
            for (sent, answered) in [(SYN, SYN | ACK), (ACK, ACK), (FIN | ACK, FIN | ACK)] {
                node.assert_pod_dnat(&transport.packet(client, frontend, sent), backend);
                let reply = transport.packet(backend, client, answered);
                match backend == family.remote_backend {
                    true => node.assert_unchanged(first_hook(), &reply, NotOurs),
                    false => node.assert_passes_veth(FROM_POD, &reply),
                }
                node.assert_reply_to_pod(&reply, frontend, client);
            }
            assert_eq!(node.flow_and_reply_counts(), (1, 1));
        }
    }
}

fn check_retries() {
    for (addrs, transport) in families_and_transports() {
        let ([first, second, _], client) = (addrs.family.remote_pods, addrs.client_pod);
        let mut node = addrs.node_with_services(&addrs.services(&[first, second]));
        let request = transport
            .packet(client, addrs.cluster_ip, SYN)
            .with_payload(b"");
        node.assert_pod_dnat(&request, first);
        node.assert_pod_dnat(&request.clone().with_src(&with_port(client, 9)), second);
        let is_tcp = matches!(transport, Transport::Tcp);
        let refuse = |from| match is_tcp {
            true => build_refusal(from, client),
            false => icmp_error(
                from,
                client,
                IcmpError::PortUnreachable,
                &request.clone().with_dst(from).ip_bytes(),
            ),
        };
        let delivered = match is_tcp {
            true => refuse(addrs.cluster_ip).into_unacceptable_ack(),
            false => refuse(addrs.cluster_ip),
        };
        node.assert_passes_as(TO_POD, &refuse(first), &delivered);
        node.assert_pod_dnat(&request, second);
        node.wait(TICK);
        node.assert_pod_dnat(&request, if is_tcp { first } else { second });
    }
}

fn check_unusual_headers() {
    for (addrs, transport) in families_and_transports() {
        let (client, frontend) = (addrs.client_pod, addrs.cluster_ip);
        let backend = addrs.family.remote_backend;
        let mut node = addrs.node(&[backend]);
        let add_options =
            |packet: Packet| packet.with_ipv4_options(&[1; 8]).with_extension_headers();
        node.assert_pod_dnat(
            &add_options(transport.packet(client, frontend, SYN)),
            backend,
        );
        let reply = add_options(transport.packet(backend, client, SYN | ACK));
        node.assert_reply_to_pod(&reply, frontend, client);
        let fragments = |src, dst| {
            let packet = transport.packet(src, dst, ACK).with_payload(&[7; 3_000]);
            packet.fragment_for_min_mtu(9)
        };
        for (hook, sent, expected) in [
            (
                FROM_POD,
                fragments(client, frontend),
                fragments(client, backend),
            ),
            (
                TO_POD,
                fragments(backend, client),
                fragments(frontend, client),
            ),
        ] {
            // The ports of a later fragment are unknown before the first one.
            node.assert_passes_veth(hook, &sent[1]);
            for (fragment, expected) in sent.iter().zip(&expected) {
                node.assert_passes_as(hook, fragment, expected);
            }
        }
    }
}

fn check_unrelated_packets() {
    for addrs in INTERNAL_FAMILIES {
        let (client, backend) = (addrs.client_pod, addrs.family.local_pods[0]);
        let mut node = addrs.node(&[backend]);
        let mut bad_version = tcp(client, addrs.cluster_ip, SYN).to_bytes();
        bad_version[14] ^= 0x10;
        let frames: [&dyn ToFrameBytes; 8] = [
            &tcp(client, backend, SYN),
            &udp(client, backend, b"query").with_extension_headers(),
            &tcp(backend, client, SYN | ACK),
            &tcp(client, &with_port(addrs.cluster_ip, 81), SYN),
            // kube-proxy's rules may translate this connection.
            &tcp(client, addrs.cluster_ip, ACK),
            &echo_request(client, addrs.cluster_ip),
            &bad_version,
            &[&[0xff; 6][..], &CLIENT_MAC, &[0x08, 0x06], &[0; 28]].concat(),
        ];
        for frame in frames {
            node.assert_passes_veth(FROM_POD, frame);
            node.assert_passes_veth(TO_POD, frame);
        }
        assert_eq!(node.flow_and_reply_counts(), (0, 0));
    }
}

fn check_balancing() {
    for (addrs, transport) in families_and_transports() {
        let pods = addrs.family.local_pods;
        let mut node = addrs.node(&pods);
        let mut bytes = 0;
        for (sent, answered) in [(SYN, SYN | ACK), (ACK, ACK)] {
            for (port, pod) in (40_000..40_006).zip(pods.into_iter().cycle()) {
                let client = &with_port(addrs.client_pod, port);
                let request = transport.packet(client, addrs.cluster_ip, sent);
                node.assert_pod_dnat(&request, pod);
                let reply = transport.packet(pod, client, answered);
                node.assert_reply_to_pod(&reply, addrs.cluster_ip, client);
                bytes += request.to_bytes().len() as u64;
            }
        }
        let index = u32::from(transport == Transport::Udp);
        let stats = node.datapath.stats().service_stats(index).unwrap();
        assert_eq!(stats.flows_started, 6);
        assert_eq!(
            (stats.packets_from_clients, stats.bytes_from_clients),
            (12, bytes)
        );
        assert_eq!(
            (stats.packets_to_clients, stats.bytes_to_clients),
            (12, bytes)
        );
    }
}

fn check_affinity() {
    for (addrs, transport) in families_and_transports() {
        let pods = addrs.family.local_pods;
        let mut node =
            addrs.node_with_services(&addrs.services(&pods[..2]).map(|service| Service {
                affinity_timeout: Some(Duration::from_secs(60)),
                ..service
            }));
        for port in 40_000..40_003 {
            for (client, backend) in [(addrs.client_pod, pods[0]), (pods[2], pods[1])] {
                let request = transport.packet(&with_port(client, port), addrs.cluster_ip, SYN);
                node.assert_pod_dnat(&request, backend);
            }
        }
    }
}

fn check_bridged_backend() {
    for (addrs, transport) in families_and_transports() {
        let [resolved, _, unresolved] = addrs.family.local_pods;
        for (backend, dst_mac) in [
            (resolved, neighbour_mac(find_device("pods"), 2)),
            (unresolved, NODE_MAC),
            (addrs.family.remote_backend, NODE_MAC),
        ] {
            let mut node = addrs.node(&[backend]);
            for flags in [SYN, ACK] {
                let request = transport.packet(addrs.client_pod, addrs.cluster_ip, flags);
                let expected = request
                    .clone()
                    .with_dst(backend)
                    .with_macs(CLIENT_MAC, dst_mac);
                node.assert_passes_as(VethHook::sent_into(BRIDGED_VETH), &request, &expected);
            }
        }
    }
}

fn check_container_on_attached_bridge() {
    for (addrs, transport) in families_and_transports() {
        let (client, backend) = (addrs.client_pod, addrs.family.remote_backend);
        let mut node = addrs.node(&[backend]);
        let mut ports: HashMap<_, LinkProperty, BridgePort> =
            node.datapath.pins().open_agent_map("LINK_PROPERTIES");
        let port = BridgePort::new(ifindex_of("uplink"), [2, 0, 0, 0, 0, 1]);
        ports
            .insert(
                &LinkProperty::bridge_port(ifindex_of(ROUTED_VETH)),
                &port,
                0,
            )
            .unwrap();
        node.assert_passes_veth(FROM_POD, &transport.packet(client, addrs.family.vip, SYN));
        node.assert_pod_dnat(&transport.packet(client, addrs.cluster_ip, SYN), backend);
    }
}

fn check_hairpin() {
    for (addrs, transport) in families_and_transports() {
        let (backend, frontend) = (addrs.family.local_pods[0], addrs.cluster_ip);
        let client = &with_port(backend, 40_000);
        let mut node = addrs.node(&[backend]);
        let source = &node.assert_hairpin(&transport.packet(client, frontend, SYN), backend);
        assert_remapped_source(source, frontend);
        for flags in [SYN | ACK, ACK] {
            let restored = reflected(transport.packet(frontend, client, flags));
            node.assert_redirected_as(
                FROM_POD,
                &transport.packet(backend, source, flags),
                &restored,
            );
            let request = transport.packet(client, frontend, ACK);
            assert_eq!(&node.assert_hairpin(&request, backend), source);
            // A redirected packet also passes the egress program of the veth.
            node.assert_passes_veth(TO_POD, &restored);
            node.assert_passes_veth(TO_POD, &request.with_src(source).with_dst(backend));
        }
    }
}

fn check_sctp() {
    for addrs in INTERNAL_FAMILIES {
        let (client, backend) = (addrs.client_pod, addrs.family.remote_backend);
        let frontend = &with_port(addrs.cluster_ip, 3_000);
        let mut node = addrs.node_with_services(&[Service {
            cluster_ip_frontends: [parse_frontend(&format!("{frontend}/sctp"))].into(),
            ..rr_service(&[], &[backend])
        }]);
        node.assert_pod_dnat(&sctp(client, frontend, b"chunk"), backend);
        node.assert_reply_to_pod(&sctp(backend, client, b"chunk"), frontend, client);
        // SCTP ports cannot be translated, so an association with the same tuple is dropped.
        node.assert_dropped(FROM_POD, &sctp(client, backend, b"chunk"), PortsExhausted);
    }
}

/// Binds a UDP socket with `SO_REUSEADDR`. Closing a socket may not free its port at once, because the
/// child process of another test can hold a copy until it calls `exec`.
fn bind_shared_port(addr: SocketAddr) -> Socket {
    let socket = Socket::new(Domain::for_address(addr), Type::DGRAM, None).unwrap();
    socket.set_reuse_address(true).unwrap();
    socket.bind(&addr.into()).unwrap();
    socket
}

fn check_bound_socket() {
    create_veths();
    for addrs in INTERNAL_FAMILIES {
        let backend = addrs.family.local_pods[0];
        let mut node = addrs.node(&[backend]);
        let query = |port| {
            udp(
                &with_port(addrs.client_pod, port),
                addrs.cluster_ip,
                b"query",
            )
        };
        let cluster_ip = parse_addr(addrs.cluster_ip).ip();
        let (wildcard, flags) = match cluster_ip.is_ipv4() {
            true => ("0.0.0.0:80", ""),
            false => ("[::]:80", "nodad"),
        };
        ip(&format!("addr add {cluster_ip} dev lo {flags}"));
        let _server = bind_shared_port(parse_addr(wildcard));
        node.assert_pod_dnat(&query(40_000), backend);
        let _cache = bind_shared_port(parse_addr(addrs.cluster_ip));
        node.assert_passes_veth(FROM_POD, &query(40_001));
        node.assert_pod_dnat(&query(40_000), backend);
    }
}

fn check_external_flow() {
    for (addrs, transport) in families_and_transports() {
        let (family, client) = (&addrs.family, &addrs.family.client_addr(0));
        let pod = family.local_pods[0];
        let mut node = addrs.node(&[pod]);
        let request = transport.packet(client, family.vip, SYN);
        node.assert_dnat_to_pod(&request, pod);
        node.assert_passes_veth(TO_POD, &request.clone().with_dst(pod));
        let reply = transport.packet(pod, client, SYN | ACK);
        node.assert_passes_veth(FROM_POD, &reply);
        node.assert_reverse_nat(&reply, family.vip);
        // A pod that forges the client's address cannot use its flow.
        node.assert_passes_veth(FROM_POD, &request);
    }
}
