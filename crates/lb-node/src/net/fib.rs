//! Queries for whole FIB entries. A plain route lookup returns only one next hop of a multipath route.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use rtnetlink::packet_route::{
    route::{RouteAttribute, RouteFlags, RouteMessage, RouteType},
    rule::RuleAttribute,
};

use super::{NetlinkClient, Result};

/// The destinations that are looked up to find the default route, for IPv4 and IPv6. They are
/// documentation addresses (RFC 5737, RFC 3849, RFC 9637), which normally match no other route. Test
/// networks do use them, so each family has alternatives.
const DEFAULT_ROUTE_LOOKUP_ADDRESSES: [&[IpAddr]; 2] = [
    &[
        IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)),
        IpAddr::V4(Ipv4Addr::new(198, 51, 100, 1)),
        IpAddr::V4(Ipv4Addr::new(203, 0, 113, 1)),
    ],
    &[
        IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)),
        IpAddr::V6(Ipv6Addr::new(0x3fff, 0, 0, 0, 0, 0, 0, 1)),
    ],
];

/// The longest prefix length that still counts as a default route. VPN clients override the default
/// route with two /1 routes, or with 2000::/3.
const LONGEST_DEFAULT_PREFIX: u8 = 3;

impl NetlinkClient {
    /// Returns the interfaces of the default routes, those of IPv4 first.
    ///
    /// # Errors
    /// Fails if the kernel does not answer.
    pub async fn default_route_interfaces(&self) -> Result<Vec<u32>> {
        let mut interfaces = Vec::new();
        for probes in DEFAULT_ROUTE_LOOKUP_ADDRESSES {
            for &probe in probes {
                let entry = self.lookup_fib_entry(probe).await?;
                let is_default = |entry: &RouteMessage| {
                    entry.header.destination_prefix_length <= LONGEST_DEFAULT_PREFIX
                };
                if let Some(entry) = entry.filter(is_default) {
                    interfaces.extend(egress_interfaces(&entry));
                    break;
                }
            }
        }
        Ok(interfaces)
    }

    /// Returns the interfaces of all next hops of the route to an address.
    ///
    /// # Errors
    /// Fails if the kernel does not answer.
    pub async fn next_hop_interfaces(&self, destination: IpAddr) -> Result<BTreeSet<u32>> {
        let entry = self.lookup_fib_entry(destination).await?;
        Ok(entry.iter().flat_map(egress_interfaces).collect())
    }

    /// Returns whether routing rules or VRFs can route a forwarded packet differently from a packet
    /// that the host itself sends. [`Self::route_to`] reports only the route of the latter.
    ///
    /// # Errors
    /// Fails if the kernel does not answer.
    pub async fn has_policy_routing_for_forwarding(&self) -> Result<bool> {
        let rules = self.dump_rules().await?;
        let mut selectors = rules.iter().flat_map(|rule| &rule.attributes);
        Ok(selectors.any(|selector| {
            matches!(
                selector,
                RuleAttribute::Iifname(_)
                    | RuleAttribute::L3MDev(true)
                    | RuleAttribute::IpProtocol(_)
                    | RuleAttribute::DestinationPortRange(_)
            )
        }))
    }

    /// Returns whether a routing rule or a VRF selects routes by the interface on which a packet arrives.
    ///
    /// # Errors
    /// Fails if the kernel does not answer.
    pub async fn has_rules_matching_ingress(&self) -> Result<bool> {
        let rules = self.dump_rules().await?;
        let mut selectors = rules.iter().flat_map(|rule| &rule.attributes);
        Ok(selectors.any(|selector| {
            matches!(
                selector,
                RuleAttribute::Iifname(_) | RuleAttribute::L3MDev(true)
            )
        }))
    }

    /// Returns the unicast route that matches an address (`ip route get fibmatch`).
    async fn lookup_fib_entry(&self, destination: IpAddr) -> Result<Option<RouteMessage>> {
        let answers = self
            .query_routes(&[destination], RouteFlags::FibMatch)
            .await?;
        let mut entries = answers.into_iter().flatten();
        Ok(entries.find(|entry| entry.header.kind == RouteType::Unicast))
    }
}

fn egress_interfaces(entry: &RouteMessage) -> BTreeSet<u32> {
    let mut interfaces = BTreeSet::new();
    for attribute in &entry.attributes {
        match attribute {
            RouteAttribute::Oif(index) => interfaces.extend([*index]),
            RouteAttribute::MultiPath(hops) => {
                interfaces.extend(hops.iter().map(|hop| hop.interface_index));
            }
            _ => {}
        }
    }
    interfaces
}
