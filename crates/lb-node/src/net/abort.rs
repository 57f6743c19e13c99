//! Ends TCP connections whose server cannot be relied on to end them.

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, SocketAddr},
};

use etherparse::PacketBuilder;
use lb_common::{Protocol, Tuple};
use netlink_packet_sock_diag::{
    AF_INET, AF_INET6, SockDiagMessage,
    inet::{ExtensionFlags, InetRequest, SocketId, StateFlags},
};
use nix::{errno::Errno, libc::IPPROTO_RAW};
use rtnetlink::{
    packet_core::{
        NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST, NetlinkDeserializable, NetlinkHeader, NetlinkPayload,
        NetlinkSerializable,
    },
    sys::protocols::NETLINK_SOCK_DIAG,
};
use socket2::{Domain, Socket, Type};

use super::blocking_request::send_blocking_request;

/// The netlink message type from linux/sock_diag.h.
const SOCK_DESTROY: u16 = 21;
const HOP_LIMIT: u8 = 64;

/// Sends the client of each flow a SYN-ACK in the name of the frontend. A client with an established
/// connection answers with a challenge ACK (RFC 5961 section 4.2), which has the sequence number
/// that a reset needs. Unlike a bare ACK outside the window, a SYN-ACK passes conntrack.
///
/// # Errors
///
/// Returns the first failure, after trying all flows.
pub fn provoke_challenge_acks(flows: &[Tuple]) -> io::Result<()> {
    let results: Vec<io::Result<()>> = flows.iter().map(send_syn_ack).collect();
    results.into_iter().collect()
}

fn send_syn_ack(flow: &Tuple) -> io::Result<()> {
    let client = SocketAddr::new(flow.src.to_ip(), 0);
    let network = match (flow.dst.to_ip(), client.ip()) {
        (IpAddr::V4(from), IpAddr::V4(to)) => {
            PacketBuilder::ipv4(from.octets(), to.octets(), HOP_LIMIT)
        }
        (IpAddr::V6(from), IpAddr::V6(to)) => {
            PacketBuilder::ipv6(from.octets(), to.octets(), HOP_LIMIT)
        }
        _ => return Err(io::ErrorKind::InvalidInput.into()),
    };
    let segment = network.tcp(flow.dst_port.get(), flow.src_port.get(), 0, 0);
    let mut packet = Vec::new();
    let written = segment.syn().ack(0).write(&mut packet, &[]);
    written.map_err(io::Error::other)?;
    let domain = Domain::for_address(client);
    let socket = Socket::new(domain, Type::RAW.nonblocking(), Some(IPPROTO_RAW.into()))?;
    socket.send_to(&packet, &client.into()).map(drop)
}

/// Aborts the TCP sockets of this network namespace that are connected or connecting to one of
/// `servers`, as `ss --kill` does. Returns their number.
///
/// # Errors
///
/// Fails without `CAP_NET_ADMIN`, and on a kernel without `CONFIG_INET_DIAG_DESTROY`.
pub fn abort_sockets_to(servers: &BTreeSet<SocketAddr>) -> io::Result<usize> {
    let mut count = 0;
    for (family, any_socket) in [
        (AF_INET, SocketId::new_v4()),
        (AF_INET6, SocketId::new_v6()),
    ] {
        let build_request = |socket_id| {
            SockDiagMessage::InetRequest(InetRequest {
                family,
                protocol: Protocol::Tcp as u8,
                extensions: ExtensionFlags::empty(),
                states: StateFlags::ESTABLISHED | StateFlags::SYN_SENT,
                socket_id,
            })
        };
        let dump = build_request(any_socket);
        for response in send_blocking_request(NETLINK_SOCK_DIAG, NLM_F_REQUEST | NLM_F_DUMP, dump)?
        {
            let SockDiagMessage::InetResponse(response) = response else {
                continue;
            };
            let id = response.header.socket_id;
            let peer = SocketAddr::new(id.destination_address.to_canonical(), id.destination_port);
            if servers.contains(&peer) && destroy_socket(DestroyRequest(build_request(id)))? {
                count += 1;
            }
        }
    }
    Ok(count)
}

/// Returns false if the socket has been closed since it was listed.
fn destroy_socket(request: DestroyRequest) -> io::Result<bool> {
    let result = send_blocking_request(NETLINK_SOCK_DIAG, NLM_F_REQUEST | NLM_F_ACK, request);
    let errno = result.as_ref().err().and_then(io::Error::raw_os_error);
    match errno.map(Errno::from_raw) {
        Some(Errno::ENOENT | Errno::ESTALE) => Ok(false),
        _ => result.map(|_| true),
    }
}

/// A sock_diag request with the type [`SOCK_DESTROY`], which `netlink-packet-sock-diag` cannot send.
struct DestroyRequest(SockDiagMessage);

impl NetlinkSerializable for DestroyRequest {
    fn message_type(&self) -> u16 {
        SOCK_DESTROY
    }

    fn buffer_len(&self) -> usize {
        NetlinkSerializable::buffer_len(&self.0)
    }

    fn serialize(&self, buffer: &mut [u8]) {
        self.0.serialize(buffer);
    }
}

impl NetlinkDeserializable for DestroyRequest {
    type Error = <SockDiagMessage as NetlinkDeserializable>::Error;

    fn deserialize(header: &NetlinkHeader, payload: &[u8]) -> Result<Self, Self::Error> {
        SockDiagMessage::deserialize(header, payload).map(Self)
    }
}

impl From<DestroyRequest> for NetlinkPayload<DestroyRequest> {
    fn from(request: DestroyRequest) -> Self {
        Self::InnerMessage(request)
    }
}
