//! Sets of source addresses. Performs no I/O.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    ops::{BitAnd, BitOrAssign, RangeInclusive, Sub, SubAssign},
};

use ipnet::{IpNet, Ipv4Net, Ipv6Subnets};
use rangemap::RangeInclusiveSet;

/// A set of addresses. IPv4 addresses are stored in their mapped form, as in the BPF maps.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Sources(RangeInclusiveSet<u128>);

impl Sources {
    /// Returns all addresses of the family of `ip`.
    pub fn cover_family_of(ip: IpAddr) -> Self {
        IpNet::new_assert(ip, 0).into()
    }

    /// Returns the addresses from `first` to `last`, which have 4 or 16 bytes.
    pub(super) fn from_bytes(first: &[u8], last: &[u8]) -> Option<Self> {
        let parse = |bytes: &[u8]| match <[u8; 4]>::try_from(bytes) {
            Ok(octets) => Some(Ipv4Addr::from(octets).to_ipv6_mapped().to_bits()),
            Err(_) => Some(u128::from_be_bytes(bytes.try_into().ok()?)),
        };
        let range = parse(first)?..=parse(last)?;
        Some(Self(
            (!range.is_empty()).then_some(range).into_iter().collect(),
        ))
    }

    /// Returns whether the set has no address.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether the set has `ip`.
    pub fn contains(&self, ip: IpAddr) -> bool {
        self.0.contains(&convert_to_bits(ip))
    }

    /// Returns whether the set has addresses that a gap separates from `ip`.
    pub(super) fn has_range_without(&self, ip: IpAddr) -> bool {
        self.0
            .iter()
            .any(|range| !range.contains(&convert_to_bits(ip)))
    }

    /// Returns an address from the middle of the first range, since those at the ends are mostly reserved.
    pub fn pick_address(&self) -> Option<IpAddr> {
        let range = self.0.first()?;
        Some(Ipv6Addr::from_bits(range.start().midpoint(*range.end())).to_canonical())
    }

    /// Returns the fewest networks that make up the set.
    pub fn list_networks(&self) -> impl Iterator<Item = IpNet> {
        let split = |range: &RangeInclusive<u128>| {
            let [first, last] = [range.start(), range.end()].map(|bits| Ipv6Addr::from_bits(*bits));
            Ipv6Subnets::new(first, last, 0)
        };
        self.0.iter().flat_map(split).map(|network| {
            match (
                network.addr().to_ipv4_mapped(),
                network.prefix_len().checked_sub(96),
            ) {
                (Some(ip), Some(prefix_len)) => Ipv4Net::new_assert(ip, prefix_len).into(),
                _ => network.into(),
            }
        })
    }
}

impl From<IpNet> for Sources {
    fn from(network: IpNet) -> Self {
        Self(
            std::iter::once(
                convert_to_bits(network.network())..=convert_to_bits(network.broadcast()),
            )
            .collect(),
        )
    }
}

impl FromIterator<Self> for Sources {
    fn from_iter<I: IntoIterator<Item = Self>>(sets: I) -> Self {
        Self(sets.into_iter().flat_map(|set| set.0).collect())
    }
}

impl BitOrAssign<&Self> for Sources {
    fn bitor_assign(&mut self, other: &Self) {
        self.0.extend(other.0.iter().cloned());
    }
}

impl SubAssign<&Self> for Sources {
    fn sub_assign(&mut self, other: &Self) {
        for range in other.0.iter() {
            self.0.remove(range.clone());
        }
    }
}

impl Sub for &Sources {
    type Output = Sources;

    fn sub(self, other: Self) -> Sources {
        let mut difference = self.clone();
        difference -= other;
        difference
    }
}

/// Takes time in proportion to the right-hand set and the result.
impl BitAnd for &Sources {
    type Output = Sources;

    fn bitand(self, other: Self) -> Sources {
        let common = other.0.iter().flat_map(|range| {
            let overlapping = self.0.overlapping(range);
            overlapping.map(|own| *own.start().max(range.start())..=*own.end().min(range.end()))
        });
        Sources(common.collect())
    }
}

fn convert_to_bits(ip: IpAddr) -> u128 {
    match ip {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().to_bits(),
        IpAddr::V6(ip) => ip.to_bits(),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn parse(network: &str) -> Sources {
        network.parse::<IpNet>().unwrap().into()
    }

    #[test]
    fn the_networks_of_a_set_reach_both_ends_of_its_family() {
        for (all, taken, left) in [
            ("0.0.0.0/0", "0.0.0.0/32", None),
            (
                "0.0.0.0/0",
                "64.0.0.0/2",
                Some(&["0.0.0.0/2", "128.0.0.0/1"][..]),
            ),
            ("::/0", "4000::/2", Some(&["::/2", "8000::/1"])),
            ("::/0", "ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff/128", None),
        ] {
            let rest = &parse(all) - &parse(taken);
            let networks = Vec::from_iter(rest.list_networks().map(|network| network.to_string()));
            assert!(left.is_none_or(|left| networks == left), "{networks:?}");
            assert_eq!(
                Sources::from_iter(networks.iter().map(|network| parse(network))),
                rest
            );
            assert_eq!(
                Vec::from_iter(parse(all).list_networks()),
                [all.parse().unwrap()]
            );
            assert_eq!(&parse(all) & &parse(taken), parse(taken));
            assert!((&rest & &parse(taken)).is_empty());
        }
    }
}
