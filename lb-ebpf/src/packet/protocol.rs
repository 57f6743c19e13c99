//! Protocol constants and helpers: header lengths, field offsets, protocol numbers, checksum sums
//! and address checks.

use lb_common::{Addr, Family, Protocol, Tuple};

/// Length of an Ethernet header.
pub const ETH_HEADER_LEN: usize = 14;
/// Length of a VLAN tag in bytes.
pub const VLAN_TAG_LEN: usize = 4;
/// Length of an IPv4 header without options.
pub const IPV4_HEADER_LEN: usize = 20;
/// Length of an IPv6 header without extension headers.
pub const IPV6_HEADER_LEN: usize = 40;
/// Returns the length of an IPv4 or IPv6 header without options or extension headers.
#[inline(always)]
pub const fn ip_header_len(family: Family) -> usize {
    match family {
        Family::V4 => IPV4_HEADER_LEN,
        Family::V6 => IPV6_HEADER_LEN,
    }
}

/// Length of a TCP header without options.
pub const TCP_HEADER_LEN: usize = 20;
/// Length of a UDP header.
pub const UDP_HEADER_LEN: usize = 8;
/// Length of SCTP's common header.
pub const SCTP_HEADER_LEN: usize = 12;
/// Length of an ICMP header.
pub const ICMP_HEADER_LEN: usize = 8;

pub const ETHERTYPE_IPV4: u16 = 0x0800_u16.to_be();
pub const ETHERTYPE_IPV6: u16 = 0x86dd_u16.to_be();
pub const ETHERTYPE_VLAN: u16 = 0x8100_u16.to_be();
pub const ETHERTYPE_QINQ: u16 = 0x88a8_u16.to_be();

/// The IPv4 More Fragments flag (RFC 791), in network byte order.
pub const IPV4_MORE_FRAGMENTS: u16 = 0x2000_u16.to_be();
/// The IPv4 Don't Fragment flag, in network byte order.
pub const IPV4_DONT_FRAGMENT: u16 = 0x4000_u16.to_be();
/// Mask of the IPv4 fragment offset field, in network byte order.
pub const IPV4_FRAGMENT_OFFSET_MASK: u16 = 0x1fff_u16.to_be();
/// The More Fragments flag of the IPv6 fragment header (RFC 8200 section 4.5), in network byte
/// order.
pub const IPV6_MORE_FRAGMENTS: u16 = 0x0001_u16.to_be();
/// Mask of the fragment offset field in the IPv6 fragment header, in network byte order.
pub const IPV6_FRAGMENT_OFFSET_MASK: u16 = 0xfff8_u16.to_be();

/// Offset of the checksum field in an IPv4 header.
pub const IPV4_CHECKSUM_OFFSET: usize = 10;
/// Offset of the TTL field in an IPv4 header. The protocol field follows it.
pub const IPV4_TTL_OFFSET: usize = 8;
/// Offset of the hop limit in an IPv6 header.
pub const IPV6_HOP_LIMIT_OFFSET: usize = 7;

/// Offset of the checksum field in a TCP header.
pub const TCP_CHECKSUM_OFFSET: usize = 16;
/// Offset of the sequence number in the TCP header.
pub const TCP_SEQUENCE_NUMBER_OFFSET: usize = 4;
/// Offset of the acknowledgement number in a TCP header. The flags and the window follow it.
pub const TCP_ACKNOWLEDGEMENT_OFFSET: usize = 8;

/// The TTL or hop limit of packets that the program generates.
pub const DEFAULT_TTL: u8 = 64;

/// Protocol number of ICMP.
pub const ICMP: u8 = 1;
/// Protocol number of ICMPv6.
pub const ICMPV6: u8 = 58;

/// IPv6 next-header numbers of extension headers.
pub mod next_header {
    pub const HOP_BY_HOP: u8 = 0;
    pub const ROUTING: u8 = 43;
    pub const FRAGMENT: u8 = 44;
    pub const DESTINATION: u8 = 60;
}

/// Returns the EtherType of an address family, in network byte order.
#[inline(always)]
pub const fn ethertype_for(family: Family) -> u16 {
    match family {
        Family::V4 => ETHERTYPE_IPV4,
        Family::V6 => ETHERTYPE_IPV6,
    }
}

/// Returns the type and code of ICMP's "fragmentation needed" or of ICMPv6's "packet too big".
#[inline(always)]
pub const fn icmp_too_big_type_and_code(family: Family) -> [u8; 2] {
    match family {
        Family::V4 => [3, 4],
        Family::V6 => [2, 0],
    }
}

/// Returns the type and code of "port unreachable".
#[inline(always)]
pub const fn icmp_port_unreachable_type_and_code(family: Family) -> [u8; 2] {
    match family {
        Family::V4 => [3, 3],
        Family::V6 => [1, 4],
    }
}

/// Returns the IP protocol number of ICMP or ICMPv6, depending on the address family.
#[inline(always)]
pub const fn icmp_protocol_for(family: Family) -> u8 {
    match family {
        Family::V4 => ICMP,
        Family::V6 => ICMPV6,
    }
}

/// Returns the offsets of the source and destination addresses within the IP header.
#[inline(always)]
pub const fn address_offsets(family: Family) -> (usize, usize) {
    match family {
        Family::V4 => (12, 16),
        Family::V6 => (8, 24),
    }
}

/// Returns the offset of the checksum field within a TCP or UDP header. Returns `None` for SCTP,
/// whose checksum needs no update: it does not cover the addresses, and SCTP ports are never
/// translated.
#[inline(always)]
pub const fn checksum_offset_in_l4_header(protocol: u8) -> Option<usize> {
    if protocol == Protocol::Tcp as u8 {
        Some(TCP_CHECKSUM_OFFSET)
    } else if protocol == Protocol::Udp as u8 {
        Some(6)
    } else {
        None
    }
}

/// Returns whether a response may be sent to this address. Multicast, broadcast, class E, loopback
/// and unspecified addresses are excluded.
#[inline(always)]
pub fn is_unicast(addr: &Addr) -> bool {
    match addr.family() {
        Family::V4 => {
            let [first, ..] = addr.v4_word().to_ne_bytes();
            first != 0 && first != 127 && first < 224
        }
        Family::V6 => {
            let words = addr.words();
            let [first, ..] = words[0].to_ne_bytes();
            // Exclude multicast, `::` and `::1`.
            first != 0xff && words[0] | words[1] | words[2] != 0
        }
    }
}

/// Returns the unfolded checksum sum of `words`.
#[inline(always)]
pub fn sum_words<const LEN: usize>(words: &[u32; LEN]) -> u64 {
    words.iter().map(|&word| u64::from(word)).sum()
}

/// Returns the unfolded checksum sum of the pseudo-header (RFC 9293 section 3.1, RFC 8200 section
/// 8.1). It also works for IPv4, because the prefixes of the two IPv4-mapped addresses add 2 ×
/// 0xffff, which is zero in one's complement.
#[inline(always)]
pub fn pseudo_header_sum(tuple: &Tuple, protocol: u8, len: usize) -> u64 {
    let sum_address =
        |addr: &Addr| -> u64 { addr.words().iter().map(|&word| u64::from(word)).sum() };
    sum_address(&tuple.src)
        + sum_address(&tuple.dst)
        + u64::from(u16::from_ne_bytes([0, protocol]))
        + u64::from((len as u16).to_be())
}
