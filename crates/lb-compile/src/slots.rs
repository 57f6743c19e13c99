//! Builds each service's lookup table, and allocates ranges in the slot array that all services
//! share.

use std::collections::BTreeMap;

use lb_common::{Algorithm, BackendId, ForwardingMode, Protocol, config::MAX_SLOTS, maglev};
use lb_model::{EndpointCondition, NodeFacts};

use super::{
    image::{LiveMapState, MapEntryShortage, MapEntryShortages},
    maglev::{LookupTable, MaglevCache},
    variants::{ResolvedEndpoint, ServiceVariant},
};

/// The slots that resizing a Maglev table must leave free, for services that have no table yet.
const SLOTS_RESERVED_FOR_NEW_TABLES: u32 = 1 << 15;

/// Builds lookup tables, and finds a range of slots for each.
pub(super) struct LookupTableBuilder<'a> {
    pub(super) live_state: &'a LiveMapState,
    maglev_seed: u64,
    maglev_tables: &'a mut MaglevCache,
    allocator: SlotAllocator,
}

impl<'a> LookupTableBuilder<'a> {
    pub(super) fn new(
        live_state: &'a LiveMapState,
        node_facts: &NodeFacts,
        maglev_tables: &'a mut MaglevCache,
    ) -> Self {
        Self {
            live_state,
            maglev_seed: node_facts.maglev_seed,
            maglev_tables,
            allocator: SlotAllocator::new(live_state),
        }
    }

    /// Builds the Maglev or round-robin lookup table with index `index`, and returns it with its
    /// offset. Each slot holds a position in `active`, the endpoints that receive new flows. Returns
    /// `None` if there is no such endpoint or no free slot.
    pub(super) fn build_table(
        &mut self,
        (variant, index): (&ServiceVariant<'_>, u32),
        active: &[&ResolvedEndpoint<'_>],
        shortages: &mut MapEntryShortages,
    ) -> Option<(u32, LookupTable)> {
        if active.is_empty() {
            return None;
        }
        let service = variant.service;
        // The table for packets from peers may consist of drained endpoints.
        let weights = (active.iter()).map(|endpoint| endpoint.endpoint.weight.max(1));
        let schedule = (!service.algorithm.is_hash_based()).then(|| {
            round_robin_schedule(
                &weights.clone().collect::<Vec<_>>(),
                service.max_round_robin_slots,
            )
        });
        let wanted = schedule
            .as_ref()
            .map_or(service.maglev_slots, |schedule| schedule.len() as u32);
        let Some((offset, len)) = self.allocate_slot_range((variant, index), wanted) else {
            shortages.insert((MapEntryShortage::Slots, variant.name.clone()));
            return None;
        };
        if len != wanted {
            shortages.insert((MapEntryShortage::TableSize, variant.name.clone()));
        }
        let table: LookupTable = match schedule {
            Some(schedule) => {
                let positions = schedule.iter().cycle().take(len as usize);
                positions.map(|&position| position as u32).collect()
            }
            None => {
                // The ports of one affinity get equal tables, so that a client's hash selects the
                // same server on a node that has seen only one of its flows.
                let names = active.iter().map(|endpoint| match service.affinity_group {
                    Some(_) => (endpoint.addr.ip(), 0).into(),
                    None => endpoint.addr,
                });
                let weighted = names.zip(weights).collect();
                self.maglev_tables
                    .get_or_build(index, weighted, self.maglev_seed, len)
            }
        };
        (!table.is_empty()).then_some((offset, table))
    }

    /// Returns the offset and length for a table of `wanted` slots. If no free range is that long,
    /// the table keeps its present range, or else gets a shorter one.
    fn allocate_slot_range(
        &mut self,
        (variant, index): (&ServiceVariant<'_>, u32),
        wanted: u32,
    ) -> Option<(u32, u32)> {
        let service = variant.service;
        let live = self.live_state.lookup_table_by_service.get(&index);
        let live = live
            .filter(|live| !live.is_empty() && live.algorithm() == service.algorithm)
            // Session affinity uses a different hash, which maps flows to different slots.
            .filter(|live| live.has_affinity() == service.affinity_timeout.is_some())
            .map(|live| (live.first_slot_index(), live.len()));
        let is_maglev = service.algorithm.is_hash_based();
        if let Some((_, live_len)) = live
            && (live_len == wanted
                || is_maglev
                    && self.allocator.free_slot_count < wanted + SLOTS_RESERVED_FOR_NEW_TABLES)
        {
            return live;
        }
        let is_limited = self.allocator.is_limited;
        let mut allocate = |len| Some((self.allocator.allocate(len)?, len));
        allocate(wanted).or(live).or_else(|| match is_maglev {
            // Other nodes have room for the whole table, and stateless flows need the same one everywhere.
            true if is_limited => None,
            true => maglev::all_table_sizes()
                .rev()
                .filter(|&len| len < wanted)
                .find_map(allocate),
            false => (1..=wanted.ilog2())
                .map(|halvings| wanted >> halvings)
                .find_map(allocate),
        })
    }
}

/// Returns whether a flow can do without a flow entry on this node, and find its backend by hash alone.
/// That holds for DSR, and for TCP to a local backend, where the next packet recreates the entry. Such
/// a TCP flow also survives a reassignment of its lookup table slot: the slot remembers the local
/// backend for existing flows, and so do the slots for packets that other nodes forward here by DSR.
pub(super) fn can_continue_without_flow_entry(mode: ForwardingMode, protocol: Protocol) -> bool {
    match mode {
        ForwardingMode::Local => protocol == Protocol::Tcp,
        ForwardingMode::Dsr => true,
        ForwardingMode::Nat => false,
    }
}

/// Returns the weight of each backend of the services with the algorithm `least-connections`. A backend
/// of several services gets its highest weight. The minimum is 1, so that the flows of a backend with
/// weight 0 are still counted for when it takes new flows again.
pub(super) fn find_least_connections_weights<'a>(
    variants: impl Iterator<Item = &'a ServiceVariant<'a>>,
) -> BTreeMap<BackendId, u32> {
    let mut weights = BTreeMap::new();
    for variant in
        variants.filter(|variant| variant.service.algorithm == Algorithm::LeastConnections)
    {
        for endpoint in &variant.endpoints {
            let weight = weights.entry(endpoint.backend_id).or_insert(1);
            *weight = endpoint.endpoint.weight.max(*weight);
        }
    }
    weights
}

/// Returns the endpoints that receive new flows, sorted by address. All have weights above 0.
///
/// If no endpoint is ready, backups are used, in their order. Without backups, terminating endpoints that are still
/// serving are used, as with kube-proxy: the last pods of a rollout are better than a refusal.
/// Under the Local policy, only this node's endpoints are considered.
pub(super) fn endpoints_for_new_flows<'a>(
    variant: &'a ServiceVariant<'_>,
) -> Vec<&'a ResolvedEndpoint<'a>> {
    let best = find_best_usable_condition(variant);
    let endpoints = variant.eligible_endpoints();
    endpoints
        .filter(|endpoint| {
            endpoint.endpoint.weight > 0 && Some(endpoint.endpoint.condition) == best
        })
        .collect()
}

fn find_best_usable_condition(variant: &ServiceVariant<'_>) -> Option<EndpointCondition> {
    let endpoints = variant.eligible_endpoints();
    let usable = endpoints.filter(|endpoint| endpoint.endpoint.is_usable());
    usable.map(|endpoint| endpoint.endpoint.condition).min()
}

/// Returns the endpoints of a service with session affinity that would receive new flows if their
/// weight were not 0. Clients that already have an affinity to them keep using them, so that a session
/// of several connections can end. A terminating endpoint loses its clients, as with kube-proxy.
pub(super) fn endpoints_kept_for_affinities<'a>(
    variant: &'a ServiceVariant<'_>,
) -> Vec<&'a ResolvedEndpoint<'a>> {
    if variant.service.affinity_timeout.is_none() {
        return Vec::new();
    }
    let best = find_best_usable_condition(variant);
    let is_drained = |endpoint: &&ResolvedEndpoint<'_>| {
        let condition = endpoint.endpoint.condition;
        endpoint.endpoint.weight == 0
            && condition < EndpointCondition::Draining
            && best.is_none_or(|best| condition <= best)
    };
    variant.eligible_endpoints().filter(is_drained).collect()
}

/// Returns one full round of smooth weighted round robin, as in nginx, as positions in `weights`.
///
/// In each step every endpoint gains its weight in credit. The endpoint with the most credit (the
/// first, on a tie) is selected and loses the sum of all weights. Endpoints of equal weight
/// therefore take turns, and each step only compares the next endpoint of each weight.
fn round_robin_schedule(weights: &[u32], max_slots: u32) -> Vec<usize> {
    struct WeightClass {
        weight: i64,
        endpoint_indices: Vec<usize>,
        /// The index in `endpoint_indices` of the endpoint whose turn it is.
        next_endpoint_position: usize,
        /// The credit of the endpoint whose turn it is. The endpoint with the most credit is selected
        /// next.
        credit: i64,
    }
    let weights = scale_weights_to_fit_table(weights, max_slots);
    let sum: i64 = weights.iter().sum();
    if sum == weights.len() as i64 {
        return (0..weights.len()).collect();
    }
    let mut positions_by_weight: BTreeMap<i64, Vec<usize>> = BTreeMap::new();
    for (position, &weight) in weights.iter().enumerate() {
        positions_by_weight
            .entry(weight)
            .or_default()
            .push(position);
    }
    let mut classes: Vec<_> = positions_by_weight
        .into_iter()
        .map(|(weight, positions)| WeightClass {
            weight,
            endpoint_indices: positions,
            next_endpoint_position: 0,
            credit: 0,
        })
        .collect();
    let mut schedule = Vec::with_capacity(sum as usize);
    for _ in 0..sum {
        let (mut best, mut best_credit, mut best_position) = (0, i64::MIN, 0);
        for (index, class) in classes.iter_mut().enumerate() {
            class.credit += class.weight;
            if class.credit > best_credit
                || class.credit == best_credit
                    && class.endpoint_indices[class.next_endpoint_position] < best_position
            {
                (best, best_credit, best_position) = (
                    index,
                    class.credit,
                    class.endpoint_indices[class.next_endpoint_position],
                );
            }
        }
        schedule.push(best_position);
        let class = &mut classes[best];
        class.next_endpoint_position += 1;
        if class.next_endpoint_position == class.endpoint_indices.len() {
            (class.next_endpoint_position, class.credit) = (0, class.credit - sum);
        }
    }
    schedule
}

/// Returns an upper bound for the length of a round-robin table over any subset of the endpoints
/// with these weights.
pub(crate) fn max_round_robin_table_len(
    weights: impl Iterator<Item = u32>,
    max_slots: u32,
) -> usize {
    let (mut count, mut sum, mut divisor) = (0, 0, 0);
    for weight in weights.map(u64::from) {
        (count, sum, divisor) = (count + 1, sum + weight, gcd(divisor, weight));
    }
    (sum / divisor.max(1)).min(round_robin_slot_limit(count, max_slots)) as usize
}

fn round_robin_slot_limit(endpoints: u64, max_slots: u32) -> u64 {
    u64::from(max_slots).max(4 * endpoints)
}

/// Reduces the weights to lowest terms, and scales them down if their sum exceeds the maximum table
/// length.
fn scale_weights_to_fit_table(weights: &[u32], max_slots: u32) -> Vec<i64> {
    let n = weights.len() as u64;
    let reduced = divide_by_gcd(weights.iter().copied().map(u64::from).collect());
    let sum: u64 = reduced.iter().sum();
    let limit = round_robin_slot_limit(n, max_slots);
    let fitting = if sum > limit {
        // Reserve one slot per endpoint, so that no weight is rounded down to zero.
        let spare = limit - n;
        divide_by_gcd(
            reduced
                .iter()
                .map(|weight| 1 + weight * spare / sum)
                .collect(),
        )
    } else {
        reduced
    };
    fitting.into_iter().map(|weight| weight as i64).collect()
}

/// Divides all weights by their greatest common divisor.
fn divide_by_gcd(mut weights: Vec<u64>) -> Vec<u64> {
    let divisor = weights.iter().copied().fold(0, gcd);
    if divisor > 1 {
        weights.iter_mut().for_each(|weight| *weight /= divisor);
    }
    weights
}

fn gcd(a: u64, b: u64) -> u64 {
    if b == 0 { a } else { gcd(b, a % b) }
}

/// A first-fit allocator for the array that holds all services' backend lookup tables.
struct SlotAllocator {
    /// The free ranges, as offset → length.
    free_range_len_by_offset: BTreeMap<u32, u32>,
    free_slot_count: u32,
    /// Whether the array cannot grow. Each table then gets the shortest range that fits, so that a small one does not split
    /// the range of a Maglev table whose backends are down.
    is_limited: bool,
}

impl SlotAllocator {
    /// Creates an allocator for the slots that are not in an existing lookup table and were not
    /// freed so recently that packets may still read them. Tables that this compile removes still
    /// count as existing.
    fn new(live_state: &LiveMapState) -> Self {
        let tables = live_state.lookup_table_by_service.values();
        let mut occupied: Vec<(u32, u32)> = tables
            .map(|table| (table.first_slot_index(), table.len()))
            .chain(
                live_state
                    .recently_freed_slot_ranges
                    .iter()
                    .map(|(&first, &len)| (first, len)),
            )
            .filter(|&(_, len)| len > 0)
            .collect();
        occupied.sort_unstable();
        let mut gaps = BTreeMap::new();
        let mut end = 0_u32;
        for (first, len) in occupied {
            if first > end {
                gaps.insert(end, first - end);
            }
            end = end.max(first.saturating_add(len));
        }
        let capacity = live_state.limits.slots as u32;
        if end < capacity {
            gaps.insert(end, capacity - end);
        }
        let free_slot_count = gaps.values().sum();
        Self {
            free_range_len_by_offset: gaps,
            free_slot_count,
            is_limited: live_state.limits.slots < MAX_SLOTS,
        }
    }

    /// Allocates `len` slots from a free range that is long enough. Returns their offset.
    fn allocate(&mut self, len: u32) -> Option<u32> {
        let gaps = self.free_range_len_by_offset.iter();
        let mut gaps = gaps.filter(|&(_, &gap_len)| gap_len >= len);
        let (&first, &gap_len) = match self.is_limited {
            true => gaps.min_by_key(|&(_, &gap_len)| gap_len),
            false => gaps.next(),
        }?;
        self.free_range_len_by_offset.remove(&first);
        if gap_len > len {
            self.free_range_len_by_offset
                .insert(first + len, gap_len - len);
        }
        self.free_slot_count -= len;
        Some(first)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MAX_ROUND_ROBIN_SLOTS: u32 = 4_096;

    fn round_robin_schedule(weights: &[u32]) -> Vec<usize> {
        super::round_robin_schedule(weights, MAX_ROUND_ROBIN_SLOTS)
    }

    fn schedule_as_letters(weights: &[u32]) -> String {
        let letter = |position: usize| char::from(b'a' + position as u8);
        round_robin_schedule(weights)
            .into_iter()
            .map(letter)
            .collect()
    }

    #[test]
    fn backend_order_follows_smooth_weighted_round_robin() {
        assert_eq!(schedule_as_letters(&[1, 1, 1, 1, 1]), "abcde");
        assert_eq!(schedule_as_letters(&[7, 7, 7]), "abc");
        assert_eq!(schedule_as_letters(&[5, 1, 1]), "aabacaa");
        assert_eq!(schedule_as_letters(&[3, 1]), "aaba");
        assert_eq!(schedule_as_letters(&[4, 2]), "aba");
        assert_eq!(schedule_as_letters(&[9]), "a");
        assert_eq!(schedule_as_letters(&[]), "");
    }

    #[test]
    fn large_weights_are_scaled_down_without_dropping_an_endpoint() {
        let schedule = round_robin_schedule(&[1_000, 999, 997, 991, 983, 977, 1]);
        assert!(
            schedule.len() <= MAX_ROUND_ROBIN_SLOTS as usize,
            "{}",
            schedule.len()
        );
        let count = |i| schedule.iter().filter(|&&position| position == i).count() as f64;
        let ratio = count(0) / count(5);
        assert!((ratio - 1_000.0 / 977.0).abs() < 0.01, "{ratio}");
        assert!(count(6) >= 1.0);
    }

    proptest! {
        #[test]
        fn round_robin_schedule_always_picks_the_first_endpoint_with_the_most_credit(
            weights in prop::collection::vec(1_i64..6, 1..20)
        ) {
            let as_u32: Vec<u32> = weights.iter().map(|&weight| weight as u32).collect();
            let schedule = round_robin_schedule(&as_u32);
            prop_assert_eq!(schedule.len(), max_round_robin_table_len(as_u32.into_iter(), MAX_ROUND_ROBIN_SLOTS));
            let mut credits = vec![0; weights.len()];
            for position in schedule {
                credits.iter_mut().zip(&weights).for_each(|(credit, weight)| *credit += weight);
                let most = credits.iter().max();
                prop_assert_eq!(credits.iter().position(|credit| Some(credit) == most), Some(position));
                credits[position] -= weights.iter().sum::<i64>();
            }
        }

        #[test]
        fn round_robin_schedule_matches_the_weights_exactly_and_spreads_picks_evenly(
            weights in prop::collection::vec(1_u32..40, 1..20)
        ) {
            let schedule = round_robin_schedule(&weights);
            let sum: u32 = weights.iter().sum();
            // One round is the shortest sequence that represents the weight ratios exactly.
            let shortest = (1..=sum)
                .find(|&n| weights.iter().all(|w| (w * n) % sum == 0))
                .expect("sum itself");
            prop_assert_eq!(schedule.len() as u32, shortest);
            let mut served = vec![0_u32; weights.len()];
            for (step, &position) in (1_u32..).zip(&schedule) {
                served[position] += 1;
                // No endpoint is ever a whole pick ahead of its fair share.
                let due = f64::from(step) * f64::from(weights[position]) / f64::from(sum);
                prop_assert!(f64::from(served[position]) < due + 1.0);
            }
            for (i, weight) in weights.iter().enumerate() {
                prop_assert_eq!(served[i] * sum, weight * shortest);
            }
        }

        #[test]
        fn round_robin_never_skips_the_heavier_of_two_endpoints_twice_in_a_row(
            heavy in 20_u32..60,
            light in 1_u32..20,
        ) {
            // This does not hold for more than two endpoints: the algorithm bounds how early an
            // endpoint is picked, but not how late.
            for weights in [[heavy, light], [light, heavy]] {
                let heavier = usize::from(weights[0] < weights[1]);
                let schedule = round_robin_schedule(&weights);
                for pair in schedule.windows(2) {
                    prop_assert!(pair.contains(&heavier), "{pair:?}");
                }
            }
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(16))]

        #[test]
        fn ranges_allocated_for_lookup_tables_never_overlap(lens in prop::collection::vec(1_u32..70_000, 1..60)) {
            let mut allocator = SlotAllocator::new(&LiveMapState::default());
            let mut owners: Vec<Option<usize>> = vec![None; MAX_SLOTS];
            for (i, len) in lens.into_iter().enumerate() {
                let Some(first) = allocator.allocate(len) else { continue };
                for slot in &mut owners[first as usize..(first + len) as usize] {
                    prop_assert_eq!(slot.replace(i), None);
                }
            }
        }
    }
}
