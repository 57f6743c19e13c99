//! Bit fields of packed 64-bit words. Each field is defined to start where the previous one ends,
//! so fields cannot overlap.

/// A contiguous range of bits within a 64-bit word.
#[derive(Clone, Copy)]
pub(crate) struct BitField {
    shift: u32,
    len: u32,
}

impl BitField {
    /// Returns the field that consists of the lowest `len` bits.
    pub(crate) const fn from_low_bits(len: u32) -> Self {
        Self { shift: 0, len }.assert_fits_in_word()
    }

    /// Returns the field of `len` bits directly above this field.
    pub(crate) const fn next_field(self, len: u32) -> Self {
        let shift = self.shift + self.len;
        Self { shift, len }.assert_fits_in_word()
    }

    const fn assert_fits_in_word(self) -> Self {
        assert!(self.len > 0 && self.shift + self.len <= u64::BITS);
        self
    }

    /// Returns the largest value that the field can hold.
    pub(crate) const fn max_value(self) -> u64 {
        u64::MAX >> (u64::BITS - self.len)
    }

    /// Extracts the field's value from `word`.
    #[inline(always)]
    pub(crate) const fn get(self, word: u64) -> u64 {
        word >> self.shift & self.max_value()
    }

    /// Returns whether any bit of the field is set in `word`.
    #[inline(always)]
    pub(crate) const fn is_nonzero(self, word: u64) -> bool {
        word & self.max_value() << self.shift != 0
    }

    /// Returns `word` with the field set to `value`. Bits of `value` that do not fit are discarded.
    #[inline(always)]
    #[must_use]
    pub(crate) const fn with_value(self, word: u64, value: u64) -> u64 {
        word & !(self.max_value() << self.shift) | (value & self.max_value()) << self.shift
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: BitField = BitField::from_low_bits(3);
    const B: BitField = A.next_field(1);
    const C: BitField = B.next_field(60);

    #[test]
    fn writing_a_bit_field_leaves_the_other_fields_unchanged() {
        for word in [0, u64::MAX, 0x0123_4567_89ab_cdef] {
            for (field, others) in [(A, [B, C]), (B, [A, C]), (C, [A, B])] {
                for value in [0, 1, field.max_value()] {
                    let changed = field.with_value(word, value);
                    assert_eq!(field.get(changed), value);
                    assert_eq!(field.is_nonzero(changed), value != 0);
                    assert!(
                        others
                            .iter()
                            .all(|other_field| other_field.get(changed) == other_field.get(word))
                    );
                }
                assert_eq!(
                    field.with_value(word, u64::MAX),
                    field.with_value(word, field.max_value())
                );
            }
        }
    }
}
