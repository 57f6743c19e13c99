//! Round trips: packets of a node's own by which it finds out whether clients' packets reach the
//! backends behind a VIP and come back, firewall and all.

use crate::Port;

/// The client's ports in all of them are from 1 to this one, which are nobody's: replies to them end
/// where they would leave for the client.
pub const LAST_PORT: u16 = 9;

/// Their EtherType on the way out (IEEE 802's for experiments). TC egress has such frames come in by
/// the interface that they were to leave by.
pub const ETHER_TYPE: u16 = 0x88b5;

/// Whether a client's port is that of a trip.
#[inline(always)]
pub const fn has(port: Port) -> bool {
    port.get().wrapping_sub(1) < LAST_PORT
}
