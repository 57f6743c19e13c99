//! Lookups in a service's slot table (its Maglev or round-robin table): maps a flow to a slot, and
//! the slot to a backend.

use lb_common::{
    Addr, Backend, BackendId, ForwardingMode, Frontend, FrontendMapValue, Port, Slot, SlotTable,
    Tuple, hash,
    service::{previous_maglev_table_index, round_robin_counter_index},
};

use crate::{
    conntrack::flow,
    maps::{FRONTENDS, RR_COUNTERS, SEED, SERVICES},
    packet::headers::Headers,
    permit::WritePermit,
    service::port_range,
    support::{atomic, block},
};

/// An entry (slot) of a service's Maglev or round-robin table, together with its index in that
/// table.
#[derive(Clone, Copy)]
pub struct BackendSlotWithIndex {
    /// The slot's index within the service's Maglev or round-robin table.
    pub index: u32,
    /// The table entry that names the backend. It names no backend if the table has no such entry.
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
pub fn maglev_slot_for_tuple(tuple: &Tuple, table: SlotTable) -> BackendSlotWithIndex {
    if !table.is_hash_based() || table.is_empty() {
        return BackendSlotWithIndex {
            index: 0,
            slot: Slot::default(),
        };
    }
    let index = hash::reduce_to_range(flow_hash(tuple, table), table.len());
    BackendSlotWithIndex {
        index,
        slot: read_backend_slot(table, index).unwrap_or_default(),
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

/// Returns the slot whose turn it is in the round-robin table at `table_index` in `SERVICES`, and ends that turn if
/// there is a `permit`.
#[inline(always)]
pub fn next_round_robin_slot(
    permit: Option<WritePermit>,
    table_index: u32,
    table: SlotTable,
) -> u32 {
    let Some(counter) = RR_COUNTERS.get_ptr(round_robin_counter_index(table_index)) else {
        return 0;
    };
    let sequence = atomic::fetch_and_increment_if_permitted(permit, counter);
    sequence.checked_rem(table.len().into()).unwrap_or(0) as u32
}

/// Advances the round-robin counter of the table at `table_index` in `SERVICES` by `count` turns.
#[inline(always)]
pub fn skip_round_robin_turns(permit: WritePermit, table_index: u32, count: u32) {
    if let Some(counter) = RR_COUNTERS.get_ptr(round_robin_counter_index(table_index))
        && count != 0
    {
        atomic::fetch_add(permit, counter, count.into());
    }
}

/// Returns the slot at `index` in a service's slot table, or `None` if the index is out of range.
#[inline(always)]
pub fn read_backend_slot(table: SlotTable, index: u32) -> Option<Slot> {
    if index >= table.len() {
        return None;
    }
    block::read_slot(table.first_slot_index() + index)
}

/// Returns the backend `id` if existing UDP flows of `service` may stay on it: it is healthy, and still
/// belongs to the service. Membership is checked because a backend that has left the service still
/// exists if another service has it. A draining backend is in no table, and keeps its flows.
#[inline(always)]
pub fn find_backend_if_udp_flows_may_stay(service: u32, id: BackendId) -> Option<&'static Backend> {
    flow::lookup_healthy_backend(id).filter(|backend| {
        backend.accepts_new_flows == 0 || naru_may_table_hold_backend(service, id.0) != 0
    })
}

/// Returns 1 if a slot of the service's table names the backend, or the table is too long to search.
/// This is a global function, so that the verifier checks the loop only once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn naru_may_table_hold_backend(service: u32, backend: u32) -> u32 {
    const MAX_SEARCHED_SLOTS: u32 = 64;
    let table = lookup_slot_table(service);
    let may_hold = table.len() > MAX_SEARCHED_SLOTS
        || (0..MAX_SEARCHED_SLOTS)
            .map_while(|index| read_backend_slot(table, index))
            .any(|slot| slot.current_backend() == BackendId(backend));
    may_hold.into()
}

/// Returns the backend on which a flow without an entry started, if that may differ from the slot's
/// current backend. This happens when the slot changed within the drain window, or the service's
/// table was replaced.
///
/// A TCP connection stays on that backend as long as possible. A UDP datagram does not show whether
/// it starts a flow, so it stays only while that backend still accepts new flows.
#[inline(always)]
pub fn find_backend_before_table_change(
    headers: &Headers,
    service: u32,
    slot: Slot,
) -> Option<&'static Backend> {
    if headers.is_initial_syn() {
        return None;
    }
    let mut previous_slot = slot;
    if slot.previous_backend().is_none() {
        previous_slot = maglev_slot_for_tuple(
            &headers.tuple,
            lookup_slot_table(previous_maglev_table_index(service)),
        )
        .slot;
    } else if !slot.is_draining_after_backend_or_vip_move() {
        return None;
    }
    if headers.is_tcp() {
        flow::backend_for_established_flow(previous_slot.previous_backend(), headers.tuple.protocol)
    } else {
        flow::lookup_healthy_backend(previous_slot.previous_backend())
            .filter(|backend| backend.accepts_new_flows != 0)
    }
}

/// Returns the backend that the Maglev hash gives an established flow without a flow entry, from
/// the tuple of its client's packets. Returns `None` if flows to that backend cannot work without
/// an entry.
#[inline(always)]
pub fn backend_of_stateless_flow(tuple: &Tuple) -> Option<&'static Backend> {
    let frontend = &mut Frontend::new(tuple.dst, tuple.dst_port, tuple.protocol);
    // SAFETY: the value is one word, so it cannot be torn.
    let entry: FrontendMapValue = match unsafe { FRONTENDS.get(&*frontend) } {
        Some(entry) => *entry,
        None => port_range::lookup_range(frontend)?,
    };
    let slot = maglev_slot_for_tuple(tuple, lookup_slot_table(entry.service_index())).slot;
    let backend = flow::backend_for_established_flow(slot.previous_backend(), tuple.protocol)?;
    (backend.mode() == ForwardingMode::Dsr).then_some(backend)
}
