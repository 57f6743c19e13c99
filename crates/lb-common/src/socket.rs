//! Map types for socket-level load balancing, which translates the destination in the socket calls
//! of the node's own processes, and of pods whose veth has no programs.

use crate::{Addr, BackendId, Port};

/// The frontend that an application specified in a socket call, and the backend chosen for it: the
/// value of the `SOCKET_PEERS` map, 24 bytes.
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

/// A frontend that a UDP socket uses, and the backend that gets its datagrams. The entry is unused
/// while both ports are 0.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DatagramPeer {
    /// The frontend's address and port, and the ID of the backend that was chosen for it.
    pub frontend: SocketTranslation,
    /// The backend's address. It is stored besides the backend's ID, because the socket may still use
    /// it after the backend has been removed.
    pub backend_addr: Addr,
    /// The backend's port.
    pub backend_port: Port,
    pad: u16,
}

impl DatagramPeer {
    #[inline(always)]
    fn mask_if_frontend_matches(&self, addr: &Addr, port: Port) -> u32 {
        mask_if_equal((&self.frontend.addr, self.frontend.port), (addr, port))
    }

    #[inline(always)]
    fn mask_if_backend_matches(&self, addr: &Addr, port: Port) -> u32 {
        mask_if_equal((&self.backend_addr, self.backend_port), (addr, port))
    }

    /// Marks the entry as unused, without branching, if `mask` has all bits set, and keeps it if `mask`
    /// is 0.
    #[inline(always)]
    fn clear_by_mask(&mut self, mask: u32) {
        for port in [&mut self.frontend.port, &mut self.backend_port] {
            *port = Port::from_network_order(port.network_order() & !mask as u16);
        }
    }
}

/// Returns all bits set if the two endpoints are equal, and 0 otherwise. The code is branch-free, because
/// a branch for each entry would multiply the verifier's work on the code that follows.
#[inline(always)]
fn mask_if_equal(left: (&Addr, Port), right: (&Addr, Port)) -> u32 {
    let ports = left.1.network_order() ^ right.1.network_order();
    let difference = left.0.nonzero_if_different(right.0) | u32::from(ports);
    (core::hint::black_box(u64::from(difference)).wrapping_sub(1) >> 32) as u32
}

/// The frontends to which a UDP socket has sent most recently, each with the backend chosen for it: the
/// value of the `DATAGRAM_PEERS` map. No two entries have the same frontend or the same backend.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DatagramPeers {
    entries: [DatagramPeer; Self::LEN],
    insertion_count: u32,
}

impl DatagramPeers {
    /// The number of frontends that are remembered for one socket. A new one replaces the oldest.
    pub const LEN: usize = 8;

    /// Returns the ID of the backend to which the socket's datagrams for the frontend `addr` and `port`
    /// go, or [`BackendId::NONE`] if there is no entry.
    #[inline(always)]
    pub fn find_backend_of_frontend(&self, addr: &Addr, port: Port) -> BackendId {
        let entries = self.entries.iter();
        let ids = entries
            .map(|entry| entry.frontend.backend.0 & entry.mask_if_frontend_matches(addr, port));
        BackendId(ids.fold(BackendId::NONE.0, |found, id| found | id))
    }

    /// Returns the entry whose backend has this address and port. It names the frontend that the socket
    /// has used.
    #[inline(always)]
    pub fn find_by_backend(&self, addr: &Addr, port: Port) -> Option<&DatagramPeer> {
        let mut entries = self.entries.iter();
        entries.find(|entry| entry.mask_if_backend_matches(addr, port) != 0)
    }

    /// Removes the entry whose backend has this address and port. The application then sees that
    /// backend's replies with their real source instead of the frontend.
    #[inline(always)]
    pub fn remove_backend(&mut self, addr: &Addr, port: Port) {
        for entry in &mut self.entries {
            entry.clear_by_mask(entry.mask_if_backend_matches(addr, port));
        }
    }

    /// Records that the datagrams for `frontend` go to this backend address and port.
    #[inline(always)]
    pub fn insert(&mut self, frontend: &SocketTranslation, addr: &Addr, port: Port) {
        for entry in &mut self.entries {
            entry.clear_by_mask(
                entry.mask_if_frontend_matches(&frontend.addr, frontend.port)
                    | entry.mask_if_backend_matches(addr, port),
            );
        }
        let entry = &mut self.entries[self.insertion_count as usize % Self::LEN];
        (entry.frontend, entry.backend_addr, entry.backend_port) = (*frontend, *addr, port);
        self.insertion_count = self.insertion_count.wrapping_add(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PORT: Port = Port::new(53);

    fn insert_peer(peers: &mut DatagramPeers, frontend: u32, backend: u32) {
        let frontend =
            SocketTranslation::new(Addr::from_v4_word(frontend), PORT, BackendId(backend));
        peers.insert(&frontend, &Addr::from_v4_word(backend), PORT);
    }

    fn find_frontend(peers: &DatagramPeers, backend: u32) -> Option<u32> {
        let entry = peers.find_by_backend(&Addr::from_v4_word(backend), PORT);
        entry.map(|entry| entry.frontend.addr.v4_word())
    }

    #[test]
    fn a_new_entry_replaces_those_of_its_frontend_and_its_backend() {
        let peers = &mut DatagramPeers::default();
        for (frontend, backend) in [(1, 101), (2, 102), (3, 103), (1, 102)] {
            insert_peer(peers, frontend, backend);
        }
        let frontends = [101, 102, 103].map(|backend| find_frontend(peers, backend));
        assert_eq!(frontends, [None, Some(1), Some(3)]);
        let backends = [1, 2]
            .map(|frontend| peers.find_backend_of_frontend(&Addr::from_v4_word(frontend), PORT));
        assert_eq!(backends, [BackendId(102), BackendId::NONE]);
        peers.remove_backend(&Addr::from_v4_word(103), PORT);
        assert_eq!(find_frontend(peers, 103), None);
    }

    #[test]
    fn a_socket_keeps_its_latest_frontends() {
        let (peers, last) = (&mut DatagramPeers::default(), DatagramPeers::LEN as u32);
        (0..=last).for_each(|number| insert_peer(peers, number, 100 + number));
        assert_eq!(find_frontend(peers, 100), None);
        assert!((1..=last).all(|number| find_frontend(peers, 100 + number) == Some(number)));
    }
}
