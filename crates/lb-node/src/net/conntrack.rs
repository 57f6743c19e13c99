//! Creates, adjusts and removes conntrack entries for connections whose packets partly bypass
//! conntrack.

use std::{io, net::IpAddr, time::Duration};

use lb_common::{Addr, Family, Protocol, Tuple};
use netlink_packet_sock_diag::{AF_INET, AF_INET6};
use rtnetlink::{
    packet_core::{
        ErrorBuffer, NLA_F_NESTED, NLM_F_ACK, NLM_F_CREATE, NLM_F_REQUEST, NetlinkBuffer,
    },
    sys::{Socket, SocketAddr as NetlinkAddr, protocols::NETLINK_NETFILTER},
};

use super::conntrack_limits::{is_conntrack_in_use, raise_unacknowledged_timeout};

// From linux/netfilter/nfnetlink_conntrack.h. The high byte of a message type is
// `NFNL_SUBSYS_CTNETLINK`.
const IPCTNL_MSG_CT_NEW: u16 = 1 << 8;
const IPCTNL_MSG_CT_DELETE: u16 = 1 << 8 | 2;
pub(super) const CTA_TUPLE_ORIG: u16 = 1;
pub(super) const CTA_TUPLE_REPLY: u16 = 2;
const CTA_STATUS: u16 = 3;
const CTA_PROTOINFO: u16 = 4;
pub(super) const CTA_TIMEOUT: u16 = 7;
pub(super) const CTA_TUPLE_IP: u16 = 1;
pub(super) const CTA_TUPLE_PROTO: u16 = 2;
/// The attributes of the source address, for IPv4 and IPv6.
pub(super) const CTA_IP_SRC: [u16; 2] = [1, 3];
/// The attributes of the destination address, for IPv4 and IPv6.
pub(super) const CTA_IP_DST: [u16; 2] = [2, 4];
pub(super) const CTA_PROTO_NUM: u16 = 1;
pub(super) const CTA_PROTO_SRC_PORT: u16 = 2;
pub(super) const CTA_PROTO_DST_PORT: u16 = 3;
const CTA_PROTOINFO_TCP: u16 = 1;
const CTA_PROTOINFO_TCP_STATE: u16 = 1;
const CTA_PROTOINFO_TCP_FLAGS_ORIGINAL: u16 = 4;
const CTA_PROTOINFO_TCP_FLAGS_REPLY: u16 = 5;

/// The status bits `IPS_SEEN_REPLY`, `IPS_ASSURED` and `IPS_CONFIRMED`.
const ESTABLISHED_STATUS: u32 = 2 | 4 | 8;
const TCP_CONNTRACK_ESTABLISHED: u8 = 3;
/// A `nf_ct_tcp_flags` value that sets `IP_CT_TCP_FLAG_BE_LIBERAL`: the flags byte, then the mask
/// byte.
const BE_LIBERAL_FLAGS: [u8; 2] = [8, 8];

/// Relaxes the conntrack entry of a TCP connection whose packets will mostly bypass conntrack.
/// Conntrack then neither checks the TCP windows nor expires the entry early for lack of an ACK.
/// `request` is the tuple of the client's packets. Does nothing if conntrack has no such entry.
///
/// # Errors
///
/// Fails if the kernel rejects a change.
pub fn relax_conntrack_window_checks_and_timeout(request: &Tuple) -> io::Result<()> {
    if !is_conntrack_in_use()? {
        return Ok(());
    }
    raise_unacknowledged_timeout()?;
    ignore_missing_entry(send_request(
        IPCTNL_MSG_CT_NEW,
        0,
        request,
        &encode_tcp_be_liberal_attribute(None),
    ))
}

/// Gives conntrack an entry for a TCP connection or UDP flow that has begun on another node. `request`
/// is the tuple of the client's packets after Naru's translation. Without the entry, a reply that comes
/// first would count as a new connection, and be masqueraded or dropped.
///
/// # Errors
///
/// Fails if the kernel rejects the entry.
pub fn insert_conntrack_entry(request: &Tuple, timeout: Duration) -> io::Result<()> {
    // An SCTP entry would need the verification tags.
    if request.protocol == Protocol::Sctp as u8 || !is_conntrack_in_use()? {
        return Ok(());
    }
    let seconds = u32::try_from(timeout.as_secs()).unwrap_or(u32::MAX);
    let mut attributes = encode_tuple(CTA_TUPLE_REPLY, &request.reversed());
    attributes.extend(encode_attribute(
        CTA_STATUS,
        &ESTABLISHED_STATUS.to_be_bytes(),
    ));
    attributes.extend(encode_attribute(CTA_TIMEOUT, &seconds.to_be_bytes()));
    if request.protocol == Protocol::Tcp as u8 {
        attributes.extend(encode_tcp_be_liberal_attribute(Some(
            TCP_CONNTRACK_ESTABLISHED,
        )));
    }
    let create_or_update = || send_request(IPCTNL_MSG_CT_NEW, NLM_F_CREATE, request, &attributes);
    match create_or_update() {
        // A reply has already been masqueraded.
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            remove_conntrack_entry(&request.reversed())?;
            create_or_update()
        }
        result => result,
    }
}

/// Removes the entry whose first packet had the tuple `original`, if there is one.
pub(super) fn remove_conntrack_entry(original: &Tuple) -> io::Result<()> {
    ignore_missing_entry(send_request(IPCTNL_MSG_CT_DELETE, 0, original, &[]))
}

fn ignore_missing_entry(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Sends a message about the entry with the tuple `original`, and waits for the acknowledgement.
fn send_request(
    message_type: u16,
    flags: u16,
    original: &Tuple,
    attributes: &[u8],
) -> io::Result<()> {
    let family = match original.family() {
        Family::V4 => AF_INET,
        Family::V6 => AF_INET6,
    };
    let (netlink_header, nfgenmsg) = ([0; 16], [family, 0, 0, 0]);
    let original = encode_tuple(CTA_TUPLE_ORIG, original);
    let mut message = [&netlink_header[..], &nfgenmsg, &original, attributes].concat();
    let length = message.len() as u32;
    let mut header = NetlinkBuffer::new(&mut message[..]);
    header.set_length(length);
    header.set_message_type(message_type);
    header.set_flags(NLM_F_REQUEST | NLM_F_ACK | flags);
    let socket = Socket::new(NETLINK_NETFILTER)?;
    socket.connect(&NetlinkAddr::new(0, 0))?;
    socket.send(&message, 0)?;
    let (bytes, _) = socket.recv_from_full()?;
    let answer = NetlinkBuffer::new_checked(&bytes).map_err(io::Error::other)?;
    let error = ErrorBuffer::new_checked(answer.payload()).map_err(io::Error::other)?;
    error.code().map_or(Ok(()), |code| {
        Err(io::Error::from_raw_os_error(-code.get()))
    })
}

fn encode_tuple(kind: u16, tuple: &Tuple) -> Vec<u8> {
    let encode_address = |[ipv4_kind, ipv6_kind]: [u16; 2], addr: Addr| match addr.to_ip() {
        IpAddr::V4(ip) => encode_attribute(ipv4_kind, &ip.octets()),
        IpAddr::V6(ip) => encode_attribute(ipv6_kind, &ip.octets()),
    };
    let addresses = [
        encode_address(CTA_IP_SRC, tuple.src),
        encode_address(CTA_IP_DST, tuple.dst),
    ];
    let ports = [
        encode_attribute(CTA_PROTO_NUM, &[tuple.protocol]),
        encode_attribute(CTA_PROTO_SRC_PORT, &tuple.src_port.get().to_be_bytes()),
        encode_attribute(CTA_PROTO_DST_PORT, &tuple.dst_port.get().to_be_bytes()),
    ];
    let parts = [
        encode_nested(CTA_TUPLE_IP, &addresses),
        encode_nested(CTA_TUPLE_PROTO, &ports),
    ];
    encode_nested(kind, &parts)
}

/// Encodes the attribute that turns off the window checks, and sets the TCP `state` if there is one.
fn encode_tcp_be_liberal_attribute(state: Option<u8>) -> Vec<u8> {
    let mut fields = vec![
        encode_attribute(CTA_PROTOINFO_TCP_FLAGS_ORIGINAL, &BE_LIBERAL_FLAGS),
        encode_attribute(CTA_PROTOINFO_TCP_FLAGS_REPLY, &BE_LIBERAL_FLAGS),
    ];
    fields.extend(state.map(|state| encode_attribute(CTA_PROTOINFO_TCP_STATE, &[state])));
    encode_nested(CTA_PROTOINFO, &[encode_nested(CTA_PROTOINFO_TCP, &fields)])
}

fn encode_nested(kind: u16, attributes: &[Vec<u8>]) -> Vec<u8> {
    encode_attribute(kind | NLA_F_NESTED, &attributes.concat())
}

pub(super) fn encode_attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let mut bytes = (4 + value.len() as u16).to_ne_bytes().to_vec();
    bytes.extend(kind.to_ne_bytes());
    bytes.extend(value);
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}
