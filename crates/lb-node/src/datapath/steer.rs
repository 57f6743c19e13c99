//! TCP listeners that serve a port without binding it (`BPF_PROG_TYPE_SK_LOOKUP`).
//!
//! The link is not pinned: the listeners end with the agent, and so does the program.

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
use lb_model::causes;

use super::{
    Datapath, DatapathError, Result,
    load::{program, refused},
    named_map::Named,
};

const PROGRAM: &str = "naru_steer";
const NAMESPACE: &str = "/proc/thread-self/ns/net";

/// Opens listeners whose ports other programs can still bind.
#[derive(Clone)]
pub struct Steering(Arc<Mutex<Named<SockHash<MapData, Frontend>>>>);

impl Datapath {
    /// Attaches the steering program to this network namespace. Call it once.
    pub fn attach_steering(&mut self) -> Result<Steering> {
        let path = Path::new(NAMESPACE);
        let namespace = File::open(path).map_err(DatapathError::file(path))?;
        let steer: &mut SkLookup = program(&mut self.ebpf, PROGRAM)?;
        steer.load().map_err(refused(PROGRAM))?;
        steer.attach(&namespace).map_err(refused(PROGRAM))?;
        let listeners = Named::take(&mut self.ebpf, "LISTENERS")?;
        Ok(Steering(Arc::new(Mutex::new(listeners))))
    }
}

impl Steering {
    /// Returns a listener that receives the connections to `address` until it is closed, even if
    /// another socket listens there. It is bound to an ephemeral port of the loopback.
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
        let inserted = listeners.map.insert(key, listener.as_raw_fd(), 0);
        inserted.map_err(|error| io::Error::other(causes(error)))?;
        Ok(listener)
    }
}
