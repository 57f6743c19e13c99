//! Hash functions. The 5-tuple hash selects a Maglev slot or a flow table bucket; the address
//! hashes index filters and caches.

use crate::{Addr, Family, Tuple};

const MIX_MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;
const FINAL_MULTIPLIER: u64 = 0xbf58_476d_1ce4_e5b9;

/// Mixes `word` into `hash` with one multiply-xorshift round, which the BPF JIT compiles to four
/// instructions.
#[inline(always)]
const fn mix_word_into_hash(hash: u64, word: u64) -> u64 {
    let x = (hash ^ word).wrapping_mul(MIX_MULTIPLIER);
    x ^ (x >> 32)
}

/// Returns a 64-bit hash of the 5-tuple. Nodes that use the same `seed` compute the same hash.
///
/// The hash is not cryptographic: it resists an adversary only as long as `seed` is secret. Every
/// bit of the result depends on every bit of the input.
#[inline(always)]
pub const fn tuple_hash(tuple: &Tuple, seed: u64) -> u64 {
    let s = tuple.src.words();
    let d = tuple.dst.words();
    let mut h = seed;
    // Skip the first three words for IPv4, because they are the same in all IPv4-mapped addresses.
    if matches!(tuple.dst.family(), Family::V6) {
        h = mix_word_into_hash(h, s[0] as u64 | (s[1] as u64) << 32);
        h = mix_word_into_hash(h, d[0] as u64 | (d[1] as u64) << 32);
        h = mix_word_into_hash(h, s[2] as u64 | (d[2] as u64) << 32);
    }
    h = mix_word_into_hash(h, s[3] as u64 | (d[3] as u64) << 32);
    h = mix_word_into_hash(
        h,
        tuple.src_port.network_order() as u64
            | (tuple.dst_port.network_order() as u64) << 16
            | (tuple.protocol as u64) << 32,
    );
    finalize_hash(h)
}

/// Extends an existing `hash` with one more 64-bit `word` of input, and returns the new hash.
#[inline(always)]
pub const fn mix_word_and_finalize_hash(hash: u64, word: u64) -> u64 {
    finalize_hash(mix_word_into_hash(hash, word))
}

/// Returns an unkeyed hash of an address, for tables whose contents only this node chooses. Use the
/// upper bits of the result: the multiplication carries the address's last byte only into the top
/// byte.
#[inline(always)]
pub const fn addr_hash(addr: &Addr) -> u64 {
    let [a, b, c, d] = addr.words();
    let high = (a as u64 | (b as u64) << 32).wrapping_mul(FINAL_MULTIPLIER);
    let low = c as u64 | (d as u64) << 32;
    (high ^ high >> 32 ^ low).wrapping_mul(MIX_MULTIPLIER)
}

/// Returns an unkeyed hash of an address and a number. All bits of the result are equally well
/// mixed.
#[inline(always)]
pub const fn addr_and_number_hash(addr: &Addr, number: u64) -> u64 {
    let sum = addr_hash(addr) ^ number.wrapping_mul(MIX_MULTIPLIER);
    (sum ^ sum >> 32).wrapping_mul(FINAL_MULTIPLIER)
}

/// Returns a 64-bit hash of `bytes`, used to derive a backend's Maglev permutation. Only userspace
/// calls it.
pub fn bytes_hash(bytes: &[u8], seed: u64) -> u64 {
    let mut h = mix_word_into_hash(seed, bytes.len() as u64);
    for chunk in bytes.chunks(8) {
        let mut word = [0; 8];
        word[..chunk.len()].copy_from_slice(chunk);
        h = mix_word_into_hash(h, u64::from_le_bytes(word));
    }
    finalize_hash(h)
}

#[inline(always)]
const fn finalize_hash(h: u64) -> u64 {
    let x = (h ^ (h >> 30)).wrapping_mul(FINAL_MULTIPLIER);
    x ^ (x >> 31)
}

/// Maps a hash to `0..len` without a division: multiplies its upper 32 bits by `len` and divides by
/// 2³².
#[inline(always)]
pub const fn reduce_to_range(hash: u64, len: u32) -> u32 {
    (((hash >> 32) * len as u64) >> 32) as u32
}

#[cfg(test)]
mod tests {
    use core::net::Ipv4Addr;

    use super::*;
    use crate::Port;

    fn tuple(client: u32, port: u16) -> Tuple {
        Tuple::new(
            Ipv4Addr::from(client).into(),
            Port::new(port),
            Addr::from(Ipv4Addr::new(192, 168, 56, 11)),
            Port::new(80),
            6,
        )
    }

    #[test]
    fn flows_with_consecutive_ports_hash_evenly_across_buckets() {
        // The worst realistic input: few clients, consecutive ports.
        const BUCKETS: usize = 97;
        let mut counts = [0_u32; BUCKETS];
        for client in 0..16 {
            for port in 32_768..60_999 {
                let hash = tuple_hash(&tuple(0x0a00_0001 + client, port), 7);
                counts[reduce_to_range(hash, BUCKETS as u32) as usize] += 1;
            }
        }
        let mean = 16.0 * 28_231.0 / BUCKETS as f64;
        let chi2: f64 = counts
            .iter()
            .map(|&n| (f64::from(n) - mean).powi(2) / mean)
            .sum();
        // With 96 degrees of freedom, chi² exceeds 157 by chance once in 10,000 trials.
        assert!(chi2 < 157.0, "chi² {chi2}");
    }

    #[test]
    fn flipping_one_input_bit_flips_about_half_of_the_hash_bits() {
        let base = tuple(0x0a00_0001, 40_000);
        let hash = tuple_hash(&base, 7);
        for bit in 0..32 {
            let changed_hash = tuple_hash(&tuple(0x0a00_0001 ^ (1 << bit), 40_000), 7);
            let flipped = (hash ^ changed_hash).count_ones();
            assert!((12..=52).contains(&flipped), "address bit {bit}: {flipped}");
        }
        for bit in 0..16 {
            let changed_hash = tuple_hash(&tuple(0x0a00_0001, 40_000 ^ (1 << bit)), 7);
            let flipped = (hash ^ changed_hash).count_ones();
            assert!((12..=52).contains(&flipped), "port bit {bit}: {flipped}");
        }
    }
}
