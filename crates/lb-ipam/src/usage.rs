//! Computes how many addresses of each pool are allocated and free.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use lb_common::Family;
use lb_model::{AddressRange, LoadBalancerName, Pool, derive_client_mac};
use serde::{Deserialize, Serialize};

use super::{AddressAssignment, choose::ends_in_0_or_255, in_use::AddressesInUse};

/// A number of addresses for each IP family.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressCount {
    /// The number of IPv4 addresses.
    pub v4: u64,
    /// The number of IPv6 addresses. Saturates at `u64::MAX`.
    pub v6: u64,
}

impl AddressCount {
    fn add(&mut self, family: Family, count: u128) {
        let count = u64::try_from(count).unwrap_or(u64::MAX);
        let total = match family {
            Family::V4 => &mut self.v4,
            Family::V6 => &mut self.v6,
        };
        *total = total.saturating_add(count);
    }

    /// Returns `size` minus `used`. A size that has saturated at `u64::MAX` stays saturated.
    fn remaining(size: u64, used: u64) -> u64 {
        match size {
            u64::MAX => u64::MAX,
            size => size.saturating_sub(used),
        }
    }
}

/// The configuration and address usage of one pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolUsage {
    /// The name of the IPAddressPool.
    pub name: String,
    /// The pool's address ranges as `first-last`, in allocation order.
    pub ranges: Vec<String>,
    /// Whether the pool allocates addresses to Services that do not request it.
    pub auto_assign: bool,
    /// Whether the pool skips IPv4 addresses that end in .0 or .255.
    pub avoid_buggy_ips: bool,
    /// Whether a `serviceAllocation` restricts the pool to certain Services.
    #[serde(rename = "restricted")]
    pub has_service_allocation: bool,
    /// The names of the L2Advertisements that select the pool. Empty if the pool is not announced
    /// by ARP or NDP.
    #[serde(rename = "advertisements")]
    pub l2_advertisement_names: Vec<String>,
    /// The names of the BGPAdvertisements that select the pool.
    #[serde(default, rename = "bgp_advertisements")]
    pub bgp_advertisement_names: Vec<String>,
    /// The total number of addresses in the pool, without those that `avoid_buggy_ips` excludes.
    pub size: AddressCount,
    /// The number of allocated addresses. A shared address counts once.
    pub in_use: AddressCount,
    /// The number of addresses that are still available: neither allocated nor reserved. Node
    /// addresses and external IPs count as reserved.
    pub free: AddressCount,
    /// The Services that use each allocated address.
    #[serde(rename = "given")]
    pub allocations: BTreeMap<IpAddr, Vec<LoadBalancerName>>,
    /// The addresses in older IPv6 prefixes that are still served.
    #[serde(default)]
    #[serde(rename = "deprecated")]
    pub addresses_in_old_ipv6_prefixes: BTreeSet<IpAddr>,
    /// The client MAC address under which each address is leased from the DHCP server.
    #[serde(default)]
    #[serde(rename = "leases")]
    pub dhcp_client_macs: BTreeMap<IpAddr, String>,
}

/// Computes the usage of each pool in an assignment, ordered by pool name.
pub fn pool_usage(assignment: &AddressAssignment) -> Vec<PoolUsage> {
    let desired = &assignment.desired_state_with_addresses;
    let mut holders: BTreeMap<IpAddr, Vec<LoadBalancerName>> = BTreeMap::new();
    for (name, addresses) in &assignment.addresses {
        for ip in addresses {
            holders.entry(*ip).or_default().push(name.clone());
        }
    }
    let reserved = AddressesInUse::reserved_addresses(desired);
    let pools = desired.pools.iter();
    let usage = pools.map(|(name, pool)| {
        let mut size = AddressCount::default();
        for range in &pool.ranges {
            let avoid_buggy_ips = pool.avoid_buggy_ips;
            size.add(
                Family::of(range.first),
                count_addresses(range, avoid_buggy_ips),
            );
        }
        let allocations: BTreeMap<_, _> = entries_in_pool(pool, &holders)
            .map(|(ip, names)| (*ip, names.clone()))
            .collect();
        let mut in_use = AddressCount::default();
        for ip in allocations.keys() {
            in_use.add(Family::of(*ip), 1);
        }
        let mut unavailable = in_use;
        let reserved_in_pool: BTreeSet<_> = reserved
            .iter()
            .filter(|ip| !allocations.contains_key(ip) && is_allocatable(pool, **ip))
            .collect();
        for ip in reserved_in_pool {
            unavailable.add(Family::of(*ip), 1);
        }
        let leases = desired
            .dynamic_addresses
            .dhcp_leases
            .iter()
            .filter_map(|(client, lease)| {
                Some((
                    IpAddr::V4(*lease.as_ref().ok()?),
                    derive_client_mac(client).to_string(),
                ))
            });
        let advertisements = desired.l2_advertisements.iter();
        PoolUsage {
            name: name.clone(),
            ranges: pool.ranges.iter().map(ToString::to_string).collect(),
            auto_assign: pool.auto_assign,
            avoid_buggy_ips: pool.avoid_buggy_ips,
            has_service_allocation: pool.service_restrictions.is_some(),
            l2_advertisement_names: advertisements
                .filter(|(_, advertisement)| advertisement.pools.contains(name))
                .map(|(name, _)| name.clone())
                .collect(),
            bgp_advertisement_names: (desired.bgp_advertisements.iter())
                .filter(|(_, advertisement)| advertisement.pools.contains(name))
                .map(|(name, _)| name.clone())
                .collect(),
            size,
            in_use,
            free: AddressCount {
                v4: AddressCount::remaining(size.v4, unavailable.v4),
                v6: AddressCount::remaining(size.v6, unavailable.v6),
            },
            allocations,
            addresses_in_old_ipv6_prefixes: pool.addresses_from_old_prefixes.clone(),
            dhcp_client_macs: leases.filter(|(ip, _)| pool.contains(*ip)).collect(),
        }
    });
    usage.collect()
}

fn entries_in_pool<'a, T>(
    pool: &'a Pool,
    by_address: &'a BTreeMap<IpAddr, T>,
) -> impl Iterator<Item = (&'a IpAddr, &'a T)> {
    by_address.iter().filter(|(ip, _)| pool.contains(**ip))
}

/// Returns whether `ip` is in the pool and not excluded by `avoidBuggyIPs`.
fn is_allocatable(pool: &Pool, ip: IpAddr) -> bool {
    pool.contains(ip) && !(pool.avoid_buggy_ips && ends_in_0_or_255(ip))
}

/// Counts the addresses in a range. With `avoid_buggy_ips`, omits IPv4 addresses that end in .0 or
/// .255.
fn count_addresses(range: &AddressRange, avoid_buggy_ips: bool) -> u128 {
    match (range.first, range.last) {
        (IpAddr::V4(first), IpAddr::V4(last)) => {
            let (first, end) = (u128::from(first.to_bits()), u128::from(last.to_bits()) + 1);
            // Counts the addresses below a bound that end in .0 or .255.
            let buggy = |below: u128| below.div_ceil(256) + below / 256;
            let buggy = if avoid_buggy_ips {
                buggy(end) - buggy(first)
            } else {
                0
            };
            end - first - buggy
        }
        (IpAddr::V6(first), IpAddr::V6(last)) => {
            (last.to_bits() - first.to_bits()).saturating_add(1)
        }
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_size_excludes_addresses_ending_in_0_or_255_only_with_avoid_buggy_ips() {
        let count = |first: &str, last: &str, avoid_buggy_ips| {
            let range = AddressRange {
                first: first.parse().expect("address"),
                last: last.parse().expect("address"),
            };
            count_addresses(&range, avoid_buggy_ips)
        };
        assert_eq!(count("10.0.0.0", "10.0.0.255", false), 256);
        assert_eq!(count("10.0.0.0", "10.0.0.255", true), 254);
        assert_eq!(count("10.0.0.0", "10.0.0.0", true), 0);
        assert_eq!(count("10.0.0.255", "10.0.0.255", true), 0);
        assert_eq!(count("10.0.0.254", "10.0.1.1", true), 2);
        assert_eq!(count("10.0.0.1", "10.0.3.254", true), 1016);
        assert_eq!(count("fd00::", "fd00::ff", true), 256);
        assert_eq!(count("fd00::", "fd00::ffff:ffff:ffff:ffff", false), 1 << 64);
    }
}
