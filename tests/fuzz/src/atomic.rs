//! Atomic operations on the host: what `lb-ebpf/src/support/atomic.rs` is to the kernel program.

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

/// Adds to a word and returns its previous value.
pub fn fetch_add(word: *mut u64, n: u64) -> u64 {
    // SAFETY: an aligned word of a map value.
    unsafe { AtomicU64::from_ptr(word) }.fetch_add(n, SeqCst)
}

/// Compare-and-swap; returns whether the word was `old`.
pub fn exchange(word: *mut u64, old: u64, new: u64) -> bool {
    // SAFETY: an aligned word of a map value.
    let word = unsafe { AtomicU64::from_ptr(word) };
    word.compare_exchange(old, new, SeqCst, SeqCst).is_ok()
}
