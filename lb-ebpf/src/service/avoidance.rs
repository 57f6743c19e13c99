//! Searches a slot table for a backend that has not failed. [`lb_common::avoidance`] describes which backends a
//! new flow avoids. The table has only those that a new flow could get, so drains, backups and traffic
//! policies keep their meaning.

use aya_ebpf::helpers::generated::bpf_loop;
use lb_common::{
    BackendId, Protocol, SlotTable, Tuple,
    avoidance::{Arrival, Exclusion, FlowKind, UNDERCOUNT_TICKS},
    hash,
};

use crate::{conntrack::failures, permit::WritePermit, service::slots, support::clock};

/// The result of [`naru_search_slots`] if no slot is usable.
const NOT_FOUND: u32 = u32::MAX;
/// The flag in a search's first slot that makes it run towards lower indices.
const BACKWARDS: u32 = 1 << 31;

/// The turn of a new flow in a round-robin table.
#[derive(Clone, Copy)]
pub struct Turn {
    pub index: u32,
    /// The backends that the flow avoids.
    pub exclusion: Exclusion,
}

/// The slot for the retry of a flow.
#[derive(Clone, Copy)]
pub struct OtherSlot {
    pub index: u32,
    /// Whether the slot's backend keeps refusing, because all others do.
    pub is_refusing: bool,
}

/// Returns whether the new flows of the service with this table may have to skip a backend at tick `now`.
#[inline(always)]
pub fn may_skip_backends(table: SlotTable, protocol: u8, now: u32) -> bool {
    let memory = u32::from(compares_udp_flows(table, protocol)) * UNDERCOUNT_TICKS;
    failures::is_any_refusal_recent(now.saturating_sub(memory)) && table.allows_retries()
}

#[inline(always)]
const fn compares_udp_flows(table: SlotTable, protocol: u8) -> bool {
    table.uses_least_connections() & (protocol == Protocol::Udp as u8)
}

/// Returns the backends that least connections must not compare for the flow with this `turn`, or `None` if the flow
/// takes its turn. A backend that refuses has the fewest open flows, and would get all new ones. With UDP that lasts
/// after it has returned, because a finished exchange still counts for the others.
#[inline(always)]
pub fn find_exclusion_from_least_connections(
    table: SlotTable,
    protocol: u8,
    turn: Turn,
) -> Option<Exclusion> {
    if !table.uses_least_connections() || turn.exclusion.is_none() {
        return None;
    }
    if !compares_udp_flows(table, protocol) {
        return Some(turn.exclusion);
    }
    let undercounted = Exclusion::of_undercounted(turn.exclusion.arrival());
    let backend = slots::read_backend_slot(table, turn.index)?.current_backend();
    (!is_excluded(backend, undercounted)).then_some(undercounted)
}

/// Describes the flow of the client's `tuple`, which has a flow entry, at the present time.
#[inline(always)]
pub fn describe_arrival(tuple: &Tuple) -> Arrival {
    let kind = match tuple.protocol == Protocol::Tcp as u8 {
        true => FlowKind::Retried,
        false => FlowKind::Datagram,
    };
    Arrival::new(kind, &tuple.src, clock::read_coarse_ns())
}

/// Finds the next turn of the round-robin table at `table_index` whose backend `arrival` does not avoid. With
/// a `permit`, it and the skipped turns are used up, so that the other backends share them by weight.
#[inline(always)]
pub fn find_next_usable_turn(
    permit: Option<WritePermit>,
    table_index: u32,
    table: SlotTable,
    arrival: Arrival,
) -> Turn {
    let first = slots::next_round_robin_slot(permit, table_index, table);
    let working = search_slots(
        table,
        first,
        BackendId::NONE,
        Exclusion::of_refusing(arrival),
    );
    let state = failures::update_table_state(permit, table_index, arrival, |state| {
        state.after_search(arrival, working.is_none())
    });
    let exclusion = Exclusion::of_held(arrival, state);
    let distance = search_slots(table, first, BackendId::NONE, exclusion).unwrap_or(0);
    if let Some(permit) = permit {
        slots::skip_round_robin_turns(permit, table_index, distance);
    }
    Turn {
        index: locate_slot(table, first, distance),
        exclusion,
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
) -> Option<OtherSlot> {
    let hash = hash::tuple_hash(tuple, now.into());
    // The search runs in either direction, so that both neighbours of the failed backend share its slots.
    let first = hash::reduce_to_range(hash, table.len()) | ((hash as u32 & 1) * BACKWARDS);
    let working = search_slots(
        table,
        first,
        failed,
        Exclusion::of_refusing(describe_arrival(tuple)),
    );
    let distance = working.or_else(|| search_slots(table, first, failed, Exclusion::NONE))?;
    Some(OtherSlot {
        index: locate_slot(table, first, distance),
        is_refusing: working.is_none(),
    })
}

/// Returns whether `exclusion` covers `backend`.
#[inline(always)]
pub fn is_excluded(backend: BackendId, exclusion: Exclusion) -> bool {
    !exclusion.is_none() && exclusion.covers(failures::read_refusals(backend, exclusion.arrival()))
}

/// Returns the index of the slot at `distance` from `first`, which may have the flag [`BACKWARDS`].
#[inline(always)]
fn locate_slot(table: SlotTable, first: u32, distance: u32) -> u32 {
    let stride = 1 + u64::from(first / BACKWARDS) * u64::from(table.len().saturating_sub(2));
    let position = u64::from(first % BACKWARDS) + stride * u64::from(distance);
    position.checked_rem(table.len().into()).unwrap_or(0) as u32
}

/// Returns the distance from `first` to a slot whose backend is neither `failed` nor excluded.
#[inline(always)]
fn search_slots(
    table: SlotTable,
    first: u32,
    failed: BackendId,
    exclusion: Exclusion,
) -> Option<u32> {
    let distance = naru_search_slots(table.0, first, failed.0, exclusion.0);
    (distance != NOT_FOUND).then_some(distance)
}

/// The arguments and the result of [`check_slot`].
struct Search {
    table: SlotTable,
    exclusion: Exclusion,
    first: u32,
    failed: BackendId,
    found_distance: u32,
}

/// Searches the whole table, because one backend may have all its slots but one. This is a global function, so that
/// the verifier checks the loop once for all callers.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn naru_search_slots(table: u64, first: u32, failed: u32, exclusion: u64) -> u32 {
    let mut search = Search {
        table: SlotTable(table),
        exclusion: Exclusion(exclusion),
        first,
        failed: BackendId(failed),
        found_distance: NOT_FOUND,
    };
    let count = search.table.len();
    // SAFETY: the callback has the signature that the helper expects, and its context outlives the call.
    unsafe { bpf_loop(count, check_slot as _, (&raw mut search).cast(), 0) };
    search.found_distance
}

/// Checks the slot at `distance` for `bpf_loop`, which stops at the result 1.
extern "C" fn check_slot(distance: u32, search: &mut Search) -> u64 {
    let index = locate_slot(search.table, search.first, distance);
    let slot = slots::read_backend_slot(search.table, index);
    let backend = slot.unwrap_or_default().current_backend();
    if backend == search.failed || is_excluded(backend, search.exclusion) {
        return 0;
    }
    search.found_distance = distance;
    1
}
