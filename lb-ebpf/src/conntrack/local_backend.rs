//! Recognises the packets of backends on this node.

use lb_common::{Frontend, LocalBackend, Port, Tuple};

use crate::maps::{BACKENDS, LOCAL_BACKENDS};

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
