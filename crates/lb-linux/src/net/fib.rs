//! Queries for whole FIB entries. A plain route lookup returns only one next hop of a multipath route.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use lb_common::Family;
use nix::net::if_::if_nametoindex;
use rtnetlink::packet_route::{
    AddressFamily,
    route::{RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteType},
    rule::RuleAttribute,
};

use super::{
    Link, LinkKind, NetError, NetlinkClient, NetworkSnapshot, Result, Route,
    route_lookup::look_up_fib_entry_via,
};

/// A route as the routing table has it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FibEntry {
    /// The interfaces of all next hops.
    pub egress_interfaces: BTreeSet<u32>,
    /// The route's `src`. Without one, the kernel selects a source for each connection.
    pub source: Option<IpAddr>,
}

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

/// The interfaces of the host's default routes, those of IPv4 first.
#[derive(Clone, Debug, Default)]
pub struct DefaultRoutes {
    /// The interfaces that have the default routes while no VPN overrides them.
    pub uplinks: Vec<u32>,
    /// The interfaces that override the default routes: by a routing rule, by a longer prefix, or as a
    /// tunnel with a lower metric.
    pub vpns: Vec<u32>,
}

impl DefaultRoutes {
    /// Returns the uplinks, and then the VPNs.
    pub fn list_interfaces(&self) -> Vec<u32> {
        [&self.uplinks[..], &self.vpns].concat()
    }
}

impl NetlinkClient {
    /// Finds the interfaces of the default routes.
    ///
    /// # Errors
    /// Fails if the kernel does not answer.
    pub async fn find_default_routes(&self, snapshot: &NetworkSnapshot) -> Result<DefaultRoutes> {
        let mut routes = DefaultRoutes::default();
        let is_default =
            |entry: &RouteMessage| entry.header.destination_prefix_length <= LONGEST_DEFAULT_PREFIX;
        let is_tunnel = |index| snapshot.links.get(&index).is_some_and(Link::is_tunnel);
        for probes in DEFAULT_ROUTE_LOOKUP_ADDRESSES {
            for &probe in probes {
                let Some(entry) = self.lookup_fib_entry(probe).await?.filter(is_default) else {
                    continue;
                };
                let used = egress_interfaces(&entry);
                let is_ordinary = is_ordinary_default_route(&entry);
                let uplinks = match is_ordinary && !used.iter().copied().any(is_tunnel) {
                    true => used.clone(),
                    // PPPoE is a tunnel that overrides nothing.
                    false => find_overridden_uplinks(probe, snapshot)?
                        .or(is_ordinary.then(|| used.clone()))
                        .unwrap_or_default(),
                };
                routes.vpns.extend(&used - &uplinks);
                routes.uplinks.extend(uplinks);
                break;
            }
        }
        Ok(routes)
    }

    /// Returns the gateways of the default routes.
    ///
    /// # Errors
    /// Fails if the kernel does not answer.
    pub async fn list_default_gateways(&self) -> Result<BTreeSet<IpAddr>> {
        let mut gateways = BTreeSet::new();
        for &probe in DEFAULT_ROUTE_LOOKUP_ADDRESSES.into_iter().flatten() {
            gateways.extend(self.route_to(probe).await?.gateway);
        }
        Ok(gateways)
    }

    /// Counts the next hops of all IPv6 default routes, by interface.
    pub(super) async fn count_ipv6_default_routers(&self) -> Result<BTreeMap<u32, usize>> {
        let build_request = || rtnetlink::RouteMessageBuilder::<Ipv6Addr>::new().build();
        let entries = self
            .connection
            .dump("routes", |handle| {
                handle.route().get(build_request()).execute()
            })
            .await?;
        let mut counts = BTreeMap::new();
        for entry in entries
            .iter()
            .filter(|entry| entry.header.destination_prefix_length == 0)
        {
            for index in list_interface_of_each_next_hop(entry) {
                *counts.entry(index).or_default() += 1;
            }
        }
        Ok(counts)
    }

    /// Returns the properties of the route to an address that a plain lookup does not show.
    ///
    /// # Errors
    /// Fails if the kernel does not answer.
    pub async fn describe_fib_entry(&self, destination: IpAddr) -> Result<FibEntry> {
        let entry = self.lookup_fib_entry(destination).await?;
        Ok(FibEntry {
            egress_interfaces: entry.iter().flat_map(egress_interfaces).collect(),
            source: entry.and_then(|entry| Route::from(entry).preferred_source),
        })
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

    /// Returns the interfaces whose packets a routing rule or a VRF routes in a way of their own, each with
    /// the address family for which it does.
    ///
    /// # Errors
    /// Fails if the kernel does not answer.
    pub async fn list_interfaces_with_own_routing(
        &self,
        snapshot: &NetworkSnapshot,
    ) -> Result<BTreeSet<(u32, Family)>> {
        let mut interfaces = BTreeSet::new();
        for rule in self.dump_rules().await? {
            let family = match rule.header.family {
                AddressFamily::Inet6 => Family::V6,
                _ => Family::V4,
            };
            let named = rule
                .attributes
                .iter()
                .filter_map(|selector| match selector {
                    // The kernel also resolves an alternative name.
                    RuleAttribute::Iifname(name) => if_nametoindex(name.as_str()).ok(),
                    _ => None,
                });
            interfaces.extend(named.map(|index| (index, family)));
        }
        for link in snapshot.links.values() {
            let master = link.master.and_then(|index| snapshot.links.get(&index));
            if master.is_some_and(|master| master.kind == LinkKind::Vrf) {
                interfaces.extend([Family::V4, Family::V6].map(|family| (link.index, family)));
            }
        }
        Ok(interfaces)
    }

    /// Returns the unicast route that matches an address (`ip route get fibmatch`).
    async fn lookup_fib_entry(&self, destination: IpAddr) -> Result<Option<RouteMessage>> {
        let answers = self
            .query_routes(
                &[destination],
                RouteFlags::FibMatch | RouteFlags::LookupTable,
            )
            .await?;
        let mut entries = answers.into_iter().flatten();
        Ok(entries.find(|entry| entry.header.kind == RouteType::Unicast))
    }
}

fn is_ordinary_default_route(entry: &RouteMessage) -> bool {
    entry.header.destination_prefix_length == 0 && entry.header.table == RouteHeader::RT_TABLE_MAIN
}

/// Returns the interfaces of the best ordinary default route to `destination` that uses no tunnel.
fn find_overridden_uplinks(
    destination: IpAddr,
    snapshot: &NetworkSnapshot,
) -> Result<Option<BTreeSet<u32>>> {
    let mut entries = Vec::new();
    for link in snapshot.links.values() {
        if link.up && !link.is_tunnel() && snapshot.subnets(link.index).next().is_some() {
            let entry = look_up_fib_entry_via(destination, link.index).map_err(NetError::Socket)?;
            entries.extend(entry.filter(is_ordinary_default_route));
        }
    }
    let read_metric = |entry: &&RouteMessage| {
        entry
            .attributes
            .iter()
            .find_map(|attribute| match attribute {
                RouteAttribute::Priority(metric) => Some(*metric),
                _ => None,
            })
    };
    Ok(entries
        .iter()
        .min_by_key(read_metric)
        .map(egress_interfaces))
}

fn egress_interfaces(entry: &RouteMessage) -> BTreeSet<u32> {
    BTreeSet::from_iter(list_interface_of_each_next_hop(entry))
}

fn list_interface_of_each_next_hop(entry: &RouteMessage) -> Vec<u32> {
    let mut interfaces = Vec::new();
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
