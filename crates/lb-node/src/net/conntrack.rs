//! The host's connection tracking, where it has one.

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

/// `NFNL_SUBSYS_CTNETLINK` and `IPCTNL_MSG_CT_NEW`, which changes what is there.
const CHANGE: u16 = 1 << 8;
/// `NLM_F_REQUEST | NLM_F_ACK`.
const ACKNOWLEDGED: u16 = 5;
/// Set in the kind of an attribute that has others in it.
const NESTED: u16 = 1 << 15;
/// `IP_CT_TCP_FLAG_BE_LIBERAL`, and the same as the mask of what changes.
const LIBERAL: [u8; 2] = [8, 8];
const TCP: u8 = 6;
/// Whoever tracks connections has it.
const TRACKING: &str = "/proc/sys/net/netfilter/nf_conntrack_max";

/// Has the host take packets of a TCP connection for its own whatever their sequence numbers are: it
/// does not see all of them. Without such a connection, or without any tracking, there is nothing to do.
///
/// # Errors
/// Where the kernel does not let it.
pub fn be_liberal(client: SocketAddr, server: SocketAddr) -> io::Result<()> {
    if !fs::exists(TRACKING)? {
        return Ok(());
    }
    let socket = Socket::new(NETLINK_NETFILTER)?;
    socket.connect(&NetlinkAddr::new(0, 0))?;
    socket.send(&request(client, server), 0)?;
    let (bytes, _) = socket.recv_from_full()?;
    let answer = NetlinkBuffer::new_checked(&bytes).map_err(io::Error::other)?;
    let error = ErrorBuffer::new_checked(answer.payload()).map_err(io::Error::other)?;
    match error.code().map_or(0, |code| -code.get()) {
        0 => Ok(()),
        code if code == Errno::ENOENT as i32 => Ok(()),
        code => Err(io::Error::from_raw_os_error(code)),
    }
}

// The numbers are those of linux/netfilter/nfnetlink_conntrack.h.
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

fn request(client: SocketAddr, server: SocketAddr) -> Vec<u8> {
    let [from, to] = if client.is_ipv4() {
        [CTA_IP_V4_SRC, CTA_IP_V4_DST]
    } else {
        [CTA_IP_V6_SRC, CTA_IP_V6_DST]
    };
    let addresses = [
        attribute(from, &octets(client.ip())),
        attribute(to, &octets(server.ip())),
    ];
    let ports = [
        attribute(CTA_PROTO_NUM, &[TCP]),
        attribute(CTA_PROTO_SRC_PORT, &client.port().to_be_bytes()),
        attribute(CTA_PROTO_DST_PORT, &server.port().to_be_bytes()),
    ];
    let original = [
        attribute(CTA_TUPLE_IP | NESTED, &addresses.concat()),
        attribute(CTA_TUPLE_PROTO | NESTED, &ports.concat()),
    ];
    let flags = [
        attribute(CTA_PROTOINFO_TCP_FLAGS_ORIGINAL, &LIBERAL),
        attribute(CTA_PROTOINFO_TCP_FLAGS_REPLY, &LIBERAL),
    ];
    let tcp = attribute(CTA_PROTOINFO_TCP | NESTED, &flags.concat());
    let family = if client.is_ipv4() { AF_INET } else { AF_INET6 };
    let body = [
        vec![family, 0, 0, 0],
        attribute(CTA_TUPLE_ORIG | NESTED, &original.concat()),
        attribute(CTA_PROTOINFO | NESTED, &tcp),
    ];
    let body = body.concat();
    let mut message = (16 + body.len() as u32).to_ne_bytes().to_vec();
    message.extend(CHANGE.to_ne_bytes());
    message.extend(ACKNOWLEDGED.to_ne_bytes());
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

fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let mut bytes = (4 + value.len() as u16).to_ne_bytes().to_vec();
    bytes.extend(kind.to_ne_bytes());
    bytes.extend(value);
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}
