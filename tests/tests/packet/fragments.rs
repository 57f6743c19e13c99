//! Tests IP fragments. Only the first fragment has ports; later fragments must follow it to the
//! same backend.

use crate::prelude::*;

/// Returns 8,000 bytes in a pattern that reveals misplaced fragments.
fn large_payload() -> Vec<u8> {
    (0..8_000_u32).map(|n| (n % 251) as u8).collect()
}

/// Sends every fragment of `packet`, and asserts that each comes out as the matching fragment of
/// `expected`.
#[track_caller]
fn assert_fragments_become(
    node: &mut TestNode,
    hook: Hook,
    packet: &Packet,
    verdict: Verdict,
    expected: &Packet,
) {
    for (fragment, expected_fragment) in packet
        .fragment_for_min_mtu(77)
        .iter()
        .zip(expected.fragment_for_min_mtu(77))
    {
        node.assert_output(hook, fragment, verdict, &expected_fragment);
    }
}

pub(crate) fn register_tests() {
    case("fragments of a request reach one pod, and those of the reply get the VIP").register(
        || {
            for family in FAMILIES {
                let (client, pod) = (&family.client_addr(0), family.local_pods[0]);
                let mut node = family.round_robin_node(&family.local_pods);
                node.assert_dnat_to_pod(&family.tcp_to_vip(0, SYN), pod);
                for packet in [
                    udp(client, family.vip, &large_payload()),
                    // A TCP segment that a router has fragmented.
                    family.tcp_to_vip(0, ACK).with_payload(&large_payload()),
                ] {
                    let out = packet.clone().with_dst(pod);
                    for hook in [first_hook(), TcIngress] {
                        assert_fragments_become(&mut node, hook, &packet, ForwardLocal, &out);
                    }
                }
                let reply = udp(pod, client, &large_payload());
                let out = reply.clone().with_src(family.vip);
                assert_fragments_become(&mut node, TcEgress, &reply, ReplyLocal, &out);
            }
        },
    );
    case("fragments are translated by NAT in both directions").register(|| {
        let mut node = V4.round_robin_node(&[REMOTE]);
        let query = udp(CLIENT, WEB_VIP, &large_payload());
        let first =
            node.assert_verdict(first_hook(), &query.fragment_for_min_mtu(77)[0], ForwardNat);
        let port = u16::from_be_bytes([first[34], first[35]]);
        let source = &format!("192.168.56.101:{port}");
        let out = query
            .clone()
            .with_src(source)
            .with_dst(REMOTE)
            .forwarded_to(REMOTE_MAC);
        assert_fragments_become(&mut node, first_hook(), &query, ForwardNat, &out);
        let reply = udp(REMOTE, source, &large_payload()).with_macs(REMOTE_MAC, NODE_MAC);
        let out = reply
            .clone()
            .with_src(WEB_VIP)
            .with_dst(CLIENT)
            .forwarded_to(CLIENT_MAC);
        assert_fragments_become(&mut node, first_hook(), &reply, ReplyNat, &out);
    });
    case("a later fragment without its first is dropped at a VIP, passed at a host IP").register(
        || {
            let host = "192.168.56.101:53";
            let frontends = [WEB_VIP, host].map(|address| format!("{address}/udp"));
            let mut node = TestNode::new(&[rr_service(&[&frontends[0], &frontends[1]], &[POD])]);
            let fragments =
                |client, vip, id| udp(client, vip, &large_payload()).fragment_for_min_mtu(id);
            for fragment in &fragments(CLIENT, WEB_VIP, 8)[1..] {
                node.assert_unchanged(first_hook(), fragment, VipFragment);
            }
            // A first fragment does not match later fragments with another IP ID or from another
            // client.
            node.assert_verdict(
                first_hook(),
                &fragments(CLIENT, WEB_VIP, 9)[0],
                ForwardLocal,
            );
            node.assert_unchanged(
                first_hook(),
                &fragments(CLIENT, WEB_VIP, 10)[1],
                VipFragment,
            );
            node.assert_unchanged(
                first_hook(),
                &fragments("192.168.56.2:40000", WEB_VIP, 9)[1],
                VipFragment,
            );
            node.assert_unchanged(first_hook(), &fragments(CLIENT, host, 8)[1], HostPort);
        },
    );
    case("a later fragment never gets the ports of an earlier packet with its IP ID").register(
        || {
            for family in FAMILIES {
                let (client, pod) = (&family.client_addr(0), family.local_pods[0]);
                let mut node = family.round_robin_node(&[pod]);
                node.assert_dnat_to_pod(&udp(client, family.vip, b"query"), pod);
                let reply = udp(pod, client, &large_payload());
                let out = reply.clone().with_src(family.vip);
                assert_fragments_become(&mut node, TcEgress, &reply, ReplyLocal, &out);
                let unrelated = udp(&pod.replace(":3000", ":4000"), client, &large_payload());
                assert_fragments_become(&mut node, TcEgress, &unrelated, NotOurs, &unrelated);
            }
        },
    );
    case("without backends, a first fragment is refused and later ones are dropped").register(
        || {
            let mut node = V4.round_robin_node(&[]);
            let fragments = udp(CLIENT, WEB_VIP, &large_payload()).fragment_for_min_mtu(8);
            node.assert_verdict(first_hook(), &fragments[0], RefusedUnreachable);
            node.assert_unchanged(first_hook(), &fragments[1], VipFragment);
        },
    );
    case("an IPv6 atomic fragment is forwarded like an unfragmented packet").register(|| {
        let packet = udp(&V6.client_addr(0), V6.vip, b"atomic");
        let out = packet.clone().with_dst(V6.local_pods[0]);
        assert_fragments_become(
            &mut V6.round_robin_node(&V6.local_pods),
            first_hook(),
            &packet,
            ForwardLocal,
            &out,
        );
    });
}
