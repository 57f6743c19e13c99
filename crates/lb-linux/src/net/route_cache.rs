//! A cache of route lookups, valid until the network configuration changes.
//!
//! The route lookup is the most expensive step per endpoint, and a typical update changes only one
//! of thousands of endpoints.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use super::{NetlinkClient, Result, Route};

/// The number of route lookups whose replies are held in memory at once.
const LOOKUPS_PER_BATCH: usize = 256;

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
    pub async fn cache_routes_and_evict_others(
        &mut self,
        netlink: &NetlinkClient,
        addresses: BTreeSet<IpAddr>,
    ) -> Result<()> {
        self.by_destination.retain(|ip, _| addresses.contains(ip));
        let uncached = addresses.into_iter();
        let uncached: Vec<_> = uncached
            .filter(|ip| !self.by_destination.contains_key(ip))
            .collect();
        for batch in uncached.chunks(LOOKUPS_PER_BATCH) {
            for (&ip, route) in batch.iter().zip(netlink.routes_to(batch).await?) {
                let route = self.intern(route);
                self.by_destination.insert(ip, route);
            }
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
