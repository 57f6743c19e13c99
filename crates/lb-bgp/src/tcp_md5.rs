//! The TCP MD5 signature option (RFC 2385), which authenticates a BGP session with a password.

use std::{io, net::IpAddr, os::fd::AsFd};

use nix::{
    libc::{self, IPPROTO_TCP, TCP_MD5SIG},
    sys::socket::SetSockOpt,
};

/// The kernel's `struct tcp_md5sig` (linux/tcp.h). The first three fields form its
/// `sockaddr_storage`.
#[repr(C)]
#[derive(Clone)]
pub(super) struct TcpMd5Sig {
    family: u16,
    port: u16,
    /// The rest of the socket address. An IPv4 address is in bytes 0 to 3; an IPv6 address follows
    /// the 4-byte flow label.
    address: [u8; 124],
    flags: u8,
    prefix_len: u8,
    key_len: u16,
    ifindex: u32,
    key: [u8; 80],
}

#[derive(Clone)]
struct TcpMd5SigOption;
nix::setsockopt_impl!(
    TcpMd5SigOption,
    IPPROTO_TCP,
    TCP_MD5SIG,
    TcpMd5Sig,
    nix::sys::socket::sockopt::SetStruct<'_, TcpMd5Sig>
);

/// Enables TCP MD5 signatures for the segments that `socket` exchanges with `peer`.
///
/// # Errors
/// Fails if the kernel was built without `CONFIG_TCP_MD5SIG`, or if the password is longer than 80 bytes.
pub(super) fn set_tcp_md5_key(socket: &impl AsFd, peer: IpAddr, password: &str) -> io::Result<()> {
    let mut signature = TcpMd5Sig {
        family: libc::AF_INET as u16,
        port: 0,
        address: [0; 124],
        flags: 0,
        prefix_len: 0,
        key_len: password.len() as u16,
        ifindex: 0,
        key: [0; 80],
    };
    match peer {
        IpAddr::V4(ip) => signature.address[..4].copy_from_slice(&ip.octets()),
        IpAddr::V6(ip) => {
            signature.family = libc::AF_INET6 as u16;
            signature.address[4..20].copy_from_slice(&ip.octets());
        }
    }
    let key = signature.key.get_mut(..password.len());
    let key = key.ok_or(io::ErrorKind::InvalidInput)?;
    key.copy_from_slice(password.as_bytes());
    Ok(TcpMd5SigOption.set(socket, &signature)?)
}
