//! Wrappers around aya's maps that add the map's name to errors and can mirror a map's contents in
//! memory.

use std::path::Path;

use aya::{
    Ebpf, Pod,
    maps::{Array, HashMap, Map, MapData, MapError, PerCpuArray},
};
use imbl::OrdMap;

use super::{
    DatapathError, Result,
    diff::{changed_entries, removed_keys},
};

/// A BPF map together with its name, which is included in error messages.
pub(super) struct NamedMap<M> {
    name: &'static str,
    pub(super) map: M,
}

/// A BPF hash map with an in-memory copy of its contents. The copy is read once and then updated
/// with every write.
pub(super) struct MirroredMap<K, V> {
    map: NamedMap<HashMap<MapData, K, V>>,
    pub(super) entries: OrdMap<K, V>,
}

// === impl NamedMap ===

impl<M: TryFrom<Map, Error = MapError>> NamedMap<M> {
    /// Takes ownership of the map `name` from a loaded BPF object.
    pub(super) fn take_from_object(ebpf: &mut Ebpf, name: &'static str) -> Result<Self> {
        let map = ebpf
            .take_map(name)
            .ok_or_else(|| DatapathError::MissingFromObject {
                what: format!("map {name}"),
            })?;
        let map = map
            .try_into()
            .map_err(DatapathError::from_map_error(name))?;
        Ok(Self { name, map })
    }

    /// Opens a new handle to the map `name` that is pinned in `dir`.
    pub(super) fn open_pinned(dir: &Path, name: &'static str) -> Result<Self> {
        let map = MapData::from_pin(dir.join(name))
            .and_then(Map::from_map_data)
            .and_then(M::try_from)
            .map_err(DatapathError::from_map_error(name))?;
        Ok(Self { name, map })
    }
}

impl<M> NamedMap<M> {
    /// Converts the error of a map operation into a `DatapathError` that names this map.
    pub(super) fn add_map_name_to_error<T>(&self, result: Result<T, MapError>) -> Result<T> {
        result.map_err(DatapathError::from_map_error(self.name))
    }
}

impl<V: Pod> NamedMap<Array<MapData, V>> {
    pub(super) fn get(&self, index: u32) -> Result<V> {
        self.add_map_name_to_error(self.map.get(&index, 0))
    }

    pub(super) fn set(&mut self, index: u32, value: V) -> Result<()> {
        let set = self.map.set(index, value, 0);
        self.add_map_name_to_error(set)
    }
}

impl<V: Pod + Default + std::ops::AddAssign> NamedMap<PerCpuArray<MapData, V>> {
    /// Returns the sum of the counters at `index` over all CPUs.
    pub(super) fn sum_over_cpus(&self, index: u32) -> Result<V> {
        let mut total = V::default();
        for value in self.add_map_name_to_error(self.map.get(&index, 0))?.iter() {
            total += *value;
        }
        Ok(total)
    }

    /// Resets the counters at `index` to zero on all CPUs.
    pub(super) fn reset_counters(&mut self, index: u32) -> Result<()> {
        let failed = |reason| DatapathError::Map {
            map: self.name,
            reason,
        };
        let cpus =
            aya::util::nr_cpus().map_err(|(what, error)| failed(format!("{what}: {error}")))?;
        let zero = vec![V::default(); cpus].try_into();
        let zero = zero.map_err(|error: std::io::Error| failed(error.to_string()))?;
        let set = self.map.set(index, zero, 0);
        self.add_map_name_to_error(set)
    }
}

impl<K: Pod, V: Pod> NamedMap<HashMap<MapData, K, V>> {
    pub(super) fn insert(&mut self, key: K, value: V) -> Result<()> {
        let inserted = self.map.insert(key, value, 0);
        self.add_map_name_to_error(inserted)
    }

    pub(super) fn remove(&mut self, key: &K) -> Result<()> {
        let removed = self.map.remove(key);
        self.add_map_name_to_error(ignore_not_found(removed))
    }
}

/// Treats "key not found" as success in the result of a map removal.
pub(super) fn ignore_not_found(removed: Result<(), MapError>) -> Result<(), MapError> {
    match removed {
        Err(MapError::KeyNotFound) => Ok(()),
        Err(MapError::SyscallError(error))
            if error.io_error.kind() == std::io::ErrorKind::NotFound =>
        {
            Ok(())
        }
        removed => removed,
    }
}

// === impl MirroredMap ===

impl<K: Pod + Ord, V: Pod + PartialEq> MirroredMap<K, V> {
    /// Takes ownership of the map `name` from a loaded BPF object. The in-memory copy starts empty.
    pub(super) fn take_from_object(ebpf: &mut Ebpf, name: &'static str) -> Result<Self> {
        Ok(Self {
            map: NamedMap::take_from_object(ebpf, name)?,
            entries: OrdMap::new(),
        })
    }

    /// Replaces the in-memory copy with the map's current contents.
    pub(super) fn read_from_kernel(&mut self) -> Result<()> {
        let entries: Result<_, _> = self.map.map.iter().collect();
        self.entries = self.map.add_map_name_to_error(entries)?;
        Ok(())
    }

    /// Applies the differences between `before` and `desired` to the map. Returns the number of
    /// entries written or removed.
    pub(super) fn apply_diff(
        &mut self,
        before: &OrdMap<K, V>,
        desired: &OrdMap<K, V>,
    ) -> Result<usize> {
        Ok(self.insert_making_room(before, desired)?
            + self.remove_keys(removed_keys(before, desired))?)
    }

    /// Writes the entries that are new or changed in `desired`. If the map is too full to hold the
    /// old and the new entries together, removes the obsolete ones first.
    pub(super) fn insert_making_room(
        &mut self,
        before: &OrdMap<K, V>,
        desired: &OrdMap<K, V>,
    ) -> Result<usize> {
        self.insert_changed(changed_entries(before, desired))
            .or_else(|_| {
                self.remove_keys(removed_keys(before, desired))?;
                self.insert_changed(changed_entries(before, desired))
            })
    }

    /// Writes those of `entries` that the map does not already contain with the same value. Returns
    /// the number written.
    pub(super) fn insert_changed(&mut self, entries: Vec<(K, V)>) -> Result<usize> {
        let mut count = 0;
        for (key, value) in entries {
            if self.entries.get(&key) != Some(&value) {
                count += 1;
                self.map.insert(key, value)?;
                self.entries.insert(key, value);
            }
        }
        Ok(count)
    }

    /// Removes `keys` from the map and returns their number.
    pub(super) fn remove_keys(&mut self, keys: Vec<K>) -> Result<usize> {
        for key in &keys {
            self.map.remove(key)?;
            self.entries.remove(key);
        }
        Ok(keys.len())
    }
}
