//! Applies a `MapImage` to the BPF maps. Only differences are written, in an order that lets every
//! packet see either the old or the new version of a service.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use imbl::{OrdMap, OrdSet};
use lb_common::{
    Addr, AddressRoles, ArpNdpResponderKey, Backend, BackendId, Slot, SlotTable, config,
    service::{dsr_lookup_table_index, previous_maglev_table_index, round_robin_counter_index},
    stats::CounterId,
};
use lb_compile::image::{
    BackendTable, LiveMapState, MapImage, MapLimits, SourceRangeKey, reorder_to_fill_btree_nodes,
};

use super::{
    claims, clients,
    drain_window::{DrainTimers, slot_range},
    multicast_filters::MulticastFilters,
    predecessors::find_previous_services_of_ports,
};
use crate::{
    Datapath, ServiceMaps,
    error::Result,
    maps::{
        diff::{MapContentsChange, MapWriteCounts, changed_entries, removed_keys},
        mirrors::Mirrors,
        shared::MapSet,
    },
    options::RemovedBackendPolicy,
};

/// The waiting time before a freed backend index, service index or slot range is reused. It is far longer
/// than any run of a BPF program.
const QUARANTINE: Duration = Duration::from_secs(2);

/// The agent's in-memory copy of the backends, lookup table positions, source ranges and ARP/NDP entries
/// in the BPF maps, with the timers that delay removals and the reuse of indices. It is read from the
/// maps at startup and updated with every write.
#[derive(Default)]
pub(crate) struct CachedMapState {
    pub(crate) source_ranges: OrdSet<SourceRangeKey>,
    pub(crate) lookup_table_by_index: OrdMap<u32, SlotTable>,
    pub(crate) backends: BackendTable,
    pub(super) arp_ndp_responder_keys: BTreeSet<ArpNdpResponderKey>,
    /// The claimed addresses that no other node can take.
    pub(super) sole_claims: BTreeSet<IpAddr>,
    pub(super) multicast_filters: MulticastFilters,
    pub(crate) drain_timers: DrainTimers,
    /// The desired map contents that were last written, against which the next ones can be diffed
    /// cheaply. `None` if the last write was incomplete.
    last_applied_map_contents: Option<MapImage>,
    /// Whether the address filter may still have bits set for addresses that are no longer in use.
    pub(super) address_filter_needs_rebuild: bool,
    backend_indices_freed_at: BTreeMap<u32, Duration>,
    service_indices_freed_at: BTreeMap<u32, Duration>,
    slot_ranges_freed_at: Vec<(SlotTable, Duration)>,
}

impl CachedMapState {
    pub(crate) fn read_from_maps(maps: &MapSet, mirrors: &Mirrors) -> Result<Self> {
        let (arp_ndp_responder_keys, sole_claims) = claims::read_claims(maps)?;
        let mut live = Self {
            address_filter_needs_rebuild: true,
            multicast_filters: MulticastFilters::from_inherited_claims(&arp_ndp_responder_keys),
            arp_ndp_responder_keys,
            sole_claims,
            source_ranges: clients::read_source_ranges(maps)?,
            ..Self::default()
        };
        let packet_services = mirrors
            .frontends
            .entries
            .values()
            .map(|entry| entry.service_index());
        for service in packet_services.chain(mirrors.socket_frontends.entries.values().copied()) {
            let table = SlotTable(maps.services.get(service as usize));
            live.lookup_table_by_index.insert(service, table);
            let index = dsr_lookup_table_index(service);
            let table = SlotTable(maps.services.get(index as usize));
            if !table.is_empty() {
                live.lookup_table_by_index.insert(index, table);
            }
        }
        let backends = maps.backends.map.iter();
        let backends: std::result::Result<Vec<_>, _> = backends
            .filter(|result| {
                result
                    .as_ref()
                    .map_or(true, |backend| backend.id != BackendId::NONE)
            })
            .collect();
        live.backends = maps
            .backends
            .add_map_name_to_error(backends)?
            .into_iter()
            .collect();
        live.drain_timers = DrainTimers::read_from_maps(maps, &live.lookup_table_by_index);
        Ok(live)
    }

    fn release_indices_after_reuse_delay(&mut self, now: Duration) {
        let is_quarantined = |since: &Duration| now < *since + QUARANTINE;
        self.backend_indices_freed_at
            .retain(|_, since| is_quarantined(since));
        self.service_indices_freed_at
            .retain(|_, since| is_quarantined(since));
        self.slot_ranges_freed_at
            .retain(|(_, since)| is_quarantined(since));
    }
}

impl ServiceMaps {
    /// Returns the addresses in the `ADDRESSES` map, each with its roles.
    pub fn addresses(&self) -> impl Iterator<Item = (Addr, AddressRoles)> + '_ {
        let addresses = self.mirrored_maps.addresses.entries.iter();
        addresses.map(|(&addr, &usage)| (addr, usage))
    }

    /// Forgets what the agent has written to the maps. For tests that have emptied the maps themselves.
    pub fn reset_cached_state(&mut self) -> Result<()> {
        self.cached_map_state = CachedMapState::default();
        self.mirrored_maps = Mirrors::read_from(&self.maps)?;
        Ok(())
    }

    /// Returns the backend indices, service indices and slot ranges that are in use or were freed
    /// too recently to be reused. `compile` takes them as input, so that existing services and
    /// backends keep their indices.
    pub fn snapshot_live_map_state(&mut self) -> LiveMapState {
        self.cached_map_state
            .release_indices_after_reuse_delay(self.maps.clock.read_timer());
        let live = &self.cached_map_state;
        let reserved = live.slot_ranges_freed_at.iter().map(|(table, _)| table);
        let reserved = reserved.chain(live.drain_timers.replaced_lookup_tables());
        LiveMapState {
            addresses: self.mirrored_maps.addresses.entries.clone(),
            frontends: self.mirrored_maps.frontends.entries.clone(),
            socket_lb_frontends: self.mirrored_maps.socket_frontends.entries.clone(),
            lookup_table_by_service: live.lookup_table_by_index.clone(),
            backends: live.backends.clone(),
            recently_freed_backend_indices: live.backend_indices_freed_at.keys().copied().collect(),
            recently_freed_service_indices: live.service_indices_freed_at.keys().copied().collect(),
            recently_freed_slot_ranges: reserved
                .map(|table| (table.first_slot_index(), table.len()))
                .collect(),
            local_backends: self.mirrored_maps.local_backends.entries.clone(),
            keeps_removed_backend_flows: self.options.removed_backend_policy
                == RemovedBackendPolicy::Leave,
            limits: MapLimits::default(),
        }
    }

    /// The entries of the map `BACKENDS`, by endpoint.
    #[must_use]
    pub fn live_backends(&self) -> &BackendTable {
        &self.cached_map_state.backends
    }

    /// Reconstructs a `MapImage` from the current map contents. Service names are missing, because
    /// the maps do not store them.
    pub fn current_map_contents(&self) -> MapImage {
        let live = &self.cached_map_state;
        let tables = live
            .lookup_table_by_index
            .values()
            .filter(|table| !table.is_empty());
        let backends = live.backends.by_index().iter();
        MapImage {
            lookup_slots_by_table_offset: tables
                .map(|table| {
                    let slots = slot_range(table)
                        .map(|index| self.read_lookup_table_slot(index).without_drain_state());
                    (table.first_slot_index(), slots.collect::<Arc<[Slot]>>())
                })
                .collect(),
            backends: backends
                .filter(|(_, backend)| backend.liveness != 0)
                .map(|(&index, &backend)| (index, backend))
                .collect(),
            ..self.current_map_contents_without_slots()
        }
    }

    /// Returns the current contents of the BPF maps, without the backend lookup tables, as the
    /// baseline against which the desired contents are diffed.
    pub(crate) fn current_map_contents_without_slots(&self) -> MapImage {
        MapImage {
            addresses: self.mirrored_maps.addresses.entries.clone(),
            frontends: self.mirrored_maps.frontends.entries.clone(),
            port_ranges: self.mirrored_maps.port_ranges.entries.clone(),
            next_backend_sharing_affinity: self.mirrored_maps.affinity_links.entries.clone(),
            node_ports: self.mirrored_maps.node_ports.entries.clone(),
            socket_lb_frontends: self.mirrored_maps.socket_frontends.entries.clone(),
            source_ranges: self.cached_map_state.source_ranges.clone(),
            lookup_table_by_service: self.cached_map_state.lookup_table_by_index.clone(),
            backends: self.cached_map_state.backends.by_index().clone(),
            local_backends: self.mirrored_maps.local_backends.entries.clone(),
            devices: self.mirrored_maps.devices.entries.clone(),
            local_address_by_tunnel_peer: self.mirrored_maps.peers.entries.clone(),
            ..MapImage::default()
        }
    }

    /// Records that the desired map contents `image` have been written completely. The agent's
    /// cached copies of the maps then share their memory with `image` instead of duplicating it.
    fn record_applied_map_contents(&mut self, image: &MapImage) {
        let Self {
            mirrored_maps: mirrors,
            cached_map_state,
            ..
        } = self;
        mirrors.addresses.entries.clone_from(&image.addresses);
        mirrors.frontends.entries.clone_from(&image.frontends);
        mirrors.port_ranges.entries.clone_from(&image.port_ranges);
        (mirrors.affinity_links.entries).clone_from(&image.next_backend_sharing_affinity);
        mirrors.node_ports.entries.clone_from(&image.node_ports);
        mirrors
            .socket_frontends
            .entries
            .clone_from(&image.socket_lb_frontends);
        cached_map_state
            .source_ranges
            .clone_from(&image.source_ranges);
        cached_map_state
            .lookup_table_by_index
            .clone_from(&image.lookup_table_by_service);
        // The map has extra entries for a few seconds after a backend is removed.
        if mirrors.local_backends.entries.len() == image.local_backends.len() {
            mirrors
                .local_backends
                .entries
                .clone_from(&image.local_backends);
        }
        cached_map_state.last_applied_map_contents = Some(image.clone());
    }

    /// Returns the desired map contents that were last written to the BPF maps, or `None` if this agent
    /// has not written any completely.
    pub(crate) fn last_applied_map_contents(&self) -> Option<&MapImage> {
        self.cached_map_state.last_applied_map_contents.as_ref()
    }

    /// Returns the slot at `index` in the `SLOTS` map.
    pub(crate) fn read_lookup_table_slot(&self, index: u32) -> Slot {
        Slot(self.maps.slots.get(index as usize))
    }

    fn add_backends(
        &mut self,
        change: &MapContentsChange<'_>,
        hands_ports_over: bool,
    ) -> Result<usize> {
        let backends = changed_entries(&change.before.backends, &change.desired.backends);
        let frontends = changed_entries(&change.before.node_ports, &change.desired.node_ports);
        self.enable_translation_on_localhost_for(
            backends.iter().map(|(_, backend)| backend),
            frontends.iter().map(|(_, state)| state),
        );
        let mut count = 0;
        // The order does not matter to the BPF programs, because no slot points to these backends
        // yet.
        for (index, mut backend) in reorder_to_fill_btree_nodes(backends) {
            let live = self.cached_map_state.backends.get(index).copied();
            // Session affinities name a superseded backend until the frontends are switched. It may also stay an
            // endpoint, whose connections finish.
            let is_serving = |live: Backend| live.id == backend.id && live.accepts_new_flows != 0;
            if let Some(live) = live
                && (change.desired.backends_kept_for_old_flows.contains(&index)
                    || hands_ports_over && is_serving(live))
            {
                backend.accepts_new_flows = live.accepts_new_flows;
                backend.is_draining_with_affinity = live.is_draining_with_affinity;
            }
            if live == Some(backend) {
                continue;
            }
            if live.is_none_or(|live| live.id != backend.id) {
                self.maps.reset_traffic(CounterId::of_backend(index))?;
                self.maps.open_flows.set(index as usize, 0);
            }
            self.set_backend(backend)?;
            count += 1;
        }
        Ok(count)
    }

    /// Stops new flows to the backends that `change` has superseded, and returns the
    /// number of backends written. Call it after the frontends have been updated. Until then, session
    /// affinities still refer to these backends, so [`Self::add_backends`] does not stop their new
    /// flows.
    fn stop_new_flows_to_replaced_backends(
        &mut self,
        change: &MapContentsChange<'_>,
    ) -> Result<usize> {
        let (image, mut count) = (change.desired, 0);
        let changed = changed_entries(&change.before.backends, &image.backends);
        let changed = changed.iter().map(|(index, _)| index);
        for index in changed.chain(&image.backends_kept_for_old_flows) {
            if let Some(backend) = image.backends.get(index)
                && self.cached_map_state.backends.get(*index) != Some(backend)
            {
                self.set_backend(*backend)?;
                count += 1;
            }
        }
        Ok(count)
    }

    fn set_backend(&mut self, backend: Backend) -> Result<()> {
        self.maps.backends.set(backend.id.index(), backend)?;
        self.cached_map_state.backends.insert(backend);
        Ok(())
    }

    fn switch_service_lookup_tables(&mut self, change: &MapContentsChange<'_>) -> Result<usize> {
        let mut count = 0;
        for (index, table) in changed_entries(
            &change.before.lookup_table_by_service,
            &change.desired.lookup_table_by_service,
        ) {
            let old = self
                .cached_map_state
                .lookup_table_by_index
                .get(&index)
                .copied();
            if old == Some(table) {
                continue;
            }
            if old.is_none() {
                if index < config::MAX_SERVICES as u32 {
                    self.maps.reset_traffic(CounterId::of_service(index))?;
                    // Clear any tables that a killed agent left behind for the previous service at
                    // this index.
                    for extra_table in [
                        dsr_lookup_table_index(index),
                        previous_maglev_table_index(index),
                    ] {
                        let empty = SlotTable::default();
                        self.maps.services.set(extra_table as usize, empty.0);
                    }
                }
                self.maps
                    .rr_counters
                    .set(round_robin_counter_index(index), 0)?;
            }
            let is_retained =
                old.is_some_and(|old| self.keep_old_lookup_table_for_draining(index, old, table));
            self.maps.services.set(index as usize, table.0);
            self.cached_map_state
                .lookup_table_by_index
                .insert(index, table);
            if let Some(old) =
                old.filter(|old| !is_retained && old.first_slot_index() != table.first_slot_index())
            {
                self.free_slots_after_reuse_delay(old);
            }
            count += 1;
        }
        Ok(count)
    }

    pub(super) fn free_slots_after_reuse_delay(&mut self, old: SlotTable) {
        if !old.is_empty() {
            self.cached_map_state.drain_timers.cancel_slot_timers(old);
            self.cached_map_state
                .slot_ranges_freed_at
                .push((old, self.maps.clock.read_timer()));
        }
    }

    /// Writes the frontends, node ports and addresses. An address is added before its frontends and
    /// removed after them, so that a packet to a VIP without a matching frontend is dropped instead
    /// of misrouted.
    fn write_frontends_and_addresses(
        &mut self,
        change: &MapContentsChange<'_>,
        applied: &mut MapWriteCounts,
    ) -> Result<()> {
        let (
            MapContentsChange {
                before,
                desired: image,
            },
            mirrors,
        ) = (change, &mut self.mirrored_maps);
        let addresses = changed_entries(&before.addresses, &image.addresses).into_iter();
        let (changed, new) =
            addresses.partition(|entry| mirrors.addresses.entries.contains_key(&entry.0));
        applied.addresses += mirrors.addresses.insert_changed(new)?;
        mirrors
            .node_ports
            .insert_removing_obsolete_if_full(&before.node_ports, &image.node_ports)?;
        // A range whose first port changes has another key, which must exist before it is referred to.
        applied.frontends += mirrors
            .frontends
            .insert_removing_obsolete_if_full(&before.frontends, &image.frontends)?;
        // Internal clients are refused at a frontend that only their own map has.
        let (internal_before, internal) = (&before.socket_lb_frontends, &image.socket_lb_frontends);
        applied.frontends += (mirrors.socket_frontends)
            .insert_removing_obsolete_if_full(internal_before, internal)?;
        applied.frontends +=
            (mirrors.port_ranges).apply_diff(&before.port_ranges, &image.port_ranges)?;
        applied.frontends +=
            (mirrors.socket_frontends).remove_keys(removed_keys(internal_before, internal))?;
        applied.frontends +=
            (mirrors.frontends).remove_keys(removed_keys(&before.frontends, &image.frontends))?;
        mirrors
            .node_ports
            .remove_keys(removed_keys(&before.node_ports, &image.node_ports))?;
        applied.addresses += mirrors.addresses.insert_changed(changed)?;
        let removed = removed_keys(&before.addresses, &image.addresses);
        applied.addresses += mirrors.addresses.remove_keys(removed)?;
        Ok(())
    }

    fn remove_services(&mut self, change: &MapContentsChange<'_>) -> usize {
        let removed = removed_keys(
            &change.before.lookup_table_by_service,
            &change.desired.lookup_table_by_service,
        );
        for &index in &removed {
            let empty = SlotTable::default();
            self.release_old_lookup_table(index);
            self.maps.services.set(index as usize, empty.0);
            if let Some(old) = self.cached_map_state.lookup_table_by_index.remove(&index) {
                self.free_slots_after_reuse_delay(old);
            }
            self.cached_map_state
                .service_indices_freed_at
                .insert(index, self.maps.clock.read_timer());
        }
        removed.len()
    }

    fn remove_backends(&mut self, change: &MapContentsChange<'_>) -> Result<usize> {
        let mut count = 0;
        for index in removed_keys(&change.before.backends, &change.desired.backends) {
            let live = self
                .cached_map_state
                .backends
                .get(index)
                .filter(|backend| backend.liveness != 0);
            let Some(dead) = live.map(Backend::marked_as_removed) else {
                continue;
            };
            self.set_backend(dead)?;
            self.cached_map_state
                .backend_indices_freed_at
                .insert(index, self.maps.clock.read_timer());
            count += 1;
        }
        Ok(count)
    }
}

impl Datapath {
    /// Updates the maps to match `image`. Applying the same image again writes nothing. Changes
    /// that must wait for a timer are made later by [`crate::ServiceMaps::apply_expired_drain_timers`].
    ///
    /// New entries are written before anything refers to them, in the order devices, backends,
    /// slots, services, frontends, addresses. Old entries are removed in the reverse order, once
    /// nothing refers to them.
    ///
    /// If the maps are too small for `image`, they grow first. That reloads the BPF programs, and so
    /// takes as long as starting the agent.
    pub fn apply(&mut self, image: &MapImage) -> Result<MapWriteCounts> {
        self.ensure_map_capacity_for_image(image)?;
        let mut applied = MapWriteCounts::default();
        let before = self
            .services
            .cached_map_state
            .last_applied_map_contents
            .take();
        let was_last_write_complete = before.is_some();
        let change = &MapContentsChange {
            before: before.unwrap_or_else(|| self.services.current_map_contents_without_slots()),
            desired: image,
        };
        let before = &change.before;
        self.services.add_to_address_filter(change);
        self.services.cache_snat_addresses(change);
        let devices = changed_entries(&before.devices, &image.devices);
        applied.devices += self
            .services
            .mirrored_maps
            .devices
            .insert_changed(devices)?;
        self.services.rebuild_device_cache();
        let peers = changed_entries(
            &before.local_address_by_tunnel_peer,
            &image.local_address_by_tunnel_peer,
        );
        applied.addresses += self.services.mirrored_maps.peers.insert_changed(peers)?;
        let predecessors = find_previous_services_of_ports(change);
        applied.backends += self
            .services
            .add_backends(change, !predecessors.is_empty())?;
        if applied.backends > 0 {
            // Invalidate before any slot points to the new backends.
            self.services.invalidate_next_hops();
        }
        // Enable reverse NAT for a local backend before it gets a flow.
        let local_backends = changed_entries(&before.local_backends, &image.local_backends);
        applied.backends += self
            .services
            .mirrored_maps
            .local_backends
            .insert_changed(local_backends)?;
        applied.source_ranges += self.services.add_source_ranges(change).or_else(|_| {
            // The map may be too full for both old and new ranges. Removing ranges early only
            // denies clients that are about to be denied anyway.
            self.services.remove_source_ranges(change)?;
            self.services.add_source_ranges(change)
        })?;
        applied.services += self.services.set_affinity_timeouts(change)?;
        let links = &mut self.services.mirrored_maps.affinity_links;
        applied.services += links.apply_diff(
            &before.next_backend_sharing_affinity,
            &image.next_backend_sharing_affinity,
        )?;
        applied.slots += self
            .services
            .write_changed_lookup_table_slots(change, &predecessors);
        self.services
            .copy_affinities_to_new_services(image, &predecessors)?;
        applied.services += self.services.switch_service_lookup_tables(change)?;
        self.update_frontends(change, &mut applied)?;
        // The predecessors have bound further clients meanwhile.
        self.services
            .copy_affinities_to_new_services(image, &predecessors)?;
        match was_last_write_complete {
            true => self
                .services
                .sync_cluster_ips(change.list_addresses_of_changed_frontends())?,
            false => self.services.sync_all_cluster_ips()?,
        }
        applied.source_ranges += self.services.remove_source_ranges(change)?;
        applied.services += self.services.remove_services(change);
        self.services.remove_stale_affinities(change, &applied)?;
        // A client whose affinity still named such a backend would be balanced anew.
        applied.backends += self.services.stop_new_flows_to_replaced_backends(change)?;
        applied.backends += self.services.remove_backends(change)?;
        self.services.schedule_rev_nat_removal(change);
        let removed = removed_keys(&before.devices, &image.devices);
        applied.devices += self.services.mirrored_maps.devices.remove_keys(removed)?;
        let removed = removed_keys(
            &before.local_address_by_tunnel_peer,
            &image.local_address_by_tunnel_peer,
        );
        applied.addresses += self.services.mirrored_maps.peers.remove_keys(removed)?;
        self.services.rebuild_device_cache();
        self.services.record_applied_map_contents(image);
        Ok(applied)
    }

    fn update_frontends(
        &mut self,
        change: &MapContentsChange<'_>,
        applied: &mut MapWriteCounts,
    ) -> Result<()> {
        let MapContentsChange {
            before,
            desired: image,
        } = change;
        let ends_announce_mode = removed_keys(&before.node_ports, &image.node_ports)
            .iter()
            .any(|frontend| image.frontends.contains_key(frontend));
        if ends_announce_mode {
            // The fast path must look for the proxy's connections, which TC egress has tracked.
            self.services
                .maps
                .adoptions
                .set(0, self.services.maps.adoptions.get(0) + 1);
        }
        if before.frontends == image.frontends && before.port_ranges == image.port_ranges {
            return self.services.write_frontends_and_addresses(change, applied);
        }
        let is_new = |(frontend, _): &(_, _)| !before.frontends.contains_key(frontend);
        let adds_frontends = changed_entries(&before.frontends, &image.frontends)
            .iter()
            .any(is_new)
            || !changed_entries(&before.port_ranges, &image.port_ranges).is_empty();
        let takes_over_from_netfilter = (adds_frontends || ends_announce_mode)
            && self.import_existing_host_connections(image)?;
        self.services.rebuild_frontend_cache(Some(change.desired));
        let stored = self.services.write_frontends_and_addresses(change, applied);
        // Rebuild the cache even after a failure, so that it matches the frontends that were
        // written.
        self.services.rebuild_frontend_cache(None);
        // The programs may have cached that packets to a new frontend belong to the host.
        self.services.invalidate_next_hops();
        if takes_over_from_netfilter {
            // Netfilter may have accepted more connections before the frontends were written.
            self.import_existing_host_connections(image)?;
        }
        stored
    }
}

const _: () = assert!(config::MAX_BACKENDS <= 1 << BackendId::INDEX_BITS);
