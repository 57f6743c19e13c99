//! Atomic operations on 64-bit words in BPF map values.
//!
//! `core::sync::atomic` does not offer them for the BPF target. The instructions exist since Linux
//! 5.12.

use core::intrinsics::{AtomicOrdering::SeqCst, atomic_cxchg, atomic_xadd};

use crate::{packet::view::hide_from_optimiser, permit::WritePermit};

/// Atomically adds `n` to a word shared by all CPUs, and returns its previous value.
#[inline(always)]
pub fn fetch_add(permit: WritePermit, word: *const u64, n: u64) -> u64 {
    add_unguarded(permit.unlock(word), n)
}

/// Atomically increments a word if there is a `permit`, and returns its previous value. Adding 0 in a dry run saves
/// the verifier a branch.
#[inline(always)]
pub fn fetch_and_increment_if_permitted(permit: Option<WritePermit>, word: *const u64) -> u64 {
    add_unguarded(word.cast_mut(), permit.is_some().into())
}

/// Reads a word by adding 0 to it, which is a full memory barrier.
#[inline(always)]
pub fn fetch(word: *const u64) -> u64 {
    add_unguarded(word.cast_mut(), hide_from_optimiser(0))
}

#[inline(always)]
fn add_unguarded(word: *mut u64, n: u64) -> u64 {
    // SAFETY: `word` points to an aligned word in a map value.
    unsafe { atomic_xadd::<u64, u64, { SeqCst }>(word, n) }
}

/// Atomically replaces the word with `new` if it equals `old`. Returns whether it was replaced.
#[inline(always)]
pub fn compare_and_swap(permit: WritePermit, word: *const u64, old: u64, new: u64) -> bool {
    // SAFETY: `word` points to an aligned word in a map value.
    unsafe { atomic_cxchg::<u64, { SeqCst }, { SeqCst }>(permit.unlock(word), old, new) }.1
}
