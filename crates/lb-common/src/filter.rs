//! The address filter: a Bloom filter with one hash function that lets each hook skip map lookups
//! for unrelated addresses. It is small enough for the L1 cache.
//!
//! The agent adds new addresses at once. It removes unused ones only once a second, because that
//! visits all endpoints.

use crate::{Addr, Hook, hash::addr_hash};

/// Size in 64-bit words of the Bloom filter of addresses that each hook (XDP, TC ingress, TC
/// egress) uses to skip unrelated packets.
const WORDS_PER_HOOK: u32 = 1 << 10;
/// Size of the address filter, the single value of the `ADDRESS_FILTER` map, in 64-bit words. An
/// address hashes to one bit per hook. If the bit is clear, the packet is certainly not for Naru.
///
/// - XDP tests the destination against all addresses in the `ADDRESSES` map.
/// - TC ingress tests the same addresses, except those used only by local backends, which XDP has
///   already handled.
/// - TC egress tests the source against the local backends in the `LOCAL_BACKENDS` map.
pub const LEN: usize = Hook::ALL.len() * WORDS_PER_HOOK as usize;

/// Returns the position of an address's bit in the filter of `hook`, as the index of a word and a
/// mask with that one bit set.
#[inline(always)]
pub const fn bloom_filter_word_and_mask(hook: Hook, addr: &Addr) -> (u32, u64) {
    let hash = addr_hash(addr);
    (
        hook as u32 * WORDS_PER_HOOK + (hash >> 54) as u32,
        1 << (hash >> 48 & 63),
    )
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, net::IpAddr};

    use super::*;

    #[test]
    fn consecutive_addresses_rarely_share_a_bloom_filter_bit() {
        let v4 = (0..=255).map(|n| IpAddr::from([192, 168, 56, n]));
        let v6 = (0..=255).map(|n| IpAddr::from([0xfd00, 0, 0, 0, 0, 0, 0, n]));
        let positions: BTreeSet<_> = v4
            .chain(v6)
            .map(|ip| bloom_filter_word_and_mask(Hook::TcIngress, &ip.into()))
            .collect();
        assert!(positions.len() > 500, "{}", positions.len());
        let words = WORDS_PER_HOOK..2 * WORDS_PER_HOOK;
        assert!(positions.iter().all(|(word, _)| words.contains(word)));
        assert!(positions.iter().all(|(_, bit)| bit.count_ones() == 1));
    }
}
