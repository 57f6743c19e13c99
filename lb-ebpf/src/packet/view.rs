//! Bounds-checked access to packet bytes. This is the only module that creates packet pointers, and
//! it holds the compiler barriers that the verifier needs. The `fuzz` crate replaces it with a
//! version for the host.
//!
//! Callers must load and check fields one by one. If several `Option`s are tested together, LLVM
//! merges them into one register that holds either a pointer or null, which the verifier rejects.

/// A bounds-checked view of the linear part of a frame, starting at the link header.
///
/// A new view must be taken from the context after every helper that may move the packet. Those
/// helpers borrow the frame mutably, so the compiler enforces this.
#[derive(Clone, Copy)]
pub struct PacketView<'a> {
    data: usize,
    data_end: usize,
    frame: core::marker::PhantomData<&'a ()>,
}

/// A marker for integers and integer arrays, which can be read from and written to packets
/// directly.
///
/// # Safety
/// Any bit pattern must be valid, and the type must have no padding.
pub unsafe trait WireValue: Copy {}
// SAFETY: an integer has no padding and no invalid bit patterns.
unsafe impl WireValue for u8 {}
// SAFETY: an integer has no padding and no invalid bit patterns.
unsafe impl WireValue for u16 {}
// SAFETY: an integer has no padding and no invalid bit patterns.
unsafe impl WireValue for u32 {}
// SAFETY: an array adds no padding and no invalid bit patterns.
unsafe impl<T: WireValue, const N: usize> WireValue for [T; N] {}

impl<'a> PacketView<'a> {
    /// Creates a view of the packet bytes from `data` to `data_end`.
    ///
    /// # Safety
    /// Both addresses must come from the running program's context, and no helper may move the
    /// packet during `'a`.
    #[inline(always)]
    pub const unsafe fn new(data: usize, data_end: usize) -> Self {
        Self {
            data,
            data_end,
            frame: core::marker::PhantomData,
        }
    }

    /// Returns the length of the frame's linear part in bytes.
    #[inline(always)]
    pub const fn len(&self) -> usize {
        self.data_end - self.data
    }

    #[inline(always)]
    fn checked_ptr<T: WireValue>(&self, offset: usize) -> Option<*mut T> {
        let mut ptr = self.data + offset;
        // The verifier learns bounds per register. Without this barrier, LLVM would do the bounds
        // check on a different register from the one that is dereferenced.
        //
        // SAFETY: the instruction copies a register onto itself (an empty template would break the
        // BTF line info).
        unsafe { core::arch::asm!("{0} = {0}", inout(reg) ptr, options(pure, nomem, nostack)) };
        if ptr + size_of::<T>() > self.data_end {
            return None;
        }
        Some(ptr as *mut T)
    }

    /// Reads the value at `offset` without byte swapping. Returns `None` if the frame is too short.
    #[inline(always)]
    pub fn load<T: WireValue>(&self, offset: usize) -> Option<T> {
        // SAFETY: the pointer is in bounds, which the verifier also checks. BPF loads need no
        // alignment on platforms that have XDP, and `read_unaligned` would compile to single-byte
        // loads.
        self.checked_ptr(offset).map(|ptr| unsafe { *ptr })
    }

    /// Writes `value` at `offset` without byte swapping. Returns false if the frame is too short.
    #[inline(always)]
    #[must_use]
    pub fn store<T: WireValue>(&self, offset: usize, value: T) -> bool {
        match self.checked_ptr(offset) {
            // SAFETY: the pointer is in bounds as in `load`, and nothing else accesses the packet
            // concurrently.
            Some(ptr) => {
                unsafe { *ptr = value };
                true
            }
            None => false,
        }
    }
}

/// Returns the same reference through a compiler barrier, so that the compiler assumes no more
/// about the value than the verifier does.
#[inline(always)]
pub fn compiler_barrier<T>(value: &mut T) -> &mut T {
    let mut ptr: *mut T = value;
    // SAFETY: the instruction copies a register onto itself. It is declared to touch memory, so
    // later reads reload the value instead of carrying it along each path.
    unsafe { core::arch::asm!("{0} = {0}", inout(reg) ptr, options(nostack)) };
    // SAFETY: the pointer is the unchanged `value` reference.
    unsafe { &mut *ptr }
}

/// Returns `value` unchanged but hides it from the optimiser, which would otherwise turn
/// branch-free arithmetic into branches.
#[inline(always)]
pub fn hide_from_optimiser(value: u64) -> u64 {
    let mut value = value;
    // SAFETY: the instruction copies a register onto itself.
    unsafe { core::arch::asm!("{0} = {0}", inout(reg) value, options(pure, nomem, nostack)) };
    value
}
