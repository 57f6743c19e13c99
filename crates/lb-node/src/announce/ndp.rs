//! Neighbour discovery for IPv6 over Ethernet: RFC 4861.
//!
//! Unlike MetalLB's, it needs no link-local address on the interface: what it sends
//! comes from the claimed address itself.

use std::net::Ipv6Addr;

use etherparse::{EtherType, Ethernet2Header, Icmpv6Type, IpNumber, Ipv6Header};
use socket2::SockFilter;

use crate::net::Mac;

const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
/// Option: the link address of who sends a solicitation.
const SOURCE_LINK: u8 = 1;
/// Option: the link address of the target of an advertisement.
const TARGET_LINK: u8 = 2;
/// Flag of an advertisement: it replaces what the neighbours know.
const OVERRIDE: u8 = 0x20;
/// Hop limit that no router has touched: the sender is on this link.
const ON_LINK: u8 = 255;
/// All nodes on the link.
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
/// Octets of a message before its options: a word of flags or none, and the target.
const FIXED: usize = 4 + 4 + 16;

/// ICMPv6 behind the Ethernet and IPv6 header, of the two types: a tap on all of IPv6
/// would cost every packet a copy.
pub(super) const FILTER: [SockFilter; 7] = [
    // ldb [20]; jeq #58, else reject
    SockFilter::new(0x30, 0, 0, 20),
    SockFilter::new(0x15, 0, 3, IpNumber::IPV6_ICMP.0 as u32),
    // ldb [54]; jeq #136 or #135
    SockFilter::new(0x30, 0, 0, 54),
    SockFilter::new(0x15, 2, 0, ADVERTISEMENT as u32),
    SockFilter::new(0x15, 1, 0, SOLICITATION as u32),
    // reject, accept
    SockFilter::new(0x06, 0, 0, 0),
    SockFilter::new(0x06, 0, 0, u32::MAX),
];

/// The solicited-node group (RFC 4291, section 2.7.1), to which questions for the address are
/// sent: the interface has to join it.
pub(super) fn group(vip: Ipv6Addr) -> Ipv6Addr {
    let [.., a, b, c] = vip.octets();
    let [low, high] = [u16::from_be_bytes([b, c]), 0xff00 | u16::from(a)];
    Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, high, low)
}

/// See [`super::discovery::Protocol::hear`]. Who advertises an address says that it is his, and so
/// does who solicits from it. Who only probes for one has none yet.
pub(super) fn hear(own: Mac, frame: &[u8]) -> Option<(Mac, Ipv6Addr)> {
    let (ethernet, rest) = Ethernet2Header::from_slice(frame).ok()?;
    let to = Mac(ethernet.destination);
    if ethernet.ether_type != EtherType::IPV6 || to.is_station() && to != own {
        return None;
    }
    let (ip, rest) = Ipv6Header::from_slice(rest).ok()?;
    let message = rest.get(..usize::from(ip.payload_length))?;
    if ip.next_header != IpNumber::IPV6_ICMP || ip.hop_limit != ON_LINK {
        return None;
    }
    let (fixed, options) = message.split_at_checked(FIXED)?;
    let [kind, 0, _, _, _, _, _, _, target @ ..] = fixed else {
        return None;
    };
    let (addr, link) = match *kind {
        SOLICITATION => (ip.source_addr(), SOURCE_LINK),
        ADVERTISEMENT => (<[u8; 16]>::try_from(target).ok()?.into(), TARGET_LINK),
        _ => return None,
    };
    let sender = link_address(options, link)?.unwrap_or(Mac(ethernet.source));
    (!addr.is_unspecified() && sender.is_station()).then_some((sender, addr))
}

/// A solicitation without a sender (RFC 4862, section 5.4.2), to the address's own group.
pub(super) fn probe(own: Mac, vip: Ipv6Addr) -> Vec<u8> {
    let nobody = Ipv6Addr::UNSPECIFIED;
    frame(own, group(vip), nobody, SOLICITATION, 0, &vip.octets())
}

/// Builds the solicitation of ordinary address resolution (RFC 4861, section 7.2.2).
pub(super) fn solicitation(own: Mac, source: Ipv6Addr, target: Ipv6Addr) -> Vec<u8> {
    let body = [&target.octets()[..], &[SOURCE_LINK, 1], &own.0].concat();
    frame(own, group(target), source, SOLICITATION, 0, &body)
}

/// An unsolicited advertisement (RFC 4861, section 7.2.6) to all nodes.
pub(super) fn announcement(own: Mac, vip: Ipv6Addr) -> Vec<u8> {
    let body = [&vip.octets()[..], &[TARGET_LINK, 1], &own.0].concat();
    frame(own, ALL_NODES, vip, ADVERTISEMENT, OVERRIDE, &body)
}

/// A message to a group.
fn frame(own: Mac, to: Ipv6Addr, from: Ipv6Addr, type_u8: u8, flags: u8, body: &[u8]) -> Vec<u8> {
    let [.., a, b, c, d] = to.octets();
    let ethernet = Ethernet2Header {
        source: own.0,
        destination: [0x33, 0x33, a, b, c, d],
        ether_type: EtherType::IPV6,
    };
    let kind = Icmpv6Type::Unknown {
        type_u8,
        code_u8: 0,
        bytes5to8: [flags, 0, 0, 0],
    };
    // So few octets never overflow the length in the checksum.
    let icmp = etherparse::Icmpv6Header::with_checksum(kind, from.octets(), to.octets(), body);
    let Ok(icmp) = icmp else {
        return Vec::new();
    };
    let ip = Ipv6Header {
        payload_length: (icmp.header_len() + body.len()) as u16,
        next_header: IpNumber::IPV6_ICMP,
        hop_limit: ON_LINK,
        source: from.octets(),
        destination: to.octets(),
        ..Ipv6Header::default()
    };
    let (ethernet, ip, icmp) = (ethernet.to_bytes(), ip.to_bytes(), icmp.to_bytes());
    [&ethernet[..], &ip, &icmp, body].concat()
}

/// The link address in an option of that type, where there is one. `None` where the
/// options are not what options are.
fn link_address(mut options: &[u8], wanted: u8) -> Option<Option<Mac>> {
    let mut found = None;
    while let [kind, units, ..] = *options {
        let (option, rest) = options.split_at_checked(usize::from(units) * 8)?;
        // A length of zero would go on for ever.
        let (_, body) = option.split_at_checked(2)?;
        if kind == wanted {
            found = Some(Mac(*body.first_chunk::<6>()?));
        }
        options = rest;
    }
    options.is_empty().then_some(found)
}
