//! Neighbour discovery for IPv6 over Ethernet (RFC 4861).
//!
//! Unlike MetalLB, Naru needs no link-local address on the interface, because it sends
//! advertisements from the claimed address itself.

use std::net::Ipv6Addr;

use etherparse::{EtherType, Ethernet2Header, Icmpv6Type, IpNumber, Ipv6Header};
use lb_model::Mac;
use socket2::SockFilter;

const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
/// The Source Link-Layer Address option: the MAC address of a solicitation's sender.
const OPT_SOURCE_LINK_ADDR: u8 = 1;
/// The Target Link-Layer Address option: the MAC address of an advertisement's target.
const OPT_TARGET_LINK_ADDR: u8 = 2;
/// The Override flag of an advertisement, which makes neighbours replace their cached MAC address.
const OVERRIDE_FLAG: u8 = 0x20;
/// The Router flag of an advertisement. Without it, hosts remove the address from their default
/// routers (RFC 4861, section 7.2.5).
const ROUTER_FLAG: u8 = 0x80;
/// Neighbour discovery packets must have hop limit 255, which proves that no router has forwarded
/// them.
const REQUIRED_HOP_LIMIT: u8 = 255;
/// The link-local all-nodes multicast address.
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
/// The length of a message before its options: the ICMPv6 header, a word of flags, and the target
/// address.
const FIXED_MESSAGE_LEN: usize = 4 + 4 + 16;

/// A socket filter that accepts only neighbour solicitations and advertisements. Without it, every
/// IPv6 packet would be copied to the socket.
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

/// A socket filter that accepts only neighbour advertisements.
pub(super) const ADVERTISEMENT_FILTER: [SockFilter; 6] = [
    // ldb [20]; jeq #58, else reject
    SockFilter::new(0x30, 0, 0, 20),
    SockFilter::new(0x15, 0, 2, IpNumber::IPV6_ICMP.0 as u32),
    // ldb [54]; jeq #136
    SockFilter::new(0x30, 0, 0, 54),
    SockFilter::new(0x15, 1, 0, ADVERTISEMENT as u32),
    // reject, accept
    SockFilter::new(0x06, 0, 0, 0),
    SockFilter::new(0x06, 0, 0, u32::MAX),
];

/// Returns the solicited-node multicast group of `vip` (RFC 4291, section 2.7.1). The interface
/// must join it to receive solicitations for the address.
pub(super) fn solicited_node_group(vip: Ipv6Addr) -> Ipv6Addr {
    let [.., a, b, c] = vip.octets();
    let [low, high] = [u16::from_be_bytes([b, c]), 0xff00 | u16::from(a)];
    Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, high, low)
}

/// Returns the MAC and IP address that the sender of an NDP frame claims: the target of an
/// advertisement, or the source of a solicitation. A duplicate address detection probe claims no
/// address. See [`super::discovery::NeighbourProtocol::parse_sender`].
pub(super) fn parse_sender(own_mac: Mac, frame: &[u8]) -> Option<(Mac, Ipv6Addr)> {
    let (ethernet, rest) = Ethernet2Header::from_slice(frame).ok()?;
    let destination = Mac(ethernet.destination);
    if ethernet.ether_type != EtherType::IPV6 || destination.is_unicast() && destination != own_mac
    {
        return None;
    }
    let (ip, rest) = Ipv6Header::from_slice(rest).ok()?;
    let message = rest.get(..usize::from(ip.payload_length))?;
    if ip.next_header != IpNumber::IPV6_ICMP || ip.hop_limit != REQUIRED_HOP_LIMIT {
        return None;
    }
    let (fixed, options) = message.split_at_checked(FIXED_MESSAGE_LEN)?;
    let [kind, 0, _, _, _, _, _, _, target @ ..] = fixed else {
        return None;
    };
    let (addr, option_type) = match *kind {
        SOLICITATION => (ip.source_addr(), OPT_SOURCE_LINK_ADDR),
        ADVERTISEMENT => (
            <[u8; 16]>::try_from(target).ok()?.into(),
            OPT_TARGET_LINK_ADDR,
        ),
        _ => return None,
    };
    let sender = find_link_addr_option(options, option_type)?.unwrap_or(Mac(ethernet.source));
    (!addr.is_unspecified() && sender.is_unicast()).then_some((sender, addr))
}

/// Builds a duplicate address detection probe: a solicitation from the unspecified address to the
/// solicited-node group of `vip` (RFC 4862, section 5.4.2).
pub(super) fn build_probe(own_mac: Mac, vip: Ipv6Addr) -> Vec<u8> {
    let no_sender = Ipv6Addr::UNSPECIFIED;
    build_frame(
        own_mac,
        solicited_node_group(vip),
        no_sender,
        SOLICITATION,
        0,
        &vip.octets(),
    )
}

/// Builds the solicitation of ordinary address resolution (RFC 4861, section 7.2.2).
pub(super) fn build_solicitation(own_mac: Mac, source: Ipv6Addr, target: Ipv6Addr) -> Vec<u8> {
    let body = [&target.octets()[..], &[OPT_SOURCE_LINK_ADDR, 1], &own_mac.0].concat();
    build_frame(
        own_mac,
        solicited_node_group(target),
        source,
        SOLICITATION,
        0,
        &body,
    )
}

/// Builds an unsolicited neighbour advertisement to all nodes (RFC 4861, section 7.2.6).
pub(super) fn build_announcement(own_mac: Mac, vip: Ipv6Addr, is_router: bool) -> Vec<u8> {
    let body = [&vip.octets()[..], &[OPT_TARGET_LINK_ADDR, 1], &own_mac.0].concat();
    let flags = OVERRIDE_FLAG | if is_router { ROUTER_FLAG } else { 0 };
    build_frame(own_mac, ALL_NODES, vip, ADVERTISEMENT, flags, &body)
}

/// Builds an Ethernet frame with an ICMPv6 message to the multicast address `to`.
fn build_frame(
    own_mac: Mac,
    to: Ipv6Addr,
    from: Ipv6Addr,
    type_u8: u8,
    flags: u8,
    body: &[u8],
) -> Vec<u8> {
    let [.., a, b, c, d] = to.octets();
    let ethernet = Ethernet2Header {
        source: own_mac.0,
        destination: [0x33, 0x33, a, b, c, d],
        ether_type: EtherType::IPV6,
    };
    let kind = Icmpv6Type::Unknown {
        type_u8,
        code_u8: 0,
        bytes5to8: [flags, 0, 0, 0],
    };
    // This cannot fail, because the message is far too short to overflow the checksum's length
    // field.
    let icmp = etherparse::Icmpv6Header::with_checksum(kind, from.octets(), to.octets(), body);
    let Ok(icmp) = icmp else {
        return Vec::new();
    };
    let ip = Ipv6Header {
        payload_length: (icmp.header_len() + body.len()) as u16,
        next_header: IpNumber::IPV6_ICMP,
        hop_limit: REQUIRED_HOP_LIMIT,
        source: from.octets(),
        destination: to.octets(),
        ..Ipv6Header::default()
    };
    let (ethernet, ip, icmp) = (ethernet.to_bytes(), ip.to_bytes(), icmp.to_bytes());
    [&ethernet[..], &ip, &icmp, body].concat()
}

/// Finds the MAC address in the NDP option of type `option_type`. Returns `Some(None)` if there is
/// no such option, and `None` if the options are malformed.
fn find_link_addr_option(mut options: &[u8], option_type: u8) -> Option<Option<Mac>> {
    let mut found = None;
    while let [kind, units, ..] = *options {
        let (option, rest) = options.split_at_checked(usize::from(units) * 8)?;
        // Reject an option of length zero, which would cause an endless loop.
        let (_, body) = option.split_at_checked(2)?;
        if kind == option_type {
            found = Some(Mac(*body.first_chunk::<6>()?));
        }
        options = rest;
    }
    options.is_empty().then_some(found)
}
