//! Timers of the drain window, during which stateless flows that started before a change keep their
//! backend.
//!
//! - A changed slot keeps its previous backend for one window. After that, its packets still need a
//!   flow lookup until no flow entry points to another backend (see [`Slot`]).
//! - A service whose table is replaced or emptied keeps its previous table for one window.
//! - When a VIP moves here, flows without an entry are attributed to its previous owner for one
//!   window.
//! - A new local backend gets stateless reverse NAT only after one window, by which time the
//!   connections to its own IP address are tracked.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use imbl::OrdMap;
use lb_common::{
    Addr, Backend, BackendId, Frontend, Mode, Slot, SlotTable, config::MAX_SERVICES,
    service::previous_table_index,
};

use super::{
    Datapath, Result,
    diff::{ImageChange, changed_entries, removed_keys},
    load::Maps,
};
use crate::compile::image::MapImage;

/// Time for which a removed backend's replies are still reverse-NATed, to cover packets in flight.
const REV_NAT_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// The start times of all running drain windows and grace periods.
#[derive(Default)]
pub(super) struct DrainTimers {
    /// The start of each draining slot's window, by slot index. Times are in deciseconds since
    /// `clock` started, to save memory when there are many slots.
    draining_slots: BTreeMap<u32, u32>,
    clock: DecisecondClock,
    /// The previous slot table of each service, by service index, and the time when it was
    /// replaced.
    previous_tables: BTreeMap<u32, (SlotTable, Instant)>,
    /// Local backends that are waiting for stateless reverse NAT, by backend index, and the time
    /// when their reverse NAT entry was written.
    pub(super) pending_rev_nat: BTreeMap<u32, Instant>,
    /// Reverse NAT entries of removed local backends, by backend address, and the time of the
    /// removal.
    expiring_rev_nat: BTreeMap<Frontend, Instant>,
    /// Counter of slot updates, which lets a sweep detect that slots changed while it ran.
    slot_revision: Arc<AtomicU64>,
}

/// Slots for which a sweep found no flow entries that point to an earlier backend. These slots can
/// become stateless again.
#[derive(Debug, Default)]
pub struct DrainedSlots {
    pub(super) slots: Vec<(u32, Slot)>,
    pub(super) slot_revision: u64,
}

impl DrainedSlots {
    /// Returns whether the sweep found no drained slots.
    pub fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }
}

/// A clock that counts deciseconds since the agent started.
struct DecisecondClock(Instant);

impl Default for DecisecondClock {
    fn default() -> Self {
        Self(Instant::now())
    }
}

impl DecisecondClock {
    fn elapsed_deciseconds(&self) -> u32 {
        to_deciseconds(self.0.elapsed())
    }
}

fn to_deciseconds(time: Duration) -> u32 {
    u32::try_from(time.as_millis() / 100).unwrap_or(u32::MAX - 1)
}

impl DrainTimers {
    /// Recovers the draining slots and previous tables that a previous agent left in the maps.
    /// Their drain windows restart now.
    pub(super) fn read_from_maps(maps: &Maps, services: &OrdMap<u32, SlotTable>) -> Self {
        let now = Instant::now();
        let mut timers = Self::default();
        for (&index, table) in services.range(..MAX_SERVICES as u32) {
            let previous_table = SlotTable(maps.services.get(previous_table_index(index) as usize));
            if !previous_table.is_empty() {
                timers.previous_tables.insert(index, (previous_table, now));
            }
            if table.is_hash_based() {
                let slot = |&slot: &u32| Slot(maps.slots.get(slot as usize));
                let draining =
                    slot_range(table).filter(|slot_index| slot(slot_index).is_draining());
                timers.draining_slots.extend(draining.map(|slot| (slot, 0)));
            }
        }
        timers
    }

    /// Returns the previous slot tables that flows from before a table change may still use.
    pub(super) fn previous_tables(&self) -> impl Iterator<Item = &SlotTable> {
        self.previous_tables.values().map(|(table, _)| table)
    }

    /// Cancels the drain timers of all slots of a table that is being released.
    pub(super) fn cancel_slot_timers(&mut self, table: SlotTable) {
        let draining: Vec<u32> = self
            .draining_slots
            .range(slot_range(&table))
            .map(|(&slot, _)| slot)
            .collect();
        for slot in draining {
            self.draining_slots.remove(&slot);
        }
    }

    /// Returns a shared handle to the counter of slot updates, for use by other threads.
    pub(super) fn slot_revision(&self) -> Arc<AtomicU64> {
        self.slot_revision.clone()
    }
}

impl Datapath {
    /// Writes the slots of all changed tables, keeping the previous backends that existing flows
    /// need, and starts their drain windows. Returns the number of slots written.
    pub(super) fn write_slots(&mut self, change: &ImageChange<'_>) -> usize {
        let ImageChange { before, image } = change;
        let now = self.live.drain_timers.clock.elapsed_deciseconds();
        let mut written = 0;
        let previous_owners = &self.maps.previous_owners.entries;
        let entries = (!previous_owners.is_empty()).then(|| image.frontends.iter());
        let entries = entries.into_iter().flatten();
        let with_previous_owner =
            entries.filter(|(frontend, _)| previous_owners.contains_key(&frontend.addr));
        let with_previous_owner: BTreeSet<u32> = with_previous_owner
            .map(|(_, entry)| entry.service())
            .collect();
        let rewritten =
            changed_entries(&before.slots_by_offset, &image.slots_by_offset).into_iter();
        let rewritten: BTreeSet<u32> = rewritten.map(|(first, _)| first).collect();
        for (&index, table) in &image.services {
            let Some(desired) = image.slots_by_offset.get(&table.offset()) else {
                continue;
            };
            let is_unchanged = before.services.get(&index) == Some(table);
            if table.is_empty() || is_unchanged && !rewritten.contains(&table.offset()) {
                continue;
            }
            let mut origin = self.flow_origin(index, *table);
            if matches!(origin, FlowOrigin::NoStatelessFlows)
                && with_previous_owner.contains(&index)
                && allows_stateless_flows(*table)
            {
                origin = FlowOrigin::PreviousOwner;
            }
            for (slot, &desired) in (table.offset()..).zip(&**desired) {
                let live = self.read_slot(slot);
                let next = match origin {
                    FlowOrigin::SameTable => self
                        .adjust_for_nat_to_dsr_switch(live, desired)
                        .transition_to(desired),
                    FlowOrigin::NoStatelessFlows => desired,
                    FlowOrigin::PreviousOwner => desired.with_takeover(),
                    FlowOrigin::RoundRobinTable => desired.with_stale_entries(),
                    FlowOrigin::PreviousTable => {
                        let always_tracked = desired.with_always_tracked(false) != desired;
                        Slot::new(desired.current(), BackendId::NONE)
                            .with_always_tracked(always_tracked)
                    }
                };
                if self.maps.slots.set(slot as usize, next.0) {
                    written += 1;
                    let draining_slots = &mut self.live.drain_timers.draining_slots;
                    if !next.is_draining() {
                        draining_slots.remove(&slot);
                    } else if matches!(origin, FlowOrigin::SameTable) {
                        draining_slots.entry(slot).or_insert(now);
                    } else {
                        draining_slots.insert(slot, now);
                    }
                }
            }
        }
        if written > 0 {
            let revision = &self.live.drain_timers.slot_revision;
            revision.fetch_add(1, Ordering::AcqRel);
        }
        written
    }

    /// Returns the slot value from which to transition to `desired`, normally `live`. If a
    /// taken-over slot's backend switches from `nat` to `dsr` mode, the `dsr` backend also becomes
    /// the previous one: flows without an entry started on another node, and NAT would break them.
    fn adjust_for_nat_to_dsr_switch(&self, live: Slot, desired: Slot) -> Slot {
        let backend = |id: BackendId| self.live.backends.get(id.index());
        let both = backend(live.previous()).zip(backend(desired.current()));
        let switches_to_dsr = both.is_some_and(|(old, new)| {
            (old.addr, old.mode(), new.mode()) == (new.addr, Mode::Nat, Mode::Dsr)
        });
        match switches_to_dsr && live.is_taken_over() {
            true => desired.with_takeover(),
            false => live,
        }
    }

    /// Starts a drain window for VIPs that have moved to this node. During it, flows without an
    /// entry are forwarded to the VIP's previous owner.
    pub(super) fn start_takeover_window(&mut self, gained: &BTreeSet<Addr>) {
        let now = self.live.drain_timers.clock.elapsed_deciseconds();
        let slots = self.update_slots_of_vips(gained, Slot::with_takeover);
        let draining_slots = &mut self.live.drain_timers.draining_slots;
        draining_slots.extend(slots.into_iter().map(|slot| (slot, now)));
    }

    /// Makes packets to these newly gained VIPs consult the flow table. The previous owner may have
    /// forwarded flows here by DSR whose entries point to a backend other than their slot's.
    pub(super) fn require_flow_lookups(&mut self, gained: &BTreeSet<Addr>) {
        self.update_slots_of_vips(gained, |slot| match slot.is_stateless() {
            true => slot.with_stale_entries(),
            false => slot,
        });
    }

    /// Applies `change` to every slot of the hash-based tables behind `vips`. Returns the indices
    /// of those slots.
    fn update_slots_of_vips(
        &mut self,
        vips: &BTreeSet<Addr>,
        change: impl Fn(Slot) -> Slot,
    ) -> Vec<u32> {
        if vips.is_empty() {
            return Vec::new();
        }
        let entries = self.maps.frontends.entries.iter();
        let services = entries.filter(|(frontend, _)| vips.contains(&frontend.addr));
        let services: BTreeSet<u32> = services.map(|(_, entry)| entry.service()).collect();
        let tables = services
            .iter()
            .filter_map(|service| self.live.services.get(service));
        let tables = tables.filter(|table| allows_stateless_flows(**table));
        let slots = tables.flat_map(slot_range);
        let slots: Vec<u32> = slots.collect();
        for &slot in &slots {
            let live = self.read_slot(slot);
            self.maps.slots.set(slot as usize, change(live).0);
        }
        if !slots.is_empty() {
            // Invalidate any sweep in progress, so that it does not report these slots as drained.
            let revision = &self.live.drain_timers.slot_revision;
            revision.fetch_add(1, Ordering::AcqRel);
        }
        slots
    }

    /// Determines where the existing flows of service `index` may have started, given that the
    /// service is about to use `table`.
    fn flow_origin(&self, index: u32, table: SlotTable) -> FlowOrigin {
        if index >= MAX_SERVICES as u32 || !table.is_hash_based() {
            // DSR flows that go to a backend other than their slot's have flow entries too.
            return FlowOrigin::NoStatelessFlows;
        }
        let Some(old) = self.live.services.get(&index) else {
            return FlowOrigin::NoStatelessFlows;
        };
        if is_in_place_update(*old, table) {
            return FlowOrigin::SameTable;
        }
        if self.live.drain_timers.previous_tables.contains_key(&index)
            || allows_stateless_flows(*old)
        {
            return FlowOrigin::PreviousTable;
        }
        FlowOrigin::RoundRobinTable
    }

    /// Retains a service's old table for one drain window if stateless flows may have started under
    /// it. Returns whether the table was retained.
    pub(super) fn retain_previous_table(
        &mut self,
        index: u32,
        old: SlotTable,
        new: SlotTable,
    ) -> bool {
        let timers = &mut self.live.drain_timers;
        let moved = index < MAX_SERVICES as u32 && !is_in_place_update(old, new);
        if !moved || !allows_stateless_flows(old) || timers.previous_tables.contains_key(&index) {
            return false;
        }
        timers.previous_tables.insert(index, (old, Instant::now()));
        let previous_index = previous_table_index(index) as usize;
        self.maps.services.set(previous_index, old.0);
        true
    }

    /// Removes the previous table of service `index` and quarantines its slots.
    pub(super) fn release_previous_table(&mut self, index: u32) {
        if let Some((table, _)) = self.live.drain_timers.previous_tables.remove(&index) {
            let empty = SlotTable::default();
            self.maps
                .services
                .set(previous_table_index(index) as usize, empty.0);
            self.quarantine_slots(table);
        }
    }

    /// Cancels the timers of backends for which `image` no longer requests stateless reverse NAT.
    pub(super) fn cancel_unneeded_rev_nat_timers(&mut self, image: &MapImage) {
        let pending = &mut self.live.drain_timers.pending_rev_nat;
        pending.retain(|index, _| {
            let desired = image.backends.get(index);
            desired.is_none_or(|backend| backend.stateless_rev_nat != 0)
        });
    }

    /// Returns the value to write for the `desired` backend. If stateless reverse NAT is requested
    /// but not yet active, it stays disabled and its timer is started.
    pub(super) fn defer_stateless_rev_nat(&mut self, desired: &Backend) -> Backend {
        let index = desired.id.index();
        let live = self.live.backends.get(index);
        let is_active =
            live.is_some_and(|live| live.id == desired.id && live.stateless_rev_nat != 0);
        if is_active || desired.stateless_rev_nat == 0 {
            return *desired;
        }
        let pending = &mut self.live.drain_timers.pending_rev_nat;
        pending.entry(index).or_insert_with(Instant::now);
        let mut deferred = *desired;
        deferred.stateless_rev_nat = 0;
        deferred
    }

    /// Schedules the removal of removed backends' reverse NAT entries. They stay for a grace
    /// period, to cover replies in flight.
    pub(super) fn schedule_rev_nat_removal(
        &mut self,
        ImageChange { before, image }: &ImageChange<'_>,
    ) {
        let expiring = &mut self.live.drain_timers.expiring_rev_nat;
        expiring.retain(|addr, _| !image.stateless_rev_nat.contains_key(addr));
        for addr in removed_keys(&before.stateless_rev_nat, &image.stateless_rev_nat) {
            expiring.entry(addr).or_insert_with(Instant::now);
        }
    }

    fn remove_expired_rev_nat(&mut self) -> Result<()> {
        for addr in expired_timers(
            &self.live.drain_timers.expiring_rev_nat,
            REV_NAT_GRACE_PERIOD,
        ) {
            self.maps.stateless_rev_nat.remove_keys(vec![addr])?;
            self.live.drain_timers.expiring_rev_nat.remove(&addr);
            self.live.filter_has_stale_bits = true;
        }
        Ok(())
    }

    /// Makes the changes whose drain window or grace period has ended, and prunes the address
    /// filter. Call it about once a second.
    pub fn process_timers(&mut self) -> Result<()> {
        self.remove_expired_rev_nat()?;
        self.prune_address_filter();
        let window = self.options.drain_window;
        let timers = &mut self.live.drain_timers;
        // Add one decisecond, because start times are rounded down.
        let cutoff = timers
            .clock
            .elapsed_deciseconds()
            .checked_sub(to_deciseconds(window) + 1);
        let slots = &self.maps.slots;
        timers.draining_slots.retain(|&slot, since| {
            let has_ended = cutoff.is_some_and(|until| *since <= until);
            if has_ended {
                slots.set(
                    slot as usize,
                    Slot(slots.get(slot as usize)).after_drain_window().0,
                );
            }
            !has_ended
        });
        let expired = timers.previous_tables.iter();
        let expired = expired.filter(|(_, (_, since))| since.elapsed() >= window);
        let expired: Vec<u32> = expired.map(|(&index, _)| index).collect();
        for index in expired {
            self.end_table_drain_window(index);
            self.release_previous_table(index);
        }
        for index in expired_timers(&self.live.drain_timers.pending_rev_nat, window) {
            if let Some(mut backend) = self.live.backends.get(index).copied() {
                backend.stateless_rev_nat = 1;
                self.set_backend(backend)?;
            }
            self.live.drain_timers.pending_rev_nat.remove(&index);
        }
        Ok(())
    }

    /// Ends the drain window of all slots of service `index` that refer to its previous table.
    fn end_table_drain_window(&mut self, index: u32) {
        let table = self.live.services.get(&index).copied().unwrap_or_default();
        if !allows_stateless_flows(table) {
            return;
        }
        for slot in slot_range(&table) {
            let live = self.read_slot(slot);
            if live.previous().is_none() && !live.is_taken_over() {
                self.maps
                    .slots
                    .set(slot as usize, live.after_drain_window().0);
                self.live.drain_timers.draining_slots.remove(&slot);
            }
        }
    }

    /// Makes the slots that a sweep found drained stateless again, unless any slot has changed
    /// since the sweep started. Returns the number of slots updated.
    pub fn mark_slots_stateless(&mut self, drained: &DrainedSlots) -> usize {
        let revision = self.live.drain_timers.slot_revision.load(Ordering::Acquire);
        if revision != drained.slot_revision {
            return 0;
        }
        let updated = drained.slots.iter().filter(|(index, slot)| {
            let live = self.read_slot(*index);
            live == *slot
                && self
                    .maps
                    .slots
                    .set(*index as usize, slot.without_stale_entries().0)
        });
        updated.count()
    }

    /// Returns the number of stateless slots and the total number of slots in all Maglev tables.
    pub fn count_stateless_slots(&self) -> (usize, usize) {
        let tables = self.live.services.range(..MAX_SERVICES as u32);
        let tables = tables.filter(|(_, table)| allows_stateless_flows(**table));
        let slots = tables.flat_map(|(_, table)| slot_range(table));
        slots.fold((0, 0), |(stateless, total), slot| {
            let slot = self.read_slot(slot);
            (stateless + usize::from(slot.is_stateless()), total + 1)
        })
    }
}

/// The origin of a service's existing flows at the time when its slot table is written.
enum FlowOrigin {
    /// The flows started under this same table.
    SameTable,
    /// No stateless flows exist: the service had no table, or this kind of table tracks all flows.
    NoStatelessFlows,
    /// Any existing flows started on the previous owner of one of the service's VIPs.
    PreviousOwner,
    /// The flows started under a round-robin table, so they all have flow entries.
    RoundRobinTable,
    /// The flows started under the service's previous Maglev table.
    PreviousTable,
}

/// Returns the keys of the timers that started at least `duration` ago.
fn expired_timers<K: Copy>(timers: &BTreeMap<K, Instant>, duration: Duration) -> Vec<K> {
    let due = timers
        .iter()
        .filter(|(_, since)| since.elapsed() >= duration);
    due.map(|(&key, _)| key).collect()
}

/// Returns the range of indices in the `SLOTS` map that `table` occupies.
pub(super) fn slot_range(table: &SlotTable) -> Range<u32> {
    table.offset()..table.offset() + table.len()
}

/// Returns whether `table` is non-empty and hash-based, so that its flows can go without flow
/// entries.
fn allows_stateless_flows(table: SlotTable) -> bool {
    !table.is_empty() && table.is_hash_based()
}

/// Returns whether `new` replaces the non-empty table `old` slot by slot: it has the same offset,
/// length and algorithm.
fn is_in_place_update(old: SlotTable, new: SlotTable) -> bool {
    old.offset() == new.offset()
        && old.len() == new.len()
        && old.algorithm() == new.algorithm()
        && !old.is_empty()
}
