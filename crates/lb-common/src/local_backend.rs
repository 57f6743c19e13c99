//! The backends on this node whose replies may need reverse NAT.

use crate::BackendId;

/// The value of the `LOCAL_BACKENDS` map, 28 bytes. The key is the backend's address, port and
/// protocol, laid out as a [`crate::Frontend`]. The unused words keep the layout of the pinned map.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LocalBackend {
    unused_head: [u32; 5],
    /// The backend's id.
    pub backend: BackendId,
    unused_tail: u32,
}

impl LocalBackend {
    /// Creates the value that refers to `backend`.
    pub fn new(backend: BackendId) -> Self {
        Self {
            backend,
            ..Self::default()
        }
    }
}
