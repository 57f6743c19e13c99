//! Searches a slot table for a backend that has not failed. [`lb_common::avoidance`] describes which backends a
//! new flow avoids. The table has only those that a new flow could get, so drains, backups and traffic
//! policies keep their meaning.

use lb_common::{BackendId, SlotTable, Tuple, avoidance::Arrival, hash};

use crate::{conntrack::failures, packet::view::hide_from_optimiser, service::slots};

/// The number of slots that are searched for another backend.
const MAX_SEARCHED_SLOTS: u32 = 256;

/// The result of a search in a slot table.
#[derive(Clone, Copy)]
pub struct FoundSlot {
    pub index: u32,
    /// Whether the slot's backend is avoided, because all that were searched are.
    pub is_avoided: bool,
}

/// Returns whether the new flows of the service with this table may have to skip a backend at tick `now`.
#[inline(always)]
pub fn may_skip_backends(table: SlotTable, now: u32) -> bool {
    failures::is_any_refusal_recent(now) && table.allows_retries()
}

/// Finds the next turn of the round-robin table at `table_index` whose backend `arrival` does not avoid. With
/// `takes_turn`, it and the skipped turns are used up, so that the other backends share them by weight.
#[inline(always)]
pub fn find_next_usable_turn(
    table_index: u32,
    table: SlotTable,
    arrival: Arrival,
    takes_turn: bool,
) -> FoundSlot {
    let first = slots::next_round_robin_slot(table_index, table, takes_turn);
    let distance = search_slots(table, first, 1, BackendId::NONE, arrival);
    slots::skip_round_robin_turns(table_index, distance.unwrap_or(0) * u32::from(takes_turn));
    FoundSlot {
        index: locate_slot(table, first, 1, distance.unwrap_or(0)),
        is_avoided: distance.is_none(),
    }
}

/// Finds a slot with another backend than `failed`, for the flow of the client's `tuple`. A hash selects it: if
/// it advanced the round robin of two backends, every client would try the failing one first.
#[inline(always)]
pub fn find_other_slot(
    table: SlotTable,
    failed: BackendId,
    tuple: &Tuple,
    now: u32,
) -> Option<FoundSlot> {
    let hash = hash::tuple_hash(tuple, now.into());
    let first = hash::reduce_to_range(hash, table.len());
    // The search runs in either direction, so that both neighbours of the failed backend share its slots.
    let stride = 1 + (hash as u32 & 1) * table.len().saturating_sub(2);
    let usable = search_slots(table, first, stride, failed, Arrival::new(&tuple.src, now));
    let distance = usable.or_else(|| search_slots(table, first, stride, failed, Arrival::NONE))?;
    Some(FoundSlot {
        index: locate_slot(table, first, stride, distance),
        is_avoided: usable.is_none(),
    })
}

/// Returns whether `arrival` avoids `backend`.
#[inline(always)]
pub fn is_avoided(backend: BackendId, arrival: Arrival) -> bool {
    arrival != Arrival::NONE && failures::read_refusal(backend).repels(arrival)
}

#[inline(always)]
fn locate_slot(table: SlotTable, first: u32, stride: u32, distance: u32) -> u32 {
    let position = u64::from(first) + u64::from(stride) * u64::from(distance);
    position.checked_rem(table.len().into()).unwrap_or(0) as u32
}

/// Returns the number of strides from `first` to a slot whose backend is neither `failed` nor avoided.
#[inline(always)]
fn search_slots(
    table: SlotTable,
    first: u32,
    stride: u32,
    failed: BackendId,
    arrival: Arrival,
) -> Option<u32> {
    let distance = naru_search_slots(table.0, first, stride, failed.0, arrival.0);
    (distance < MAX_SEARCHED_SLOTS).then_some(distance)
}

/// This is a global function, so that the verifier checks the loop once for all callers.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn naru_search_slots(
    table: u64,
    first: u32,
    stride: u32,
    failed: u32,
    arrival: u64,
) -> u32 {
    let table = SlotTable(table);
    for distance in 0..MAX_SEARCHED_SLOTS {
        // The compiler must not fold this into the loop's bound, which Linux 6.1 then loses.
        if hide_from_optimiser(distance.into()) >= table.len().into() {
            break;
        }
        let index = locate_slot(table, first, stride, distance);
        if naru_is_slot_usable(table.0, index, failed, arrival) != 0 {
            return distance;
        }
    }
    MAX_SEARCHED_SLOTS
}

/// This is a global function, so that its branches do not multiply in the loop.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn naru_is_slot_usable(table: u64, index: u32, failed: u32, arrival: u64) -> u32 {
    let slot = slots::read_backend_slot(SlotTable(table), index);
    let backend = slot.unwrap_or_default().current_backend();
    (backend.0 != failed && !is_avoided(backend, Arrival(arrival))).into()
}
