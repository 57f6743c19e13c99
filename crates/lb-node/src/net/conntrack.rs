//! Updates entries in the host's conntrack table, if conntrack is loaded.

use std::{
    fs, io,
    net::{IpAddr, SocketAddr},
};

use netlink_packet_sock_diag::{AF_INET, AF_INET6};
use nix::errno::Errno;
use rtnetlink::{
    packet_core::{ErrorBuffer, NetlinkBuffer},
    sys::{Socket, SocketAddr as NetlinkAddr, protocols::NETLINK_NETFILTER},
};

/// The message type `IPCTNL_MSG_CT_NEW` of `NFNL_SUBSYS_CTNETLINK`, used here to update an existing
/// entry.
const IPCTNL_MSG_CT_NEW: u16 = 1 << 8;
/// The netlink flags `NLM_F_REQUEST | NLM_F_ACK`.
const REQUEST_WITH_ACK: u16 = 5;
/// The flag in an attribute's type that marks it as containing other attributes.
const NLA_F_NESTED: u16 = 1 << 15;
/// A `nf_ct_tcp_flags` value that sets `IP_CT_TCP_FLAG_BE_LIBERAL`: the flags byte, then the mask
/// byte.
const BE_LIBERAL_FLAGS: [u8; 2] = [8, 8];
const TCP: u8 = 6;
/// A sysctl file that exists only if conntrack is loaded.
const CONNTRACK_MAX_PATH: &str = "/proc/sys/net/netfilter/nf_conntrack_max";

/// Turns off conntrack's TCP window checks for one connection, because conntrack does not see all
/// of its packets. Does nothing if the entry does not exist or conntrack is not loaded.
///
/// # Errors
///
/// Fails if the kernel rejects the update.
pub fn set_conntrack_liberal(client: SocketAddr, server: SocketAddr) -> io::Result<()> {
    if !fs::exists(CONNTRACK_MAX_PATH)? {
        return Ok(());
    }
    let socket = Socket::new(NETLINK_NETFILTER)?;
    socket.connect(&NetlinkAddr::new(0, 0))?;
    socket.send(&build_tcp_be_liberal_request(client, server), 0)?;
    let (bytes, _) = socket.recv_from_full()?;
    let answer = NetlinkBuffer::new_checked(&bytes).map_err(io::Error::other)?;
    let error = ErrorBuffer::new_checked(answer.payload()).map_err(io::Error::other)?;
    match error.code().map_or(0, |code| -code.get()) {
        0 => Ok(()),
        code if code == Errno::ENOENT as i32 => Ok(()),
        code => Err(io::Error::from_raw_os_error(code)),
    }
}

// The attribute numbers come from linux/netfilter/nfnetlink_conntrack.h.
const CTA_TUPLE_ORIG: u16 = 1;
const CTA_PROTOINFO: u16 = 4;
const CTA_TUPLE_IP: u16 = 1;
const CTA_TUPLE_PROTO: u16 = 2;
const CTA_IP_V4_SRC: u16 = 1;
const CTA_IP_V4_DST: u16 = 2;
const CTA_IP_V6_SRC: u16 = 3;
const CTA_IP_V6_DST: u16 = 4;
const CTA_PROTO_NUM: u16 = 1;
const CTA_PROTO_SRC_PORT: u16 = 2;
const CTA_PROTO_DST_PORT: u16 = 3;
const CTA_PROTOINFO_TCP: u16 = 1;
const CTA_PROTOINFO_TCP_FLAGS_ORIGINAL: u16 = 4;
const CTA_PROTOINFO_TCP_FLAGS_REPLY: u16 = 5;

fn build_tcp_be_liberal_request(client: SocketAddr, server: SocketAddr) -> Vec<u8> {
    let [src_attribute, dst_attribute] = if client.is_ipv4() {
        [CTA_IP_V4_SRC, CTA_IP_V4_DST]
    } else {
        [CTA_IP_V6_SRC, CTA_IP_V6_DST]
    };
    let addresses = [
        encode_attribute(src_attribute, &octets(client.ip())),
        encode_attribute(dst_attribute, &octets(server.ip())),
    ];
    let ports = [
        encode_attribute(CTA_PROTO_NUM, &[TCP]),
        encode_attribute(CTA_PROTO_SRC_PORT, &client.port().to_be_bytes()),
        encode_attribute(CTA_PROTO_DST_PORT, &server.port().to_be_bytes()),
    ];
    let original = [
        encode_attribute(CTA_TUPLE_IP | NLA_F_NESTED, &addresses.concat()),
        encode_attribute(CTA_TUPLE_PROTO | NLA_F_NESTED, &ports.concat()),
    ];
    let flags = [
        encode_attribute(CTA_PROTOINFO_TCP_FLAGS_ORIGINAL, &BE_LIBERAL_FLAGS),
        encode_attribute(CTA_PROTOINFO_TCP_FLAGS_REPLY, &BE_LIBERAL_FLAGS),
    ];
    let tcp = encode_attribute(CTA_PROTOINFO_TCP | NLA_F_NESTED, &flags.concat());
    let family = if client.is_ipv4() { AF_INET } else { AF_INET6 };
    let body = [
        vec![family, 0, 0, 0],
        encode_attribute(CTA_TUPLE_ORIG | NLA_F_NESTED, &original.concat()),
        encode_attribute(CTA_PROTOINFO | NLA_F_NESTED, &tcp),
    ];
    let body = body.concat();
    let mut message = (16 + body.len() as u32).to_ne_bytes().to_vec();
    message.extend(IPCTNL_MSG_CT_NEW.to_ne_bytes());
    message.extend(REQUEST_WITH_ACK.to_ne_bytes());
    message.extend([0; 8]);
    message.extend(body);
    message
}

fn octets(ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) => ip.octets().into(),
        IpAddr::V6(ip) => ip.octets().into(),
    }
}

fn encode_attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let mut bytes = (4 + value.len() as u16).to_ne_bytes().to_vec();
    bytes.extend(kind.to_ne_bytes());
    bytes.extend(value);
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}
