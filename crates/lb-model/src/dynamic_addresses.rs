//! What nodes learn from their network for pools whose addresses change.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use serde::{Deserialize, Serialize};

/// IPv6 prefixes of 64 bits, by the name of the interface; the current one first.
pub type Prefixes = BTreeMap<String, Vec<Ipv6Addr>>;

/// What routers and DHCP servers have said.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Learned {
    /// The prefixes whose lifetime has not ended.
    pub prefixes: Prefixes,
    /// By DHCP client: its address, or why it has none.
    pub leases: BTreeMap<String, Result<Ipv4Addr, String>>,
}

/// The first 64 bits of an IPv6 address.
pub fn prefix_of(ip: IpAddr) -> Option<Ipv6Addr> {
    match ip {
        IpAddr::V4(_) => None,
        IpAddr::V6(ip) => Some((ip.to_bits() >> 64 << 64).into()),
    }
}

/// Whether an address is only the last 64 bits of one, such as `::100`.
pub fn is_suffix(ip: IpAddr) -> bool {
    prefix_of(ip) == Some(Ipv6Addr::UNSPECIFIED)
}

/// An IPv6 address with another prefix.
pub fn with_prefix(ip: IpAddr, prefix: Ipv6Addr) -> IpAddr {
    match ip {
        IpAddr::V4(_) => ip,
        IpAddr::V6(ip) => (prefix | Ipv6Addr::from(ip.to_bits() << 64 >> 64)).into(),
    }
}
