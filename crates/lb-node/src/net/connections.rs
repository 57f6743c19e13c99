//! The connections that the kernel's stack has open: conntrack entries and connected sockets.

use std::{collections::BTreeSet, io, net::IpAddr};

use lb_common::{Port, Protocol, Tuple};
use netlink_packet_sock_diag::{
    AF_INET, AF_INET6, SockDiagMessage,
    inet::{ExtensionFlags, InetRequest, SocketId, StateFlags},
};
use rtnetlink::{
    packet_core::{
        ErrorBuffer, NLM_F_DUMP, NLM_F_REQUEST, NLMSG_DONE, NLMSG_ERROR, NetlinkBuffer,
        NlasIterator,
    },
    sys::{
        Socket, SocketAddr as NetlinkAddr,
        protocols::{NETLINK_NETFILTER, NETLINK_SOCK_DIAG},
    },
};

use super::{
    blocking_request::send_blocking_request,
    conntrack::{
        CTA_IP_DST, CTA_IP_SRC, CTA_PROTO_DST_PORT, CTA_PROTO_NUM, CTA_PROTO_SRC_PORT, CTA_TIMEOUT,
        CTA_TUPLE_IP, CTA_TUPLE_ORIG, CTA_TUPLE_PROTO, CTA_TUPLE_REPLY,
        relax_conntrack_window_checks_and_timeout, remove_conntrack_entry,
    },
    conntrack_limits::is_conntrack_in_use,
};

/// Conntrack's longest timeout for a connection that is not established, in seconds.
const MAX_UNESTABLISHED_TIMEOUT_SECS: u32 = 300;

// From linux/netfilter/nfnetlink.h and nfnetlink_conntrack.h.
const IPCTNL_MSG_CT_GET: u16 = 1 << 8 | 1;
const NFGENMSG_LEN: usize = 4;

/// A connection of the kernel's network stack, identified by the tuple of each direction before any
/// NAT.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Connection {
    /// The tuple of packets from the side that opened the connection. For a socket, this is the
    /// local side.
    pub original: Tuple,
    /// The tuple of packets in the reply direction.
    pub reply: Tuple,
    /// Whether this is an established TCP or SCTP connection, which may stay idle for a long time.
    pub established: bool,
}

/// Calls `visit` for each conntrack entry of this network namespace that has ports.
///
/// # Errors
///
/// Fails if the kernel tracks connections but refuses to dump them.
pub fn for_each_conntrack_entry(mut visit: impl FnMut(Connection)) -> io::Result<()> {
    if !is_conntrack_in_use()? {
        return Ok(());
    }
    let socket = Socket::new(NETLINK_NETFILTER)?;
    socket.connect(&NetlinkAddr::new(0, 0))?;
    // An nfgenmsg of zeros asks for both families.
    let mut request = [0; 16 + NFGENMSG_LEN];
    let length = request.len() as u32;
    let mut header = NetlinkBuffer::new(&mut request[..]);
    header.set_length(length);
    header.set_message_type(IPCTNL_MSG_CT_GET);
    header.set_flags(NLM_F_REQUEST | NLM_F_DUMP);
    socket.send(&request, 0)?;
    loop {
        let (datagram, _) = socket.recv_from_full()?;
        let mut rest = datagram.as_slice();
        while !rest.is_empty() {
            let message = NetlinkBuffer::new_checked(&rest).map_err(io::Error::other)?;
            match message.message_type() {
                NLMSG_DONE => return Ok(()),
                NLMSG_ERROR => {
                    let error = ErrorBuffer::new_checked(message.payload());
                    let code = error.map_err(io::Error::other)?.code();
                    return Err(io::Error::from_raw_os_error(code.map_or(0, |c| -c.get())));
                }
                _ => parse_conntrack_entry(message.payload())
                    .into_iter()
                    .for_each(&mut visit),
            }
            let length = (message.length() as usize).next_multiple_of(4);
            rest = rest.get(length..).unwrap_or_default();
        }
    }
}

/// Relaxes conntrack's window checks and timeouts for the TCP connections to `vips` that have crossed a
/// bridge of this host. While this node holds a VIP, the packets to it bypass the bridge, so conntrack
/// misses them. Conntrack must still accept the connection when the VIP moves away and its packets
/// cross the bridge again.
///
/// # Errors
///
/// Fails if the kernel refuses the dump, or rejects a change.
pub fn relax_conntrack_for_bridged_connections(vips: &BTreeSet<IpAddr>) -> io::Result<()> {
    let mut requests = Vec::new();
    for_each_conntrack_entry(
        |Connection {
             original, reply, ..
         }| {
            let is_untranslated_tcp =
                original.protocol == Protocol::Tcp as u8 && reply == original.reversed();
            if is_untranslated_tcp && vips.contains(&original.dst.to_ip()) {
                requests.push(original);
            }
        },
    )?;
    requests
        .iter()
        .try_for_each(relax_conntrack_window_checks_and_timeout)
}

/// Removes the conntrack entries of the UDP flows that this host has masqueraded on their way to
/// `addresses`, and returns the clients' tuples.
///
/// # Errors
///
/// Fails if the kernel refuses the dump or a removal.
pub fn remove_masqueraded_udp_entries(addresses: &BTreeSet<IpAddr>) -> io::Result<Vec<Tuple>> {
    let mut requests = Vec::new();
    for_each_conntrack_entry(|connection| {
        let (original, reply) = (connection.original, connection.reply);
        let is_masqueraded = reply.src == original.dst && reply.dst != original.src;
        if is_masqueraded
            && original.protocol == Protocol::Udp as u8
            && addresses.contains(&original.dst.to_ip())
        {
            requests.push(original);
        }
    })?;
    requests.iter().try_for_each(remove_conntrack_entry)?;
    Ok(requests)
}

/// Calls `visit` for each connected TCP and UDP socket of this network namespace. Conntrack tracks
/// these sockets only on a host with stateful firewall rules.
///
/// # Errors
///
/// Fails if the kernel refuses the dump. A protocol whose sock_diag module is missing is skipped.
pub fn for_each_socket_connection(mut visit: impl FnMut(Connection)) -> io::Result<()> {
    for protocol in [Protocol::Tcp, Protocol::Udp] {
        for (family, socket_id) in [
            (AF_INET, SocketId::new_v4()),
            (AF_INET6, SocketId::new_v6()),
        ] {
            let request = SockDiagMessage::InetRequest(InetRequest {
                family,
                protocol: protocol as u8,
                extensions: ExtensionFlags::empty(),
                states: StateFlags::ESTABLISHED | StateFlags::CLOSE_WAIT | StateFlags::FIN_WAIT2,
                socket_id,
            });
            let responses =
                match send_blocking_request(NETLINK_SOCK_DIAG, NLM_F_REQUEST | NLM_F_DUMP, request)
                {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                    responses => responses?,
                };
            for response in responses {
                let SockDiagMessage::InetResponse(response) = response else {
                    continue;
                };
                let id = response.header.socket_id;
                let original = Tuple::new(
                    id.source_address.to_canonical().into(),
                    Port::new(id.source_port),
                    id.destination_address.to_canonical().into(),
                    Port::new(id.destination_port),
                    protocol as u8,
                );
                visit(Connection {
                    original,
                    reply: original.reversed(),
                    established: protocol == Protocol::Tcp,
                });
            }
        }
    }
    Ok(())
}

/// Parses a conntrack entry in place, because a busy node has hundreds of thousands.
fn parse_conntrack_entry(payload: &[u8]) -> Option<Connection> {
    let attributes = payload.get(NFGENMSG_LEN..)?;
    let timeout =
        find_attribute(attributes, &[CTA_TIMEOUT]).and_then(|value| value.try_into().ok());
    Some(Connection {
        original: parse_tuple(find_attribute(attributes, &[CTA_TUPLE_ORIG])?)?,
        reply: parse_tuple(find_attribute(attributes, &[CTA_TUPLE_REPLY])?)?,
        // An entry that is offloaded to a flowtable has no timeout.
        established: timeout
            .is_none_or(|seconds| u32::from_be_bytes(seconds) > MAX_UNESTABLISHED_TIMEOUT_SECS),
    })
}

fn parse_tuple(attributes: &[u8]) -> Option<Tuple> {
    let network = find_attribute(attributes, &[CTA_TUPLE_IP])?;
    let transport = find_attribute(attributes, &[CTA_TUPLE_PROTO])?;
    let address = |kinds: &[u16]| {
        let octets = find_attribute(network, kinds)?;
        let v4 = <[u8; 4]>::try_from(octets).map(IpAddr::from);
        v4.or_else(|_| <[u8; 16]>::try_from(octets).map(IpAddr::from))
            .ok()
    };
    let port = |kind| {
        let octets = find_attribute(transport, &[kind])?.try_into().ok()?;
        Some(Port::new(u16::from_be_bytes(octets)))
    };
    Some(Tuple::new(
        address(&CTA_IP_SRC)?.into(),
        port(CTA_PROTO_SRC_PORT)?,
        address(&CTA_IP_DST)?.into(),
        port(CTA_PROTO_DST_PORT)?,
        *find_attribute(transport, &[CTA_PROTO_NUM])?.first()?,
    ))
}

/// Returns the value of the first netlink attribute whose type is in `kinds`.
fn find_attribute<'a>(attributes: &'a [u8], kinds: &[u16]) -> Option<&'a [u8]> {
    let mut attributes = NlasIterator::new(attributes).map_while(Result::ok);
    let attribute = attributes.find(|attribute| kinds.contains(&attribute.kind()))?;
    let length = usize::from(attribute.length());
    attribute.into_inner().get(4..length)
}
