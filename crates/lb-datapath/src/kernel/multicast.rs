//! Adds and removes the permanent entries of an interface's multicast filter, as `ip maddress` does.
#![allow(unsafe_code, reason = "system calls")]

use std::{
    io,
    os::{fd::AsRawFd, unix::net::UnixDatagram},
};

use nix::libc;

use super::ethtool::find_interface_name;

/// Makes an interface in this thread's network namespace accept the frames to a multicast MAC address,
/// or ends that. Does nothing if the interface is gone or has no filter.
pub(crate) fn set_multicast_filter_entry(
    (ifindex, mac): (u32, [u8; 6]),
    is_present: bool,
) -> io::Result<()> {
    let Some(ifr_name) = find_interface_name(ifindex)? else {
        return Ok(());
    };
    let mut address = libc::sockaddr {
        sa_family: libc::AF_UNSPEC as libc::sa_family_t,
        sa_data: [0; 14],
    };
    for (target, byte) in address.sa_data.iter_mut().zip(mac) {
        *target = libc::c_char::from_ne_bytes([byte]);
    }
    let request = libc::ifreq {
        ifr_name,
        ifr_ifru: libc::__c_anonymous_ifr_ifru {
            ifru_hwaddr: address,
        },
    };
    let command = if is_present {
        libc::SIOCADDMULTI
    } else {
        libc::SIOCDELMULTI
    };
    let socket = UnixDatagram::unbound()?;
    // SAFETY: the kernel only reads `request`, which outlives the call.
    if unsafe { libc::ioctl(socket.as_raw_fd(), command as _, &raw const request) } >= 0 {
        return Ok(());
    }
    let error = io::Error::last_os_error();
    match error.raw_os_error() {
        Some(libc::ENODEV | libc::ENOENT | libc::EINVAL) => Ok(()),
        _ => Err(error),
    }
}
