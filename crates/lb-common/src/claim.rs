//! Keys and values of the `CLAIMS` map: the addresses for which this node answers ARP requests and
//! IPv6 neighbour solicitations.

use crate::Addr;

/// An IP address for which this node answers ARP or NDP on one interface: the key of the `CLAIMS`
/// map, 20 bytes.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ArpNdpResponderKey {
    /// The IP address to answer ARP or NDP requests for.
    pub addr: Addr,
    /// Index of the interface on which requests are answered.
    pub ifindex: u32,
}

impl ArpNdpResponderKey {
    /// The interface index of the entry that marks an address as one that no other node can take. Such an
    /// address is answered for until [`SOLE_CLAIM_GRACE_NS`] after the deadline.
    ///
    /// A probe for the address ends that time, because it comes from a node that has become able to take
    /// it. The program then stores the deadline in the entry's `requests`, so the next renewal undoes that.
    pub const SOLE_CLAIM_IFINDEX: u32 = 0;
}

/// The time in nanoseconds for which an address that no other node can take outlives its agent.
pub const SOLE_CLAIM_GRACE_NS: u64 = 60_000_000_000;

/// ARP and NDP counters of one address on one interface: the value of the `CLAIMS` map, 16 bytes.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ArpNdpCounters {
    /// Number of ARP requests or neighbour solicitations received for the address.
    pub requests: u64,
    /// Number of ARP replies or neighbour advertisements sent for the address.
    pub responses: u64,
}
