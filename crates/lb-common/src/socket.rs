//! Map types for socket-level load balancing, which translates the destination in the socket calls
//! of the node's own processes.

use crate::{Addr, BackendId, Port};

/// A socket and one of its remote addresses: the key of the `SOCKETS` map, 32 bytes.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct SocketKey {
    /// The socket's cookie (`SO_COOKIE`), a number that the kernel never reuses.
    pub cookie: u64,
    /// The remote address: either a backend's, or that of the frontend that the application
    /// specified.
    pub addr: Addr,
    /// The remote port, of either the backend or the frontend.
    pub port: Port,
    pad: [u16; 3],
}

impl SocketKey {
    /// Creates a key with zeroed padding.
    #[inline(always)]
    pub const fn new(cookie: u64, addr: Addr, port: Port) -> Self {
        Self {
            cookie,
            addr,
            port,
            pad: [0; 3],
        }
    }
}

/// The frontend that an application specified in a socket call, and the backend chosen for it: the
/// value of the `SOCKET_PEERS` and `SOCKETS` maps, 24 bytes.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SocketTranslation {
    /// The frontend's address.
    pub addr: Addr,
    /// The frontend's port.
    pub port: Port,
    pad: u16,
    /// The backend that the socket's destination was translated to.
    pub backend: BackendId,
}

impl SocketTranslation {
    /// Creates a value with zeroed padding.
    #[inline(always)]
    pub const fn new(addr: Addr, port: Port, backend: BackendId) -> Self {
        Self {
            addr,
            port,
            pad: 0,
            backend,
        }
    }
}
