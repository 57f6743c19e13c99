//! The backends on this node whose replies may need reverse NAT.

use crate::{Addr, Backend, BackendId, Port};

/// The value of the `LOCAL_BACKENDS` map, 28 bytes. The key is the backend's address, port and
/// protocol, laid out as a [`crate::Frontend`].
///
/// Earlier releases of Naru forward some TCP connections to a local backend without a flow entry, and
/// store the frontend of those connections here. After an upgrade, such a connection gets its entry
/// with the client's next packet. Until then, the reverse NAT of its replies needs this inherited
/// frontend, which is kept as long as the backend exists.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LocalBackend {
    /// The address of the frontend whose connections an earlier release forwarded to this backend
    /// without flow entries. Unspecified if there is none.
    pub inherited_addr: Addr,
    /// The port of the frontend whose connections an earlier release forwarded without flow entries.
    pub inherited_port: Port,
    /// 1 once the agent has found that an earlier release really forwarded the stored frontend's
    /// connections without flow entries.
    is_confirmed: u16,
    /// The backend's id.
    pub backend: BackendId,
    /// Unused. Earlier releases store a service index here.
    reserved: u32,
}

impl LocalBackend {
    /// Returns the value that replaces this one in the map, for the backend `id`. The frontend that an
    /// earlier release stored is kept only if that release used it for connections without flow
    /// entries. `live` is the entry in `BACKENDS` that this value refers to, which records that use.
    #[must_use]
    pub fn with_backend_keeping_used_frontend(self, id: BackendId, live: Option<&Backend>) -> Self {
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
