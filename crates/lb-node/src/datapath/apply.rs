//! Applies a `MapImage` to the BPF maps. Only differences are written, in an order that lets every
//! packet see either the old or the new version of a service.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use imbl::{OrdMap, OrdSet};
use lb_common::{
    Backend, BackendId, Claim, Slot, SlotTable, config,
    service::{dsr_table_index, previous_table_index},
};

use super::{
    Datapath, RemovedBackendPolicy, Result, claims, clients,
    diff::{ImageChange, WriteCounts, changed_entries, removed_keys},
    drain_window::{DrainTimers, slot_range},
    load::Maps,
};
use crate::compile::image::{
    BackendTable, LiveMapState, MapImage, SourceRangeKey, dense_insertion_order,
};

/// Quarantine time before a freed backend index, service index or slot range is reused. It is far
/// longer than any run of a BPF program.
const QUARANTINE: Duration = Duration::from_secs(2);

/// The agent's copy of the map contents that [`Maps`] does not mirror itself, and related
/// bookkeeping. It is read from the maps at startup and updated with every write.
#[derive(Default)]
pub(super) struct LiveState {
    pub(super) source_ranges: OrdSet<SourceRangeKey>,
    pub(super) services: OrdMap<u32, SlotTable>,
    pub(super) backends: BackendTable,
    pub(super) claims: BTreeSet<Claim>,
    pub(super) drain_timers: DrainTimers,
    /// The last applied image, against which the next image can be diffed cheaply. `None` if the
    /// last apply was incomplete.
    last_applied: Option<MapImage>,
    /// Whether the address filter may still have bits set for addresses that are no longer in use.
    pub(super) filter_has_stale_bits: bool,
    /// Backends removed since the last call of [`Datapath::take_stale_sockets`].
    pub(super) removed_backends: Vec<Backend>,
    /// Indices of the services that have gone from no backend to at least one since the last call
    /// of `Datapath::take_stale_sockets`.
    pub(super) recovered_services: BTreeSet<u32>,
    quarantined_backends: BTreeMap<u32, Instant>,
    quarantined_services: BTreeMap<u32, Instant>,
    quarantined_slots: Vec<(SlotTable, Instant)>,
}

impl LiveState {
    pub(super) fn read_from_maps(maps: &mut Maps) -> Result<Self> {
        maps.read_mirrored_maps()?;
        let mut live = Self {
            filter_has_stale_bits: true,
            claims: claims::read_claims(maps)?,
            source_ranges: clients::read_source_ranges(maps)?,
            ..Self::default()
        };
        let packet_services = maps.frontends.entries.values().map(|entry| entry.service());
        for service in packet_services.chain(maps.socket_frontends.entries.values().copied()) {
            let table = SlotTable(maps.services.get(service as usize));
            live.services.insert(service, table);
            let index = dsr_table_index(service);
            let table = SlotTable(maps.services.get(index as usize));
            if !table.is_empty() {
                live.services.insert(index, table);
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
            .with_map_context(backends)?
            .into_iter()
            .collect();
        live.drain_timers = DrainTimers::read_from_maps(maps, &live.services);
        Ok(live)
    }

    fn release_expired_quarantines(&mut self) {
        let is_quarantined = |since: &Instant| since.elapsed() < QUARANTINE;
        self.quarantined_backends
            .retain(|_, since| is_quarantined(since));
        self.quarantined_services
            .retain(|_, since| is_quarantined(since));
        self.quarantined_slots
            .retain(|(_, since)| is_quarantined(since));
    }
}

impl Datapath {
    /// Resets the agent's copy of the map contents to empty. For tests that have emptied the maps
    /// themselves.
    pub fn reset_cached_state(&mut self) {
        self.live = LiveState::default();
        self.record_applied_image(&MapImage::default());
        self.maps.stateless_rev_nat.entries.clear();
        self.maps.devices.entries.clear();
        self.maps.previous_owners.entries.clear();
        self.maps.peers.entries.clear();
        self.live.last_applied = None;
    }

    /// Returns the indices and slot ranges that are in use or quarantined. `compile` takes them as
    /// input, so that existing services and backends keep their indices.
    pub fn indices_in_use(&mut self) -> LiveMapState {
        self.live.release_expired_quarantines();
        let live = &self.live;
        let reserved = live.quarantined_slots.iter().map(|(table, _)| table);
        let reserved = reserved.chain(live.drain_timers.previous_tables());
        LiveMapState {
            addresses: self.maps.addresses.entries.clone(),
            frontends: self.maps.frontends.entries.clone(),
            socket_frontends: self.maps.socket_frontends.entries.clone(),
            services: live.services.clone(),
            backends: live.backends.clone(),
            quarantined_backends: live.quarantined_backends.keys().copied().collect(),
            quarantined_services: live.quarantined_services.keys().copied().collect(),
            quarantined_slots: reserved
                .map(|table| (table.offset(), table.len()))
                .collect(),
            stateless_rev_nat: self.maps.stateless_rev_nat.entries.clone(),
            keeps_removed_backend_flows: self.options.removed_backend_policy
                == RemovedBackendPolicy::Leave,
        }
    }

    /// Reconstructs a `MapImage` from the current map contents. Service names are missing, because
    /// the maps do not store them.
    pub fn live_image(&self) -> MapImage {
        let live = &self.live;
        let tables = live.services.values().filter(|table| !table.is_empty());
        let backends = live.backends.by_index().iter();
        MapImage {
            slots_by_offset: tables
                .map(|table| {
                    let slots =
                        slot_range(table).map(|index| self.read_slot(index).without_drain_state());
                    (table.offset(), slots.collect::<Arc<[Slot]>>())
                })
                .collect(),
            backends: backends
                .filter(|(_, backend)| backend.liveness != 0)
                .map(|(&index, &backend)| (index, backend))
                .collect(),
            ..self.baseline_image()
        }
    }

    /// Returns the current map contents, without slot tables, as the baseline against which a
    /// desired image is diffed.
    pub(super) fn baseline_image(&self) -> MapImage {
        MapImage {
            addresses: self.maps.addresses.entries.clone(),
            frontends: self.maps.frontends.entries.clone(),
            node_ports: self.maps.node_ports.entries.clone(),
            socket_frontends: self.maps.socket_frontends.entries.clone(),
            source_ranges: self.live.source_ranges.clone(),
            services: self.live.services.clone(),
            backends: self.live.backends.by_index().clone(),
            stateless_rev_nat: self.maps.stateless_rev_nat.entries.clone(),
            devices: self.maps.devices.entries.clone(),
            peers: self.maps.peers.entries.clone(),
            ..MapImage::default()
        }
    }

    /// Records that `image` has been applied completely. The agent's copies then share their memory
    /// with the image instead of duplicating it.
    fn record_applied_image(&mut self, image: &MapImage) {
        let Self { maps, live, .. } = self;
        maps.addresses.entries.clone_from(&image.addresses);
        maps.frontends.entries.clone_from(&image.frontends);
        maps.node_ports.entries.clone_from(&image.node_ports);
        maps.socket_frontends
            .entries
            .clone_from(&image.socket_frontends);
        live.source_ranges.clone_from(&image.source_ranges);
        live.services.clone_from(&image.services);
        // The map has extra entries for a few seconds after a backend is removed.
        if maps.stateless_rev_nat.entries.len() == image.stateless_rev_nat.len() {
            maps.stateless_rev_nat
                .entries
                .clone_from(&image.stateless_rev_nat);
        }
        live.last_applied = Some(image.clone());
    }

    /// Returns the slot at `index` in the `SLOTS` map.
    pub(super) fn read_slot(&self, index: u32) -> Slot {
        Slot(self.maps.slots.get(index as usize))
    }

    /// Updates the maps to match `image`. Applying the same image again writes nothing. Changes
    /// that must wait for a timer are made later by [`Self::process_timers`].
    ///
    /// New entries are written before anything refers to them, in the order devices, backends,
    /// slots, services, frontends, addresses. Old entries are removed in the reverse order, once
    /// nothing refers to them.
    pub fn apply(&mut self, image: &MapImage) -> Result<WriteCounts> {
        let mut applied = WriteCounts::default();
        let before = self.live.last_applied.take();
        let change = &ImageChange {
            before: before.unwrap_or_else(|| self.baseline_image()),
            image,
        };
        let before = &change.before;
        self.add_to_address_filter(change);
        self.cache_snat_addresses(image);
        let devices = changed_entries(&before.devices, &image.devices);
        applied.devices += self.maps.devices.insert_changed(devices)?;
        self.rebuild_device_cache();
        let peers = changed_entries(&before.peers, &image.peers);
        applied.addresses += self.maps.peers.insert_changed(peers)?;
        applied.backends += self.add_backends(change)?;
        if applied.backends > 0 {
            // Invalidate before any slot points to the new backends.
            self.invalidate_next_hops();
        }
        // Write the stateless reverse NAT entries before any backend relies on them.
        let primaries = changed_entries(&before.stateless_rev_nat, &image.stateless_rev_nat);
        applied.backends += self.maps.stateless_rev_nat.insert_changed(primaries)?;
        applied.sources += self.add_source_ranges(change)?;
        applied.services += self.set_affinity_timeouts(change)?;
        applied.slots += self.write_slots(change);
        applied.services += self.switch_slot_tables(change)?;
        self.update_frontends(change, &mut applied)?;
        // Expose frontends to local sockets only now that their services' slots are written.
        let internal = &mut self.maps.socket_frontends;
        applied.frontends +=
            internal.apply_diff(&before.socket_frontends, &image.socket_frontends)?;
        applied.sources += self.remove_source_ranges(change)?;
        self.sync_source_range_program(false)?;
        applied.services += self.remove_services(change);
        self.remove_stale_affinities(change, &applied)?;
        applied.backends += self.remove_backends(change)?;
        self.schedule_rev_nat_removal(change);
        let removed = removed_keys(&before.devices, &image.devices);
        applied.devices += self.maps.devices.remove_keys(removed)?;
        let removed = removed_keys(&before.peers, &image.peers);
        applied.addresses += self.maps.peers.remove_keys(removed)?;
        self.rebuild_device_cache();
        self.record_applied_image(image);
        Ok(applied)
    }

    fn add_backends(&mut self, change: &ImageChange<'_>) -> Result<usize> {
        self.cancel_unneeded_rev_nat_timers(change.image);
        let backends = changed_entries(&change.before.backends, &change.image.backends);
        let mut count = 0;
        // The order does not matter to the BPF programs, because no slot points to these backends
        // yet.
        for (index, backend) in dense_insertion_order(backends) {
            let live = self.live.backends.get(index).copied();
            let backend = self.defer_stateless_rev_nat(&backend);
            if live == Some(backend) {
                continue;
            }
            if live.is_none_or(|live| live.id != backend.id) {
                self.maps.backend_stats.reset_counters(index)?;
            }
            self.set_backend(backend)?;
            count += 1;
        }
        Ok(count)
    }

    pub(super) fn set_backend(&mut self, backend: Backend) -> Result<()> {
        self.maps.backends.set(backend.id.index(), backend)?;
        self.live.backends.insert(backend);
        Ok(())
    }

    fn switch_slot_tables(&mut self, change: &ImageChange<'_>) -> Result<usize> {
        let mut count = 0;
        for (index, table) in changed_entries(&change.before.services, &change.image.services) {
            let old = self.live.services.get(&index).copied();
            if !table.is_empty() && old.is_none_or(SlotTable::is_empty) {
                self.live.recovered_services.insert(index);
            }
            if old == Some(table) {
                continue;
            }
            if old.is_none() {
                if index < config::MAX_SERVICES as u32 {
                    self.maps.service_stats.reset_counters(index)?;
                    // Clear any tables that a killed agent left behind for the previous service at
                    // this index.
                    for extra_table in [dsr_table_index(index), previous_table_index(index)] {
                        let empty = SlotTable::default();
                        self.maps.services.set(extra_table as usize, empty.0);
                    }
                }
                self.maps.round_robin_counters.set(index, 0)?;
            }
            let is_retained = old.is_some_and(|old| self.retain_previous_table(index, old, table));
            self.maps.services.set(index as usize, table.0);
            self.live.services.insert(index, table);
            if let Some(old) = old.filter(|old| !is_retained && old.offset() != table.offset()) {
                self.quarantine_slots(old);
            }
            count += 1;
        }
        Ok(count)
    }

    pub(super) fn quarantine_slots(&mut self, old: SlotTable) {
        if !old.is_empty() {
            self.live.drain_timers.cancel_slot_timers(old);
            self.live.quarantined_slots.push((old, Instant::now()));
        }
    }

    fn update_frontends(
        &mut self,
        change: &ImageChange<'_>,
        applied: &mut WriteCounts,
    ) -> Result<()> {
        let ImageChange { before, image } = change;
        if before.frontends == image.frontends {
            return self.write_frontends_and_addresses(change, applied);
        }
        let is_new = |(frontend, _): &(_, _)| !before.frontends.contains_key(frontend);
        let adds_frontends = changed_entries(&before.frontends, &image.frontends)
            .iter()
            .any(is_new);
        let takes_over_from_netfilter = adds_frontends && self.adopt_host_flows(image);
        self.rebuild_frontend_cache(Some(change.image));
        let stored = self.write_frontends_and_addresses(change, applied);
        // Rebuild the cache even after a failure, so that it matches the frontends that were
        // written.
        self.rebuild_frontend_cache(None);
        if takes_over_from_netfilter {
            // Netfilter may have accepted more connections before the frontends were written.
            self.adopt_host_flows(image);
        }
        stored
    }

    /// Writes the frontends, node ports and addresses. An address is added before its frontends and
    /// removed after them, so that a packet to a VIP without a matching frontend is dropped instead
    /// of misrouted.
    fn write_frontends_and_addresses(
        &mut self,
        change: &ImageChange<'_>,
        applied: &mut WriteCounts,
    ) -> Result<()> {
        let (ImageChange { before, image }, maps) = (change, &mut self.maps);
        let addresses = changed_entries(&before.addresses, &image.addresses).into_iter();
        let (changed, new) =
            addresses.partition(|entry| maps.addresses.entries.contains_key(&entry.0));
        applied.addresses += maps.addresses.insert_changed(new)?;
        maps.node_ports
            .insert_changed(changed_entries(&before.node_ports, &image.node_ports))?;
        applied.frontends += maps
            .frontends
            .apply_diff(&before.frontends, &image.frontends)?;
        maps.node_ports
            .remove_keys(removed_keys(&before.node_ports, &image.node_ports))?;
        applied.addresses += maps.addresses.insert_changed(changed)?;
        let removed = removed_keys(&before.addresses, &image.addresses);
        applied.addresses += maps.addresses.remove_keys(removed)?;
        Ok(())
    }

    fn remove_services(&mut self, change: &ImageChange<'_>) -> usize {
        let removed = removed_keys(&change.before.services, &change.image.services);
        for &index in &removed {
            let empty = SlotTable::default();
            self.release_previous_table(index);
            self.maps.services.set(index as usize, empty.0);
            if let Some(old) = self.live.services.remove(&index) {
                self.quarantine_slots(old);
            }
            self.live.quarantined_services.insert(index, Instant::now());
        }
        removed.len()
    }

    fn remove_backends(&mut self, change: &ImageChange<'_>) -> Result<usize> {
        let mut count = 0;
        for index in removed_keys(&change.before.backends, &change.image.backends) {
            let live = self
                .live
                .backends
                .get(index)
                .filter(|backend| backend.liveness != 0);
            let Some(dead) = live.map(Backend::to_removed) else {
                continue;
            };
            self.set_backend(dead)?;
            self.live.removed_backends.push(dead);
            self.live.quarantined_backends.insert(index, Instant::now());
            // A backend that reuses this index must wait for a full drain window of its own.
            self.live.drain_timers.pending_rev_nat.remove(&index);
            count += 1;
        }
        Ok(count)
    }
}

const _: () = assert!(config::MAX_BACKENDS <= 1 << BackendId::INDEX_BITS);
