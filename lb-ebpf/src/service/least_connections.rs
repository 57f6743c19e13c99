//! The load-balancing algorithm `least-connections`, which picks the backend with the fewest open flows
//! for its weight.

use lb_common::{SlotTable, avoidance::Exclusion};

use crate::{
    conntrack::open_flows,
    packet::view::hide_from_optimiser,
    service::{avoidance, slots},
};

/// The number of consecutive round-robin slots among whose backends the least loaded one is chosen. The
/// limit bounds the time spent on a new flow.
const MAX_COMPARED_SLOTS: u32 = 32;

/// Returns the index of the slot whose backend has the fewest open flows for its weight, among up to 32
/// slots starting at `first`. The earliest slot wins a tie, so idle backends take turns as in weighted
/// round robin. The backends that `exclusion` covers are left out.
#[inline(always)]
pub fn select_least_loaded_slot(table: SlotTable, first: u32, exclusion: Exclusion) -> u32 {
    naru_select_least_loaded_slot(table.0, first, exclusion.0)
}

/// Returns the index of the slot whose backend has the fewest open flows for its weight, for
/// [`select_least_loaded_slot`]. It is a global BPF function, so that the verifier checks the loop once
/// for all callers.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn naru_select_least_loaded_slot(table: u64, first: u32, exclusion: u64) -> u32 {
    let table = SlotTable(table);
    let (mut best, mut best_load) = (first, u64::MAX);
    for distance in 0..u64::from(MAX_COMPARED_SLOTS) {
        // The compiler must not fold this into the loop's bound, which Linux 6.1 then loses.
        if hide_from_optimiser(distance) >= table.len().into() {
            break;
        }
        let Some(index) = first.wrapping_add(distance as u32).checked_rem(table.len()) else {
            break;
        };
        let load = naru_read_load_of_slot(table.0, index, exclusion);
        if load < best_load {
            (best, best_load) = (index, load);
        }
    }
    best
}

/// Returns a measure of the open flows of a slot's backend, divided by its weight. It is a global
/// function, so that its branches do not multiply in the loop.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn naru_read_load_of_slot(table: u64, index: u32, exclusion: u64) -> u64 {
    let slot = slots::read_backend_slot(SlotTable(table), index);
    slot.map(|slot| slot.current_backend())
        .filter(|backend| !avoidance::is_excluded(*backend, Exclusion(exclusion)))
        .and_then(open_flows::read_weighted_open_flows)
        .unwrap_or(u64::MAX)
}
