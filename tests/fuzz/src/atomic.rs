//! Host replacement for the atomic operations in the `atomic` module of `lb-ebpf`.

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use crate::permit::WritePermit;

/// Atomically adds `n` to a 64-bit word and returns the word's previous value.
pub fn fetch_add(_: WritePermit, word: *const u64, n: u64) -> u64 {
    view_as_atomic(word).fetch_add(n, SeqCst)
}

/// Atomically increments a 64-bit word if there is a `permit`, and returns the word's previous value.
pub fn fetch_and_increment_if_permitted(permit: Option<WritePermit>, word: *const u64) -> u64 {
    view_as_atomic(word).fetch_add(permit.is_some().into(), SeqCst)
}

/// Reads a 64-bit word with a full memory barrier.
pub fn fetch(word: *const u64) -> u64 {
    view_as_atomic(word).load(SeqCst)
}

/// Atomically replaces `old` with `new` in a 64-bit word. Returns whether the word held `old`.
pub fn compare_and_swap(_: WritePermit, word: *const u64, old: u64, new: u64) -> bool {
    let word = view_as_atomic(word);
    word.compare_exchange(old, new, SeqCst, SeqCst).is_ok()
}

fn view_as_atomic(word: *const u64) -> &'static AtomicU64 {
    // SAFETY: `word` points to an aligned `u64` inside a map value.
    unsafe { AtomicU64::from_ptr(word.cast_mut()) }
}
