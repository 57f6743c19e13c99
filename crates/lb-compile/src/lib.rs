//! Compiles the desired state and the live map state into the contents of every BPF map.
//!
//! The compiler is pure: it uses no I/O, clock or randomness, so equal input gives equal bytes.
//! Live objects keep their identifiers. A frontend keeps its service index and a backend its ID. A
//! slot table keeps its offset as long as its length, algorithm and hash function stay the same.
//!
//! A new service or backend gets the lowest index that is neither in use nor freed so recently that
//! packets may still read it. A new backend reuses the index of a removed backend first, or last if
//! connections to removed backends are kept.
//!
//! The desired state must have passed [`admission`]. If a map is nevertheless too full on this
//! node, individual services are left incomplete and listed in [`MapImage::map_entry_shortages`].
//!
//! A dual-stack service becomes two services in the kernel, each with its own slot table. So does a
//! service whose traffic policies for packets and for the node's sockets differ ([`variants`]).
//!
//! [`compile_incremental`] recomputes only the changed services and those that share an address with them, with the
//! same result. This crate must not know the kernel's interfaces to the maps, or where the desired state came from.
#![forbid(unsafe_code)]

pub mod admission;
mod affinity_links;
mod backends;
pub mod flow_failures;
pub mod flow_fate;
mod growth;
pub mod image;
mod incremental;
mod local_backends;
mod maglev;
mod port_changes;
mod port_ranges;
pub mod render;
mod service_index;
mod services;
mod shortage;
mod slots;
mod topology;
mod variants;

use std::collections::{BTreeMap, BTreeSet};

use imbl::OrdMap;
use ipnet::IpNet;
use lb_common::{
    Addr, AddressRoles, Device, Family, FlowOrigin, ForwardingMode, Frontend, FrontendMapValue,
    NodePortState, Port, Slot, SlotTable, SnatSource,
    affinity_link::ServiceBackend,
    config::{
        MAX_ADDRESSES, MAX_BACKENDS, MAX_DEVICES, MAX_FRONTENDS, MAX_LOCAL_BACKEND_ENTRIES,
        MAX_PEERS, MAX_SERVICES, MAX_SOCKET_FRONTENDS, MAX_SOURCE_RANGES,
    },
    device::DeviceFlags,
    service::dsr_lookup_table_index,
};
use lb_model::{DesiredState, DeviceFacts, NodeFacts, Service, ServiceName, Snat, SnatSourceKind};

pub(crate) use self::slots::max_round_robin_table_len;
use self::{
    image::{
        LiveMapState, MapEntryShortage, MapImage, SourceRangeKey, reorder_to_fill_btree_nodes,
    },
    maglev::MaglevCache,
    service_index::ServiceIndex,
    slots::LookupTableBuilder,
    variants::{ServiceFamilyPolicyKey, ServiceVariant, ServiceVariants},
};
pub use self::{
    incremental::compile_incremental,
    variants::{is_on_this_node, list_frontends_accepting_dsr},
};

/// Intermediate results that are kept from one computation of the BPF map contents to the next.
/// They affect only its speed, never its output.
#[derive(Debug, Default)]
pub struct CompileCache {
    maglev_tables: MaglevCache,
    service_index: ServiceIndex,
}

type Result<T, E = CompileError> = std::result::Result<T, E>;

/// The reason why a desired state cannot be compiled into the maps.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CompileError {
    /// Two services have the same frontend.
    #[error("{frontend} is a frontend of both {} and {}; remove it from one of them", first.label(), second.label())]
    DuplicateFrontend {
        /// The frontend that both services have.
        frontend: lb_model::Frontend,
        /// The service that was assigned the frontend first.
        first: ServiceName,
        /// The service that conflicts with the first.
        second: ServiceName,
    },
    /// A service has frontends of several protocols. That is impossible, because an entry of its
    /// lookup table refers to one backend and a backend has one protocol.
    #[error("{0} has frontends of several protocols; make a service for each protocol")]
    MixedProtocols(ServiceName),
    /// A map would need more entries than its capacity allows.
    #[error("{required} {resource}, but the limit is {max}; remove some services")]
    CapacityExceeded {
        /// The kind of entry, in plural, such as "frontends".
        resource: &'static str,
        /// The number of entries needed.
        required: usize,
        /// The capacity of the map.
        max: usize,
    },
}

/// Computes the contents of every map from the `effective` state: the desired state with addresses
/// assigned, and with health checks and drains applied.
pub fn compile(
    effective: &DesiredState,
    node_facts: &NodeFacts,
    live_state: &LiveMapState,
) -> Result<MapImage> {
    compile_with_cache(
        effective,
        node_facts,
        live_state,
        &mut CompileCache::default(),
    )
}

/// Compiles all services like [`compile`], reusing the Maglev tables in `cache`.
pub fn compile_with_cache(
    effective: &DesiredState,
    node_facts: &NodeFacts,
    live_state: &LiveMapState,
    cache: &mut CompileCache,
) -> Result<MapImage> {
    cache.maglev_tables.begin_full_compile();
    // Index here, so that the next incremental compile visits only the services that it changes.
    cache.service_index.update(&effective.services);
    compile_full(effective, node_facts, live_state, &mut cache.maglev_tables)
        .map(|(image, _)| image)
}

/// Computes the contents of all BPF maps from scratch. Also returns the variants that they were
/// built from: the services split by address family and traffic policy.
fn compile_full<'a>(
    effective: &'a DesiredState,
    node_facts: &NodeFacts,
    live_state: &LiveMapState,
    maglev_tables: &mut MaglevCache,
) -> Result<(
    MapImage,
    BTreeMap<ServiceFamilyPolicyKey, ServiceVariant<'a>>,
)> {
    // A service without frontends is unreachable, so it gets no variant and uses no map entries.
    let ServiceVariants {
        mut variants,
        variant_by_external_frontend: mut service_variant_by_frontend,
        mut variant_by_socket_frontend,
        port_ranges,
        map_entry_shortages: mut shortages,
    } = variants::split_services_by_family_and_policy(effective, node_facts, live_state)?;
    if live_state.limits.are_reduced() {
        growth::remove_frontends_over_limits(&mut variants, live_state, &mut shortages);
        service_variant_by_frontend.retain(|frontend, key| {
            variants
                .get(key)
                .is_some_and(|variant| variant.external_frontends.contains(frontend))
        });
        variant_by_socket_frontend.retain(|frontend, key| {
            variants
                .get(key)
                .is_some_and(|variant| variant.socket_lb_frontends.contains(frontend))
        });
    }
    let service_indices = services::assign_service_indices(&variants, live_state);
    if service_indices.len() < variants.len() {
        let has_index = |variant_key: &_| service_indices.contains_key(variant_key);
        let unserved = variants.extract_if(.., |variant_key, _| !has_index(variant_key));
        shortages.extend(
            unserved.map(|(_, variant)| (MapEntryShortage::ServiceIndices, variant.name.clone())),
        );
        service_variant_by_frontend.retain(|_, variant_key| has_index(variant_key));
        variant_by_socket_frontend.retain(|_, variant_key| has_index(variant_key));
    }
    shortage::remove_local_endpoints_over_map_capacity(&mut variants, live_state, &mut shortages);
    let nodes = backends::NodeAddresses {
        configured: &effective.nodes,
        on_link: &node_facts.on_link_peer_addresses,
    };
    let superseded = backends::assign_backend_ids(&mut variants, nodes, live_state, &mut shortages);

    let mut image = MapImage {
        backends_kept_for_old_flows: superseded.backend_indices(),
        port_ranges: port_ranges.into_map_entries(),
        map_entry_shortages: shortages,
        ..MapImage::default()
    };
    let accepts_new_flows = build_backend_lookup_tables(
        &mut image,
        &variants,
        &service_indices,
        node_facts,
        LookupTableBuilder::new(live_state, node_facts, maglev_tables),
    );
    let backends = backends::build_backend_map_entries(&variants, &superseded, node_facts);
    let least_connections_weights = slots::find_least_connections_weights(variants.values());
    let drained = image.backends_kept_for_affinities.iter();
    let drained: BTreeSet<_> = drained.map(|member| member.backend).collect();
    let backends = backends.into_iter().map(|(index, mut backend)| {
        backend.is_draining_with_affinity = drained.contains(&backend.id).into();
        backend.least_connections_weight = least_connections_weights
            .get(&backend.id)
            .copied()
            .unwrap_or_default();
        backend.accepts_new_flows = accepts_new_flows
            .get(index as usize)
            .is_some_and(|accepts| *accepts)
            .into();
        (index, backend)
    });
    image.backends = reorder_to_fill_btree_nodes(backends).collect();
    image.local_backends = local_backends::compile_local_backends(&variants, live_state);
    local_backends::keep_entries_of_live_backends(&mut image, live_state);
    for (frontend, variant_key) in service_variant_by_frontend {
        let (index, service) = (
            service_indices[&variant_key],
            variants[&variant_key].service,
        );
        // As with kube-proxy, source ranges apply only to load balancer addresses.
        let is_load_balancer_frontend = service.frontends.contains(&frontend)
            || service.has_wildcard()
            || service.external_ip_frontends.contains(&frontend)
                && (service.ips_of_other_load_balancers).contains(&frontend.addr.ip());
        let node_port = match node_facts.guarded_wildcard_frontends.contains(&frontend)
            && service.has_wildcard()
        {
            true => NodePortState::GUARDED_WILDCARD,
            false => variants::node_port_state_of_frontend(service, &frontend),
        };
        if node_port != NodePortState::NONE {
            image.node_ports.insert(frontend_key(&frontend), node_port);
        }
        let is_only_announced = service.is_only_announced_at(&frontend);
        let has_source_ranges = is_load_balancer_frontend
            && !is_only_announced
            && (source_ranges(service, variant_key.family).next().is_some()
                || service.shuts_family_of(frontend.addr.ip()));
        // Only the slow path knows `NODE_PORTS`, and keeps a cluster IP from using DSR. The flag for replies
        // selects it.
        let needs_slow_path = is_only_announced
            || service.remote_forwarding_mode == ForwardingMode::Dsr
                && service.is_externally_served_cluster_ip(&frontend);
        // The clients of a frontend that is left to kube-proxy meet the firewall anyway.
        let asks_firewall = node_port != NodePortState::DRAINING
            && node_facts.firewall_scope.as_ref().is_some_and(|scope| {
                !scope.spared_frontends.contains(&frontend_key(&frontend))
                    && (scope.includes_virtual_ips
                        || node_facts.host_addresses.contains(&frontend.addr.ip()))
            });
        image.frontends.insert(
            frontend_key(&frontend),
            FrontendMapValue::new(index, has_source_ranges)
                .with_asks_firewall_flag(asks_firewall)
                .with_may_receive_replies_flag(needs_slow_path),
        );
    }
    for (frontend, variant_key) in variant_by_socket_frontend {
        let (key, service) = (frontend_key(&frontend), variants[&variant_key].service);
        if service.has_wildcard() {
            let state = match node_facts.guarded_wildcard_frontends.contains(&frontend) {
                true => NodePortState::GUARDED_WILDCARD,
                false => NodePortState::WILDCARD,
            };
            image.node_ports.insert(key, state);
        } else if service.loopback_frontends.contains(&frontend) {
            image.node_ports.insert(key, NodePortState::LOOPBACK);
        }
        image
            .socket_lb_frontends
            .insert(key, service_indices[&variant_key]);
    }
    for (variant_key, variant) in &variants {
        image
            .service_names
            .insert(service_indices[variant_key], variant.name.clone());
        if variant.frontends_with_external_policy().next().is_some() {
            let ranges = source_ranges(variant.service, variant_key.family);
            let networks =
                ranges.map(|&net| SourceRangeKey::new(service_indices[variant_key], net));
            image.source_ranges.extend(networks);
        }
        if let Some(timeout) = variant.service.affinity_timeout {
            image.affinity_timeout_by_service.insert(
                service_indices[variant_key],
                duration_to_bpf_clock_ticks(timeout),
            );
        }
    }
    add_source_ranges_for_node_processes(&mut image, &variants, &service_indices, node_facts);
    affinity_links::link_backends_with_shared_affinity(&mut image, &variants, &service_indices);
    let packet_variants = variants
        .values()
        .filter(|variant| !variant.external_frontends.is_empty());
    let packet_endpoints = packet_variants.flat_map(|variant| &variant.endpoints);
    let packet_backend_ips = packet_endpoints
        .map(|endpoint| endpoint.addr.ip().into())
        .collect();
    let mut addresses = compute_address_flags(&image, &packet_backend_ips, node_facts, live_state);
    for ip in effective.floating_ips() {
        if let Some(roles) = addresses.get_mut(&ip.into()) {
            *roles = roles.with(AddressRoles::FLOATING);
        }
    }
    for (variant_key, variant) in &variants {
        let has_backend = !image.lookup_table_by_service[&service_indices[variant_key]].is_empty();
        flag_load_balancer_addresses_as_vips(&mut addresses, variant, has_backend);
        flag_vips_as_snat_sources(&mut addresses, variant, live_state);
        flag_routed_cluster_ips(&mut addresses, variant.service);
    }
    // This comes last, because a service that Naru forwards may share the address.
    for variant in variants
        .values()
        .filter(|variant| variant.service.is_announced_only)
    {
        for frontend in variant
            .external_frontends
            .intersection(&variant.service.frontends)
        {
            let roles = addresses.entry(frontend.addr.ip().into()).or_default();
            *roles = roles.with(AddressRoles::EXTERNAL_IP);
        }
    }
    image.addresses = reorder_to_fill_btree_nodes(addresses).collect();
    let frontends = image.frontends.iter().map(|(frontend, entry)| {
        let usage = image.addresses.get(&frontend.addr);
        let is_source_address = usage.is_some_and(|usage| {
            usage.contains(AddressRoles::SNAT)
                || usage.contains(AddressRoles::HOST)
                || usage.contains(AddressRoles::VIP_SNAT_REPLIES)
                    && frontend.port.get() >= SnatSource::FIRST_VIP_PORT
        });
        match is_source_address {
            true => (*frontend, entry.with_may_receive_replies_flag(true)),
            false => (*frontend, *entry),
        }
    });
    image.frontends = reorder_to_fill_btree_nodes(frontends).collect();
    image.devices = build_device_map(node_facts);
    let tunnels = node_facts.tunnel_addresses_by_peer.values().flatten();
    image.local_address_by_tunnel_peer = tunnels
        .map(|(&peer, &local)| (Addr::from(peer), Addr::from(local)))
        .collect();
    check_capacity(
        "addresses of other nodes",
        image.local_address_by_tunnel_peer.len(),
        MAX_PEERS,
    )?;
    check_capacity("addresses", image.addresses.len(), MAX_ADDRESSES)?;
    check_capacity(
        "source ranges",
        image.source_ranges.len(),
        MAX_SOURCE_RANGES,
    )?;
    check_capacity("frontends", image.frontends.len(), MAX_FRONTENDS)?;
    check_capacity(
        "frontends of sockets",
        image.socket_lb_frontends.len(),
        MAX_SOCKET_FRONTENDS,
    )?;
    check_capacity("interfaces", image.devices.len(), MAX_DEVICES)?;
    check_capacity(
        "local backends",
        image.local_backends.len(),
        MAX_LOCAL_BACKEND_ENTRIES,
    )?;
    Ok((image, variants))
}

/// Lets the node's own processes use a service from any source address, if the service's source ranges
/// allow one of this node's client-facing addresses.
///
/// A socket that is routed to the VIP itself would get such an address as its source, and be allowed.
/// But Naru redirects local sockets to a substitute address (an alias of the VIP), whose route has one
/// fixed source address for all VIPs. The capacity check for new Services reserves no room for the
/// added `SOURCE_RANGES` entries, so they are omitted if that map is full.
fn add_source_ranges_for_node_processes(
    image: &mut MapImage,
    variants: &BTreeMap<ServiceFamilyPolicyKey, ServiceVariant<'_>>,
    service_indices: &BTreeMap<ServiceFamilyPolicyKey, u32>,
    node_facts: &NodeFacts,
) {
    let external = variants.iter().filter(|(_, variant)| {
        node_facts.socket_lb_enabled && variant.frontends_with_external_policy().next().is_some()
    });
    let keys = external.filter_map(|(key, variant)| {
        let range = source_ranges(variant.service, key.family).find(|range| {
            let addresses = range.network()..=range.broadcast();
            node_facts
                .client_facing_addresses
                .range(addresses)
                .next()
                .is_some()
        })?;
        let whole_family = IpNet::new(range.addr(), 0).ok()?;
        let service = FlowOrigin::Node.pack_with_service_index(service_indices[key]);
        Some(SourceRangeKey::new(service, whole_family))
    });
    let room = MAX_SOURCE_RANGES.saturating_sub(image.source_ranges.len());
    image.source_ranges.extend(keys.take(room));
}

/// Returns the service's source ranges of one family.
fn source_ranges(service: &Service, family: Family) -> impl Iterator<Item = &IpNet> {
    let ranges = service.source_ranges.iter();
    ranges.filter(move |net| Family::of(net.addr()) == family)
}

/// Builds each service's backend lookup table (Maglev or round robin), and allocates its range in
/// the shared slot array. Returns, by backend index, whether this node chooses the backend for new
/// flows. The tables for packets from peers do not count for that.
fn build_backend_lookup_tables(
    image: &mut MapImage,
    variants: &BTreeMap<ServiceFamilyPolicyKey, ServiceVariant<'_>>,
    service_indices: &BTreeMap<ServiceFamilyPolicyKey, u32>,
    node_facts: &NodeFacts,
    mut builder: LookupTableBuilder<'_>,
) -> Vec<bool> {
    for (variant_key, variant) in variants {
        let drained = slots::endpoints_kept_for_affinities(variant).into_iter();
        (image.backends_kept_for_affinities).extend(drained.map(|endpoint| ServiceBackend {
            service_index: service_indices[variant_key],
            backend: endpoint.backend_id,
        }));
    }
    let live_tables = &builder.live_state.lookup_table_by_service;
    let tables = variants.iter().flat_map(|(variant_key, variant)| {
        let index = service_indices[variant_key];
        let active = slots::endpoints_for_new_flows(variant);
        // The table outlives the mode, because a peer learns of the change later and repeats a SYN on its old path.
        let has_accepted_dsr = live_tables.contains_key(&dsr_lookup_table_index(index));
        let dsr_endpoints = variant.local_endpoints_for_dsr_from_peers(&active, has_accepted_dsr);
        let main_table = (variant, index, active);
        let dsr_table = (variant, dsr_lookup_table_index(index), dsr_endpoints);
        [
            Some(main_table),
            Some(dsr_table).filter(|table| !table.2.is_empty()),
        ]
    });
    let mut accepts_new_flows = vec![false; MAX_BACKENDS];
    for (variant, index, active) in tables.flatten() {
        // Compute the slot value once per endpoint, because a table may repeat it thousands of
        // times.
        let hashed = variant.service.algorithm.is_hash_based();
        let can_forward_without_flow_entries = variant.can_forward_without_flow_entries(node_facts);
        let endpoint_slots: Vec<Slot> = active
            .iter()
            .map(|endpoint| {
                let is_stateless = can_forward_without_flow_entries
                    && slots::can_continue_without_flow_entry(
                        endpoint.forwarding_mode(),
                        variant.protocol,
                    );
                Slot::stateless(endpoint.backend_id)
                    .with_track_all_flows_flag(hashed && !is_stateless)
            })
            .collect();
        let algorithm = variant.service.algorithm;
        let built = builder.build_table((variant, index), &active, &mut image.map_entry_shortages);
        let Some((offset, lookup_table)) = built else {
            let empty_table = match variant.is_blocked_by_local_policy() {
                true => SlotTable::empty_because_all_backends_are_remote(algorithm),
                false => SlotTable::new(0, 0, algorithm),
            };
            let has_bound_clients = !slots::endpoints_kept_for_affinities(variant).is_empty();
            (image.lookup_table_by_service)
                .insert(index, empty_table.with_affinity(has_bound_clients));
            continue;
        };
        let mut table = vec![Slot(0); lookup_table.len()];
        let mut has_slot = vec![false; active.len()];
        for (slot, &position) in table.iter_mut().zip(&*lookup_table) {
            *slot = endpoint_slots[position as usize];
            has_slot[position as usize] = true;
        }
        for (endpoint, _) in active
            .iter()
            .zip(has_slot)
            .filter(|(_, has_slot)| *has_slot && index < MAX_SERVICES as u32)
        {
            if let Some(accepts) = accepts_new_flows.get_mut(endpoint.backend_id.index() as usize) {
                *accepts = true;
            }
        }
        let slot_table = SlotTable::new(offset, table.len() as u32, algorithm)
            .with_affinity(variant.service.affinity_timeout.is_some())
            .with_retries(variant.service.retries_failed_flows != Some(false));
        image.lookup_table_by_service.insert(index, slot_table);
        image
            .lookup_slots_by_table_offset
            .insert(offset, table.into());
    }
    accepts_new_flows
}

/// The address flags of a dedicated SNAT address. No host owns such an address, so Naru announces
/// it and answers pings.
const DEDICATED_SNAT_FLAGS: AddressRoles = AddressRoles::VIP
    .with(AddressRoles::ANSWERS_PING)
    .with(AddressRoles::ANNOUNCED);

/// Computes the role flags (VIP, host address, backend and so on) of every address that the kernel
/// program must recognize. `packet_backend_ips` excludes the backends that only socket-level load
/// balancing uses.
fn compute_address_flags(
    image: &MapImage,
    packet_backend_ips: &BTreeSet<Addr>,
    node_facts: &NodeFacts,
    live_state: &LiveMapState,
) -> BTreeMap<Addr, AddressRoles> {
    let local_backends = image.backends.values();
    let local_backends = local_backends.filter(|backend| backend.mode() == ForwardingMode::Local);
    let local_backends: BTreeSet<Addr> = local_backends.map(|backend| backend.addr).collect();
    // Local backends make up most of the entries, so build the map from them in bulk.
    let mut addresses: BTreeMap<Addr, AddressRoles> = local_backends
        .intersection(packet_backend_ips)
        .map(|addr| (*addr, AddressRoles::LOCAL_BACKEND))
        .collect();
    let mut add_flags = |addr: Addr, flags: AddressRoles| {
        let entry = addresses.entry(addr).or_default();
        *entry = entry.with(flags);
    };
    let was_host_address = |addr: &Addr| {
        let roles = live_state.addresses.get(addr);
        roles.is_some_and(|roles| {
            roles.intersects(AddressRoles::HOST.with(AddressRoles::FORMER_HOST))
        })
    };
    for frontend in image.frontends.keys() {
        // `flag_load_balancer_addresses_as_vips` clears `EXTERNAL_IP` on the addresses that Naru owns.
        let shared_with = match node_facts.host_addresses.contains(&frontend.addr.to_ip()) {
            true => AddressRoles::HOST,
            false if was_host_address(&frontend.addr) => {
                AddressRoles::EXTERNAL_IP.with(AddressRoles::FORMER_HOST)
            }
            false => AddressRoles::EXTERNAL_IP,
        };
        add_flags(frontend.addr, AddressRoles::VIP.with(shared_with));
    }
    for facts in node_facts.devices.values() {
        for source in [&facts.snat_v4, &facts.snat_v6].into_iter().flatten() {
            add_flags(source.addr.into(), AddressRoles::SNAT);
            if !node_facts.host_addresses.contains(&source.addr) {
                add_flags(source.addr.into(), DEDICATED_SNAT_FLAGS);
            }
        }
    }
    for subnet in &node_facts.guest_subnets {
        add_flags(subnet.addr().into(), AddressRoles::SNAT);
    }
    for source in node_facts.list_route_sources() {
        add_flags(source.into(), AddressRoles::SNAT);
    }
    // Existing flows keep their SNAT address when the interface gets a better one, for example from
    // a new IPv6 prefix.
    for host_addr in node_facts.host_addresses.iter().map(|ip| Addr::from(*ip)) {
        if live_state
            .addresses
            .get(&host_addr)
            .is_some_and(|flags| flags.contains(AddressRoles::SNAT))
        {
            add_flags(host_addr, AddressRoles::SNAT);
        }
    }
    for local in node_facts.list_tunnel_sources() {
        add_flags(local.into(), AddressRoles::TUNNEL);
    }
    for backend in live_state.removed_backends(image) {
        if backend.mode() == ForwardingMode::Local {
            add_flags(backend.addr, AddressRoles::LOCAL_BACKEND);
        }
    }
    addresses
}

/// Flags a service's load balancer addresses as VIPs that Naru announces and answers pings for. The
/// host's own addresses are skipped, because the kernel answers for them. Without a usable backend, the
/// announcement is left to another node.
fn flag_load_balancer_addresses_as_vips(
    addresses: &mut BTreeMap<Addr, AddressRoles>,
    variant: &ServiceVariant<'_>,
    has_backend: bool,
) {
    for frontend in variant
        .external_frontends
        .intersection(&variant.service.frontends)
    {
        if let Some(usage) = addresses.get_mut(&frontend.addr.ip().into())
            && !usage.contains(AddressRoles::HOST)
        {
            *usage = usage.without(AddressRoles::EXTERNAL_IP);
            if has_backend {
                *usage = usage
                    .with(AddressRoles::ANNOUNCED)
                    .with(AddressRoles::ANSWERS_PING);
            } else if variant.service.keeps_addresses_without_endpoints {
                *usage = usage.with(AddressRoles::ANSWERS_PING);
            }
        }
    }
}

/// Flags a service's VIPs as the SNAT source address of its flows, if the service is configured that
/// way. If that setting is removed, a VIP keeps the flag that accepts the replies of existing flows. An
/// address that is configured on the host is flagged only if it is a floating address, because the
/// host's other addresses cannot move to another node.
fn flag_vips_as_snat_sources(
    addresses: &mut BTreeMap<Addr, AddressRoles>,
    variant: &ServiceVariant<'_>,
    live_state: &LiveMapState,
) {
    let service = variant.service;
    for frontend in variant.external_frontends.intersection(&service.frontends) {
        let addr = frontend.addr.ip().into();
        let Some(roles) = addresses.get_mut(&addr).filter(|roles| {
            roles.contains(AddressRoles::FLOATING) || !roles.contains(AddressRoles::HOST)
        }) else {
            continue;
        };
        if service.snat_source == Some(SnatSourceKind::Vip) {
            *roles = roles.with(AddressRoles::VIP_SNAT.with(AddressRoles::VIP_SNAT_REPLIES));
        }
        let live_roles = live_state.addresses.get(&addr);
        if live_roles.is_some_and(|roles| roles.contains(AddressRoles::VIP_SNAT_REPLIES)) {
            *roles = roles.with(AddressRoles::VIP_SNAT_REPLIES);
        }
    }
}

/// Marks the cluster IPs of a service that serve packets from outside the node.
fn flag_routed_cluster_ips(addresses: &mut BTreeMap<Addr, AddressRoles>, service: &Service) {
    for frontend in service.externally_served_cluster_ip_frontends() {
        if let Some(roles) = addresses.get_mut(&frontend.addr.ip().into()) {
            *roles = roles.with(AddressRoles::CLUSTER_IP);
        }
    }
}

/// Returns the contents of the `DEVICES` map.
pub fn build_device_map(node_facts: &NodeFacts) -> OrdMap<u32, Device> {
    let devices = node_facts.devices.iter();
    devices
        .map(|(&i, facts)| (i, build_device_entry(facts)))
        .collect()
}

fn build_device_entry(facts: &DeviceFacts) -> Device {
    let source = |snat: &Option<Snat>| match snat {
        Some(Snat { addr, ports }) => SnatSource {
            addr: (*addr).into(),
            first_port: *ports.start(),
            port_count: ports.end() - ports.start() + 1,
        },
        None => SnatSource::NONE,
    };
    let device = Device::new(
        source(&facts.snat_v4),
        source(&facts.snat_v6),
        facts.mac,
        facts.has_native_xdp,
    )
    .with_tunnel_flag(facts.is_tunnel);
    device.with_flags(
        DeviceFlags::default()
            .with(DeviceFlags::NO_XDP_REDIRECT, facts.refuses_xdp_redirect)
            .with(DeviceFlags::SIDE, facts.is_side_network)
            .with(DeviceFlags::DEFAULT_ROUTE, facts.is_vpn_with_default_route),
    )
}

/// Converts a duration to the ticks of the kernel program (2^30 ns, about a second), rounding up.
fn duration_to_bpf_clock_ticks(time: std::time::Duration) -> u32 {
    let ticks = time.as_nanos().div_ceil(1 << 30);
    u32::try_from(ticks).unwrap_or(u32::MAX / 4)
}

/// Returns the BPF map key for a frontend.
pub fn frontend_key(frontend: &lb_model::Frontend) -> Frontend {
    let (addr, port) = (frontend.addr.ip().into(), frontend.addr.port());
    let mut key = Frontend::new(addr, Port::new(port), frontend.protocol as u8);
    if frontend.is_range() {
        key.set_port_range_start(port);
    }
    key
}

fn check_capacity(resource: &'static str, required: usize, max: usize) -> Result<()> {
    if required <= max {
        return Ok(());
    }
    Err(CompileError::CapacityExceeded {
        resource,
        required,
        max,
    })
}

#[cfg(test)]
mod tests;
