//! Caches netlink query results until the kernel reports a network change.
//!
//! Querying the kernel takes longer than processing most configuration changes: it needs several
//! round trips, each of which can be delayed on a busy machine.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use lb_common::Family;
use lb_datapath::identify_cards;
use lb_linux::net::{
    ChangedLinks, DefaultRoutes, LinkCache, NetError, NetlinkClient, NetworkSnapshot, RouteCache,
    TcFilterQdisc,
};

use super::backend_routes::BackendRoutes;

/// A number of watched routes well above the number of backends that the maps can hold.
const MAX_WATCHED_ROUTES: usize = 4 * lb_common::config::MAX_BACKENDS;

/// The links, addresses and routes cached from netlink queries.
#[derive(Debug, Default)]
pub(crate) struct NetlinkCache {
    links: LinkCache,
    links_and_addresses: Option<Arc<NetworkSnapshot>>,
    /// The qdisc for TC filters of each interface that has one.
    filter_qdiscs: Option<Arc<BTreeMap<u32, TcFilterQdisc>>>,
    /// The routes to endpoints without a `nodeName`, which show whether those endpoints are local.
    pub(crate) routes_to_endpoints_without_node_name: RouteCache,
    /// The interfaces of the default routes.
    default_routes: Option<DefaultRoutes>,
    /// The interfaces whose packets of one family a routing rule or a VRF routes in a way of their own.
    pub(crate) interfaces_with_own_routing: Option<BTreeSet<(u32, Family)>>,
    /// The routes to backends that may be on other machines.
    pub(crate) backend_routes: BackendRoutes,
    /// The routes to the other nodes and to BGP peers.
    pub(crate) routes_to_peers: RouteCache,
}

impl NetlinkCache {
    /// Clears the cache, except for the links that have not changed. Called when links, addresses, routing rules or
    /// watched routes change.
    pub(crate) fn invalidate(&mut self, network: &NetlinkClient, changed_links: ChangedLinks) {
        *self = Self {
            links: std::mem::take(&mut self.links),
            filter_qdiscs: self
                .filter_qdiscs
                .take()
                .filter(|_| changed_links.is_empty()),
            ..Self::default()
        };
        self.links.invalidate(changed_links);
        network.unwatch_all_routes();
    }

    /// Clears the cache if the addresses of removed endpoints have piled up among the watched
    /// routes, as they do on a node whose network never changes.
    pub(crate) fn invalidate_if_oversized(&mut self, network: &NetlinkClient) {
        if network.count_watched_routes() > MAX_WATCHED_ROUTES {
            self.invalidate(network, ChangedLinks::default());
        }
    }

    /// Returns the indices of the default routes' interfaces, from the cache or else from netlink.
    ///
    /// # Errors
    ///
    /// Fails if the netlink request fails.
    pub(crate) async fn find_default_routes(
        &mut self,
        network: &NetlinkClient,
    ) -> Result<DefaultRoutes, NetError> {
        let defaults = match self.default_routes.take() {
            Some(cached) => cached,
            None => {
                network
                    .find_default_routes(&*self.snapshot(network).await?)
                    .await?
            }
        };
        Ok(self.default_routes.insert(defaults).clone())
    }

    /// Returns the qdiscs for TC filters by interface index, from the cache or else from netlink.
    pub(crate) async fn list_filter_qdiscs(
        &mut self,
        network: &NetlinkClient,
    ) -> Result<Arc<BTreeMap<u32, TcFilterQdisc>>, NetError> {
        let qdiscs = match self.filter_qdiscs.take() {
            Some(cached) => cached,
            None => Arc::new(network.tc_filter_qdisc_by_ifindex().await?),
        };
        Ok(Arc::clone(self.filter_qdiscs.insert(qdiscs)))
    }

    /// Returns the host's links and addresses, from the cache or else from netlink.
    ///
    /// # Errors
    ///
    /// Fails if a netlink request fails.
    pub(crate) async fn snapshot(
        &mut self,
        network: &NetlinkClient,
    ) -> Result<Arc<NetworkSnapshot>, NetError> {
        let snapshot = match self.links_and_addresses.take() {
            Some(cached) => cached,
            None => {
                let links = self.links.read(network).await?.clone();
                let mut snapshot = network.snapshot_with_links(links).await?;
                identify_cards(&mut snapshot);
                Arc::new(snapshot)
            }
        };
        self.links_and_addresses = Some(Arc::clone(&snapshot));
        Ok(snapshot)
    }
}
