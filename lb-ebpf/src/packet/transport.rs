//! The slow path's parser for TCP, UDP, SCTP and ICMP headers.

use lb_common::{Addr, Family, Port, Protocol, Tuple};

use crate::packet::{
    headers::{FragmentKind, Headers, PayloadKind},
    protocol::{
        ICMP_HEADER_LEN, IPV4_HEADER_LEN, IPV6_HEADER_LEN, SCTP_HEADER_LEN, TCP_HEADER_LEN,
        UDP_HEADER_LEN, icmp_protocol_for, next_header,
    },
    view::PacketView,
};

/// Length of the IPv6 fragment header in bytes.
const IPV6_FRAGMENT_HEADER_LEN: usize = 8;

/// Parses the transport or ICMP header that follows the IP header, and sets `headers.payload_kind`.
#[inline(always)]
pub fn parse_transport_header(view: PacketView<'_>, headers: &mut Headers, family: Family) {
    let protocol = headers.tuple.protocol;
    let supported_protocol = Protocol::from_number(protocol);
    headers.payload_kind = match (headers.fragment_kind, supported_protocol) {
        // A non-first fragment gets its ports from the first fragment later.
        (FragmentKind::Later, Some(_)) => PayloadKind::Ports,
        (_, Some(protocol)) => parse_ports(view, headers, protocol),
        (FragmentKind::Unfragmented, None) if protocol == icmp_protocol_for(family) => {
            return parse_icmp(view, headers, family);
        }
        _ => PayloadKind::Other,
    };
}

/// Parses the ports and TCP flags. The whole transport header must be present, because it will be
/// rewritten.
#[inline(always)]
fn parse_ports(view: PacketView<'_>, headers: &mut Headers, protocol: Protocol) -> PayloadKind {
    let l4 = headers.l4_offset();
    let available_len = headers.end_offset() - l4;
    let (ports_word, len) = match protocol {
        Protocol::Tcp => {
            let Some(words) = view.load::<[u32; 5]>(l4) else {
                return PayloadKind::Truncated;
            };
            let [offset, flags, ..] = words[3].to_ne_bytes();
            let len = usize::from(offset >> 4) * 4;
            if available_len < TCP_HEADER_LEN {
                return PayloadKind::Truncated;
            }
            if len < TCP_HEADER_LEN || len > available_len {
                return PayloadKind::BadTcp;
            }
            headers.tcp_flags = flags;
            (words[0], len)
        }
        Protocol::Udp => {
            let Some(words) = view.load::<[u32; 2]>(l4) else {
                return PayloadKind::Truncated;
            };
            let [high, low, ..] = words[1].to_ne_bytes();
            let len = usize::from(u16::from_be_bytes([high, low]));
            if available_len < UDP_HEADER_LEN {
                return PayloadKind::Truncated;
            }
            // In a first fragment, the UDP length covers the whole datagram.
            if len < UDP_HEADER_LEN
                || len > available_len && headers.fragment_kind == FragmentKind::Unfragmented
            {
                return PayloadKind::BadUdp;
            }
            (words[0], UDP_HEADER_LEN)
        }
        Protocol::Sctp => {
            let Some(words) = view.load::<[u32; 3]>(l4) else {
                return PayloadKind::Truncated;
            };
            if available_len < SCTP_HEADER_LEN {
                return PayloadKind::Truncated;
            }
            (words[0], SCTP_HEADER_LEN)
        }
    };
    headers.l4_header_len = len as u8;
    let (src, dst) = split_ports(ports_word);
    headers.tuple.src_port = src;
    headers.tuple.dst_port = dst;
    PayloadKind::Ports
}

/// Splits the first word of a transport header into the source and destination ports.
#[inline(always)]
fn split_ports(word: u32) -> (Port, Port) {
    let [a, b, c, d] = word.to_ne_bytes();
    (
        Port::from_network_order(u16::from_ne_bytes([a, b])),
        Port::from_network_order(u16::from_ne_bytes([c, d])),
    )
}

/// Parses an ICMP or ICMPv6 header and, for an error, the packet that it quotes.
#[inline(always)]
fn parse_icmp(view: PacketView<'_>, headers: &mut Headers, family: Family) {
    let l4 = headers.l4_offset();
    if headers.end_offset() - l4 < ICMP_HEADER_LEN {
        headers.payload_kind = PayloadKind::Truncated;
        return;
    }
    let Some([icmp_type, ..]) = view.load::<[u8; ICMP_HEADER_LEN]>(l4) else {
        headers.payload_kind = PayloadKind::Truncated;
        return;
    };
    headers.payload_kind = match (family, icmp_type) {
        (Family::V4, 8) | (Family::V6, 128) => PayloadKind::EchoRequest,
        (Family::V6, 133..=137) => PayloadKind::NeighbourDiscovery,
        // Destination unreachable, time exceeded, parameter problem.
        (Family::V4, 3 | 11 | 12) => {
            return parse_icmp_quoted_ipv4(view, headers, l4 + ICMP_HEADER_LEN);
        }
        // Destination unreachable, packet too big, time exceeded, parameter problem.
        (Family::V6, 1..=4) => return parse_icmp_quoted_ipv6(view, headers, l4 + ICMP_HEADER_LEN),
        _ => PayloadKind::Other,
    };
}

#[inline(always)]
fn parse_icmp_quoted_ipv4(view: PacketView<'_>, headers: &mut Headers, l3: usize) {
    headers.payload_kind = PayloadKind::Other;
    let Some(words) = view.load::<[u32; 5]>(l3) else {
        return;
    };
    let [version, ..] = words[0].to_ne_bytes();
    let [_, _, high, low] = words[1].to_ne_bytes();
    let [_, protocol, ..] = words[2].to_ne_bytes();
    let header_len = usize::from(version & 0x0f) * 4;
    let is_later_fragment = u16::from_be_bytes([high, low]) & 0x1fff != 0;
    if version >> 4 != 4 || header_len < IPV4_HEADER_LEN || is_later_fragment {
        return;
    }
    let (src, dst) = (Addr::from_v4_word(words[3]), Addr::from_v4_word(words[4]));
    parse_icmp_quoted_ports(view, headers, src, dst, protocol, l3, l3 + header_len);
}

#[inline(always)]
fn parse_icmp_quoted_ipv6(view: PacketView<'_>, headers: &mut Headers, l3: usize) {
    headers.payload_kind = PayloadKind::Other;
    let Some(words) = view.load::<[u32; 10]>(l3) else {
        return;
    };
    let [_, _, mut protocol, _] = words[1].to_ne_bytes();
    let mut l4 = l3 + IPV6_HEADER_LEN;
    if protocol == next_header::FRAGMENT {
        let Some([inner_protocol, _, high, low]) = view.load::<[u8; 4]>(l4) else {
            return;
        };
        if u16::from_be_bytes([high, low]) & 0xfff8 != 0 {
            return;
        }
        protocol = inner_protocol;
        l4 += IPV6_FRAGMENT_HEADER_LEN;
    }
    let src = Addr::from_words([words[2], words[3], words[4], words[5]]);
    let dst = Addr::from_words([words[6], words[7], words[8], words[9]]);
    // IPv4-mapped addresses would be mistaken for those of an IPv4 flow.
    if src.family() == Family::V4 || dst.family() == Family::V4 {
        return;
    }
    parse_icmp_quoted_ports(view, headers, src, dst, protocol, l3, l4);
}

#[inline(always)]
fn parse_icmp_quoted_ports(
    view: PacketView<'_>,
    headers: &mut Headers,
    src: Addr,
    dst: Addr,
    protocol: u8,
    l3: usize,
    l4: usize,
) {
    // An ICMP error quotes at least eight bytes of the transport header (RFC 792).
    let Some(words) = view.load::<[u32; 2]>(l4) else {
        return;
    };
    if Protocol::from_number(protocol).is_none() || l4 + 8 > headers.end_offset() {
        return;
    }
    let (src_port, dst_port) = split_ports(words[0]);
    headers.set_icmp_quoted_packet(Tuple::new(src, src_port, dst, dst_port, protocol), l3, l4);
}
