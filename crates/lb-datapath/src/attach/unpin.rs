//! Detaches pinned links immediately, using raw `bpf(2)` calls that aya does not offer.
//!
//! The kernel detaches a link only some time after its last pin is removed. Until then, packets
//! still run through the program and the hook stays occupied. `BPF_LINK_DETACH` (Linux 5.9) avoids
//! that delay. This module also lists attached programs with `BPF_PROG_QUERY`.
#![allow(unsafe_code, reason = "system calls")]

use std::{
    ffi::CString,
    fs, io,
    os::{
        fd::{AsRawFd, FromRawFd, OwnedFd},
        unix::ffi::OsStrExt,
    },
    path::Path,
};

use aya::programs::tc::TcAttachType;
use nix::libc;

use super::clsact;
use crate::error::{DatapathError, Result};

/// The `bpf(2)` command `BPF_OBJ_GET`, which opens a pinned object.
const OBJ_GET: libc::c_int = 7;
/// The `bpf(2)` command `BPF_LINK_DETACH`, which detaches a link immediately.
const LINK_DETACH: libc::c_int = 34;

/// The `bpf(2)` command `BPF_PROG_QUERY`, which lists attached programs.
const PROG_QUERY: libc::c_int = 16;
/// The attach type `BPF_CGROUP_INET4_CONNECT`.
const INET4_CONNECT: u32 = 10;
/// The attach type `BPF_TCX_INGRESS`.
const TCX_INGRESS: u32 = 46;
/// The attach type `BPF_TCX_EGRESS`.
const TCX_EGRESS: u32 = 47;

/// The part of `union bpf_attr` for [`PROG_QUERY`]. Newer kernels also write the fields after
/// `prog_cnt`.
#[repr(C)]
#[derive(Default)]
struct ProgQueryAttr {
    target_fd_or_ifindex: u32,
    attach_type: u32,
    query_flags: u32,
    attach_flags: u32,
    prog_ids: u64,
    prog_cnt: u32,
    reserved: [u32; 9],
}

/// The fields of `union bpf_attr` that [`OBJ_GET`] reads.
#[repr(C)]
struct ObjGetAttr {
    pathname: u64,
    bpf_fd: u32,
    file_flags: u32,
}

/// Detaches the link pinned at `pin` and removes the pin. Does nothing if the pin does not exist.
pub(crate) fn detach_and_remove(pin: &Path) -> Result<()> {
    if !pin.exists() {
        return Ok(());
    }
    detach_pinned(pin)?;
    fs::remove_file(pin).map_err(DatapathError::from_io_error(pin))
}

/// Detaches the link pinned at `pin`, or deletes the clsact filter that the pin represents. It is
/// not an error if the interface no longer exists.
pub(crate) fn detach_pinned(pin: &Path) -> Result<()> {
    if let Some((ifindex, direction)) = clsact::parse_filter_pin(pin) {
        return clsact::delete_filter(pin, ifindex, direction)
            .map_err(|reason| DatapathError::from_io_error(pin)(io::Error::other(reason)));
    }
    let link = open_pinned_object(pin).map_err(DatapathError::from_io_error(pin))?;
    let fd = link.as_raw_fd() as u32;
    // SAFETY: `BPF_LINK_DETACH` reads only the link's file descriptor from the attribute.
    unsafe { bpf_syscall(LINK_DETACH, &fd) }.map_err(DatapathError::from_io_error(pin))?;
    Ok(())
}

/// Returns the ids of the `connect4` programs attached to a cgroup. With `inherited`, includes
/// those attached to its ancestors.
pub(super) fn query_connect4_program_ids(
    cgroup: &fs::File,
    inherited: bool,
) -> io::Result<Vec<u32>> {
    // The flag 1 is BPF_F_QUERY_EFFECTIVE.
    query_program_ids(cgroup.as_raw_fd() as u32, INET4_CONNECT, inherited.into())
}

/// Returns the ids of the TCX programs of an interface in one direction.
pub(super) fn query_tcx_program_ids(ifindex: u32, direction: TcAttachType) -> io::Result<Vec<u32>> {
    let attach_type = match direction {
        TcAttachType::Ingress => TCX_INGRESS,
        _ => TCX_EGRESS,
    };
    query_program_ids(ifindex, attach_type, 0)
}

fn query_program_ids(target: u32, attach_type: u32, query_flags: u32) -> io::Result<Vec<u32>> {
    let mut ids = vec![0_u32; 256];
    let mut query = ProgQueryAttr {
        target_fd_or_ifindex: target,
        attach_type,
        query_flags,
        prog_ids: ids.as_mut_ptr() as u64,
        prog_cnt: ids.len() as u32,
        ..ProgQueryAttr::default()
    };
    // SAFETY: the kernel writes into `query`, and at most `prog_cnt` ids into `ids`.
    let result = unsafe {
        libc::syscall(
            libc::SYS_bpf,
            PROG_QUERY,
            &raw mut query,
            size_of::<ProgQueryAttr>(),
        )
    };
    if result < 0 {
        return Err(io::Error::last_os_error());
    }
    ids.truncate(query.prog_cnt as usize);
    Ok(ids)
}

/// Opens the program, map or link that is pinned at `pin`.
pub(crate) fn open_pinned_object(pin: &Path) -> io::Result<OwnedFd> {
    let path = CString::new(pin.as_os_str().as_bytes())?;
    let attr = ObjGetAttr {
        pathname: path.as_ptr() as u64,
        bpf_fd: 0,
        file_flags: 0,
    };
    // SAFETY: `path` outlives the call, and the call returns a new file descriptor that nothing
    // else owns.
    unsafe { Ok(OwnedFd::from_raw_fd(bpf_syscall(OBJ_GET, &attr)?)) }
}

/// Calls `bpf(2)` with `command` and `attr`, and returns its non-negative result.
///
/// # Safety
///
/// `attr` must have the layout that `command` expects, and all pointers in it must be valid.
unsafe fn bpf_syscall<T>(command: libc::c_int, attr: &T) -> io::Result<libc::c_int> {
    // SAFETY: the caller guarantees that `attr` is valid for `command`.
    let result = unsafe { libc::syscall(libc::SYS_bpf, command, &raw const *attr, size_of::<T>()) };
    if result < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(result as libc::c_int)
}
