//! Memory-mapped BPF arrays of 64-bit words. Each value is published with a single atomic store.
#![allow(unsafe_code, reason = "memory shared with the kernel")]

use std::{
    os::fd::AsFd,
    path::Path,
    sync::atomic::{AtomicU64, Ordering},
};

use aya::{
    Ebpf,
    maps::{Map, MapData},
};
use memmap2::{MmapOptions, MmapRaw};

use super::{DatapathError, Result};

/// A BPF array map (`BPF_F_MMAPABLE`) mapped into memory and accessed as atomic 64-bit words. The
/// memory is shared with the running BPF programs.
pub(super) struct MmapArray {
    map: MmapRaw,
    len: usize,
    /// Keeps the map's file descriptor open, because programs that are loaded later refer to the
    /// map by it.
    _data: MapData,
}

impl MmapArray {
    /// Maps the array map `data` into memory. `name` is used in error messages.
    pub(super) fn new(name: &'static str, data: MapData) -> Result<Self> {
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
            _data: data,
        })
    }

    /// Takes ownership of the array map `name` from a loaded BPF object and maps it into memory.
    pub(super) fn take_from_object(ebpf: &mut Ebpf, name: &'static str) -> Result<Self> {
        match ebpf.take_map(name) {
            Some(Map::Array(data)) => Self::new(name, data),
            _ => Err(DatapathError::MissingFromObject {
                what: format!("array map {name}"),
            }),
        }
    }

    /// Opens the array map `name` that is pinned in `dir` and maps it into memory.
    pub(super) fn open_pinned(dir: &Path, name: &'static str) -> Result<Self> {
        Self::new(
            name,
            MapData::from_pin(dir.join(name)).map_err(DatapathError::from_map_error(name))?,
        )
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
    pub(super) fn update(&self, index: usize, change: impl Fn(u64) -> u64) {
        if let Some(word) = self.atomic_word(index) {
            word.update(Ordering::AcqRel, Ordering::Acquire, change);
        }
    }

    /// Returns the word at `index`, or 0 if the index is out of range.
    pub(super) fn get(&self, index: usize) -> u64 {
        self.atomic_word(index)
            .map_or(0, |word| word.load(Ordering::Acquire))
    }

    /// Atomically replaces the word at `index` with `new` if it equals `old`. Returns false, and
    /// leaves the word unchanged, if another writer has modified it.
    pub(super) fn compare_and_swap(&self, index: usize, old: u64, new: u64) -> bool {
        self.atomic_word(index).is_some_and(|word| {
            word.compare_exchange(old, new, Ordering::AcqRel, Ordering::Relaxed)
                .is_ok()
        })
    }

    /// Copies `words` to the start of the array, one atomic store at a time.
    pub(super) fn copy_from_slice(&self, words: &[u64]) {
        for (index, &word) in words.iter().enumerate() {
            self.set(index, word);
        }
    }

    /// Stores a word atomically and returns whether its value changed. The store has release
    /// ordering, so a reader that sees the new value also sees all earlier stores.
    pub(super) fn set(&self, index: usize, value: u64) -> bool {
        match self.atomic_word(index) {
            Some(word) if word.load(Ordering::Relaxed) != value => {
                word.store(value, Ordering::Release);
                true
            }
            _ => false,
        }
    }
}
