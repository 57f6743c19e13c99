//! Pools whose IPv6 addresses use the current prefix of a network interface.
//!
//! These pools allocate suffixes such as `::100`, and the ledger stores the suffixes. The prefix is
//! stripped before allocation and applied afterwards, so a new prefix changes no allocation.

use std::{
    borrow::Cow,
    collections::BTreeSet,
    net::{IpAddr, Ipv6Addr},
};

use lb_model::{
    AddressRange, AddressRequest, DesiredState, Pool, ipv6_slash64_prefix,
    is_ipv6_with_zero_prefix, with_ipv6_prefix,
};

use super::{AllocationError, in_use::AddressesInUse};

/// Returns the desired state with only the host part (such as `::100`) of each address whose pool
/// takes its IPv6 prefix from an interface.
pub(super) fn strip_dynamic_ipv6_prefixes(desired: &DesiredState) -> Cow<'_, DesiredState> {
    if desired
        .pools
        .values()
        .all(|pool| pool.ipv6_prefix_interface.is_none())
    {
        return Cow::Borrowed(desired);
    }
    let mut relative = desired.clone();
    for ip in AddressesInUse::reserved_addresses(desired) {
        if let Some((suffix, pool)) = find_ipv6_suffix_and_pool(desired, ip)
            && usable_ipv6_prefixes(desired, pool).next() == ipv6_slash64_prefix(ip)
        {
            relative.host_addresses.insert(suffix);
            let reason = desired.unallocatable_addresses.get(&ip).cloned();
            relative
                .unallocatable_addresses
                .extend(reason.map(|reason| (suffix, reason)));
        }
    }
    relative.address_requests.update_where(
        |_, request| {
            request
                .status_addresses
                .iter()
                .chain(&request.requested_addresses)
                .chain(&request.former_addresses)
                .any(IpAddr::is_ipv6)
        },
        |_, request| {
            for ip in request
                .status_addresses
                .iter_mut()
                .chain(&mut request.requested_addresses)
                .chain(&mut request.former_addresses)
            {
                *ip = find_ipv6_suffix_and_pool(desired, *ip).map_or(*ip, |(suffix, _)| suffix);
            }
        },
    );
    Cow::Owned(relative)
}

/// Expands an allocated suffix into full addresses: first in the current prefix, then in older
/// prefixes. An address from any other pool is returned unchanged.
pub(super) fn combine_suffix_with_ipv6_prefixes(
    desired: &DesiredState,
    request: &AddressRequest,
    ip: IpAddr,
) -> Result<Vec<IpAddr>, AllocationError> {
    let Some((_, pool)) = find_ipv6_suffix_and_pool(desired, ip) else {
        return Ok(vec![ip]);
    };
    let addresses: Vec<_> = usable_ipv6_prefixes(desired, pool)
        .map(|prefix| with_ipv6_prefix(ip, prefix))
        .collect();
    if !addresses.is_empty() {
        return Ok(addresses);
    }
    // No prefix is known, so keep the address in the Service's status. In Kubernetes, the status is
    // the only persistent record of the suffix.
    let mut status_ips = request.status_addresses.iter();
    let last =
        status_ips.find(|status_ip| with_ipv6_prefix(**status_ip, Ipv6Addr::UNSPECIFIED) == ip);
    let no_prefix =
        || AllocationError::NoPrefix(pool.ipv6_prefix_interface.clone().unwrap_or_default());
    last.map(|status_ip| vec![*status_ip]).ok_or_else(no_prefix)
}

/// Returns a copy of `pool` whose host-part ranges (such as `::100-::1ff`) are combined with the
/// current IPv6 prefix of its interface. The pool's `served` addresses in older prefixes are marked
/// as deprecated.
pub(super) fn pool_with_current_ipv6_prefix(
    desired: &DesiredState,
    pool: &Pool,
    served: &BTreeSet<IpAddr>,
) -> Pool {
    let mut resolved = pool.clone();
    if let Some(current) = usable_ipv6_prefixes(desired, pool).next() {
        for range in resolved
            .ranges
            .iter_mut()
            .filter(|range| is_ipv6_with_zero_prefix(range.first))
        {
            *range = range_with_prefix(range, current);
        }
    }
    if pool.ipv6_prefix_interface.is_some() {
        let is_from_pool = |ip| {
            find_ipv6_suffix_and_pool(desired, ip).is_some_and(|(suffix, _)| pool.contains(suffix))
        };
        let older = served
            .iter()
            .filter(|ip| is_from_pool(**ip) && !resolved.contains(**ip));
        resolved.addresses_from_old_prefixes = older.copied().collect();
    }
    resolved
}

/// Returns the host part of `ip` (such as `::100`) and the pool that contains this host part. Searches
/// only the pools that take their IPv6 prefix from an interface. Returns `None` if a range with a fixed
/// prefix contains `ip` itself.
fn find_ipv6_suffix_and_pool(desired: &DesiredState, ip: IpAddr) -> Option<(IpAddr, &Pool)> {
    let suffix = ipv6_slash64_prefix(ip).map(|_| with_ipv6_prefix(ip, Ipv6Addr::UNSPECIFIED))?;
    let pools = || desired.pools.values();
    let pool =
        pools().find(|pool| pool.ipv6_prefix_interface.is_some() && pool.contains(suffix))?;
    (ip == suffix || !pools().any(|pool| pool.contains(ip))).then_some((suffix, pool))
}

/// Returns the IPv6 prefixes of the interface from which `pool` takes its prefix. Omits a prefix if the
/// pool's addresses in it would overlap an address range that has a fixed prefix.
fn usable_ipv6_prefixes(desired: &DesiredState, pool: &Pool) -> impl Iterator<Item = Ipv6Addr> {
    let interface = pool.ipv6_prefix_interface.iter();
    let known =
        interface.filter_map(|interface| desired.dynamic_addresses.ipv6_prefixes.get(interface));
    known.flatten().copied().filter(|prefix| {
        let mut suffix_ranges = pool
            .ranges
            .iter()
            .filter(|range| is_ipv6_with_zero_prefix(range.first));
        let all_ranges = || desired.pools.values().flat_map(|pool| &pool.ranges);
        !suffix_ranges.any(|suffix_range| {
            all_ranges().any(|range| range.overlaps(&range_with_prefix(suffix_range, *prefix)))
        })
    })
}

fn range_with_prefix(range: &AddressRange, prefix: Ipv6Addr) -> AddressRange {
    AddressRange {
        first: with_ipv6_prefix(range.first, prefix),
        last: with_ipv6_prefix(range.last, prefix),
    }
}
