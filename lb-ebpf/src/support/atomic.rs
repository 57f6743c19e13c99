//! Atomic operations on 64-bit words in BPF map values.
//!
//! `core::sync::atomic` does not offer them for the BPF target. The instructions exist since Linux
//! 5.12.

use core::intrinsics::{AtomicOrdering::SeqCst, atomic_cxchg, atomic_xadd};

/// Atomically adds `n` to a word shared by all CPUs, and returns its previous value.
#[inline(always)]
pub fn fetch_add(word: *mut u64, n: u64) -> u64 {
    // SAFETY: `word` points to an aligned word in a map value.
    unsafe { atomic_xadd::<u64, u64, { SeqCst }>(word, n) }
}

/// Atomically replaces the word with `new` if it equals `old`. Returns whether it was replaced.
#[inline(always)]
pub fn compare_and_swap(word: *mut u64, old: u64, new: u64) -> bool {
    // SAFETY: `word` points to an aligned word in a map value.
    unsafe { atomic_cxchg::<u64, { SeqCst }, { SeqCst }>(word, old, new) }.1
}
