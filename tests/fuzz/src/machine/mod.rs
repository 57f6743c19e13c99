//! Mocks of the aya API and the kernel's BPF helpers, for running `lb-ebpf` in a host process.

#[allow(
    dead_code,
    reason = "lb-ebpf uses some of these only in stages that are not fuzzed"
)]
pub mod btf_maps;
pub mod helpers;
pub mod programs;

use std::ffi::c_void;

pub use aya_ebpf_macros as macros;

use crate::bindings::__sk_buff;

/// Fill byte for new headroom, which the kernel leaves uninitialised.
const UNINITIALISED_BYTE: u8 = 0xa5;

/// Mock of a kernel packet buffer. A pointer to it serves as the context of XDP and TC programs.
#[repr(C)]
pub struct MockFrame {
    /// Packet metadata for TC programs. Must be the first field, so that the context pointer also
    /// points to it.
    skb: __sk_buff,
    /// The frame's contents, starting at the link-layer header.
    bytes: Vec<u8>,
}

/// Mock of aya's trait for the context argument of an eBPF program.
pub trait EbpfContext {
    /// Returns the raw context pointer that BPF helpers take.
    fn as_ptr(&self) -> *mut c_void;
}

/// Mock of a global constant that the loader can override. The mock always has its compile-time
/// value.
pub struct Global<T>(T);

// === impl MockFrame ===

impl MockFrame {
    /// Creates a received frame that holds a copy of `bytes`.
    pub fn new(bytes: &[u8]) -> Self {
        // SAFETY: `__sk_buff` is a C struct of integers and pointers, for which all zeros is valid.
        let mut skb: __sk_buff = unsafe { std::mem::zeroed() };
        skb.len = bytes.len() as u32;
        Self {
            skb,
            bytes: bytes.to_vec(),
        }
    }

    /// Returns the frame's current contents.
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Prepends `extra_len` uninitialised bytes to the frame.
    fn grow_head(&mut self, extra_len: usize) {
        self.bytes
            .splice(0..0, std::iter::repeat_n(UNINITIALISED_BYTE, extra_len));
        self.skb.len = self.bytes.len() as u32;
    }

    /// Truncates the frame to `len` bytes or pads it with zeros, as the kernel does.
    fn set_len(&mut self, len: usize) {
        self.bytes.resize(len, 0);
        self.skb.len = len as u32;
    }
}

// === impl Global ===

impl<T: Copy> Global<T> {
    /// Creates a global constant with the given value.
    pub const fn new(value: T) -> Self {
        Self(value)
    }

    /// Returns the value of the global constant.
    pub fn load(&self) -> T {
        self.0
    }
}
