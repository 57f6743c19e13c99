//! Sends and receives raw Ethernet frames on one interface, through packet(7).

use std::{
    io::{self, Read},
    os::fd::AsRawFd,
};

use nix::{
    errno::Errno,
    ifaddrs::getifaddrs,
    sys::socket::{LinkAddr, bind, recvfrom},
};
use socket2::{Domain, Protocol, SockFilter, Socket, Type};
use tokio::io::unix::AsyncFd;

/// The packet type of packet(7) for a frame that is addressed to another host, or belongs to a VLAN
/// that this host does not have.
const PACKET_OTHERHOST: u8 = 3;

/// A raw packet socket that is bound to one interface.
pub(crate) struct LinkSocket {
    fd: AsyncFd<Socket>,
    ifindex: u32,
}

impl LinkSocket {
    /// Opens a socket for frames of `ether_type` that pass `filter`, on the given interface in the
    /// calling thread's network namespace. Needs CAP_NET_RAW.
    pub(crate) fn open(
        name: &str,
        index: u32,
        (ether_type, filter): (u16, &[SockFilter]),
    ) -> io::Result<Self> {
        let protocol = Protocol::from(i32::from(ether_type.to_be()));
        let socket = Socket::new(Domain::PACKET, Type::RAW, Some(protocol))?;
        if !filter.is_empty() {
            socket.attach_filter(filter)?;
        }
        Self::bind_to_interface(socket, name, index)
    }

    /// Opens a socket on the given interface that can send frames but receives none.
    pub(crate) fn open_send_only(name: &str, index: u32) -> io::Result<Self> {
        Self::bind_to_interface(Socket::new(Domain::PACKET, Type::RAW, None)?, name, index)
    }

    fn bind_to_interface(socket: Socket, name: &str, index: u32) -> io::Result<Self> {
        socket.set_nonblocking(true)?;
        // The address has protocol 0, so bind keeps the socket's own protocol.
        bind(socket.as_raw_fd(), &find_link_addr(name, index)?)?;
        // The replacement for this constructor is `unsafe`, because some types can change their
        // descriptor while in use. A `Socket` cannot.
        #[allow(deprecated)]
        let fd = AsyncFd::new(socket)?;
        Ok(Self { fd, ifindex: index })
    }

    /// Waits for the next frame that arrived on this interface for this host, and returns its
    /// length. A frame longer than the buffer is truncated. Cancel safe.
    pub(crate) async fn receive(&self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let mut ready = self.fd.readable().await?;
            let received = ready
                .try_io(|fd| recvfrom::<LinkAddr>(fd.as_raw_fd(), buffer).map_err(io::Error::from));
            let (length, from) = match received {
                Ok(received) => received?,
                Err(_would_block) => continue,
            };
            // Before bind(), the socket may have queued frames from other interfaces.
            if from.is_some_and(|addr| {
                addr.ifindex() == self.ifindex as usize && addr.pkttype() != PACKET_OTHERHOST
            }) {
                return Ok(length);
            }
        }
    }

    /// Returns the next queued frame without waiting, or `None` if there is none. A pending error,
    /// which says that the link has been down, is cleared.
    pub(crate) fn receive_queued_frame<'a>(&self, buffer: &'a mut [u8]) -> Option<&'a [u8]> {
        let mut socket = self.fd.get_ref();
        let length = socket.read(buffer).or_else(|_| socket.read(buffer)).ok()?;
        buffer.get(..length)
    }

    /// Sends a frame without waiting. Fails with `WouldBlock` if the queue is full.
    pub(crate) fn send(&self, frame: &[u8]) -> io::Result<()> {
        match self.fd.get_ref().send(frame) {
            Ok(_) => Ok(()),
            Err(error) if error.raw_os_error() == Some(Errno::ENOBUFS as i32) => {
                Err(io::ErrorKind::WouldBlock.into())
            }
            Err(error) => Err(error),
        }
    }
}

/// Returns the interface's `sockaddr_ll`. It is taken from `getifaddrs`, because building one from
/// an index needs `unsafe`.
fn find_link_addr(name: &str, index: u32) -> io::Result<LinkAddr> {
    getifaddrs()?
        .filter(|entry| entry.interface_name == name)
        .filter_map(|entry| entry.address?.as_link_addr().copied())
        .find(|address| address.ifindex() == index as usize)
        .ok_or_else(|| Errno::ENODEV.into())
}
