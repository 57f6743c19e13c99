//! Incremental compilation, for changes that affect only the endpoints of some services.
//!
//! Endpoint changes are by far the most frequent changes in a cluster. The affected services are
//! compiled on their own against the full live map state, and the result replaces their entries in
//! the previous image. A full compile would leave the other entries unchanged, because live objects
//! keep their identifiers.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    net::{IpAddr, SocketAddr},
};

use imbl::OrdMap;
use lb_common::{
    Addr, AddressRoles, Backend, Frontend, SlotTable,
    config::{MAX_ADDRESSES, MAX_SERVICES},
    service::dsr_lookup_table_index,
};
use lb_model::{DesiredState, EndpointCounts, NodeFacts, PersistentMap, Service, ServiceName};

use super::{
    CompileCache, Result, affinity_links, compile_full, compile_with_cache, frontend_key, image,
    image::{LiveMapState, MapImage},
    port_changes,
    shortage::MAX_LOCAL_BACKENDS,
};

/// Returns the same image as [`compile_with_cache`], but recompiles only the services whose
/// endpoints have changed since `previous` was compiled into `image`. Falls back to a full compile
/// if anything else has changed.
///
/// `image` must have been applied, so that `live_state` includes all its entries.
///
/// # Errors
///
/// Fails in the same cases as [`compile_with_cache`].
pub fn compile_incremental(
    (previous, image): ((&DesiredState, &NodeFacts), &MapImage),
    (effective, node_facts): (&DesiredState, &NodeFacts),
    live_state: &LiveMapState,
    cache: &mut CompileCache,
) -> Result<MapImage> {
    if image.map_entry_shortages.is_empty()
        && let Some(change) =
            EndpointChange::between_states(previous, (effective, node_facts), live_state)
    {
        let current = (effective, node_facts);
        let mut result =
            change.recompile_changed_services_into_image(image, current, live_state, cache);
        if let Err(WiderRecompileNeeded::NeedsAllEndpoints) = result {
            result = change
                .widen_to_all_service_endpoints()
                .recompile_changed_services_into_image(image, current, live_state, cache);
        }
        if let Ok(image) = result {
            return Ok(image);
        }
    }
    compile_with_cache(effective, node_facts, live_state, cache)
}

/// The services whose endpoints were added, removed or changed, or are reached in another way.
#[derive(Clone, Default)]
struct EndpointChange<'a> {
    /// The affected services, each as [previous version, current version].
    services: BTreeMap<&'a ServiceName, [&'a Service; 2]>,
    /// The changed endpoints, whose map entries are recomputed.
    endpoints: HashSet<Frontend>,
    /// The IP addresses of the changed endpoints.
    addresses: BTreeSet<IpAddr>,
}

/// The reason why recompiling only the changed endpoints is not enough.
#[derive(Debug, PartialEq)]
enum WiderRecompileNeeded {
    /// Recompiling only the changed endpoints is not enough, because other endpoints of the same
    /// services are affected too.
    NeedsAllEndpoints,
    /// More than endpoints is affected, so all services must be compiled.
    NeedsFullCompile,
}

impl<'a> EndpointChange<'a> {
    /// Computes the endpoint changes from `previous` to `current`. Returns `None` if anything else
    /// has changed.
    fn between_states(
        previous: (&'a DesiredState, &NodeFacts),
        current: (&'a DesiredState, &NodeFacts),
        live_state: &LiveMapState,
    ) -> Option<Self> {
        // If connections to removed backends are kept, their entries outlive the services and need
        // a full compile.
        if live_state.keeps_removed_backend_flows || previous.0.nodes != current.0.nodes {
            return None;
        }
        if !previous.1.eq_ignoring_endpoint_placement(current.1) {
            return None;
        }
        let mut change = Self::default();
        for (name, old_service, new_service) in
            previous.0.services.diff_if_same_keys(&current.0.services)?
        {
            if !old_service.eq_ignoring_endpoints(new_service) {
                return None;
            }
            let endpoints = old_service
                .diff_endpoints(new_service)
                .map(|(addr, ..)| addr);
            change.add_service(name, [old_service, new_service], endpoints)?;
        }
        let (were_local, are_local) = (
            &previous.1.local_endpoint_ips,
            &current.1.local_endpoint_ips,
        );
        let moved: BTreeSet<_> = were_local.symmetric_difference(are_local).collect();
        if !moved.is_empty() {
            let has_moved = |addr: &SocketAddr| moved.contains(&addr.ip());
            let services = current.0.services.iter();
            for (name, service) in services.filter(|entry| entry.1.endpoints.keys().any(has_moved))
            {
                let versions = change.services.get(name).copied();
                let endpoints = service.endpoints.keys().filter(|addr| has_moved(addr));
                change.add_service(name, versions.unwrap_or([service; 2]), endpoints)?;
            }
        }
        // Both have the same peers.
        let peers = previous.1.dsr_frontends_by_peer.values();
        for (before, (peer, after)) in peers.zip(&current.1.dsr_frontends_by_peer) {
            if before == after {
                continue;
            }
            let switched: BTreeSet<_> = before.symmetric_difference(after).collect();
            for (name, service) in current.0.services.iter().filter(|(_, service)| {
                let mut frontends = service.load_balancer_and_external_ip_frontends();
                frontends.any(|frontend| switched.contains(frontend))
            }) {
                let versions = change.services.get(name).copied();
                let endpoints = service.endpoints.iter();
                let on_peer =
                    endpoints.filter(|(_, endpoint)| endpoint.node.as_ref() == Some(peer));
                let on_peer = on_peer.map(|(addr, _)| addr);
                change.add_service(name, versions.unwrap_or([service; 2]), on_peer)?;
            }
        }
        Some(change)
    }

    /// Adds a service, as [previous version, current version], with its changed endpoints. Returns
    /// `None` if the service needs a full compile: it has no frontend and therefore no protocol, its
    /// session affinity spans several ports or traffic policies, or it has session affinity and an
    /// endpoint with weight 0.
    fn add_service(
        &mut self,
        name: &'a ServiceName,
        versions: [&'a Service; 2],
        endpoints: impl Iterator<Item = &'a SocketAddr>,
    ) -> Option<()> {
        let has_bound_clients = |service: &&Service| {
            let mut endpoints = service.endpoints.values();
            service.affinity_timeout.is_some() && endpoints.any(|endpoint| endpoint.weight == 0)
        };
        if affinity_links::may_share_affinity(versions[0]) || versions.iter().any(has_bound_clients)
        {
            return None;
        }
        // Both versions have the same frontends.
        let protocol = versions[0].protocol()?;
        for &addr in endpoints {
            self.addresses.insert(addr.ip());
            let endpoint = frontend_key(&lb_model::Frontend::new(addr, protocol));
            self.endpoints.insert(endpoint);
        }
        self.services.insert(name, versions);
        Some(())
    }

    /// Returns a copy of this change in which every previous and current endpoint of the affected
    /// services counts as changed.
    fn widen_to_all_service_endpoints(&self) -> Self {
        let mut wide = self.clone();
        for (&name, &versions) in &self.services {
            let endpoints = versions
                .into_iter()
                .flat_map(|service| service.endpoints.keys());
            // This cannot fail: each of these services was already added, so it has a protocol.
            wide.add_service(name, versions, endpoints);
        }
        wide
    }

    /// Computes the map entries of the services whose endpoints have changed, and returns the map
    /// contents `image` with those entries replaced.
    fn recompile_changed_services_into_image(
        &self,
        image: &MapImage,
        (effective, node_facts): (&DesiredState, &NodeFacts),
        live_state: &LiveMapState,
        cache: &mut CompileCache,
    ) -> Result<MapImage, WiderRecompileNeeded> {
        let CompileCache {
            maglev_tables,
            endpoint_count_by_ip: endpoint_counts,
        } = cache;
        let mut endpoints = self.endpoints.iter();
        if endpoints
            .any(|endpoint| port_changes::is_endpoint_ip_used_for_port_range(endpoint, live_state))
        {
            return Err(WiderRecompileNeeded::NeedsFullCompile);
        }
        maglev_tables.begin_incremental_compile();
        endpoint_counts.update(&effective.services);
        let affected = self.desired_state_to_recompile(effective, endpoint_counts);
        let Ok((partial_image, variants)) =
            compile_full(&affected, node_facts, live_state, maglev_tables)
        else {
            return Err(WiderRecompileNeeded::NeedsFullCompile);
        };
        if !partial_image.map_entry_shortages.is_empty() {
            return Err(WiderRecompileNeeded::NeedsFullCompile);
        }
        // When no endpoint is ready any more, other endpoints start to take new flows, which
        // changes their backend entries too.
        let services = variants.values();
        let services = services.filter(|variant| self.services.contains_key(variant.name));
        let mut indices = services.flat_map(|variant| {
            variant
                .endpoints
                .iter()
                .map(|endpoint| endpoint.backend_id.index())
        });
        let others_unchanged = indices.all(|index| {
            let new_backend = partial_image.backends.get(&index);
            new_backend.is_none_or(|backend| self.includes_backend(backend))
                || new_backend == image.backends.get(&index)
        });
        let Some(merged) = self.merge_into_image(image, partial_image, live_state) else {
            return Err(WiderRecompileNeeded::NeedsFullCompile);
        };
        if !others_unchanged {
            return Err(WiderRecompileNeeded::NeedsAllEndpoints);
        }
        Ok(merged)
    }

    /// Returns the part of the desired state that must be recompiled: the changed services, and the
    /// services with endpoints at the same IP addresses.
    fn desired_state_to_recompile(
        &self,
        effective: &DesiredState,
        endpoint_counts: &EndpointCounts,
    ) -> DesiredState {
        let count_in_changed = |ip: IpAddr| {
            self.services
                .values()
                .map(move |[_, service]| service.endpoints_at(ip).count())
        };
        let mut addresses = self.addresses.iter();
        let services = if addresses
            .any(|&ip| endpoint_counts.count_at_ip(ip) > count_in_changed(ip).sum())
        {
            let is_affected = |name: &ServiceName, service: &Service| {
                self.services.contains_key(name) || service.has_endpoint_at_any_ip(&self.addresses)
            };
            effective.services.filtered(is_affected)
        } else {
            let mut selected = PersistentMap::<ServiceName, _>::default();
            for name in self.services.keys() {
                selected.copy_entry_from(name, &effective.services);
            }
            selected
        };
        DesiredState {
            services,
            nodes: effective.nodes.clone(),
            ..DesiredState::default()
        }
    }

    fn includes_backend(&self, backend: &Backend) -> bool {
        self.endpoints.contains(&image::endpoint_key(backend))
    }

    /// Returns `image` with the entries of the changed services replaced by those in
    /// `partial_image`. Returns `None` if more than their endpoints would differ, or if the result
    /// exceeds a map's capacity.
    fn merge_into_image(
        &self,
        image: &MapImage,
        partial_image: MapImage,
        live_state: &LiveMapState,
    ) -> Option<MapImage> {
        // The services must keep their indices and frontends. Compiled on their own, they cannot
        // have fewer frontends than in a full compile: frontends do not depend on endpoints, and
        // other services can only take frontends away.
        let ids_unchanged = partial_image
            .service_names
            .iter()
            .all(|(index, name)| image.service_names.get(index) == Some(name));
        let mut packet_frontends = partial_image.frontends.iter();
        let ids_unchanged = ids_unchanged
            && packet_frontends.all(|(frontend, entry)| {
                let before = image.frontends.get(frontend);
                before.is_some_and(|before| before.service_index() == entry.service_index())
            });
        let mut socket_frontends = partial_image.socket_lb_frontends.iter();
        if !ids_unchanged
            || !socket_frontends
                .all(|(frontend, index)| image.socket_lb_frontends.get(frontend) == Some(index))
        {
            return None;
        }
        let mut merged = image.clone();
        let changed_services = partial_image.service_names.iter();
        let changed_services =
            changed_services.filter(|(_, name)| self.services.contains_key(*name));
        let table_indices =
            changed_services.flat_map(|(&index, _)| [index, dsr_lookup_table_index(index)]);
        let table_indices: Vec<u32> = table_indices.collect();
        for index in &table_indices {
            let old_table = merged.lookup_table_by_service.remove(index);
            let new_table = partial_image.lookup_table_by_service.get(index);
            let is_empty = |table: Option<&SlotTable>| table.is_none_or(|table| table.is_empty());
            // Whether a table is empty decides whether the service's addresses are announced and
            // answer pings.
            if *index < MAX_SERVICES as u32 && is_empty(old_table.as_ref()) != is_empty(new_table) {
                return None;
            }
            if let Some(table) = old_table.filter(|table| !table.is_empty()) {
                merged
                    .lookup_slots_by_table_offset
                    .remove(&table.first_slot_index());
            }
        }
        for index in table_indices {
            if let Some(&table) = partial_image.lookup_table_by_service.get(&index) {
                merged.lookup_table_by_service.insert(index, table);
                if let Some(slots) = partial_image
                    .lookup_slots_by_table_offset
                    .get(&table.first_slot_index())
                {
                    merged
                        .lookup_slots_by_table_offset
                        .insert(table.first_slot_index(), slots.clone());
                }
            }
        }
        for &endpoint in &self.endpoints {
            for live_backend in live_state.backends.for_endpoint(endpoint) {
                let index = live_backend.id.index();
                let in_image = image.backends.get(&index);
                if in_image.is_some_and(|backend| image::endpoint_key(backend) == endpoint) {
                    merged.backends_kept_for_old_flows.remove(&index);
                    merged.backends.remove(&index);
                }
            }
            merged.local_backends.remove(&endpoint);
        }
        for (index, backend) in partial_image
            .backends
            .into_iter()
            .filter(|(_, backend)| self.includes_backend(backend))
        {
            if partial_image.backends_kept_for_old_flows.contains(&index) {
                merged.backends_kept_for_old_flows.insert(index);
            }
            merged.backends.insert(index, backend);
        }
        let local_backends = partial_image.local_backends.into_iter();
        merged
            .local_backends
            .extend(local_backends.filter(|(endpoint, _)| self.endpoints.contains(endpoint)));
        for (frontend, entry) in partial_image.frontends {
            if merged.frontends.get(&frontend) != Some(&entry) {
                merged.frontends.insert(frontend, entry);
            }
        }
        for &ip in &self.addresses {
            let addr = Addr::from(ip);
            let is_backend = |address_flags: &OrdMap<Addr, AddressRoles>| {
                let found = address_flags.get(&addr);
                found.is_some_and(|flags| flags.contains(AddressRoles::LOCAL_BACKEND))
            };
            match (
                is_backend(&merged.addresses),
                is_backend(&partial_image.addresses),
            ) {
                (false, true) => {
                    let usage = merged.addresses.entry(addr).or_default();
                    *usage = usage.with(AddressRoles::LOCAL_BACKEND);
                }
                (true, false) => {
                    let usage = merged.addresses.entry(addr).or_default();
                    *usage = usage.without(AddressRoles::LOCAL_BACKEND);
                    if *usage == AddressRoles::default() {
                        merged.addresses.remove(&addr);
                    }
                }
                _ => {}
            }
        }
        let fits = merged.addresses.len() <= MAX_ADDRESSES
            && merged.local_backends.len() <= MAX_LOCAL_BACKENDS;
        fits.then_some(merged)
    }
}

#[cfg(test)]
mod tests;
