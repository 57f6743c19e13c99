//! Typed handles to pinned maps. Their errors name the map, and threads can share them.
#![allow(unsafe_code, reason = "system calls")]

use std::{io, ops::AddAssign, os::fd::AsFd, path::Path};

use aya::{
    Pod,
    maps::{
        Array, HashMap, IterableMap, LpmTrie, Map, MapData, MapError, PerCpuArray, lpm_trie::Key,
    },
};

use crate::{
    error::{DatapathError, Result},
    kernel::syscall::{delete_element, update_element},
};

/// One of aya's typed maps, together with its name. aya has checked the sizes of its key and value.
pub(crate) struct NamedMap<M> {
    name: &'static str,
    pub(crate) map: M,
}

pub(super) type ArrayHandle<V> = NamedMap<Array<MapData, V>>;
pub(crate) type HashHandle<K, V> = NamedMap<HashMap<MapData, K, V>>;
pub(crate) type LpmTrieHandle<K, V> = NamedMap<LpmTrie<MapData, K, V>>;
pub(crate) type PerCpuHandle<V> = NamedMap<PerCpuArray<MapData, V>>;

impl<M: TryFrom<Map, Error = MapError>> NamedMap<M> {
    /// Opens the map `name`, which is pinned at `pin`.
    pub(crate) fn open_pinned(name: &'static str, pin: &Path) -> Result<Self> {
        let map = MapData::from_pin(pin)
            .and_then(Map::from_map_data)
            .and_then(M::try_from)
            .map_err(DatapathError::from_map_error(name))?;
        Ok(Self { name, map })
    }
}

impl<M> NamedMap<M> {
    /// Converts the error of a map operation into a `DatapathError` that names this map.
    pub(crate) fn add_map_name_to_error<T>(&self, result: Result<T, MapError>) -> Result<T> {
        result.map_err(DatapathError::from_map_error(self.name))
    }

    fn add_map_name_to_write_error(&self, result: io::Result<()>) -> Result<()> {
        result.map_err(|error| DatapathError::Map {
            map: self.name,
            reason: format!("writing an entry failed: {error}"),
        })
    }

    /// Converts the error of a removal into one that names this map. A missing key is no error.
    fn check_removal_ignoring_missing_key(&self, result: io::Result<()>) -> Result<()> {
        match result {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => self.add_map_name_to_write_error(result),
        }
    }
}

impl<V: Pod> ArrayHandle<V> {
    pub(crate) fn get(&self, index: u32) -> Result<V> {
        self.add_map_name_to_error(self.map.get(&index, 0))
    }

    pub(crate) fn set(&self, index: u32, value: V) -> Result<()> {
        // SAFETY: the types are those of the map.
        self.add_map_name_to_write_error(unsafe {
            update_element(self.map.map().fd().as_fd(), &index, &[value])
        })
    }
}

impl<V: Pod + Default + AddAssign> PerCpuHandle<V> {
    /// Returns the sum of the counters at `index` over all CPUs.
    pub(crate) fn sum_over_cpus(&self, index: u32) -> Result<V> {
        let mut total = V::default();
        for value in self.add_map_name_to_error(self.map.get(&index, 0))?.iter() {
            total += *value;
        }
        Ok(total)
    }

    /// Sets the counters at `index` so that their sum is `total`. What the programs count at the same
    /// moment is lost.
    pub(crate) fn set_total(&self, index: u32, total: V) -> Result<()> {
        const {
            assert!(
                size_of::<V>().is_multiple_of(8),
                "the kernel pads each CPU's value"
            );
        };
        let written = aya::util::nr_cpus()
            .map_err(|(_, error)| error)
            .and_then(|cpus| {
                let mut values = vec![total];
                values.resize(cpus.get() as usize, V::default());
                // SAFETY: the types are those of the map, and there is a value for each possible CPU.
                unsafe { update_element(self.map.map().fd().as_fd(), &index, &values) }
            });
        self.add_map_name_to_write_error(written)
    }
}

impl<K: Pod, V: Pod> HashHandle<K, V> {
    pub(crate) fn insert(&self, key: K, value: V) -> Result<()> {
        // SAFETY: the types are those of the map.
        self.add_map_name_to_write_error(unsafe {
            update_element(self.map.map().fd().as_fd(), &key, &[value])
        })
    }

    pub(crate) fn remove(&self, key: &K) -> Result<()> {
        // SAFETY: the type is that of the map's key.
        self.check_removal_ignoring_missing_key(unsafe {
            delete_element(self.map.map().fd().as_fd(), key)
        })
    }
}

impl<K: Pod, V: Pod> LpmTrieHandle<K, V> {
    pub(crate) fn insert(&self, key: &Key<K>, value: V) -> Result<()> {
        // SAFETY: the types are those of the map.
        self.add_map_name_to_write_error(unsafe {
            update_element(self.map.map().fd().as_fd(), key, &[value])
        })
    }

    pub(crate) fn remove(&self, key: &Key<K>) -> Result<()> {
        // SAFETY: the type is that of the map's key.
        self.check_removal_ignoring_missing_key(unsafe {
            delete_element(self.map.map().fd().as_fd(), key)
        })
    }
}
