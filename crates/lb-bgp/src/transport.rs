//! The TCP connection to a BGP peer.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use anyhow::Context;
use lb_model::BgpPeerConfig;
use nix::ifaddrs::getifaddrs;
use socket2::{Domain, SockRef, Socket, Type};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpSocket, TcpStream},
    time::timeout,
};

use super::{
    notification::Notification,
    parse::{self, MAX_MESSAGE_LEN, PeerMessage},
    tcp_md5::set_tcp_md5_key,
};

/// Timeout for connecting to the peer, and for each write.
const IO_TIMEOUT: Duration = Duration::from_secs(10);
/// The time for which a closing connection waits for the peer's FIN.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(250);
/// The IP TTL of all packets sent to a BGP peer. The maximum value reaches a peer that is several hops
/// away, and is the only value that a directly connected peer with TTL security (RFC 5082) accepts.
const TTL: u32 = 255;

/// A TCP connection that carries BGP messages.
pub(super) struct Connection {
    stream: TcpStream,
    /// The bytes that have been received but not yet parsed.
    received: Vec<u8>,
    pub(super) local_ip: IpAddr,
}

/// Returns the address from which this node would connect to `address` now. Sends no packet.
pub(super) fn select_source_address(peer: &BgpPeerConfig, address: SocketAddr) -> Option<IpAddr> {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, None).ok()?;
    bind_to_device_and_source(&socket, peer).ok()?;
    socket.connect(&address.into()).ok()?;
    Some(socket.local_addr().ok()?.as_socket()?.ip())
}

/// Returns whether an interface of the host has the address `ip`. Also returns true if the interfaces
/// cannot be listed.
pub(super) fn is_host_address(ip: IpAddr) -> bool {
    let Ok(interfaces) = getifaddrs() else {
        return true;
    };
    let mut addresses = interfaces.filter_map(|interface| interface.address);
    addresses.any(|address| match ip {
        IpAddr::V4(ip) => address.as_sockaddr_in().is_some_and(|own| own.ip() == ip),
        IpAddr::V6(ip) => address.as_sockaddr_in6().is_some_and(|own| own.ip() == ip),
    })
}

fn bind_to_device_and_source(socket: &Socket, peer: &BgpPeerConfig) -> anyhow::Result<()> {
    if let Some(device) = peer.bind_device() {
        let bound = socket.bind_device(Some(device.as_bytes()));
        bound.with_context(|| format!("cannot bind to the device {device}"))?;
    }
    if let Some(source) = peer.source_address {
        let bound = socket.bind(&SocketAddr::new(source, 0).into());
        bound.with_context(|| format!("cannot bind to the source address {source}"))?;
    }
    Ok(())
}

impl Connection {
    pub(super) async fn connect_to_peer(
        peer: &BgpPeerConfig,
        address: SocketAddr,
    ) -> anyhow::Result<Self> {
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
        bind_to_device_and_source(&socket, peer)?;
        if let Some(password) = &peer.password {
            set_tcp_md5_key(&socket, address.ip(), password.expose())
                .context("setting the TCP MD5 password")?;
        }
        match address.is_ipv4() {
            true => socket.set_ttl_v4(TTL),
            false => socket.set_unicast_hops_v6(TTL),
        }?;
        socket.set_tcp_nodelay(true)?;
        socket.set_nonblocking(true)?;
        let connecting = TcpSocket::from_std_stream(socket.into()).connect(address);
        let stream = timeout(IO_TIMEOUT, connecting).await;
        let stream = stream.ok().context("no answer")??;
        Ok(Self {
            local_ip: stream.local_addr()?.ip(),
            stream,
            received: Vec::new(),
        })
    }

    /// Waits for the next BGP message. If that is invalid, the inner error is the NOTIFICATION to reply
    /// with. Cancel safe.
    pub(super) async fn receive_message(
        &mut self,
    ) -> io::Result<Result<PeerMessage, Notification>> {
        loop {
            match parse::parse_message(&self.received) {
                Ok(Some((message, length))) => {
                    self.received.drain(..length);
                    return Ok(Ok(message));
                }
                Ok(None) => self.received.reserve(MAX_MESSAGE_LEN),
                Err(notification) => return Ok(Err(notification)),
            }
            if self.stream.read_buf(&mut self.received).await? == 0 {
                return Err(io::Error::other("the router closed the connection"));
            }
        }
    }

    pub(super) async fn send_bytes(&mut self, message: &[u8]) -> io::Result<()> {
        let sent = timeout(IO_TIMEOUT, self.stream.write_all(message)).await;
        sent.map_err(|_| io::Error::other("sending to the router timed out"))?
    }

    /// Sets `IP_TRANSPARENT`, so that the connection can still send after its source address was
    /// removed from the host. IPv6 needs no option, because it does not check the source address.
    pub(super) fn allow_nonlocal_source_address(&self) -> io::Result<()> {
        match self.local_ip {
            IpAddr::V4(_) => SockRef::from(&self.stream).set_ip_transparent_v4(true),
            IpAddr::V6(_) => Ok(()),
        }
    }

    /// Sends a FIN, and briefly discards what the peer still sends. Unread data would cause an RST,
    /// which can make the peer lose the last message.
    pub(super) async fn close_gracefully(mut self) -> io::Result<()> {
        self.stream.shutdown().await?;
        let mut sink = tokio::io::sink();
        let discarding = tokio::io::copy(&mut self.stream, &mut sink);
        let discarded = timeout(CLOSE_TIMEOUT, discarding).await;
        discarded.unwrap_or(Ok(0)).map(drop)
    }
}
