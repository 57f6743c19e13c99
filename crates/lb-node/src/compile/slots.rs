//! Builds each service's lookup table, and allocates ranges in the slot array that all services
//! share.

use std::collections::BTreeMap;

use lb_common::config::MAX_SLOTS;
use lb_model::{EndpointCondition, NodeFacts};

use super::{
    image::LiveMapState,
    maglev::{LookupTable, MaglevCache},
    variants::{ResolvedEndpoint, ServiceVariant},
};

/// The maximum length of a round-robin table. Weights are scaled down to fit.
///
/// A service with very many endpoints may exceed this length, up to four slots per endpoint.
pub(super) const MAX_ROUND_ROBIN_SLOTS: u64 = 4_096;

/// Builds the Maglev or round-robin lookup table of the service with index `index`. Each slot holds
/// a position in `active`, the endpoints that receive new flows.
pub(super) fn build_lookup_table(
    (variant, index): (&ServiceVariant<'_>, u32),
    active: &[&ResolvedEndpoint<'_>],
    node_facts: &NodeFacts,
    maglev_tables: &mut MaglevCache,
) -> LookupTable {
    if variant.service.algorithm.is_hash_based() {
        let weighted = active
            .iter()
            .map(|endpoint| (endpoint.addr, endpoint.endpoint.weight));
        let (seed, slots) = (node_facts.maglev_seed, variant.service.maglev_slots);
        return maglev_tables.get_or_build(index, weighted.collect(), seed, slots);
    }
    let weights: Vec<_> = active
        .iter()
        .map(|endpoint| endpoint.endpoint.weight)
        .collect();
    round_robin_schedule(&weights)
        .into_iter()
        .map(|position| position as u32)
        .collect()
}

/// Returns the endpoints that receive new flows, sorted by address. All have weights above 0.
///
/// If no endpoint is ready, backups are used. Without backups, terminating endpoints that are still
/// serving are used, as with kube-proxy: the last pods of a rollout are better than a refusal.
/// Under the Local policy, only this node's endpoints are considered.
pub(super) fn endpoints_for_new_flows<'a>(
    variant: &'a ServiceVariant<'_>,
) -> Vec<&'a ResolvedEndpoint<'a>> {
    let with_condition = |condition: EndpointCondition| -> Vec<_> {
        variant
            .eligible_endpoints()
            .filter(|endpoint| {
                endpoint.endpoint.condition == condition && endpoint.endpoint.weight > 0
            })
            .collect()
    };
    let preferred = [
        EndpointCondition::Ready,
        EndpointCondition::Backup,
        EndpointCondition::Draining,
    ];
    let active = preferred
        .into_iter()
        .map(with_condition)
        .find(|endpoints| !endpoints.is_empty());
    active.unwrap_or_default()
}

/// Returns one full round of smooth weighted round robin, as in nginx, as positions in `weights`.
///
/// In each step every endpoint gains its weight in credit. The endpoint with the most credit (the
/// first, on a tie) is selected and loses the sum of all weights. Equal weights give plain round
/// robin.
pub(super) fn round_robin_schedule(weights: &[u32]) -> Vec<usize> {
    let weights = scale_weights(weights);
    let sum: i64 = weights.iter().sum();
    if sum == weights.len() as i64 {
        return (0..weights.len()).collect();
    }
    let mut credit = vec![0; weights.len()];
    let mut schedule = Vec::with_capacity(sum as usize);
    for _ in 0..sum {
        let mut best = 0;
        for (i, weight) in weights.iter().enumerate() {
            credit[i] += weight;
            if credit[i] > credit[best] {
                best = i;
            }
        }
        credit[best] -= sum;
        schedule.push(best);
    }
    schedule
}

/// Reduces the weights to lowest terms, and scales them down if their sum exceeds the maximum table
/// length.
fn scale_weights(weights: &[u32]) -> Vec<i64> {
    let n = weights.len() as u64;
    let reduced = divide_by_gcd(weights.iter().copied().map(u64::from).collect());
    let sum: u64 = reduced.iter().sum();
    let limit = MAX_ROUND_ROBIN_SLOTS.max(4 * n);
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

/// A first-fit allocator for the array that holds all services' backend lookup tables. It stores
/// the free ranges as offset → length.
pub(super) struct SlotAllocator(BTreeMap<u32, u32>);

impl SlotAllocator {
    /// Creates an allocator for the slots that are not in an existing lookup table and were not
    /// freed so recently that packets may still read them. Tables that this compile removes still
    /// count as existing.
    pub(super) fn new(live_state: &LiveMapState) -> Self {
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
        let capacity = MAX_SLOTS as u32;
        if end < capacity {
            gaps.insert(end, capacity - end);
        }
        Self(gaps)
    }

    /// Allocates `len` slots from the first free range that is long enough. Returns their offset.
    pub(super) fn allocate(&mut self, len: u32) -> Option<u32> {
        let (&first, &gap_len) = self.0.iter().find(|&(_, &gap_len)| gap_len >= len)?;
        self.0.remove(&first);
        if gap_len > len {
            self.0.insert(first + len, gap_len - len);
        }
        Some(first)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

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
