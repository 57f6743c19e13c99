//! Mocks of the BPF helper functions in `aya_ebpf::helpers`.

pub mod generated {
    //! BPF helpers that operate on a [`MockFrame`]. They follow the documentation and source of
    //! Linux 6.12 (`include/uapi/linux/bpf.h`, `net/core/filter.c`).

    #![allow(clippy::missing_safety_doc, clippy::too_many_arguments)]

    use std::{
        ffi::{c_int, c_long, c_void},
        slice,
        sync::atomic::{AtomicU64, Ordering},
    };

    use super::super::MockFrame;
    use crate::bindings::{
        __sk_buff, BPF_F_HDR_FIELD_MASK, BPF_F_MARK_MANGLED_0, bpf_fib_lookup as FibParams,
        bpf_redir_neigh as NextHop, bpf_sock as Socket, bpf_sock_tuple as SocketTuple, xdp_md,
    };

    const EINVAL: c_long = -22;
    const EFAULT: c_long = -14;

    /// Maximum length in bytes to which a TC program may resize a frame.
    const MAX_FRAME_LEN: usize = 64 * 1024;
    /// Minimum length in bytes to which a program may resize a frame: an Ethernet header.
    const MIN_FRAME_LEN: usize = 14;

    /// Returns the mock frame that a program context points to.
    ///
    /// # Safety
    /// `context` must be the context of a running program.
    unsafe fn frame_from_context<'a, T>(context: *mut T) -> &'a mut MockFrame {
        // SAFETY: every context points to a mock frame, and the program holds no reference to that
        // frame.
        unsafe { &mut *context.cast() }
    }

    /// Returns a mock time that advances by one program tick (2^30 ns) per call, so that per-tick
    /// rate limits never trigger.
    pub unsafe fn bpf_ktime_get_coarse_ns() -> u64 {
        static NOW: AtomicU64 = AtomicU64::new(0);
        NOW.fetch_add(1 << 30, Ordering::Relaxed)
    }

    /// Returns a counter that advances on every call, so that the program never reuses its cached
    /// time.
    pub unsafe fn bpf_jiffies64() -> u64 {
        static JIFFIES: AtomicU64 = AtomicU64::new(1);
        JIFFIES.fetch_add(1, Ordering::Relaxed)
    }

    /// Runs no iteration. Only the search of a slot table loops, and the empty maps have none.
    pub unsafe fn bpf_loop(
        _count: u32,
        _callback: *mut c_void,
        _context: *mut c_void,
        _flags: u64,
    ) -> i64 {
        0
    }

    pub unsafe fn bpf_ktime_get_boot_ns() -> u64 {
        1
    }

    pub unsafe fn bpf_xdp_get_buff_len(context: *mut xdp_md) -> u64 {
        // SAFETY: the caller passes the context of a running program.
        unsafe { frame_from_context(context) }.bytes.len() as u64
    }

    pub unsafe fn bpf_xdp_adjust_head(context: *mut xdp_md, delta: i32) -> c_long {
        // SAFETY: the caller passes the context of a running program.
        let frame = unsafe { frame_from_context(context) };
        // Drivers guarantee XDP_PACKET_HEADROOM (256) bytes of headroom.
        if !(-256..=0).contains(&delta) {
            return EINVAL;
        }
        frame.grow_head(delta.unsigned_abs() as usize);
        0
    }

    pub unsafe fn bpf_xdp_adjust_tail(context: *mut xdp_md, delta: i32) -> c_long {
        // SAFETY: the caller passes the context of a running program.
        let frame = unsafe { frame_from_context(context) };
        match frame.bytes.len().checked_add_signed(delta as isize) {
            Some(len) if len >= MIN_FRAME_LEN => frame.set_len(len),
            _ => return EINVAL,
        }
        0
    }

    pub unsafe fn bpf_skb_change_head(
        context: *mut __sk_buff,
        extra_len: u32,
        _flags: u64,
    ) -> c_long {
        // SAFETY: the caller passes the context of a running program.
        unsafe { frame_from_context(context) }.grow_head(extra_len as usize);
        0
    }

    pub unsafe fn bpf_skb_change_tail(context: *mut __sk_buff, len: u32, _flags: u64) -> c_long {
        // SAFETY: the caller passes the context of a running program.
        let frame = unsafe { frame_from_context(context) };
        if !(MIN_FRAME_LEN..=MAX_FRAME_LEN).contains(&(len as usize)) {
            return EINVAL;
        }
        frame.set_len(len as usize);
        0
    }

    pub unsafe fn bpf_skb_store_bytes(
        context: *mut __sk_buff,
        offset: u32,
        from: *const c_void,
        len: u32,
        _flags: u64,
    ) -> c_long {
        // SAFETY: the caller passes the context of a running program.
        let frame = unsafe { frame_from_context(context) };
        // SAFETY: the caller guarantees that `from` points to `len` readable bytes.
        let from = unsafe { slice::from_raw_parts(from.cast::<u8>(), len as usize) };
        let start = offset as usize;
        let Some(to) = frame.bytes.get_mut(start..start + from.len()) else {
            return EFAULT;
        };
        to.copy_from_slice(from);
        0
    }

    pub unsafe fn bpf_l4_csum_replace(
        context: *mut __sk_buff,
        offset: u32,
        from: u64,
        to: u64,
        flags: u64,
    ) -> c_long {
        // SAFETY: the caller passes the context of a running program.
        replace_l4_checksum(
            unsafe { frame_from_context(context) },
            offset,
            from,
            to,
            flags,
        )
    }

    /// Updates an L4 checksum incrementally, like `bpf_l4_csum_replace`. Assumes no checksum
    /// offload, so pseudo-header fields are treated like any other data.
    fn replace_l4_checksum(
        frame: &mut MockFrame,
        offset: u32,
        from: u64,
        to: u64,
        flags: u64,
    ) -> c_long {
        let start = offset as usize;
        let Some(field) = frame.bytes.get_mut(start..start + 2) else {
            return EFAULT;
        };
        let zero_means_no_checksum = flags & u64::from(BPF_F_MARK_MANGLED_0) != 0;
        let old = u16::from_ne_bytes([field[0], field[1]]);
        if zero_means_no_checksum && old == 0 {
            return 0;
        }
        let removed = match flags & u64::from(BPF_F_HDR_FIELD_MASK) {
            // With a field size of 0, `to` is already the checksum difference.
            0 => 0,
            2 => u64::from(!(from as u16)),
            4 => u64::from(!(from as u32)),
            _ => return EINVAL,
        };
        let mut sum = u64::from(!old) + removed + to;
        while sum >> 16 != 0 {
            sum = (sum & 0xffff) + (sum >> 16);
        }
        let new = match !(sum as u16) {
            0 if zero_means_no_checksum => 0xffff,
            new => new,
        };
        field.copy_from_slice(&new.to_ne_bytes());
        0
    }

    /// Does nothing, because a mock frame is always linear.
    pub unsafe fn bpf_skb_pull_data(_: *mut __sk_buff, _: u32) -> c_long {
        0
    }

    /// Does nothing, because a mock frame has no tag beside it.
    pub unsafe fn bpf_skb_vlan_pop(_: *mut __sk_buff) -> c_long {
        0
    }

    // The fuzzed stages never call the following helpers.

    pub unsafe fn bpf_tail_call(_: *mut c_void, _: *mut c_void, _: u32) -> c_long {
        EINVAL
    }

    pub unsafe fn bpf_csum_level(_: *mut __sk_buff, _: u64) -> c_long {
        EINVAL
    }

    pub unsafe fn bpf_skb_load_bytes(_: *const c_void, _: u32, _: *mut c_void, _: u32) -> c_long {
        EINVAL
    }

    pub unsafe fn bpf_skb_change_type(_: *mut __sk_buff, _: u32) -> c_long {
        EINVAL
    }

    pub unsafe fn bpf_skb_adjust_room(_: *mut __sk_buff, _: i32, _: u32, _: u64) -> c_long {
        EINVAL
    }

    pub unsafe fn bpf_clone_redirect(_: *mut __sk_buff, _: u32, _: u64) -> c_long {
        EINVAL
    }

    pub unsafe fn bpf_sk_lookup_tcp(
        _: *mut c_void,
        _: *mut SocketTuple,
        _: u32,
        _: u64,
        _: u64,
    ) -> *mut Socket {
        std::ptr::null_mut()
    }

    pub use self::bpf_sk_lookup_tcp as bpf_sk_lookup_udp;

    pub unsafe fn bpf_sk_release(_: *mut c_void) -> c_long {
        EINVAL
    }

    pub unsafe fn bpf_redirect_peer(_: u32, _: u64) -> c_long {
        EINVAL
    }

    pub unsafe fn bpf_redirect(_: u32, _: u64) -> c_long {
        EINVAL
    }

    pub unsafe fn bpf_redirect_neigh(_: u32, _: *mut NextHop, _: c_int, _: u64) -> c_long {
        EINVAL
    }

    pub unsafe fn bpf_fib_lookup(_: *mut c_void, _: *mut FibParams, _: c_int, _: u32) -> c_long {
        EINVAL
    }
}
