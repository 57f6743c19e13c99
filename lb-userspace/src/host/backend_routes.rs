//! A cache of the routes to backends that are not known to be on this node. It is updated
//! incrementally: a change of one endpoint costs one route lookup.

use std::{collections::BTreeSet, net::IpAddr};

use ipnet::IpNet;
use lb_common::{Family, ForwardingMode, Protocol};
use lb_linux::net::{NetError, NetlinkClient, Route, RouteCache, is_local_endpoint};
use lb_model::{
    DesiredState, Endpoint, EndpointCondition, PersistentMap, Service, ServiceName, TrafficPolicy,
};

/// Number of endpoint changes after which the route cache is rebuilt. Addresses of removed
/// endpoints stay until then, and would otherwise pile up on a node whose network never changes.
const MAX_CHANGES_BEFORE_REBUILD: usize = 10_000;

/// A group of backends whose routes are identical except for the gateway address.
#[derive(Debug)]
pub(crate) struct BackendsWithSameRoute {
    /// The route to the first backend of the group, which represents all its backends.
    pub(crate) route: Route,
    /// The egress interfaces of all next hops of the route.
    pub(crate) egress_interfaces: BTreeSet<u32>,
    /// The `src` of the route, if it has one.
    pub(crate) configured_source: Option<IpAddr>,
    /// Whether the endpoints' `nodeName` is another node. If false, they have no `nodeName`, and
    /// only the route shows whether they are local.
    pub(crate) on_other_node: bool,
    pub(crate) backend_addresses: BTreeSet<IpAddr>,
}

/// The cached routes to backends. The cache is valid until links, addresses, routes or routing
/// rules change.
#[derive(Debug, Default)]
pub(crate) struct BackendRoutes {
    /// The services at the last update, used to find new endpoints. `None` before the first update.
    services_at_last_update: Option<PersistentMap<ServiceName, Service>>,
    pub(crate) backends_grouped_by_route: Vec<BackendsWithSameRoute>,
    /// The endpoints whose `nodeName` is this node, seen since the cache was built.
    pub(crate) endpoints_on_this_node: BTreeSet<IpAddr>,
    /// The virtual and external IPs of all services seen since the cache was built.
    pub(crate) frontend_ips: BTreeSet<IpAddr>,
    /// Whether policy routing rules may send forwarded packets along other routes than the cached
    /// ones.
    pub(crate) has_policy_routing_for_forwarded_packets: bool,
    endpoint_changes_since_rebuild: usize,
}

impl BackendRoutes {
    /// Returns whether the routes have been looked up since the cache was last emptied.
    pub(crate) fn has_looked_up_routes(&self) -> bool {
        self.services_at_last_update.is_some()
    }

    /// Returns whether a backend is behind the interface `index`, which has these `subnets`.
    pub(super) fn has_backend_behind(
        &self,
        index: u32,
        mut subnets: impl Iterator<Item = IpNet>,
    ) -> bool {
        let mut groups = self.backends_grouped_by_route.iter();
        groups.any(|group| group.egress_interfaces.contains(&index))
            || subnets.any(|subnet| {
                let range = subnet.network()..=subnet.broadcast();
                self.endpoints_on_this_node.range(range).next().is_some()
            })
    }

    /// Returns the families of the frontends and the backends. Those of the backends also stand for the
    /// wildcards and node ports, which have no address of their own.
    pub(super) fn list_families(&self) -> BTreeSet<Family> {
        let groups = self.backends_grouped_by_route.iter();
        let sets = groups
            .map(|group| &group.backend_addresses)
            .chain([&self.frontend_ips]);
        // IPv4 addresses sort first.
        let ends = sets.flat_map(|addresses| [addresses.first(), addresses.last()]);
        ends.flatten().map(|ip| Family::of(*ip)).collect()
    }

    /// Returns the backends whose routes use no other interfaces than these.
    pub(crate) fn list_backends_behind(&self, interfaces: &BTreeSet<u32>) -> BTreeSet<IpAddr> {
        let groups = self.backends_grouped_by_route.iter().filter(|group| {
            !group.egress_interfaces.is_empty() && group.egress_interfaces.is_subset(interfaces)
        });
        groups
            .flat_map(|group| &group.backend_addresses)
            .copied()
            .collect()
    }

    /// Looks up the routes to the endpoints that are new in `services`. Skips the services whose flows
    /// never use SNAT, because their replies need not arrive on an interface with Naru's BPF programs.
    pub(crate) async fn look_up_routes_to_new_endpoints(
        &mut self,
        services: &PersistentMap<ServiceName, Service>,
        node_name: &str,
        serves_internal_clients: bool,
        network: &NetlinkClient,
    ) -> Result<(), NetError> {
        // The node's own TCP sockets connect straight to a backend, but its other flows use SNAT.
        let uses_snat = |service: &&Service| {
            service.is_externally_reachable()
                || !service.loopback_frontends.is_empty()
                || serves_internal_clients && service.protocol() != Some(Protocol::Tcp)
        };
        if self.endpoint_changes_since_rebuild > MAX_CHANGES_BEFORE_REBUILD {
            *self = Self::default();
        }
        let previous_services = self.services_at_last_update.clone().unwrap_or_default();
        let empty = Service::default();
        let (mut on_other_nodes, mut without_node) = (BTreeSet::new(), BTreeSet::new());
        let mut on_this_node = Vec::new();
        for (current, previous) in services.diff_values(&previous_services) {
            let Some(current) = current.filter(uses_snat) else {
                continue;
            };
            let frontends = current
                .frontends
                .iter()
                .chain(&current.external_ip_frontends);
            self.frontend_ips
                .extend(frontends.map(|frontend| frontend.addr.ip()));
            let previous = previous.filter(uses_snat);
            for (address, endpoint, _) in current.diff_endpoints(previous.unwrap_or(&empty)) {
                match endpoint.map(|endpoint| endpoint.node.as_deref()) {
                    Some(None) => without_node.insert(address.ip()),
                    Some(Some(name)) if name != node_name => on_other_nodes.insert(address.ip()),
                    Some(Some(_)) => {
                        on_this_node.push(address.ip());
                        continue;
                    }
                    None => continue,
                };
            }
        }
        match self.services_at_last_update {
            Some(_) => {
                self.endpoint_changes_since_rebuild +=
                    on_other_nodes.len() + without_node.len() + on_this_node.len();
            }
            None => {
                self.has_policy_routing_for_forwarded_packets =
                    network.has_policy_routing_for_forwarding().await?;
            }
        }
        // The datapath caches the next hops of local backends too.
        network.watch_routes_to(&on_this_node)?;
        self.endpoints_on_this_node.extend(on_this_node);
        self.add_backends(on_other_nodes, true, network).await?;
        self.add_backends(without_node, false, network).await?;
        self.services_at_last_update = Some(services.clone());
        Ok(())
    }

    /// Looks up the routes to these backends, and adds each backend to the group with a matching
    /// route.
    pub(crate) async fn add_backends(
        &mut self,
        addresses: BTreeSet<IpAddr>,
        on_other_node: bool,
        network: &NetlinkClient,
    ) -> Result<(), NetError> {
        let group_key = |route: &Route| {
            let via_gateway = route.gateway.is_some();
            (
                route.kind,
                route.egress_ifindex,
                via_gateway,
                route.preferred_source,
            )
        };
        let mut routes = RouteCache::default();
        routes
            .cache_routes_and_evict_others(network, addresses)
            .await?;
        for (address, route) in routes.iter() {
            let mut groups = self.backends_grouped_by_route.iter_mut();
            let group = groups.find(|group| {
                group.on_other_node == on_other_node && group_key(&group.route) == group_key(route)
            });
            if let Some(group) = group {
                group.backend_addresses.insert(address);
                continue;
            }
            let mut entry = network.describe_fib_entry(address).await?;
            entry.egress_interfaces.extend(route.egress_ifindex);
            self.backends_grouped_by_route.push(BackendsWithSameRoute {
                route: route.clone(),
                egress_interfaces: entry.egress_interfaces,
                configured_source: entry.source,
                on_other_node,
                backend_addresses: BTreeSet::from([address]),
            });
        }
        Ok(())
    }

    /// Marks endpoints as unhealthy if their route leaves through an interface without Naru's BPF
    /// programs (one not in `attached`), so that they get no new flows.
    ///
    /// A service keeps such endpoints if it has no other usable endpoint of that address family.
    /// The VIP self-tests then report the cause, and pods still reach them.
    pub(crate) fn exclude_unreachable_backends(
        &self,
        effective_desired: &mut DesiredState,
        node_name: &str,
        attached: &BTreeSet<u32>,
        is_dsr_peer: impl Fn(&str) -> bool,
    ) {
        let groups = self.backends_grouped_by_route.iter();
        let unreachable_groups: Vec<&BackendsWithSameRoute> = groups
            .filter(|group| group.is_unreachable(attached))
            .collect();
        if unreachable_groups.is_empty() || self.has_policy_routing_for_forwarded_packets {
            return;
        }
        let is_unreachable = |service: &Service, ip: IpAddr, endpoint: &Endpoint| {
            let endpoint_node = endpoint.node.as_deref();
            let uses_dsr = service.remote_forwarding_mode == ForwardingMode::Dsr
                && endpoint_node.is_some_and(&is_dsr_peer);
            let contains = |group: &&BackendsWithSameRoute| {
                group.on_other_node == endpoint_node.is_some()
                    && group.backend_addresses.contains(&ip)
            };
            endpoint_node != Some(node_name) && !uses_dsr && unreachable_groups.iter().any(contains)
        };
        let endpoints_to_exclude = |service: &Service| {
            let mut excluded = Vec::new();
            let mut served_families = BTreeSet::new();
            for (address, endpoint) in &service.endpoints {
                if is_unreachable(service, address.ip(), endpoint) {
                    excluded.push(*address);
                } else if endpoint.weight > 0 && endpoint.condition != EndpointCondition::Unhealthy
                {
                    served_families.insert(Family::of(address.ip()));
                }
            }
            excluded.retain(|address| served_families.contains(&Family::of(address.ip())));
            excluded
        };
        effective_desired.services.update_where(
            |_, service| {
                service.is_externally_reachable()
                    && service.external_policy == TrafficPolicy::Cluster
                    && !endpoints_to_exclude(service).is_empty()
            },
            |_, service| {
                for address in endpoints_to_exclude(service) {
                    if let Some(endpoint) = service.endpoints.get_mut(&address) {
                        endpoint.condition = EndpointCondition::Unhealthy;
                    }
                }
            },
        );
    }
}

impl BackendsWithSameRoute {
    /// Returns whether these backends are remote and their route uses none of the interfaces that
    /// Naru's BPF programs are `attached` to.
    pub(crate) fn is_unreachable(&self, attached: &BTreeSet<u32>) -> bool {
        let is_local = !self.on_other_node && is_local_endpoint(&self.route, attached);
        !is_local && self.egress_interfaces.is_disjoint(attached)
    }
}
