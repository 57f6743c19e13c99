//! Finds stale UDP sockets on this node: sockets that are connected to a removed backend, or to the
//! no-backend placeholder although their service has a backend again. Their datagrams are lost,
//! because no BPF program translates the destination of a connected socket again.

use std::{
    collections::{BTreeSet, HashSet},
    net::SocketAddr,
};

use aya::maps::{HashMap, MapData};
use lb_common::{Addr, Backend, Port, Protocol, SocketKey, SocketTranslation};

use super::{Datapath, Result, maps_dir, named_map::NamedMap};

/// Finds the connected UDP sockets that a backend change has made stale. It has its own map handle,
/// so it can run on another thread.
pub struct StaleUdpSocketFinder {
    sockets: NamedMap<HashMap<MapData, SocketKey, SocketTranslation>>,
    removed_backends: Vec<Backend>,
    /// The UDP frontends of services that had no backend and now have one.
    frontends_that_regained_backends: HashSet<(Addr, Port)>,
}

impl Datapath {
    /// Returns a finder for the sockets made stale since the last call, either because a UDP
    /// backend was removed or because a UDP service got its first backend. Returns `None` if
    /// neither happened.
    pub fn take_stale_udp_socket_finder(&mut self) -> Result<Option<StaleUdpSocketFinder>> {
        let mut removed_backends = std::mem::take(&mut self.cached_map_state.removed_backends);
        removed_backends.retain(|backend| backend.protocol == Protocol::Udp as u8);
        let recovered_services =
            std::mem::take(&mut self.cached_map_state.services_that_regained_backends);
        let internal = self.maps.socket_lb_frontends.entries.iter();
        let recovered = internal.filter(|(frontend, index)| {
            frontend.protocol == Protocol::Udp as u8 && recovered_services.contains(index)
        });
        let recovered_frontends: HashSet<_> = recovered
            .map(|(frontend, _)| (frontend.addr, frontend.port))
            .collect();
        if removed_backends.is_empty() && recovered_frontends.is_empty() {
            return Ok(None);
        }
        let sockets = NamedMap::open_pinned(&maps_dir(&self.options.pin_dir), "SOCKETS")?;
        Ok(Some(StaleUdpSocketFinder {
            sockets,
            removed_backends,
            frontends_that_regained_backends: recovered_frontends,
        }))
    }
}

impl StaleUdpSocketFinder {
    /// Returns the cookie of each affected socket and the address that its destination was
    /// translated to. A socket is stale if it is still connected to that address.
    pub fn find_sockets(&self) -> BTreeSet<(u64, SocketAddr)> {
        let known = self.sockets.map.iter().filter_map(Result::ok);
        known
            .filter(|(socket, translation)| {
                let is_socket_destination =
                    |backend: &&Backend| backend.addr == socket.addr && backend.port == socket.port;
                if translation.backend.is_none() {
                    return self
                        .frontends_that_regained_backends
                        .contains(&(translation.addr, translation.port));
                }
                let backend = self
                    .removed_backends
                    .iter()
                    .find(|backend| backend.id == translation.backend);
                backend.filter(is_socket_destination).is_some()
            })
            .map(|(socket, _)| {
                let addr = SocketAddr::new(socket.addr.to_ip(), socket.port.get());
                (socket.cookie, addr)
            })
            .collect()
    }
}
