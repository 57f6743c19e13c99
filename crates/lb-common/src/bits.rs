//! Parts of packed words. Each begins where the one before it ends, so that no two overlap.

/// Some bits of a word that stand together.
#[derive(Clone, Copy)]
pub(crate) struct Bits {
    from: u32,
    len: u32,
}

impl Bits {
    /// The lowest `len` bits.
    pub(crate) const fn first(len: u32) -> Self {
        Self { from: 0, len }.checked()
    }

    /// The `len` bits above these.
    pub(crate) const fn next(self, len: u32) -> Self {
        let from = self.from + self.len;
        Self { from, len }.checked()
    }

    const fn checked(self) -> Self {
        assert!(self.len > 0 && self.from + self.len <= u64::BITS);
        self
    }

    /// The highest number that they hold.
    pub(crate) const fn max(self) -> u64 {
        u64::MAX >> (u64::BITS - self.len)
    }

    /// What they say in `word`.
    #[inline(always)]
    pub(crate) const fn get(self, word: u64) -> u64 {
        word >> self.from & self.max()
    }

    /// Whether any of them is set in `word`.
    #[inline(always)]
    pub(crate) const fn any(self, word: u64) -> bool {
        word & self.max() << self.from != 0
    }

    /// The word with `value` in them. What they do not hold of it is left out.
    #[inline(always)]
    #[must_use]
    pub(crate) const fn put(self, word: u64, value: u64) -> u64 {
        word & !(self.max() << self.from) | (value & self.max()) << self.from
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: Bits = Bits::first(3);
    const B: Bits = A.next(1);
    const C: Bits = B.next(60);

    #[test]
    fn no_part_changes_another() {
        for word in [0, u64::MAX, 0x0123_4567_89ab_cdef] {
            for (part, others) in [(A, [B, C]), (B, [A, C]), (C, [A, B])] {
                for value in [0, 1, part.max()] {
                    let changed = part.put(word, value);
                    assert_eq!(part.get(changed), value);
                    assert_eq!(part.any(changed), value != 0);
                    assert!(others.iter().all(|it| it.get(changed) == it.get(word)));
                }
                assert_eq!(part.put(word, u64::MAX), part.put(word, part.max()));
            }
        }
    }
}
