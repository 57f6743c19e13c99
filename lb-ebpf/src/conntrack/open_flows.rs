//! Counts the open flows of the backends that the algorithm `least-connections` selects.
//!
//! The program counts, and not the agent, because requests often last milliseconds. Weights from a
//! periodic scan would send a burst to whichever backend was idle at the last one. The agent only
//! corrects the counts for rare events, such as evictions.

use lb_common::{BackendId, FlowState, OpenFlowCounters};

use crate::{
    maps::{BACKENDS, OPEN_FLOWS},
    permit::WritePermit,
    support::atomic::fetch_add,
};

/// Increments the backend's number of open flows for a new flow entry, unless its `state` is already
/// closing.
#[inline(always)]
pub fn count_inserted_flow(permit: WritePermit, backend: BackendId, state: FlowState) {
    if !state.is_closing() {
        add_to_open_flow_counter(permit, backend, OpenFlowCounters::ONE_OPENED);
    }
}

/// Updates the backend's number of open flows when a flow's state changes. The first FIN or RST
/// decrements it, and a flow that continues after an RST increments it again.
#[inline(always)]
pub fn update_open_flow_count_on_state_change(
    permit: WritePermit,
    backend: BackendId,
    before: FlowState,
    after: FlowState,
) {
    if before.is_closing() != after.is_closing() {
        let amount = match after.is_closing() {
            true => OpenFlowCounters::ONE_CLOSED,
            false => OpenFlowCounters::ONE_OPENED,
        };
        add_to_open_flow_counter(permit, backend, amount);
    }
}

#[inline(always)]
fn add_to_open_flow_counter(permit: WritePermit, id: BackendId, amount: u64) {
    let is_counted = BACKENDS
        .get(id.index())
        .is_some_and(|backend| backend.least_connections_weight != 0 && backend.has_id(id));
    if is_counted && let Some(counter) = OPEN_FLOWS.get_ptr(id.index()) {
        fetch_add(permit, counter, amount);
    }
}

/// Returns a backend's load for least-connections: its open flows divided by its weight, as a
/// fixed-point number. Returns `None` if its flows are not counted.
#[inline(always)]
pub fn read_weighted_open_flows(id: BackendId) -> Option<u64> {
    const FRACTION_BITS: u32 = 24;
    let weight = BACKENDS.get(id.index())?.least_connections_weight;
    let open_flows = OpenFlowCounters(*OPEN_FLOWS.get(id.index())?)
        .count()
        .max(0);
    (u64::from(open_flows.cast_unsigned()) << FRACTION_BITS).checked_div(weight.into())
}
