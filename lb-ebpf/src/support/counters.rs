//! Packet, byte and flow counters. Most are per-CPU and need no atomic operations.

use lb_common::{
    ArpNdpCounters, ArpNdpResponderKey, BackendId, FlowState, Hook, TrafficCounters, Verdict,
    config::REFUSALS_PER_SECOND,
};

use crate::{
    maps::{BACKEND_STATS, CLAIMS, EVICTIONS, RATE_LIMITS, SERVICE_STATS, VERDICTS, is_dry_run},
    packet::headers::Headers,
    support::{atomic::fetch_add, trace},
};

/// Counts a packet under its hook and verdict. A dry run writes the verdict to the trace instead.
#[inline(always)]
pub fn count_verdict(hook: Hook, verdict: Verdict, bytes: u64) {
    if is_dry_run() {
        trace::trace_verdict(verdict);
        return;
    }
    if let Some(count) = VERDICTS.get_ptr_mut(verdict.counter_index(hook)) {
        // SAFETY: the value is per-CPU, and the programs of one hook do not nest.
        unsafe {
            (*count).packets += 1;
            (*count).bytes += bytes;
        }
    }
}

/// Adds a packet from a client to the service and backend counters.
#[inline(always)]
pub fn count_packet_from_client(service: u32, backend: BackendId, bytes: u64) {
    update_service_and_backend_stats(service, backend, |stats| {
        stats.packets_from_clients += 1;
        stats.bytes_from_clients += bytes;
    });
}

/// Adds a packet to a client to the service and backend counters.
#[inline(always)]
pub fn count_packet_to_client(service: u32, backend: BackendId, bytes: u64) {
    update_service_and_backend_stats(service, backend, |stats| {
        stats.packets_to_clients += 1;
        stats.bytes_to_clients += bytes;
    });
}

/// Adds a new flow to the service and backend counters.
#[inline(always)]
pub fn count_new_flow(service: u32, backend: BackendId) {
    update_service_and_backend_stats(service, backend, |stats| stats.flows_started += 1);
}

/// Counts a flow in `state` that was evicted from the full flow table.
#[inline(always)]
pub fn count_eviction(state: FlowState, is_tcp: bool) {
    if let Some(counters) = EVICTIONS.get_ptr_mut(0) {
        // SAFETY: the value is per-CPU.
        unsafe { &mut *counters }.count(state, is_tcp);
    }
}

/// Counts a new stateless flow if the packet is a TCP SYN. Without a flow entry, the start of any
/// other flow cannot be recognised.
#[inline(always)]
pub fn count_new_flow_if_syn(headers: &Headers, service: u32, backend: BackendId) {
    if headers.is_initial_syn() {
        count_new_flow(service, backend);
    }
}

/// Counts an ARP or NDP request for a VIP that this node announces.
#[inline(always)]
pub fn count_arp_ndp_request(counters: *mut ArpNdpCounters) {
    if !is_dry_run() {
        // SAFETY: the pointer is to a map value.
        fetch_add(unsafe { &raw mut (*counters).requests }, 1);
    }
}

/// Counts an ARP or NDP response for the announced VIP and interface in `claim`.
#[inline(always)]
pub fn count_arp_ndp_response(claim: &ArpNdpResponderKey) {
    if is_dry_run() {
        return;
    }
    // The entry is missing if the claim was released in the meantime.
    if let Some(counters) = CLAIMS.get_ptr_mut(claim) {
        // SAFETY: the pointer is to a map value.
        fetch_add(unsafe { &raw mut (*counters).responses }, 1);
    }
}

#[inline(always)]
fn update_service_and_backend_stats(
    service: u32,
    backend: BackendId,
    update: impl Fn(&mut TrafficCounters),
) {
    if is_dry_run() {
        return;
    }
    if let Some(stats) = SERVICE_STATS.get_ptr_mut(service) {
        // SAFETY: the value is per-CPU, and the programs of one hook do not nest.
        update(unsafe { &mut *stats });
    }
    if let Some(stats) = BACKEND_STATS.get_ptr_mut(backend.index()) {
        // SAFETY: the value is per-CPU, and the programs of one hook do not nest.
        update(unsafe { &mut *stats });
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
pub fn try_consume_rate_limit(kind: ErrorResponse, now: u32) -> bool {
    if is_dry_run() {
        return true;
    }
    let Some(counter) = RATE_LIMITS.get_ptr_mut(kind as u32) else {
        return false;
    };
    // SAFETY: the value is per-CPU.
    let counter = unsafe { &mut *counter };
    if (*counter >> 32) as u32 != now {
        *counter = u64::from(now) << 32;
    }
    *counter += 1;
    *counter as u32 <= REFUSALS_PER_SECOND
}
