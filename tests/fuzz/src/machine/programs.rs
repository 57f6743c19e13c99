//! Mocks of the program contexts in `aya_ebpf::programs`.

use std::ffi::c_void;

use super::{EbpfContext, MockFrame};

/// Mock of the context argument of an XDP program.
pub struct XdpContext(*mut MockFrame);

/// Mock of the context argument of a TC program.
pub struct TcContext(*mut MockFrame);

impl XdpContext {
    /// Creates an XDP context for `frame`. The frame must outlive the context.
    pub fn new(frame: &mut MockFrame) -> Self {
        Self(frame)
    }

    /// Returns the address of the frame's first byte.
    pub fn data(&self) -> usize {
        frame_start_address(self.0)
    }

    /// Returns the address just past the frame's last byte.
    pub fn data_end(&self) -> usize {
        self.data() + frame_len(self.0)
    }

    /// Returns the index of the ingress interface, which is always 1 in the mock.
    pub fn ingress_ifindex(&self) -> usize {
        1
    }
}

impl TcContext {
    /// Creates a TC context for `frame`. The frame must outlive the context.
    pub fn new(frame: &mut MockFrame) -> Self {
        Self(frame)
    }

    /// Returns the length of the frame in bytes.
    pub fn len(&self) -> u32 {
        frame_len(self.0) as u32
    }

    /// Returns the address of the frame's first byte.
    pub fn data(&self) -> usize {
        frame_start_address(self.0)
    }

    /// Returns the address just past the frame's last byte.
    pub fn data_end(&self) -> usize {
        self.data() + frame_len(self.0)
    }
}

impl EbpfContext for XdpContext {
    fn as_ptr(&self) -> *mut c_void {
        self.0.cast()
    }
}

impl EbpfContext for TcContext {
    fn as_ptr(&self) -> *mut c_void {
        self.0.cast()
    }
}

fn frame_start_address(frame: *mut MockFrame) -> usize {
    // SAFETY: the frame outlives its context, and no helper is accessing it.
    unsafe { (*frame).bytes.as_mut_ptr().expose_provenance() }
}

fn frame_len(frame: *mut MockFrame) -> usize {
    // SAFETY: the frame outlives its context, and no helper is accessing it.
    unsafe { (*frame).bytes.len() }
}
