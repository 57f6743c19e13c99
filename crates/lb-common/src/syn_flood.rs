//! The map values of the SYN flood defence.
//!
//! Each service counts how much its half-open TCP flows have grown in the current tick. Beyond a
//! limit, a SYN starts a flow only if it is a retransmission. A real client retransmits after one
//! second (RFC 6298 section 2.1), with the same sequence number. A flood with random addresses,
//! ports or sequence numbers does not.
//!
//! SYNs that the host's firewall refuses start no flow, so they have a count of their own. Beyond the same limit, only the
//! sources that were refused must retransmit, which is cheaper than asking the firewall about each SYN.

use crate::{Tuple, flow::has_expired, hash};

/// Number of counters of half-open flows. Services whose indices are equal modulo this number
/// share a counter.
pub const HALF_OPEN_COUNTERS: usize = 1 << 12;

/// Number of entries in the grown `DROPPED_SYNS` map, which takes 4 MiB. At a million SYNs per second,
/// more than 99 % of them are still remembered a second later.
pub const DROPPED_SYN_BUCKETS: usize = 1 << 19;

/// The growth of a service's half-open flows within one tick.
///
/// Bits 32–63 hold the tick (a time unit of about a second). Bits 0–31 hold the number of flows started
/// in that tick, minus the number of handshakes completed, plus 2³¹. That bias keeps increments and
/// decrements of the whole word from changing the tick bits.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HalfOpenFlowGrowth(pub u64);

impl HalfOpenFlowGrowth {
    const BIAS: u32 = 1 << 31;

    /// Returns a counter of half-open flows that is reset to zero growth, for the one-second interval
    /// (tick) `now`.
    #[inline(always)]
    pub const fn zero_at_tick(now: u32) -> Self {
        Self((now as u64) << 32 | Self::BIAS as u64)
    }

    /// Returns whether the counter is for a tick (about a second) before `now`, and so must be reset. A
    /// counter for a later tick is not outdated, so that a CPU whose clock lags does not reset it.
    #[inline(always)]
    pub const fn is_outdated(self, now: u32) -> bool {
        has_expired((self.0 >> 32) as u32, now)
    }

    /// Returns whether half-open flows have grown by at least `limit` in tick `now`.
    #[inline(always)]
    pub const fn has_grown_by(self, limit: u32, now: u32) -> bool {
        !self.is_outdated(now) & (self.0 as u32 as u64 >= Self::BIAS as u64 + limit as u64)
    }
}

/// The length of [`RefusedSyns::sources`].
pub const REFUSED_SOURCES: usize = 1 << 14;

/// The SYNs that the host's firewall has recently refused.
#[repr(C)]
pub struct RefusedSyns {
    /// Their number in the current tick, for all services.
    pub count: HalfOpenFlowGrowth,
    /// The fingerprints of their sources, direct-mapped. A source that is overwritten costs another question.
    pub sources: [u32; REFUSED_SOURCES],
}

/// The place and the content of a source's entry in [`RefusedSyns::sources`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RefusedSourceKey {
    /// The index of the entry.
    pub index: u32,
    /// A hash of the source and the frontend. It changes every eight ticks, so that a lifted ban is soon forgotten.
    pub fingerprint: u32,
}

impl RefusedSourceKey {
    /// Hashes the source address and the destination of `tuple` at tick `now`.
    #[inline(always)]
    pub const fn new(tuple: &Tuple, secret: u64, now: u32) -> Self {
        let source = hash::addr_and_number_hash(&tuple.src, secret ^ tuple.dst_port.get() as u64);
        let hash = hash::addr_and_number_hash(&tuple.dst, source);
        Self {
            index: hash::reduce_to_range(hash, REFUSED_SOURCES as u32),
            fingerprint: (hash >> 16) as u32 ^ now >> 3,
        }
    }
}

/// The bucket index and the fingerprint (short hash) under which the `DROPPED_SYNS` map remembers a
/// dropped SYN, in order to recognise its retransmission.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DroppedSynKey {
    /// The index of the SYN's bucket.
    pub bucket: u32,
    /// A 9-bit hash of the SYN. It is never 0, which marks an empty field of the bucket.
    fingerprint: u64,
}

impl DroppedSynKey {
    /// Hashes the fields that a retransmitted SYN repeats. The hash is keyed with the node's
    /// `secret`, so that a sender cannot choose SYNs that look like retransmissions.
    #[inline(always)]
    pub const fn new(tuple: &Tuple, sequence_number: u32, secret: u64, bucket_count: u32) -> Self {
        let hash = hash::mix_word_and_finalize_hash(
            hash::tuple_hash(tuple, secret),
            sequence_number as u64,
        );
        Self {
            bucket: hash::reduce_to_range(hash, bucket_count),
            fingerprint: 1 + hash::reduce_to_range(hash << 32, DroppedSyns::FIELD_MAX) as u64,
        }
    }
}

/// The fingerprints of the last seven dropped SYNs of one bucket: an entry of the `DROPPED_SYNS` map.
///
/// A new fingerprint pushes the oldest one out, so the map needs no timestamps and no garbage
/// collection. The weaker the flood, the longer a SYN is remembered. A new SYN matches a stored
/// fingerprint by chance with a probability of 7 in 511, whatever the rate of the flood.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DroppedSyns(pub u64);

impl DroppedSyns {
    const FIELD_BITS: u32 = 9;
    const FIELD_MAX: u32 = (1 << Self::FIELD_BITS) - 1;
    const ALL_FIELDS: u64 = u64::MAX >> (u64::BITS % Self::FIELD_BITS);
    /// A mask with the lowest bit of each of the seven fingerprint fields set.
    const LOW_BITS: u64 = Self::ALL_FIELDS / Self::FIELD_MAX as u64;

    /// Returns whether the bucket holds the fingerprint of `key`.
    #[inline(always)]
    pub const fn contains(self, key: DroppedSynKey) -> bool {
        // Subtracting 1 from all fields at once sets a top bit that was clear only if a field was 0.
        let differences = self.0 ^ key.fingerprint.wrapping_mul(Self::LOW_BITS);
        let top_bits = Self::LOW_BITS << (Self::FIELD_BITS - 1);
        differences.wrapping_sub(Self::LOW_BITS) & !differences & top_bits != 0
    }

    /// Returns the bucket with the fingerprint of `key` added, and the oldest one removed.
    #[inline(always)]
    #[must_use]
    pub const fn with(self, key: DroppedSynKey) -> Self {
        Self((self.0 << Self::FIELD_BITS | key.fingerprint) & Self::ALL_FIELDS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Addr, Port};

    fn key_of_syn(number: u32) -> DroppedSynKey {
        let (client, vip) = (Addr::from_v4_word(number), Addr::from_v4_word(1));
        let tuple = Tuple::new(client, Port::new(40_000), vip, Port::new(80), 6);
        DroppedSynKey::new(
            &tuple,
            number.wrapping_mul(0x9e37_79b1),
            7,
            DROPPED_SYN_BUCKETS as u32,
        )
    }

    #[test]
    fn a_million_syns_later_99_percent_are_remembered_and_few_others_match() {
        const SAMPLE: u32 = 20_000;
        const SECOND_OF_FLOOD: u32 = 1_050_000;
        let mut buckets = vec![DroppedSyns::default(); DROPPED_SYN_BUCKETS];
        for key in (0..SAMPLE + SECOND_OF_FLOOD).map(key_of_syn) {
            buckets[key.bucket as usize] = buckets[key.bucket as usize].with(key);
        }
        let count_matches = |first: u32| {
            let keys = (first..first + SAMPLE).map(key_of_syn);
            keys.filter(|key| buckets[key.bucket as usize].contains(*key))
                .count() as u32
        };
        assert!(count_matches(0) > SAMPLE * 99 / 100);
        assert!(count_matches(1 << 30) < SAMPLE * 7 / 511);
    }

    #[test]
    fn a_bucket_holds_exactly_the_last_seven_fingerprints() {
        let key = |fingerprint| DroppedSynKey {
            bucket: 0,
            fingerprint,
        };
        let added = [3, 1, 511, 256, 255, 2, 510, 257];
        let bucket = (added.map(key).into_iter()).fold(DroppedSyns::default(), DroppedSyns::with);
        for fingerprint in 1..=511 {
            assert!(!DroppedSyns::default().contains(key(fingerprint)));
            assert_eq!(
                bucket.contains(key(fingerprint)),
                added[1..].contains(&fingerprint),
                "{fingerprint}"
            );
        }
    }

    #[test]
    fn half_open_growth_counts_only_within_its_tick() {
        let grown_by = |flows: i64| {
            HalfOpenFlowGrowth(
                HalfOpenFlowGrowth::zero_at_tick(100)
                    .0
                    .wrapping_add_signed(flows),
            )
        };
        assert!(grown_by(8).has_grown_by(8, 100));
        assert!(grown_by(8).has_grown_by(8, 99), "a clock that lags");
        assert!(!grown_by(8).has_grown_by(8, 101));
        assert!(!grown_by(7).has_grown_by(8, 100));
        assert!(!grown_by(-8).has_grown_by(8, 100));
        assert!(!HalfOpenFlowGrowth::default().has_grown_by(1, 0));
    }
}
