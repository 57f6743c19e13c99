//! The identity and the lease of a DHCP client.

use std::net::Ipv4Addr;

use lb_common::hash::bytes_hash;

use crate::mac::Mac;

/// A lease that a DHCP server has granted.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize,
)]
pub struct GrantedLease {
    /// The leased address.
    pub address: Ipv4Addr,
    /// The address of the DHCP server that granted the lease.
    pub server: Ipv4Addr,
    /// The lease time, in seconds.
    #[serde(rename = "seconds")]
    pub lease_secs: u32,
    /// The time until the lease should be renewed (T1), in seconds.
    #[serde(rename = "renewal")]
    pub renew_after_secs: u32,
}

/// Derives the client's hardware address and client ID from its name, so that they are the same on
/// every node. Many servers identify clients by the hardware address alone.
pub fn derive_client_mac(name: &str) -> Mac {
    let [a, b, c, d, e, ..] = bytes_hash(name.as_bytes(), 0).to_be_bytes();
    // The first byte marks the address as locally administered.
    Mac([2, a, b, c, d, e])
}
