//! TCP listeners that serve a port without binding it (`BPF_PROG_TYPE_SK_LOOKUP`).
//!
//! The link is not pinned, so the program is detached when the agent and its listeners exit.

use std::{
    fs::File,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener},
    os::fd::AsRawFd,
    path::Path,
    sync::{Arc, Mutex, PoisonError},
};

use aya::{
    maps::{MapData, SockHash},
    programs::SkLookup,
};
use lb_common::{Frontend, Port, Protocol};
use lb_model::format_error_chain;

use crate::{
    Links,
    error::{DatapathError, Result},
    kernel::syscall::repeat_interrupted_call,
    load::{SK_LOOKUP_PROGRAM, find_program, load_error},
    maps::{dirs, handles::NamedMap, table},
};

pub(super) const NAMESPACE: &str = "/proc/thread-self/ns/net";

/// Opens TCP listeners that receive a port's connections through an `sk_lookup` program, so that
/// other processes can still bind the port.
#[derive(Clone)]
pub struct SkLookupListeners(Arc<Mutex<NamedMap<SockHash<MapData, Frontend>>>>);

impl Links {
    /// Attaches the `sk_lookup` program that steers connections to listeners in this network
    /// namespace. Call it only once.
    pub fn attach_sk_lookup_program(&mut self) -> Result<SkLookupListeners> {
        let path = Path::new(NAMESPACE);
        let namespace = File::open(path).map_err(DatapathError::from_io_error(path))?;
        let steer: &mut SkLookup = find_program(&mut self.ebpf, SK_LOOKUP_PROGRAM)?;
        repeat_interrupted_call(|| steer.load()).map_err(load_error(SK_LOOKUP_PROGRAM))?;
        let link = steer.attach(&namespace).and_then(|id| steer.take_link(id));
        self.sk_lookup_link = Some(link.map_err(load_error(SK_LOOKUP_PROGRAM))?);
        let pin = dirs::pin_path(&self.options.pin_dir, &table::LISTENERS);
        let listeners = NamedMap::open_pinned(table::LISTENERS.name, &pin)?;
        Ok(SkLookupListeners(Arc::new(Mutex::new(listeners))))
    }
}

impl SkLookupListeners {
    /// Returns a listener that receives the connections to `address` until it is closed, even if
    /// another socket listens there. It is bound to an ephemeral loopback port, to which an
    /// `sk_lookup` program steers those connections.
    pub fn listen(&self, address: SocketAddr) -> io::Result<TcpListener> {
        let loopback: IpAddr = match address {
            SocketAddr::V4(_) => Ipv4Addr::LOCALHOST.into(),
            SocketAddr::V6(_) => Ipv6Addr::LOCALHOST.into(),
        };
        // Accepted sockets occupy the steered port. They inherit SO_REUSEADDR, which std sets, and
        // therefore do not block another program's bind.
        let listener = TcpListener::bind((loopback, 0))?;
        let port = Port::new(address.port());
        let key = Frontend::new(address.ip().into(), port, Protocol::Tcp as u8);
        let mut listeners = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let inserted = listeners.map.insert(&key, listener.as_raw_fd(), 0);
        inserted.map_err(|error| io::Error::other(format_error_chain(error)))?;
        Ok(listener)
    }
}
