//! Copies a hash map or array to a larger one, while the programs and the agent change it.

use std::collections::HashMap;

use aya::maps::MapType;

use super::raw_map::RawMap;
use crate::error::Result;

/// An incremental copy of a hash map or array into a larger one. It remembers what it has copied, so
/// that each pass copies only the changes.
pub(super) struct MapCopy {
    source: RawMap,
    target: RawMap,
    /// The entries of the source at the last pass, except the empty elements of an array.
    source_entries_at_last_pass: HashMap<Vec<u8>, Vec<u8>>,
}

impl MapCopy {
    /// Prepares a copy into the empty map `target`.
    pub(crate) fn new(source: RawMap, target: RawMap) -> Self {
        Self {
            source,
            target,
            source_entries_at_last_pass: HashMap::new(),
        }
    }

    /// Copies to the target map what has changed in the source since the last pass. If the BPF programs
    /// already use the target, the entries that they have changed there are not overwritten.
    pub(super) fn copy_changes(&mut self, is_target_in_use: bool) -> Result<()> {
        // An LRU map can yield more entries than it holds, if it evicts some that have been read.
        let is_lru = self.source.map_type == MapType::LruHash;
        let limit = self.source.capacity * (1 + usize::from(is_lru));
        let entries = self.source.read_entries(limit)?;
        let is_array = self.source.map_type == MapType::Array;
        let is_empty = |value: &[u8]| is_array && value.iter().all(|byte| *byte == 0);
        let mut previous = std::mem::take(&mut self.source_entries_at_last_pass);
        for (key, value) in entries.iter() {
            if !is_empty(value) {
                let previous_value = previous.remove(key);
                if previous_value.as_deref() != Some(value) {
                    let current = match is_target_in_use {
                        true => self.target.get(key)?.filter(|current| !is_empty(current)),
                        false => None,
                    };
                    if current.is_none() || current == previous_value {
                        self.target.set(key, value)?;
                    }
                }
                self.source_entries_at_last_pass
                    .insert(key.to_vec(), value.to_vec());
            }
        }
        // An entry that a full LRU map has evicted is still needed. It has its own expiry.
        for key in previous.keys().filter(|_| !is_lru && !is_target_in_use) {
            match is_array {
                true => self.target.set(key, &[])?,
                false => self.target.remove(key)?,
            }
        }
        Ok(())
    }
}
