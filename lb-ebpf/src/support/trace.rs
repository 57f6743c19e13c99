//! Records the decisions of a dry run. Each function does nothing for a real packet. The trace is the dry
//! run's result, so writing it takes no permit.

use lb_common::{BackendId, DryRunTrace, Tuple, Verdict};

use crate::{maps::AGENT_BLOCK, packet::headers::Headers, support::scratch::BackendSelection};

#[inline(always)]
fn update_dry_run_trace(headers: &Headers, update: impl Fn(&mut DryRunTrace)) {
    if headers.is_dry_run()
        && let Some(block) = AGENT_BLOCK.get_ptr(0)
    {
        // SAFETY: the pointer is to a map value, and any bit pattern is valid.
        let block = unsafe { &mut *block.cast_mut() };
        update(&mut block.trace);
    }
}

/// Records in the dry-run trace the packet's original tuple.
#[inline(always)]
pub fn trace_tuple_before_nat(headers: &Headers) {
    update_dry_run_trace(headers, |trace| trace.tuple_before_nat = headers.tuple);
}

/// Records in the dry-run trace the service whose frontend matched the packet.
#[inline(always)]
pub fn trace_matched_service(headers: &Headers, index: u32) {
    update_dry_run_trace(headers, |trace| trace.service_index_plus_one = index + 1);
}

/// Records in the dry-run trace the backend that an existing flow entry named.
#[inline(always)]
pub fn trace_flow_table_hit(headers: &Headers, backend: BackendId) {
    update_dry_run_trace(headers, |trace| {
        trace.backend = backend;
        trace.matched_existing_flow = 1;
    });
}

/// Records in the dry-run trace the selected slot and its backend.
#[inline(always)]
pub fn trace_selected_slot(headers: &Headers, index: u32, backend: BackendId) {
    update_dry_run_trace(headers, |trace| {
        trace.slot_index_plus_one = index + 1;
        trace.backend = backend;
    });
}

/// Records in the dry-run trace the backend that a new flow would use, and its slot unless another
/// backend overrides that.
#[inline(always)]
pub fn trace_selected_backend(headers: &Headers, backend: BackendId, selection: &BackendSelection) {
    update_dry_run_trace(headers, |trace| {
        trace.backend = backend;
        trace.slot_index_plus_one =
            (selection.slot_index + 1) * u32::from(selection.sticky_backend_override.is_none());
    });
}

/// Records in the dry-run trace the interface through which the packet would leave.
#[inline(always)]
pub fn trace_egress_interface(headers: &Headers, ifindex: u32) {
    update_dry_run_trace(headers, |trace| trace.egress_ifindex = ifindex);
}

/// Records in the dry-run trace the packet's tuple after translation.
#[inline(always)]
pub fn trace_tuple_after_nat(headers: &Headers, tuple: &Tuple) {
    update_dry_run_trace(headers, |trace| trace.tuple_after_nat = *tuple);
}

/// Records in the dry-run trace the outer tuple of the GUE encapsulation.
#[inline(always)]
pub fn trace_gue_outer_tuple(headers: &Headers, outer: &Tuple) {
    update_dry_run_trace(headers, |trace| trace.outer_gue_tuple = *outer);
}

/// Records the packet's verdict in the dry-run trace.
#[inline(always)]
pub fn trace_verdict(headers: &Headers, verdict: Verdict) {
    update_dry_run_trace(headers, |trace| trace.verdict = verdict as u32);
}
