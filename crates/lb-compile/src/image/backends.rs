//! The entries of the `BACKENDS` map, indexed for the compiler's lookups.

use imbl::{OrdMap, OrdSet};
use lb_common::{Addr, Backend, Frontend, config::MAX_BACKENDS};

use super::{endpoint_key, list_entries_at_address, reorder_to_fill_btree_nodes};

/// The lowest valid backend index. Index 0 means "no backend".
const FIRST_INDEX: u32 = 1;

/// The entries of the `BACKENDS` map, searchable by backend index and by endpoint address.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackendTable {
    /// All entries, keyed by [`lb_common::BackendId::index`].
    by_index: OrdMap<u32, Backend>,
    /// The lowest backend index for each endpoint (address, port and protocol).
    lowest_index_by_endpoint: OrdMap<Frontend, u32>,
    /// The remaining backend indices of endpoints that have been reached by several forwarding
    /// paths. Usually empty.
    other_indices_by_endpoint: OrdSet<(Frontend, u32)>,
    /// The indices whose backend has been removed. Their entries stay in the map, marked as dead.
    removed_backend_indices: OrdSet<u32>,
    /// The number of consecutive backend indices, starting at the lowest, that have an entry. The search
    /// for a never used index starts after them.
    leading_occupied_index_count: u32,
}

impl BackendTable {
    /// Returns the backend at `index`.
    pub fn get(&self, index: u32) -> Option<&Backend> {
        self.by_index.get(&index)
    }

    /// Iterates over all backends in index order.
    pub fn iter(&self) -> impl Iterator<Item = &Backend> {
        self.by_index.values()
    }

    /// Returns the backends with this address, port and protocol, in index order.
    pub fn for_endpoint(&self, endpoint: Frontend) -> impl Iterator<Item = &Backend> {
        let first = self.lowest_index_by_endpoint.get(&endpoint).copied();
        let additional = first
            .and_then(|_| self.other_indices_of_endpoint(endpoint))
            .into_iter()
            .flatten();
        let indices = first.into_iter().chain(additional);
        indices.filter_map(|index| self.get(index))
    }

    /// Returns the backends with this address, on any port and with any protocol.
    pub fn at_address(&self, addr: Addr) -> impl Iterator<Item = &Backend> {
        list_entries_at_address(&self.lowest_index_by_endpoint, addr)
            .flat_map(|(&endpoint, _)| self.for_endpoint(endpoint))
    }

    /// Returns all backends, keyed by index.
    pub fn by_index(&self) -> &OrdMap<u32, Backend> {
        &self.by_index
    }

    /// Returns the indices whose backend has been removed, in ascending order.
    pub fn removed_backend_indices(&self) -> impl Iterator<Item = u32> {
        self.removed_backend_indices.iter().copied()
    }

    /// Returns the indices that no backend has ever had, in ascending order.
    pub fn never_used_indices(&self) -> impl Iterator<Item = u32> {
        let indices = FIRST_INDEX + self.leading_occupied_index_count..MAX_BACKENDS as u32;
        indices.filter(|index| !self.by_index.contains_key(index))
    }

    /// Inserts a backend, replacing any backend with the same index.
    pub fn insert(&mut self, backend: Backend) {
        let index = backend.id.index();
        let replaced = self.by_index.insert(index, backend);
        if let Some(replaced) =
            replaced.filter(|old_backend| endpoint_key(old_backend) != endpoint_key(&backend))
        {
            self.remove_from_endpoint_index(endpoint_key(&replaced), index);
        }
        self.add_to_endpoint_index(endpoint_key(&backend), index);
        if backend.liveness == 0 {
            self.removed_backend_indices.insert(index);
        } else if replaced.is_some_and(|replaced| replaced.liveness == 0) {
            self.removed_backend_indices.remove(&index);
        }
        if replaced.is_none() {
            while self
                .by_index
                .contains_key(&(FIRST_INDEX + self.leading_occupied_index_count))
            {
                self.leading_occupied_index_count += 1;
            }
        }
    }

    fn add_to_endpoint_index(&mut self, endpoint: Frontend, index: u32) {
        let first = self
            .lowest_index_by_endpoint
            .get(&endpoint)
            .copied()
            .unwrap_or(index);
        self.lowest_index_by_endpoint
            .insert(endpoint, first.min(index));
        if first != index {
            self.other_indices_by_endpoint
                .insert((endpoint, first.max(index)));
        }
    }

    fn remove_from_endpoint_index(&mut self, endpoint: Frontend, index: u32) {
        if self.lowest_index_by_endpoint.get(&endpoint) != Some(&index) {
            self.other_indices_by_endpoint.remove(&(endpoint, index));
            return;
        }
        match self
            .other_indices_of_endpoint(endpoint)
            .and_then(|mut indices| indices.next())
        {
            Some(next) => {
                self.other_indices_by_endpoint.remove(&(endpoint, next));
                self.lowest_index_by_endpoint.insert(endpoint, next);
            }
            None => drop(self.lowest_index_by_endpoint.remove(&endpoint)),
        }
    }

    fn other_indices_of_endpoint(&self, endpoint: Frontend) -> Option<impl Iterator<Item = u32>> {
        let entries = || {
            self.other_indices_by_endpoint
                .range((endpoint, 0)..=(endpoint, u32::MAX))
        };
        (!self.other_indices_by_endpoint.is_empty()).then(|| entries().map(|(_, index)| *index))
    }
}

/// Collects backends, which must have distinct indices and be sorted by index.
impl FromIterator<Backend> for BackendTable {
    fn from_iter<I: IntoIterator<Item = Backend>>(backends: I) -> Self {
        let mut table = Self::default();
        reorder_to_fill_btree_nodes(backends).for_each(|backend| table.insert(backend));
        table
    }
}

#[cfg(test)]
mod tests {
    use lb_common::{Addr, BackendId, ForwardingMode, Port};

    use super::*;

    #[test]
    fn lookup_by_endpoint_reflects_replaced_backends() {
        let backend = |index, last, mode| {
            let (id, addr) = (
                BackendId::new(index, 0),
                Addr::from(std::net::Ipv4Addr::new(10, 0, 0, last)),
            );
            Backend::new(id, addr, Port::new(80), 6, mode)
        };
        let found = |table: &BackendTable, last| -> Vec<u32> {
            let backends = table.for_endpoint(endpoint_key(&backend(0, last, ForwardingMode::Nat)));
            backends.map(|backend| backend.id.index()).collect()
        };
        let mut table: BackendTable = [
            backend(7, 1, ForwardingMode::Nat),
            backend(3, 1, ForwardingMode::Local),
            backend(5, 2, ForwardingMode::Nat),
        ]
        .into_iter()
        .collect();
        assert_eq!((found(&table, 1), found(&table, 2)), (vec![3, 7], vec![5]));
        table.insert(backend(3, 2, ForwardingMode::Nat));
        assert_eq!((found(&table, 1), found(&table, 2)), (vec![7], vec![3, 5]));
        table.insert(backend(3, 2, ForwardingMode::Local));
        assert_eq!(found(&table, 2), [3, 5], "no index is listed twice");
        assert!(found(&table, 3).is_empty());
    }

    #[test]
    fn indices_of_removed_backends_are_listed_separately_from_never_used_indices() {
        let addr = Addr::from(std::net::Ipv4Addr::LOCALHOST);
        let backend = |index, alive| {
            let id = BackendId::new(index, 0);
            let mut backend = Backend::new(id, addr, Port::new(80), 6, ForwardingMode::Nat);
            backend.liveness = alive;
            backend
        };
        let mut table = BackendTable::default();
        let free = |table: &BackendTable| -> (Vec<u32>, Vec<u32>) {
            (
                table.removed_backend_indices().collect(),
                table.never_used_indices().take(3).collect(),
            )
        };
        assert_eq!(free(&table), (vec![], vec![1, 2, 3]));
        for index in [1, 4, 2] {
            table.insert(backend(index, Backend::ALIVE));
        }
        assert_eq!(free(&table), (vec![], vec![3, 5, 6]));
        table.insert(backend(3, 0));
        assert_eq!(free(&table), (vec![3], vec![5, 6, 7]));
        table.insert(backend(1, 0));
        table.insert(backend(3, Backend::FAILED));
        assert_eq!(free(&table), (vec![1], vec![5, 6, 7]));
    }
}
