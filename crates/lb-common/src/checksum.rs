//! Internet checksum arithmetic (RFC 1071) and incremental checksum updates (RFC 1624).
//!
//! Sums are kept in native byte order. The one's complement sum does not depend on byte order as
//! long as all words are read and written the same way (RFC 1071 section 2(B)).

use crate::{Addr, Port};

/// Accumulates header changes for an incremental update of one or more checksums.
///
/// Each changed word adds the complement of its old value plus its new value (RFC 1624, equation 3:
/// HC' = ~(~HC + ~m + m')).
#[derive(Clone, Copy, Debug, Default)]
pub struct ChecksumDelta(u64);

impl ChecksumDelta {
    /// The empty delta, which leaves a checksum unchanged.
    pub const NONE: Self = Self(0);

    /// Adds the change of a 16-bit word of the checksummed data from `old` to `new`.
    #[inline(always)]
    #[must_use]
    pub const fn replace_u16(self, old: u16, new: u16) -> Self {
        Self(self.0 + (!old) as u64 + new as u64)
    }

    /// Adds the change of a 32-bit word of the checksummed data from `old` to `new`. The word must
    /// be at an even offset.
    #[inline(always)]
    #[must_use]
    pub const fn replace_u32(self, old: u32, new: u32) -> Self {
        Self(self.0 + (!old) as u64 + new as u64)
    }

    /// Adds the change of an IP address from `old` to `new`. This works for both families, because
    /// unchanged words, such as the prefix of IPv4-mapped addresses, cancel out.
    #[inline(always)]
    #[must_use]
    pub const fn replace_addr(self, old: &Addr, new: &Addr) -> Self {
        let (old, new) = (old.words(), new.words());
        self.replace_u32(old[0], new[0])
            .replace_u32(old[1], new[1])
            .replace_u32(old[2], new[2])
            .replace_u32(old[3], new[3])
    }

    /// Adds the change of a port from `old` to `new`.
    #[inline(always)]
    #[must_use]
    pub const fn replace_port(self, old: Port, new: Port) -> Self {
        self.replace_u16(old.network_order(), new.network_order())
    }

    /// Returns the delta that applies the changes of both `self` and `other`.
    #[inline(always)]
    #[must_use]
    pub const fn combine(self, other: Self) -> Self {
        Self(self.0 + other.0)
    }

    /// Returns the accumulated changes folded to a 16-bit one's complement sum.
    #[inline(always)]
    pub const fn sum(self) -> u16 {
        fold_sum_to_16_bits(self.0)
    }

    /// Returns whether the changes cancel out, so that applying them leaves any checksum unchanged.
    #[inline(always)]
    pub const fn leaves_checksum_unchanged(self) -> bool {
        matches!(self.sum(), 0 | 0xffff)
    }

    /// Returns whether a packet uses checksum offload (`CHECKSUM_PARTIAL`). `self` is the delta of an
    /// address change. `before` and `after` are the packet's checksum field before and after the kernel
    /// updated it for that change.
    ///
    /// With offload the field holds the pseudo-header sum, so the kernel adds the delta. A finished
    /// checksum holds the complement of the sum, so the kernel subtracts the delta. A delta that
    /// changes no checksum fits both cases, and the result is then true.
    #[inline(always)]
    pub const fn indicates_checksum_offload(self, before: u16, after: u16) -> bool {
        Self(self.0 + before as u64 + (!after) as u64).leaves_checksum_unchanged()
    }

    /// Returns the new value of a checksum field, given its value before the changes.
    #[inline(always)]
    pub const fn apply(self, checksum: u16) -> u16 {
        !fold_sum_to_16_bits(self.0 + (!checksum) as u64)
    }

    /// Updates a UDP checksum like [`Self::apply`], with the special cases of RFC 768: a field of 0
    /// means "no checksum" and stays 0, and a computed checksum of 0 is sent as 0xffff.
    #[inline(always)]
    pub const fn apply_udp(self, checksum: u16) -> u16 {
        if checksum == 0 {
            return 0;
        }
        match self.apply(checksum) {
            0 => 0xffff,
            sum => sum,
        }
    }
}

/// Folds a sum of 16- or 32-bit words to 16 bits, with end-around carry.
#[inline(always)]
pub const fn fold_sum_to_16_bits(sum: u64) -> u16 {
    let sum = (sum & 0xffff_ffff) + (sum >> 32);
    let sum = (sum & 0xffff) + (sum >> 16 & 0xffff) + (sum >> 32);
    let sum = (sum & 0xffff) + (sum >> 16);
    let sum = (sum & 0xffff) + (sum >> 16);
    sum as u16
}

/// Returns the checksum for data whose words add up to `sum`. The words are summed in native byte
/// order, with the checksum field taken as 0.
#[inline(always)]
pub const fn checksum_from_sum(sum: u64) -> u16 {
    !fold_sum_to_16_bits(sum)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Computes a checksum from scratch as in RFC 1071 section 4.1, as a reference for the tests.
    fn reference_checksum(data: &[u8]) -> u16 {
        let mut sum = 0_u32;
        for pair in data.chunks(2) {
            sum += u32::from(u16::from_be_bytes([
                pair[0],
                pair.get(1).copied().unwrap_or(0),
            ]));
            while sum > 0xffff {
                sum = (sum & 0xffff) + (sum >> 16);
            }
        }
        !(sum as u16)
    }

    #[test]
    fn checksum_matches_the_example_in_rfc_1071() {
        let data = [0x00, 0x01, 0xf2, 0x03, 0xf4, 0xf5, 0xf6, 0xf7];
        let sum = data
            .chunks(2)
            .map(|pair| u64::from(u16::from_ne_bytes([pair[0], pair[1]])))
            .sum();
        assert_eq!(u16::from_be(fold_sum_to_16_bits(sum)), 0xddf2);
        assert_eq!(
            u16::from_be(checksum_from_sum(sum)),
            reference_checksum(&data)
        );
    }

    proptest! {
        #[test]
        fn offloaded_partial_checksum_is_distinguished_from_a_finished_checksum(
            before in any::<u16>(), old in any::<[u8; 16]>(), new in any::<[u8; 16]>(),
        ) {
            let addr = |bytes: [u8; 16]| std::net::Ipv6Addr::from(bytes).into();
            let change = ChecksumDelta::NONE.replace_addr(&addr(old), &addr(new));
            let pending = fold_sum_to_16_bits(u64::from(before) + u64::from(change.sum()));
            prop_assert!(change.indicates_checksum_offload(before, pending));
            prop_assert_eq!(change.indicates_checksum_offload(before, change.apply(before)), change.leaves_checksum_unchanged());
        }

        #[test]
        fn incremental_ipv4_update_equals_a_full_recomputation(
            mut data in prop::collection::vec(any::<u8>(), 40..400),
            old_addr in any::<[u8; 4]>(), new_addr in any::<[u8; 4]>(),
            old_port in any::<u16>(), new_port in any::<u16>(),
        ) {
            data[4..8].copy_from_slice(&old_addr);
            data[8..10].copy_from_slice(&old_port.to_be_bytes());
            let before = reference_checksum(&data);
            data[4..8].copy_from_slice(&new_addr);
            data[8..10].copy_from_slice(&new_port.to_be_bytes());
            let after = reference_checksum(&data);

            let delta = ChecksumDelta::NONE
                .replace_addr(&std::net::Ipv4Addr::from(old_addr).into(), &std::net::Ipv4Addr::from(new_addr).into())
                .replace_port(Port::new(old_port), Port::new(new_port));
            let updated = u16::from_be(delta.apply(before.to_be()));
            // 0x0000 and 0xffff are the same number in one's complement.
            prop_assert_eq!(updated % 0xffff, after % 0xffff);
        }

        #[test]
        fn incremental_ipv6_update_equals_a_full_recomputation(
            mut data in prop::collection::vec(any::<u8>(), 40..400),
            old in any::<[u8; 16]>(), new in any::<[u8; 16]>(),
        ) {
            data[8..24].copy_from_slice(&old);
            let before = reference_checksum(&data);
            data[8..24].copy_from_slice(&new);
            let after = reference_checksum(&data);
            let delta = ChecksumDelta::NONE
                .replace_addr(&std::net::Ipv6Addr::from(old).into(), &std::net::Ipv6Addr::from(new).into());
            prop_assert_eq!(u16::from_be(delta.apply(before.to_be())) % 0xffff, after % 0xffff);
        }

        #[test]
        fn updated_udp_checksum_is_zero_only_if_it_was_zero_before(checksum in 1_u16.., old in any::<u32>(), new in any::<u32>()) {
            prop_assert_ne!(ChecksumDelta::NONE.replace_u32(old, new).apply_udp(checksum), 0);
            prop_assert_eq!(ChecksumDelta::NONE.replace_u32(old, new).apply_udp(0), 0);
        }
    }
}
