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

/// ARP and NDP counters of one address on one interface: the value of the `CLAIMS` map, 16 bytes.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ArpNdpCounters {
    /// Number of ARP requests or neighbour solicitations received for the address.
    pub requests: u64,
    /// Number of ARP replies or neighbour advertisements sent for the address.
    pub responses: u64,
}
