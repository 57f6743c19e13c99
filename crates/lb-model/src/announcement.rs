//! The values that the ownership state machine and the ARP and NDP speaker exchange.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

/// The VIPs that this node answers ARP or NDP for, each with the indices of the interfaces to
/// answer on.
pub type InterfacesByVip = BTreeMap<IpAddr, BTreeSet<u32>>;

/// The result of polling, by ARP or NDP, a host that has stopped answering for an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddressOwnerChange {
    /// No host answers for the address any more.
    Released,
    /// The previous owner has stopped answering, and another host answers instead.
    Moved,
}
