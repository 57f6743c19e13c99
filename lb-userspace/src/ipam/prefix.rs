//! Pools that follow the prefix of an interface.
//!
//! They give out suffixes such as `::100`, and the ledger holds those. So a new prefix changes no
//! assignment: it is taken off before addresses are chosen, and put on afterwards.

use std::{
    borrow::Cow,
    collections::BTreeSet,
    net::{IpAddr, Ipv6Addr},
};

use lb_model::{AddressRange, Balancer, Desired, Pool, is_suffix, prefix_of, with_prefix};

use super::{Refusal, in_use::Holdings};

/// What is wanted, with suffixes in the place of addresses of such pools.
pub(super) fn take_off(desired: &Desired) -> Cow<'_, Desired> {
    if desired.pools.values().all(|it| it.prefix_from.is_none()) {
        return Cow::Borrowed(desired);
    }
    let mut relative = desired.clone();
    for ip in Holdings::of_others(desired) {
        if let Some((suffix, pool)) = suffix_of(desired, ip)
            && prefixes(desired, pool).next() == prefix_of(ip)
        {
            relative.hosts.insert(suffix);
            let why = desired.unusable.get(&ip).cloned();
            relative.unusable.extend(why.map(|why| (suffix, why)));
        }
    }
    relative.balancers.change(
        |_, it| it.given.iter().chain(&it.requested).any(IpAddr::is_ipv6),
        |_, it| {
            for ip in it.given.iter_mut().chain(&mut it.requested) {
                *ip = suffix_of(desired, *ip).map_or(*ip, |(suffix, _)| suffix);
            }
        },
    );
    Cow::Owned(relative)
}

/// What an assigned address stands for: the one that clients are to use, then those of older prefixes.
pub(super) fn put_on(
    desired: &Desired,
    balancer: &Balancer,
    ip: IpAddr,
) -> Result<Vec<IpAddr>, Refusal> {
    let Some((_, pool)) = suffix_of(desired, ip) else {
        return Ok(vec![ip]);
    };
    let all: Vec<_> = prefixes(desired, pool)
        .map(|it| with_prefix(ip, it))
        .collect();
    if !all.is_empty() {
        return Ok(all);
    }
    // In a cluster only the Service's status keeps the suffix until there is a prefix again.
    let mut given = balancer.given.iter();
    let last = given.find(|it| with_prefix(**it, Ipv6Addr::UNSPECIFIED) == ip);
    let none = || Refusal::NoPrefix(pool.prefix_from.clone().unwrap_or_default());
    last.map(|it| vec![*it]).ok_or_else(none)
}

/// A pool with its suffixes in the current prefix, and with its other addresses that are `served`.
pub(super) fn resolve(desired: &Desired, pool: &Pool, served: &BTreeSet<IpAddr>) -> Pool {
    let mut resolved = pool.clone();
    if let Some(current) = prefixes(desired, pool).next() {
        for range in resolved.ranges.iter_mut().filter(|it| is_suffix(it.first)) {
            *range = moved(range, current);
        }
    }
    if pool.prefix_from.is_some() {
        let own = |ip| suffix_of(desired, ip).is_some_and(|(it, _)| pool.contains(it));
        let older = served
            .iter()
            .filter(|ip| own(**ip) && !resolved.contains(**ip));
        resolved.deprecated = older.copied().collect();
    }
    resolved
}

/// The suffix of an address and its pool, unless a fixed range has the address.
fn suffix_of(desired: &Desired, ip: IpAddr) -> Option<(IpAddr, &Pool)> {
    let suffix = prefix_of(ip).map(|_| with_prefix(ip, Ipv6Addr::UNSPECIFIED))?;
    let pools = || desired.pools.values();
    let pool = pools().find(|it| it.prefix_from.is_some() && it.contains(suffix))?;
    (ip == suffix || !pools().any(|it| it.contains(ip))).then_some((suffix, pool))
}

/// The prefixes of a pool, less those in which it would overlap a fixed range.
fn prefixes(desired: &Desired, pool: &Pool) -> impl Iterator<Item = Ipv6Addr> {
    let interface = pool.prefix_from.iter();
    let all = interface.filter_map(|it| desired.learned.prefixes.get(it));
    all.flatten().copied().filter(|prefix| {
        let mut own = pool.ranges.iter().filter(|it| is_suffix(it.first));
        let fixed = || desired.pools.values().flat_map(|it| &it.ranges);
        !own.any(|own| fixed().any(|it| it.overlaps(&moved(own, *prefix))))
    })
}

fn moved(range: &AddressRange, prefix: Ipv6Addr) -> AddressRange {
    AddressRange {
        first: with_prefix(range.first, prefix),
        last: with_prefix(range.last, prefix),
    }
}
