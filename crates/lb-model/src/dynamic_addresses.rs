//! The IPv6 prefixes and DHCP leases that nodes learn from the network, for pools whose addresses
//! change.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use serde::{Deserialize, Serialize};

/// The /64 IPv6 prefixes of each interface, by interface name. The current prefix comes first.
pub type InterfacePrefixes = BTreeMap<String, Vec<Ipv6Addr>>;

/// The IPv6 prefixes advertised by routers, and the leases granted by DHCP servers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DynamicAddresses {
    /// The IPv6 prefixes whose lifetime has not expired.
    #[serde(rename = "prefixes")]
    pub ipv6_prefixes: InterfacePrefixes,
    /// The leased address of each DHCP client, or the reason why it has none, by client name.
    #[serde(rename = "leases")]
    pub dhcp_leases: BTreeMap<String, Result<Ipv4Addr, String>>,
}

/// Returns the /64 prefix of an IPv6 address, or `None` for an IPv4 address.
pub fn ipv6_slash64_prefix(ip: IpAddr) -> Option<Ipv6Addr> {
    match ip {
        IpAddr::V4(_) => None,
        IpAddr::V6(ip) => Some((ip.to_bits() >> 64 << 64).into()),
    }
}

/// Whether `ip` is an IPv6 address whose first 64 bits are zero, such as `::100`.
pub fn is_ipv6_with_zero_prefix(ip: IpAddr) -> bool {
    ipv6_slash64_prefix(ip) == Some(Ipv6Addr::UNSPECIFIED)
}

/// Replaces the first 64 bits of an IPv6 address with `prefix`. Returns an IPv4 address unchanged.
pub fn with_ipv6_prefix(ip: IpAddr, prefix: Ipv6Addr) -> IpAddr {
    match ip {
        IpAddr::V4(_) => ip,
        IpAddr::V6(ip) => (prefix | Ipv6Addr::from(ip.to_bits() << 64 >> 64)).into(),
    }
}
