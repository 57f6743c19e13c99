//! A cache of route lookups, valid until the network configuration changes.
//!
//! The route lookup is the most expensive step per endpoint, and a typical update changes only one
//! of thousands of endpoints.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use futures_util::{StreamExt, stream};
use ipnet::IpNet;

use super::{NetlinkClient, Result, Route, prefixes::RoutePrefixes};

/// The number of concurrent route lookups. A netlink round trip takes longer than the lookup
/// itself.
const MAX_CONCURRENT_LOOKUPS: usize = 64;
/// With more uncached addresses than this, all routes are dumped first, so that addresses that
/// share a route need only one lookup.
const MAX_INDIVIDUAL_LOOKUPS: usize = 256;

/// A cache of the kernel's routes to a set of addresses.
#[derive(Debug, Default)]
pub struct RouteCache {
    by_destination: BTreeMap<IpAddr, Arc<Route>>,
    /// The distinct routes, stored once each, because thousands of pods can be behind one router.
    interned: BTreeSet<Arc<Route>>,
}

impl RouteCache {
    /// Looks up the routes to those `addresses` that are not cached, and evicts all other
    /// addresses.
    ///
    /// # Errors
    ///
    /// Fails if the kernel does not answer a lookup. The routes found so far stay cached.
    pub async fn cache_routes_for_exactly(
        &mut self,
        netlink: &NetlinkClient,
        addresses: BTreeSet<IpAddr>,
    ) -> Result<()> {
        self.by_destination.retain(|ip, _| addresses.contains(ip));
        let uncached = addresses.into_iter();
        let uncached: Vec<_> = uncached
            .filter(|ip| !self.by_destination.contains_key(ip))
            .collect();
        let prefixes = match uncached.len() {
            0..=MAX_INDIVIDUAL_LOOKUPS => RoutePrefixes::default(),
            // Dumping a table with a million routes may time out. Each address is then looked up
            // separately.
            _ => netlink.dump_route_prefixes().await.unwrap_or_default(),
        };
        let mut groups: BTreeMap<IpNet, Vec<IpAddr>> = BTreeMap::new();
        for ip in uncached {
            let prefix = prefixes
                .longest_match_unless_multipath(ip)
                .unwrap_or_else(|| ip.into());
            groups.entry(prefix).or_default().push(ip);
        }
        let lookups = groups
            .into_values()
            .filter_map(|group| Some((*group.first()?, group)));
        let lookups = lookups
            .map(async |(representative, group)| (netlink.route_to(representative).await, group));
        let mut answers = stream::iter(lookups).buffer_unordered(MAX_CONCURRENT_LOOKUPS);
        while let Some((route, group)) = answers.next().await {
            let route = self.intern(route?);
            let entries = group.into_iter().map(|ip| (ip, Arc::clone(&route)));
            self.by_destination.extend(entries);
        }
        Ok(())
    }

    /// Returns the route to `ip`, looking it up if it is not cached.
    ///
    /// # Errors
    ///
    /// Fails if the kernel does not answer the lookup.
    pub async fn get_or_lookup(
        &mut self,
        netlink: &NetlinkClient,
        ip: IpAddr,
    ) -> Result<Arc<Route>> {
        if let Some(route) = self.by_destination.get(&ip) {
            return Ok(Arc::clone(route));
        }
        let route = netlink.route_to(ip).await?;
        let route = self.intern(route);
        self.by_destination.insert(ip, Arc::clone(&route));
        Ok(route)
    }

    /// Iterates over the cached destinations and their routes.
    pub fn iter(&self) -> impl Iterator<Item = (IpAddr, &Route)> {
        self.by_destination
            .iter()
            .map(|(&ip, route)| (ip, &**route))
    }

    fn intern(&mut self, route: Route) -> Arc<Route> {
        let route = Arc::new(route);
        match self.interned.get(&route) {
            Some(existing) => Arc::clone(existing),
            None => {
                self.interned.insert(Arc::clone(&route));
                route
            }
        }
    }
}
