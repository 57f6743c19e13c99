//! Packets to a node behind routers. Each travels in a UDP datagram of the sending node's own: Generic
//! UDP Encapsulation, variant 1, in which the IP packet follows the UDP header at once.

use crate::{Family, Port, Tuple, hash};

/// The UDP port of GUE.
pub const PORT: Port = Port::new(6080);

/// Bytes that go in front of a packet, whose family both packets have.
#[inline(always)]
pub const fn overhead(family: Family) -> usize {
    8 + match family {
        Family::V4 => 20,
        Family::V6 => 40,
    }
}

/// The longest TCP segments, of IPv4 and of IPv6, that still fit where packets of up to `mtu` bytes do;
/// [`segment`] takes them apart.
pub const fn segments(mtu: u32) -> u64 {
    const fn room(mtu: u32, family: Family) -> u64 {
        // The packet's own: IP as in front of it, and TCP.
        let headers = overhead(family) - 8 + 20;
        mtu.saturating_sub((overhead(family) + headers) as u32) as u64
    }
    room(mtu, Family::V4) | room(mtu, Family::V6) << 32
}

/// One of [`segments`].
#[inline(always)]
pub const fn segment(segments: u64, family: Family) -> u32 {
    match family {
        Family::V4 => segments as u32,
        Family::V6 => (segments >> 32) as u32,
    }
}

/// The UDP port that packets of a flow come from: routers spread flows by it, and network cards do. It
/// also tells how often the packet has gone back to a node that had the VIP before (0 to 2).
#[inline(always)]
pub const fn source_port(flow: &Tuple, returns: u32) -> Port {
    let flow = hash::tuple_hash(flow, 0) as u16 & 0xfff;
    Port::new(0xc000 | (returns as u16 & 3) << 12 | flow)
}

/// How often a packet has gone back that comes from this port.
#[inline(always)]
pub const fn returns(source: Port) -> u32 {
    source.get() as u32 >> 12 & 3
}
