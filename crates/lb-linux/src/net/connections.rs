//! The connections that the kernel's stack has open: conntrack entries and connected sockets.

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    ops::ControlFlow,
};

use lb_common::{Port, Protocol, Tuple};
use netlink_packet_netfilter::{NetfilterProtoFamily, conntrack::ConntrackMessage};
use netlink_packet_sock_diag::{
    AF_INET, AF_INET6, SockDiagMessage,
    inet::{ExtensionFlags, InetRequest, InetResponse, SocketId, StateFlags, nlas::Nla},
};
use rtnetlink::{
    packet_core::{NLM_F_DUMP, NLM_F_REQUEST},
    sys::protocols::NETLINK_SOCK_DIAG,
};

use super::{
    blocking_request::send_blocking_request,
    conntrack::{relax_conntrack_window_checks_and_timeout, remove_conntrack_entry},
    conntrack_limits::accept_resets_behind_acknowledged_data,
    conntrack_limits::is_conntrack_in_use,
    netfilter::{Attributes, send_netfilter_request},
};

/// Conntrack's longest timeout for a connection that is not established, in seconds.
const MAX_UNESTABLISHED_TIMEOUT_SECS: u32 = 300;

// From linux/netfilter/nfnetlink_conntrack.h.
const CTA_TUPLE_ORIG: u16 = 1;
const CTA_TUPLE_REPLY: u16 = 2;
const CTA_PROTOINFO: u16 = 4;
const CTA_TIMEOUT: u16 = 7;
const CTA_TUPLE_IP: u16 = 1;
const CTA_TUPLE_PROTO: u16 = 2;
/// The attributes of the source address, for IPv4 and IPv6.
const CTA_IP_SRC: [u16; 2] = [1, 3];
/// The attributes of the destination address, for IPv4 and IPv6.
const CTA_IP_DST: [u16; 2] = [2, 4];
const CTA_PROTO_NUM: u16 = 1;
const CTA_PROTO_SRC_PORT: u16 = 2;
const CTA_PROTO_DST_PORT: u16 = 3;
const CTA_PROTOINFO_TCP: u16 = 1;
const CTA_PROTOINFO_TCP_STATE: u16 = 1;

// From linux/netfilter/nf_conntrack_tcp.h.
const TCP_CONNTRACK_LAST_ACK: u8 = 6;
const TCP_CONNTRACK_TIME_WAIT: u8 = 7;
const TCP_CONNTRACK_CLOSE: u8 = 8;

/// A connection of the kernel's network stack, identified by the tuple of each direction before any
/// NAT.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Connection {
    /// The tuple of packets from the side that opened the connection. For a socket, this is the
    /// local side.
    pub original: Tuple,
    /// The tuple of packets in the reply direction.
    pub reply: Tuple,
    /// How far the connection has come.
    pub phase: ConnectionPhase,
}

/// The phase of a [`Connection`], which tells how long it may still send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnectionPhase {
    /// A UDP flow, or a connection that is opening or closing.
    Transient,
    /// An established TCP or SCTP connection, which may stay idle for a long time.
    Established,
    /// A TCP connection that has been reset, or whose two sides have sent FIN.
    Closed,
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
    let request = ConntrackMessage::Get(Vec::new());
    let all_families = NetfilterProtoFamily::Unspec;
    send_netfilter_request(request, NLM_F_DUMP, all_families, |_, entry| {
        if let Some(connection) = parse_conntrack_entry(entry) {
            visit(connection);
        }
        ControlFlow::Continue(())
    })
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
    if requests.is_empty() {
        return Ok(());
    }
    requests
        .iter()
        .try_for_each(relax_conntrack_window_checks_and_timeout)?;
    accept_resets_behind_acknowledged_data()
}

/// Removes the conntrack entries of the UDP flows to `addresses` whose NAT no longer fits, and returns the
/// clients' tuples. If the addresses `are_local` now, those are the masqueraded flows, and otherwise the others.
///
/// # Errors
///
/// Fails if the kernel refuses the dump or a removal.
pub fn remove_udp_entries_of_moved_addresses(
    addresses: &BTreeSet<IpAddr>,
    are_local: bool,
) -> io::Result<Vec<Tuple>> {
    let mut requests = Vec::new();
    for_each_conntrack_entry(|connection| {
        let (original, reply) = (connection.original, connection.reply);
        let is_masqueraded = reply.dst != original.src;
        if reply.src == original.dst
            && is_masqueraded == are_local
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
    let states = StateFlags::ESTABLISHED | StateFlags::CLOSE_WAIT | StateFlags::FIN_WAIT2;
    for protocol in [Protocol::Tcp, Protocol::Udp] {
        for family in [AF_INET, AF_INET6] {
            let sockets = match dump_sockets(family, protocol, states.clone()) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                sockets => sockets?,
            };
            for id in sockets.map(|socket| socket.header.socket_id) {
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
                    phase: match protocol {
                        Protocol::Tcp => ConnectionPhase::Established,
                        _ => ConnectionPhase::Transient,
                    },
                });
            }
        }
    }
    Ok(())
}

/// Returns the addresses on which sockets of this network namespace listen, or for UDP are bound without a peer.
/// A dual-stack socket appears once for each family.
///
/// # Errors
///
/// Fails if the kernel refuses the dump, as it does without the module `tcp_diag`.
pub fn list_listeners(protocol: Protocol) -> io::Result<Vec<Listener>> {
    let state = match protocol {
        Protocol::Udp => StateFlags::CLOSE,
        _ => StateFlags::LISTEN,
    };
    let dump = |family| dump_sockets(family, protocol, state.clone());
    let mut listeners = Vec::new();
    for socket in dump(AF_INET)?.chain(dump(AF_INET6)?) {
        let id = &socket.header.socket_id;
        let listen_at = |ip: IpAddr| Listener {
            addr: (ip, id.source_port).into(),
            uid: socket.header.uid,
        };
        listeners.push(listen_at(id.source_address.to_canonical()));
        if id.source_address.is_unspecified() && socket.nlas.contains(&Nla::SkV6Only(false)) {
            listeners.push(listen_at(Ipv4Addr::UNSPECIFIED.into()));
        }
    }
    Ok(listeners)
}

/// A socket that takes any client.
#[derive(Clone, Copy, Debug)]
pub struct Listener {
    /// The address to which the socket is bound.
    pub addr: SocketAddr,
    /// The user who has created the socket.
    pub uid: u32,
}

impl Listener {
    /// Returns whether the socket is bound to `destination`, or to its port on all addresses of its family.
    pub fn receives(&self, destination: SocketAddr) -> bool {
        let (own, ip) = (self.addr.ip(), destination.ip());
        self.addr.port() == destination.port()
            && (own == ip || own.is_unspecified() && own.is_ipv4() == ip.is_ipv4())
    }
}

fn dump_sockets(
    family: u8,
    protocol: Protocol,
    states: StateFlags,
) -> io::Result<impl Iterator<Item = Box<InetResponse>>> {
    let request = SockDiagMessage::InetRequest(InetRequest {
        family,
        protocol: protocol as u8,
        extensions: ExtensionFlags::empty(),
        states,
        socket_id: match family {
            AF_INET => SocketId::new_v4(),
            _ => SocketId::new_v6(),
        },
    });
    let responses = send_blocking_request(NETLINK_SOCK_DIAG, NLM_F_REQUEST | NLM_F_DUMP, request)?;
    Ok(responses.into_iter().filter_map(|response| match response {
        SockDiagMessage::InetResponse(response) => Some(response),
        _ => None,
    }))
}

pub(super) fn parse_conntrack_entry(entry: Attributes<'_>) -> Option<Connection> {
    Some(Connection {
        original: parse_tuple(entry.get_nested(CTA_TUPLE_ORIG))?,
        reply: parse_tuple(entry.get_nested(CTA_TUPLE_REPLY))?,
        phase: parse_phase(entry),
    })
}

fn parse_phase(entry: Attributes<'_>) -> ConnectionPhase {
    let tcp = entry
        .get_nested(CTA_PROTOINFO)
        .get_nested(CTA_PROTOINFO_TCP);
    let tcp_state = tcp.get_bytes(CTA_PROTOINFO_TCP_STATE);
    match (tcp_state, entry.get_u32(CTA_TIMEOUT)) {
        (Some([TCP_CONNTRACK_LAST_ACK | TCP_CONNTRACK_TIME_WAIT | TCP_CONNTRACK_CLOSE]), _) => {
            ConnectionPhase::Closed
        }
        (_, Some(..=MAX_UNESTABLISHED_TIMEOUT_SECS)) => ConnectionPhase::Transient,
        // An entry that is offloaded to a flowtable has no timeout.
        (_, Some(_) | None) => ConnectionPhase::Established,
    }
}

fn parse_tuple(tuple: Attributes<'_>) -> Option<Tuple> {
    let network = tuple.get_nested(CTA_TUPLE_IP);
    let transport = tuple.get_nested(CTA_TUPLE_PROTO);
    let address = |kinds: &[u16]| {
        let (_, octets) = network.iter().find(|(kind, _)| kinds.contains(kind))?;
        let v4 = <[u8; 4]>::try_from(octets).map(IpAddr::from);
        v4.or_else(|_| <[u8; 16]>::try_from(octets).map(IpAddr::from))
            .ok()
    };
    let port = |kind| {
        let octets = transport.get_bytes(kind)?.try_into().ok()?;
        Some(Port::new(u16::from_be_bytes(octets)))
    };
    Some(Tuple::new(
        address(&CTA_IP_SRC)?.into(),
        port(CTA_PROTO_SRC_PORT)?,
        address(&CTA_IP_DST)?.into(),
        port(CTA_PROTO_DST_PORT)?,
        *transport.get_bytes(CTA_PROTO_NUM)?.first()?,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tcp_socket_is_listed_if_it_listens_and_not_if_it_is_connected() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let client = std::net::TcpStream::connect(address).unwrap();
        let listeners = list_listeners(Protocol::Tcp).unwrap();
        let is_listed = |addr| listeners.iter().any(|listener| listener.addr == addr);
        assert!(is_listed(address) && !is_listed(client.local_addr().unwrap()));
    }
}
