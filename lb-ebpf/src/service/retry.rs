//! Gives a flow another backend if its own refuses it or does not answer. [`lb_common::retry`] describes
//! the method.

use aya_ebpf::helpers::generated::bpf_get_prandom_u32;
use lb_common::{
    BackendId, Flow, FlowOrigin, FlowState, FlowTuples, Protocol, SlotTable,
    flow::tcp_flag,
    retry::{RetryKey, RetryRecord, RetryStage},
    service::dsr_lookup_table_index,
};

use crate::{
    conntrack::{attempts, entry, flow, table},
    maps::{RETRIES, is_dry_run},
    packet::{
        frame::{Context, Frame},
        headers::{Headers, PayloadKind},
        protocol::{TCP_ACKNOWLEDGEMENT_OFFSET, icmp_port_unreachable_type_and_code},
    },
    service::slots,
    support::{block, counters, plan::SlowPathStep, scratch::Scratch},
};

/// The number of slots that are searched for another backend.
const MAX_SEARCHED_SLOTS: u32 = 256;

/// Returns whether a packet may be the one with which a backend refuses a flow.
#[inline(always)]
pub fn may_be_refusal(headers: &Headers) -> bool {
    headers.payload_kind == PayloadKind::IcmpError
        || headers.tcp_flags == tcp_flag::RST | tcp_flag::ACK
}

/// Prepares the retry of the flow that this packet refuses, before the packet gets reverse NAT. Returns
/// `None` if it refuses none, or if the refusal is final.
#[inline(always)]
pub fn intercept_refusal<F: Frame>(
    frame: &mut F,
    headers: &Headers,
    scratch: &mut Scratch,
) -> Option<()> {
    let is_icmp = headers.payload_kind == PayloadKind::IcmpError;
    if is_icmp {
        let port_unreachable = icmp_port_unreachable_type_and_code(headers.tuple.family());
        if headers.icmp_quoted_tuple.protocol != Protocol::Udp as u8
            || frame.context().view.load::<[u8; 2]>(headers.l4_offset())? != port_unreachable
        {
            return None;
        }
        scratch.reply_tuple = headers.icmp_quoted_tuple.reversed();
    } else {
        scratch.reply_tuple = headers.tuple.copy_by_words();
    }
    let (found, tuples) = entry::find_flow_by_reply(&scratch.with_compiler_barrier().reply_tuple)?;
    let flow = Flow::from_entry(found.entry);
    if is_dry_run() || !is_icmp && !flow.state.precedes_data() {
        return None;
    }
    flow::lookup_backend(flow.backend)?;
    select_other_backend(read_service_index(tuples), flow.backend)?;
    if is_icmp {
        let state = FlowState(flow.state.0 | FlowState::BACKEND_RST.0);
        flow::update_flow_state_and_timeout(found, state, false, flow::flow_clock_now());
        return Some(());
    }
    let offset = headers.l4_offset() + TCP_ACKNOWLEDGEMENT_OFFSET;
    let [acknowledgement, flags_and_window] = frame.context().view.load::<[u32; 2]>(offset)?;
    let initial_sequence_number = u32::from_be(acknowledgement).checked_sub(1)?;
    let key = RetryKey::new(
        &tuples.original,
        initial_sequence_number,
        table::hash_secret(),
    );
    let stage = block::read_element(&RETRIES, key.record_index())?.find_stage(key);
    if matches!(
        stage,
        Some(RetryStage::AfterRefusal | RetryStage::Exhausted)
    ) {
        return None;
    }
    let flags_and_window = clear_rst_flag(u32::from_be(flags_and_window));
    let words = [initial_sequence_number.to_be(), flags_and_window.to_be()];
    frame.write_bytes_at(offset, words).ok()
}

/// Clears RST in the word of a TCP header that has the flags and the window. The window gains what that flag
/// and the decremented acknowledgement lose, so that the checksum holds with any kind of offload.
#[inline(always)]
fn clear_rst_flag(flags_and_window: u32) -> u32 {
    let rst = u32::from(tcp_flag::RST);
    let window = (flags_and_window & 0xffff) + rst + 1;
    ((flags_and_window >> 16) - rst) << 16 | ((window & 0xffff) + (window >> 16))
}

/// Decides what becomes of a flow for which [`flow::is_retry_due`] holds, and returns the next step:
/// `NewLocalFlow` with the backend in [`Scratch::selection`], `SelectSlot` to start anew, or `LookupFlow` to
/// stay with the present backend.
#[inline(always)]
pub fn plan_retry(ctx: Context<'_>, headers: &Headers, scratch: &mut Scratch) -> SlowPathStep {
    let Some((found, tuples)) = entry::find_flow_entry(&headers.tuple) else {
        return SlowPathStep::SelectSlot;
    };
    let flow = Flow::from_entry(found.entry);
    // The backend may have answered on another CPU since the lookup.
    if !flow::is_retry_due(
        headers,
        &flow,
        tuples,
        scratch.classification.arrival_time_ticks,
    ) {
        return SlowPathStep::LookupFlow;
    }
    scratch.selection.needs_flow_entry = 1;
    scratch.selection.slot_table_index = match ctx.is_dsr_from_peer() {
        true => dsr_lookup_table_index(read_service_index(tuples)),
        false => read_service_index(tuples),
    };
    let next = select_next_backend(ctx, headers, &flow, scratch.selection.slot_table_index);
    scratch.selection.sticky_backend_override = next.unwrap_or(BackendId::NONE);
    let scratch = scratch.with_compiler_barrier();
    if !scratch.selection.sticky_backend_override.is_none()
        && entry::try_remove_unchanged_flow(found, tuples)
    {
        // With DSR, the node that has seen the backend's answer reports it.
        if flow.state.contains(FlowState::BACKEND_RST) || !flow.state.is_reset() {
            attempts::record_retry_in_sample(&headers.tuple, &flow);
        }
        counters::count_retry();
        return SlowPathStep::NewLocalFlow;
    }
    if flow.state.is_reset() {
        return SlowPathStep::SelectSlot;
    }
    // With its timeout restarted, the flow is no longer overdue at the next lookup.
    flow::update_flow_state_and_timeout(
        found,
        flow.state,
        true,
        scratch.classification.arrival_time_ticks,
    );
    SlowPathStep::LookupFlow
}

/// Returns the backend that a failed flow tries next, and records the progress of a TCP connection.
#[inline(always)]
fn select_next_backend(
    ctx: Context<'_>,
    headers: &Headers,
    flow: &Flow,
    table_index: u32,
) -> Option<BackendId> {
    // The flow of a backend that is known to have failed starts anew, and keeps its retry.
    flow::lookup_healthy_backend(flow.backend)?;
    if entry::is_insert_paused(headers, flow::flow_clock_now()) {
        return None;
    }
    let other = select_other_backend(table_index, flow.backend);
    if !headers.is_tcp() {
        return other;
    }
    let sequence_number = attempts::read_sequence_number(ctx, headers.l4_offset());
    let key = RetryKey::new(&headers.tuple, sequence_number, table::hash_secret());
    // SAFETY: the pointer is to one word of a map value.
    let record = unsafe { &mut *block::element_ptr(&RETRIES, key.record_index())? };
    let previous = *record;
    let (stage, next) = match (previous.find_stage(key), other, flow.state.is_reset()) {
        (None, Some(_), true) => (RetryStage::AfterRefusal, other),
        (None, Some(_), false) => (RetryStage::AfterSilence, other),
        (None, None, true) => (RetryStage::Exhausted, None),
        (None, None, false) | (Some(RetryStage::Exhausted), ..) => return None,
        (Some(_), ..) => (RetryStage::Exhausted, Some(previous.first_backend())),
    };
    *record = RetryRecord::new(key, stage, flow.backend);
    next.filter(|id| flow::lookup_healthy_backend(*id).is_some())
}

#[inline(always)]
fn read_service_index(tuples: &FlowTuples) -> u32 {
    FlowOrigin::unpack_origin_and_service_index(tuples.service_index).1
}

/// Returns a backend of a slot table other than `failed`, if the table allows retries. The table has only
/// the backends that a new flow could get.
#[inline(always)]
fn select_other_backend(table_index: u32, failed: BackendId) -> Option<BackendId> {
    Some(BackendId(naru_select_other_backend(table_index, failed.0))).filter(|id| *id != failed)
}

/// Returns `failed` if it finds no other backend. The choice is random: if it advanced the round robin of two
/// backends, every client would try the failing one first.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn naru_select_other_backend(table_index: u32, failed: u32) -> u32 {
    let table = slots::lookup_slot_table(table_index);
    if !table.allows_retries() {
        return failed;
    }
    // SAFETY: the helper takes no arguments.
    let mut position = unsafe { bpf_get_prandom_u32() } >> 1;
    // The search runs in either direction, so that both neighbours of the failed backend share its slots.
    let stride = 1 + (position >> 30) * (table.len() - 2);
    for _ in 0..MAX_SEARCHED_SLOTS {
        let backend = naru_read_backend_of_slot(table.0, position);
        if backend != failed {
            return backend;
        }
        position = position.wrapping_add(stride);
    }
    failed
}

/// Returns the backend at `position` modulo the table's length. It is a global function, so that its branches
/// do not multiply in the loop.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn naru_read_backend_of_slot(table: u64, position: u32) -> u32 {
    let table = SlotTable(table);
    let slot = position
        .checked_rem(table.len())
        .and_then(|index| slots::read_backend_slot(table, index));
    slot.unwrap_or_default().current_backend().0
}

/// Excludes a new flow from retries if its SYN has data, as with TCP Fast Open. A backend may act on that
/// data although its SYN-ACK is lost.
#[inline(always)]
pub fn exclude_syn_with_data(headers: &Headers, scratch: &mut Scratch) {
    if headers.is_initial_syn() && headers.has_tcp_data() {
        let (_, service) =
            FlowOrigin::unpack_origin_and_service_index(scratch.new_flow.service_index);
        let may_be_retried = slots::lookup_slot_table(service).allows_retries();
        scratch.new_flow.flow.state.0 |= u8::from(may_be_retried) * FlowState::INFERRED.0;
    }
}
