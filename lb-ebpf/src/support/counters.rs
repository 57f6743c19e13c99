//! Packet, byte and flow counters. Most are per-CPU and need no atomic operations.

use lb_common::{
    ArpNdpCounters, ArpNdpResponderKey, BackendId, FlowState, Hook, TrafficCounters, Verdict,
    config::{INSERTIONS_PER_ALARM, REFUSALS_PER_SECOND},
    stats::CounterId,
};

use crate::{
    maps::{CLAIMS, CPU_STATE, CPU_TRAFFIC, INSERTION_ALARMS, TRAFFIC, TRAFFIC_OWNERS, VERDICTS},
    packet::{frame::Context, headers::Headers},
    permit::WritePermit,
    support::{atomic::fetch_add, block},
};

/// Counts a packet under its hook and verdict.
#[inline(always)]
pub fn count_verdict(permit: WritePermit, hook: Hook, verdict: Verdict, bytes: u64) {
    if let Some(count) = VERDICTS.get_ptr_mut(permit, verdict.counter_index(hook)) {
        // SAFETY: the value is per-CPU, and the programs of one hook do not nest.
        unsafe {
            (*count).packets += 1;
            (*count).bytes += bytes;
        }
    }
}

/// Adds a packet from a client to the service and backend counters.
#[inline(always)]
pub fn count_packet_from_client(permit: WritePermit, service: u32, backend: BackendId, bytes: u64) {
    count_traffic(permit, service, backend, TrafficEvent::FromClient { bytes });
}

/// Adds a packet to a client to the service and backend counters.
#[inline(always)]
pub fn count_packet_to_client(permit: WritePermit, service: u32, backend: BackendId, bytes: u64) {
    count_traffic(permit, service, backend, TrafficEvent::ToClient { bytes });
}

/// Adds a new flow to the service and backend counters.
#[inline(always)]
pub fn count_new_flow(permit: WritePermit, service: u32, backend: BackendId) {
    count_traffic(permit, service, backend, TrafficEvent::NewFlow);
}

/// Counts a flow in `state` that was evicted from the full flow table.
#[inline(always)]
pub fn count_flow_eviction(permit: WritePermit, state: FlowState, is_tcp: bool) {
    if let Some(cpu_state) = CPU_STATE.get_ptr_mut(permit, 0) {
        // SAFETY: the value is per-CPU.
        unsafe { &mut (*cpu_state).evictions }.record_eviction(state, is_tcp);
    }
}

/// Counts an insertion into a map that grows with the traffic. The agent checks those maps only after an alarm.
#[inline(always)]
pub fn count_insertion(permit: WritePermit) {
    if let Some(cpu_state) = CPU_STATE.get_ptr_mut(permit, 0) {
        // SAFETY: the value is per-CPU. A socket program may be interrupted here, which only moves an alarm.
        let insertions = unsafe { &mut (*cpu_state).insertions };
        *insertions += 1;
        if insertions.is_multiple_of(INSERTIONS_PER_ALARM) {
            // If the ring buffer is full, the agent has its alarm already.
            let _ = INSERTION_ALARMS.output(permit, &*insertions, 0);
        }
    }
}

/// Counts a flow that gets another backend.
#[inline(always)]
pub fn count_retry(permit: WritePermit) {
    if let Some(cpu_state) = CPU_STATE.get_ptr_mut(permit, 0) {
        // SAFETY: the value is per-CPU.
        unsafe { (*cpu_state).retries += 1 };
    }
}

/// Counts a new stateless flow if the packet is a TCP SYN. Without a flow entry, the start of any
/// other flow cannot be recognised.
#[inline(always)]
pub fn count_new_flow_if_syn(headers: &Headers, service: u32, backend: BackendId) {
    if headers.is_initial_syn()
        && let Some(permit) = headers.write_permit()
    {
        count_new_flow(permit, service, backend);
    }
}

/// Counts an ARP or NDP request for a VIP that this node announces.
#[inline(always)]
pub fn count_arp_ndp_request(permit: WritePermit, counters: *const ArpNdpCounters) {
    // SAFETY: the pointer is to a map value.
    fetch_add(permit, unsafe { &raw const (*counters).requests }, 1);
}

/// Counts an ARP or NDP response that this node has sent. `claim` names the VIP and the interface.
#[inline(always)]
pub fn count_arp_ndp_response(ctx: Context<'_>, claim: &ArpNdpResponderKey) {
    let Some(permit) = ctx.write_permit() else {
        return;
    };
    // The entry is missing if the claim was released in the meantime.
    if let Some(counters) = CLAIMS.get_ptr(claim) {
        // SAFETY: the pointer is to a map value.
        fetch_add(permit, unsafe { &raw const (*counters).responses }, 1);
    }
}

/// An event that is counted for a service and a backend.
#[derive(Clone, Copy)]
enum TrafficEvent {
    FromClient { bytes: u64 },
    ToClient { bytes: u64 },
    NewFlow,
}

#[inline(always)]
fn count_traffic(permit: WritePermit, service: u32, backend: BackendId, traffic: TrafficEvent) {
    update_counter(permit, CounterId::of_service(service), traffic);
    update_counter(permit, CounterId::of_backend(backend.index()), traffic);
}

/// Adds `traffic` to the counter `id` of a service or backend. Uses the per-CPU map if an entry there
/// is assigned to this counter, and otherwise the map that all CPUs share. See [`lb_common::stats`].
#[inline(always)]
fn update_counter(permit: WritePermit, id: CounterId, traffic: TrafficEvent) {
    if block::read_element(&TRAFFIC_OWNERS, id.per_cpu_map_index())
        == Some(id.to_per_cpu_entry_owner())
    {
        if let Some(counters) = CPU_TRAFFIC.get_ptr_mut(permit, id.per_cpu_map_index()) {
            add_traffic::<false>(permit, counters, traffic);
        }
    } else if let Some(counters) = TRAFFIC.get_ptr_mut(permit, id.0) {
        add_traffic::<true>(permit, counters, traffic);
    }
}

#[inline(always)]
fn add_traffic<const SHARED: bool>(
    permit: WritePermit,
    counters: *mut TrafficCounters,
    traffic: TrafficEvent,
) {
    // SAFETY: the pointer is to a map value.
    unsafe {
        match traffic {
            TrafficEvent::FromClient { bytes } => {
                add_to_word::<SHARED>(permit, &raw mut (*counters).packets_from_clients, 1);
                add_to_word::<SHARED>(permit, &raw mut (*counters).bytes_from_clients, bytes);
            }
            TrafficEvent::ToClient { bytes } => {
                add_to_word::<SHARED>(permit, &raw mut (*counters).packets_to_clients, 1);
                add_to_word::<SHARED>(permit, &raw mut (*counters).bytes_to_clients, bytes);
            }
            TrafficEvent::NewFlow => {
                add_to_word::<SHARED>(permit, &raw mut (*counters).flows_started, 1);
            }
        }
    }
}

#[inline(always)]
fn add_to_word<const SHARED: bool>(permit: WritePermit, word: *mut u64, amount: u64) {
    if SHARED {
        fetch_add(permit, word, amount);
    } else {
        // SAFETY: the word is per-CPU, and the programs of one hook do not nest.
        unsafe { *word += amount };
    }
}

/// The kinds of error response that the program generates. Each has its own rate limit, so that a
/// flood of refused packets does not break path MTU discovery.
#[derive(Clone, Copy)]
pub enum ErrorResponse {
    /// A TCP reset or an ICMP port unreachable error.
    Refusal = 0,
    /// An ICMP "fragmentation needed" or ICMPv6 "packet too big" error.
    TooBig = 1,
}

/// Counts one error response against this CPU's rate limit for tick `now`. Returns whether the
/// response may be sent.
#[inline(always)]
pub fn try_consume_rate_limit(headers: &Headers, kind: ErrorResponse, now: u32) -> bool {
    let Some(permit) = headers.write_permit() else {
        return true;
    };
    let Some(state) = CPU_STATE.get_ptr_mut(permit, 0) else {
        return false;
    };
    // SAFETY: the value is per-CPU.
    let counter = unsafe { &mut (*state).rst_and_icmp_rate_limiters[kind as usize] };
    if (*counter >> 32) as u32 != now {
        *counter = u64::from(now) << 32;
    }
    *counter += 1;
    *counter as u32 <= REFUSALS_PER_SECOND
}
