//! Sockets of the node that are connected to backends that are gone, or to nobody while their
//! service has a backend again, beside the agent's own work: their datagrams go nowhere, and no
//! program is asked where they should.

use std::{
    collections::{BTreeSet, HashSet},
    net::SocketAddr,
};

use aya::maps::{HashMap, MapData};
use lb_common::{Addr, Backend, Peer, Port, Protocol, Socket};

use super::{Datapath, Result, maps_dir, named_map::Named};

/// Finds the sockets that UDP backends leave behind, through a handle of its own.
pub struct Stranded {
    sockets: Named<HashMap<MapData, Socket, Peer>>,
    gone: Vec<Backend>,
    /// Frontends of services that have backends again.
    served: HashSet<(Addr, Port)>,
}

impl Datapath {
    /// The sockets that UDP backends which went, or came where there was none, since this was asked
    /// for last have left behind; none where no such backend did.
    pub fn stranded(&mut self) -> Result<Option<Stranded>> {
        let mut gone = std::mem::take(&mut self.live.gone);
        gone.retain(|backend| backend.protocol == Protocol::Udp as u8);
        let served = std::mem::take(&mut self.live.served);
        let internal = self.maps.internal.live.iter();
        let served = internal.filter(|(frontend, index)| {
            frontend.protocol == Protocol::Udp as u8 && served.contains(index)
        });
        let served: HashSet<_> = served.map(|(it, _)| (it.addr, it.port)).collect();
        if gone.is_empty() && served.is_empty() {
            return Ok(None);
        }
        let sockets = Named::open(&maps_dir(&self.options.pin_dir), "SOCKETS")?;
        Ok(Some(Stranded {
            sockets,
            gone,
            served,
        }))
    }
}

impl Stranded {
    /// The cookie of each socket, and the address that it was translated to: those that are
    /// connected to that address are stranded.
    pub fn sockets(&self) -> BTreeSet<(u64, SocketAddr)> {
        let known = self.sockets.map.iter().filter_map(Result::ok);
        known
            .filter(|(socket, peer)| {
                let here = |it: &&Backend| it.addr == socket.addr && it.port == socket.port;
                if peer.backend.is_none() {
                    return self.served.contains(&(peer.addr, peer.port));
                }
                let backend = self.gone.iter().find(|it| it.id == peer.backend);
                backend.filter(here).is_some()
            })
            .map(|(socket, _)| {
                let addr = SocketAddr::new(socket.addr.to_ip(), socket.port.get());
                (socket.cookie, addr)
            })
            .collect()
    }
}
