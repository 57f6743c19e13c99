//! The routes to the backends that are not known to be on this node, kept up incrementally: a change of
//! one endpoint costs one route lookup.

use std::{collections::BTreeSet, net::IpAddr};

use lb_common::{Family, Mode};
use lb_model::{Condition, Desired, Endpoint, Service, ServiceName, Shared, TrafficPolicy};
use lb_node::net::{NetError, Network, Route, Routes, is_local_endpoint};

/// Addresses of removed endpoints stay until the next full lookup. One is forced after this many changes,
/// so that they cannot pile up on a node whose network never changes.
const MAX_CHANGES: usize = 10_000;

/// Backends whose routes differ only in the address of the gateway.
#[derive(Debug)]
pub(crate) struct Group {
    /// The route to one of them.
    pub(crate) route: Route,
    /// The interfaces of all next hops of that route.
    pub(crate) interfaces: BTreeSet<u32>,
    /// Whether the source places them on another node. Otherwise only the route says where they are.
    pub(crate) on_other_node: bool,
    pub(crate) addresses: BTreeSet<IpAddr>,
}

/// Valid until links, addresses, routes or rules change.
#[derive(Debug, Default)]
pub(crate) struct BackendRoutes {
    /// The services as of the last update; `None` before the first.
    services: Option<Shared<ServiceName, Service>>,
    pub(crate) groups: Vec<Group>,
    /// The virtual and external IPs of those services.
    pub(crate) frontends: BTreeSet<IpAddr>,
    /// Whether forwarded packets may take other routes than those in `groups`.
    pub(crate) uncertain: bool,
    changes: usize,
}

impl BackendRoutes {
    /// Looks up the routes to the endpoints that are new in `services`. Services with only cluster IPs
    /// are left out: their sockets need no attached interface.
    pub(crate) async fn update(
        &mut self,
        services: &Shared<ServiceName, Service>,
        node: &str,
        network: &Network,
    ) -> Result<(), NetError> {
        if self.changes > MAX_CHANGES {
            *self = Self::default();
        }
        let before = self.services.clone().unwrap_or_default();
        let empty = Service::default();
        let (mut placed, mut unplaced) = (BTreeSet::new(), BTreeSet::new());
        for (now, before) in services.exchanged(&before) {
            let Some(now) = now.filter(|service| service.takes_packets()) else {
                continue;
            };
            let frontends = now.frontends.iter().chain(&now.external);
            self.frontends
                .extend(frontends.map(|frontend| frontend.addr.ip()));
            let before = before.filter(|service| service.takes_packets());
            for (address, endpoint, _) in now.exchanged(before.unwrap_or(&empty)) {
                match endpoint.map(|endpoint| endpoint.node.as_deref()) {
                    Some(None) => unplaced.insert(address.ip()),
                    Some(Some(name)) if name != node => placed.insert(address.ip()),
                    _ => continue,
                };
            }
        }
        match self.services {
            Some(_) => self.changes += placed.len() + unplaced.len(),
            None => self.uncertain = network.has_forwarding_rules().await?,
        }
        self.insert(placed, true, network).await?;
        self.insert(unplaced, false, network).await?;
        self.services = Some(services.clone());
        Ok(())
    }

    /// Looks up the routes to these backends and adds each to its group.
    pub(crate) async fn insert(
        &mut self,
        addresses: BTreeSet<IpAddr>,
        on_other_node: bool,
        network: &Network,
    ) -> Result<(), NetError> {
        let key = |route: &Route| {
            let via_gateway = route.gateway.is_some();
            (
                route.kind,
                route.egress,
                via_gateway,
                route.preferred_source,
            )
        };
        let mut routes = Routes::default();
        routes.look_up(network, addresses).await?;
        for (address, route) in routes.iter() {
            let mut groups = self.groups.iter_mut();
            let group = groups.find(|group| {
                group.on_other_node == on_other_node && key(&group.route) == key(route)
            });
            if let Some(group) = group {
                group.addresses.insert(address);
                continue;
            }
            let mut interfaces = network.next_hop_interfaces(address).await?;
            interfaces.extend(route.egress);
            self.groups.push(Group {
                route: route.clone(),
                interfaces,
                on_other_node,
                addresses: BTreeSet::from([address]),
            });
        }
        Ok(())
    }

    /// Keeps new flows away from the backends that packets cannot reach through an `attached` interface.
    ///
    /// A service keeps them if it has no other backend of that family. The self-test then names the
    /// cause, and the node's own sockets still reach them.
    pub(crate) fn exclude_unreachable(
        &self,
        desired: &mut Desired,
        node: &str,
        attached: &BTreeSet<u32>,
        is_dsr_peer: impl Fn(&str) -> bool,
    ) {
        let groups = self.groups.iter();
        let cut_off: Vec<&Group> = groups.filter(|group| group.is_cut_off(attached)).collect();
        if cut_off.is_empty() || self.uncertain {
            return;
        }
        let is_unreachable = |service: &Service, ip: IpAddr, endpoint: &Endpoint| {
            let elsewhere = endpoint.node.as_deref();
            let handed_over = service.elsewhere == Mode::Dsr && elsewhere.is_some_and(&is_dsr_peer);
            let contains = |group: &&Group| {
                group.on_other_node == elsewhere.is_some() && group.addresses.contains(&ip)
            };
            elsewhere != Some(node) && !handed_over && cut_off.iter().any(contains)
        };
        let excluded = |service: &Service| {
            let mut excluded = Vec::new();
            let mut served = BTreeSet::new();
            for (address, endpoint) in &service.endpoints {
                if is_unreachable(service, address.ip(), endpoint) {
                    excluded.push(*address);
                } else if endpoint.weight > 0 && endpoint.condition != Condition::Unhealthy {
                    served.insert(Family::of(address.ip()));
                }
            }
            excluded.retain(|address| served.contains(&Family::of(address.ip())));
            excluded
        };
        desired.services.change(
            |_, service| {
                service.takes_packets()
                    && service.external_policy == TrafficPolicy::Cluster
                    && !excluded(service).is_empty()
            },
            |_, service| {
                for address in excluded(service) {
                    if let Some(endpoint) = service.endpoints.get_mut(&address) {
                        endpoint.condition = Condition::Unhealthy;
                    }
                }
            },
        );
    }
}

impl Group {
    /// Whether the backends count as remote, and no attached interface leads to them.
    pub(crate) fn is_cut_off(&self, attached: &BTreeSet<u32>) -> bool {
        let is_local = !self.on_other_node && is_local_endpoint(&self.route, attached);
        !is_local && self.interfaces.is_disjoint(attached)
    }
}
