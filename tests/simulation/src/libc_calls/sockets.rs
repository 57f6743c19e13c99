//! Sockets and the names of interfaces.

use std::{
    ffi::{CStr, CString, OsStr, c_char, c_int, c_uint, c_void},
    net::SocketAddrV4,
    os::unix::ffi::OsStrExt,
    ptr,
};

use nix::{
    errno::Errno,
    libc::{self, sockaddr, socklen_t},
    sys::socket::SockaddrIn,
};

use super::{find_file, replace, to_c};
use crate::kernel::{
    CallResult, FileId, Kernel,
    bpf::borrow_bytes,
    net::{
        host::interface_name,
        socket::{Endpoint, SocketAddress},
    },
    scheduler::{WaitTarget, wait_for},
    with_kernel,
};

unsafe fn read_address(address: *const sockaddr) -> Option<SocketAddress> {
    // SAFETY: the caller guarantees an address of the family that it names.
    unsafe {
        Some(match address.as_ref()?.sa_family.into() {
            libc::AF_INET => SocketAddress::Ip(SocketAddrV4::from(SockaddrIn::from(
                address.cast::<libc::sockaddr_in>().read_unaligned(),
            ))),
            libc::AF_PACKET => SocketAddress::Link {
                ifindex: (*address.cast::<libc::sockaddr_ll>()).sll_ifindex as u32,
                packet_type: 0,
            },
            libc::AF_NETLINK => SocketAddress::Netlink {
                groups: (*address.cast::<libc::sockaddr_nl>()).nl_groups,
            },
            _ => {
                let path = CStr::from_ptr((*address.cast::<libc::sockaddr_un>()).sun_path.as_ptr());
                SocketAddress::Unix(OsStr::from_bytes(path.to_bytes()).into())
            }
        })
    }
}

/// Returns the bytes of a `sockaddr_in`, `sockaddr_ll`, `sockaddr_nl` or unnamed `sockaddr_un`.
fn encode_address(address: &SocketAddress) -> Vec<u8> {
    let (family, fields) = match *address {
        SocketAddress::Ip(ip) => (
            libc::AF_INET,
            [&ip.port().to_be_bytes()[..], &ip.ip().octets(), &[0; 8]].concat(),
        ),
        SocketAddress::Link {
            ifindex,
            packet_type,
        } => (
            libc::AF_PACKET,
            [
                &[0; 2][..],
                &ifindex.to_ne_bytes(),
                &[0, 0, packet_type, 6],
                &[0; 8],
            ]
            .concat(),
        ),
        SocketAddress::Netlink { groups } => (
            libc::AF_NETLINK,
            [&[0; 6][..], &groups.to_ne_bytes()].concat(),
        ),
        SocketAddress::Unix(_) => (libc::AF_UNIX, Vec::new()),
    };
    [&(family as u16).to_ne_bytes()[..], &fields].concat()
}

/// Writes a result of variable length, if the caller wants it.
unsafe fn write_result(value: &[u8], target: *mut c_void, len: *mut socklen_t) -> usize {
    if !target.is_null() {
        // SAFETY: the caller guarantees that the target has `len` bytes.
        unsafe {
            let room = len.replace(value.len() as socklen_t) as usize;
            ptr::copy(value.as_ptr(), target.cast(), value.len().min(room));
        }
    }
    0
}

fn with_socket<T>(
    descriptor: c_int,
    call: impl FnOnce(&mut Kernel, FileId) -> CallResult<T>,
) -> CallResult<T> {
    let file = find_file(descriptor).ok_or(Errno::ENOTSOCK)?;
    with_kernel(|kernel| call(kernel, file))
}

fn open_socket(kernel: &mut Kernel, file: FileId, flags: c_int) -> CallResult {
    kernel.files[file].is_nonblocking = flags & libc::SOCK_NONBLOCK != 0;
    kernel.add_descriptor(file)
}

fn list_interfaces() -> Vec<(u32, CString)> {
    with_kernel(|kernel| {
        let indices = kernel.hosts[kernel.scheduler.current_host().unwrap()].list_interfaces();
        indices
            .map(|index| (index, CString::new(interface_name(index)).unwrap()))
            .collect()
    })
}

replace! {
    fn socket(_real; domain: c_int, kind: c_int, protocol: c_int) -> c_int {
        let endpoint = Endpoint::new(domain, kind & !(libc::SOCK_NONBLOCK | libc::SOCK_CLOEXEC), protocol);
        to_c(with_kernel(|kernel| {
            let file = kernel.create_socket(kernel.scheduler.current_host(), endpoint?);
            open_socket(kernel, file, kind)
        }))
    }

    fn bind(_real; descriptor: c_int, address: *const sockaddr, len: socklen_t) -> c_int {
        to_c(with_socket(descriptor, |kernel, file| kernel.bind(file, read_address(address).unwrap())).map(|()| 0))
    }

    fn connect(_real; descriptor: c_int, address: *const sockaddr, len: socklen_t) -> c_int {
        to_c(with_socket(descriptor, |kernel, file| kernel.connect(file, read_address(address).unwrap())).map(|()| 0))
    }

    fn listen(_real; descriptor: c_int, backlog: c_int) -> c_int {
        0
    }

    fn accept4(_real; descriptor: c_int, address: *mut c_void, len: *mut socklen_t, flags: c_int) -> c_int {
        write_result(&encode_address(&SocketAddress::Unix("".into())), address, len);
        to_c(with_socket(descriptor, |kernel, listener| kernel.accept(listener).and_then(|file| open_socket(kernel, file, flags))))
    }

    fn shutdown(_real; descriptor: c_int, direction: c_int) -> c_int {
        to_c(with_socket(descriptor, |kernel, file| {
            kernel.shut_down_socket(file);
            Ok(0)
        }))
    }

    fn getsockname(_real; descriptor: c_int, address: *mut c_void, len: *mut socklen_t) -> c_int {
        let name = with_socket(descriptor, |kernel, file| Ok(kernel.socket_names(file).0));
        to_c(name.map(|name| write_result(&encode_address(&name), address, len)))
    }

    fn getpeername(_real; descriptor: c_int, address: *mut c_void, len: *mut socklen_t) -> c_int {
        let name = with_socket(descriptor, |kernel, file| kernel.socket_names(file).1.ok_or(Errno::ENOTCONN));
        to_c(name.map(|name| write_result(&encode_address(&name), address, len)))
    }

    fn setsockopt(_real; descriptor: c_int, level: c_int, name: c_int, value: *const c_void, len: socklen_t) -> c_int {
        to_c(with_socket(descriptor, |kernel, file| {
            kernel.socket(file).shares_port |= (level, name) == (libc::SOL_SOCKET, libc::SO_REUSEPORT);
            if let (libc::SOL_SOCKET, libc::SO_ATTACH_FILTER | libc::SO_ATTACH_REUSEPORT_CBPF) = (level, name) {
                let program = &*value.cast::<libc::sock_fprog>();
                kernel.socket(file).filter = std::slice::from_raw_parts(program.filter, program.len.into()).to_vec();
            }
            Ok(0)
        }))
    }

    fn getsockopt(_real; descriptor: c_int, level: c_int, name: c_int, value: *mut c_void, len: *mut socklen_t) -> c_int {
        to_c(with_socket(descriptor, |kernel, file| {
            let error = match (level, name) {
                (libc::SOL_SOCKET, libc::SO_ERROR) => kernel.socket(file).error.take(),
                _ => return Err(Errno::ENOPROTOOPT),
            };
            Ok(write_result(&error.map_or(0, |errno| errno as i32).to_ne_bytes(), value, len))
        }))
    }

    fn sendto(_real; descriptor: c_int, data: *const c_void, len: usize, flags: c_int, to: *const sockaddr, to_len: socklen_t) -> isize {
        to_c(with_socket(descriptor, |kernel, file| kernel.send(file, borrow_bytes(data as u64, len), read_address(to))))
    }

    fn send(_real; descriptor: c_int, data: *const c_void, len: usize, flags: c_int) -> isize {
        sendto(descriptor, data, len, flags, ptr::null(), 0)
    }

    fn recvfrom(real; descriptor: c_int, buffer: *mut c_void, len: usize, flags: c_int, from: *mut c_void, from_len: *mut socklen_t) -> isize {
        // tokio learns of signals through a real socket.
        let Some(file) = find_file(descriptor) else {
            return real(descriptor, buffer, len, flags, from, from_len);
        };
        let may_wait = flags & libc::MSG_DONTWAIT == 0 && !with_kernel(|kernel| kernel.files[file].is_nonblocking);
        let received = loop {
            let buffer = borrow_bytes(buffer as u64, len);
            match with_kernel(|kernel| kernel.receive_message(file, buffer, flags & libc::MSG_PEEK != 0)) {
                Err(Errno::EAGAIN) if may_wait => wait_for(WaitTarget::File(file), None),
                received => break received,
            };
        };
        to_c(received.map(|(whole_len, sender)| {
            write_result(&sender.as_ref().map(encode_address).unwrap_or_default(), from, from_len);
            if flags & libc::MSG_TRUNC == 0 { whole_len.min(len) } else { whole_len }
        }))
    }

    fn recv(_real; descriptor: c_int, buffer: *mut c_void, len: usize, flags: c_int) -> isize {
        recvfrom(descriptor, buffer, len, flags, ptr::null_mut(), ptr::null_mut())
    }

    fn if_nametoindex(_real; name: *const c_char) -> c_uint {
        Errno::ENODEV.set();
        let found = list_interfaces().into_iter().find(|(_, other)| **other == *CStr::from_ptr(name));
        found.map_or(0, |(index, _)| index)
    }

    fn if_indextoname(_real; index: c_uint, buffer: *mut c_char) -> *mut c_char {
        Errno::ENXIO.set();
        let found = list_interfaces().into_iter().find(|(other, _)| *other == index);
        found.map_or(ptr::null_mut(), |(_, name)| libc::strcpy(buffer, name.as_ptr()))
    }

    // The list has only link-layer addresses, and is never freed.
    fn getifaddrs(_real; list: *mut *mut libc::ifaddrs) -> c_int {
        *list = ptr::null_mut();
        for (ifindex, name) in list_interfaces() {
            let address = encode_address(&SocketAddress::Link { ifindex, packet_type: 0 });
            *list = Box::into_raw(Box::new(libc::ifaddrs {
                ifa_next: *list,
                ifa_name: name.into_raw(),
                ifa_addr: address.leak().as_mut_ptr().cast(),
                ..std::mem::zeroed()
            }));
        }
        0
    }

    fn freeifaddrs(_real; list: *mut libc::ifaddrs) -> () {}
}
