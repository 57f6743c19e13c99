//! Samples clients' connection attempts and counts their retransmissions, from which the agent learns
//! that clients get no answer. [`lb_common::attempt`] describes the method. Only the slow path writes
//! samples; the fast path checks which packets must take the slow path for that.

use lb_common::{
    Backend, BackendId, Flow, FlowState, Port, Tuple,
    attempt::{self, ConnectionAttemptSample, SampleRowSummary, TIME_UNIT_BITS},
};

use crate::{
    maps::agent_block_field,
    packet::{frame::Context, headers::Headers, protocol, simple::FastPathPacket},
    permit::WritePermit,
    support::{
        block, clock,
        scratch::{PacketStatsAttribution, StatsDirection},
    },
};

/// Returns whether a packet that is forwarded without a flow entry must take the slow path, which
/// samples connection attempts to detect unanswered clients. That is so for a SYN that would start a
/// new sample, and for a segment that may be the SYN or first data of a sampled connection.
///
/// Segments after the SYN are checked only if the backend's machine does not run Naru. Otherwise Naru
/// samples them on that machine.
#[inline(always)]
pub fn needs_slow_path_for_attempt_sampling(
    ctx: Context<'_>,
    packet: &FastPathPacket,
    backend: &Backend,
) -> bool {
    let (is_syn, client_port) = (packet.is_initial_syn(), packet.tuple.src_port);
    if !(is_syn || backend.is_external_server_without_snat() && packet.is_tcp()) {
        return false;
    }
    let sequence_number = read_sequence_number(ctx, packet.l4_offset).wrapping_add(is_syn.into());
    let now = read_clock_for_attempt_samples();
    match find_sample_of_segment(backend.id, &packet.tuple, sequence_number) {
        Some(sample) => is_syn || !read_sample(sample).has_expired(now),
        None => is_syn && find_replaceable_sample(backend.id, client_port, now).is_some(),
    }
}

/// Returns whether a TCP segment starts at the first data of a sampled connection, so that it may be a
/// retransmission that the slow path must count.
#[inline(always)]
pub fn may_be_sampled_data_retransmission(
    ctx: Context<'_>,
    packet: &FastPathPacket,
    backend: BackendId,
) -> bool {
    let sequence_number = read_sequence_number(ctx, packet.l4_offset);
    find_sample_of_segment(backend, &packet.tuple, sequence_number).is_some()
}

/// Records a client's first packet as a sampled connection attempt if a sample is due, or counts the
/// packet as a retransmission if its connection is already sampled. `stats` names its service and
/// backend.
#[inline(always)]
pub fn sample_connection_attempt(
    permit: WritePermit,
    ctx: Context<'_>,
    headers: &Headers,
    stats: &PacketStatsAttribution,
    starts_flow: bool,
) {
    let client_port = headers.tuple.src_port;
    if stats.direction != StatsDirection::Request as u32 {
        return;
    }
    let is_syn = headers.is_initial_syn();
    let sequence_number =
        read_sequence_number(ctx, headers.l4_offset()).wrapping_add(is_syn.into());
    if is_syn || starts_flow && !headers.is_tcp() {
        let now = read_clock_for_attempt_samples();
        let tag = attempt::hash_segment_to_tag(&headers.tuple, sequence_number);
        if let Some(sample) = reserve_sample(permit, stats.backend, client_port, tag, now) {
            *sample = ConnectionAttemptSample {
                tuple: headers.tuple.copy_by_words(),
                service_index: stats.service_index,
                backend: stats.backend,
                first_data_sequence_number: sequence_number,
                started_at: now,
                last_sent_at: now,
                syn_retransmissions: 0,
                delayed_or_resent_first_data_count: 0,
                state: FlowState::NEW,
                is_from_socket_lb: 0,
            };
            return;
        }
    }
    if headers.is_tcp()
        && let Some(sample) = find_sample_of_segment(stats.backend, &headers.tuple, sequence_number)
    {
        let sample = unlock_sample(permit, sample);
        if !is_syn {
            sample.state = FlowState::CONFIRMED;
        }
        if is_syn || headers.has_tcp_data() {
            sample.count_retransmission_if_late(is_syn, read_clock_for_attempt_samples());
        }
    }
}

/// Keeps the failure of a flow that leaves its backend in its sample, if it has one.
#[inline(always)]
pub fn record_retry_in_sample(permit: WritePermit, tuple: &Tuple, flow: &Flow) {
    if let Some(sample) = access_sample(permit, flow.backend, tuple.src_port)
        && sample.tuple.eq_branchless(tuple)
    {
        sample.record_retry(flow.state, read_clock_for_attempt_samples());
    }
}

/// Notes in the sample of a UDP flow, if it has one, that `backend` has answered "port unreachable".
#[inline(always)]
pub fn record_refusal_in_sample(permit: WritePermit, tuple: &Tuple, backend: BackendId) {
    if let Some(sample) = access_sample(permit, backend, tuple.src_port)
        && sample.tuple.eq_branchless(tuple)
    {
        sample.state.0 |= FlowState::BACKEND_RST.0;
    }
}

/// Returns the monotonic time in units of 2²⁰ ns (about a millisecond), as the sampled connection
/// attempts store it.
#[inline(always)]
pub fn read_clock_for_attempt_samples() -> u32 {
    (clock::read_coarse_ns() >> TIME_UNIT_BITS) as u32
}

/// Returns the sample that a new connection attempt may overwrite, if there is one, and notes the attempt
/// with its `tag` in the backend's summary.
#[inline(always)]
pub fn reserve_sample(
    permit: WritePermit,
    backend: BackendId,
    client_port: Port,
    tag: u8,
    now: u32,
) -> Option<&'static mut ConnectionAttemptSample> {
    let sample = find_replaceable_sample(backend, client_port, now)?;
    // SAFETY: the pointer is to a map value. CPUs that race take a sample each.
    let summary = unsafe { &mut *permit.unlock(locate_row_summary(backend)?) };
    summary.last_sampled_at = now;
    *summary
        .tags
        .get_mut(attempt::sample_index_for_client_port(client_port))? = tag;
    Some(unlock_sample(permit, sample))
}

/// Returns the sample to which this backend and client port map, if the backend is due for another
/// sample and this one has expired.
#[inline(always)]
fn find_replaceable_sample(
    backend: BackendId,
    client_port: Port,
    now: u32,
) -> Option<*const ConnectionAttemptSample> {
    find_row_summary(backend)?
        .is_sample_due(now)
        .then_some(())?;
    locate_sample(backend, client_port).filter(|sample| read_sample(*sample).has_expired(now))
}

/// Returns the sample of the connection whose first data starts at `sequence_number`, if it has one.
#[inline(always)]
fn find_sample_of_segment(
    backend: BackendId,
    tuple: &Tuple,
    sequence_number: u32,
) -> Option<*const ConnectionAttemptSample> {
    let index = attempt::sample_index_for_client_port(tuple.src_port);
    if *find_row_summary(backend)?.tags.get(index)?
        != attempt::hash_segment_to_tag(tuple, sequence_number)
    {
        return None;
    }
    locate_sample(backend, tuple.src_port)
        .filter(|sample| read_sample(*sample).matches_segment(tuple, sequence_number))
}

#[inline(always)]
fn find_row_summary(backend: BackendId) -> Option<&'static SampleRowSummary> {
    // SAFETY: the pointer is to a map value, and any bit pattern is valid.
    Some(unsafe { &*locate_row_summary(backend)? })
}

#[inline(always)]
fn locate_row_summary(backend: BackendId) -> Option<*const SampleRowSummary> {
    block::element_ptr(
        agent_block_field!(sample_summaries),
        attempt::attempts_map_index(backend),
    )
}

/// Returns the sample to which this backend and client port map. It may be that of
/// another connection attempt.
#[inline(always)]
pub fn access_sample(
    permit: WritePermit,
    backend: BackendId,
    client_port: Port,
) -> Option<&'static mut ConnectionAttemptSample> {
    Some(unlock_sample(permit, locate_sample(backend, client_port)?))
}

#[inline(always)]
fn locate_sample(backend: BackendId, client_port: Port) -> Option<*const ConnectionAttemptSample> {
    let row = block::element_ptr(
        agent_block_field!(attempts),
        attempt::attempts_map_index(backend),
    )?;
    // SAFETY: the pointer is to a map value.
    Some(unsafe { &raw const (*row)[attempt::sample_index_for_client_port(client_port)] })
}

#[inline(always)]
fn read_sample(sample: *const ConnectionAttemptSample) -> &'static ConnectionAttemptSample {
    // SAFETY: the pointer is to a map value, and any bit pattern is valid.
    unsafe { &*sample }
}

#[inline(always)]
fn unlock_sample(
    permit: WritePermit,
    sample: *const ConnectionAttemptSample,
) -> &'static mut ConnectionAttemptSample {
    // SAFETY: the pointer is to a map value. CPUs that race for a slot leave a sample that matches no flow,
    // which the agent ignores.
    unsafe { &mut *permit.unlock(sample) }
}

/// Returns the sequence number of the TCP header at `l4_offset`.
#[inline(always)]
pub fn read_sequence_number(ctx: Context<'_>, l4_offset: usize) -> u32 {
    let word = ctx
        .view
        .load(l4_offset + protocol::TCP_SEQUENCE_NUMBER_OFFSET);
    u32::from_be(word.unwrap_or_default())
}
