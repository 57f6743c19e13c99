//! Tests NAT of ICMP errors for stateful and stateless flows. The receiver of an error must find
//! the packet that it sent in the quote.

use IcmpError::{HostUnreachable, TimeExceeded};
use naru_tests::ip;

use crate::{
    common::node::{DEVICES, set_static_neighbour},
    prelude::*,
};

const ICMP_ERRORS: [IcmpError; 3] = [IcmpError::TooBig(1280), HostUnreachable, TimeExceeded];

/// Returns a client's TCP SYN and UDP query to the VIP.
fn tcp_and_udp_requests(family: &FamilyAddrs) -> [Packet; 2] {
    let query = udp(&family.client_addr(0), family.vip, b"query of some length");
    [family.tcp_to_vip(0, SYN), query]
}

/// Returns client packets, each with whether its flow is to be tested with a flow entry.
fn stateful_and_stateless_requests(family: &FamilyAddrs) -> [(bool, Packet); 3] {
    let [request, query] = tcp_and_udp_requests(family);
    [(true, request.clone()), (true, query), (false, request)]
}

/// Returns an ICMP "packet too big" error, addressed to `from`, about a segment that `from` sent to
/// client `n`.
pub(crate) fn icmp_error_about_reply(family: &FamilyAddrs, n: u16, from: &str) -> Packet {
    let client = &family.client_addr(n);
    let sent = tcp(from, client, ACK).with_payload(&[7; 60]);
    icmp_error(client, from, IcmpError::TooBig(1280), &sent.ip_bytes())
}

/// Returns a node whose TCP connections to the VIP need no flow entries.
fn stateless_node(family: &FamilyAddrs, backend: &str) -> TestNode {
    TestNode::new(&family.maglev_services(&[backend])).after_drain_window()
}

pub(crate) fn register_tests() {
    case("ICMP error about a reply reaches the local pod, quoting what the pod sent").register(
        || {
            for family in FAMILIES {
                let (vip, pod, router) =
                    (family.vip, family.local_pods[0], &family.client_addr(0)[..]);
                for (is_stateful, request) in stateful_and_stateless_requests(&family) {
                    let mut node = match is_stateful {
                        true => family.round_robin_node(&[pod]),
                        false => stateless_node(&family, pod),
                    };
                    node.assert_dnat_to_pod(&request, pod);
                    let sent = request
                        .clone()
                        .with_src(pod)
                        .with_dst(router)
                        .with_payload(&[7; 40]);
                    let on_wire = sent.clone().with_src(vip);
                    // Test the minimum quote of 8 bytes after the IP header, and a longer one.
                    for (error_kind, length) in ICMP_ERRORS
                        .iter()
                        .flat_map(|error| [(*error, 8), (*error, 28)])
                    {
                        let length = length + if vip.starts_with('[') { 40 } else { 20 };
                        let frame =
                            icmp_error(router, vip, error_kind, &on_wire.ip_bytes()[..length]);
                        let out = icmp_error(router, pod, error_kind, &sent.ip_bytes()[..length]);
                        for hook in [first_hook(), TcIngress] {
                            node.assert_output(hook, &frame, ErrorLocal, &out);
                        }
                    }
                }
            }
        },
    );
    case("ICMP error about a reply is translated and sent to the remote NAT backend").register(
        || {
            for family in FAMILIES {
                let (vip, remote, router) = (
                    family.vip,
                    family.remote_backend,
                    &family.client_addr(0)[..],
                );
                let mut node = family.round_robin_node(&[remote]);
                for request in tcp_and_udp_requests(&family) {
                    let source = &node.assert_nat_forward(first_hook(), &request, remote);
                    let sent = request.clone().with_src(remote).with_dst(source).ip_bytes();
                    let on_wire = request.with_src(vip).with_dst(router).ip_bytes();
                    let frame = icmp_error(router, vip, IcmpError::TooBig(1280), &on_wire);
                    let out = icmp_error(source, remote, IcmpError::TooBig(1280), &sent);
                    node.assert_output(
                        first_hook(),
                        &frame,
                        ErrorNat,
                        &out.forwarded_to(REMOTE_MAC),
                    );
                }
            }
        },
    );
    case("ICMP error about a packet to a remote NAT backend reaches the client").register(|| {
        for family in FAMILIES {
            let (remote, client) = (family.remote_backend, &family.client_addr(0));
            let mut node = family.round_robin_node(&[remote]);
            for request in tcp_and_udp_requests(&family) {
                let source = &node.assert_nat_forward(first_hook(), &request, remote);
                let forwarded = request.clone().with_src(source).with_dst(remote).ip_bytes();
                for error_kind in ICMP_ERRORS {
                    let frame = icmp_error(remote, source, error_kind, &forwarded);
                    let out = icmp_error(family.vip, client, error_kind, &request.ip_bytes());
                    let frame = frame.with_macs(REMOTE_MAC, NODE_MAC);
                    node.assert_output(
                        first_hook(),
                        &frame,
                        ErrorReply,
                        &out.forwarded_to(CLIENT_MAC),
                    );
                }
            }
        }
    });
    case("ICMP error from a local pod or from the node gets the VIP as its source").register(
        || {
            for family in FAMILIES {
                let (pod, client) = (family.local_pods[0], &family.client_addr(0));
                for (is_stateful, request) in stateful_and_stateless_requests(&family) {
                    let mut node = match is_stateful {
                        true => family.round_robin_node(&[pod]),
                        false => stateless_node(&family, pod),
                    };
                    node.assert_dnat_to_pod(&request, pod);
                    let delivered = request.clone().with_dst(pod).ip_bytes();
                    for source in [pod, family.bridge_ip] {
                        let frame = icmp_error(source, client, HostUnreachable, &delivered);
                        let out =
                            icmp_error(family.vip, client, HostUnreachable, &request.ip_bytes());
                        node.assert_output(TcEgress, &frame, ErrorReply, &out);
                    }
                }
                // An error about a connection to the pod's own IP is not translated.
                let (mut node, to_pod_ip) = (stateless_node(&family, pod), tcp(client, pod, SYN));
                node.assert_unchanged(first_hook(), &to_pod_ip, NotOurs);
                let frame = icmp_error(
                    family.bridge_ip,
                    client,
                    HostUnreachable,
                    &to_pod_ip.ip_bytes(),
                );
                node.assert_unchanged(TcEgress, &frame, NotOurs);
            }
        },
    );
    case("ICMP error without a flow is dropped at a VIP and passed at a host IP").register(|| {
        let mut node = TestNode::new(&[maglev_service(&[WEB_VIP, V4.second_frontend], &[POD])])
            .after_drain_window();
        node.assert_unchanged(
            first_hook(),
            &icmp_error_about_reply(&V4, 0, "192.168.56.101:61500"),
            NotOurs,
        );
        let error = icmp_error_about_reply(&V4, 0, V4.second_frontend);
        node.assert_unchanged(first_hook(), &error, VipError);
        node.assert_dnat_to_pod(&V4.tcp_to_vip(0, SYN).with_dst(V4.second_frontend), POD);
        let sent = tcp(POD, CLIENT, ACK).with_payload(&[7; 60]).ip_bytes();
        let out = icmp_error(CLIENT, POD, IcmpError::TooBig(1280), &sent);
        node.assert_output(first_hook(), &error, ErrorLocal, &out);
    });
    case("ICMP error about a local Maglev flow goes to its backend after a change").register(
        || {
            for family in FAMILIES {
                let [a, b, _] = family.local_pods;
                let mut node = stateless_node(&family, a);
                node.assert_dnat_to_pod(&family.tcp_to_vip(0, SYN), a);
                node.set_services(&family.maglev_services(&[&format!("{a}!"), b]));
                let error = |n| icmp_error_about_reply(&family, n, family.vip);
                node.assert_output(
                    first_hook(),
                    &error(0),
                    ErrorLocal,
                    &icmp_error_about_reply(&family, 0, a),
                );
                node.assert_dnat_to_pod(&family.tcp_to_vip(1, SYN), b);
                node.assert_output(
                    first_hook(),
                    &error(1),
                    ErrorLocal,
                    &icmp_error_about_reply(&family, 1, b),
                );
            }
        },
    );
    case("ICMP error about a stateless flow is forwarded by DSR at most once").register(|| {
        for family in FAMILIES {
            let mut node = stateless_node(&family, family.remote_pods[0]);
            let error = icmp_error_about_reply(&family, 0, family.vip);
            let out = error.clone().with_macs(OWN_DSR_MAC, REMOTE_MAC);
            node.assert_output(first_hook(), &error, ErrorDsr, &out);
            node.assert_unchanged(first_hook(), &from_dsr_peer(error.clone()), NotHere);
            // An error that a peer has forwarded is delivered to the local pod.
            let pod = family.local_pods[0];
            let out = from_dsr_peer(icmp_error_about_reply(&family, 0, pod));
            let mut node = stateless_node(&family, pod);
            node.assert_backend(&from_dsr_peer(family.tcp_to_vip(0, SYN)), pod);
            node.assert_output(first_hook(), &from_dsr_peer(error), ErrorLocal, &out);
        }
    });
    case("a packet that exceeds the MTU towards the backend gets ICMP too big").register(|| {
        for family in FAMILIES {
            let mut node = family.round_robin_node(&[family.low_mtu_backend]);
            let big = family.tcp_to_vip(0, SYN).with_payload(&[7; 1400]);
            // XDP cannot tell an oversized packet from a GRO packet, so it leaves the decision to
            // TC.
            node.assert_passes_xdp(&big, LeftToTc);
            let out = big.icmp_error_response(IcmpError::TooBig(1280));
            node.assert_output(TcIngress, &big, TooBig, &out);
            let fits = family.tcp_to_vip(0, SYN).with_payload(&[7; 1280 - 60]);
            node.assert_verdict_and_action(first_hook(), &fits, ForwardNat, HookAction::Redirect);
        }
        let mut node = V4.round_robin_node(&[V4.low_mtu_backend]);
        // "Packet too big" is still sent during a second in which the rate limit for refusals is
        // exhausted.
        let stray = tcp("192.168.56.8:40000", WEB_VIP, ACK).to_bytes();
        let is_limited = |node: &mut TestNode| node.send_unchecked(&stray) == stray;
        let big = V4.tcp_to_vip(0, SYN).with_payload(&[7; 1400]);
        let sent_while_limited = (0..10).any(|_| {
            is_limited(&mut node);
            node.datapath.set_remaining_refusals(0);
            let before = is_limited(&mut node);
            node.assert_verdict(TcIngress, &big, TooBig);
            before && is_limited(&mut node)
        });
        assert!(sent_while_limited, "refusals were never rate-limited");
        let without_df = udp(CLIENT, WEB_VIP, &[7; 1400]).without_df_flag();
        let first = node.assert_verdict_and_action(
            TcIngress,
            &without_df,
            ForwardNat,
            HookAction::Redirect,
        );
        // The first fragment has the flag "more fragments", and the largest multiple of 8 bytes.
        assert_eq!(
            (first.len(), &first[20..22]),
            (14 + 20 + 1256, &[0x20, 0][..])
        );
        let frame = without_df.to_bytes();
        let tagged = [&frame[..12], &[0x81, 0x00, 0, 0], &frame[12..]].concat();
        node.assert_verdict(TcIngress, &tagged, Uncut);
    });
    case("packet without DF is forwarded if it exceeds only the path MTU").register(|| {
        // No other case uses this host. The FIB lookup treats a locked MTU like a learned one.
        let uplink = DEVICES[0].name;
        set_static_neighbour([192, 168, 56, 177].into(), REMOTE_MAC, uplink);
        ip(&format!(
            "route replace 192.168.56.177 dev {uplink} mtu lock 1280"
        ));
        let mut node = V4.round_robin_node(&["192.168.56.177:3000"]);
        let datagram = udp(CLIENT, WEB_VIP, &[7; 1400]);
        node.assert_verdict(TcIngress, &datagram, TooBig);
        let without_df = datagram.without_df_flag();
        node.assert_verdict_and_action(TcIngress, &without_df, ForwardNat, HookAction::Redirect);
    });
}
