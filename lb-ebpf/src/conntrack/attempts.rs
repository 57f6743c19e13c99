//! Samples clients' connection attempts and counts their retransmissions, from which the agent learns
//! that clients get no answer. [`lb_common::attempt`] describes the method. Only the slow path writes
//! samples; the fast path checks which packets must take the slow path for that.

use aya_ebpf::helpers::generated::bpf_ktime_get_coarse_ns;
use lb_common::{
    Backend, BackendId, FlowState, Port,
    attempt::{self, ConnectionAttemptSample, TIME_UNIT_BITS},
    path_probe,
};

use crate::{
    maps::{ATTEMPTS, SAMPLE_TIMES, is_dry_run},
    packet::{frame::Context, headers::Headers, protocol, simple::FastPathPacket},
    support::{
        block,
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
    let is_syn = packet.is_initial_syn();
    (is_syn || backend.is_external_server_without_snat() && packet.is_tcp())
        && find_connection_attempt_sample(backend.id, packet.tuple.src_port).is_some_and(|sample| {
            let now = read_clock_for_attempt_samples();
            if sample.has_expired(now) {
                return is_syn && is_sample_due(backend.id, now);
            }
            sample.first_data_sequence_number
                == read_sequence_number(ctx, packet.l4_offset).wrapping_add(is_syn.into())
        })
}

/// Returns whether a TCP segment has the sequence number of a sampled connection's first data, so that
/// it may be a retransmission that the slow path must count.
#[inline(always)]
pub fn may_be_sampled_data_retransmission(
    ctx: Context<'_>,
    packet: &FastPathPacket,
    backend: BackendId,
) -> bool {
    find_connection_attempt_sample(backend, packet.tuple.src_port).is_some_and(|sample| {
        sample.first_data_sequence_number == read_sequence_number(ctx, packet.l4_offset)
    })
}

/// Records a client's first packet as a sampled connection attempt if a sample is due, or counts the
/// packet as a retransmission if its connection is already sampled. `stats` names its service and
/// backend.
#[inline(always)]
pub fn sample_connection_attempt(
    ctx: Context<'_>,
    headers: &Headers,
    stats: &PacketStatsAttribution,
    starts_flow: bool,
) {
    let client_port = headers.tuple.src_port;
    if is_dry_run()
        || stats.direction != StatsDirection::Request as u32
        || path_probe::is_reserved_for_synthetic_probes(client_port)
    {
        return;
    }
    let Some(sample) = find_connection_attempt_sample(stats.backend, client_port) else {
        return;
    };
    let is_syn = headers.is_initial_syn();
    let sequence_number =
        read_sequence_number(ctx, headers.l4_offset()).wrapping_add(is_syn.into());
    let is_sampled = headers.is_tcp()
        && sample.first_data_sequence_number == sequence_number
        && sample.tuple.src_port == client_port;
    if is_sampled && !is_syn {
        sample.state = FlowState::CONFIRMED;
    }
    let is_start = is_syn || starts_flow && !headers.is_tcp();
    let has_data = headers.end_offset() > headers.l4_offset() + usize::from(headers.l4_header_len);
    if !(is_start || is_sampled && has_data) {
        return;
    }
    let now = read_clock_for_attempt_samples();
    if is_start && try_reserve_sample(sample, stats.backend, now) {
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
    } else if is_sampled {
        sample.count_retransmission_if_late(is_syn, now);
    }
}

/// Returns the monotonic time in units of 2²⁰ ns (about a millisecond), as the sampled connection
/// attempts store it.
#[inline(always)]
pub fn read_clock_for_attempt_samples() -> u32 {
    // SAFETY: the helper takes no arguments.
    (unsafe { bpf_ktime_get_coarse_ns() } >> TIME_UNIT_BITS) as u32
}

/// Returns whether a new connection attempt may overwrite `sample`: that sample has expired, and the
/// backend is due for another. If so, records `now` as the time of the backend's latest sample.
#[inline(always)]
pub fn try_reserve_sample(sample: &ConnectionAttemptSample, backend: BackendId, now: u32) -> bool {
    let is_free = is_sample_due(backend, now) && sample.has_expired(now);
    if is_free
        && let Some(time) = block::element_ptr(&SAMPLE_TIMES, attempt::attempts_map_index(backend))
    {
        // SAFETY: the pointer is to one word of a map value. CPUs that race take a sample each.
        unsafe { time.write_volatile(now) };
    }
    is_free
}

#[inline(always)]
fn is_sample_due(backend: BackendId, now: u32) -> bool {
    block::read_element(&SAMPLE_TIMES, attempt::attempts_map_index(backend))
        .is_some_and(|latest| now.wrapping_sub(latest) >= attempt::SAMPLE_INTERVAL)
}

/// Returns the entry in `ATTEMPTS` to which this backend and client port map. It may hold the sample of
/// another connection attempt.
#[inline(always)]
pub fn find_connection_attempt_sample(
    backend: BackendId,
    client_port: Port,
) -> Option<&'static mut ConnectionAttemptSample> {
    let row = ATTEMPTS.get_ptr_mut(attempt::attempts_map_index(backend))?;
    // SAFETY: the pointer is to a map value, and any bit pattern is valid. CPUs that race for a slot
    // leave a sample that matches no flow, which the agent ignores.
    unsafe { &mut *row }.get_mut(attempt::sample_index_for_client_port(client_port))
}

#[inline(always)]
fn read_sequence_number(ctx: Context<'_>, l4_offset: usize) -> u32 {
    let word = ctx
        .view
        .load(l4_offset + protocol::TCP_SEQUENCE_NUMBER_OFFSET);
    u32::from_be(word.unwrap_or_default())
}
