//! Builds Maglev lookup tables, and caches them between compiles.
//!
//! A table is a function of its weighted endpoints, the seed and its size. Building it is the most
//! expensive part of compiling a service. The cache affects only the speed of a compile, never its
//! output.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BinaryHeap},
    net::SocketAddr,
    sync::Arc,
};

use imbl::OrdMap;
use lb_common::{
    SlotTable,
    maglev::{self, MaglevPermutation},
};

/// The ratio of the largest to the mean weight beyond which a table is filled from a priority queue.
/// The standard algorithm visits all endpoints in turn, and this ratio is the number of visits that it
/// needs for each slot.
const MAX_WEIGHT_SKEW: u64 = 32;

/// A cache of Maglev lookup tables.
#[derive(Debug, Default)]
pub(super) struct MaglevCache {
    /// The cached tables, keyed by their inputs.
    tables_by_input: BTreeMap<MaglevInput, LookupTable>,
    /// The table that each service currently uses, by service index. These references keep tables
    /// from being evicted.
    table_by_service_index: BTreeMap<u32, LookupTable>,
}

/// A lookup table that maps each slot to a position in the service's list of endpoints.
pub(super) type LookupTable = Arc<[u32]>;

/// The inputs that determine a Maglev table: the (address, weight) of each endpoint, the seed, and
/// the number of slots.
type MaglevInput = (Vec<(SocketAddr, u32)>, u64, u32);

impl MaglevCache {
    /// Prepares the cache for a compile of all services: forgets which service uses which Maglev table.
    /// The tables of the previous compile stay cached.
    pub(super) fn begin_full_compile(&mut self) {
        self.evict_unused_tables();
        self.table_by_service_index.clear();
    }

    /// Prepares the cache for a compile of only the changed services: evicts the Maglev tables that no
    /// service uses. `live_tables` are the slot tables in the maps.
    pub(super) fn begin_incremental_compile(&mut self, live_tables: &OrdMap<u32, SlotTable>) {
        self.table_by_service_index.retain(|index, _| {
            live_tables
                .get(index)
                .is_some_and(|table| table.is_hash_based())
        });
        self.evict_unused_tables();
    }

    fn evict_unused_tables(&mut self) {
        // The cache itself holds one reference.
        self.tables_by_input
            .retain(|_, table| Arc::strong_count(table) > 1);
    }

    /// Returns the table for `endpoints`, building it if it is not cached, and records that the
    /// service at `index` uses it. `endpoints` must be sorted by address and have weights above 0.
    pub(super) fn get_or_build(
        &mut self,
        index: u32,
        endpoints: Vec<(SocketAddr, u32)>,
        seed: u64,
        slots: u32,
    ) -> LookupTable {
        let entry = self.tables_by_input.entry((endpoints, seed, slots));
        let table = entry
            .or_insert_with_key(|(endpoints, seed, slots)| build_table(endpoints, *seed, *slots));
        self.table_by_service_index.insert(index, Arc::clone(table));
        Arc::clone(table)
    }
}

/// Builds a Maglev table. Endpoints are hashed as `address:port`, so every node computes the same
/// table.
fn build_table(endpoints: &[(SocketAddr, u32)], seed: u64, slots: u32) -> LookupTable {
    // The permutations need a prime size of at least three. Other sizes are rejected before they
    // get here.
    if endpoints.is_empty() || !maglev::all_table_sizes().any(|size| size == slots) {
        return LookupTable::default();
    }
    let mut cursors: Vec<_> = endpoints
        .iter()
        .map(|(addr, weight)| {
            MaglevPermutation::new(addr.to_string().as_bytes(), *weight, seed, slots)
        })
        .collect();
    let mut table = vec![maglev::EMPTY; slots as usize];
    let weights: Vec<u64> = endpoints
        .iter()
        .map(|(_, weight)| u64::from(*weight))
        .collect();
    let max_weight = weights.iter().copied().max().unwrap_or(1);
    let mean_weight = weights.iter().sum::<u64>() / weights.len() as u64;
    match max_weight > MAX_WEIGHT_SKEW * mean_weight {
        true => populate_from_priority_queue(&mut table, &mut cursors, &weights, max_weight),
        false => maglev::populate_maglev_table(&mut table, &mut cursors),
    }
    table.into()
}

/// Fills `table` exactly as [`maglev::populate_maglev_table`] does, but visits an endpoint only in
/// the rounds in which it claims a slot. Its `n`th claim is in round ⌈`n` · `max_weight` / weight⌉.
fn populate_from_priority_queue(
    table: &mut [u32],
    permutations: &mut [MaglevPermutation],
    weights: &[u64],
    max_weight: u64,
) {
    let schedule = |position: usize, claim: u64| {
        Reverse((
            (claim * max_weight).div_ceil(weights[position]),
            position,
            claim,
        ))
    };
    let mut due: BinaryHeap<_> = (0..weights.len())
        .map(|position| schedule(position, 1))
        .collect();
    for _ in 0..table.len() {
        let Some(mut next) = due.peek_mut() else {
            return;
        };
        let Reverse((_, position, claim)) = *next;
        permutations[position].claim_next_slot(table, position as u32);
        *next = schedule(position, claim + 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn weighted_endpoints(n: u8) -> Vec<(SocketAddr, u32)> {
        let addr = |i| SocketAddr::from(([10, 0, 0, i], 80));
        (1..=n).map(|i| (addr(i), 1 + u32::from(i % 2))).collect()
    }

    /// Requests a table for each (service index, number of endpoints, seed), and compares it with a
    /// newly built one.
    fn request_tables(cache: &mut MaglevCache, services: &[(u32, u8, u64)]) -> Vec<LookupTable> {
        let services = services.iter();
        services
            .map(|&(index, n, seed)| {
                let table = cache.get_or_build(index, weighted_endpoints(n), seed, 1_021);
                assert_eq!(table, build_table(&weighted_endpoints(n), seed, 1_021));
                table
            })
            .collect()
    }

    /// Identifies tables by pointer, so that the test holds no reference that would keep them
    /// cached.
    fn table_pointers(tables_in_use: &[LookupTable]) -> Vec<*const u32> {
        tables_in_use.iter().map(|table| table.as_ptr()).collect()
    }

    #[test]
    fn a_maglev_table_stays_cached_while_a_service_uses_it() {
        let mut cache = MaglevCache::default();
        let mut compile = |services: &[(u32, u8, u64)]| {
            cache.begin_full_compile();
            table_pointers(&request_tables(&mut cache, services))
        };
        let first = compile(&[(0, 3, 1), (1, 4, 1), (2, 3, 1)]);
        assert_eq!(first[0], first[2], "two services share one table");
        let second = compile(&[(0, 3, 1), (1, 3, 2)]);
        assert_eq!(first[0], second[0]);
        assert_ne!(second[0], second[1], "another seed");
        compile(&[]);
        compile(&[]);
        assert!(
            cache.tables_by_input.is_empty(),
            "unused tables are evicted"
        );
    }

    #[test]
    fn incremental_compile_keeps_maglev_tables_of_other_services_and_evicts_unused_ones() {
        let mut cache = MaglevCache::default();
        cache.begin_full_compile();
        let initial = table_pointers(&request_tables(&mut cache, &[(0, 3, 1), (1, 4, 1)]));
        let table = SlotTable::new(0, 251, lb_common::Algorithm::Maglev);
        let live_tables = OrdMap::unit(0, table).update(1, table);
        // Change the endpoints of one service repeatedly.
        for n in 5..9 {
            cache.begin_incremental_compile(&live_tables);
            request_tables(&mut cache, &[(1, n, 1)]);
        }
        cache.begin_incremental_compile(&live_tables);
        assert_eq!(cache.tables_by_input.len(), 2);
        let last = table_pointers(&request_tables(&mut cache, &[(1, 8, 1)]));
        cache.begin_full_compile();
        let recompiled = table_pointers(&request_tables(&mut cache, &[(0, 3, 1), (1, 8, 1)]));
        assert_eq!(recompiled, [initial[0], last[0]], "nothing is built");
        cache.begin_incremental_compile(&live_tables.without(&1));
        assert_eq!(
            cache.tables_by_input.len(),
            1,
            "a removed service frees its table"
        );
    }

    #[test]
    fn a_table_with_skewed_weights_equals_the_table_from_plain_rounds() {
        let mut endpoints = weighted_endpoints(200);
        (endpoints[7].1, endpoints[90].1) = (1_000, 333);
        let mut permutations: Vec<_> = endpoints
            .iter()
            .map(|(addr, weight)| {
                MaglevPermutation::new(addr.to_string().as_bytes(), *weight, 1, 4_093)
            })
            .collect();
        let mut expected = vec![maglev::EMPTY; 4_093];
        maglev::populate_maglev_table(&mut expected, &mut permutations);
        assert_eq!(*build_table(&endpoints, 1, 4_093), *expected);
    }

    #[test]
    fn changing_an_endpoint_weight_builds_a_different_maglev_table() {
        let mut cache = MaglevCache::default();
        let light = request_tables(&mut cache, &[(0, 4, 1)]);
        let mut heavier = weighted_endpoints(4);
        heavier[0].1 = 9;
        let table = cache.get_or_build(0, heavier.clone(), 1, 1_021);
        assert_eq!(table, build_table(&heavier, 1, 1_021));
        assert_ne!(table, light[0]);
    }
}
