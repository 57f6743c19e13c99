//! Tests for building and parsing ARP and NDP frames. The frames are written by hand from RFC 826
//! ("Packet format"), RFC 5227, and RFC 4861, sections 4.3, 4.4 and 4.6.1.

use std::net::{Ipv4Addr, Ipv6Addr};

use proptest::prelude::*;

use super::{NeighbourProtocol::*, *};

const LOCAL_MAC: Mac = Mac([0x02, 0, 0, 0, 0, 0x0a]);
const PEER_MAC: Mac = Mac([0x02, 0, 0, 0, 0, 0x0b]);
const VIP: Ipv4Addr = Ipv4Addr::new(192, 168, 56, 11);
const VIP6: Ipv6Addr = Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, 0x11);

/// A neighbour advertisement to all nodes: "fd00::11 is at 02:00:00:00:00:0a".
#[rustfmt::skip]
const ADVERTISEMENT: [u8; 86] = [
    0x33, 0x33, 0x00, 0x00, 0x00, 0x01,     // to all nodes
    0x02, 0x00, 0x00, 0x00, 0x00, 0x0a,
    0x86, 0xdd,                             // IPv6
    0x60, 0x00, 0x00, 0x00,
    0x00, 32, 58, 255,                      // length, ICMPv6, hop limit
    0xfd, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0x11,
    0xff, 0x02, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1,
    136, 0, 0xbf, 0x1c,                     // advertisement, checksum
    0x20, 0, 0, 0,                          // Override
    0xfd, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0x11,
    2, 1, 0x02, 0x00, 0x00, 0x00, 0x00, 0x0a,
];

/// Builds a broadcast ARP frame from `LOCAL_MAC` and `VIP`. `operation` is 1 for a request and 2
/// for a reply.
fn arp_frame(operation: u8, target: Mac, target_addr: Ipv4Addr) -> Vec<u8> {
    // EtherType ARP, hardware type Ethernet, protocol type IPv4, address lengths, operation.
    let fixed = [0x08, 0x06, 0x00, 0x01, 0x08, 0x00, 6, 4, 0x00, operation];
    let sender = [&LOCAL_MAC.0[..], &VIP.octets()].concat();
    let target = [&target.0[..], &target_addr.octets()].concat();
    [&[0xff; 6][..], &LOCAL_MAC.0, &fixed, &sender, &target].concat()
}

/// Builds a frame in which `LOCAL_MAC` claims the VIP, and overwrites the bytes at the given
/// offsets.
fn patched_frame(protocol: NeighbourProtocol, changes: &[(usize, &[u8])]) -> Vec<u8> {
    let mut frame = match protocol {
        Arp => arp_frame(1, Mac::ZERO, Ipv4Addr::new(192, 168, 56, 100)),
        Ndp => ADVERTISEMENT.to_vec(),
    };
    for (offset, bytes) in changes {
        frame[*offset..offset + bytes.len()].copy_from_slice(bytes);
    }
    frame
}

type Case = (
    &'static str,
    NeighbourProtocol,
    &'static [(usize, &'static [u8])],
);

#[test]
fn sender_is_parsed_from_requests_replies_solicitations_and_advertisements() {
    let cases: [Case; 7] = [
        ("a request", Arp, &[]),
        ("a neighbour refreshes its entry", Arp, &[(0, &PEER_MAC.0)]),
        ("a reply", Arp, &[(21, &[2])]),
        ("an advertisement", Ndp, &[]),
        ("by unicast", Ndp, &[(0, &PEER_MAC.0)]),
        // A solicitation claims its source address, whatever its target is.
        (
            "a solicitation",
            Ndp,
            &[(54, &[135]), (77, &[0x12]), (78, &[1])],
        ),
        ("without the option, by its sender", Ndp, &[(78, &[9])]),
    ];
    for (description, protocol, changes) in cases {
        let vip = match protocol {
            Arp => VIP.into(),
            Ndp => VIP6.into(),
        };
        let mut frame = patched_frame(protocol, changes);
        assert_eq!(
            protocol.parse_sender(PEER_MAC, &frame),
            Some((LOCAL_MAC, vip)),
            "{description}"
        );
        frame.resize(100, 0x5a);
        assert_eq!(
            protocol.parse_sender(PEER_MAC, &frame),
            Some((LOCAL_MAC, vip)),
            "padded"
        );
    }
}

#[test]
fn arp_ndp_parser_ignores_malformed_frames_dad_probes_and_frames_for_other_hosts() {
    let cases: [Case; 21] = [
        ("to another host", Arp, &[(0, &[0x02, 0, 0, 0, 0, 0x0c])]),
        ("to a group", Arp, &[(0, &[0x01, 0, 0x5e, 0, 0, 1])]),
        ("not ARP", Arp, &[(12, &[0x08, 0x00])]),
        ("not Ethernet", Arp, &[(14, &[0, 6])]),
        ("not IPv4", Arp, &[(16, &[0x86, 0xdd])]),
        ("a wrong hardware address length", Arp, &[(18, &[8])]),
        ("a wrong length of protocol addresses", Arp, &[(19, &[16])]),
        ("sent by a group", Arp, &[(22, &[0xff; 6])]),
        ("sent by nobody", Arp, &[(22, &[0; 6])]),
        ("a probe has no address yet", Arp, &[(28, &[0; 4])]),
        ("to another host", Ndp, &[(0, &[2, 0, 0, 0, 0, 0x0c])]),
        ("not IPv6", Ndp, &[(12, &[0x08, 0x00])]),
        ("not ICMPv6", Ndp, &[(20, &[17])]),
        ("through a router", Ndp, &[(21, &[254])]),
        ("another type", Ndp, &[(54, &[134])]),
        ("another code", Ndp, &[(55, &[1])]),
        ("longer than the frame", Ndp, &[(19, &[33])]),
        ("an option without a length", Ndp, &[(79, &[0])]),
        ("an option beyond the end", Ndp, &[(79, &[2])]),
        ("by a group", Ndp, &[(80, &[0xff; 6])]),
        (
            "a probe has no address yet",
            Ndp,
            &[(54, &[135]), (22, &[0; 16])],
        ),
    ];
    for (description, protocol, changes) in cases {
        let frame = patched_frame(protocol, changes);
        assert_eq!(
            protocol.parse_sender(PEER_MAC, &frame),
            None,
            "{description}"
        );
    }
    for protocol in [Arp, Ndp] {
        let frame = patched_frame(protocol, &[]);
        for cut in 0..frame.len() {
            assert_eq!(
                protocol.parse_sender(PEER_MAC, &frame[..cut]),
                None,
                "cut to {cut} bytes"
            );
        }
    }
}

/// The request follows RFC 5227, section 2.3, and the reply RFC 5944, section 4.6.
#[test]
fn gratuitous_arp_is_sent_both_as_a_request_and_as_a_reply() {
    let announced = build_announcement(LOCAL_MAC, VIP.into(), false);
    assert_eq!(
        announced,
        [arp_frame(1, Mac::ZERO, VIP), arp_frame(2, LOCAL_MAC, VIP)]
    );
}

#[test]
fn unsolicited_neighbour_advertisement_goes_to_the_all_nodes_multicast_group() {
    let frames = build_announcement(LOCAL_MAC, VIP6.into(), false);
    assert_eq!(frames.len(), 1);
    assert_eq!(frames[0][..56], ADVERTISEMENT[..56]);
    assert_eq!(frames[0][58..], ADVERTISEMENT[58..]);
    // Verify the checksum word by word (RFC 4443, section 2.3).
    let [pseudo, message] = [&frames[0][22..54], &frames[0][54..]];
    let words = pseudo.chunks(2).chain(message.chunks(2));
    let mut sum: u32 = words.map(|w| u32::from(w[0]) << 8 | u32::from(w[1])).sum();
    sum += 32 + 58;
    sum = (sum & 0xffff) + (sum >> 16);
    assert_eq!((sum & 0xffff) + (sum >> 16), 0xffff);
}

#[test]
fn solicited_node_group_ends_with_the_last_three_address_bytes() {
    let vip = "2001:db8::1:2:a1b2:c3d4".parse().unwrap();
    let group: Ipv6Addr = "ff02::1:ffb2:c3d4".parse().unwrap();
    assert_eq!(ndp::solicited_node_group(vip), group);
}

#[test]
fn arp_needs_broadcast_ndp_needs_multicast_and_noarp_disables_both() {
    for protocol in [Arp, Ndp] {
        let mut link = Link::default();
        let missing = match protocol {
            Arp => SkipReason::NoBroadcast,
            Ndp => SkipReason::NoMulticast,
        };
        assert_eq!(protocol.unsupported_reason(&link), Some(missing));
        (link.broadcast, link.multicast) = (protocol == Arp, protocol == Ndp);
        assert_eq!(protocol.unsupported_reason(&link), None);
        link.noarp = true;
        assert_eq!(protocol.unsupported_reason(&link), Some(SkipReason::NoArp));
    }
}

proptest! {
    /// A corrupted frame that still parses must yield a valid sender, taken from the frame's own
    /// bytes.
    #[test]
    fn corrupted_frames_never_panic_and_yield_only_valid_senders(
        changes in proptest::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..6),
        bytes in proptest::collection::vec(any::<u8>(), 0..200),
    ) {
        for protocol in [Arp, Ndp] {
            protocol.parse_sender(PEER_MAC, &bytes);
            let mut frame = patched_frame(protocol, &[]);
            for (offset, byte) in &changes {
                let offset = offset.index(frame.len());
                frame[offset] = *byte;
            }
            let Some((sender, ip)) = protocol.parse_sender(PEER_MAC, &frame) else {
                continue;
            };
            prop_assert!(sender.is_unicast() && !ip.is_unspecified());
            if let IpAddr::V4(ip) = ip {
                prop_assert_eq!(&sender.0[..], &frame[22..28]);
                prop_assert_eq!(&ip.octets()[..], &frame[28..32]);
            }
        }
    }
}
