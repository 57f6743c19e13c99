//! Timers of the drain window: the period after a change during which older stateless flows (those
//! without a flow table entry) keep their backend.
//!
//! - A changed slot keeps its previous backend for one window. After that, its packets still need a
//!   flow lookup until no flow entry points to another backend (see [`Slot`]).
//! - A service whose table is replaced or emptied keeps its previous table for one window.
//! - When a VIP moves here, flows without an entry are attributed to its previous owner for one
//!   window.

use std::{
    cell::LazyCell,
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use imbl::OrdMap;
use lb_common::{
    Addr, BackendId, ForwardingMode, Frontend, Protocol, Slot, SlotTable, config::MAX_SERVICES,
    service::previous_maglev_table_index,
};
use lb_compile::image::MapImage;

use super::predecessors::PreviousServicesOfPorts;
use crate::{
    ServiceMaps,
    error::Result,
    maps::{
        diff::{MapContentsChange, changed_entries, removed_keys},
        shared::MapSet,
    },
};

/// Time for which a removed backend's replies are still reverse-NATed, to cover packets in flight.
const REV_NAT_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// The start times of the timers that delay map changes so that existing flows can drain: those of
/// reassigned slots, replaced lookup tables and reverse NAT entries.
#[derive(Default)]
pub(crate) struct DrainTimers {
    /// The time at which each lookup table slot began to drain its previous backend, by slot index.
    /// Times are in deciseconds, to save memory when there are many slots.
    drain_start_decisecond_by_slot: BTreeMap<u32, u32>,
    /// The previous slot table of each service, by service index, and the time when it was
    /// replaced.
    replaced_lookup_tables: BTreeMap<u32, (SlotTable, Duration)>,
    /// The time at which each local backend was removed, by backend address. The backend's reverse NAT
    /// entry stays for a grace period from then.
    removal_time_by_local_backend: BTreeMap<Frontend, Duration>,
    /// Counter of updates to the backend lookup tables, which lets the flow garbage collector
    /// detect that slots changed while it ran.
    slot_update_counter: Arc<AtomicU64>,
}

/// Lookup table slots for which the flow garbage collector found no flow entries that point to an
/// earlier backend. Their packets no longer need a flow table lookup.
#[derive(Debug, Default)]
pub struct DrainedSlots {
    pub(crate) slots: Vec<(u32, Slot)>,
    pub(crate) slot_update_count_at_scan: u64,
}

impl DrainedSlots {
    /// Returns whether the flow garbage collector found no slot that has finished draining.
    pub fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }
}

fn to_deciseconds(time: Duration) -> u32 {
    u32::try_from(time.as_millis() / 100).unwrap_or(u32::MAX - 1)
}

impl DrainTimers {
    /// Recovers the draining slots and previous tables that a previous agent left in the maps.
    /// Their drain windows restart now.
    pub(crate) fn read_from_maps(maps: &MapSet, services: &OrdMap<u32, SlotTable>) -> Self {
        let now = maps.clock.read_timer();
        let mut timers = Self::default();
        for (&index, table) in services.range(..MAX_SERVICES as u32) {
            let previous_table = SlotTable(
                maps.services
                    .get(previous_maglev_table_index(index) as usize),
            );
            if !previous_table.is_empty() {
                timers
                    .replaced_lookup_tables
                    .insert(index, (previous_table, now));
            }
            if table.is_hash_based() {
                let slot = |&slot: &u32| Slot(maps.slots.get(slot as usize));
                let draining = slot_range(table)
                    .filter(|slot_index| slot(slot_index).is_draining_after_backend_or_vip_move());
                timers
                    .drain_start_decisecond_by_slot
                    .extend(draining.map(|slot| (slot, to_deciseconds(now))));
            }
        }
        timers
    }

    /// Returns the previous slot tables that flows from before a table change may still use.
    pub(super) fn replaced_lookup_tables(&self) -> impl Iterator<Item = &SlotTable> {
        self.replaced_lookup_tables.values().map(|(table, _)| table)
    }

    /// Cancels the drain timers of all slots of a table that is being released.
    pub(super) fn cancel_slot_timers(&mut self, table: SlotTable) {
        let draining: Vec<u32> = self
            .drain_start_decisecond_by_slot
            .range(slot_range(&table))
            .map(|(&slot, _)| slot)
            .collect();
        for slot in draining {
            self.drain_start_decisecond_by_slot.remove(&slot);
        }
    }

    /// Returns a shared handle to the counter of slot updates, for use by other threads.
    pub(crate) fn slot_update_counter(&self) -> Arc<AtomicU64> {
        self.slot_update_counter.clone()
    }
}

impl ServiceMaps {
    /// Writes the slots of all changed tables, keeping the previous backends that existing flows
    /// need, and starts their drain windows. Returns the number of slots written.
    pub(super) fn write_changed_lookup_table_slots(
        &mut self,
        change: &MapContentsChange<'_>,
        predecessors_by_service: &BTreeMap<u32, PreviousServicesOfPorts>,
    ) -> usize {
        let MapContentsChange {
            before,
            desired: image,
        } = change;
        let now = to_deciseconds(self.maps.clock.read_timer());
        let mut written = 0;
        let previous_owners = &self.mirrored_maps.previous_owners.entries;
        let entries = (!previous_owners.is_empty()).then(|| image.frontends.iter());
        let entries = entries.into_iter().flatten();
        let with_previous_owner =
            entries.filter(|(frontend, _)| previous_owners.contains_key(&frontend.addr));
        let with_previous_owner: BTreeSet<u32> = with_previous_owner
            .map(|(_, entry)| entry.service_index())
            .collect();
        let rewritten = changed_entries(
            &before.lookup_slots_by_table_offset,
            &image.lookup_slots_by_table_offset,
        )
        .into_iter();
        let rewritten: BTreeSet<u32> = rewritten.map(|(first, _)| first).collect();
        let switched = changed_entries(
            &before.lookup_table_by_service,
            &image.lookup_table_by_service,
        );
        let switched: BTreeSet<u32> = switched.into_iter().map(|(index, _)| index).collect();
        for (&index, table) in &image.lookup_table_by_service {
            let first = table.first_slot_index();
            if table.is_empty() || !switched.contains(&index) && !rewritten.contains(&first) {
                continue;
            }
            let Some(desired) = image.lookup_slots_by_table_offset.get(&first) else {
                continue;
            };
            let mut origin = self.origin_of_existing_flows(index, *table);
            if let Some(predecessors) = predecessors_by_service.get(&index)
                && allows_stateless_flows(*table)
            {
                origin = match self.find_compatible_previous_lookup_table(predecessors, *table) {
                    Some(old) => ExistingFlowsOrigin::Predecessor(predecessors, old),
                    None => ExistingFlowsOrigin::RoundRobinTable,
                };
            }
            // Round robin sends unknown connections to the previous owner, and so must the hash that follows it.
            if matches!(
                origin,
                ExistingFlowsOrigin::NoStatelessFlows | ExistingFlowsOrigin::RoundRobinTable
            ) && with_previous_owner.contains(&index)
                && allows_stateless_flows(*table)
            {
                origin = ExistingFlowsOrigin::PreviousOwner;
            }
            let is_udp = serves_udp(image, desired);
            // Only a slot that changes its backend needs the set, which takes a pass over the table.
            let members = LazyCell::new(|| list_backends(desired));
            for (slot, &desired) in (table.first_slot_index()..).zip(&**desired) {
                let live = self.read_lookup_table_slot(slot);
                let next = match origin {
                    ExistingFlowsOrigin::SameTable => self
                        .adjust_old_slot_for_nat_to_dsr_switch(live, desired)
                        .transition_to(desired),
                    ExistingFlowsOrigin::NoStatelessFlows => desired,
                    ExistingFlowsOrigin::PreviousOwner => desired.with_vip_takeover_flag(),
                    ExistingFlowsOrigin::RoundRobinTable => desired.with_old_backend_flows_flag(),
                    ExistingFlowsOrigin::Predecessor(predecessors, old) => {
                        let position = slot - table.first_slot_index();
                        let old_slot =
                            self.read_lookup_table_slot(old.first_slot_index() + position);
                        self.build_slot_from_replaced_service(predecessors, old_slot, desired)
                    }
                    ExistingFlowsOrigin::PreviousTable => {
                        let always_tracked = desired.with_track_all_flows_flag(false) != desired;
                        Slot::new(desired.current_backend(), BackendId::NONE)
                            .with_track_all_flows_flag(always_tracked)
                    }
                };
                // A datagram without a flow entry goes to the previous backend while that accepts the
                // new flows of any service, so a UDP slot must not name one that has left the table.
                let previous = next.previous_backend();
                let names_other = !previous.is_none() && previous != desired.current_backend();
                let next = match is_udp && names_other && !members.contains(&previous) {
                    true => forget_previous_backend(next),
                    false => next,
                };
                if self.maps.slots.set(slot as usize, next.0) {
                    written += 1;
                    let draining_slots = &mut self
                        .cached_map_state
                        .drain_timers
                        .drain_start_decisecond_by_slot;
                    if !next.is_draining_after_backend_or_vip_move() {
                        draining_slots.remove(&slot);
                    } else if matches!(origin, ExistingFlowsOrigin::SameTable) {
                        draining_slots.entry(slot).or_insert(now);
                    } else {
                        draining_slots.insert(slot, now);
                    }
                }
            }
        }
        if written > 0 {
            let revision = &self.cached_map_state.drain_timers.slot_update_counter;
            revision.fetch_add(1, Ordering::AcqRel);
        }
        written
    }

    /// Returns the old value from which a lookup table slot's change to `desired` is computed. This is
    /// normally its current value, `live`.
    ///
    /// The exception is a slot whose VIP has just moved to this node and whose backend switches
    /// from `nat` to `dsr` mode. There the `dsr` backend also becomes the previous backend, because
    /// untracked flows started on another node and NAT would break them.
    fn adjust_old_slot_for_nat_to_dsr_switch(&self, live: Slot, desired: Slot) -> Slot {
        if !live.may_have_flows_on_previous_vip_owner() {
            return live;
        }
        let backend = |id: BackendId| self.cached_map_state.backends.get(id.index());
        let both = backend(live.previous_backend()).zip(backend(desired.current_backend()));
        let switches_to_dsr = both.is_some_and(|(old, new)| {
            (old.addr, old.mode(), new.mode())
                == (new.addr, ForwardingMode::Nat, ForwardingMode::Dsr)
        });
        match switches_to_dsr {
            true => desired.with_vip_takeover_flag(),
            false => live,
        }
    }

    /// Flags the lookup table slots of VIPs that have just moved to this node. For the length of the
    /// drain window, their flows without a flow entry are then forwarded to the node that had the VIP
    /// before.
    pub(super) fn start_forwarding_to_previous_vip_owners(&mut self, gained: &BTreeSet<Addr>) {
        let now = to_deciseconds(self.maps.clock.read_timer());
        let slots = self.update_slots_of_vips(gained, Slot::with_vip_takeover_flag);
        let draining_slots = &mut self
            .cached_map_state
            .drain_timers
            .drain_start_decisecond_by_slot;
        draining_slots.extend(slots.into_iter().map(|slot| (slot, now)));
    }

    /// Makes packets to the VIPs in `gained`, which have just moved to this node, consult the flow
    /// table. The node that had such a VIP before may have forwarded flows here by DSR, and their flow
    /// entries may name a different backend than the hash would select.
    pub(super) fn force_flow_lookups_for_gained_vips(&mut self, gained: &BTreeSet<Addr>) {
        self.update_slots_of_vips(gained, |slot| match slot.is_stateless() {
            true => slot.with_old_backend_flows_flag(),
            false => slot,
        });
    }

    /// Sends each UDP flow without a flow entry to the current backend of its slot.
    pub fn forget_previous_udp_backends(&mut self) {
        let is_udp = |frontend: &Frontend| frontend.protocol == Protocol::Udp as u8;
        self.update_slots_of_frontends(is_udp, forget_previous_backend);
    }

    fn update_slots_of_vips(
        &mut self,
        vips: &BTreeSet<Addr>,
        change: impl Fn(Slot) -> Slot,
    ) -> Vec<u32> {
        if vips.is_empty() {
            return Vec::new();
        }
        self.update_slots_of_frontends(|frontend| vips.contains(&frontend.addr), change)
    }

    /// Applies `change` to every slot of the hash-based tables behind the selected frontends. Returns the
    /// indices of those slots.
    fn update_slots_of_frontends(
        &mut self,
        is_selected: impl Fn(&Frontend) -> bool,
        change: impl Fn(Slot) -> Slot,
    ) -> Vec<u32> {
        let entries = self.mirrored_maps.frontends.entries.iter();
        let services = entries.filter(|(frontend, _)| is_selected(frontend));
        let services: BTreeSet<u32> = services.map(|(_, entry)| entry.service_index()).collect();
        let tables = services
            .iter()
            .filter_map(|service| self.cached_map_state.lookup_table_by_index.get(service));
        let tables = tables.filter(|table| allows_stateless_flows(**table));
        let slots = tables.flat_map(slot_range);
        let slots: Vec<u32> = slots.collect();
        for &slot in &slots {
            let live = self.read_lookup_table_slot(slot);
            self.maps.slots.set(slot as usize, change(live).0);
        }
        if !slots.is_empty() {
            // Invalidate any sweep in progress, so that it does not report these slots as drained.
            let revision = &self.cached_map_state.drain_timers.slot_update_counter;
            revision.fetch_add(1, Ordering::AcqRel);
        }
        slots
    }

    /// Determines which lookup table chose the backends of the existing flows of service `index`, which
    /// is about to use `table`. That decides how its slots must be written for those flows to keep their
    /// backends.
    fn origin_of_existing_flows(
        &self,
        index: u32,
        table: SlotTable,
    ) -> ExistingFlowsOrigin<'static> {
        if index >= MAX_SERVICES as u32 || !table.is_hash_based() {
            // DSR flows that go to a backend other than their slot's have flow entries too.
            return ExistingFlowsOrigin::NoStatelessFlows;
        }
        let Some(old) = self.cached_map_state.lookup_table_by_index.get(&index) else {
            return ExistingFlowsOrigin::NoStatelessFlows;
        };
        if has_same_slot_range_and_algorithm(*old, table) {
            return ExistingFlowsOrigin::SameTable;
        }
        if self
            .cached_map_state
            .drain_timers
            .replaced_lookup_tables
            .contains_key(&index)
            || allows_stateless_flows(*old)
        {
            return ExistingFlowsOrigin::PreviousTable;
        }
        ExistingFlowsOrigin::RoundRobinTable
    }

    /// Keeps a service's replaced lookup table for the length of the drain window, if flows without a
    /// flow entry may still depend on it to find their backend. Returns whether the table was retained.
    pub(super) fn keep_old_lookup_table_for_draining(
        &mut self,
        index: u32,
        old: SlotTable,
        new: SlotTable,
    ) -> bool {
        let timers = &mut self.cached_map_state.drain_timers;
        let moved = index < MAX_SERVICES as u32 && !has_same_slot_range_and_algorithm(old, new);
        if !moved
            || !allows_stateless_flows(old)
            || timers.replaced_lookup_tables.contains_key(&index)
        {
            return false;
        }
        timers
            .replaced_lookup_tables
            .insert(index, (old, self.maps.clock.read_timer()));
        let previous_index = previous_maglev_table_index(index) as usize;
        self.maps.services.set(previous_index, old.0);
        true
    }

    /// Removes the lookup table that service `index` used before its last change. The table's slots
    /// become reusable after a short delay.
    pub(super) fn release_old_lookup_table(&mut self, index: u32) {
        if let Some((table, _)) = self
            .cached_map_state
            .drain_timers
            .replaced_lookup_tables
            .remove(&index)
        {
            let empty = SlotTable::default();
            self.maps
                .services
                .set(previous_maglev_table_index(index) as usize, empty.0);
            self.free_slots_after_reuse_delay(table);
        }
    }

    /// Schedules the removal of removed backends' reverse NAT entries. They stay for a grace
    /// period, to cover replies in flight.
    pub(super) fn schedule_rev_nat_removal(
        &mut self,
        MapContentsChange {
            before,
            desired: image,
        }: &MapContentsChange<'_>,
    ) {
        let expiring = &mut self
            .cached_map_state
            .drain_timers
            .removal_time_by_local_backend;
        expiring.retain(|addr, _| !image.local_backends.contains_key(addr));
        for addr in removed_keys(&before.local_backends, &image.local_backends) {
            expiring
                .entry(addr)
                .or_insert_with(|| self.maps.clock.read_timer());
        }
    }

    fn remove_expired_rev_nat(&mut self) -> Result<()> {
        for addr in keys_of_expired_timers(
            &self
                .cached_map_state
                .drain_timers
                .removal_time_by_local_backend,
            REV_NAT_GRACE_PERIOD,
            self.maps.clock.read_timer(),
        ) {
            self.mirrored_maps.local_backends.remove_keys(vec![addr])?;
            self.cached_map_state
                .drain_timers
                .removal_time_by_local_backend
                .remove(&addr);
            self.cached_map_state.address_filter_needs_rebuild = true;
        }
        Ok(())
    }

    /// Makes the map changes that were delayed to let existing flows drain and are now due. Also
    /// clears the bits of removed addresses from the address filter. Call it about once a second.
    pub fn apply_expired_drain_timers(&mut self) -> Result<()> {
        self.remove_expired_rev_nat()?;
        self.rebuild_address_filter_if_stale();
        let (now, window) = (
            self.maps.clock.read_timer(),
            self.options.connection_drain_period,
        );
        let timers = &mut self.cached_map_state.drain_timers;
        // Add one decisecond, because start times are rounded down.
        let cutoff = to_deciseconds(now).checked_sub(to_deciseconds(window) + 1);
        let slots = &self.maps.slots;
        timers
            .drain_start_decisecond_by_slot
            .retain(|&slot, since| {
                let has_ended = cutoff.is_some_and(|until| *since <= until);
                if has_ended {
                    slots.set(
                        slot as usize,
                        Slot(slots.get(slot as usize)).after_drain_timeout().0,
                    );
                }
                !has_ended
            });
        let expired = timers.replaced_lookup_tables.iter();
        let expired = expired.filter(|(_, (_, since))| now.saturating_sub(*since) >= window);
        let expired: Vec<u32> = expired.map(|(&index, _)| index).collect();
        for index in expired {
            self.finish_draining_old_lookup_table(index);
            self.release_old_lookup_table(index);
        }
        Ok(())
    }

    /// Stops the slots of service `index` from sending existing flows through the service's replaced
    /// lookup table. Call it when the time for which that table is kept has passed.
    fn finish_draining_old_lookup_table(&mut self, index: u32) {
        let table = self
            .cached_map_state
            .lookup_table_by_index
            .get(&index)
            .copied()
            .unwrap_or_default();
        if !allows_stateless_flows(table) {
            return;
        }
        for slot in slot_range(&table) {
            let live = self.read_lookup_table_slot(slot);
            if live.previous_backend().is_none() && !live.may_have_flows_on_previous_vip_owner() {
                self.maps
                    .slots
                    .set(slot as usize, live.after_drain_timeout().0);
                self.cached_map_state
                    .drain_timers
                    .drain_start_decisecond_by_slot
                    .remove(&slot);
            }
        }
    }

    /// Turns off flow table lookups for the slots that the flow garbage collector found fully
    /// drained, unless any slot has changed since its pass started. Returns the number of slots
    /// updated.
    pub fn disable_flow_lookups_for_drained_slots(&mut self, drained: &DrainedSlots) -> usize {
        let revision = self
            .cached_map_state
            .drain_timers
            .slot_update_counter
            .load(Ordering::Acquire);
        if revision != drained.slot_update_count_at_scan {
            return 0;
        }
        let updated = drained.slots.iter().filter(|(index, slot)| {
            let live = self.read_lookup_table_slot(*index);
            live == *slot
                && self
                    .maps
                    .slots
                    .set(*index as usize, slot.without_old_backend_flows_flag().0)
        });
        updated.count()
    }

    /// Returns the number of Maglev slots whose packets are forwarded by hash alone, without a flow table
    /// lookup, and the total number of Maglev slots.
    pub fn count_stateless_slots(&self) -> (usize, usize) {
        let tables = self
            .cached_map_state
            .lookup_table_by_index
            .range(..MAX_SERVICES as u32);
        let tables = tables.filter(|(_, table)| allows_stateless_flows(**table));
        let slots = tables.flat_map(|(_, table)| slot_range(table));
        slots.fold((0, 0), |(stateless, total), slot| {
            let slot = self.read_lookup_table_slot(slot);
            (stateless + usize::from(slot.is_stateless()), total + 1)
        })
    }
}

/// The lookup table or node that chose the backends of a service's existing flows. It decides how the
/// service's slots are written, so that those flows keep their backends.
enum ExistingFlowsOrigin<'a> {
    /// The service's existing flows started under the same lookup table that is being written.
    SameTable,
    /// The service has no untracked flows to preserve: it had no lookup table, or its kind of table
    /// tracks all flows.
    NoStatelessFlows,
    /// The service's existing flows without a flow entry started on the node that held one of its VIPs
    /// before this node.
    PreviousOwner,
    /// The service's existing flows started under round-robin balancing, so they all have flow
    /// table entries.
    RoundRobinTable,
    /// The flows started under the service's previous Maglev table.
    PreviousTable,
    /// The service's existing flows started under the given Maglev table, which belongs to another
    /// service that served the same ports before.
    Predecessor(&'a PreviousServicesOfPorts, SlotTable),
}

fn serves_udp(image: &MapImage, slots: &[Slot]) -> bool {
    slots
        .first()
        .and_then(|slot| image.backends.get(&slot.current_backend().index()))
        .is_some_and(|backend| backend.protocol == Protocol::Udp as u8)
}

fn list_backends(slots: &[Slot]) -> BTreeSet<BackendId> {
    // `collect` would sort all slots, although they name few backends.
    let mut backends = BTreeSet::new();
    backends.extend(slots.iter().map(|slot| slot.current_backend()));
    backends
}

fn forget_previous_backend(slot: Slot) -> Slot {
    match slot.may_have_flows_on_previous_vip_owner() {
        true => slot.without_drain_state().with_vip_takeover_flag(),
        false => slot.after_drain_timeout(),
    }
}

/// Returns the keys of the timers that started at least `duration` ago.
fn keys_of_expired_timers<K: Copy>(
    timers: &BTreeMap<K, Duration>,
    duration: Duration,
    now: Duration,
) -> Vec<K> {
    let due = timers
        .iter()
        .filter(|(_, since)| now.saturating_sub(**since) >= duration);
    due.map(|(&key, _)| key).collect()
}

/// Returns the range of indices in the `SLOTS` map that `table` occupies.
pub(crate) fn slot_range(table: &SlotTable) -> Range<u32> {
    table.first_slot_index()..table.first_slot_index() + table.len()
}

/// Returns whether `table` is non-empty and hash-based, so that its flows can go without flow
/// entries.
fn allows_stateless_flows(table: SlotTable) -> bool {
    !table.is_empty() && table.is_hash_based()
}

/// Returns whether `new` replaces the non-empty table `old` slot by slot: it has the same offset,
/// length and algorithm.
fn has_same_slot_range_and_algorithm(old: SlotTable, new: SlotTable) -> bool {
    old.first_slot_index() == new.first_slot_index()
        && old.len() == new.len()
        && old.algorithm() == new.algorithm()
        && !old.is_empty()
}
