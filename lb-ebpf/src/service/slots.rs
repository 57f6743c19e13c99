//! Slot table lookups: maps a flow to a slot of its service, and the slot to a backend.

use lb_common::{
    Addr, Backend, Frontend, FrontendValue, Mode, Port, Protocol, Slot, SlotTable, Tuple, hash,
    service::previous_table_index,
};

use crate::{
    conntrack::flow,
    maps::{FRONTENDS, RR_COUNTERS, SEED, SERVICES, SLOTS, is_dry_run},
    packet::headers::Headers,
    support::{atomic, block},
};

/// A slot and its index within the service's slot table.
#[derive(Clone, Copy)]
pub struct IndexedSlot {
    /// The slot's index within the service's slot table.
    pub index: u32,
    /// The slot's contents. It names no backend if the slot does not exist.
    pub slot: Slot,
}

/// Returns the slot table at `index` in `SERVICES`, or an empty table if the index is out of range.
#[inline(always)]
pub fn lookup_slot_table(index: u32) -> SlotTable {
    block::read_element(&SERVICES, index).unwrap_or_default()
}

/// Returns the slot that a client's tuple hashes to. For an empty or round-robin table, returns a
/// slot without a backend.
#[inline(always)]
pub fn hashed_slot(tuple: &Tuple, table: SlotTable) -> IndexedSlot {
    if !table.is_hash_based() || table.is_empty() {
        return IndexedSlot {
            index: 0,
            slot: Slot::default(),
        };
    }
    let index = hash::reduce_to_range(flow_hash(tuple, table), table.len());
    IndexedSlot {
        index,
        slot: read_slot(table, index).unwrap_or_default(),
    }
}

#[inline(always)]
fn flow_hash(tuple: &Tuple, table: SlotTable) -> u64 {
    if !table.has_affinity() {
        return hash::tuple_hash(tuple, SEED.load());
    }
    // With session affinity, hash only the client's address, so that nodes without an affinity
    // entry pick the same backend.
    let no_port = Port::default();
    let key = Tuple::new(tuple.src, no_port, Addr::UNSPECIFIED, no_port, 0);
    hash::tuple_hash(&key, SEED.load())
}

/// Advances the round-robin counter of the table at `table_index` in `SERVICES`, and returns the
/// slot index to use.
#[inline(always)]
pub fn next_round_robin_slot(table_index: u32, table: SlotTable) -> u32 {
    let Some(counter) = RR_COUNTERS.get_ptr_mut(table_index) else {
        return 0;
    };
    let sequence = if is_dry_run() {
        // SAFETY: the pointer is to one word of a map value.
        unsafe { *counter }
    } else {
        atomic::fetch_add(counter, 1)
    };
    sequence.checked_rem(table.len().into()).unwrap_or(0) as u32
}

/// Returns the slot at `index` in a service's slot table, or `None` if the index is out of range.
#[inline(always)]
pub fn read_slot(table: SlotTable, index: u32) -> Option<Slot> {
    if index >= table.len() {
        return None;
    }
    block::read_element(&SLOTS, table.offset() + index)
}

/// Returns the backend on which a flow without an entry started, if that may differ from the slot's
/// current backend. This happens when the slot changed within the drain window, or the service's
/// table was replaced.
///
/// A TCP connection stays on that backend as long as possible. A UDP datagram does not show whether
/// it starts a flow, so it stays only while that backend still accepts new flows.
#[inline(always)]
pub fn find_previous_backend(
    headers: &Headers,
    service: u32,
    slot: Slot,
) -> Option<&'static Backend> {
    if headers.is_initial_syn() {
        return None;
    }
    let mut previous_slot = slot;
    if slot.previous().is_none() {
        previous_slot = hashed_slot(
            &headers.tuple,
            lookup_slot_table(previous_table_index(service)),
        )
        .slot;
    } else if !slot.is_draining() {
        return None;
    }
    if headers.is_tcp() {
        flow::backend_for_established_flow(previous_slot.previous(), headers.tuple.protocol)
    } else {
        flow::lookup_healthy_backend(previous_slot.previous())
            .filter(|backend| backend.accepts_new_flows != 0)
    }
}

/// Returns the backend of a stateless flow, given the tuple of its client's packets. Returns `None`
/// if such a flow would need a flow entry.
#[inline(always)]
pub fn backend_of_stateless_flow(tuple: &Tuple) -> Option<&'static Backend> {
    let frontend = Frontend::new(tuple.dst, tuple.dst_port, tuple.protocol);
    // SAFETY: the value is one word, so it cannot be torn.
    let entry: FrontendValue = *(unsafe { FRONTENDS.get(frontend) }?);
    let slot = hashed_slot(tuple, lookup_slot_table(entry.service())).slot;
    let backend = flow::backend_for_established_flow(slot.previous(), tuple.protocol)?;
    let is_tcp = tuple.protocol == Protocol::Tcp as u8;
    let stateless_rev_nat = is_tcp && flow::uses_stateless_rev_nat(backend, entry, tuple);
    (backend.mode() == Mode::Dsr || stateless_rev_nat).then_some(backend)
}
