//! Records the decisions of a dry run for `naru explain`. In the live program, the verifier removes
//! this code.

use lb_common::{BackendId, DryRunTrace, Tuple, Verdict};

use crate::maps::{TRACE, is_dry_run};

#[inline(always)]
fn update_dry_run_trace(update: impl Fn(&mut DryRunTrace)) {
    if !is_dry_run() {
        return;
    }
    if let Some(trace) = TRACE.get_ptr_mut(0) {
        // SAFETY: the agent runs the dry-run program on one packet at a time.
        update(unsafe { &mut *trace });
    }
}

/// Resets the dry-run trace and records the packet's original tuple.
#[inline(always)]
pub fn start_dry_run_trace(tuple: &Tuple) {
    update_dry_run_trace(|trace| {
        *trace = DryRunTrace::default();
        trace.tuple_before_nat = *tuple;
    });
}

/// Records in the dry-run trace the service whose frontend matched the packet.
#[inline(always)]
pub fn trace_matched_service(index: u32) {
    update_dry_run_trace(|trace| trace.service_index_plus_one = index + 1);
}

/// Records in the dry-run trace the backend that an existing flow entry named.
#[inline(always)]
pub fn trace_flow_table_hit(backend: BackendId) {
    update_dry_run_trace(|trace| {
        trace.backend = backend;
        trace.matched_existing_flow = 1;
    });
}

/// Records in the dry-run trace the selected slot and its backend.
#[inline(always)]
pub fn trace_selected_slot(index: u32, backend: BackendId) {
    update_dry_run_trace(|trace| {
        trace.slot_index_plus_one = index + 1;
        trace.backend = backend;
    });
}

/// Records in the dry-run trace the backend that a new flow would use.
#[inline(always)]
pub fn trace_selected_backend(backend: BackendId) {
    update_dry_run_trace(|trace| trace.backend = backend);
}

/// Records in the dry-run trace the interface through which the packet would leave.
#[inline(always)]
pub fn trace_egress_interface(ifindex: u32) {
    update_dry_run_trace(|trace| trace.egress_ifindex = ifindex);
}

/// Records in the dry-run trace the packet's tuple after translation.
#[inline(always)]
pub fn trace_tuple_after_nat(tuple: &Tuple) {
    update_dry_run_trace(|trace| trace.tuple_after_nat = *tuple);
}

/// Records in the dry-run trace the outer tuple of the GUE encapsulation.
#[inline(always)]
pub fn trace_gue_outer_tuple(outer: &Tuple) {
    update_dry_run_trace(|trace| trace.outer_gue_tuple = *outer);
}

/// Records the packet's verdict in the dry-run trace.
#[inline(always)]
pub fn trace_verdict(verdict: Verdict) {
    update_dry_run_trace(|trace| trace.verdict = verdict as u32);
}
