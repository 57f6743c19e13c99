//! Groups addresses that share a route, so that one route lookup serves a whole group.

use std::{collections::BTreeMap, net::IpAddr};

use ipnet::IpNet;
use rtnetlink::{
    packet_core::Nla,
    packet_route::{
        AddressFamily,
        route::{RouteAttribute, RouteMessage},
        rule::{RuleAttribute, RuleMessage},
    },
};

use super::route::to_ip;

/// The route attribute `RTA_NH_ID`, which the netlink crate does not define.
const RTA_NH_ID: u16 = 30;

/// The destination prefixes of all routes and routing rules. Addresses with the same longest
/// matching prefix have the same route, unless that route is multipath.
#[derive(Debug, Default)]
pub(super) struct RoutePrefixes {
    /// The prefixes, grouped by length. The value is true if a route for the prefix may have
    /// several next hops.
    is_multipath_by_length_and_prefix: BTreeMap<u8, BTreeMap<IpNet, bool>>,
}

// === impl RoutePrefixes ===

impl RoutePrefixes {
    /// Adds the destination prefix of a route.
    pub(super) fn add_route(&mut self, route: &RouteMessage) {
        let destination = route
            .attributes
            .iter()
            .find_map(|attribute| match attribute {
                RouteAttribute::Destination(addr) => to_ip(addr),
                _ => None,
            });
        let may_be_multipath = |attribute: &RouteAttribute| match attribute {
            RouteAttribute::MultiPath(_) => true,
            // A next-hop object may be a group of next hops.
            RouteAttribute::Other(unknown) => unknown.kind() == RTA_NH_ID,
            _ => false,
        };
        let is_multipath = route.attributes.iter().any(may_be_multipath);
        let header = &route.header;
        let length = header.destination_prefix_length;
        self.add_prefix(header.address_family, destination, length, is_multipath);
    }

    /// Adds the destination prefix that a routing rule matches on.
    pub(super) fn add_rule(&mut self, rule: &RuleMessage) {
        let destination = rule
            .attributes
            .iter()
            .find_map(|attribute| match attribute {
                RuleAttribute::Destination(addr) => Some(*addr),
                _ => None,
            });
        self.add_prefix(rule.header.family, destination, rule.header.dst_len, false);
    }

    fn add_prefix(
        &mut self,
        family: AddressFamily,
        ip: Option<IpAddr>,
        length: u8,
        is_multipath: bool,
    ) {
        let unspecified: IpAddr = match family {
            AddressFamily::Inet => [0; 4].into(),
            AddressFamily::Inet6 => [0; 16].into(),
            _ => return,
        };
        if let Ok(net) = IpNet::new(ip.unwrap_or(unspecified), length) {
            let nets = self
                .is_multipath_by_length_and_prefix
                .entry(length)
                .or_default();
            *nets.entry(net.trunc()).or_default() |= is_multipath;
        }
    }

    /// Returns the longest prefix that matches `ip`, if all addresses with that longest match share
    /// one route. Returns `None` if no prefix matches or a matching route is multipath.
    pub(super) fn longest_match_unless_multipath(&self, ip: IpAddr) -> Option<IpNet> {
        let mut nets = self
            .is_multipath_by_length_and_prefix
            .iter()
            .rev()
            .filter_map(|(length, nets)| {
                let net = IpNet::new(ip, *length).ok()?.trunc();
                nets.get(&net).map(|is_multipath| (net, *is_multipath))
            });
        let (longest, is_multipath) = nets.next()?;
        // Shorter prefixes matter too, because a rule may skip the table that holds the longest
        // one.
        (!is_multipath && nets.all(|(_, is_multipath)| !is_multipath)).then_some(longest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_prefixes(nets: &[(&str, bool)]) -> RoutePrefixes {
        let mut prefixes = RoutePrefixes::default();
        for (net, is_multipath) in nets {
            let net: IpNet = net.parse().expect("a network");
            let family = match net {
                IpNet::V4(_) => AddressFamily::Inet,
                IpNet::V6(_) => AddressFamily::Inet6,
            };
            prefixes.add_prefix(family, Some(net.addr()), net.prefix_len(), *is_multipath);
        }
        prefixes
    }

    #[test]
    fn addresses_are_grouped_by_their_longest_matching_prefix() {
        let prefixes = parse_prefixes(&[
            ("0.0.0.0/0", false),
            ("10.244.0.0/16", false),
            ("10.244.3.0/24", false),
            ("10.244.3.7/32", false),
            ("fd00::/64", false),
        ]);
        let group_prefix = |ip: &str| {
            let group_prefix =
                prefixes.longest_match_unless_multipath(ip.parse().expect("an address"));
            group_prefix.map(|prefix| prefix.to_string())
        };
        assert_eq!(group_prefix("10.244.1.1").as_deref(), Some("10.244.0.0/16"));
        assert_eq!(group_prefix("10.244.3.6").as_deref(), Some("10.244.3.0/24"));
        assert_eq!(group_prefix("10.244.3.7").as_deref(), Some("10.244.3.7/32"));
        assert_eq!(group_prefix("192.0.2.1").as_deref(), Some("0.0.0.0/0"));
        assert_eq!(group_prefix("fd00::1").as_deref(), Some("fd00::/64"));
        assert_eq!(group_prefix("fd01::1"), None);
    }

    #[test]
    fn addresses_under_a_multipath_route_are_not_grouped() {
        let prefixes = parse_prefixes(&[("0.0.0.0/0", true), ("10.0.0.0/8", false)]);
        let group_prefix = |ip: [u8; 4]| prefixes.longest_match_unless_multipath(ip.into());
        assert_eq!(group_prefix([192, 0, 2, 1]), None);
        // The route to 10.0.0.0/8 may be in a table that no rule selects.
        assert_eq!(group_prefix([10, 0, 0, 1]), None);
    }
}
