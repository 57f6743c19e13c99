//! A seeded random number generator that gives the same sequence on every machine.

/// A SplitMix64 generator. It is implemented here so that a seed produces the same packets
/// regardless of library versions.
#[derive(Clone, Debug)]
pub(crate) struct Rng(u64);

impl Rng {
    /// Creates the generator for one scenario of a run, so that each scenario can be reproduced
    /// independently.
    pub(crate) fn for_scenario(seed: u64, scenario: u64) -> Self {
        let mut mixed = Self(seed ^ scenario.wrapping_mul(0xd134_2543_de82_ef95));
        Self(mixed.next_u64())
    }

    pub(crate) fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns a random number in `0..n`. `n` must not be 0.
    pub(crate) fn next_below(&mut self, n: usize) -> usize {
        (self.next_u64() % n as u64) as usize
    }

    /// Returns true with a probability of `percent` in 100.
    pub(crate) fn percent_chance(&mut self, percent: usize) -> bool {
        self.next_below(100) < percent
    }

    pub(crate) fn choose<T: Clone>(&mut self, items: &[T]) -> T {
        items[self.next_below(items.len())].clone()
    }

    pub(crate) fn next_u8(&mut self) -> u8 {
        self.next_u64() as u8
    }

    pub(crate) fn next_u16(&mut self) -> u16 {
        self.next_u64() as u16
    }

    pub(crate) fn random_bytes(&mut self, len: usize) -> Vec<u8> {
        (0..len).map(|_| self.next_u8()).collect()
    }
}
