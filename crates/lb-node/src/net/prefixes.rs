//! Which addresses the kernel has one way to.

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

/// `RTA_NH_ID`, which the crate does not name.
const NH_ID: u16 = 30;

/// The prefixes of all routes and routing rules. A way depends on the destination by these alone: to
/// addresses with the same longest one it is the same, unless it is one of several next hops.
#[derive(Debug, Default)]
pub(super) struct Prefixes {
    /// By length; true where a route has several next hops.
    by_length: BTreeMap<u8, BTreeMap<IpNet, bool>>,
}

// === impl Prefixes ===

impl Prefixes {
    /// Adds the destinations of a route.
    pub(super) fn add_route(&mut self, route: &RouteMessage) {
        let destination = route.attributes.iter().find_map(|it| match it {
            RouteAttribute::Destination(addr) => to_ip(addr),
            _ => None,
        });
        let may_differ = |it: &RouteAttribute| match it {
            RouteAttribute::MultiPath(_) => true,
            // A next hop that has a number of its own may be a group.
            RouteAttribute::Other(it) => it.kind() == NH_ID,
            _ => false,
        };
        let differs = route.attributes.iter().any(may_differ);
        let header = &route.header;
        let length = header.destination_prefix_length;
        self.add(header.address_family, destination, length, differs);
    }

    /// Adds those that a routing rule is about.
    pub(super) fn add_rule(&mut self, rule: &RuleMessage) {
        let destination = rule.attributes.iter().find_map(|it| match it {
            RuleAttribute::Destination(addr) => Some(*addr),
            _ => None,
        });
        self.add(rule.header.family, destination, rule.header.dst_len, false);
    }

    fn add(&mut self, family: AddressFamily, ip: Option<IpAddr>, length: u8, differs: bool) {
        let any: IpAddr = match family {
            AddressFamily::Inet => [0; 4].into(),
            AddressFamily::Inet6 => [0; 16].into(),
            _ => return,
        };
        if let Ok(net) = IpNet::new(ip.unwrap_or(any), length) {
            let nets = self.by_length.entry(length).or_default();
            *nets.entry(net.trunc()).or_default() |= differs;
        }
    }

    /// What all addresses have in common that have the same way as this one; none where others may
    /// have another one.
    pub(super) fn common(&self, ip: IpAddr) -> Option<IpNet> {
        let mut nets = self.by_length.iter().rev().filter_map(|(length, nets)| {
            let net = IpNet::new(ip, *length).ok()?.trunc();
            nets.get(&net).map(|differs| (net, *differs))
        });
        let (longest, differs) = nets.next()?;
        // A shorter one counts where a rule passes the longest one's table by.
        (!differs && nets.all(|(_, differs)| !differs)).then_some(longest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn prefixes(nets: &[(&str, bool)]) -> Prefixes {
        let mut prefixes = Prefixes::default();
        for (net, differs) in nets {
            let net: IpNet = net.parse().expect("a network");
            let family = match net {
                IpNet::V4(_) => AddressFamily::Inet,
                IpNet::V6(_) => AddressFamily::Inet6,
            };
            prefixes.add(family, Some(net.addr()), net.prefix_len(), *differs);
        }
        prefixes
    }

    #[test]
    fn addresses_with_one_longest_prefix_have_one_way() {
        let prefixes = prefixes(&[
            ("0.0.0.0/0", false),
            ("10.244.0.0/16", false),
            ("10.244.3.0/24", false),
            ("10.244.3.7/32", false),
            ("fd00::/64", false),
        ]);
        let common = |ip: &str| {
            let common = prefixes.common(ip.parse().expect("an address"));
            common.map(|it| it.to_string())
        };
        assert_eq!(common("10.244.1.1").as_deref(), Some("10.244.0.0/16"));
        assert_eq!(common("10.244.3.6").as_deref(), Some("10.244.3.0/24"));
        assert_eq!(common("10.244.3.7").as_deref(), Some("10.244.3.7/32"));
        assert_eq!(common("192.0.2.1").as_deref(), Some("0.0.0.0/0"));
        assert_eq!(common("fd00::1").as_deref(), Some("fd00::/64"));
        assert_eq!(common("fd01::1"), None);
    }

    #[test]
    fn of_several_next_hops_each_address_may_have_its_own() {
        let prefixes = prefixes(&[("0.0.0.0/0", true), ("10.0.0.0/8", false)]);
        let common = |ip: [u8; 4]| prefixes.common(ip.into());
        assert_eq!(common([192, 0, 2, 1]), None);
        // The route to 10.0.0.0/8 may be in a table that is not asked.
        assert_eq!(common([10, 0, 0, 1]), None);
    }
}
