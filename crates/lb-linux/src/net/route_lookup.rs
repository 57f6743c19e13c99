//! Route lookups for single destinations (`ip route get`). Their cost does not depend on the size
//! of the routing table, which is never dumped.

use std::{io, net::IpAddr};

use nix::{errno::Errno, libc::MSG_DONTWAIT};
use rtnetlink::{
    packet_core::{NLM_F_ACK, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload},
    packet_route::{
        RouteNetlinkMessage,
        route::{RouteAttribute, RouteFlags, RouteMessage},
    },
    sys::{Socket, protocols::NETLINK_ROUTE},
};

use super::{
    blocking_request::send_blocking_request,
    error::{NetError, Result},
    route::Route,
};

/// The number of requests in one datagram. Their replies, of up to 8 kB of kernel memory each, must
/// fit into the socket's receive buffer.
const LOOKUPS_PER_DATAGRAM: usize = 16;
/// The size of the largest reply to a route lookup.
const MAX_REPLY_LEN: usize = 8 * 1024;

/// Returns the route of a packet from `source`, which arrives on the interface `ingress` or which the host
/// sends. It is unreachable also if the reverse path filter drops the packet, or IPv4 forwarding is off.
///
/// # Errors
///
/// Fails if the kernel cannot be asked.
pub fn look_up_packet_route(
    source: Option<IpAddr>,
    destination: IpAddr,
    ingress: Option<u32>,
) -> io::Result<Route> {
    look_up_route_with_tos(source, destination, ingress, 0)
}

/// Does the work of [`look_up_packet_route`] for a packet with a type of service or traffic class.
pub(super) fn look_up_route_with_tos(
    source: Option<IpAddr>,
    destination: IpAddr,
    ingress: Option<u32>,
    tos: u8,
) -> io::Result<Route> {
    let mut request = Route::lookup_request(destination);
    request.header.tos = tos;
    if let Some(source) = source {
        request.header.source_prefix_length = request.header.destination_prefix_length;
        request
            .attributes
            .push(RouteAttribute::Source(source.into()));
    }
    request.attributes.extend(ingress.map(RouteAttribute::Iif));
    Ok(request_route(request)?.map_or(Route::UNREACHABLE, Route::from))
}

/// Returns whether no route matches `destination`. One of type unreachable, prohibit or blackhole matches,
/// and may be a ban.
///
/// # Errors
///
/// Fails if the kernel cannot be asked.
pub fn lacks_route_to(destination: IpAddr) -> io::Result<bool> {
    let request = RouteNetlinkMessage::GetRoute(Route::lookup_request(destination));
    let Err(error) = send_blocking_request(NETLINK_ROUTE, NLM_F_REQUEST | NLM_F_ACK, request)
    else {
        return Ok(false);
    };
    match error.raw_os_error().map(Errno::from_raw) {
        Some(errno) if Route::is_unreachable_errno(errno) => Ok(errno == Errno::ENETUNREACH),
        _ => Err(error),
    }
}

/// Returns the FIB entry that a socket would use for `destination` if it were bound to `egress`.
pub(super) fn look_up_fib_entry_via(
    destination: IpAddr,
    egress: u32,
) -> io::Result<Option<RouteMessage>> {
    let mut request = Route::lookup_request(destination);
    request.header.flags |= RouteFlags::FibMatch | RouteFlags::LookupTable;
    request.attributes.push(RouteAttribute::Oif(egress));
    request_route(request)
}

fn request_route(request: RouteMessage) -> io::Result<Option<RouteMessage>> {
    let request = RouteNetlinkMessage::GetRoute(request);
    let is_refusal =
        |errno| matches!(errno, Errno::EXDEV | Errno::ENODEV) || Route::is_unreachable_errno(errno);
    match send_blocking_request(NETLINK_ROUTE, NLM_F_REQUEST | NLM_F_ACK, request)
        .map(|mut routes| routes.pop())
    {
        Ok(Some(RouteNetlinkMessage::NewRoute(route))) => Ok(Some(route)),
        Err(error)
            if !error
                .raw_os_error()
                .map(Errno::from_raw)
                .is_some_and(is_refusal) =>
        {
            Err(error)
        }
        _ => Ok(None),
    }
}

/// A netlink socket for route lookups. The kernel queues the replies before `send` returns, so a
/// lookup neither waits nor times out.
pub(super) struct RouteLookupSocket {
    socket: Socket,
    next_sequence_number: u32,
}

impl RouteLookupSocket {
    pub(super) fn open() -> Result<Self> {
        Ok(Self {
            socket: Socket::new(NETLINK_ROUTE).map_err(NetError::Socket)?,
            next_sequence_number: 0,
        })
    }

    /// Returns the kernel's answer for each of `destinations`, or `None` where there is no route.
    pub(super) fn look_up(
        &mut self,
        destinations: &[IpAddr],
        flags: RouteFlags,
    ) -> Result<Vec<Option<RouteMessage>>> {
        let mut routes = Vec::with_capacity(destinations.len());
        let mut buffer = Vec::with_capacity(MAX_REPLY_LEN);
        for batch in destinations.chunks(LOOKUPS_PER_DATAGRAM) {
            let mut sequence_number = self.next_sequence_number;
            self.send_requests(batch, flags).map_err(NetError::Socket)?;
            for destination in batch {
                let reply = self.receive_reply(sequence_number, &mut buffer);
                routes.push(match reply.map_err(NetError::Socket)? {
                    NetlinkPayload::InnerMessage(RouteNetlinkMessage::NewRoute(route)) => {
                        Some(route)
                    }
                    NetlinkPayload::Error(error)
                        if !Route::is_unreachable_errno(Errno::from_raw(-error.raw_code())) =>
                    {
                        return Err(NetError::Request {
                            description: format!("the route to {destination}"),
                            source: rtnetlink::Error::NetlinkError(error),
                        });
                    }
                    _ => None,
                });
                sequence_number = sequence_number.wrapping_add(1);
            }
        }
        Ok(routes)
    }

    fn send_requests(&mut self, destinations: &[IpAddr], flags: RouteFlags) -> io::Result<()> {
        let mut datagram = Vec::new();
        for &destination in destinations {
            let mut route = Route::lookup_request(destination);
            route.header.flags |= flags;
            let mut request = NetlinkMessage::from(RouteNetlinkMessage::GetRoute(route));
            request.header.flags = NLM_F_REQUEST;
            request.header.sequence_number = self.next_sequence_number;
            self.next_sequence_number = self.next_sequence_number.wrapping_add(1);
            request.finalize();
            let start = datagram.len();
            datagram.resize(start + request.buffer_len(), 0);
            request.serialize(&mut datagram[start..]);
        }
        self.socket.send(&datagram, 0).map(drop)
    }

    /// Returns the reply with this sequence number. Skips the replies that a failed batch has left.
    fn receive_reply(
        &self,
        sequence_number: u32,
        buffer: &mut Vec<u8>,
    ) -> io::Result<NetlinkPayload<RouteNetlinkMessage>> {
        loop {
            buffer.clear();
            self.socket.recv(buffer, MSG_DONTWAIT)?;
            let reply = NetlinkMessage::deserialize(buffer).map_err(io::Error::other)?;
            if reply.header.sequence_number == sequence_number {
                return Ok(reply.payload);
            }
        }
    }
}
