//! Host replacement for the bounds-checked packet access in the `packet` module of `lb-ebpf`.

use std::marker::PhantomData;

/// Bounds-checked view of a frame's bytes, from the link-layer header to the end of the frame.
#[derive(Clone, Copy)]
pub struct PacketView<'a> {
    data: usize,
    data_end: usize,
    frame: PhantomData<&'a ()>,
}

/// Marker for integers and integer arrays that can be read from and written to a packet.
///
/// # Safety
/// Every bit pattern must be a valid value, and the type must have no padding.
pub unsafe trait WireValue: Copy {}
// SAFETY: every bit pattern is a valid integer.
unsafe impl WireValue for u8 {}
// SAFETY: every bit pattern is a valid integer.
unsafe impl WireValue for u16 {}
// SAFETY: every bit pattern is a valid integer.
unsafe impl WireValue for u32 {}
// SAFETY: an array of such values has no padding and no invalid bit pattern.
unsafe impl<T: WireValue, const N: usize> WireValue for [T; N] {}

impl PacketView<'_> {
    /// Creates a view of the bytes from address `data` up to address `data_end`.
    ///
    /// # Safety
    /// The addresses must delimit a frame that is not moved or freed while the view is in use.
    pub const unsafe fn new(data: usize, data_end: usize) -> Self {
        Self {
            data,
            data_end,
            frame: PhantomData,
        }
    }

    /// Returns the length of the frame in bytes.
    pub const fn len(&self) -> usize {
        self.data_end - self.data
    }

    fn pointer<T: WireValue>(&self, offset: usize) -> Option<*mut T> {
        let end = offset.checked_add(size_of::<T>())?;
        (end <= self.len()).then(|| std::ptr::with_exposed_provenance_mut(self.data + offset))
    }

    /// Reads a value at `offset` without converting its byte order. Returns `None` if the frame is
    /// too short.
    pub fn load<T: WireValue>(&self, offset: usize) -> Option<T> {
        // SAFETY: the pointer is within the frame, and every bit pattern is a valid `T`.
        self.pointer(offset)
            .map(|ptr: *mut T| unsafe { ptr.read_unaligned() })
    }

    /// Writes `value` at `offset` without converting its byte order. Returns `false` if the frame
    /// is too short.
    #[must_use]
    pub fn store<T: WireValue>(&self, offset: usize, value: T) -> bool {
        let ptr: Option<*mut T> = self.pointer(offset);
        if let Some(ptr) = ptr {
            // SAFETY: the pointer is within the frame, and nothing else accesses the frame
            // concurrently.
            unsafe { ptr.write_unaligned(value) };
        }
        ptr.is_some()
    }
}

/// Returns `value` unchanged. The eBPF version is a compiler barrier that only the verifier needs.
pub fn compiler_barrier<T>(value: &mut T) -> &mut T {
    value
}

/// Returns `value` unchanged. The eBPF version hides the value from the optimiser.
pub fn hide_from_optimiser(value: u64) -> u64 {
    value
}
