//! Splits services into variants. A variant has its own slot table and consists of the frontends of
//! one family and one traffic policy, with the endpoints of that family.
//!
//! Cluster IPs follow the internal traffic policy. At any other frontend, packets from outside follow
//! the external policy, and sockets of the node and its pods reach all endpoints. A service
//! therefore has at most two slot tables per family.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    net::{IpAddr, SocketAddr},
};

use lb_common::{
    BackendId, Family, ForwardingMode, NodePortState, Protocol, config::MAX_FRONTENDS,
};
use lb_model::{
    DesiredState, Endpoint, EndpointCondition, Frontend, NodeFacts, Service, ServiceName,
    TrafficPolicy,
};

use super::{
    CompileError, Result, frontend_key,
    image::{LiveMapState, MapEntryShortage, MapEntryShortages},
    port_ranges::PortRangeTable,
    topology::{ClientLocality, find_own_zone},
};

/// Identifies a service variant: one address family and one traffic policy of a service. Keys sort
/// in the order of the service names, without comparing strings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ServiceFamilyPolicyKey {
    /// The service's position in the list of all services, sorted by name.
    service_list_index: usize,
    pub(super) family: Family,
    policy: TrafficPolicy,
}

/// The part of a service that has one address family and one traffic policy, and therefore one
/// backend lookup table.
pub(super) struct ServiceVariant<'a> {
    /// The name of the service that this variant belongs to.
    pub(super) name: &'a ServiceName,
    pub(super) service: &'a Service,
    pub(super) protocol: Protocol,
    /// The traffic policy, which selects the endpoints that receive new flows.
    pub(super) policy: TrafficPolicy,
    /// The frontends for packets from outside, including the node port on each node address.
    pub(super) external_frontends: BTreeSet<Frontend>,
    /// The frontends for the node's own sockets.
    pub(super) socket_lb_frontends: BTreeSet<Frontend>,
    /// The endpoints of this variant's family, sorted by address.
    pub(super) endpoints: Vec<ResolvedEndpoint<'a>>,
}

/// An endpoint of a service, together with its forwarding path, its backend ID and the result of
/// its topology hints.
pub(super) struct ResolvedEndpoint<'a> {
    pub(super) addr: SocketAddr,
    pub(super) endpoint: &'a Endpoint,
    pub(super) forwarding_path: ForwardingPath,
    /// Whether topology hints direct this node's clients to other endpoints.
    pub(super) is_excluded_by_hints: bool,
    /// The ID of the endpoint's backend. It is `NONE` until [`super::backends::assign_backend_ids`]
    /// has run.
    pub(super) backend_id: BackendId,
}

/// The path by which packets reach a backend: local delivery, NAT, DSR through a peer node, or direct
/// routing or DNAT to a plain server (one that does not run Naru).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum ForwardingPath {
    Local,
    Nat,
    /// NAT to a server on a loopback address, from 127.0.0.1 or ::1.
    NatFromLocalhost,
    /// Direct server return through the peer node with this address.
    Dsr(IpAddr),
    /// Direct routing to a server that does not run Naru, and has the VIP configured itself.
    Direct,
    /// NAT of the destination alone, to a server that does not run Naru, and whose gateway is this node.
    Dnat,
}

/// All services that clients can reach, split into one variant per address family and traffic
/// policy, and the variant that owns each frontend.
pub(super) struct ServiceVariants<'a> {
    pub(super) variants: BTreeMap<ServiceFamilyPolicyKey, ServiceVariant<'a>>,
    /// The service variant that serves each frontend for packets from outside the node.
    pub(super) variant_by_external_frontend: VariantByFrontend,
    /// The service variant that serves each frontend for the node's own sockets.
    pub(super) variant_by_socket_frontend: VariantByFrontend,
    /// The port ranges of all served frontends.
    pub(super) port_ranges: PortRangeTable,
    /// The services whose node ports or port ranges have no room.
    pub(super) map_entry_shortages: MapEntryShortages,
}

type VariantByFrontend = BTreeMap<Frontend, ServiceFamilyPolicyKey>;
/// All services, sorted by name. A `ServiceFamilyPolicyKey` refers to a position in this list.
type ServiceList<'a> = [(&'a ServiceName, &'a Service)];

/// Splits each service into one variant per address family and traffic policy. Fails if two
/// services have the same frontend, or if a service mixes protocols.
pub(super) fn split_services_by_family_and_policy<'a>(
    effective: &'a DesiredState,
    node_facts: &NodeFacts,
    live_state: &LiveMapState,
) -> Result<ServiceVariants<'a>> {
    let services: Vec<_> = effective.services.iter().collect();
    let zone = find_own_zone(effective, node_facts);
    let mut shortages = MapEntryShortages::new();
    let mut packet_owners =
        map_external_frontends_to_services(&services, node_facts, live_state, &mut shortages)?;
    let mut socket_owners =
        map_socket_lb_frontends_to_services(&services, node_facts, &packet_owners)?;
    let owners = [&mut packet_owners, &mut socket_owners];
    let port_ranges = build_port_range_table_dropping_conflicts(&services, owners, &mut shortages);
    let mut variants = BTreeMap::new();
    let local_node = (node_facts, zone);
    for (&frontend, &variant_key) in &packet_owners {
        let variant = variants.entry(variant_key);
        let variant = variant
            .or_insert_with(|| build_service_variant(&services, variant_key, frontend, local_node));
        variant.external_frontends.insert(frontend);
    }
    for (&frontend, &variant_key) in &socket_owners {
        let variant = variants.entry(variant_key);
        let variant = variant
            .or_insert_with(|| build_service_variant(&services, variant_key, frontend, local_node));
        variant.socket_lb_frontends.insert(frontend);
    }
    for &(name, service) in &services {
        let protocol = service.protocol();
        let node_port_protocol = service.node_port.iter().map(|node_port| node_port.protocol);
        let mut protocols = service
            .frontends_except_node_port()
            .map(|frontend| frontend.protocol)
            .chain(node_port_protocol);
        if protocols.any(|frontend_protocol| Some(frontend_protocol) != protocol) {
            return Err(CompileError::MixedProtocols(name.clone()));
        }
    }
    Ok(ServiceVariants {
        variants,
        variant_by_external_frontend: packet_owners,
        variant_by_socket_frontend: socket_owners,
        port_ranges,
        map_entry_shortages: shortages,
    })
}

/// Builds the table of port ranges from the frontends in the maps `owners`, oldest Service first. A
/// range that overlaps another or has no room is removed from those maps, and recorded in `shortages`.
fn build_port_range_table_dropping_conflicts(
    services: &ServiceList<'_>,
    mut owners: [&mut VariantByFrontend; 2],
    shortages: &mut MapEntryShortages,
) -> PortRangeTable {
    let frontends = owners.iter().flat_map(|owners| owners.iter());
    let ranges = frontends.filter(|(frontend, _)| frontend.is_range());
    let by_age = ranges.map(|(frontend, owner)| {
        let (name, service) = services[owner.service_list_index];
        (service.creation_time_sort_key(), name, *frontend)
    });
    let mut table = PortRangeTable::default();
    for (_, name, frontend) in by_age.collect::<BTreeSet<_>>() {
        if !table.try_insert(&frontend_key(&frontend), &frontend) {
            shortages.insert((MapEntryShortage::PortRanges, name.clone()));
            for owners in &mut owners {
                owners.remove(&frontend);
            }
        }
    }
    table
}

/// Maps each frontend for packets from outside the node to the service, address family and traffic
/// policy that serve it.
fn map_external_frontends_to_services(
    services: &ServiceList<'_>,
    node_facts: &NodeFacts,
    live_state: &LiveMapState,
    shortages: &mut MapEntryShortages,
) -> Result<VariantByFrontend> {
    let mut owners = BTreeMap::new();
    let assign = |owners: &mut VariantByFrontend, frontend, position, service: &Service| {
        let policy = service.external_policy;
        assign_frontend_to_service(owners, frontend, (services, position), policy)
    };
    for (position, (_, service)) in services.iter().enumerate() {
        for &frontend in service.frontends.union(&service.external_ip_frontends) {
            assign(&mut owners, frontend, position, service)?;
        }
        for &frontend in service.externally_served_cluster_ip_frontends() {
            let policy = service.internal_policy;
            assign_frontend_to_service(&mut owners, frontend, (services, position), policy)?;
        }
    }
    // A node port loses against a load balancer address, as with kube-proxy. It wins against
    // another service's external IP, because any user can choose that.
    let mut fixed_owners = owners.clone();
    let mut by_age: Vec<_> = services.iter().enumerate().collect();
    by_age.sort_by_key(|(_, (_, service))| service.creation_time_sort_key());
    for (position, &(name, service)) in by_age {
        let is_served = service.node_port_unless_left_to_kube_proxy().is_some();
        for frontend in node_port_frontends(service, &node_facts.node_port_addresses) {
            if let Some(owner) = fixed_owners
                .get(&frontend)
                .map(|key| key.service_list_index)
            {
                if !is_served
                    || owner == position
                    || services[owner].1.frontends.contains(&frontend)
                {
                    continue;
                }
                fixed_owners.remove(&frontend);
                owners.remove(&frontend);
            } else if !is_served && !live_state.frontends.contains_key(&frontend_key(&frontend)) {
                continue;
            }
            if owners.len() >= MAX_FRONTENDS {
                shortages.insert((MapEntryShortage::NodePorts, name.clone()));
                break;
            }
            assign(&mut owners, frontend, position, service)?;
        }
    }
    Ok(owners)
}

/// Maps each frontend for the node's own sockets to the service, address family and traffic policy
/// that serve it. Returns no frontends if socket-level load balancing is off.
fn map_socket_lb_frontends_to_services(
    services: &ServiceList<'_>,
    node_facts: &NodeFacts,
    packet_owners: &VariantByFrontend,
) -> Result<VariantByFrontend> {
    if !node_facts.socket_lb_enabled {
        return Ok(VariantByFrontend::new());
    }
    let with_cluster_policy = |variant_key: ServiceFamilyPolicyKey| ServiceFamilyPolicyKey {
        policy: TrafficPolicy::Cluster,
        ..variant_key
    };
    // A port range would take the packets for a port of its address that has no frontend here.
    let ranges = packet_owners.keys().filter(|frontend| frontend.is_range());
    let ips_with_ranges: BTreeSet<IpAddr> = ranges.map(|range| range.addr.ip()).collect();
    let mut socket_owners: VariantByFrontend = packet_owners
        .iter()
        .filter(|(frontend, variant_key)| {
            let (ip, (_, service)) = (frontend.addr.ip(), services[variant_key.service_list_index]);
            node_port_state_of_frontend(service, frontend) != NodePortState::DRAINING
                && (!service.ips_left_to_kube_proxy.contains(&ip) || ips_with_ranges.contains(&ip))
        })
        .map(|(&frontend, &variant_key)| (frontend, with_cluster_policy(variant_key)))
        .collect();
    let written_on_loopback: BTreeSet<&Frontend> = services
        .iter()
        .flat_map(|(_, service)| &service.loopback_frontends)
        .collect();
    for (position, (_, service)) in services.iter().enumerate() {
        let node_ports = node_port_frontends(service, &node_facts.node_port_loopback_addresses);
        let node_ports = node_ports.filter(|frontend| {
            service.node_port_unless_left_to_kube_proxy().is_some()
                && !written_on_loopback.contains(frontend)
        });
        for frontend in node_ports.chain(service.loopback_frontends.iter().copied()) {
            let policy = TrafficPolicy::Cluster;
            assign_frontend_to_service(&mut socket_owners, frontend, (services, position), policy)?;
        }
        for &frontend in &service.cluster_ip_frontends {
            assign_frontend_to_service(
                &mut socket_owners,
                frontend,
                (services, position),
                service.internal_policy,
            )?;
        }
    }
    Ok(socket_owners)
}

fn assign_frontend_to_service(
    owners: &mut VariantByFrontend,
    frontend: Frontend,
    (services, position): (&ServiceList<'_>, usize),
    policy: TrafficPolicy,
) -> Result<()> {
    let variant_key = ServiceFamilyPolicyKey {
        service_list_index: position,
        family: Family::of(frontend.addr.ip()),
        policy,
    };
    match owners.entry(frontend) {
        Entry::Vacant(entry) => {
            entry.insert(variant_key);
            Ok(())
        }
        // A service may use its own cluster IP as an external IP too.
        Entry::Occupied(mut entry) if entry.get().service_list_index == position => {
            entry.insert(variant_key);
            Ok(())
        }
        Entry::Occupied(entry) => Err(CompileError::DuplicateFrontend {
            frontend,
            first: services[entry.get().service_list_index].0.clone(),
            second: services[position].0.clone(),
        }),
    }
}

/// Builds the part of a service with the address family and traffic policy in `variant_key`, still
/// without frontends. `frontend` supplies the protocol, and `zone` is this node's zone.
fn build_service_variant<'a>(
    services: &ServiceList<'a>,
    variant_key: ServiceFamilyPolicyKey,
    frontend: Frontend,
    (node_facts, zone): (&NodeFacts, Option<&str>),
) -> ServiceVariant<'a> {
    let (service_name, service) = services[variant_key.service_list_index];
    let endpoints = service.endpoints.iter();
    let family_endpoints =
        endpoints.filter(|(addr, _)| Family::of(addr.ip()) == variant_key.family);
    let locality = ClientLocality {
        node: &node_facts.node_name,
        zone,
    };
    let hint = locality.select_hint_matcher(family_endpoints.clone().map(|(_, endpoint)| endpoint));
    let resolved = family_endpoints.map(|(&addr, endpoint)| ResolvedEndpoint {
        addr,
        endpoint,
        forwarding_path: select_forwarding_path(service, addr, endpoint, node_facts),
        is_excluded_by_hints: hint
            .is_some_and(|hint| locality.matches_endpoint_hints(hint, endpoint) != Some(true)),
        backend_id: BackendId::NONE,
    });
    ServiceVariant {
        name: service_name,
        service,
        protocol: frontend.protocol,
        policy: variant_key.policy,
        external_frontends: BTreeSet::new(),
        socket_lb_frontends: BTreeSet::new(),
        endpoints: resolved.collect(),
    }
}

/// Returns whether `frontend` is the service's node port, and whether Naru only forwards its existing flows
/// because kube-proxy serves it.
pub(super) fn node_port_state_of_frontend(service: &Service, frontend: &Frontend) -> NodePortState {
    if service.has_wildcard() {
        NodePortState::WILDCARD
    } else if service.is_only_announced_at(frontend) {
        NodePortState::DRAINING
    } else if service.frontends.contains(frontend)
        || service.external_ip_frontends.contains(frontend)
        || service.is_externally_served_cluster_ip(frontend)
    {
        NodePortState::NONE
    } else if service.node_port_unless_left_to_kube_proxy().is_some() {
        NodePortState::SERVED
    } else {
        NodePortState::DRAINING
    }
}

/// Returns the frontends of the service's node port on each of `addresses`.
pub(super) fn node_port_frontends<'a>(
    service: &'a Service,
    addresses: &'a BTreeSet<IpAddr>,
) -> impl Iterator<Item = Frontend> + 'a {
    service.node_port.iter().flat_map(|node_port| {
        let addresses = addresses.iter();
        addresses
            .filter(|&&ip| node_port.families.contains(&Family::of(ip)))
            .map(|&ip| Frontend::new(SocketAddr::new(ip, node_port.port), node_port.protocol))
            // The health checks of such a backend would reach the other ones while it is down.
            .filter(|frontend| {
                !(node_port.is_wildcard && service.endpoints.contains_key(&frontend.addr))
            })
    })
}

impl ServiceVariant<'_> {
    /// Returns the frontends for packets from outside that the external traffic policy applies to:
    /// all except routed cluster IPs.
    pub(super) fn frontends_with_external_policy(&self) -> impl Iterator<Item = &Frontend> {
        let frontends = self.external_frontends.iter();
        frontends.filter(|frontend| !self.service.is_externally_served_cluster_ip(frontend))
    }

    /// Returns the endpoints that the traffic policy and topology hints allow to receive new flows.
    pub(super) fn eligible_endpoints(&self) -> impl Iterator<Item = &ResolvedEndpoint<'_>> {
        let endpoints = self.endpoints.iter();
        endpoints.filter(|endpoint| match self.policy {
            TrafficPolicy::Cluster => !endpoint.is_excluded_by_hints,
            TrafficPolicy::Local => endpoint.is_local(),
        })
    }

    /// Returns whether the traffic policy is Local and the service has a healthy endpoint on any node.
    /// For a service that has no endpoint for new flows on this node, true means that the policy is the
    /// cause: all usable endpoints are on other nodes.
    pub(super) fn is_blocked_by_local_policy(&self) -> bool {
        let is_healthy = |endpoint: &ResolvedEndpoint<'_>| {
            endpoint.endpoint.condition != EndpointCondition::Unhealthy
        };
        self.policy == TrafficPolicy::Local && self.endpoints.iter().any(is_healthy)
    }

    /// Whether packets can find their backend by hash alone, without a flow entry, while the lookup
    /// table stays the same. Every node that may receive the VIP must compute that hash
    /// identically, over the same endpoints.
    pub(super) fn can_forward_without_flow_entries(&self, node_facts: &NodeFacts) -> bool {
        let mut endpoints = self.endpoints.iter();
        let all_nodes_agree = self.policy == TrafficPolicy::Cluster
            && self.service.remote_forwarding_mode == ForwardingMode::Dsr
            && !self.service.has_named_backends
            // With topology hints, each node selects different endpoints.
            && endpoints.all(|endpoint| endpoint.endpoint.hints.is_none());
        self.service.algorithm.is_hash_based()
            && self.service.affinity_timeout.is_none()
            // Each node raises the weight of a new backend by its own clock.
            && self.service.slow_start.is_none()
            // The agent finds the connections to close by their flow entries.
            && !self.service.closes_connections_when_unhealthy()
            && (all_nodes_agree || !node_facts.vips_can_move_between_nodes)
    }

    /// Returns the endpoints that serve the packets that peers forward by DSR, or none if the variant
    /// neither uses DSR nor `has_accepted_dsr`. `active` are the endpoints that this node would choose itself.
    ///
    /// The peer has decided that the flow goes to this node, perhaps with another mode, or other drains, weights
    /// or health checks. Any local endpoint is therefore better than a drop.
    pub(super) fn local_endpoints_for_dsr_from_peers<'b>(
        &'b self,
        active: &[&'b ResolvedEndpoint<'b>],
        has_accepted_dsr: bool,
    ) -> Vec<&'b ResolvedEndpoint<'b>> {
        if self.service.remote_forwarding_mode != ForwardingMode::Dsr && !has_accepted_dsr
            || self.frontends_with_external_policy().next().is_none()
        {
            return Vec::new();
        }
        let mut chosen = active.to_vec();
        chosen.retain(|endpoint| endpoint.is_local());
        if chosen.is_empty() {
            let local = self.endpoints.iter().filter(|endpoint| endpoint.is_local());
            let rank = |endpoint: &ResolvedEndpoint<'_>| {
                let Endpoint {
                    weight, condition, ..
                } = *endpoint.endpoint;
                (
                    condition == EndpointCondition::Unhealthy,
                    weight == 0,
                    condition,
                )
            };
            let best_rank = local.clone().map(rank).min();
            chosen.extend(local.filter(|endpoint| Some(rank(endpoint)) == best_rank));
        }
        chosen
    }
}

// === impl ResolvedEndpoint ===

impl ResolvedEndpoint<'_> {
    /// Whether the endpoint is on this node.
    pub(super) fn is_local(&self) -> bool {
        self.forwarding_path == ForwardingPath::Local
    }

    /// Returns the forwarding mode of the endpoint's backend.
    pub(super) fn forwarding_mode(&self) -> ForwardingMode {
        match self.forwarding_path {
            ForwardingPath::Local | ForwardingPath::Dnat => ForwardingMode::Local,
            ForwardingPath::Nat | ForwardingPath::NatFromLocalhost => ForwardingMode::Nat,
            ForwardingPath::Dsr(_) | ForwardingPath::Direct => ForwardingMode::Dsr,
        }
    }
}

fn select_forwarding_path(
    service: &Service,
    addr: SocketAddr,
    endpoint: &Endpoint,
    node_facts: &NodeFacts,
) -> ForwardingPath {
    if addr.ip().is_loopback() {
        return match service.uses_localhost_as_source {
            true => ForwardingPath::NatFromLocalhost,
            false => ForwardingPath::Nat,
        };
    }
    if is_on_this_node(addr, endpoint, node_facts) {
        return ForwardingPath::Local;
    }
    let uses_dsr = service.remote_forwarding_mode == ForwardingMode::Dsr;
    if service.is_external_server_without_snat(endpoint) {
        return match uses_dsr {
            true => ForwardingPath::Direct,
            false => ForwardingPath::Dnat,
        };
    }
    let has_applied_service = |node: &&String| {
        let applied = node_facts.dsr_frontends_by_peer.get(*node);
        applied.is_none_or(|applied| {
            list_frontends_in_family_of(service, addr).all(|frontend| applied.contains(frontend))
        })
    };
    let node = endpoint
        .node
        .as_ref()
        .filter(|_| uses_dsr && !node_facts.endpoints_unknown_to_their_node.contains(&addr))
        .filter(has_applied_service)
        .filter(|node| !node_facts.peers_unreachable_by_dsr.contains(*node));
    let peer = node.and_then(|node| {
        let on_link_address = node_facts.on_link_peer_addresses.get(node);
        let tunnel_address = || {
            let mut addresses = node_facts.tunnel_addresses_by_peer.get(node)?.keys();
            addresses.find(|peer_ip| peer_ip.is_ipv4() == addr.is_ipv4())
        };
        on_link_address.or_else(tunnel_address)
    });
    peer.map_or(ForwardingPath::Nat, |&via| ForwardingPath::Dsr(via))
}

/// Returns the frontends whose packets peers may forward to this node by DSR, because it has a healthy
/// endpoint for them. It is this node's entry in the peers' [`NodeFacts::dsr_frontends_by_peer`].
pub fn list_frontends_accepting_dsr(
    effective: &DesiredState,
    node_facts: &NodeFacts,
) -> BTreeSet<Frontend> {
    let services = effective.services.values().filter(|service| {
        service.remote_forwarding_mode == ForwardingMode::Dsr
            && service.external_policy == TrafficPolicy::Cluster
    });
    let mut frontends = BTreeSet::new();
    for service in services {
        for (&addr, endpoint) in &service.endpoints {
            if endpoint.condition != EndpointCondition::Unhealthy
                && is_on_this_node(addr, endpoint, node_facts)
            {
                frontends.extend(list_frontends_in_family_of(service, addr));
            }
        }
    }
    frontends
}

/// Returns the frontends whose packets DSR can take to the endpoint at `addr`.
fn list_frontends_in_family_of(
    service: &Service,
    addr: SocketAddr,
) -> impl Iterator<Item = &Frontend> {
    let frontends = service.load_balancer_and_external_ip_frontends();
    frontends.filter(move |frontend| frontend.addr.is_ipv4() == addr.is_ipv4())
}

/// Returns whether an endpoint is on this node. If the endpoint has a node name, that name decides.
/// Otherwise its IP address must belong to the host or be routed to a local pod. A loopback address counts
/// as another machine's, because its flows need SNAT and do not enter the stack on the client's interface.
pub fn is_on_this_node(addr: SocketAddr, endpoint: &Endpoint, node_facts: &NodeFacts) -> bool {
    let ip = &addr.ip();
    match &endpoint.node {
        Some(node) => *node == node_facts.node_name,
        None if ip.is_loopback() => false,
        None => {
            node_facts.host_addresses.contains(ip) || node_facts.local_endpoint_ips.contains(ip)
        }
    }
}

#[cfg(test)]
mod tests;
