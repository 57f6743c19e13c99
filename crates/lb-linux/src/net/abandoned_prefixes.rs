//! Finds the IPv6 prefixes that a router has stopped advertising without withdrawing them (RFC 8978).

use std::{collections::BTreeSet, net::IpAddr};

use rtnetlink::packet_route::address::{AddressAttribute, AddressHeaderFlags, AddressMessage};

use super::Address;

/// The lag in hundredths of a second from which two addresses were not renewed by one router advertisement.
const MIN_RENEWAL_LAG: u32 = 500;

/// Returns the addresses from SLAAC that were left out when another on their interface was renewed, each with
/// that interface. Two routers on one link also cause that.
pub(super) fn list_unrenewed_addresses(messages: &[&AddressMessage]) -> BTreeSet<(u32, IpAddr)> {
    let renewals = Vec::from_iter(messages.iter().copied().filter_map(read_renewal_time));
    let unrenewed = renewals.iter().filter(|(address, time)| {
        renewals.iter().any(|(other, other_time)| {
            other.interface == address.interface
                && (MIN_RENEWAL_LAG..u32::MAX / 2).contains(&other_time.wrapping_sub(*time))
        })
    });
    unrenewed
        .map(|(address, _)| (address.interface, address.addr))
        .collect()
}

/// Returns a preferred address from SLAAC with the time of its last renewal. Unique local prefixes do not
/// count, because they often come from a device that is no default router.
fn read_renewal_time(message: &AddressMessage) -> Option<(Address, u32)> {
    let address = Address::from_message(message).filter(|address| {
        matches!(address.addr, IpAddr::V6(ip) if !ip.is_unique_local())
            && address.prefix_len == 64
            && address.global
            && address.is_usable_as_source
            && !address.secondary
            && !message.header.flags.contains(AddressHeaderFlags::Permanent)
    })?;
    let time = message
        .attributes
        .iter()
        .find_map(|attribute| match attribute {
            AddressAttribute::CacheInfo(times) => Some(times.tstamp),
            _ => None,
        })?;
    Some((address, time))
}

#[cfg(test)]
mod tests {
    use rtnetlink::packet_route::address::CacheInfo;

    use super::*;

    #[test]
    fn only_the_renewal_of_another_global_prefix_shows_that_one_is_left_out() {
        for (other, other_time, expected) in [
            ("3fff:b::1", 2000, 1),
            ("3fff:b::1", 1001, 0),
            ("fd00::1", 2000, 0),
        ] {
            let messages = [("3fff:a::1", 1000), (other, other_time)].map(|(ip, time)| {
                let (mut message, mut times) = (AddressMessage::default(), CacheInfo::default());
                (message.header.prefix_len, times.tstamp) = (64, time);
                message.attributes = vec![
                    AddressAttribute::Address(ip.parse().unwrap()),
                    AddressAttribute::CacheInfo(times),
                ];
                message
            });
            let unrenewed = list_unrenewed_addresses(&messages.each_ref());
            assert_eq!(
                Vec::from_iter(unrenewed),
                vec![(0, "3fff:a::1".parse().unwrap()); expected]
            );
        }
    }
}
