//! Maps of single words, mapped into memory: one store publishes one value.
#![allow(unsafe_code, reason = "memory shared with the kernel")]

use std::{
    os::fd::AsFd,
    path::Path,
    sync::atomic::{AtomicU64, Ordering},
};

use aya::maps::MapData;
use memmap2::{MmapOptions, MmapRaw};

use super::{DatapathError, Result};

/// An array map with `BPF_F_MMAPABLE` whose values are words of 8 bytes, or whose one value is an
/// array of them, shared with the running programs.
pub(super) struct Words {
    map: MmapRaw,
    len: usize,
    /// Open for programs that are loaded later: they name it by its descriptor.
    _data: MapData,
}

impl Words {
    /// Maps such a map.
    pub(super) fn new(name: &'static str, data: MapData) -> Result<Self> {
        let info = data.info().map_err(DatapathError::map(name))?;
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

    /// The one that is pinned in `dir`.
    pub(super) fn open(dir: &Path, name: &'static str) -> Result<Self> {
        Self::new(
            name,
            MapData::from_pin(dir.join(name)).map_err(DatapathError::map(name))?,
        )
    }

    fn word(&self, index: usize) -> Option<&AtomicU64> {
        if index >= self.len {
            return None;
        }
        // SAFETY: within the mapping, which is page-aligned and lives as long as `self`.
        // Programs read and change the word as a whole, or write single bytes of it.
        Some(unsafe { AtomicU64::from_ptr(self.map.as_mut_ptr().cast::<u64>().add(index)) })
    }

    /// The word at `index`; 0 beyond the end.
    pub(super) fn get(&self, index: usize) -> u64 {
        self.word(index)
            .map_or(0, |word| word.load(Ordering::Acquire))
    }

    /// Stores `new` where `old` stands; false where another has stored another word meanwhile,
    /// who has his way.
    pub(super) fn exchange(&self, index: usize, old: u64, new: u64) -> bool {
        self.word(index).is_some_and(|word| {
            word.compare_exchange(old, new, Ordering::AcqRel, Ordering::Relaxed)
                .is_ok()
        })
    }

    /// Stores all words, one after the other.
    pub(super) fn fill(&self, words: &[u64]) {
        for (index, &word) in words.iter().enumerate() {
            self.set(index, word);
        }
    }

    /// Stores a word; true where that changed it. A packet sees the old or the new one,
    /// and whoever sees the new one sees all that was stored before.
    pub(super) fn set(&self, index: usize, value: u64) -> bool {
        match self.word(index) {
            Some(word) if word.load(Ordering::Relaxed) != value => {
                word.store(value, Ordering::Release);
                true
            }
            _ => false,
        }
    }
}
