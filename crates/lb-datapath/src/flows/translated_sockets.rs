//! Aborts the node's TCP sockets that the cgroup programs have redirected from a frontend to a backend.
//! Such sockets have no flow entry. Only the `SOCKET_PEERS` map distinguishes them from sockets whose
//! application connected to the backend's address directly.

use std::{
    io,
    mem::offset_of,
    net::{IpAddr, SocketAddr},
    os::fd::AsFd,
};

use aya::maps::MapData;
use imbl::OrdMap;
use lb_common::{Frontend, Port, Protocol, SocketTranslation, port_range::PortRanges};
use lb_compile::{flow_failures::FailedBackendsByService, image};
use lb_linux::net;

use crate::{
    Flows,
    error::{DatapathError, Result},
    maps::{dirs, table},
};

/// A handle for aborting the sockets whose destination the cgroup programs have translated from a
/// frontend to a backend. It can be moved to another thread.
pub struct TranslatedSockets {
    frontend_by_socket: MapData,
    service_by_frontend: OrdMap<Frontend, u32>,
    port_ranges: OrdMap<Frontend, PortRanges>,
}

impl Flows<'_> {
    /// Returns a handle for aborting the sockets that the cgroup programs have connected to a backend.
    /// Returns `None` if those programs serve no frontend.
    pub fn open_socket_abort_handle(&self) -> Result<Option<TranslatedSockets>> {
        let service_by_frontend = self.services.mirrored_maps.socket_frontends.entries.clone();
        if service_by_frontend.is_empty() {
            return Ok(None);
        }
        let pin = dirs::pin_path(&self.services.options.pin_dir, &table::SOCKET_PEERS);
        Ok(Some(TranslatedSockets {
            frontend_by_socket: MapData::from_pin(pin)
                .map_err(DatapathError::from_map_error(table::SOCKET_PEERS.name))?,
            service_by_frontend,
            port_ranges: self.snapshot_services().port_ranges,
        }))
    }
}

impl TranslatedSockets {
    /// Aborts the sockets that have reached a `failed` backend through its service. Returns their
    /// number.
    ///
    /// # Errors
    ///
    /// Fails like [`net::abort_sockets`].
    pub fn abort_sockets_to_failed_backends(
        &self,
        failed: &FailedBackendsByService,
    ) -> io::Result<usize> {
        let storage = self.frontend_by_socket.fd().as_fd();
        net::abort_sockets(Some(storage), |peer, translation| {
            let frontend = translation.and_then(decode_frontend);
            let service = frontend.and_then(|frontend| {
                image::lookup_frontend(&self.service_by_frontend, &self.port_ranges, &frontend)
            });
            let failed = service.and_then(|service| failed.get(&service));
            failed.is_some_and(|failed| {
                let mut forms = [peer, SocketAddr::new(peer.ip(), 0)].into_iter();
                forms.any(|backend| failed.addresses.contains(&backend))
            })
        })
    }
}

/// Reads the frontend from the bytes of a [`SocketTranslation`].
fn decode_frontend(translation: &[u8]) -> Option<Frontend> {
    let ip: [u8; 16] = *translation
        .get(offset_of!(SocketTranslation, addr)..)?
        .first_chunk()?;
    let port = *translation
        .get(offset_of!(SocketTranslation, port)..)?
        .first_chunk()?;
    Some(Frontend::new(
        IpAddr::from(ip).to_canonical().into(),
        Port::new(u16::from_be_bytes(port)),
        Protocol::Tcp as u8,
    ))
}
