//! Decides what `--addresses` does to the pool `naru`, and to the addresses that are in use. Does no I/O.

use std::net::IpAddr;

use itertools::Itertools;
use kube::ResourceExt;
use lb_model::AddressRange;
use lb_source::{
    holders::AddressHolder,
    metallb::{
        default_pool::{NAME, read_applied_addresses},
        find_range,
        types::IpAddressPool,
    },
};

use super::survey::{Survey, list_node_addresses};
use crate::remote::agents::NAMESPACE;

/// The pools of a cluster, and the users of their addresses.
pub(super) struct Pools<'a> {
    /// The pool of `--addresses`.
    own: Option<&'a IpAddressPool>,
    others: Vec<&'a IpAddressPool>,
    holders: Vec<AddressHolder>,
}

/// The Services and Gateways with addresses that no pool has.
pub(super) struct Loss {
    /// The objects, each with only those addresses.
    pub(super) holders: Vec<AddressHolder>,
    /// The value of `--addresses` that has them too.
    pub(super) keeping_value: String,
}

impl<'a> Pools<'a> {
    pub(super) fn new(survey: &'a Survey, mut holders: Vec<AddressHolder>) -> Self {
        let (own, others): (Vec<_>, Vec<_>) = survey.pools.iter().partition(|pool| {
            pool.name_any() == NAME && pool.metadata.namespace.as_deref() == Some(NAMESPACE)
        });
        // k3s' ServiceLB leaves the addresses of nodes in the status, which Naru is meant to replace.
        let of_nodes: Vec<IpAddr> = survey.nodes.iter().flat_map(list_node_addresses).collect();
        for holder in &mut holders {
            let is_in_pool = |ip: IpAddr| survey.pools.iter().any(|pool| pool.contains(ip));
            (holder.addresses).retain(|ip| !of_nodes.contains(ip) || is_in_pool(*ip));
        }
        Self {
            own: own.first().copied(),
            others,
            holders,
        }
    }

    /// Returns whether the pool exists and was made for this `value`. It then stays as it is, with any edits.
    pub(super) fn is_applied(&self, value: &str) -> bool {
        self.own
            .is_some_and(|pool| read_applied_addresses(&pool.metadata) == Some(value))
    }

    /// Returns whether the pool has all of `range` already, or `range` is a single address that is in use.
    pub(super) fn is_established(&self, range: &AddressRange) -> bool {
        let mut in_use = self.holders.iter().flat_map(|holder| &holder.addresses);
        self.list_own_ranges()
            .any(|own| own.contains(range.first) && own.contains(range.last))
            || in_use.any(|ip| [range.first, range.last] == [*ip; 2])
    }

    fn list_own_ranges(&self) -> impl Iterator<Item = AddressRange> {
        self.own.into_iter().flat_map(IpAddressPool::list_ranges)
    }

    /// Returns the reasons for which the controller would reject a pool with `addresses`.
    pub(super) fn list_conflicts(&self, addresses: &[String]) -> Vec<String> {
        let ranges = addresses
            .iter()
            .filter_map(|text| Some((text, find_range(text)?)));
        let pairs = ranges.clone().array_combinations();
        let repeated = pairs.filter(|[(_, first), (_, second)]| first.overlaps(second));
        let repeated = repeated.map(|[(first, _), (second, _)]| {
            format!("--addresses {first} overlaps {second}; name each address once")
        });
        let with_pools = ranges.cartesian_product(&self.others).filter_map(|((text, range), pool)| {
            let taken = pool.list_ranges().find(|other| other.overlaps(&range))?;
            Some(format!(
                "--addresses {text} overlaps {taken} of the pool {}; choose other addresses, or edit that pool",
                format_name(pool)
            ))
        });
        let namesakes = self.others.iter().filter(|pool| pool.name_any() == NAME);
        let namesakes = namesakes.map(|pool| {
            format!(
                "--addresses makes a pool with the name of {}; leave the flag out, and edit that pool",
                format_name(pool)
            )
        });
        repeated.chain(with_pools).chain(namesakes).collect()
    }

    /// Returns the addresses in use that are in no pool once the own one has `addresses`. Without them, it stays
    /// as it is.
    pub(super) fn find_loss(&self, addresses: &[String]) -> Option<Loss> {
        let mut planned = self.own.cloned().unwrap_or_default();
        if !addresses.is_empty() {
            planned.spec.addresses = addresses.to_vec();
        }
        let mut holders = self.holders.clone();
        holders.retain_mut(|holder| {
            let pools = || self.others.iter().copied().chain([&planned]);
            (holder.addresses).retain(|ip| !pools().any(|pool| pool.contains(*ip)));
            !holder.addresses.is_empty()
        });
        let lost = holders.iter().flat_map(|holder| &holder.addresses);
        let kept = lost.map(|ip| self.select_range_to_keep(*ip));
        let keeping_value = merge_ranges(planned.list_ranges().chain(kept)).join(",");
        (!holders.is_empty()).then_some(Loss {
            holders,
            keeping_value,
        })
    }

    /// Returns the range of the own pool that has `ip`, or else that address alone.
    fn select_range_to_keep(&self, ip: IpAddr) -> AddressRange {
        let is_free = |range: &AddressRange| !self.others.iter().any(|pool| pool.overlaps(range));
        let range = self.list_own_ranges().find(|range| range.contains(ip));
        range.filter(is_free).unwrap_or(AddressRange {
            first: ip,
            last: ip,
        })
    }

    /// Returns the ranges that were added to the own pool by hand, and that `addresses` do not cover.
    pub(super) fn list_dropped_edits(&self, addresses: &[String]) -> Vec<AddressRange> {
        let applied = self
            .own
            .and_then(|pool| read_applied_addresses(&pool.metadata));
        let texts =
            (applied.unwrap_or_default().split(',')).chain(addresses.iter().map(String::as_str));
        let named: Vec<AddressRange> = texts.filter_map(find_range).collect();
        let is_named = |own: &AddressRange| {
            let mut named = named.iter();
            named.any(|range| range.contains(own.first) && range.contains(own.last))
        };
        self.list_own_ranges()
            .filter(|own| !is_named(own))
            .collect()
    }
}

fn format_name(pool: &IpAddressPool) -> String {
    format!(
        "{}/{}",
        pool.namespace().unwrap_or_default(),
        pool.name_any()
    )
}

/// Sorts `ranges`, and joins those that overlap, which a pool does not allow.
fn merge_ranges(ranges: impl Iterator<Item = AddressRange>) -> impl Iterator<Item = AddressRange> {
    ranges
        .sorted()
        .coalesce(|earlier, later| match earlier.overlaps(&later) {
            true => Ok(AddressRange {
                first: earlier.first,
                last: earlier.last.max(later.last),
            }),
            false => Err((earlier, later)),
        })
}
