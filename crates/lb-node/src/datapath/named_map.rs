//! Maps with their names, so that errors tell which one it is.

use std::path::Path;

use aya::{
    Ebpf, Pod,
    maps::{Array, HashMap, Map, MapData, MapError, PerCpuArray},
};
use imbl::OrdMap;

use super::{
    DatapathError, Result,
    diff::{absent, differing},
};

/// A map and its name.
pub(super) struct Named<M> {
    name: &'static str,
    pub(super) map: M,
}

/// A hash map with what is in it, which is read once and kept up with every write.
pub(super) struct Mirror<K, V> {
    map: Named<HashMap<MapData, K, V>>,
    pub(super) live: OrdMap<K, V>,
}

// === impl Named ===

impl<M: TryFrom<Map, Error = MapError>> Named<M> {
    /// The map that programs were loaded over.
    pub(super) fn take(ebpf: &mut Ebpf, name: &'static str) -> Result<Self> {
        let map = ebpf.take_map(name).ok_or_else(|| DatapathError::Object {
            what: format!("map {name}"),
        })?;
        let map = map.try_into().map_err(DatapathError::map(name))?;
        Ok(Self { name, map })
    }

    /// The one that is pinned in `dir`, by a handle of its own.
    pub(super) fn open(dir: &Path, name: &'static str) -> Result<Self> {
        let map = MapData::from_pin(dir.join(name))
            .and_then(Map::from_map_data)
            .and_then(M::try_from)
            .map_err(DatapathError::map(name))?;
        Ok(Self { name, map })
    }
}

impl<M> Named<M> {
    /// What came of an operation on it.
    pub(super) fn told<T>(&self, result: Result<T, MapError>) -> Result<T> {
        result.map_err(DatapathError::map(self.name))
    }
}

impl<V: Pod> Named<Array<MapData, V>> {
    pub(super) fn get(&self, index: u32) -> Result<V> {
        self.told(self.map.get(&index, 0))
    }

    pub(super) fn set(&mut self, index: u32, value: V) -> Result<()> {
        let set = self.map.set(index, value, 0);
        self.told(set)
    }
}

impl<V: Pod + Default + std::ops::AddAssign> Named<PerCpuArray<MapData, V>> {
    /// The counts of all CPUs together.
    pub(super) fn sum(&self, index: u32) -> Result<V> {
        let mut total = V::default();
        for value in self.told(self.map.get(&index, 0))?.iter() {
            total += *value;
        }
        Ok(total)
    }

    /// Begins to count anew.
    pub(super) fn clear(&mut self, index: u32) -> Result<()> {
        let failed = |reason| DatapathError::Map {
            map: self.name,
            reason,
        };
        let cpus =
            aya::util::nr_cpus().map_err(|(what, error)| failed(format!("{what}: {error}")))?;
        let zero = vec![V::default(); cpus].try_into();
        let zero = zero.map_err(|error: std::io::Error| failed(error.to_string()))?;
        let set = self.map.set(index, zero, 0);
        self.told(set)
    }
}

impl<K: Pod, V: Pod> Named<HashMap<MapData, K, V>> {
    pub(super) fn insert(&mut self, key: K, value: V) -> Result<()> {
        let inserted = self.map.insert(key, value, 0);
        self.told(inserted)
    }

    pub(super) fn remove(&mut self, key: &K) -> Result<()> {
        let removed = self.map.remove(key);
        self.told(unless_gone(removed))
    }
}

/// That an entry was gone already is no fault.
pub(super) fn unless_gone(removed: Result<(), MapError>) -> Result<(), MapError> {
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

// === impl Mirror ===

impl<K: Pod + Ord, V: Pod + PartialEq> Mirror<K, V> {
    /// Nothing is read of it yet.
    pub(super) fn take(ebpf: &mut Ebpf, name: &'static str) -> Result<Self> {
        Ok(Self {
            map: Named::take(ebpf, name)?,
            live: OrdMap::new(),
        })
    }

    /// Reads what is in it.
    pub(super) fn read(&mut self) -> Result<()> {
        let entries: Result<_, _> = self.map.map.iter().collect();
        self.live = self.map.told(entries)?;
        Ok(())
    }

    /// Makes it hold what is `wanted` where that differs from `before`; says how many entries that
    /// were.
    pub(super) fn follow(&mut self, before: &OrdMap<K, V>, wanted: &OrdMap<K, V>) -> Result<usize> {
        Ok(self.put(differing(before, wanted))? + self.remove(absent(before, wanted))?)
    }

    /// Writes entries unless they live in it; says how many.
    pub(super) fn put(&mut self, entries: Vec<(K, V)>) -> Result<usize> {
        let mut count = 0;
        for (key, value) in entries {
            if self.live.get(&key) != Some(&value) {
                count += 1;
                self.map.insert(key, value)?;
                self.live.insert(key, value);
            }
        }
        Ok(count)
    }

    /// Takes entries out of it; says how many.
    pub(super) fn remove(&mut self, keys: Vec<K>) -> Result<usize> {
        for key in &keys {
            self.map.remove(key)?;
            self.live.remove(key);
        }
        Ok(keys.len())
    }
}
