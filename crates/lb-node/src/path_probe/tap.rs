//! What the host does with packets of trips, as interfaces see it.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    os::fd::AsRawFd,
};

use etherparse::{NetHeaders, PacketHeaders, TransportHeader};
use lb_common::{Tuple, path_probe::LAST_PORT};
use nix::sys::socket::{LinkAddr, recvfrom};
use socket2::{Domain, Protocol, SockFilter, Socket, Type};

use super::{Seen, Trip, socket};

/// ETH_P_ALL of packet(7).
const ALL: u16 = 3;
/// PACKET_OUTGOING of packet(7).
const OUTGOING: u8 = 4;
/// Both headers, with room for options.
const HEADERS: usize = 256;

/// Hears of all interfaces what has a port of trips at one end.
pub(super) struct Tap {
    socket: Socket,
    packets: Vec<Packet>,
}

struct Packet {
    from: SocketAddr,
    to: SocketAddr,
    /// The interface that it left by.
    left_by: Option<u32>,
}

impl Tap {
    pub(super) fn open() -> io::Result<Self> {
        let protocol = Protocol::from(i32::from(ALL.to_be()));
        let socket = Socket::new(Domain::PACKET, Type::DGRAM, Some(protocol))?;
        socket.attach_filter(&filter())?;
        socket.set_nonblocking(true)?;
        Ok(Self {
            socket,
            packets: Vec::new(),
        })
    }

    /// Takes in what has come.
    pub(super) fn read(&mut self) -> io::Result<()> {
        let mut buffer = [0; HEADERS];
        loop {
            let (length, at) = match recvfrom::<LinkAddr>(self.socket.as_raw_fd(), &mut buffer) {
                Ok(received) => received,
                Err(error) => {
                    let error = io::Error::from(error);
                    return match error.kind() {
                        io::ErrorKind::WouldBlock => Ok(()),
                        _ => Err(error),
                    };
                }
            };
            let packet = at.and_then(|at| Packet::read(&buffer[..length], &at));
            self.packets.extend(packet);
        }
    }

    /// Where a trip's packet or its `answer` was seen last.
    pub(super) fn last(&self, trip: &Trip, answer: Option<Tuple>) -> Seen {
        let Some(answer) = answer else {
            return Seen::Arriving;
        };
        let backend = socket(answer.src, answer.src_port);
        let client = socket(answer.dst, answer.dst_port);
        if client.ip() != trip.client.0 {
            // By `nat` it leaves past the host's firewall.
            return Seen::SentOn;
        }
        let seen = self.packets.iter().filter_map(|packet| {
            if (packet.from, packet.to) == (client, backend) {
                packet.left_by.map(|_| Seen::SentOn)
            } else if (packet.from, packet.to) == (backend, client) {
                Some(packet.left_by.map_or(Seen::Answered, Seen::LeavingBy))
            } else {
                None
            }
        });
        seen.max().unwrap_or(Seen::Arriving)
    }
}

impl Packet {
    fn read(bytes: &[u8], at: &LinkAddr) -> Option<Self> {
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
            from: SocketAddr::new(from, tcp.source_port),
            to: SocketAddr::new(to, tcp.destination_port),
            left_by: (at.pkttype() == OUTGOING).then_some(at.ifindex() as u32),
        })
    }
}

/// TCP without options in the network header, from or to a port of trips.
fn filter() -> [SockFilter; 17] {
    // Classic BPF, as in bpf_common.h: load a byte or half a word at an offset, compare, return.
    const BYTE: u16 = 0x30;
    const HALF: u16 = 0x28;
    const EQUAL: u16 = 0x15;
    const ABOVE: u16 = 0x25;
    const SHIFT: u16 = 0x74;
    const RETURN: u16 = 0x06;
    let last = u32::from(LAST_PORT);
    let op = |code, yes, no, k| SockFilter::new(code, yes, no, k);
    [
        op(BYTE, 0, 0, 0),
        op(SHIFT, 0, 0, 4),
        op(EQUAL, 0, 6, 4),
        // IPv4: protocol, source, destination.
        op(BYTE, 0, 0, 9),
        op(EQUAL, 0, 10, 6),
        op(HALF, 0, 0, 20),
        op(ABOVE, 0, 9, last),
        op(HALF, 0, 0, 22),
        op(ABOVE, 6, 7, last),
        // IPv6.
        op(BYTE, 0, 0, 6),
        op(EQUAL, 0, 4, 6),
        op(HALF, 0, 0, 40),
        op(ABOVE, 0, 3, last),
        op(HALF, 0, 0, 42),
        op(ABOVE, 0, 1, last),
        op(RETURN, 0, 0, 0),
        op(RETURN, 0, 0, HEADERS as u32),
    ]
}
