//! Memory-mapped BPF arrays of 64-bit words. Each value is published with a single atomic store.
#![allow(unsafe_code, reason = "memory shared with the kernel")]

use std::{
    os::fd::AsFd,
    path::Path,
    sync::atomic::{AtomicU64, Ordering},
};

use aya::{Pod, maps::MapData};
use memmap2::{MmapOptions, MmapRaw};

use crate::error::{DatapathError, Result};

/// A BPF array map (`BPF_F_MMAPABLE`) mapped into memory and accessed as atomic 64-bit words. The
/// memory is shared with the running BPF programs.
pub(crate) struct MmapArray {
    map: MmapRaw,
    len: usize,
}

impl MmapArray {
    /// Maps the array map `name`, which is pinned at `pin`, into memory.
    pub(crate) fn open_pinned(name: &'static str, pin: &Path) -> Result<Self> {
        let data = MapData::from_pin(pin).map_err(DatapathError::from_map_error(name))?;
        let info = data.info().map_err(DatapathError::from_map_error(name))?;
        let bytes = info.value_size() as usize * info.max_entries() as usize;
        // The kernel rounds up to whole pages, whatever their size.
        let map = MmapOptions::new()
            .len(bytes)
            .map_raw(&data.fd().as_fd())
            .map_err(|error| DatapathError::Map {
                map: name,
                reason: format!("mmap: {error}"),
            })?;
        Ok(Self {
            map,
            len: bytes / size_of::<u64>(),
        })
    }

    fn atomic_word(&self, index: usize) -> Option<&AtomicU64> {
        if index >= self.len {
            return None;
        }
        // SAFETY: the index is within the mapping, which is page-aligned and lives as long as
        // `self`. BPF programs access the word as a whole or write single bytes of it.
        Some(unsafe { AtomicU64::from_ptr(self.map.as_mut_ptr().cast::<u64>().add(index)) })
    }

    /// Returns the words from `index` to the end, or none if the index is out of range.
    pub(super) fn words_from(&self, index: usize) -> &[AtomicU64] {
        // SAFETY: the mapping has `len` words, is page-aligned and lives as long as `self`. All
        // accesses through the slice are atomic.
        let words = unsafe { std::slice::from_raw_parts(self.map.as_ptr().cast(), self.len) };
        words.get(index..).unwrap_or_default()
    }

    /// Atomically replaces the word at `index` with the result of `change`, which may be called
    /// several times.
    pub(crate) fn update(&self, index: usize, change: impl Fn(u64) -> u64) {
        if let Some(word) = self.atomic_word(index) {
            word.update(Ordering::AcqRel, Ordering::Acquire, change);
        }
    }

    /// Returns the word at `index`, or 0 if the index is out of range.
    pub(crate) fn get(&self, index: usize) -> u64 {
        self.atomic_word(index)
            .map_or(0, |word| word.load(Ordering::Acquire))
    }

    /// Returns a copy of the value that starts at the word `index`. Only each of its words is read atomically.
    pub(super) fn read_value<T: Pod>(&self, index: usize) -> T {
        let indices = (index..).take(size_of::<T>().div_ceil(size_of::<u64>()));
        let words: Vec<u64> = indices.map(|index| self.get(index)).collect();
        // SAFETY: the words are at least as large as a `T`, for which any bit pattern is valid.
        unsafe { words.as_ptr().cast::<T>().read_unaligned() }
    }

    /// Atomically replaces the word at `index` with `new` if it equals `old`. Returns false, and
    /// leaves the word unchanged, if another writer has modified it.
    pub(crate) fn compare_and_swap(&self, index: usize, old: u64, new: u64) -> bool {
        self.atomic_word(index).is_some_and(|word| {
            word.compare_exchange(old, new, Ordering::AcqRel, Ordering::Relaxed)
                .is_ok()
        })
    }

    /// Copies `words` to the start of the array, one atomic store at a time.
    pub(crate) fn copy_from_slice(&self, words: &[u64]) {
        for (index, &word) in words.iter().enumerate() {
            self.set(index, word);
        }
    }

    /// Stores a word atomically and returns whether its value changed. The store has release
    /// ordering, so a reader that sees the new value also sees all earlier stores.
    pub(crate) fn set(&self, index: usize, value: u64) -> bool {
        match self.atomic_word(index) {
            Some(word) if word.load(Ordering::Relaxed) != value => {
                word.store(value, Ordering::Release);
                true
            }
            _ => false,
        }
    }
}
