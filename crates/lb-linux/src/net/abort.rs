//! Aborts selected TCP sockets of this host, as `ss --kill` does. This ends connections whose server has
//! failed and may never close them.

use std::{
    io,
    net::SocketAddr,
    os::fd::{AsRawFd, BorrowedFd},
};

use lb_common::Protocol;
use netlink_packet_sock_diag::{
    AF_INET, AF_INET6, SockDiagMessage,
    inet::{ExtensionFlags, InetRequest, InetResponse, SocketId, StateFlags},
};
use nix::errno::Errno;
use rtnetlink::{
    packet_core::{
        DefaultNla, Emitable, NLA_F_NESTED, NLA_TYPE_MASK, NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST,
        NetlinkDeserializable, NetlinkHeader, NetlinkPayload, NetlinkSerializable, Nla,
        NlasIterator,
    },
    sys::protocols::NETLINK_SOCK_DIAG,
};

use super::{blocking_request::send_blocking_request, forged_segments::reset_host_tcp_connections};

/// The netlink message type from linux/sock_diag.h.
const SOCK_DESTROY: u16 = 21;
/// The attribute types from linux/inet_diag.h and linux/sock_diag.h.
const INET_DIAG_REQ_SK_BPF_STORAGES: u16 = 2;
const INET_DIAG_SK_BPF_STORAGES: u16 = 20;
const SK_DIAG_BPF_STORAGE_REQ_MAP_FD: u16 = 1;
const SK_DIAG_BPF_STORAGE: u16 = 1;
const SK_DIAG_BPF_STORAGE_MAP_VALUE: u16 = 3;

/// Aborts the connected or connecting TCP sockets of this network namespace that `should_abort`
/// selects, as `ss --kill` does. Returns their number.
///
/// `should_abort` gets the peer address to which the kernel has actually connected the socket, and the
/// socket's value in the BPF socket storage map `storage`.
///
/// # Errors
///
/// Fails without `CAP_NET_ADMIN` and `CAP_BPF`.
pub fn abort_sockets(
    storage: Option<BorrowedFd<'_>>,
    should_abort: impl Fn(SocketAddr, Option<&[u8]>) -> bool,
) -> io::Result<usize> {
    let mut count = 0;
    let mut indestructible = Vec::new();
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
        let dump = SockDiagMessageWithAttributes {
            message: build_request(any_socket),
            attributes: storage
                .map(encode_bpf_sk_storage_request)
                .unwrap_or_default(),
        };
        for response in send_blocking_request(NETLINK_SOCK_DIAG, NLM_F_REQUEST | NLM_F_DUMP, dump)?
        {
            let SockDiagMessage::InetResponse(response) = response.message else {
                continue;
            };
            let value = find_bpf_sk_storage_value(&response);
            let id = response.header.socket_id;
            let peer = SocketAddr::new(id.destination_address.to_canonical(), id.destination_port);
            if !should_abort(peer, value.as_deref()) {
                continue;
            }
            let local = SocketAddr::new(id.source_address.to_canonical(), id.source_port);
            match destroy_socket(build_request(id)) {
                // The kernel lacks `CONFIG_INET_DIAG_DESTROY`, as those of Raspberry Pi OS do.
                Err(error) if error.raw_os_error() == Some(Errno::EOPNOTSUPP as i32) => {
                    indestructible.push((local, peer));
                }
                destroyed => count += usize::from(destroyed?),
            }
        }
    }
    Ok(count + reset_host_tcp_connections(&indestructible)?)
}

/// Encodes the attribute that asks a dump for each socket's value in the map `storage`.
fn encode_bpf_sk_storage_request(storage: BorrowedFd<'_>) -> Vec<u8> {
    let encode = |kind, value| {
        let attribute = DefaultNla::new(kind, value);
        let mut bytes = vec![0; attribute.buffer_len()];
        attribute.emit(&mut bytes);
        bytes
    };
    let descriptor = storage.as_raw_fd().to_ne_bytes().to_vec();
    let map = encode(SK_DIAG_BPF_STORAGE_REQ_MAP_FD, descriptor);
    encode(INET_DIAG_REQ_SK_BPF_STORAGES | NLA_F_NESTED, map)
}

fn find_bpf_sk_storage_value(response: &InetResponse) -> Option<Vec<u8>> {
    let mut attributes = response.nlas.iter();
    let storages =
        attributes.find(|nla| nla.kind() & NLA_TYPE_MASK == INET_DIAG_SK_BPF_STORAGES)?;
    let mut bytes = vec![0; storages.value_len()];
    storages.emit_value(&mut bytes);
    let find_nested = |bytes: &[u8], kind| {
        let mut nested = NlasIterator::new(bytes).map_while(Result::ok);
        nested
            .find(|nla| nla.kind() == kind)
            .map(|nla| nla.value().to_vec())
    };
    find_nested(
        &find_nested(&bytes, SK_DIAG_BPF_STORAGE)?,
        SK_DIAG_BPF_STORAGE_MAP_VALUE,
    )
}

/// Destroys the socket that `request` identifies. Returns false if it has been closed since it was
/// listed.
fn destroy_socket(request: SockDiagMessage) -> io::Result<bool> {
    let request = DestroyRequest(request);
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

/// A sock_diag message with request attributes, which `netlink-packet-sock-diag` cannot send.
struct SockDiagMessageWithAttributes {
    message: SockDiagMessage,
    attributes: Vec<u8>,
}

impl NetlinkSerializable for SockDiagMessageWithAttributes {
    fn message_type(&self) -> u16 {
        self.message.message_type()
    }

    fn buffer_len(&self) -> usize {
        NetlinkSerializable::buffer_len(&self.message) + self.attributes.len()
    }

    fn serialize(&self, buffer: &mut [u8]) {
        let (message, rest) = buffer.split_at_mut(NetlinkSerializable::buffer_len(&self.message));
        self.message.serialize(message);
        rest[..self.attributes.len()].copy_from_slice(&self.attributes);
    }
}

impl NetlinkDeserializable for SockDiagMessageWithAttributes {
    type Error = <SockDiagMessage as NetlinkDeserializable>::Error;

    fn deserialize(header: &NetlinkHeader, payload: &[u8]) -> Result<Self, Self::Error> {
        Ok(Self {
            message: SockDiagMessage::deserialize(header, payload)?,
            attributes: Vec::new(),
        })
    }
}

impl From<SockDiagMessageWithAttributes> for NetlinkPayload<SockDiagMessageWithAttributes> {
    fn from(message: SockDiagMessageWithAttributes) -> Self {
        Self::InnerMessage(message)
    }
}
