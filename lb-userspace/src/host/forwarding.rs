//! Prepares the host for the BPF program's route lookups where IP forwarding is off, so that backends on
//! other machines work as they do behind a proxy.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use lb_common::Family;
use lb_datapath::{Datapath, disable_lro};
use lb_linux::net::{self, Link, RouteKind};

use super::{backend_routes::BackendRoutes, links::HostInterfaces};

/// The name of the interface that the program names in place of one without forwarding.
pub(crate) const LOOPBACK: &str = "lo";

/// The state of the route lookups for packets that arrive on an interface without forwarding.
#[derive(Default)]
pub(crate) struct RouteLookups {
    /// The reason why they fail, for each interface index and address family for which they do.
    obstacles: BTreeMap<(u32, Family), String>,
    /// The interfaces on which large receive offload has been checked.
    checked_for_lro: BTreeSet<u32>,
}

impl RouteLookups {
    /// Enables the lookups in the families of the services and of the on-link `peers`, which get the
    /// packets of both families by DSR. The interfaces with their `own_routing` are left out, because
    /// their packets would escape the rules or the VRF.
    pub(super) fn enable(
        &mut self,
        links: &HostInterfaces,
        routes: &BackendRoutes,
        peers: &BTreeMap<String, IpAddr>,
        own_routing: &BTreeSet<(u32, Family)>,
        datapath: &Datapath,
    ) {
        self.obstacles.clear();
        let mut families = routes.list_families();
        families.extend(peers.values().map(|ip| Family::of(*ip)));
        let mut groups = routes.backends_grouped_by_route.iter();
        let has_remote_backends = groups.any(|group| group.route.kind == RouteKind::Unicast);
        let plan = links.plan();
        for family in families {
            let indices = plan.interfaces.keys().chain(&plan.side_interfaces);
            let mut refusing: Vec<&Link> = indices
                .filter_map(|index| links.by_index.get(index))
                .collect();
            refusing.retain(|link| net::is_forwarding_off(family, &link.name));
            for link in refusing.extract_if(.., |link| own_routing.contains(&(link.index, family)))
            {
                let obstacle = "a routing rule or a VRF applies to that interface";
                self.obstacles
                    .insert((link.index, family), obstacle.to_owned());
            }
            if refusing.is_empty() {
                continue;
            }
            if let Err(obstacle) = enable_on_loopback(family, datapath) {
                let keys = refusing.iter().map(|link| (link.index, family));
                self.obstacles
                    .extend(keys.map(|key| (key, obstacle.clone())));
            } else if has_remote_backends {
                for link in refusing {
                    self.disable_lro_once(link);
                }
            }
        }
    }

    /// Returns the reason why packets of `family` need forwarding on the interface `index` to reach another
    /// machine, if they do.
    pub(crate) fn find_obstacle(&self, index: u32, family: Family) -> Option<&str> {
        self.obstacles.get(&(index, family)).map(String::as_str)
    }

    fn disable_lro_once(&mut self, link: &Link) {
        let name = &link.name;
        for index in [Some(link.index), link.parent].into_iter().flatten() {
            match self
                .checked_for_lro
                .insert(index)
                .then(|| disable_lro(index))
            {
                None | Some(Ok(false)) => {}
                Some(Ok(true)) => tracing::info!("{name}: turned LRO off, as forwarding would"),
                Some(Err(error)) => tracing::warn!(
                    "{name}: turning LRO off failed: {error}; run `ethtool -K {name} lro off`"
                ),
            }
        }
    }
}

fn enable_on_loopback(family: Family, datapath: &Datapath) -> Result<(), String> {
    if net::is_forwarding_off(family, LOOPBACK) {
        datapath
            .links
            .enable_forwarding_on_loopback(family)
            .map_err(|error| {
                format!("turning it on for {LOOPBACK} in its place failed: {error}")
            })?;
        tracing::info!(
            "turned {} forwarding on for {LOOPBACK}, which lets Naru look up routes and makes the host no router",
            family.name()
        );
    }
    Ok(())
}
