//! The `bpf(2)` commands that aya does not offer, and the instruction format of the few programs
//! that are not compiled from `lb-ebpf`.
#![allow(unsafe_code, reason = "system calls")]

use std::{
    error::Error,
    ffi::CString,
    io,
    os::{
        fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd},
        unix::ffi::OsStrExt,
    },
    path::Path,
    time::{Duration, Instant},
};

use aya::Pod;
use aya_obj::generated::{
    BPF_F_XDP_HAS_FRAGS, bpf_attach_type, bpf_attr, bpf_cmd, bpf_func_info, bpf_insn,
    bpf_link_info, bpf_prog_type,
};
use nix::libc;

/// The time after its first interruption for which a call is repeated.
const REPEAT_TIMEOUT: Duration = Duration::from_secs(60);

/// The opcodes of RFC 9669 that the dispatcher, the relays, the netfilter program and the feature probes use.
pub(crate) mod opcode {
    /// `dst = imm64`. The next instruction, which has the opcode 0, holds the upper 32 bits.
    pub(crate) const LOAD_IMM64: u8 = 0x18;
    /// `dst = *(u32 *)(src + offset)`
    pub(crate) const LOAD_U32: u8 = 0x61;
    /// `dst = *(u16 *)(src + offset)`
    pub(crate) const LOAD_U16: u8 = 0x69;
    /// `dst = *(u64 *)(src + offset)`
    pub(crate) const LOAD_U64: u8 = 0x79;
    /// `*(u32 *)(dst + offset) = imm`
    pub(crate) const STORE_IMM_U32: u8 = 0x62;
    /// `*(u32 *)(dst + offset) = src`
    pub(crate) const STORE_U32: u8 = 0x63;
    /// `*(u64 *)(dst + offset) = src`
    pub(crate) const STORE_U64: u8 = 0x7b;
    /// The atomic operation `imm` on `*(u64 *)(dst + offset)`.
    pub(crate) const ATOMIC_U64: u8 = 0xdb;
    /// `dst = imm`
    pub(crate) const MOVE_IMM: u8 = 0xb7;
    /// `dst = src`
    pub(crate) const MOVE: u8 = 0xbf;
    /// `dst += imm`
    pub(crate) const ADD_IMM: u8 = 0x07;
    /// `dst &= imm`
    pub(crate) const AND_IMM: u8 = 0x57;
    /// Skips `offset` instructions if `dst != imm`.
    pub(crate) const JUMP_UNLESS_EQUAL_IMM: u8 = 0x55;
    /// `dst ^= src`
    pub(crate) const XOR: u8 = 0xaf;
    /// `dst >>= imm`
    pub(crate) const SHIFT_RIGHT_IMM: u8 = 0x77;
    /// `dst = (u32) (dst + src)`
    pub(crate) const ADD_U32: u8 = 0x0c;
    /// `dst = (u32) (dst * imm)`
    pub(crate) const MULTIPLY_IMM_U32: u8 = 0x24;
    pub(crate) const CALL: u8 = 0x85;
    pub(crate) const EXIT: u8 = 0x95;
}

/// Encodes one instruction. `dst` and `src` are register numbers.
pub(crate) fn encode_instruction(code: u8, dst: u8, src: u8, offset: i16, imm: i32) -> bpf_insn {
    bpf_insn {
        code,
        _bitfield_1: bpf_insn::new_bitfield_1(dst, src),
        off: offset,
        imm,
    }
}

/// A program to load from its instructions.
#[derive(Default)]
pub(crate) struct ProgramSpec<'a> {
    /// The name that bpftool shows. The kernel keeps 15 bytes.
    pub(crate) name: &'a str,
    pub(crate) instructions: &'a [bpf_insn],
    /// Whether an XDP program accepts packets of several buffers.
    pub(crate) has_frags: bool,
    /// The file descriptor of the program's BTF, and the instruction offset and BTF type of each of its
    /// functions.
    pub(crate) btf_fd_and_func_info: Option<(BorrowedFd<'a>, &'a [bpf_func_info])>,
}

/// Loads an XDP program.
pub(crate) fn load_xdp_instructions(spec: &ProgramSpec<'_>) -> io::Result<OwnedFd> {
    load_instructions(
        bpf_prog_type::BPF_PROG_TYPE_XDP,
        bpf_attach_type::BPF_XDP,
        spec,
    )
}

/// Loads a TC program.
pub(crate) fn load_tc_instructions(spec: &ProgramSpec<'_>) -> io::Result<OwnedFd> {
    // aya sets no attach type for TC, which gives this value. The targets of a tail call must have the caller's.
    let no_attach_type = bpf_attach_type::BPF_CGROUP_INET_INGRESS;
    load_instructions(bpf_prog_type::BPF_PROG_TYPE_SCHED_CLS, no_attach_type, spec)
}

/// Loads a netfilter program (Linux 6.4).
pub(crate) fn load_netfilter_instructions(
    name: &str,
    instructions: &[bpf_insn],
) -> io::Result<OwnedFd> {
    let spec = ProgramSpec {
        name,
        instructions,
        ..ProgramSpec::default()
    };
    load_instructions(
        bpf_prog_type::BPF_PROG_TYPE_NETFILTER,
        bpf_attach_type::BPF_NETFILTER,
        &spec,
    )
}

/// Attaches a netfilter program to a hook of this network namespace.
pub(crate) fn create_netfilter_link(
    program: BorrowedFd<'_>,
    family: u32,
    hook: u32,
    priority: i32,
) -> io::Result<OwnedFd> {
    let mut attr = create_zeroed_attr();
    attr.link_create.__bindgen_anon_1.prog_fd = program.as_raw_fd() as u32;
    attr.link_create.attach_type = bpf_attach_type::BPF_NETFILTER as u32;
    attr.link_create.__bindgen_anon_3.netfilter.pf = family;
    attr.link_create.__bindgen_anon_3.netfilter.hooknum = hook;
    attr.link_create.__bindgen_anon_3.netfilter.priority = priority;
    // SAFETY: the attribute holds no pointer, and the call returns a new file descriptor.
    unsafe { call_bpf(bpf_cmd::BPF_LINK_CREATE, &mut attr).map(|fd| OwnedFd::from_raw_fd(fd)) }
}

/// Attaches a program to a hook of a cgroup, beside the programs that are there.
///
/// aya's methods choose between a link and `BPF_PROG_ATTACH` by the kernel's version, and misread the
/// `Debian 1:6.12.47` of Raspberry Pi OS as Linux 1.6.
pub(crate) fn create_cgroup_link(
    program: BorrowedFd<'_>,
    cgroup: BorrowedFd<'_>,
    hook: bpf_attach_type,
) -> io::Result<OwnedFd> {
    let mut attr = create_zeroed_attr();
    attr.link_create.__bindgen_anon_1.prog_fd = program.as_raw_fd() as u32;
    attr.link_create.__bindgen_anon_2.target_fd = cgroup.as_raw_fd() as u32;
    attr.link_create.attach_type = hook as u32;
    // SAFETY: the attribute holds no pointer, and the call returns a new file descriptor.
    unsafe { call_bpf(bpf_cmd::BPF_LINK_CREATE, &mut attr).map(|fd| OwnedFd::from_raw_fd(fd)) }
}

fn load_instructions(
    kind: bpf_prog_type,
    attach_type: bpf_attach_type,
    spec: &ProgramSpec<'_>,
) -> io::Result<OwnedFd> {
    let mut attr = create_zeroed_attr();
    // SAFETY: every bit pattern is valid for this member of the union.
    let load = unsafe { &mut attr.__bindgen_anon_3 };
    load.prog_type = kind as u32;
    load.expected_attach_type = attach_type as u32;
    load.insns = spec.instructions.as_ptr() as u64;
    load.insn_cnt = spec.instructions.len() as u32;
    load.license = c"Dual MIT/GPL".as_ptr() as u64;
    if spec.has_frags {
        load.prog_flags = BPF_F_XDP_HAS_FRAGS;
    }
    for (target, byte) in load.prog_name[..15].iter_mut().zip(spec.name.bytes()) {
        *target = byte as libc::c_char;
    }
    if let Some((btf, functions)) = spec.btf_fd_and_func_info {
        load.prog_btf_fd = btf.as_raw_fd() as u32;
        load.func_info = functions.as_ptr() as u64;
        load.func_info_cnt = functions.len() as u32;
        load.func_info_rec_size = size_of::<bpf_func_info>() as u32;
    }
    // SAFETY: `spec` outlives the call, which returns a new file descriptor.
    unsafe { call_bpf(bpf_cmd::BPF_PROG_LOAD, &mut attr).map(|fd| OwnedFd::from_raw_fd(fd)) }
}

/// Loads type information in the BTF format.
pub(super) fn load_btf(btf: &[u8]) -> io::Result<OwnedFd> {
    let mut attr = create_zeroed_attr();
    attr.__bindgen_anon_7.btf = btf.as_ptr() as u64;
    attr.__bindgen_anon_7.btf_size = btf.len() as u32;
    // SAFETY: `btf` outlives the call, which returns a new file descriptor.
    unsafe { call_bpf(bpf_cmd::BPF_BTF_LOAD, &mut attr).map(|fd| OwnedFd::from_raw_fd(fd)) }
}

/// Pins a program, map or link at `pin`.
pub(crate) fn pin_object(object: BorrowedFd<'_>, pin: &Path) -> io::Result<()> {
    let path = CString::new(pin.as_os_str().as_bytes())?;
    let mut attr = create_zeroed_attr();
    attr.__bindgen_anon_4.pathname = path.as_ptr() as u64;
    attr.__bindgen_anon_4.bpf_fd = object.as_raw_fd() as u32;
    // SAFETY: `path` outlives the call.
    unsafe { call_bpf(bpf_cmd::BPF_OBJ_PIN, &mut attr) }.map(drop)
}

/// Replaces the program behind an XDP, TCX or cgroup link. Each packet runs either the previous
/// program or this one.
pub(crate) fn update_link(link: BorrowedFd<'_>, program: BorrowedFd<'_>) -> io::Result<()> {
    let mut attr = create_zeroed_attr();
    attr.link_update.link_fd = link.as_raw_fd() as u32;
    attr.link_update.__bindgen_anon_1.new_prog_fd = program.as_raw_fd() as u32;
    // SAFETY: the attribute holds no pointer.
    unsafe { call_bpf(bpf_cmd::BPF_LINK_UPDATE, &mut attr) }.map(drop)
}

/// Returns the index of the interface that an XDP link is attached to, or 0 if it has been detached.
pub(crate) fn read_xdp_link_ifindex(link: BorrowedFd<'_>) -> io::Result<u32> {
    // SAFETY: the struct consists of integers.
    let mut info: bpf_link_info = unsafe { std::mem::zeroed() };
    let mut attr = create_zeroed_attr();
    attr.info.bpf_fd = link.as_raw_fd() as u32;
    attr.info.info_len = size_of::<bpf_link_info>() as u32;
    attr.info.info = &raw mut info as u64;
    // SAFETY: the kernel writes at most `info_len` bytes to `info`.
    unsafe { call_bpf(bpf_cmd::BPF_OBJ_GET_INFO_BY_FD, &mut attr) }?;
    // SAFETY: every bit pattern is valid for this member of the union.
    Ok(unsafe { info.__bindgen_anon_1.xdp.ifindex })
}

/// Runs `BPF_PROG_QUERY` for the TCX ingress hook of an interface, without asking for any result.
pub(super) fn query_tcx_ingress(ifindex: u32) -> io::Result<()> {
    let mut attr = create_zeroed_attr();
    attr.query.__bindgen_anon_1.target_ifindex = ifindex;
    attr.query.attach_type = bpf_attach_type::BPF_TCX_INGRESS as u32;
    // SAFETY: the attribute holds no pointer.
    unsafe { call_bpf(bpf_cmd::BPF_PROG_QUERY, &mut attr) }.map(drop)
}

/// Stores an element of a map. Unlike aya's methods, it needs no exclusive handle.
///
/// # Safety
///
/// `key` and `values` must have the sizes of the map's key and value, the latter for all possible
/// CPUs if the map is per-CPU.
pub(crate) unsafe fn update_element<K: Pod, V: Pod>(
    map: BorrowedFd<'_>,
    key: &K,
    values: &[V],
) -> io::Result<()> {
    let mut attr = build_element_attr(map, key);
    attr.__bindgen_anon_2.__bindgen_anon_1.value = values.as_ptr() as u64;
    // SAFETY: the caller guarantees the sizes.
    unsafe { call_bpf(bpf_cmd::BPF_MAP_UPDATE_ELEM, &mut attr) }.map(drop)
}

/// Deletes an element of a map.
///
/// # Safety
///
/// `key` must have the size of the map's key.
pub(crate) unsafe fn delete_element<K: Pod>(map: BorrowedFd<'_>, key: &K) -> io::Result<()> {
    // SAFETY: the caller guarantees the size.
    unsafe {
        call_bpf(
            bpf_cmd::BPF_MAP_DELETE_ELEM,
            &mut build_element_attr(map, key),
        )
    }
    .map(drop)
}

fn build_element_attr<K>(map: BorrowedFd<'_>, key: &K) -> bpf_attr {
    let mut attr = create_zeroed_attr();
    attr.__bindgen_anon_2.map_fd = map.as_raw_fd() as u32;
    attr.__bindgen_anon_2.key = std::ptr::from_ref(key) as u64;
    attr
}

pub(crate) fn create_zeroed_attr() -> bpf_attr {
    // SAFETY: the union consists of integers.
    unsafe { std::mem::zeroed() }
}

/// Calls `bpf(2)`, and returns its non-negative result.
///
/// # Safety
///
/// All pointers in the member of `attr` that `command` uses must be valid.
pub(crate) unsafe fn call_bpf(command: bpf_cmd, attr: &mut bpf_attr) -> io::Result<libc::c_int> {
    let (command, attr) = (command as libc::c_int, &raw mut *attr);
    repeat_interrupted_call(|| {
        // SAFETY: the caller guarantees that `attr` is valid for `command`.
        match unsafe { libc::syscall(libc::SYS_bpf, command, attr, size_of::<bpf_attr>()) } {
            ..0 => Err(io::Error::last_os_error()),
            result => Ok(result as libc::c_int),
        }
    })
}

/// Repeats a `call` of `bpf(2)` that a pending signal has ended, for up to a minute. The verifier then returns
/// `EAGAIN`, and a test run `EINTR`.
pub fn repeat_interrupted_call<T, E: Error + 'static>(
    mut call: impl FnMut() -> Result<T, E>,
) -> Result<T, E> {
    let is_interruption = |error: &E| {
        let causes = std::iter::successors(Some(error as &dyn Error), |&error| error.source());
        let mut numbers =
            causes.filter_map(|cause| cause.downcast_ref::<io::Error>()?.raw_os_error());
        numbers.any(|number| number == libc::EAGAIN || number == libc::EINTR)
    };
    let mut interrupted_at = None;
    loop {
        match call() {
            Err(error)
                if is_interruption(&error)
                    && interrupted_at.get_or_insert_with(Instant::now).elapsed()
                        < REPEAT_TIMEOUT => {}
            result => return result,
        }
    }
}

#[cfg(test)]
mod tests {
    use aya::programs::ProgramError;
    use aya_obj::VerifierLog;

    use super::*;

    #[test]
    fn a_load_is_repeated_only_if_a_signal_ended_it() {
        for (errno, expected) in [
            (libc::EAGAIN, (true, 41)),
            (libc::EINTR, (true, 41)),
            (libc::EACCES, (false, 1)),
        ] {
            let mut calls = 0;
            let loaded = repeat_interrupted_call(|| {
                calls += 1;
                if calls > 40 {
                    return Ok(());
                }
                Err(ProgramError::LoadError {
                    io_error: io::Error::from_raw_os_error(errno),
                    verifier_log: VerifierLog::new(String::new()),
                })
            });
            assert_eq!((loaded.is_ok(), calls), expected, "errno {errno}");
        }
    }
}
