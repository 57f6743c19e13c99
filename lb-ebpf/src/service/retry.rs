//! Gives a flow another backend if its own refuses it or does not answer. [`lb_common::retry`] describes
//! the method.

use lb_common::{
    BackendId, Flow, FlowOrigin, FlowState, FlowTuples, ForwardingMode, Protocol, SlotTable,
    avoidance::Evidence,
    flow::tcp_flag,
    retry::{RetryKey, RetryStage},
    service::dsr_lookup_table_index,
};

use crate::{
    conntrack::{
        attempts, entry, failures, flow, syn_flood,
        table::{self, TableEntrySnapshot},
        time_wait,
    },
    packet::{
        frame::{Context, Frame},
        headers::{Headers, PayloadKind},
        protocol::{TCP_ACKNOWLEDGEMENT_OFFSET, icmp_port_unreachable_type_and_code},
    },
    permit::WritePermit,
    service::{avoidance, least_connections, slots},
    support::{counters, plan::SlowPathStep, scratch::Scratch},
};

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
    permit: WritePermit,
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
    let (flow, now) = (Flow::from_entry(found.entry), flow::flow_clock_now());
    if is_icmp {
        attempts::record_refusal_in_sample(permit, &tuples.original, flow.backend);
    }
    let service = read_service_index(tuples);
    let table = slots::lookup_slot_table(service);
    let is_refusable = is_icmp || flow.state.precedes_data();
    if !is_refusable || flow.is_expired(now) || !table.allows_retries() {
        return None;
    }
    let backend = flow::lookup_backend(flow.backend)?;
    if is_icmp {
        let state = FlowState(flow.state.0 | FlowState::BACKEND_RST.0);
        flow::update_flow_state_and_timeout(permit, found, state, false, now);
    }
    let arrival = avoidance::describe_arrival(&tuples.original);
    failures::announce_refusal(permit, now);
    failures::record_refusal(permit, service, backend, arrival, Evidence::Backend);
    if is_icmp {
        return Some(());
    }
    let other = avoidance::find_other_slot(table, flow.backend, &tuples.original, now)?;
    let state = failures::update_table_state(Some(permit), service, arrival, |state| {
        state.after_search(
            arrival,
            other.is_refusing && failures::read_refusals(flow.backend, arrival).keeps_refusing(),
        )
    });
    // A firewall that changes sequence numbers makes each repeat a new connection, which only this ends.
    // During a quick restart, the retry is worth it: the other backend may be back already.
    if state.is_lasting_outage(arrival) {
        return None;
    }
    let offset = headers.l4_offset() + TCP_ACKNOWLEDGEMENT_OFFSET;
    let [acknowledgement, flags_and_window] = frame.context().view.load::<[u32; 2]>(offset)?;
    let initial_sequence_number = u32::from_be(acknowledgement).checked_sub(1)?;
    let key = RetryKey::new(
        &tuples.original,
        initial_sequence_number,
        table::hash_secret(),
    );
    if !try_retry_after_refusal(permit, key, flow.backend, now) {
        return None;
    }
    let next_key = RetryKey::of_next_connection(&tuples.original, table::hash_secret());
    failures::record_retry(
        permit,
        next_key,
        RetryStage::AfterRefusal,
        flow.backend,
        now,
    );
    attempts::record_retry_in_sample(permit, &tuples.original, &flow);
    let flags_and_window = clear_rst_flag(u32::from_be(flags_and_window));
    let words = [initial_sequence_number.to_be(), flags_and_window.to_be()];
    frame.write_bytes_at(offset, words).ok()
}

/// Records that `backend` has refused the connection `key`. Returns whether the client is to repeat its SYN.
#[inline(always)]
fn try_retry_after_refusal(
    permit: WritePermit,
    key: RetryKey,
    backend: BackendId,
    now: u32,
) -> bool {
    failures::announce_refusal(permit, now);
    let Some(retry) = failures::find_retry(key, now) else {
        failures::record_retry(permit, key, RetryStage::AfterRefusal, backend, now);
        return true;
    };
    if retry.stage == RetryStage::Exhausted {
        return false;
    }
    // The SYN was duplicated, or several connections have the same sequence number.
    if retry.first_backend == backend {
        return retry.is_recent;
    }
    failures::record_retry(permit, key, RetryStage::Exhausted, retry.first_backend, now);
    retry.stage == RetryStage::AfterSilence
}

/// Clears RST in the word of a TCP header that has the flags and the window. The window gains what that flag
/// and the decremented acknowledgement lose, so that the checksum holds with any kind of offload.
#[inline(always)]
fn clear_rst_flag(flags_and_window: u32) -> u32 {
    let rst = u32::from(tcp_flag::RST);
    let window = (flags_and_window & 0xffff) + rst + 1;
    ((flags_and_window >> 16) - rst) << 16 | ((window & 0xffff) + (window >> 16))
}

/// Selects the backend of a new flow while [`avoidance::may_skip_backends`] holds, from the table in
/// [`Scratch::selection`].
#[inline(always)]
pub fn select_after_refusal(ctx: Context<'_>, headers: &Headers, scratch: &mut Scratch) {
    let (now, selection) = (
        scratch.classification.arrival_time_ticks,
        &mut scratch.selection,
    );
    let table = slots::lookup_slot_table(selection.slot_table_index);
    if headers.is_initial_syn()
        && let Some(permit) = headers.write_permit()
        && let Some(backend) =
            select_backend_for_repeated_syn(permit, ctx, headers, selection.slot_table_index, now)
    {
        counters::count_retry(permit);
        selection.sticky_backend_override = backend;
        return;
    }
    let arrival = avoidance::describe_arrival(&headers.tuple);
    let turn = avoidance::find_next_usable_turn(
        headers.write_permit(),
        selection.slot_table_index,
        table,
        arrival,
    );
    selection.slot_index =
        match avoidance::find_exclusion_from_least_connections(table, headers.tuple.protocol, turn)
        {
            Some(exclusion) => {
                least_connections::select_least_loaded_slot(table, turn.index, exclusion)
            }
            None => turn.index,
        };
}

/// Returns the backend for a SYN that starts a new flow, if the client repeats it after a refusal.
#[inline(always)]
fn select_backend_for_repeated_syn(
    permit: WritePermit,
    ctx: Context<'_>,
    headers: &Headers,
    table_index: u32,
    now: u32,
) -> Option<BackendId> {
    let key = compute_retry_key(ctx, headers);
    let next_key = RetryKey::of_next_connection(&headers.tuple, table::hash_secret());
    let of_address = failures::take_retry(permit, next_key, now).filter(|retry| retry.is_recent);
    let table = slots::lookup_slot_table(table_index);
    let Some(retry) = failures::find_retry(key, now).filter(|retry| retry.is_recent) else {
        // The SYN may as well be of a new connection, so it keeps its own retry.
        return select_other_backend(table, of_address?.first_backend, headers, now);
    };
    let first = flow::lookup_healthy_backend(retry.first_backend)?;
    if retry.stage == RetryStage::Exhausted {
        return Some(first.id);
    }
    if retry.stage == RetryStage::AfterRefusal && first.mode() == ForwardingMode::Dsr {
        let arrival = avoidance::describe_arrival(&headers.tuple);
        failures::record_refusal(permit, table_index, first, arrival, Evidence::Client);
    }
    let other = select_other_backend(table, first.id, headers, now);
    let may_be_other_connection = retry.stage == RetryStage::AfterRefusal && ctx.is_dsr_from_peer();
    if other.is_none() && !may_be_other_connection {
        failures::record_retry(permit, key, RetryStage::Exhausted, first.id, now);
    }
    other
}

/// Decides what becomes of a flow for which [`flow::is_retry_due`] or [`flow::is_reaction_to_refusal`] holds, and returns the next step:
/// `NewLocalFlow` with the backend in [`Scratch::selection`], `SelectSlot` to start anew, or `LookupFlow` to
/// stay with the present backend. A SYN that has met TIME_WAIT stays, and starts anew if that was in vain.
#[inline(always)]
pub fn plan_retry(ctx: Context<'_>, headers: &Headers, scratch: &mut Scratch) -> SlowPathStep {
    let Some((found, tuples)) = entry::find_flow_entry(&headers.tuple) else {
        return SlowPathStep::SelectSlot;
    };
    let (flow, now) = (
        Flow::from_entry(found.entry),
        scratch.classification.arrival_time_ticks,
    );
    if flow::is_reaction_to_refusal(headers, &flow, ctx.is_dsr_from_peer())
        && let Some(permit) = headers.write_permit()
    {
        return record_reaction_to_refusal(permit, ctx, headers, found, now);
    }
    // The backend may have answered on another CPU since the lookup.
    let (true, Some(permit)) = (
        flow::is_retry_due(headers, &flow, tuples, now),
        headers.write_permit(),
    ) else {
        return SlowPathStep::LookupFlow;
    };
    if time_wait::is_repeat_after_rejection(headers, &flow) {
        if !flow::update_flow_state_and_timeout(permit, found, FlowState::NAT, true, now) {
            return SlowPathStep::SelectSlot;
        }
        failures::record_kept_port(permit, &flow, now);
        // The client's reset has counted as the end of its handshake.
        if tuples.service_index == read_service_index(tuples) {
            syn_flood::count_half_open_flow(permit, tuples.service_index, now);
        }
        return SlowPathStep::LookupFlow;
    }
    if time_wait::is_unanswered_trial(&flow) {
        if !entry::try_remove_unchanged_flow(permit, found, tuples) {
            return SlowPathStep::LookupFlow;
        }
        failures::record_failed_trial(permit, flow.backend);
        return SlowPathStep::SelectSlot;
    }
    if headers.tcp_flags & tcp_flag::RST != 0 {
        // A reset has the sequence number that it was asked for (RFC 9293 section 3.10.7.3). So only one that
        // answers an intercepted refusal has that of the SYN, and the record of any other finds no SYN.
        try_retry_after_refusal(permit, compute_retry_key(ctx, headers), flow.backend, now);
        let state = FlowState(flow.state.0 | FlowState::CLIENT_RST.0);
        flow::update_flow_state_and_timeout(permit, found, state, true, now);
        return SlowPathStep::LookupFlow;
    }
    scratch.selection.needs_flow_entry = 1;
    scratch.selection.slot_table_index = match ctx.is_dsr_from_peer() {
        true => dsr_lookup_table_index(read_service_index(tuples)),
        false => read_service_index(tuples),
    };
    let table = slots::lookup_slot_table(scratch.selection.slot_table_index);
    let next = select_next_backend(permit, ctx, headers, flow.backend, table, now);
    scratch.selection.sticky_backend_override = next.unwrap_or(BackendId::NONE);
    let scratch = scratch.with_compiler_barrier();
    if !scratch.selection.sticky_backend_override.is_none()
        && entry::try_remove_unchanged_flow(permit, found, tuples)
    {
        attempts::record_retry_in_sample(permit, &headers.tuple, &flow);
        counters::count_retry(permit);
        return SlowPathStep::NewLocalFlow;
    }
    if flow.state.is_reset() {
        return SlowPathStep::SelectSlot;
    }
    // With its timeout restarted, the flow is no longer overdue at the next lookup.
    flow::update_flow_state_and_timeout(permit, found, flow.state, true, now);
    SlowPathStep::LookupFlow
}

/// Records a packet for which [`flow::is_reaction_to_refusal`] holds, and returns the next step.
#[inline(always)]
fn record_reaction_to_refusal(
    permit: WritePermit,
    ctx: Context<'_>,
    headers: &Headers,
    found: TableEntrySnapshot,
    now: u32,
) -> SlowPathStep {
    let key = compute_retry_key(ctx, headers);
    if let Some(retry) = failures::find_retry(key, now)
        && retry.stage == RetryStage::AfterRefusal
        && retry.is_recent
    {
        let stage = RetryStage::AfterReaction;
        failures::record_retry(permit, key, stage, retry.first_backend, now);
    }
    if headers.is_initial_syn() {
        return SlowPathStep::SelectSlot;
    }
    let state = FlowState(Flow::from_entry(found.entry).state.0 | FlowState::CLIENT_RST.0);
    flow::update_flow_state_and_timeout(permit, found, state, true, now);
    SlowPathStep::LookupFlow
}

/// Returns the backend that a refused UDP flow or an unanswered SYN tries after `failed`, and records the
/// progress of a TCP connection.
#[inline(always)]
fn select_next_backend(
    permit: WritePermit,
    ctx: Context<'_>,
    headers: &Headers,
    failed: BackendId,
    table: SlotTable,
    now: u32,
) -> Option<BackendId> {
    // The flow of a backend that is known to have failed starts anew, and keeps its retry.
    flow::lookup_healthy_backend(failed)?;
    if entry::is_insert_paused(headers, now) {
        return None;
    }
    if headers.is_tcp() {
        let key = compute_retry_key(ctx, headers);
        match failures::find_retry(key, now) {
            None => failures::record_retry(permit, key, RetryStage::AfterSilence, failed, now),
            Some(retry) if retry.stage == RetryStage::Exhausted => return None,
            // Several connections have the same sequence number.
            Some(retry) if retry.first_backend == failed => {}
            Some(retry) => {
                failures::record_retry(
                    permit,
                    key,
                    RetryStage::Exhausted,
                    retry.first_backend,
                    now,
                );
                return flow::lookup_healthy_backend(retry.first_backend).map(|first| first.id);
            }
        }
    }
    select_other_backend(table, failed, headers, now)
}

#[inline(always)]
fn compute_retry_key(ctx: Context<'_>, headers: &Headers) -> RetryKey {
    let sequence_number = attempts::read_sequence_number(ctx, headers.l4_offset());
    RetryKey::new(&headers.tuple, sequence_number, table::hash_secret())
}

#[inline(always)]
fn read_service_index(tuples: &FlowTuples) -> u32 {
    FlowOrigin::unpack_origin_and_service_index(tuples.service_index).1
}

/// Returns a backend of `table` other than `failed`, and if possible one that does not keep refusing the client.
#[inline(always)]
fn select_other_backend(
    table: SlotTable,
    failed: BackendId,
    headers: &Headers,
    now: u32,
) -> Option<BackendId> {
    let other = avoidance::find_other_slot(table, failed, &headers.tuple, now)?;
    let backend = slots::read_backend_slot(table, other.index)?.current_backend();
    flow::lookup_healthy_backend(backend).map(|backend| backend.id)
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
