//! Tracking of connections made directly to a local backend's pod IP. Their replies must not get
//! reverse NAT.

use lb_common::{DirectToPodConnection, Frontend, StatelessRevNat, Tuple};

use crate::{
    conntrack::reply_filter,
    maps::{BACKENDS, POD_IP_FLOWS, STATELESS_REV_NAT, is_dry_run},
    packet::headers::{FragmentKind, Headers},
    support::scratch::Scratch,
};

/// Looks up the VIP and port to write as the source of a local backend's `reply` that has no flow
/// entry.
#[inline(always)]
pub fn lookup_stateless_rev_nat(reply: &Tuple) -> Option<&'static StatelessRevNat> {
    let backend = Frontend::new(reply.src, reply.src_port, reply.protocol);
    // SAFETY: entries are replaced atomically, never modified in place.
    unsafe { STATELESS_REV_NAT.get(backend) }
}

/// Returns whether replies without a flow entry may be rewritten to the frontend in `rev_nat`. This
/// is false until the backend has existed long enough for direct connections to its pod IP to be
/// known.
#[inline(always)]
pub fn is_stateless_rev_nat_active(rev_nat: &StatelessRevNat) -> bool {
    let backend = BACKENDS.get(rev_nat.backend.index());
    let pod_ip_flows_known = backend.is_some_and(|backend| {
        backend.has_id(rev_nat.backend) && backend.stateless_rev_nat_enabled != 0
    });
    pod_ip_flows_known && !rev_nat.has_no_frontend()
}

/// Tracks a TCP packet addressed directly to a local backend's pod IP, so that the replies are not
/// mistaken for those of a service connection.
#[inline(always)]
pub fn track_direct_packet_to_pod(headers: &Headers, now: u32, scratch: &mut Scratch) {
    if !headers.is_tcp() || headers.fragment_kind == FragmentKind::Later {
        return;
    }
    scratch.reply_tuple = headers.tuple.reversed();
    if lookup_stateless_rev_nat(&scratch.reply_tuple).is_some() {
        update_direct_pod_connection(&scratch.reply_tuple, headers.tcp_flags, now);
    }
}

/// Creates or updates the entry of a direct pod-IP connection after a client packet with
/// `tcp_flags`. The entry is keyed by the `reply` tuple.
#[inline(always)]
pub fn update_direct_pod_connection(reply: &Tuple, tcp_flags: u8, now: u32) {
    // SAFETY: each field is stored atomically, and no decision needs two fields to be consistent.
    let before = unsafe { POD_IP_FLOWS.get(reply) }
        .copied()
        .unwrap_or_default();
    let after = before.after_client_packet(tcp_flags, now);
    if is_dry_run() || after.has_same_state_and_expiry(before) {
        return;
    }
    reply_filter::mark_reply_as_tracked(reply);
    // The LRU map evicts the entry that has been idle longest. If the insert fails, the replies get
    // reverse NAT.
    let _ = POD_IP_FLOWS.insert(reply, &after, 0);
}

/// Returns whether a backend's reply belongs to a tracked direct connection to its pod IP.
#[inline(always)]
pub fn has_direct_pod_connection(reply: &Tuple) -> bool {
    // SAFETY: the value is not read.
    unsafe { POD_IP_FLOWS.get(reply) }.is_some()
}

/// Returns whether a backend's reply belongs to a direct pod-IP connection that is neither reset
/// nor expired at tick `now`.
#[inline(always)]
pub fn has_live_direct_pod_connection(reply: &Tuple, now: u32) -> bool {
    // SAFETY: only a word and a byte are read, each of which is stored atomically.
    let lookup = || unsafe { POD_IP_FLOWS.get(reply) };
    let is_live = |flow: &DirectToPodConnection| !flow.is_expired(now) && !flow.state.is_reset();
    reply_filter::may_be_tracked_reply(reply) && lookup().is_some_and(is_live)
}

/// Removes the direct pod-IP connection with this reply tuple, because the client now uses the same
/// ports through a frontend.
#[inline(always)]
pub fn remove_direct_pod_connection(reply: &Tuple) {
    if !is_dry_run() {
        // Usually there is no such entry.
        let _ = POD_IP_FLOWS.remove(reply);
    }
}
