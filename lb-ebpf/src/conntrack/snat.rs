//! Source port allocation for `nat` flows, and for host flows that collide with a `nat` flow.
//!
//! The search state is in [`Scratch::port_search`]. Each attempt is a call to a global BPF
//! function, so that the verifier checks its code only once.

use lb_common::{BackendId, Port, Protocol, SnatSource, eviction::HOST_PORT_INTERVAL};

use crate::{
    conntrack::{
        entry::{self, EvictPolicy},
        eviction, host_flow, pod_ip, table,
    },
    maps::PORT_CURSORS,
    packet::headers::Headers,
    support::{
        atomic::fetch_and_increment_if_permitted,
        scratch::{Scratch, SnatPortSearch},
    },
};

/// Number of source ports tried before a flow is refused. With 50,000 of the default 64,512 ports
/// in use, fewer than one flow in a billion is refused.
pub const MAX_PORT_ATTEMPTS: u32 = 96;
/// Number of SNAT port attempts after which the search gives up on finding an unused port, if every
/// port tried is held by a closed connection. The connection on the first of those ports is then
/// evicted.
///
/// At more than 1,000 connections a second to one backend, closed connections hold the whole port
/// range, and each further attempt would cost three cache misses in vain.
const CLOSED_PORTS_TRIED_BEFORE_EVICTING: u32 = 3;
/// Number of initial SNAT port attempts, which look for an unused port. Later attempts may also take
/// the port of a closed flow, although the backend's socket may be in TIME_WAIT, or the port of an idle
/// flow that is not assured (confirmed in both directions). A UDP flow then takes the best port that it has seen.
const PORT_ATTEMPTS_BEFORE_EVICTING: u32 = 18;
/// Number of failed SNAT port attempts after which a port may be taken even from an active flow
/// that is not assured (confirmed in both directions). In a SYN flood, all flows are of that kind.
const PORT_ATTEMPTS_BEFORE_EVICTING_ACTIVE: u32 = 23;
/// Number of ports tried before a search overflows into the next range. When a client's source port must be replaced,
/// those are the ephemeral ports, which the client's own sockets may want.
const ATTEMPTS_BEFORE_OVERFLOW: u32 = MAX_PORT_ATTEMPTS / 2;

/// Makes the search for a free SNAT port start at the port that was least recently allocated for this
/// backend, because its TIME_WAIT ends first.
#[inline(always)]
pub fn prefer_least_recently_used_port(
    headers: &Headers,
    backend: BackendId,
    search: &mut SnatPortSearch,
) {
    let Some(cursor) = PORT_CURSORS.get_ptr(backend.index()) else {
        return;
    };
    // Start at a random offset, so that a rebooted node does not reuse the ports of its last
    // connections.
    let sequence = fetch_and_increment_if_permitted(headers.write_permit(), cursor)
        .wrapping_add(table::hash_secret() >> 32);
    let offset = sequence
        .checked_rem(search.port_count.into())
        .unwrap_or_default();
    search.port_to_try_first = search.first_port + offset as u32;
}

/// Writes the next candidate source port into [`Scratch::translated`], and returns whether that
/// port is free.
#[inline(always)]
pub fn try_snat_port(headers: &Headers, attempt: u32, scratch: &mut Scratch) -> bool {
    let now = scratch.classification.arrival_time_ticks;
    // SCTP's checksum covers the ports, so the source port cannot change.
    let is_sctp = headers.tuple.protocol == Protocol::Sctp as u8;
    // A small range is searched completely first.
    let evicts_closed = attempt == CLOSED_PORTS_TRIED_BEFORE_EVICTING
        && scratch.port_search.closed_flow_collision_count == CLOSED_PORTS_TRIED_BEFORE_EVICTING
        && scratch.port_search.port_count >= PORT_ATTEMPTS_BEFORE_EVICTING;
    let overflows = u32::from(attempt == ATTEMPTS_BEFORE_OVERFLOW)
        * scratch.port_search.may_overflow_to_next_port_range;
    scratch.port_search.first_port += overflows * scratch.port_search.port_count;
    scratch.translated.src_port = if is_sctp {
        headers.tuple.src_port
    } else if attempt == 0 || evicts_closed || attempt == PORT_ATTEMPTS_BEFORE_EVICTING {
        Port::new(scratch.port_search.port_to_try_first as u16)
    } else {
        scratch.port_search.next_port()
    };
    if headers.tuple.protocol == Protocol::Udp as u8 {
        return try_udp_port(headers, attempt, scratch.with_compiler_barrier());
    }
    let evict_policy = if evicts_closed && !is_sctp {
        EvictPolicy::Closed
    } else if attempt < PORT_ATTEMPTS_BEFORE_EVICTING || is_sctp {
        EvictPolicy::ExpiredOrReset
    } else if attempt < PORT_ATTEMPTS_BEFORE_EVICTING_ACTIVE {
        EvictPolicy::IdleUnassured
    } else {
        EvictPolicy::Unassured
    } as u32;
    entry::is_reply_tuple_available(headers, now, evict_policy, scratch)
        && try_take_port_from_host(headers, evict_policy, scratch)
}

/// Returns whether a UDP flow can have the port in [`Scratch::translated`]. A search for the host may change that port.
#[inline(always)]
fn try_udp_port(headers: &Headers, attempt: u32, scratch: &mut Scratch) -> bool {
    let (search, port) = (&scratch.port_search, scratch.translated.src_port.get());
    if search.is_for_host == 0 {
        let has_whole_range = search.port_count > SnatSource::FIRST_VIP_PORT.into();
        if has_whole_range && port % HOST_PORT_INTERVAL == 0 {
            return false;
        }
    } else if attempt >= ATTEMPTS_BEFORE_OVERFLOW {
        scratch.translated.src_port = Port::new(port - port % HOST_PORT_INTERVAL);
    }
    let scratch = scratch.with_compiler_barrier();
    let (now, may_evict) = (
        scratch.classification.arrival_time_ticks,
        attempt >= PORT_ATTEMPTS_BEFORE_EVICTING,
    );
    let evict_policy =
        u32::from(attempt >= PORT_ATTEMPTS_BEFORE_EVICTING_ACTIVE) * EvictPolicy::Unassured as u32;
    entry::is_udp_port_available(headers, now, may_evict, scratch)
        && !is_port_held_against_search(attempt, scratch.with_compiler_barrier())
        && try_take_port_from_host(headers, evict_policy, scratch.with_compiler_barrier())
}

/// Returns whether a hold rules out the port of this attempt. A socket of the host keeps the port that it has chosen, because
/// the hold may be for another port with the same index.
#[inline(always)]
fn is_port_held_against_search(attempt: u32, scratch: &Scratch) -> bool {
    eviction::is_port_held(
        &scratch.reply_tuple,
        scratch.classification.arrival_time_ticks,
    ) && (attempt != 0) | (scratch.port_search.is_for_host == 0)
}

/// Returns whether [`Scratch::reply_tuple`] is free of connections that are not flows: the host's own, and those to a
/// local backend's own address.
#[inline(always)]
fn try_take_port_from_host(headers: &Headers, evict_policy: u32, scratch: &Scratch) -> bool {
    let now = scratch.classification.arrival_time_ticks;
    match scratch.port_search.backend_is_local {
        0 => host_flow::try_evict_host_flow(headers, &scratch.reply_tuple, now, evict_policy),
        _ => !pod_ip::has_live_direct_pod_connection(&scratch.reply_tuple, now),
    }
}
