//! Recognises the packets of backends on this node.

use lb_common::{Frontend, LocalBackend, Tuple};

use crate::maps::{LOCAL_BACKENDS, POD_IP_FLOWS};

/// Looks up the local backend that is the source of `reply`.
#[inline(always)]
pub fn lookup_source(reply: &Tuple) -> Option<&'static LocalBackend> {
    let backend = Frontend::new(reply.src, reply.src_port, reply.protocol);
    // SAFETY: entries are replaced atomically, never modified in place.
    unsafe { LOCAL_BACKENDS.get(backend) }
}

/// Returns whether a `reply` without a flow entry belongs to a connection that an earlier release
/// forwarded to `backend` from its inherited frontend.
#[inline(always)]
pub fn is_inherited_connection(backend: &LocalBackend, reply: &Tuple) -> bool {
    // SAFETY: the value is not read.
    backend.has_inherited_frontend() && unsafe { POD_IP_FLOWS.get(reply) }.is_none()
}
