//! The UDP sockets of a BFD session (RFC 5881, RFC 5883).
//!
//! The receiving socket is connected to the peer's address. The kernel therefore prefers it to the
//! wildcard socket of another BFD daemon on this node, and gives that daemon all other packets.

use std::{
    io::{self, IoSliceMut},
    net::{IpAddr, SocketAddr},
    ops::RangeInclusive,
    os::fd::{AsFd, AsRawFd, BorrowedFd},
};

use nix::{
    cmsg_space,
    sys::socket::{
        ControlMessageOwned, MsgFlags, recvmsg, setsockopt,
        sockopt::{Ipv4RecvTtl, Ipv6RecvHopLimit},
    },
};
use socket2::{Domain, Socket, Type};

use super::packet::ControlPacket;

/// TTL of all sent packets. A received single-hop packet must still have this TTL, which proves
/// that it passed no router (RFC 5881 section 5).
pub(super) const TTL: u8 = 255;
/// The source ports that RFC 5881 allows.
const SOURCE_PORTS: RangeInclusive<u16> = 49_152..=65_535;
/// The DSCP class CS6, for network control traffic, as a TOS byte.
const NETWORK_CONTROL_TOS: u32 = 0xc0;

/// Selects single-hop or multihop BFD. The value is the UDP destination port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BfdHopMode {
    /// The peer is on a directly connected link (RFC 5881).
    SingleHop = 3784,
    /// The peer may be several IP hops away (RFC 5883).
    Multihop = 4784,
}

/// Identifies a BFD session by its two addresses and the device between them.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BfdPeer {
    /// The VRF or interface through which the peer is reached. `None` leaves the choice to the
    /// routing table.
    pub device: Option<String>,
    /// The peer's IP address.
    pub ip: IpAddr,
    /// This node's IP address.
    pub local_ip: IpAddr,
}

/// The sockets that exchange control packets with one peer on one port.
pub(super) struct ControlSockets {
    rx: Socket,
    /// The sending socket. It is not connected, because an ICMP error would then fail the next send.
    tx: Socket,
    destination: SocketAddr,
    /// Whether another socket, such as that of another BFD daemon, was already bound to the BFD port.
    pub(super) is_port_shared: bool,
    pub(super) source_port: u16,
}

impl ControlSockets {
    /// Opens the sockets. Fails with `AddrInUse` if another program holds the port exclusively.
    /// The session's `previous_source_port` is kept if it is free (RFC 5881 section 4).
    pub(super) fn open_for_peer(
        peer: &BfdPeer,
        hop_mode: BfdHopMode,
        previous_source_port: Option<u16>,
    ) -> io::Result<Self> {
        let port = hop_mode as u16;
        let (rx, tx) = (open_udp_socket(peer)?, open_udp_socket(peer)?);
        if peer.ip.is_ipv4() {
            setsockopt(&rx, Ipv4RecvTtl, &true)?;
            tx.set_ttl_v4(TTL.into())?;
            tx.set_tos_v4(NETWORK_CONTROL_TOS)?;
        } else {
            setsockopt(&rx, Ipv6RecvHopLimit, &true)?;
            tx.set_unicast_hops_v6(TTL.into())?;
            tx.set_tclass_v6(NETWORK_CONTROL_TOS)?;
        }
        let bind =
            |socket: &Socket, port| socket.bind(&SocketAddr::new(peer.local_ip, port).into());
        let is_in_use = |outcome: &io::Result<()>| matches!(outcome, Err(error) if error.kind() == io::ErrorKind::AddrInUse);
        let exclusive_bind = bind(&rx, port);
        let is_port_shared = is_in_use(&exclusive_bind);
        rx.set_reuse_address(true)?;
        match is_port_shared {
            true => bind(&rx, port)?,
            false => exclusive_bind?,
        }
        // Port 0 matches every source port.
        rx.connect(&SocketAddr::new(peer.ip, 0).into())?;
        let candidates = previous_source_port.into_iter().chain(SOURCE_PORTS);
        let mut attempts = candidates.map(|source_port| (source_port, bind(&tx, source_port)));
        let attempt = attempts.find(|(_, outcome)| !is_in_use(outcome));
        let (source_port, bound) =
            attempt.ok_or_else(|| io::Error::other("no source port is free"))?;
        bound?;
        Ok(Self {
            rx,
            tx,
            destination: SocketAddr::new(peer.ip, port),
            is_port_shared,
            source_port,
        })
    }

    pub(super) fn send_packet(&self, packet: &ControlPacket) -> io::Result<()> {
        let sent = self
            .tx
            .send_to(&packet.to_bytes(), &self.destination.into());
        sent.map(drop)
    }

    /// Reads one datagram. Returns its TTL, and its control packet if it is valid. Returns `None` if
    /// no datagram is queued.
    pub(super) fn receive_packet(&self) -> Option<(u8, Option<ControlPacket>)> {
        // The packet's length field has one octet.
        let mut bytes = [0; u8::MAX as usize];
        let mut parts = [IoSliceMut::new(&mut bytes)];
        let mut control = cmsg_space!(i32);
        let (fd, flags) = (self.rx.as_raw_fd(), MsgFlags::empty());
        let message = recvmsg::<()>(fd, &mut parts, Some(&mut control), flags).ok()?;
        let ttl = message.cmsgs().ok()?.find_map(|cmsg| match cmsg {
            ControlMessageOwned::Ipv4Ttl(ttl) | ControlMessageOwned::Ipv6HopLimit(ttl) => {
                u8::try_from(ttl).ok()
            }
            _ => None,
        });
        let len = message.bytes;
        Some((ttl?, bytes.get(..len).and_then(ControlPacket::parse)))
    }
}

impl AsFd for ControlSockets {
    /// Returns the receiving socket.
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.rx.as_fd()
    }
}

fn open_udp_socket(peer: &BfdPeer) -> io::Result<Socket> {
    let domain = Domain::for_address(SocketAddr::new(peer.ip, 0));
    let socket = Socket::new(domain, Type::DGRAM, None)?;
    if let Some(device) = &peer.device {
        socket.bind_device(Some(device.as_bytes()))?;
    }
    socket.set_nonblocking(true)?;
    Ok(socket)
}
