//! Recognises the packets of backends on this node.

use lb_common::{Frontend, LocalBackend, Port, Tuple};

use crate::maps::{BACKENDS, LOCAL_BACKENDS, POD_IP_FLOWS};

/// Looks up the local backend that has sent `reply`, by its source address and port. If no backend has
/// that port, returns the backend at that address that serves a port range.
#[inline(always)]
pub fn lookup_by_reply_source(reply: &Tuple) -> Option<&'static LocalBackend> {
    let mut key = Frontend::new(reply.src, reply.src_port, reply.protocol);
    // SAFETY: entries are replaced atomically, never modified in place.
    if let Some(backend) = unsafe { LOCAL_BACKENDS.get(&key) } {
        return Some(backend);
    }
    key.port = Port::new(0);
    // SAFETY: entries are replaced atomically, never modified in place.
    unsafe { LOCAL_BACKENDS.get(&key) }
}

/// Returns whether `backend` serves a port range. Such a backend has no fixed port, so every packet
/// from its IP address looks like its reply, even a packet of a connection that the backend has opened.
#[inline(always)]
pub fn serves_port_range(backend: &LocalBackend) -> bool {
    (BACKENDS.get(backend.backend.index())).is_some_and(|backend| backend.port == Port::new(0))
}

/// Returns whether a backend's `reply` that has no flow entry may belong to a connection from before an
/// upgrade, when an earlier release of Naru forwarded connections without flow entries. Its reverse NAT
/// then uses the frontend address that is stored in `backend`.
#[inline(always)]
pub fn may_connection_predate_naru_upgrade(backend: &LocalBackend, reply: &Tuple) -> bool {
    // SAFETY: the value is not read.
    backend.has_legacy_reverse_nat_addr() && unsafe { POD_IP_FLOWS.get(reply) }.is_none()
}
