//! Stateless reverse NAT: rewrites the source of a local backend's replies to a frontend without a
//! flow entry.

use crate::{Addr, BackendId, Port};

/// The frontend that becomes the source of a local backend's replies when they have no flow entry.
/// It is the value of the `STATELESS_REV_NAT` map, 28 bytes. The key is the backend's address, port
/// and protocol, laid out as a [`crate::Frontend`].
///
/// A backend has at most one such frontend. Flows that reach it through other frontends need flow
/// entries.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StatelessRevNat {
    /// The frontend's address. Unspecified if all of the backend's replies need a flow entry.
    pub addr: Addr,
    /// The frontend's port.
    pub port: Port,
    pad: u16,
    /// The id of the local backend that sends the replies.
    pub backend: BackendId,
    /// Index of the frontend's service, used to update the service's counters.
    pub service_index: u32,
}

impl StatelessRevNat {
    /// Creates a value without a frontend, for a backend whose replies all need a flow entry. The
    /// padding is zeroed.
    pub const fn without_frontend(backend: BackendId) -> Self {
        Self {
            addr: Addr::UNSPECIFIED,
            port: Port::from_network_order(0),
            pad: 0,
            backend,
            service_index: 0,
        }
    }

    /// Returns a copy that reverse-NATs the backend's replies to the frontend `addr`:`port` of
    /// `service`.
    #[must_use]
    pub const fn with_frontend(self, addr: Addr, port: Port, service: u32) -> Self {
        Self {
            addr,
            port,
            service_index: service,
            ..self
        }
    }

    /// Returns whether no frontend is set, so that the backend's replies need a flow entry.
    #[inline(always)]
    pub const fn has_no_frontend(&self) -> bool {
        self.addr.is_unspecified()
    }
}
