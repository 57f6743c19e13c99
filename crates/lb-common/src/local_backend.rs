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
    /// The VIP to restore as the source of this backend's replies, for connections that an earlier
    /// release of Naru forwarded without flow entries. Unspecified if there are no such connections.
    pub legacy_reverse_nat_addr: Addr,
    /// The frontend port to restore as the source of this backend's replies, for connections that an
    /// earlier release of Naru forwarded without flow entries.
    pub legacy_reverse_nat_port: Port,
    /// 1 once the agent has verified that `legacy_reverse_nat_addr` and `legacy_reverse_nat_port` are needed: an earlier
    /// release of Naru did forward connections to this backend without flow entries.
    is_legacy_reverse_nat_needed: u16,
    /// The backend's id.
    pub backend: BackendId,
    /// Unused. Earlier releases store a service index here.
    reserved: u32,
}

impl LocalBackend {
    /// Returns a copy of this `LOCAL_BACKENDS` value that refers to the backend `id`.
    ///
    /// An earlier release of Naru may have stored a frontend address and port in the value. The copy
    /// keeps them only if that release forwarded connections without flow entries, because the replies
    /// of those connections need them for reverse NAT. `live` is the `BACKENDS` entry of the backend
    /// that `self` refers to; it records whether there were such connections.
    #[must_use]
    pub fn with_backend_id_and_legacy_nat_if_needed(
        self,
        id: BackendId,
        live: Option<&Backend>,
    ) -> Self {
        let was_used = self.is_legacy_reverse_nat_needed != 0
            || live.is_some_and(|live| live.had_stateless_flows != 0);
        let kept = match was_used {
            true => Self {
                is_legacy_reverse_nat_needed: 1,
                ..self
            },
            false => Self::default(),
        };
        Self {
            backend: id,
            ..kept
        }
    }

    /// Returns whether the value holds a frontend address from an earlier release of Naru. That release
    /// may then have forwarded connections to the backend without creating flow entries.
    #[inline(always)]
    pub const fn has_legacy_reverse_nat_addr(&self) -> bool {
        !self.legacy_reverse_nat_addr.is_unspecified()
    }
}
