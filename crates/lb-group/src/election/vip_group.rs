//! VIP groups: the sets of addresses that one node announces together. Each group has one election.

use std::{
    cell::OnceCell,
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

use kube_core::{Selector, SelectorExt};
use lb_model::{
    AddressRequest, DesiredState, Endpoint, EndpointCondition, L2AdvertisementConfig, Labels,
    Service, ServiceName, TrafficPolicy, with_ipv6_prefix,
};

/// VIPs that fail over together: the addresses of a dual-stack service, and of all services that
/// share an address with it, or a group of floating addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VipGroup<'a> {
    /// The address that is hashed to rank the nodes. For a single Service, this is the first
    /// address in its status, and for floating addresses the first in the configuration.
    /// Otherwise it is the group's lowest address, IPv4 before IPv6.
    pub ip_hashed_for_election: IpAddr,
    /// All VIPs in the group.
    pub addresses: BTreeSet<IpAddr>,
    /// The names of the services that use the group's VIPs.
    pub service_names: BTreeSet<&'a ServiceName>,
    /// The L2Advertisements that determine which nodes may announce the VIPs.
    pub announce_scope: AnnounceScope<'a>,
    /// The group's external traffic policy. It is `Local` if all services in the group have the policy
    /// `Local`, or if at least one has it and all of them select the same pods.
    pub external_traffic_policy: TrafficPolicy,
    /// The floating address that this election is for, if any. Each floating address has its own
    /// election, because the nodes' configuration files may group the addresses differently. Services
    /// that use the address do not affect its election.
    pub floating_ip: Option<IpAddr>,
    /// The definitions of the group's services. `None` if only the address is known.
    service_specs: Option<Vec<&'a Service>>,
    /// The nodes that have a serving endpoint, computed on first use. `None` stands for an endpoint
    /// whose node is unknown.
    endpoint_nodes: OnceCell<BTreeSet<Option<String>>>,
}

/// The properties of a [`VipGroup`] on which its election depends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupElectionInputs {
    ip_hashed_for_election: IpAddr,
    addresses: BTreeSet<IpAddr>,
    /// The L2Advertisements that apply to the group. `None` stands for [`AnnounceScope::Everywhere`].
    advertisements: Option<Vec<L2AdvertisementConfig>>,
    is_floating: bool,
    has_serving_endpoint: bool,
    /// With the policy `Local`, the node of each serving endpoint, and whether the endpoint is draining.
    endpoint_nodes: Option<BTreeSet<(Option<String>, bool)>>,
}

/// The nodes and interfaces on which a VIP may be announced.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AnnounceScope<'a> {
    /// The VIP may be announced on all nodes and interfaces, because it belongs to no pool and so
    /// no L2Advertisement restricts it.
    Everywhere,
    /// The VIP may be announced on the nodes and interfaces that at least one of these
    /// L2Advertisements selects.
    SelectedBy(Vec<&'a L2AdvertisementConfig>),
}

/// Builds the VIP groups of the desired state, and returns them indexed by each of their addresses.
///
/// The services must already have their addresses, and `desired` must not contain node-local
/// changes, so that all nodes compute the same groups.
pub fn vip_groups(desired: &DesiredState) -> BTreeMap<IpAddr, VipGroup<'_>> {
    let services = desired.services.iter();
    group_vips_of_services(desired, services.filter(|(_, service)| has_vips(service)))
}

/// Returns whether a service has a VIP, for which an announcing node must be elected. Most services
/// have only cluster IPs, which need no election.
pub fn has_vips(service: &Service) -> bool {
    !service.frontends.is_empty()
}

/// Builds the groups of VIPs that fail over together, indexed by each of their addresses. `services`
/// must be the services of `desired` that have a VIP. Unlike [`vip_groups`], it does not search all
/// services for them.
pub fn group_vips_of_services<'a>(
    desired: &'a DesiredState,
    services: impl Iterator<Item = (&'a ServiceName, &'a Service)>,
) -> BTreeMap<IpAddr, VipGroup<'a>> {
    let balancers = address_requests_by_service_port(desired);
    let mut groups: Vec<Option<VipGroup<'_>>> = Vec::new();
    let mut group_indexes: BTreeMap<IpAddr, usize> = BTreeMap::new();
    for service_group in build_vip_group_per_service(desired, services, &balancers) {
        let overlapping: BTreeSet<usize> = service_group
            .addresses
            .iter()
            .filter_map(|ip| group_indexes.get(ip).copied())
            .collect();
        // Merge the new service into the existing group, which may already have hundreds of
        // services.
        let existing_groups = overlapping
            .into_iter()
            .filter_map(|index| groups[index].take());
        let merged = match existing_groups.reduce(merge_groups) {
            Some(group) => merge_groups(group, service_group),
            None => service_group,
        };
        group_indexes.extend(merged.addresses.iter().map(|&ip| (ip, groups.len())));
        groups.push(Some(merged));
    }
    let mut groups_by_ip = BTreeMap::new();
    for mut group in groups.into_iter().flatten() {
        group.announce_scope = announce_scope(&group, desired, &balancers);
        if has_local_policy_and_same_pod_selector(&group, &balancers) {
            group.external_traffic_policy = TrafficPolicy::Local;
        }
        // Ignore the IPv6 prefix, so that a prefix change does not move the VIP to another node.
        let mut pools = desired.pools.values();
        if pools.any(|pool| {
            pool.ipv6_prefix_interface.is_some() && pool.contains(group.ip_hashed_for_election)
        }) {
            group.ip_hashed_for_election = with_ipv6_prefix(
                group.ip_hashed_for_election,
                std::net::Ipv6Addr::UNSPECIFIED,
            );
        }
        // Move the group into the last entry to save a clone. Most groups have only one or two
        // addresses.
        let mut addresses = group.addresses.clone();
        let last = addresses.pop_last();
        groups_by_ip.extend(addresses.into_iter().map(|ip| (ip, group.clone())));
        groups_by_ip.extend(last.map(|ip| (ip, group)));
    }
    for floating in &desired.floating_address_groups {
        let Some(first_ip_of_group) = floating.ips().next() else {
            continue;
        };
        let replaced = floating.ips().filter_map(|ip| groups_by_ip.remove(&ip));
        let group = VipGroup {
            addresses: floating.ips().collect(),
            service_names: replaced.flat_map(|group| group.service_names).collect(),
            ..VipGroup::from_address(first_ip_of_group)
        };
        for ip in floating.ips() {
            let floating_ip = Some(ip);
            groups_by_ip.insert(
                ip,
                VipGroup {
                    floating_ip,
                    ..group.clone()
                },
            );
        }
    }
    groups_by_ip
}

/// Maps each service port to the LoadBalancer Service that it belongs to.
fn address_requests_by_service_port(
    desired: &DesiredState,
) -> BTreeMap<&ServiceName, &AddressRequest> {
    let balancers = desired.address_requests.values();
    balancers
        .flat_map(|balancer| balancer.ports.keys().map(move |port| (port, balancer)))
        .collect()
}

/// Returns one VIP group for each Service of type LoadBalancer, and one for each other service that
/// has a frontend. The caller then merges the groups that share an address.
fn build_vip_group_per_service<'a>(
    desired: &'a DesiredState,
    services: impl Iterator<Item = (&'a ServiceName, &'a Service)>,
    balancers: &BTreeMap<&ServiceName, &AddressRequest>,
) -> impl Iterator<Item = VipGroup<'a>> {
    let balancer_ports = desired.address_requests.values().map(|balancer| {
        (
            balancer.ports.keys().collect(),
            balancer.status_addresses.as_slice(),
        )
    });
    let standalone = services.map(|(name, _)| name);
    let standalone = standalone.filter(|name| !balancers.contains_key(name));
    balancer_ports
        .chain(standalone.map(|name| (vec![name], &[] as &[IpAddr])))
        .filter_map(
            move |(names, assigned_ips): (Vec<&ServiceName>, &[IpAddr])| {
                let services = names
                    .into_iter()
                    .filter_map(|name| desired.services.get_key_value(name));
                services
                    .clone()
                    .any(|(_, service)| !service.frontends.is_empty())
                    .then_some(())?;
                let mut group = services
                    .map(|(name, service)| VipGroup::from_service(name, service))
                    .reduce(merge_groups)?;
                // MetalLB hashes the first address in the Service's status, regardless of its family.
                if let Some(first) = assigned_ips.iter().find(|ip| group.addresses.contains(ip)) {
                    group.ip_hashed_for_election = *first;
                }
                Some(group)
            },
        )
}

fn merge_groups<'a>(mut group: VipGroup<'a>, other: VipGroup<'a>) -> VipGroup<'a> {
    group.merge(other);
    group
}

fn has_local_policy_and_same_pod_selector(
    group: &VipGroup<'_>,
    balancers: &BTreeMap<&ServiceName, &AddressRequest>,
) -> bool {
    let mut requests = group.service_names.iter().map(|name| balancers.get(name));
    let local = requests
        .clone()
        .flatten()
        .find(|request| request.external_policy == TrafficPolicy::Local);
    local.is_some_and(|local| {
        requests.all(|request| request.is_some_and(|request| request.selects_same_pods_as(local)))
    })
}

fn announce_scope<'a>(
    group: &VipGroup<'_>,
    desired: &'a DesiredState,
    balancers: &BTreeMap<&ServiceName, &'a AddressRequest>,
) -> AnnounceScope<'a> {
    let pools: BTreeSet<&str> = desired
        .pools
        .iter()
        .filter(|(_, pool)| {
            let mut addresses = group.addresses.iter();
            addresses.any(|&ip| pool.contains(ip))
        })
        .map(|(name, _)| name.as_str())
        .collect();
    if pools.is_empty() {
        return AnnounceScope::Everywhere;
    }
    let no_labels = Labels::new();
    let labels: Vec<&Labels> = group
        .service_names
        .iter()
        .map(|name| {
            balancers
                .get(name)
                .map_or(&no_labels, |balancer| &balancer.labels)
        })
        .collect();
    let applies_to_group = |advertisement: &&L2AdvertisementConfig| {
        let selects_pool = advertisement
            .pools
            .iter()
            .any(|pool| pools.contains(pool.as_str()));
        let mut services = labels.iter();
        selects_pool
            && services.any(|labels| any_selector_matches(&advertisement.service_selectors, labels))
    };
    AnnounceScope::SelectedBy(
        desired
            .l2_advertisements
            .values()
            .filter(applies_to_group)
            .collect(),
    )
}

/// Checks whether any selector matches `labels`. An empty list of selectors matches everything.
fn any_selector_matches(selectors: &[Selector], labels: &Labels) -> bool {
    selectors.is_empty() || selectors.iter().any(|selector| selector.matches(labels))
}

// === impl VipGroup ===

impl<'a> VipGroup<'a> {
    fn from_service(name: &'a ServiceName, service: &'a Service) -> Self {
        let addresses: BTreeSet<IpAddr> = service
            .frontends
            .iter()
            .map(|frontend| frontend.addr.ip())
            .collect();
        Self {
            ip_hashed_for_election: addresses
                .first()
                .copied()
                .unwrap_or(IpAddr::V4(std::net::Ipv4Addr::UNSPECIFIED)),
            service_names: BTreeSet::from([name]),
            announce_scope: AnnounceScope::Everywhere,
            external_traffic_policy: service.external_policy,
            floating_ip: None,
            service_specs: Some(vec![service]),
            endpoint_nodes: OnceCell::new(),
            addresses,
        }
    }

    /// Creates a group for an address whose services are unknown. Every node is assumed to be able
    /// to serve it.
    pub fn from_address(ip: IpAddr) -> Self {
        Self {
            ip_hashed_for_election: ip,
            addresses: BTreeSet::from([ip]),
            service_names: BTreeSet::new(),
            announce_scope: AnnounceScope::Everywhere,
            external_traffic_policy: TrafficPolicy::Cluster,
            floating_ip: None,
            service_specs: None,
            endpoint_nodes: OnceCell::new(),
        }
    }

    /// Returns whether the addresses are floating addresses.
    pub const fn is_floating(&self) -> bool {
        self.floating_ip.is_some()
    }

    /// Returns an owned copy of the properties on which the group's election depends, to detect later
    /// changes.
    pub fn copy_election_inputs(&self) -> GroupElectionInputs {
        let endpoint_nodes = self.serving_endpoints().map(|endpoint| {
            (
                endpoint.node.clone(),
                endpoint.condition == EndpointCondition::Draining,
            )
        });
        GroupElectionInputs {
            ip_hashed_for_election: self.ip_hashed_for_election,
            addresses: self.addresses.clone(),
            advertisements: match &self.announce_scope {
                AnnounceScope::Everywhere => None,
                AnnounceScope::SelectedBy(all) => Some(all.iter().copied().cloned().collect()),
            },
            is_floating: self.is_floating(),
            has_serving_endpoint: self.has_serving_endpoint(),
            endpoint_nodes: (self.external_traffic_policy == TrafficPolicy::Local)
                .then(|| endpoint_nodes.collect()),
        }
    }

    fn merge(&mut self, other: Self) {
        self.addresses.extend(other.addresses);
        self.service_names.extend(other.service_names);
        self.service_specs =
            self.service_specs
                .take()
                .zip(other.service_specs)
                .map(|(mut specs, other_specs)| {
                    specs.extend(other_specs);
                    specs
                });
        self.endpoint_nodes = OnceCell::new();
        if other.external_traffic_policy == TrafficPolicy::Cluster {
            self.external_traffic_policy = TrafficPolicy::Cluster;
        }
        if let Some(&first) = self.addresses.first() {
            self.ip_hashed_for_election = first;
        }
    }

    /// Checks whether the group's services are known and have an endpoint, in whatever condition.
    pub fn has_endpoint(&self) -> bool {
        let mut services = self.service_specs.iter().flatten();
        services.any(|service| !service.endpoints.is_empty())
    }

    /// Checks whether any endpoint of the group is ready or serving. Returns true if the services
    /// are unknown.
    pub fn has_serving_endpoint(&self) -> bool {
        self.service_specs.is_none() || self.serving_endpoints().next().is_some()
    }

    /// Checks whether `node` has a serving endpoint of the group. Also returns true if an
    /// endpoint's node is unknown, because each node then checks for itself.
    pub fn has_serving_endpoint_on(&self, node: &str) -> bool {
        let nodes = self.cached_endpoint_nodes();
        self.service_specs.is_none()
            || nodes.contains(&None)
            || nodes.contains(&Some(node.to_owned()))
    }

    /// Iterates over the names of the nodes that have a serving endpoint of the group, in ascending order.
    pub fn list_nodes_with_serving_endpoint(&self) -> impl Iterator<Item = &str> + Clone {
        let nodes = self.cached_endpoint_nodes().iter();
        nodes.filter_map(Option::as_deref)
    }

    fn cached_endpoint_nodes(&self) -> &BTreeSet<Option<String>> {
        self.endpoint_nodes.get_or_init(|| {
            let endpoints = self.serving_endpoints();
            endpoints.map(|endpoint| endpoint.node.clone()).collect()
        })
    }

    /// Checks whether `node` has an endpoint that accepts new flows. An endpoint whose node is
    /// unknown counts for every node.
    pub fn has_ready_endpoint_on(&self, node: &str) -> bool {
        let mut ready = self
            .serving_endpoints()
            .filter(|endpoint| endpoint.condition != EndpointCondition::Draining);
        self.service_specs.is_none()
            || ready.any(|endpoint| endpoint.node.as_deref().is_none_or(|name| name == node))
    }

    /// Checks whether the traffic policy lets `node` advertise the group by BGP. With `Local`, the node
    /// needs a ready endpoint, or a terminating one if no node has a ready one.
    pub fn may_node_advertise_over_bgp(&self, node: &str) -> bool {
        let is_terminating =
            |_, endpoint: &Endpoint| endpoint.condition == EndpointCondition::Draining;
        self.external_traffic_policy == TrafficPolicy::Cluster
            || self.has_ready_endpoint_on(node)
            || self.has_serving_endpoint_on(node)
                && self.serving_endpoints_exist_and_all_match(is_terminating)
    }

    /// Checks whether the group has serving endpoints, and `predicate` holds for all of them.
    pub fn serving_endpoints_exist_and_all_match(
        &self,
        predicate: impl Fn(SocketAddr, &Endpoint) -> bool,
    ) -> bool {
        let services = self.service_specs.iter().flatten();
        let mut serving = services
            .flat_map(|service| &service.endpoints)
            .filter(|(_, endpoint)| endpoint.condition != EndpointCondition::Unhealthy)
            .peekable();
        serving.peek().is_some() && serving.all(|(address, endpoint)| predicate(*address, endpoint))
    }

    fn serving_endpoints(&self) -> impl Iterator<Item = &'a Endpoint> {
        let services = self.service_specs.iter().flatten();
        let endpoints = services.flat_map(|service| service.endpoints.values());
        endpoints.filter(|endpoint| endpoint.condition != EndpointCondition::Unhealthy)
    }
}

// === impl AnnounceScope ===

impl AnnounceScope<'_> {
    /// Checks whether no L2Advertisement applies, so that no node may announce the VIP.
    pub fn is_empty(&self) -> bool {
        matches!(self, Self::SelectedBy(advertisements) if advertisements.is_empty())
    }

    /// Returns the sum of the preference weights for a node with these labels, or `None` if no
    /// L2Advertisement selects the node.
    pub fn preference_weight_for_node(&self, node_labels: &Labels) -> Option<u32> {
        let Self::SelectedBy(advertisements) = self else {
            return Some(0);
        };
        let mut matching = advertisements
            .iter()
            .filter(|advertisement| {
                any_selector_matches(&advertisement.node_selectors, node_labels)
            })
            .peekable();
        matching.peek()?;
        let weights = matching
            .flat_map(|advertisement| &advertisement.weighted_node_preferences)
            .filter(|(_, selector)| selector.matches(node_labels))
            .map(|&(weight, _)| weight);
        Some(weights.fold(0, u32::saturating_add))
    }

    /// Checks whether a node with these labels may announce the VIP on `interface`.
    pub fn allows_interface(&self, node_labels: &Labels, interface: &str) -> bool {
        let Self::SelectedBy(advertisements) = self else {
            return true;
        };
        let mut matching = advertisements.iter().filter(|advertisement| {
            any_selector_matches(&advertisement.node_selectors, node_labels)
        });
        matching.any(|advertisement| {
            advertisement.interfaces.is_empty() || advertisement.interfaces.contains(interface)
        })
    }
}
