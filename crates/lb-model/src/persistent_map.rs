//! A persistent ordered map, whose clones share all unmodified entries.
//!
//! The desired state exists in several versions: as read from the source, with assigned addresses,
//! with health and drains applied, and as last compiled. Nearly all entries are the same in every
//! version. A clone therefore costs one reference, and a comparison visits only the entries that
//! differ.

use std::{
    fmt::{self, Debug},
    ops::Index,
    sync::Arc,
};

use imbl::{OrdMap, ordmap::DiffItem};

/// The number of changed entries above which a result is built anew instead of being updated. That is
/// faster then, and shares more memory.
pub const MAX_INCREMENTAL_CHANGES: usize = 1_000;

/// An ordered map whose clones share all unmodified entries.
pub struct PersistentMap<K, V>(OrdMap<K, Arc<V>>);

impl<K: Ord, V> PersistentMap<K, V> {
    /// Whether the map has no entries.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the number of entries.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Iterates over the entries in key order.
    pub fn iter(&self) -> impl Iterator<Item = (&K, &V)> + Clone {
        self.0.iter().map(|(key, value)| (key, &**value))
    }

    /// Iterates in key order over the entries whose key is `first` or greater.
    pub fn iter_from(&self, first: K) -> impl Iterator<Item = (&K, &V)> {
        self.0.range(first..).map(|(key, value)| (key, &**value))
    }

    /// Iterates over the keys in ascending order.
    pub fn keys(&self) -> impl Iterator<Item = &K> + Clone {
        self.0.iter().map(|(key, _)| key)
    }

    /// Iterates over the values in key order.
    pub fn values(&self) -> impl Iterator<Item = &V> + Clone {
        self.0.iter().map(|(_, value)| &**value)
    }

    /// Whether the map has an entry for `key`.
    pub fn contains_key(&self, key: &K) -> bool {
        self.0.contains_key(key)
    }

    /// Returns the value for `key`.
    pub fn get(&self, key: &K) -> Option<&V> {
        self.0.get(key).map(|value| &**value)
    }

    /// Returns the stored key and the value for `key`.
    pub fn get_key_value(&self, key: &K) -> Option<(&K, &V)> {
        let found = self.0.get_key_value(key);
        found.map(|(key, value)| (key, &**value))
    }
}

impl<K: Ord, V: Eq> PersistentMap<K, V> {
    /// Returns the entries whose values differ, as (key, value in `self`, value in `other`).
    /// Returns `None` if the two maps have different keys.
    pub fn diff_if_same_keys<'a>(&'a self, other: &'a Self) -> Option<Vec<(&'a K, &'a V, &'a V)>> {
        let differences = other.0.diff(&self.0);
        let changes = differences.map(|difference| match difference {
            DiffItem::Update {
                old: (_, other_value),
                new: (key, value),
            } => Some((key, &**value, &**other_value)),
            DiffItem::Add(..) | DiffItem::Remove(..) => None,
        });
        changes.collect()
    }

    /// Returns the key of each added, changed or removed entry.
    pub fn diff_keys<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a K> {
        other.0.diff(&self.0).map(|difference| match difference {
            DiffItem::Add(key, _) | DiffItem::Remove(key, _) => key,
            DiffItem::Update { new, .. } => new.0,
        })
    }

    /// Returns each added, changed or removed entry as (value in `self`, value in `other`).
    pub fn diff_values<'a>(
        &'a self,
        other: &'a Self,
    ) -> impl Iterator<Item = (Option<&'a V>, Option<&'a V>)> {
        let differences = other.0.diff(&self.0);
        differences.map(|difference| match difference {
            DiffItem::Add(_, value) => (Some(&**value), None),
            DiffItem::Update { old, new } => (Some(&**new.1), Some(&**old.1)),
            DiffItem::Remove(_, other_value) => (None, Some(&**other_value)),
        })
    }
}

impl<K: Ord + Clone, V: Clone> PersistentMap<K, V> {
    /// Returns a mutable reference to the value for `key`, cloning the value first if it is shared.
    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        if !self.contains_key(key) {
            return None;
        }
        self.0.get_mut(key).map(Arc::make_mut)
    }

    /// Makes the entry for `key` that of another map, and removes it if that map has none. Both maps share
    /// the value.
    pub fn copy_entry_from(&mut self, key: &K, from: &Self) {
        match from.0.get(key) {
            Some(value) => self.0.insert(key.clone(), Arc::clone(value)),
            None => self.0.remove(key),
        };
    }

    /// Inserts or replaces an entry. Returns the previous value.
    pub fn insert(&mut self, key: K, value: impl Into<Arc<V>>) -> Option<Arc<V>> {
        self.0.insert(key, value.into())
    }

    /// Removes an entry and returns its value.
    pub fn remove(&mut self, key: &K) -> Option<Arc<V>> {
        self.0.remove(key)
    }

    /// Removes the entries that do not satisfy `predicate`.
    pub fn retain(&mut self, mut predicate: impl FnMut(&K, &V) -> bool) {
        let dropped = self.iter().filter(|(key, value)| !predicate(key, value));
        let dropped: Vec<K> = dropped.map(|(key, _)| key.clone()).collect();
        for key in dropped {
            self.0.remove(&key);
        }
    }

    /// Applies `update` to the entries that satisfy `predicate`. All other entries stay shared.
    pub fn update_where(
        &mut self,
        predicate: impl Fn(&K, &V) -> bool,
        mut update: impl FnMut(&K, &mut V),
    ) {
        let matching = self.iter().filter(|(key, value)| predicate(key, value));
        let matching: Vec<K> = matching.map(|(key, _)| key.clone()).collect();
        for key in matching {
            if let Some(value) = self.0.get_mut(&key) {
                update(&key, Arc::make_mut(value));
            }
        }
    }
}

impl<K, V> Clone for PersistentMap<K, V> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<K, V> Default for PersistentMap<K, V> {
    fn default() -> Self {
        Self(OrdMap::new())
    }
}

impl<K: Ord + Debug, V: Debug> Debug for PersistentMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl<K: Ord, V: Eq> PartialEq for PersistentMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.0 == other.0
    }
}

impl<K: Ord, V: Eq> Eq for PersistentMap<K, V> {}

impl<K: Ord + Clone, V, S: Into<Arc<V>>> FromIterator<(K, S)> for PersistentMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, S)>>(entries: I) -> Self {
        let entries = entries.into_iter();
        Self(entries.map(|(key, value)| (key, value.into())).collect())
    }
}

impl<K: Ord + Clone, V, S: Into<Arc<V>>, const N: usize> From<[(K, S); N]> for PersistentMap<K, V> {
    fn from(entries: [(K, S); N]) -> Self {
        entries.into_iter().collect()
    }
}

impl<K: Ord, V> Index<&K> for PersistentMap<K, V> {
    type Output = V;

    fn index(&self, key: &K) -> &V {
        &self.0[key]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modifying_a_clone_leaves_the_original_unchanged_and_shares_other_entries() {
        let first: PersistentMap<u8, String> = (1..=3).map(|n| (n, n.to_string())).collect();
        let mut second = first.clone();
        assert!(second.get_mut(&9).is_none());
        second.update_where(|key, _| *key > 9, |_, _| panic!("no key matches"));
        second.retain(|_, _| true);
        assert!(first.0.ptr_eq(&second.0), "nothing was changed");

        second.update_where(|key, _| *key == 2, |_, value| value.push('!'));
        assert_eq!((first[&2].as_str(), second[&2].as_str()), ("2", "2!"));
        assert_ne!(first, second);
        assert!(Arc::ptr_eq(&first.0[&1], &second.0[&1]));
        second.insert(2, "2".to_owned());
        assert_eq!(first, second, "maps compare by value");
        second.retain(|key, _| *key != 2);
        assert_eq!((first.len(), second.len()), (3, 2));
        assert_ne!(first, second);
    }
}
