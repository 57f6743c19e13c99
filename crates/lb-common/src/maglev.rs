//! Maglev lookup tables with weights (Eisenbud et al., NSDI'16, section 3.4).

use crate::hash::bytes_hash;

/// The Maglev table sizes that a user can request. All are prime, so that a permutation with any
/// skip value visits every slot.
pub const TABLE_SIZES: [u32; 4] = [1_021, 4_093, 16_381, 65_537];

/// The smaller prime sizes that a Maglev table gets only if there are not enough free slots for a
/// regular size.
const REDUCED_TABLE_SIZES: [u32; 2] = [61, 251];

/// Returns all sizes that a Maglev table can have, in ascending order.
pub fn all_table_sizes() -> impl DoubleEndedIterator<Item = u32> {
    REDUCED_TABLE_SIZES.into_iter().chain(TABLE_SIZES)
}

/// The default number of slots in a service's Maglev table.
pub const DEFAULT_SLOTS: u32 = 65_537;

const OFFSET_SEED: u64 = 0x6f66_6673_6574_0001;
const SKIP_SEED: u64 = 0x736b_6970_0000_0002;

/// A backend's Maglev permutation (offset and skip), and its current position while the table is
/// being populated.
#[derive(Clone, Copy, Debug)]
pub struct MaglevPermutation {
    next_slot: u32,
    skip: u32,
    weight: u32,
    accumulated_weight: u64,
}

impl MaglevPermutation {
    /// Derives a backend's permutation from `name`, which must be the same on every node.
    ///
    /// `weight` is the backend's relative share of the slots. A backend with weight 0 gets no
    /// slots.
    pub fn new(name: &[u8], weight: u32, seed: u64, slots: u32) -> Self {
        let offset = bytes_hash(name, seed ^ OFFSET_SEED) % u64::from(slots);
        let skip = bytes_hash(name, seed ^ SKIP_SEED) % u64::from(slots - 1) + 1;
        Self {
            next_slot: offset as u32,
            skip: skip as u32,
            weight,
            accumulated_weight: 0,
        }
    }

    /// Gives the next free slot of the permutation to the backend `index`. `table` must have a slot
    /// that is [`EMPTY`].
    pub fn claim_next_slot(&mut self, table: &mut [u32], index: u32) {
        let slots = table.len() as u32;
        let mut slot = self.next_slot;
        while table[slot as usize] != EMPTY {
            slot = next_slot_in_permutation(slot, self.skip, slots);
        }
        table[slot as usize] = index;
        self.next_slot = next_slot_in_permutation(slot, self.skip, slots);
    }
}

/// Marks a slot that is not assigned to any backend.
pub const EMPTY: u32 = u32::MAX;

/// Populates a Maglev `table` with indices into `permutations`. The table's length must be one of
/// the primes in [`all_table_sizes`].
///
/// In each round, every backend claims the next free slot of its permutation. Backends with a lower
/// weight take part in proportionally fewer rounds. The order of `permutations` decides which
/// backend gets a contested slot, so callers sort them by name. If all weights are 0, every slot
/// stays [`EMPTY`].
pub fn populate_maglev_table(table: &mut [u32], permutations: &mut [MaglevPermutation]) {
    table.fill(EMPTY);
    let slots = table.len() as u32;
    let Some(max_weight) = permutations
        .iter()
        .map(|permutation| permutation.weight)
        .max()
        .filter(|&weight| weight > 0)
    else {
        return;
    };
    let mut filled = 0;
    loop {
        for (index, permutation) in permutations.iter_mut().enumerate() {
            permutation.accumulated_weight += u64::from(permutation.weight);
            if permutation.accumulated_weight < u64::from(max_weight) {
                continue;
            }
            permutation.accumulated_weight -= u64::from(max_weight);
            permutation.claim_next_slot(table, index as u32);
            filled += 1;
            if filled == slots {
                return;
            }
        }
    }
}

fn next_slot_in_permutation(slot: u32, skip: u32, slots: u32) -> u32 {
    let next = slot + skip;
    if next >= slots { next - slots } else { next }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn build_table(names: &[(String, u32)], slots: u32) -> Vec<String> {
        let mut permutations: Vec<_> = names
            .iter()
            .map(|(name, weight)| MaglevPermutation::new(name.as_bytes(), *weight, 1, slots))
            .collect();
        let mut table = vec![EMPTY; slots as usize];
        populate_maglev_table(&mut table, &mut permutations);
        table
            .into_iter()
            .map(|index| names[index as usize].0.clone())
            .collect()
    }

    fn backends(n: usize) -> Vec<(String, u32)> {
        (0..n).map(|i| (format!("10.244.1.{i}:3000"), 1)).collect()
    }

    fn count_slots_of(table: &[String], name: &str) -> usize {
        table.iter().filter(|owner| *owner == name).count()
    }

    #[test]
    fn slot_counts_of_equally_weighted_backends_differ_by_at_most_one() {
        for n in [1, 5, 100, 600] {
            let names = backends(n);
            let table = build_table(&names, 65_537);
            for (name, _) in &names {
                let owned = count_slots_of(&table, name);
                assert!(
                    (65_537 / n..=65_537 / n + 1).contains(&owned),
                    "{name} of {n}: {owned}"
                );
            }
        }
    }

    #[test]
    fn removing_one_of_100_backends_reassigns_under_2_percent_of_the_slots() {
        let mut names = backends(100);
        let before = build_table(&names, 65_537);
        let removed = names.remove(37).0;
        let after = build_table(&names, 65_537);
        let moved = before
            .iter()
            .zip(&after)
            .filter(|(old, new)| old != new)
            .count();
        let needed = count_slots_of(&before, &removed);
        let percent = |n: usize| 100.0 * n as f64 / 65_537.0;
        // Expected: 1.57 % of the slots move, which is 0.57 % more than the minimum.
        assert!(percent(moved) < 2.0, "{} % moved", percent(moved));
        assert!(percent(moved - needed) < 1.0);
    }

    proptest! {
        #[test]
        fn slot_counts_are_proportional_to_backend_weights(weights in prop::collection::vec(0_u32..=20, 1..30)) {
            prop_assume!(weights.iter().any(|&w| w > 0));
            let names: Vec<_> = weights
                .iter()
                .enumerate()
                .map(|(i, &w)| (format!("10.0.0.{i}:80"), w))
                .collect();
            let table = build_table(&names, 16_381);
            let total: u32 = weights.iter().sum();
            let backends = weights.iter().filter(|&&w| w > 0).count() as f64;
            for (name, weight) in &names {
                let part = f64::from(*weight) / f64::from(total);
                let ideal = 16_381.0 * part;
                let owned = count_slots_of(&table, name) as f64;
                // Each backend is at most one slot away from its exact share in any round, and the
                // last round is incomplete. The bound therefore allows one slot for the backend's
                // own rounding, its fraction of all backends' rounding, and one slot for the last
                // round.
                let bound = 2.0 + backends * part;
                prop_assert!(
                    (owned - ideal).abs() <= bound,
                    "{name} weight {weight}: {owned}, not {ideal}"
                );
            }
        }
    }
}
