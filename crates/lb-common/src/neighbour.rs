//! The BPF program's reports about neighbours. The program writes MAC addresses and answers ARP and NDP
//! past the host's stack, so the agent must tell the kernel's neighbour table what the stack would have
//! seen.

use crate::Addr;

/// Size in bytes of the ring buffer `NEIGHBOUR_REPORTS`. Each report takes 40 bytes.
pub const RING_BYTES: usize = 1 << 16;
/// The largest number of next hops that one hook reports per CPU and tick.
pub const MAX_NEXT_HOP_REPORTS_PER_TICK: usize = 1 << 10;

/// A neighbour that the program has sent a packet to, or whose request it has answered: a record of the
/// ring buffer `NEIGHBOUR_REPORTS`.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct NeighbourReport {
    /// The neighbour's IP address.
    pub addr: Addr,
    /// The interface on which it is a neighbour.
    pub ifindex: u32,
    /// The MAC address in the neighbour's ARP request or solicitation. All zeros if the neighbour is
    /// reported as a next hop.
    pub claimed_mac: [u8; 6],
    pad: u16,
}
