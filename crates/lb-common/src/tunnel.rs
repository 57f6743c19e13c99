//! Encapsulation of packets for nodes on other subnets. It uses Generic UDP Encapsulation (GUE)
//! variant 1, in which the inner IP packet directly follows the UDP header.

use crate::{Family, Port, Tuple, hash};

/// The UDP destination port of GUE packets.
pub const PORT: Port = Port::new(6080);

/// Returns the size in bytes of the outer IP and UDP headers. The outer header has the same address
/// family as the inner packet.
#[inline(always)]
pub const fn encap_overhead(family: Family) -> usize {
    8 + match family {
        Family::V4 => 20,
        Family::V6 => 40,
    }
}

/// Returns the largest TCP MSS for IPv4 and for IPv6 whose segments still fit into `mtu` bytes
/// after encapsulation. Both values are packed into one word; [`mss_limit_for_family`] extracts
/// them.
pub const fn pack_ipv4_and_ipv6_max_mss(mtu: u32) -> u64 {
    const fn max_mss(mtu: u32, family: Family) -> u64 {
        // The inner headers: an IP header of the same size as the outer one, and a TCP header.
        let headers = encap_overhead(family) - 8 + 20;
        mtu.saturating_sub((encap_overhead(family) + headers) as u32) as u64
    }
    max_mss(mtu, Family::V4) | max_mss(mtu, Family::V6) << 32
}

/// Extracts the TCP MSS limit for `family` from a word made by [`pack_ipv4_and_ipv6_max_mss`].
#[inline(always)]
pub const fn mss_limit_for_family(mss_limits: u64, family: Family) -> u32 {
    match family {
        Family::V4 => mss_limits as u32,
        Family::V6 => (mss_limits >> 32) as u32,
    }
}

/// Returns the outer UDP source port for a flow. It contains a flow hash, which gives entropy to
/// ECMP and RSS. It also encodes how many times the packet has been forwarded to a previous owner
/// of the VIP (0 to 2).
#[inline(always)]
pub const fn outer_udp_source_port(flow: &Tuple, previous_owner_hops: u32) -> Port {
    let flow_hash = hash::tuple_hash(flow, 0) as u16 & 0xfff;
    Port::new(0xc000 | (previous_owner_hops as u16 & 3) << 12 | flow_hash)
}

/// Decodes from the outer UDP source port how many times the packet has been forwarded to a
/// previous owner of the VIP.
#[inline(always)]
pub const fn previous_vip_owner_hops_from_outer_port(source: Port) -> u32 {
    source.get() as u32 >> 12 & 3
}
