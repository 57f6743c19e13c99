//! TCP segments that are signed by a password (RFC 2385).

use std::{io, net::IpAddr, os::fd::AsFd};

use nix::{
    libc::{self, IPPROTO_TCP, TCP_MD5SIG},
    sys::socket::SetSockOpt,
};

/// `struct tcp_md5sig` of linux/tcp.h, whose address is a `sockaddr_storage`.
#[repr(C)]
#[derive(Clone)]
pub(super) struct Signature {
    family: u16,
    port: u16,
    /// Of IPv4 the first four bytes; of IPv6 what follows the flow label.
    address: [u8; 124],
    flags: u8,
    prefix_len: u8,
    key_len: u16,
    ifindex: u32,
    key: [u8; 80],
}

#[derive(Clone)]
struct Md5;
nix::setsockopt_impl!(
    Md5,
    IPPROTO_TCP,
    TCP_MD5SIG,
    Signature,
    nix::sys::socket::sockopt::SetStruct<'_, Signature>
);

/// Signs what a socket exchanges with an address.
///
/// # Errors
/// Where the kernel was built without `CONFIG_TCP_MD5SIG`, or the password is too long.
pub(super) fn sign(socket: &impl AsFd, peer: IpAddr, password: &str) -> io::Result<()> {
    let mut signature = Signature {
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
    Ok(Md5.set(socket, &signature)?)
}
