//! Ends TCP connections by sending their clients segments with the server's address as the source.
//!
//! A reset needs the exact sequence number that its receiver expects. A SYN-ACK makes an established
//! socket reveal that number in a challenge ACK (RFC 5961 section 4.2). Unlike a bare ACK outside the
//! window, a SYN-ACK passes conntrack.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, Read},
    net::{IpAddr, SocketAddr},
    time::{Duration, Instant},
};

use etherparse::{LaxPacketHeaders, NetHeaders, PacketBuilder, TcpHeader, TransportHeader};
use lb_common::Tuple;
use nix::libc::{ETH_P_ALL, IPPROTO_RAW};
use socket2::{Domain, Protocol, SockFilter, Socket, Type};

const HOP_LIMIT: u8 = 64;
/// The number of bytes captured per packet: enough for the IP and TCP headers with options.
const CAPTURE_LEN: usize = 128;
/// The number of challenge ACKs that are requested at once. They must fit into a socket's buffer.
const BATCH_LEN: usize = 64;
/// The longest wait for the challenge ACKs that a batch of forged SYN-ACKs provokes. It is short, because
/// they come from this host's own sockets.
const CHALLENGE_TIMEOUT: Duration = Duration::from_millis(100);

/// Sends the client of each TCP flow a SYN-ACK with the server's address as the source. The client
/// responds with a challenge ACK, which the datapath can answer with a reset.
///
/// # Errors
///
/// Returns the first failure, after trying all flows.
pub fn provoke_challenge_acks(flows: &[Tuple]) -> io::Result<()> {
    let provoke = |flow: &Tuple| {
        let client = SocketAddr::new(flow.src.to_ip(), flow.src_port.get());
        let server = SocketAddr::new(flow.dst.to_ip(), flow.dst_port.get());
        send_segment(server, client, set_syn_and_ack_flags)
    };
    let results: Vec<io::Result<()>> = flows.iter().map(provoke).collect();
    results.into_iter().collect()
}

/// Resets established TCP connections of this host's sockets, each given as (local address, peer
/// address), and returns how many were reset. A connection is not reset if its packets pass no
/// interface, because the socket's challenge ACK must be captured there.
///
/// # Errors
///
/// Fails without `CAP_NET_RAW`.
pub fn reset_host_tcp_connections(connections: &[(SocketAddr, SocketAddr)]) -> io::Result<usize> {
    let mut clients_by_server: BTreeMap<SocketAddr, Vec<SocketAddr>> = BTreeMap::new();
    for &(client, server) in connections {
        clients_by_server.entry(server).or_default().push(client);
    }
    let mut count = 0;
    for (server, clients) in clients_by_server {
        let capture = capture_segments_to(server)?;
        for batch in clients.chunks(BATCH_LEN) {
            count += reset_clients(&capture, server, batch)?;
        }
    }
    Ok(count)
}

fn reset_clients(
    mut capture: &Socket,
    server: SocketAddr,
    clients: &[SocketAddr],
) -> io::Result<usize> {
    let mut waiting: BTreeSet<&SocketAddr> = clients.iter().collect();
    for &client in clients {
        send_segment(server, client, set_syn_and_ack_flags)?;
    }
    let (started_at, mut buffer) = (Instant::now(), [0; CAPTURE_LEN]);
    while !waiting.is_empty() && started_at.elapsed() < CHALLENGE_TIMEOUT {
        let length = match capture.read(&mut buffer) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            length => length?,
        };
        if let Some((client, acknowledged)) = parse_ack_to(server, &buffer[..length])
            && waiting.remove(&client)
        {
            send_segment(server, client, |header| {
                (header.rst, header.sequence_number) = (true, acknowledged);
            })?;
        }
    }
    Ok(clients.len() - waiting.len())
}

/// Opens a socket that receives, from all interfaces, the packets to the port of `server`. It assumes
/// that they have no IP options or extension headers.
fn capture_segments_to(server: SocketAddr) -> io::Result<Socket> {
    // Classic BPF opcodes, from bpf_common.h.
    const LOAD_HALF_WORD: u16 = 0x28;
    const JUMP_IF_EQUAL: u16 = 0x15;
    const RETURN: u16 = 0x06;
    let port_offset = if server.is_ipv4() { 22 } else { 42 };
    let protocol = Protocol::from(i32::from((ETH_P_ALL as u16).to_be()));
    let socket = Socket::new(Domain::PACKET, Type::DGRAM, Some(protocol))?;
    socket.attach_filter(&[
        SockFilter::new(LOAD_HALF_WORD, 0, 0, port_offset),
        SockFilter::new(JUMP_IF_EQUAL, 0, 1, server.port().into()),
        SockFilter::new(RETURN, 0, 0, CAPTURE_LEN as u32),
        SockFilter::new(RETURN, 0, 0, 0),
    ])?;
    socket.set_read_timeout(Some(CHALLENGE_TIMEOUT))?;
    Ok(socket)
}

/// Returns the sender and the acknowledgment number of `packet`, if it is an ACK to `server`.
fn parse_ack_to(server: SocketAddr, packet: &[u8]) -> Option<(SocketAddr, u32)> {
    let headers = LaxPacketHeaders::from_ip(packet).ok()?;
    let (from, to): (IpAddr, IpAddr) = match headers.net? {
        NetHeaders::Ipv4(ip, _) => (ip.source.into(), ip.destination.into()),
        NetHeaders::Ipv6(ip, _) => (ip.source.into(), ip.destination.into()),
        NetHeaders::Arp(_) => return None,
    };
    let TransportHeader::Tcp(tcp) = headers.transport? else {
        return None;
    };
    let client = SocketAddr::new(from, tcp.source_port);
    (tcp.ack && SocketAddr::new(to, tcp.destination_port) == server)
        .then_some((client, tcp.acknowledgment_number))
}

fn set_syn_and_ack_flags(header: &mut TcpHeader) {
    (header.syn, header.ack) = (true, true);
}

fn send_segment(
    from: SocketAddr,
    to: SocketAddr,
    complete_header: impl FnOnce(&mut TcpHeader),
) -> io::Result<()> {
    let network = match (from.ip(), to.ip()) {
        (IpAddr::V4(from), IpAddr::V4(to)) => {
            PacketBuilder::ipv4(from.octets(), to.octets(), HOP_LIMIT)
        }
        (IpAddr::V6(from), IpAddr::V6(to)) => {
            PacketBuilder::ipv6(from.octets(), to.octets(), HOP_LIMIT)
        }
        _ => return Err(io::ErrorKind::InvalidInput.into()),
    };
    let mut header = TcpHeader::new(from.port(), to.port(), 0, 0);
    complete_header(&mut header);
    let mut packet = Vec::new();
    let written = network.tcp_header(header).write(&mut packet, &[]);
    written.map_err(io::Error::other)?;
    let destination = SocketAddr::new(to.ip(), 0);
    let domain = Domain::for_address(destination);
    let socket = Socket::new(domain, Type::RAW.nonblocking(), Some(IPPROTO_RAW.into()))?;
    socket.send_to(&packet, &destination.into()).map(drop)
}
