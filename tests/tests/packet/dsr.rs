//! Tests direct server return (DSR): a packet goes unchanged to the backend's node, which delivers
//! it locally and never forwards it again.

use lb_common::{Addr, PacketTooBigRelayTargets};

use crate::{icmp_errors::icmp_error_about_reply, prelude::*};

/// Returns a test node with a DSR service whose only backend runs on the node `node_name`.
fn node_with_backend_on(node_name: &str, backend: &str) -> TestNode {
    let mut service = with_dsr(rr_service(&[WEB_VIP], &[backend]));
    for endpoint in service.endpoints.values_mut() {
        endpoint.node = Some(node_name.to_owned());
    }
    TestNode::new(&[service])
}

/// Returns a test node with round-robin DSR services for TCP and UDP.
fn dsr_node(family: &FamilyAddrs, backends: &[&str]) -> TestNode {
    TestNode::new(&family.tcp_and_udp_services(backends).map(with_dsr))
}

fn check_path_mtu_relay() {
    let peer = Addr::from(parse_addr(REMOTE).ip());
    for family in FAMILIES {
        let mut node = dsr_node(&family, &family.local_pods[..1]);
        let set_relay = |node: &mut TestNode, target_for_errors_from_nodes| {
            let relay = PacketTooBigRelayTargets {
                target_for_errors_from_routers: peer,
                target_for_errors_from_nodes,
            };
            let relays = [(parse_addr(family.vip).ip(), relay)].into();
            node.datapath
                .set_packet_too_big_relay_targets(&relays)
                .unwrap();
        };
        let error = icmp_error_about_reply(&family, 0, family.vip);
        let relayed = from_dsr_peer(error.clone());
        let out = error.clone().with_macs(OWN_DSR_MAC, REMOTE_MAC);
        set_relay(&mut node, peer);
        node.assert_output(first_hook(), &relayed, ErrorDsr, &out);
        set_relay(&mut node, Addr::UNSPECIFIED);
        node.assert_output(first_hook(), &error, ErrorDsr, &out);
        node.assert_verdict(first_hook(), &relayed, VipError);
        let client = &family.client_addr(0);
        let quote = tcp(family.vip, client, ACK).ip_bytes();
        let unreachable = icmp_error(client, family.vip, IcmpError::HostUnreachable, &quote);
        node.assert_verdict(first_hook(), &unreachable, VipError);
        node.assert_verdict(first_hook(), &family.tcp_to_vip(0, SYN), ForwardLocal);
        node.assert_verdict(first_hook(), &relayed, ErrorLocal);
        node.datapath
            .set_packet_too_big_relay_targets(&[].into())
            .unwrap();
    }
}

pub(crate) fn register_tests() {
    case("DSR: XDP and TC forward the IP packet unchanged to the backend's node").register(|| {
        for family in FAMILIES {
            let mut node = dsr_node(&family, &family.remote_pods[..1]);
            node.assert_unchanged(
                first_hook(),
                &family.tcp_to_vip(0, SYN).with_ttl(1),
                TtlExpired,
            );
            assert_eq!(node.flow_and_reply_counts(), (0, 0));
            for packet in [
                family.tcp_to_vip(0, SYN).with_ttl(2),
                family
                    .tcp_to_vip(0, ACK)
                    .with_payload(b"GET /")
                    .with_extension_headers(),
                udp(&family.client_addr(0), family.vip, b"query"),
            ] {
                let out = packet.clone().with_macs(OWN_DSR_MAC, REMOTE_MAC);
                node.assert_output(first_hook(), &packet, ForwardDsr, &out);
                node.assert_output(TcIngress, &packet, ForwardDsr, &out);
                // XDP leaves a VLAN-tagged packet to TC, which forwards it without the tag.
                let tagged = packet.with_vlan_tags(&[10]);
                node.assert_passes_xdp(&tagged, LeftToTc);
                node.assert_output(TcIngress, &tagged, ForwardDsr, &out);
            }
        }
    });
    case("DSR: only an unknown error about the path MTU is relayed, and the last node drops it")
        .register(check_path_mtu_relay);
    case("DSR: all fragments of a packet go to the same node as the first").register(|| {
        let mut node = dsr_node(&V4, &V4.remote_pods[..1]);
        let datagram = udp(CLIENT, WEB_VIP, &[7; 8000]);
        let out = datagram
            .clone()
            .with_macs(OWN_DSR_MAC, REMOTE_MAC)
            .fragment_for_min_mtu(9);
        for (fragment, out) in datagram.fragment_for_min_mtu(9).iter().zip(out) {
            node.assert_output(first_hook(), fragment, ForwardDsr, &out);
        }
    });
    case("DSR: fragments follow the first one to the backend that has just taken over their slot")
        .register(|| {
            let services = |pod| [maglev_service(&[&format!("{WEB_VIP}/udp")], &[pod])];
            let mut node = TestNode::new(&services(POD));
            node.set_services(&services(V4.remote_pods[0]));
            // Until the next sweep, the slots are not stateless, but their flows need no entries.
            node.end_drain_window();
            for fragment in udp(CLIENT, WEB_VIP, &[7; 8000]).fragment_for_min_mtu(9) {
                node.assert_verdict(first_hook(), &fragment, ForwardDsr);
            }
        });
    case("DSR: round robin alternates local and remote pods, and flows keep their backend")
        .register(|| {
            let mut node = dsr_node(&V4, &[POD, V4.remote_pods[0]]);
            for (n, verdict) in (0..6).zip([ForwardLocal, ForwardDsr].into_iter().cycle()) {
                for flags in [SYN, ACK] {
                    node.assert_verdict(first_hook(), &V4.tcp_to_vip(n, flags), verdict);
                }
            }
            assert_eq!(
                node.flow_state(&V4.client_addr(1)),
                "established",
                "a DSR flow is established without a reply"
            );
            assert_eq!(
                node.flow_state(&V4.client_addr(0)),
                "syn-sent",
                "a local flow waits for the pod's reply"
            );
            node.assert_verdict(first_hook(), &V4.tcp_to_vip(1, FIN | ACK), ForwardDsr);
            assert_eq!(node.flow_state(&V4.client_addr(1)), "closed");
            // An ACK without a flow entry is reset.
            node.assert_verdict(first_hook(), &V4.tcp_to_vip(9, ACK), RefusedReset);
            // An ICMP error about a reply goes to the backend that sent the reply.
            let error = icmp_error_about_reply(&V4, 1, WEB_VIP);
            let out = error.clone().with_macs(OWN_DSR_MAC, REMOTE_MAC);
            node.assert_output(first_hook(), &error, ErrorDsr, &out);
            node.assert_output(TcIngress, &error, ErrorDsr, &out);
            let (error, out) = (
                icmp_error_about_reply(&V4, 0, WEB_VIP),
                icmp_error_about_reply(&V4, 0, POD),
            );
            node.assert_output(
                first_hook(),
                &from_dsr_peer(error),
                ErrorLocal,
                &from_dsr_peer(out),
            );
        });
    case("DSR: packets forwarded by a peer are balanced over local pods only").register(|| {
        for family in FAMILIES {
            let [a, b, _] = family.local_pods;
            let mut node = dsr_node(&family, &[a, b, family.remote_pods[0]]);
            for (n, pod) in (0..6).zip([a, b].into_iter().cycle()) {
                for flags in [SYN, ACK] {
                    node.assert_dnat_to_pod(&from_dsr_peer(family.tcp_to_vip(n, flags)), pod);
                }
                node.assert_reverse_nat(&tcp(pod, &family.client_addr(n), ACK), family.vip);
            }
        }
    });
    case("DSR: a packet forwarded by a peer is never forwarded to another node").register(|| {
        let nat_frontend = "192.168.56.11:81";
        let services = [
            with_dsr(rr_service(&[WEB_VIP], &V4.remote_pods)),
            rr_service(&[nat_frontend], &[REMOTE]),
        ];
        let mut node = TestNode::new(&services);
        let request = tcp(CLIENT, nat_frontend, SYN);
        for hook in [first_hook(), TcIngress] {
            for packet in [
                V4.tcp_to_vip(0, SYN),
                V4.tcp_to_vip(0, ACK),
                request.clone(),
            ] {
                node.assert_unchanged(hook, &from_dsr_peer(packet), NotHere);
            }
        }
        // This also holds for a flow that this node created itself while it announced the VIP.
        node.assert_verdict(first_hook(), &V4.tcp_to_vip(0, SYN), ForwardDsr);
        node.assert_unchanged(first_hook(), &from_dsr_peer(V4.tcp_to_vip(0, ACK)), NotHere);
        node.assert_unchanged(
            first_hook(),
            &from_dsr_peer(icmp_error_about_reply(&V4, 0, WEB_VIP)),
            NotHere,
        );
        // A NAT backend's reply is not translated if it carries the DSR marker, because no peer
        // forwards replies.
        let source = node.assert_nat_forward(first_hook(), &request, REMOTE);
        node.assert_unchanged(
            first_hook(),
            &from_dsr_peer(tcp(REMOTE, &source, ACK)),
            NotOurs,
        );
    });
    case("DSR: a client on the backend's node is served by NAT for the whole flow").register(
        || {
            let (client, remote_pod) = ("192.168.56.102:5000", V4.remote_pods[0]);
            let mut node = dsr_node(&V4, &[remote_pod]);
            let segment = |flags| tcp(client, WEB_VIP, flags).with_macs(REMOTE_MAC, NODE_MAC);
            let source = node.assert_nat_forward(first_hook(), &segment(SYN), remote_pod);
            assert_eq!(
                node.assert_nat_forward(first_hook(), &segment(ACK), remote_pod),
                source
            );
            let reply = tcp(remote_pod, &source, ACK).with_macs(REMOTE_MAC, NODE_MAC);
            let out = reply
                .clone()
                .with_src(WEB_VIP)
                .with_dst(client)
                .forwarded_to(REMOTE_MAC);
            node.assert_output(first_hook(), &reply, ReplyNat, &out);
        },
    );
    case("DSR: falls back to NAT for an off-link node, and drops for an unresolved node").register(
        || {
            node_with_backend_on("far", REMOTE).assert_nat_forward(
                first_hook(),
                &V4.tcp_to_vip(0, SYN),
                REMOTE,
            );
            let mut node = node_with_backend_on("silent", V4.remote_pods[0]);
            node.assert_passes_xdp(&V4.tcp_to_vip(0, SYN), LeftToTc);
            node.assert_unchanged(TcIngress, &V4.tcp_to_vip(0, SYN), NoPeer);
        },
    );
}
