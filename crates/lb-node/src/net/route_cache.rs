//! Routes that were asked for, until something about the network changes.
//!
//! To ask the kernel takes longer than all else about an endpoint, and of thousands a change of
//! the source leaves all but one where they are.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use futures_util::{StreamExt, stream};
use ipnet::IpNet;

use super::{Network, Result, Route, prefixes::Prefixes};

/// Questions that the kernel has at a time: to wait for each answer takes longer than to find it.
const AT_ONCE: usize = 64;
/// For more addresses than that all routes are listed first: of those that have one way, one is asked
/// for.
const FEW: usize = 256;

/// The routes to some addresses.
#[derive(Debug, Default)]
pub struct Routes {
    known: BTreeMap<IpAddr, Arc<Route>>,
    /// The same without repetition: thousands of pods are behind one router.
    different: BTreeSet<Arc<Route>>,
}

impl Routes {
    /// Asks for those of these addresses that are not known, and forgets those to others.
    ///
    /// # Errors
    /// Where the kernel does not answer about an address; what is known stays so.
    pub async fn look_up(&mut self, network: &Network, addresses: BTreeSet<IpAddr>) -> Result<()> {
        self.known.retain(|ip, _| addresses.contains(ip));
        let unknown = addresses.into_iter();
        let unknown: Vec<_> = unknown.filter(|ip| !self.known.contains_key(ip)).collect();
        let prefixes = match unknown.len() {
            0..=FEW => Prefixes::default(),
            // A table of a million routes may take too long.
            _ => network.prefixes().await.unwrap_or_default(),
        };
        let mut alike: BTreeMap<IpNet, Vec<IpAddr>> = BTreeMap::new();
        for ip in unknown {
            let common = prefixes.common(ip).unwrap_or_else(|| ip.into());
            alike.entry(common).or_default().push(ip);
        }
        let asked = alike
            .into_values()
            .filter_map(|all| Some((*all.first()?, all)));
        let asked = asked.map(async |(one, all)| (network.route_to(one).await, all));
        let mut answers = stream::iter(asked).buffer_unordered(AT_ONCE);
        while let Some((route, all)) = answers.next().await {
            let route = self.shared(route?);
            let known = all.into_iter().map(|ip| (ip, Arc::clone(&route)));
            self.known.extend(known);
        }
        Ok(())
    }

    /// The one to this address, asked for where it is not known.
    ///
    /// # Errors
    /// Where the kernel does not answer about it.
    pub async fn to(&mut self, network: &Network, ip: IpAddr) -> Result<Arc<Route>> {
        if let Some(route) = self.known.get(&ip) {
            return Ok(Arc::clone(route));
        }
        let route = network.route_to(ip).await?;
        let route = self.shared(route);
        self.known.insert(ip, Arc::clone(&route));
        Ok(route)
    }

    /// Those that were looked up last.
    pub fn iter(&self) -> impl Iterator<Item = (IpAddr, &Route)> {
        self.known.iter().map(|(&ip, route)| (ip, &**route))
    }

    fn shared(&mut self, route: Route) -> Arc<Route> {
        let route = Arc::new(route);
        match self.different.get(&route) {
            Some(known) => Arc::clone(known),
            None => {
                self.different.insert(Arc::clone(&route));
                route
            }
        }
    }
}
