//! What the standards lay down: lengths, offsets and numbers of headers, and which addresses may be
//! answered.

use lb_common::{Addr, Family, Protocol, Tuple};

/// Length of an Ethernet header.
pub const ETH_LEN: usize = 14;
/// Length of an IPv4 header without options.
pub const IPV4_LEN: usize = 20;
/// Length of an IPv6 header without extensions.
pub const IPV6_LEN: usize = 40;
/// Length of a network header without options.
#[inline(always)]
pub const fn network_len(family: Family) -> usize {
    match family {
        Family::V4 => IPV4_LEN,
        Family::V6 => IPV6_LEN,
    }
}

/// Length of a TCP header without options.
pub const TCP_LEN: usize = 20;
/// Length of a UDP header.
pub const UDP_LEN: usize = 8;
/// Length of SCTP's common header.
pub const SCTP_LEN: usize = 12;
/// Length of an ICMP header.
pub const ICMP_LEN: usize = 8;

pub const ETHERTYPE_IPV4: u16 = 0x0800_u16.to_be();
pub const ETHERTYPE_IPV6: u16 = 0x86dd_u16.to_be();

/// More fragments follow (RFC 791), native word.
pub const MORE_V4: u16 = 0x2000_u16.to_be();
/// Where in the whole packet a fragment lies, native word.
pub const OFFSET_V4: u16 = 0x1fff_u16.to_be();
/// The same two in IPv6's fragment header (RFC 8200 section 4.5).
pub const MORE_V6: u16 = 0x0001_u16.to_be();
/// See [`MORE_V6`].
pub const OFFSET_V6: u16 = 0xfff8_u16.to_be();

/// Offset of the checksum field in an IPv4 header.
pub const IPV4_CHECKSUM: usize = 10;
/// Offset of the TTL, followed by the protocol, in an IPv4 header.
pub const IPV4_TTL: usize = 8;
/// Offset of the hop limit in an IPv6 header.
pub const IPV6_HOPS: usize = 7;

/// Offset of the checksum field in a TCP header.
pub const TCP_CHECKSUM: usize = 16;

/// TTL of what the program itself originates.
pub const TTL: u8 = 64;

/// Protocol number of ICMP.
pub const ICMP: u8 = 1;
/// Protocol number of ICMPv6.
pub const ICMPV6: u8 = 58;

/// IPv6 next-header numbers of extension headers.
pub mod next {
    pub const HOP_BY_HOP: u8 = 0;
    pub const ROUTING: u8 = 43;
    pub const FRAGMENT: u8 = 44;
    pub const DESTINATION: u8 = 60;
}

/// The family's EtherType, native word.
#[inline(always)]
pub const fn ethertype_of(family: Family) -> u16 {
    match family {
        Family::V4 => ETHERTYPE_IPV4,
        Family::V6 => ETHERTYPE_IPV6,
    }
}

/// The family's control protocol.
#[inline(always)]
pub const fn icmp_of(family: Family) -> u8 {
    match family {
        Family::V4 => ICMP,
        Family::V6 => ICMPV6,
    }
}

/// Offsets of source and destination address in the network header.
#[inline(always)]
pub const fn address_offsets(family: Family) -> (usize, usize) {
    match family {
        Family::V4 => (12, 16),
        Family::V6 => (8, 24),
    }
}

/// Offset of the checksum field in a transport header that covers addresses and ports;
/// SCTP's does not cover the addresses, and its ports stay as they are.
#[inline(always)]
pub const fn transport_checksum(protocol: u8) -> Option<usize> {
    if protocol == Protocol::Tcp as u8 {
        Some(TCP_CHECKSUM)
    } else if protocol == Protocol::Udp as u8 {
        Some(6)
    } else {
        None
    }
}

/// Whether an answer may be sent there: not multicast, broadcast, class E or "this host".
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
            // Neither multicast, nor :: or ::1.
            first != 0xff && words[0] | words[1] | words[2] != 0
        }
    }
}

/// Sum of the words of a header.
#[inline(always)]
pub fn sum(words: &[u32; 5]) -> u64 {
    words.iter().map(|&word| u64::from(word)).sum()
}

/// Sum of the pseudo-header (RFC 9293 section 3.1, RFC 8200 section 8.1). The prefix of
/// mapped addresses adds 2 × 0xffff: nothing, in one's complement.
#[inline(always)]
pub fn pseudo(tuple: &Tuple, protocol: u8, len: usize) -> u64 {
    let words = |addr: &Addr| -> u64 { addr.words().iter().map(|&word| u64::from(word)).sum() };
    words(&tuple.src)
        + words(&tuple.dst)
        + u64::from(u16::from_ne_bytes([0, protocol]))
        + u64::from((len as u16).to_be())
}
