//! Destroys sockets of the node's processes and pods in any network namespace, with `SOCK_DESTROY`
//! of sock_diag(7).
//!
//! A connected UDP socket keeps its peer address even after that backend is gone. Destroying the
//! socket makes its owner open a new one: a pending receive fails with ECONNABORTED, and a send
//! fails with EDESTADDRREQ.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io,
    net::SocketAddr,
    os::unix::fs::MetadataExt,
    path::PathBuf,
    thread,
};

use netlink_packet_sock_diag::{
    AF_INET, AF_INET6, IPPROTO_UDP, SockDiagDestroy, SockDiagMessage,
    inet::{ExtensionFlags, InetRequest, SocketId, StateFlags},
};
use nix::{
    errno::Errno,
    sched::{CloneFlags, setns},
};
use rtnetlink::{
    packet_core::{
        NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST, NetlinkDeserializable, NetlinkHeader, NetlinkMessage,
        NetlinkPayload, NetlinkSerializable,
    },
    sys::{Socket, SocketAddr as NetlinkAddr, protocols::NETLINK_SOCK_DIAG},
};

/// A set of connected UDP sockets, as (socket cookie, peer address). The cookie (`SO_COOKIE`) is
/// unique across all network namespaces.
pub type ConnectedUdpSockets = BTreeSet<(u64, SocketAddr)>;

/// Destroys those of `sockets` that still exist, and returns their number. This call blocks.
///
/// A separate thread enters the network namespace of every process in /proc, which needs
/// `CAP_SYS_ADMIN`.
///
/// # Errors
///
/// Fails if a namespace cannot be entered, or if the kernel lacks `CONFIG_INET_DIAG_DESTROY`.
pub fn destroy_udp_sockets(sockets: &ConnectedUdpSockets) -> io::Result<usize> {
    if sockets.is_empty() {
        return Ok(0);
    }
    let destroy_in_all_namespaces = || -> io::Result<usize> {
        let counts = list_network_namespaces()?.into_iter().map(|path| {
            // A process that has exited in the meantime has no sockets.
            let Ok(namespace) = File::open(path) else {
                return Ok(0);
            };
            setns(namespace, CloneFlags::CLONE_NEWNET)?;
            destroy_in_current_namespace(sockets)
        });
        // Try every namespace, even if an earlier one failed.
        let counts: Vec<io::Result<usize>> = counts.collect();
        counts.into_iter().sum()
    };
    thread::scope(|scope| {
        let joined = scope.spawn(destroy_in_all_namespaces).join();
        joined.unwrap_or_else(|_| Err(io::Error::other("the thread panicked")))
    })
}

/// Returns one path for each network namespace that contains a process.
fn list_network_namespaces() -> io::Result<Vec<PathBuf>> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir("/proc")? {
        let path = entry?.path().join("ns/net");
        // An error means that the entry is not a process, or that the process has exited.
        if let Ok(file) = fs::metadata(&path) {
            found.entry(file.ino()).or_insert(path);
        }
    }
    Ok(found.into_values().collect())
}

fn destroy_in_current_namespace(sockets: &ConnectedUdpSockets) -> io::Result<usize> {
    let mut destroyed = 0;
    for (family, wildcard_id) in [
        (AF_INET, SocketId::new_v4()),
        (AF_INET6, SocketId::new_v6()),
    ] {
        for id in list_connected_udp_sockets(family, wildcard_id)? {
            // An IPv6 socket reports an IPv4 peer as an IPv4-mapped address.
            let peer = id.destination_address.to_canonical();
            let peer = SocketAddr::new(peer, id.destination_port);
            if sockets.contains(&(cookie_to_u64(id.cookie), peer)) {
                destroyed += usize::from(destroy_socket(family, id)?);
            }
        }
    }
    Ok(destroyed)
}

/// Lists the connected UDP sockets of the current network namespace.
fn list_connected_udp_sockets(family: u8, wildcard_id: SocketId) -> io::Result<Vec<SocketId>> {
    let request = SockDiagMessage::InetRequest(udp_diag_request(family, wildcard_id));
    let answers = query_sock_diag(NLM_F_REQUEST | NLM_F_DUMP, request)?;
    let ids = answers.into_iter().filter_map(|answer| match answer {
        SockDiagMessage::InetResponse(response) => Some(response.header.socket_id),
        _ => None,
    });
    Ok(ids.collect())
}

/// Destroys one socket. Returns `false` if it no longer exists.
fn destroy_socket(family: u8, id: SocketId) -> io::Result<bool> {
    let request = SockDiagMessage::InetRequest(udp_diag_request(family, id));
    match query_sock_diag(NLM_F_REQUEST | NLM_F_ACK, SockDiagDestroy::new(request)) {
        Ok(_) => Ok(true),
        // The socket was closed, or is now connected to another peer.
        Err(error) if error.raw_os_error() == Some(Errno::ENOENT as i32) => Ok(false),
        Err(error) => Err(error),
    }
}

fn udp_diag_request(family: u8, socket_id: SocketId) -> InetRequest {
    InetRequest {
        family,
        protocol: IPPROTO_UDP,
        extensions: ExtensionFlags::empty(),
        states: StateFlags::ESTABLISHED,
        socket_id,
    }
}

/// Converts a sock_diag cookie to a number. The cookie is two 32-bit words, low word first.
fn cookie_to_u64(cookie: [u8; 8]) -> u64 {
    let [a, b, c, d, e, f, g, h] = cookie;
    let (low, high) = ([a, b, c, d], [e, f, g, h]);
    u64::from(u32::from_ne_bytes(low)) | u64::from(u32::from_ne_bytes(high)) << 32
}

/// Sends a sock_diag request and collects all responses.
pub(super) fn query_sock_diag<M>(flags: u16, message: M) -> io::Result<Vec<SockDiagMessage>>
where
    M: NetlinkSerializable + NetlinkDeserializable + Into<NetlinkPayload<M>>,
{
    let socket = Socket::new(NETLINK_SOCK_DIAG)?;
    socket.connect(&NetlinkAddr::new(0, 0))?;
    let mut header = NetlinkHeader::default();
    header.flags = flags;
    let mut message = NetlinkMessage::new(header, message.into());
    message.finalize();
    let mut bytes = vec![0; message.buffer_len()];
    message.serialize(&mut bytes);
    socket.send(&bytes, 0)?;
    let mut answers = Vec::new();
    loop {
        let (bytes, _) = socket.recv_from_full()?;
        let mut rest = bytes.as_slice();
        while !rest.is_empty() {
            let answer =
                NetlinkMessage::<SockDiagMessage>::deserialize(rest).map_err(io::Error::other)?;
            let length = (answer.header.length as usize).next_multiple_of(4).max(4);
            rest = rest.get(length..).unwrap_or_default();
            match answer.payload {
                NetlinkPayload::InnerMessage(answer) => answers.push(answer),
                NetlinkPayload::Done(_) => return Ok(answers),
                NetlinkPayload::Error(error) if error.code.is_none() => return Ok(answers),
                NetlinkPayload::Error(error) => return Err(error.to_io()),
                _ => {}
            }
        }
    }
}
