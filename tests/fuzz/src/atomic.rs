//! Host replacement for the atomic operations in the `atomic` module of `lb-ebpf`.

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

/// Atomically adds `n` to a 64-bit word and returns the word's previous value.
pub fn fetch_add(word: *mut u64, n: u64) -> u64 {
    // SAFETY: `word` points to an aligned `u64` inside a map value.
    unsafe { AtomicU64::from_ptr(word) }.fetch_add(n, SeqCst)
}

/// Atomically replaces `old` with `new` in a 64-bit word. Returns whether the word held `old`.
pub fn compare_and_swap(word: *mut u64, old: u64, new: u64) -> bool {
    // SAFETY: `word` points to an aligned `u64` inside a map value.
    let word = unsafe { AtomicU64::from_ptr(word) };
    word.compare_exchange(old, new, SeqCst, SeqCst).is_ok()
}
