//! Captures the packets of path probes on all interfaces, to find out where they get lost.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    os::fd::AsRawFd,
};

use etherparse::{NetHeaders, PacketHeaders, TransportHeader};
use lb_common::{Tuple, path_probe::LAST_PORT};
use nix::sys::socket::{LinkAddr, recvfrom};
use socket2::{Domain, Protocol, SockFilter, Socket, Type};

use super::{PathProbe, ProbeLastSeenAt, socket_addr};

/// The protocol of packet(7) that matches all frames.
const ETH_P_ALL: u16 = 3;
/// The packet type of packet(7) for frames that this host sends.
const PACKET_OUTGOING: u8 = 4;
/// The number of bytes captured per packet: enough for the IP and TCP headers with options.
const CAPTURE_LEN: usize = 256;

/// Captures, on all interfaces, the TCP packets whose source or destination port is one of those reserved
/// for path probes.
pub(super) struct ProbeCapture {
    socket: Socket,
    packets: Vec<CapturedPacket>,
}

struct CapturedPacket {
    source: SocketAddr,
    destination: SocketAddr,
    is_reset: bool,
    /// The index of the egress interface, or `None` for a received packet.
    egress_ifindex: Option<u32>,
}

impl ProbeCapture {
    pub(super) fn open() -> io::Result<Self> {
        let protocol = Protocol::from(i32::from(ETH_P_ALL.to_be()));
        let socket = Socket::new(Domain::PACKET, Type::DGRAM, Some(protocol))?;
        socket.attach_filter(&probe_port_filter())?;
        socket.set_nonblocking(true)?;
        Ok(Self {
            socket,
            packets: Vec::new(),
        })
    }

    /// Reads all packets that are queued on the socket, without blocking.
    pub(super) fn read_queued_packets(&mut self) -> io::Result<()> {
        let mut buffer = [0; CAPTURE_LEN];
        loop {
            let (length, link_addr) =
                match recvfrom::<LinkAddr>(self.socket.as_raw_fd(), &mut buffer) {
                    Ok(received) => received,
                    Err(error) => {
                        let error = io::Error::from(error);
                        return match error.kind() {
                            io::ErrorKind::WouldBlock => Ok(()),
                            _ => Err(error),
                        };
                    }
                };
            let packet = link_addr
                .and_then(|link_addr| CapturedPacket::parse(&buffer[..length], &link_addr));
            self.packets.extend(packet);
        }
    }

    /// Returns whether a server has accepted `probe` with a reply that came straight from the VIP.
    pub(super) fn has_direct_reply_to(&self, probe: &PathProbe) -> bool {
        let client = SocketAddr::new(probe.spoofed_client.0, probe.source_port);
        self.packets.iter().any(|packet| {
            (packet.source, packet.destination) == (probe.frontend, client) && !packet.is_reset
        })
    }

    /// Returns the last point at which a probe or its `reply` was captured.
    pub(super) fn where_probe_was_last_seen(
        &self,
        probe: &PathProbe,
        reply: Option<Tuple>,
    ) -> ProbeLastSeenAt {
        let Some(reply) = reply else {
            return ProbeLastSeenAt::ProbeArrived;
        };
        let backend = socket_addr(reply.src, reply.src_port);
        let client = socket_addr(reply.dst, reply.dst_port);
        if client.ip() != probe.spoofed_client.0 {
            // In `nat` mode the packet bypasses the host's firewall when it leaves.
            return ProbeLastSeenAt::ProbeForwarded;
        }
        let seen = self.packets.iter().filter_map(|packet| {
            if (packet.source, packet.destination) == (client, backend) {
                packet
                    .egress_ifindex
                    .map(|_| ProbeLastSeenAt::ProbeForwarded)
            } else if (packet.source, packet.destination) == (backend, client) {
                Some(
                    packet
                        .egress_ifindex
                        .map_or(ProbeLastSeenAt::ReplyArrived, ProbeLastSeenAt::ReplyLeftVia),
                )
            } else {
                None
            }
        });
        seen.max().unwrap_or(ProbeLastSeenAt::ProbeArrived)
    }
}

impl CapturedPacket {
    fn parse(bytes: &[u8], link_addr: &LinkAddr) -> Option<Self> {
        let headers = PacketHeaders::from_ip_slice(bytes).ok()?;
        let (from, to): (IpAddr, IpAddr) = match headers.net? {
            NetHeaders::Ipv4(ip, _) => (ip.source.into(), ip.destination.into()),
            NetHeaders::Ipv6(ip, _) => (ip.source.into(), ip.destination.into()),
            NetHeaders::Arp(_) => return None,
        };
        let TransportHeader::Tcp(tcp) = headers.transport? else {
            return None;
        };
        Some(Self {
            source: SocketAddr::new(from, tcp.source_port),
            destination: SocketAddr::new(to, tcp.destination_port),
            is_reset: tcp.rst,
            egress_ifindex: (link_addr.pkttype() == PACKET_OUTGOING)
                .then_some(link_addr.ifindex() as u32),
        })
    }
}

/// Returns a socket filter that accepts TCP packets from or to a probe port. It assumes that there
/// are no IP options or extension headers.
fn probe_port_filter() -> [SockFilter; 17] {
    // Classic BPF opcodes, from bpf_common.h.
    const LOAD_BYTE: u16 = 0x30;
    const LOAD_HALF_WORD: u16 = 0x28;
    const JUMP_IF_EQUAL: u16 = 0x15;
    const JUMP_IF_GREATER: u16 = 0x25;
    const SHIFT_RIGHT: u16 = 0x74;
    const RETURN: u16 = 0x06;
    let last = u32::from(LAST_PORT);
    let op = |code, yes, no, k| SockFilter::new(code, yes, no, k);
    [
        op(LOAD_BYTE, 0, 0, 0),
        op(SHIFT_RIGHT, 0, 0, 4),
        op(JUMP_IF_EQUAL, 0, 6, 4),
        // IPv4: check the protocol, the source port and the destination port.
        op(LOAD_BYTE, 0, 0, 9),
        op(JUMP_IF_EQUAL, 0, 10, 6),
        op(LOAD_HALF_WORD, 0, 0, 20),
        op(JUMP_IF_GREATER, 0, 9, last),
        op(LOAD_HALF_WORD, 0, 0, 22),
        op(JUMP_IF_GREATER, 6, 7, last),
        // IPv6: the same checks.
        op(LOAD_BYTE, 0, 0, 6),
        op(JUMP_IF_EQUAL, 0, 4, 6),
        op(LOAD_HALF_WORD, 0, 0, 40),
        op(JUMP_IF_GREATER, 0, 3, last),
        op(LOAD_HALF_WORD, 0, 0, 42),
        op(JUMP_IF_GREATER, 0, 1, last),
        op(RETURN, 0, 0, 0),
        op(RETURN, 0, 0, CAPTURE_LEN as u32),
    ]
}
