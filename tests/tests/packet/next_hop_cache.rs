//! Tests the invalidation of the next-hop cache, which avoids a FIB lookup for every packet.

use std::time::Duration;

use crate::{common::node::set_static_neighbour, nat_fast_path::establish_nat_flow, prelude::*};

/// Time after which a cached next hop has expired without the agent's help. An entry lasts at most
/// 256 jiffies of up to 10 ms each.
const CACHE_EXPIRY: Duration = Duration::from_millis(2700);

/// Changes a neighbour's MAC address twice: first with a cache invalidation, then waiting for
/// expiry instead. After each change, `assert_sent_to` checks the destination MAC of packets.
fn assert_follows_mac_change(
    mut node: TestNode,
    neighbour: &str,
    mac: [u8; 6],
    assert_sent_to: impl Fn(&mut TestNode, [u8; 6]),
) {
    let new_mac = [2, 0, 0, 0, 0, 0x68];
    let set_neighbour_mac = |mac| set_static_neighbour(neighbour.parse().unwrap(), mac, "uplink");
    assert_sent_to(&mut node, mac);
    set_neighbour_mac(new_mac);
    node.datapath.services.invalidate_next_hops();
    assert_sent_to(&mut node, new_mac);
    set_neighbour_mac(mac);
    node.wait(CACHE_EXPIRY);
    assert_sent_to(&mut node, mac);
}

pub(crate) fn register_tests() {
    case("DSR: packets go to a backend node's new MAC address after it changes").register(|| {
        run_in_own_netns(|| {
            for family in FAMILIES {
                let node =
                    TestNode::new(&[maglev_service(&[family.vip], &family.remote_pods[..1])])
                        .after_drain_window();
                assert_follows_mac_change(node, "192.168.56.102", REMOTE_MAC, |node, mac| {
                    for packet in [SYN, ACK].map(|flags| family.tcp_to_vip(0, flags)) {
                        let out = packet.clone().with_macs(OWN_DSR_MAC, mac);
                        node.assert_output(first_hook(), &packet, ForwardDsr, &out);
                    }
                });
            }
        });
    });
    case("NAT: replies go to a client's new MAC address after it changes").register(|| {
        run_in_own_netns(|| {
            let mut node = V4.round_robin_node(&[REMOTE]);
            let source = establish_nat_flow(&mut node, 0);
            let reply = tcp(REMOTE, &source, ACK).with_macs(REMOTE_MAC, NODE_MAC);
            assert_follows_mac_change(node, "192.168.56.1", CLIENT_MAC, |node, mac| {
                for _ in 0..2 {
                    assert_eq!(
                        node.assert_verdict(first_hook(), &reply, ReplyNat)[..6],
                        mac
                    );
                }
            });
        });
    });
}
