//! The hosts' network stacks, and the switches between them.

pub(crate) mod host;
mod ip;
mod neighbours;
mod netlink;
pub(crate) mod socket;
pub(crate) mod switch;
pub(crate) mod tcp;

pub(crate) const ETHERNET_HEADER_LEN: usize = 14;
pub(crate) const MTU: u16 = 1500;

/// A MAC address.
pub(crate) type Mac = [u8; 6];

const TTL: u8 = 64;
const BROADCAST: Mac = [0xff; 6];
