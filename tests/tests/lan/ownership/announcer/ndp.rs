//! Announcing IPv6 VIPs by neighbour discovery (NDP).

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv6Addr},
    time::{Duration, Instant},
};

use lb_model::InterfacesByVip;
use naru_tests::wire::NdpTap;
use tokio::time::sleep;

use super::{AnnouncerNode, Lan, Responder, SHORT_DELAY, command_output};

const VIP6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 0x11);
const OTHER_VIP6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 0x12);

#[test]
fn an_ipv6_vip_is_resolved_by_ndp_and_defended_against_duplicate_address_detection() {
    let lan = Lan::new();
    lan.node.block_on(|| async {
        let node = AnnouncerNode::start().await;
        let mut responder = Responder::start(&node).await;
        responder
            .set_claims(
                &node,
                InterfacesByVip::from([(VIP6.into(), [node.eth0_index].into())]),
            )
            .await;
        node.wait_until_answering().await;
        assert_eq!(lan.resolve_ipv6(VIP6).await, node.mac.to_string());
        assert_eq!(lan.resolve_ipv6(OTHER_VIP6).await, "");
        let status = responder.sole_claim_status(&node);
        assert!(status.requests_received >= 1, "{status:?}");
        assert_eq!(status.requests_received, status.responses_sent);

        // The client's duplicate address detection finds the address in use.
        lan.client.ip("-6 addr add 2001:db8::11/64 dev lan0");
        let began = Instant::now();
        let show = "ip -6 addr show dev lan0";
        while !command_output(&lan.client, show)
            .await
            .contains("dadfailed")
        {
            assert!(
                began.elapsed() < Duration::from_secs(5),
                "duplicate address detection must fail"
            );
            sleep(Duration::from_millis(50)).await;
        }
        lan.client.ip("-6 addr del 2001:db8::11/64 dev lan0");
        responder.deadline.expire_now();
        // The announcer sends unsolicited advertisements for a few more seconds, which can still
        // resolve the client's request.
        let began = Instant::now();
        while !lan.resolve_ipv6(VIP6).await.is_empty() {
            let late = began.elapsed() > Duration::from_secs(10);
            assert!(!late, "the VIP must not resolve after the deadline");
        }
        responder.tear_down();
    });
}

#[test]
fn an_ipv6_vip_is_advertised_by_ndp_and_its_solicited_node_group_stays_joined_while_needed() {
    let lan = Lan::new();
    let tap = NdpTap::open(&lan.client, "lan0");
    lan.node.block_on(|| async {
        let node = AnnouncerNode::start().await;
        // Both addresses end in the same three bytes, so they share a solicited-node multicast
        // group.
        let same_group_vip = Ipv6Addr::new(0x2001, 0xdb8, 0, 1, 0, 0, 0, 0x11);
        let interfaces = BTreeSet::from([node.eth0_index]);
        let both = InterfacesByVip::from([
            (VIP6.into(), interfaces.clone()),
            (same_group_vip.into(), interfaces.clone()),
        ]);
        let group = "ff02::1:ff00:11";
        assert!(!lan.multicast_groups().await.contains(group));
        node.announcer.set_announced_vips(both);
        node.wait_until_answering().await;
        sleep(Duration::from_millis(1500)).await;
        assert!(lan.multicast_groups().await.contains(group));
        for vip in [VIP6, same_group_vip] {
            let rounds = tap.neighbour_advertisements_for(vip);
            assert_eq!(rounds.len(), 2, "at once, and after 1.1 s");
            for frame in rounds {
                assert_eq!(frame[..6], [0x33, 0x33, 0, 0, 0, 1]);
                assert_eq!(frame[6..12], node.mac.0);
                assert_eq!(frame[22..38], vip.octets());
                // The Override flag, then the target link-layer address option.
                assert_eq!(frame[58..62], [0x20, 0, 0, 0]);
                assert_eq!(frame[78..], [&[2, 1], &node.mac.0[..]].concat());
            }
        }
        node.announcer
            .set_announced_vips(InterfacesByVip::from([(same_group_vip.into(), interfaces)]));
        sleep(SHORT_DELAY).await;
        assert!(
            lan.multicast_groups().await.contains(group),
            "the other VIP still needs the group"
        );

        // An interface that is added later joins the groups of VIPs that are already announced.
        lan.node
            .ip("link add eth9 index 99 type veth peer name far9");
        lan.node.ip("link set far9 up");
        let later = BTreeSet::from([node.eth0_index, 99]);
        node.announcer
            .set_announced_vips(InterfacesByVip::from([(same_group_vip.into(), later)]));
        lan.node.ip("link set eth9 up");
        node.wait_until_answering().await;
        sleep(SHORT_DELAY).await;
        let shown = command_output(&lan.node, "ip -6 maddr show dev eth9").await;
        assert!(shown.contains(group));

        node.announcer.set_announced_vips(InterfacesByVip::new());
        sleep(SHORT_DELAY).await;
        assert!(
            !lan.multicast_groups().await.contains(group),
            "no VIP needs the group"
        );
    });
}

#[test]
fn a_neighbour_advertisement_for_the_vip_from_another_host_counts_as_a_conflict() {
    let lan = Lan::new();
    let tap = NdpTap::open(&lan.client, "lan0");
    lan.node.block_on(|| async {
        let node = AnnouncerNode::start().await;
        let interfaces = BTreeSet::from([node.eth0_index]);
        node.announcer
            .set_announced_vips(InterfacesByVip::from([(VIP6.into(), interfaces)]));
        node.wait_until_answering().await;
        sleep(SHORT_DELAY).await;
        // Replay the node's own advertisement with the other host's MAC address.
        let mut frame = tap.neighbour_advertisements_for(VIP6)[0].clone();
        frame[6..12].copy_from_slice(&tap.mac());
        frame[80..86].copy_from_slice(&tap.mac());
        tap.send_frame(&frame);
        node.wait_for_status("a conflict", |status| status[0].conflicts == 1)
            .await;
    });
}

#[test]
fn thousands_of_vips_are_all_announced_and_their_ipv6_multicast_groups_joined() {
    let lan = Lan::new();
    lan.node.block_on(|| async {
        let node = AnnouncerNode::start().await;
        let interfaces = BTreeSet::from([node.eth0_index]);
        // The kernel joins the group of the link-local address at a time of its own, so only the
        // VIPs' groups are counted.
        let vip_groups: BTreeSet<_> = (1..=1000_u16)
            .map(|i| Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00 | i, i))
            .collect();
        let joined = |listing: String| {
            let groups = listing.split_whitespace().flat_map(str::parse::<Ipv6Addr>);
            vip_groups.intersection(&groups.collect()).count()
        };
        let v4 = (0..2000).map(|i| IpAddr::from((0xc612_0000_u32 + i).to_be_bytes()));
        let v6 = (1..=1000_u16).map(|i| IpAddr::from([0x2001, 0xdb8, 0, 0, 0, 0, i, i]));
        let all: InterfacesByVip = v4.chain(v6).map(|vip| (vip, interfaces.clone())).collect();
        node.announcer.set_announced_vips(all);
        node.wait_for_status("every claim has been announced", |status| {
            status.len() == 3000 && status.iter().all(|claim| claim.gratuitous_sent >= 1)
        })
        .await;
        assert_eq!(joined(lan.multicast_groups().await), 1000);
        node.announcer.set_announced_vips(InterfacesByVip::new());
        super::wait_until("the groups are left", async || {
            joined(lan.multicast_groups().await) == 0
        })
        .await;
    });
}
