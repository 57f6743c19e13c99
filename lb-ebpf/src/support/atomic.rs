//! Atomic operations on words of map values.
//!
//! `core::sync::atomic` has none for this target; the instructions exist from kernel 5.12 on.

use core::intrinsics::{AtomicOrdering::SeqCst, atomic_cxchg, atomic_xadd};

/// Adds to a word that all CPUs share and returns its previous value.
#[inline(always)]
pub fn fetch_add(word: *mut u64, n: u64) -> u64 {
    // SAFETY: an aligned word of a map value.
    unsafe { atomic_xadd::<u64, u64, { SeqCst }>(word, n) }
}

/// Compare-and-swap; returns whether the word was `old`.
#[inline(always)]
pub fn exchange(word: *mut u64, old: u64, new: u64) -> bool {
    // SAFETY: an aligned word of a map value.
    unsafe { atomic_cxchg::<u64, { SeqCst }, { SeqCst }>(word, old, new) }.1
}
