//! Chooses the flow that gives way in a full table, and holds the SNAT port of one that still waits.
//! [`lb_common::eviction`] describes the order.

use lb_common::{
    Flow, FlowState, PackedTableEntry, Protocol, Setting, Tuple,
    eviction::{
        ANSWER_WAIT_TICKS, EvictionClass, EvictionCost, awaits_answer, is_tcp_flow,
        locate_port_hold,
    },
    flow::has_expired,
    flow_table::{HashedTuple, WAYS},
};

use crate::{
    conntrack::{
        failures,
        table::{self, TableEntrySnapshot},
    },
    maps::{BACKENDS, FLOW_TUPLES, FLOWS, agent_block_field, read_setting},
    packet::view::hide_from_optimiser,
    permit::{WritePermit, global_function_with_permit},
    support::{block, counters},
};

/// Locks the entry of the flow in the buckets of `key` whose eviction costs least, if a new flow of `protocol` may evict
/// it. Returns its previous contents.
///
/// Among flows of equal cost, the choice is arbitrary. Always evicting the newest could hit a real client whose reply is
/// about to arrive.
#[inline(always)]
pub fn lock_flow_to_evict(
    permit: WritePermit,
    key: &HashedTuple,
    protocol: u8,
    now: u32,
) -> Option<TableEntrySnapshot> {
    let start_way = table::start_position_in_bucket(key);
    let cheapest = table::branchless_min(
        find_cheapest_flow(key.first_bucket, start_way, now),
        find_cheapest_flow(key.second_bucket, start_way, now),
    );
    let (cost, index) = (
        EvictionCost((cheapest >> COST_SHIFT) as u32),
        cheapest as u32,
    );
    let may_grow = read_setting(Setting::FlowTableMayGrow) != 0;
    if !cost.is_acceptable(protocol != Protocol::Tcp as u8, may_grow) {
        return None;
    }
    let entry = table::read_entry(&FLOWS, index)?;
    let found = TableEntrySnapshot { index, entry };
    // Another CPU may have changed the entry in the meantime.
    let is_still_cheapest = naru_compute_eviction_cost(entry.0[0], entry.0[1], now) <= cost.0;
    (is_still_cheapest && table::try_lock_entry(permit, &FLOWS, found)).then_some(found)
}

/// The position of the cost in the result of [`find_cheapest_flow`].
const COST_SHIFT: u32 = u32::BITS + WAYS.ilog2();

/// Returns the cost of the cheapest flow in `bucket`, above its distance from `start_way` and its index.
#[inline(always)]
fn find_cheapest_flow(bucket: u32, start_way: u32, now: u32) -> u64 {
    let mut cheapest = u64::MAX >> 1;
    let Some(entries) = FLOWS.get_ptr(bucket) else {
        return cheapest;
    };
    for way in 0..WAYS {
        // SAFETY: the entry is within the bucket. The caller reads its choice again.
        let PackedTableEntry([first, second]) = unsafe { (*entries).0[way as usize] };
        let cost = naru_compute_eviction_cost(first, second, now);
        let distance = way.wrapping_sub(start_way) % WAYS;
        let place = u64::from(distance) << u32::BITS | u64::from(bucket.wrapping_mul(WAYS) + way);
        cheapest = table::branchless_min(cheapest, u64::from(cost) << COST_SHIFT | place);
    }
    cheapest
}

/// Returns the [`EvictionCost`] of the entry with these two words. It is a global function, so that the verifier walks
/// its branches once, and not for each entry of a bucket.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn naru_compute_eviction_cost(first_word: u64, second_word: u64, now: u32) -> u32 {
    let entry = PackedTableEntry([first_word, second_word]);
    if !entry.is_occupied() {
        let is_locked = u32::from(first_word != PackedTableEntry::FREE);
        return is_locked * EvictionCost::of_class(EvictionClass::Active).0;
    }
    let flow = Flow::from_entry(entry);
    let protocol = BACKENDS
        .get(flow.backend.index())
        .map_or(0, |backend| backend.protocol);
    let is_tcp = is_tcp_flow(&flow, protocol, now);
    EvictionCost::of_flow(
        &flow,
        is_tcp,
        failures::is_answering(flow.backend, now),
        now,
    )
    .0
}

/// Counts the eviction of the flow that the locked entry `previous` held, unless that had expired.
#[inline(always)]
pub fn count_eviction_if_live(permit: WritePermit, previous: TableEntrySnapshot, now: u32) {
    let flow = Flow::from_entry(previous.entry);
    if previous.entry.is_occupied()
        && !flow.is_expired(now)
        && let Some(tuples) = FLOW_TUPLES.get(previous.index)
    {
        let is_tcp = tuples.original.protocol == Protocol::Tcp as u8;
        counters::count_flow_eviction(permit, flow.state, is_tcp);
    }
}

/// Holds the SNAT port of `flow` if that may still get an answer. Its tuples must not have been overwritten yet.
#[inline(always)]
pub fn hold_port_if_awaited(permit: WritePermit, flow: TableEntrySnapshot, now: u32) {
    let PackedTableEntry([first_word, second_word]) = flow.entry;
    naru_hold_port(permit, flow.index, first_word, second_word, now);
}

global_function_with_permit!(
    fn naru_hold_port(
        permit: WritePermit,
        index: u32,
        first_word: u64,
        second_word: u64,
        now: u32,
    ) -> u32 {
        let flow = Flow::from_entry(PackedTableEntry([first_word, second_word]));
        // The agent takes the backend out of the entry of a flow that must move.
        let backend_answers = flow.backend.is_none() || failures::is_answering(flow.backend, now);
        if flow.state.contains(FlowState::NAT)
            && awaits_answer(flow.state, flow.idle_ticks(now, false), backend_answers)
            && let Some(tuples) = FLOW_TUPLES.get(index)
            && tuples.translated.protocol == Protocol::Udp as u8
            && let Some(hold) = locate_hold(&tuples.translated.reversed())
        {
            let last_tick = now.wrapping_add(ANSWER_WAIT_TICKS);
            // SAFETY: the pointer is to an aligned integer in a map value.
            unsafe { permit.unlock(hold).write_volatile(last_tick) };
        }
        // The verifier requires a result, which the compiler would omit if it were constant.
        hide_from_optimiser(0) as u32
    }
);

/// Returns whether the port to which a backend sends `reply` is held at tick `now`.
#[inline(always)]
pub fn is_port_held(reply: &Tuple, now: u32) -> bool {
    // SAFETY: the pointer is to an aligned integer in a map value.
    locate_hold(reply).is_some_and(|hold| !has_expired(unsafe { hold.read_volatile() }, now))
}

#[inline(always)]
fn locate_hold(reply: &Tuple) -> Option<*const u32> {
    block::element_ptr(
        agent_block_field!(port_holds),
        locate_port_hold(reply) as u32,
    )
}
