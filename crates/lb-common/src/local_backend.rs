//! The backends on this node whose replies may need reverse NAT.

use crate::{Addr, Backend, BackendId, Port};

/// The value of the `LOCAL_BACKENDS` map, 28 bytes. The key is the backend's address, port and
/// protocol, laid out as a [`crate::Frontend`].
///
/// The releases forward some TCP connections to a local backend without a flow entry, and store the
/// frontend of those connections here. Such a connection gets its entry with the client's next
/// packet. Until then, its replies need the inherited frontend, which lasts as long as the backend.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LocalBackend {
    /// The address of the inherited frontend. Unspecified if there is none.
    pub inherited_addr: Addr,
    /// The port of the inherited frontend.
    pub inherited_port: Port,
    /// 1 once the agent has found that the release has used the inherited frontend.
    is_confirmed: u16,
    /// The backend's id.
    pub backend: BackendId,
    /// The releases store a service index here.
    reserved: u32,
}

impl LocalBackend {
    /// Returns the value that follows this one, for the backend `id`. `live` is the backend that this
    /// value names. A frontend that the release has chosen but not used is dropped.
    #[must_use]
    pub fn carried_over(self, id: BackendId, live: Option<&Backend>) -> Self {
        let was_used =
            self.is_confirmed != 0 || live.is_some_and(|live| live.had_stateless_flows != 0);
        let kept = match was_used {
            true => Self {
                is_confirmed: 1,
                ..self
            },
            false => Self::default(),
        };
        Self {
            backend: id,
            ..kept
        }
    }

    /// Returns whether an earlier release may have left connections without a flow entry.
    #[inline(always)]
    pub const fn has_inherited_frontend(&self) -> bool {
        !self.inherited_addr.is_unspecified()
    }
}
