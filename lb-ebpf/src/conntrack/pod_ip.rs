//! Tracking of TCP connections made directly to a local backend's pod IP, so that a flow through a
//! frontend does not reach the backend with the same tuple.
//!
//! Of two connections that collide, the later gets a source port below 32768, which clients rarely
//! use. A client port normally maps to the same translated port each time, so that the pod accepts
//! a new connection while the last one is in TIME_WAIT.

use lb_common::Tuple;

use crate::{
    conntrack::local_backend,
    maps::POD_IP_FLOWS,
    packet::headers::{FragmentKind, Headers},
    support::{counters, scratch::Scratch},
};

/// Creates or updates the entry of a TCP packet that is addressed directly to a local backend's pod
/// IP. The entry is keyed by the reply tuple.
#[inline(always)]
pub fn track_direct_packet_to_pod(headers: &Headers, now: u32, scratch: &mut Scratch) {
    if !headers.is_tcp() || headers.fragment_kind == FragmentKind::Later {
        return;
    }
    scratch.reply_tuple = headers.tuple.reversed();
    let reply = &scratch.reply_tuple;
    if local_backend::lookup_by_reply_source(reply).is_none() {
        return;
    }
    // SAFETY: each field is stored atomically, and no decision needs two fields to be consistent.
    let before = unsafe { POD_IP_FLOWS.get(reply) }
        .copied()
        .unwrap_or_default();
    let after = before.after_client_packet(headers.tcp_flags, now);
    if let Some(permit) = headers.write_permit()
        && !after.has_same_state_and_expiry(before)
    {
        // The LRU map evicts the entry that has been idle longest. If the insert fails, the next
        // packet tries again.
        let _ = POD_IP_FLOWS.insert(permit, reply, &after, 0);
        counters::count_insertion(permit);
    }
}

/// Returns whether a backend's reply belongs to a direct pod-IP connection that is neither reset
/// nor expired at tick `now`.
#[inline(always)]
pub fn has_live_direct_pod_connection(reply: &Tuple, now: u32) -> bool {
    // SAFETY: only a word and a byte are read, each of which is stored atomically.
    unsafe { POD_IP_FLOWS.get(reply) }
        .is_some_and(|flow| !flow.is_expired(now) && !flow.state.is_reset())
}
