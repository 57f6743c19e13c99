//! Layout of the flow tables `FLOWS` and `REPLIES`, which are two-choice hash tables stored in BPF
//! arrays.
//!
//! A tuple is stored in one of two buckets. Both are prefetched together, and they hold all the
//! data that most packets need, so a lookup among a million flows costs about one cache miss. A
//! `FLOWS` bucket, keyed by the client's tuple, is two cache lines. A `REPLIES` bucket, keyed by
//! the backend's tuple, is one line of fingerprints followed by one line for each entry. A BPF hash
//! map would cost several dependent misses: one for the bucket, and one for each chained element
//! whose key is compared.
//!
//! An entry has only the 16 bytes that a client's packet needs. The tuples are in `FLOW_TUPLES`.

use crate::{BackendId, Tuple, hash};

/// Number of entries in each bucket of a flow table (its associativity).
pub const WAYS: u32 = 8;

/// A bucket of the flow table that is keyed by the client's tuple: one value of the `FLOWS` map,
/// 128 bytes.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FlowBucket(pub [PackedTableEntry; WAYS as usize]);

/// A bucket of the flow table that is keyed by the reply tuple: one value of the `REPLIES` map, 576
/// bytes.
///
/// Each entry has two atomically accessed 64-bit words. The first is in `fingerprints`; its bits
/// 0–23 hold the tick until which replies need not restart their flow's idle timeout. The second is
/// [`ReverseNatData::flow_index_and_fingerprint`].
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplyBucket {
    /// The first 64-bit word of each of the bucket's entries, which holds a fingerprint (short
    /// hash) of the entry's tuple. The words share one cache line.
    pub fingerprints: [u64; WAYS as usize],
    /// The reverse NAT data of the bucket's entries, one cache line each.
    pub reverse_nat_data: [ReverseNatData; WAYS as usize],
}

/// The data needed to reverse-NAT a backend's reply so that it comes from the frontend, 64 bytes.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReverseNatData {
    /// Reference to the flow that this reply entry belongs to. Bits 0–31 are the flow's index in
    /// `FLOWS`. The upper bits are part of the flow's fingerprint, which detects that the index has
    /// been reused. The value is [`Self::RELEASED`] while the reply entry is being freed.
    pub flow_index_and_fingerprint: u64,
    /// The full 64-bit [`HashedTuple::hash`] of the reply's tuple.
    pub hash: u64,
    /// The original tuple of the flow, as sent by the client.
    pub client_tuple: Tuple,
    /// The backend that sends the replies.
    pub backend: BackendId,
    /// Index of the flow's service, for its counters, tagged with the flow's [`crate::FlowOrigin`].
    pub service_index: u32,
}

impl ReverseNatData {
    /// The sentinel that replaces the reference to the flow ([`Self::flow_index_and_fingerprint`])
    /// while a reverse NAT entry is being freed, so that lookups ignore the entry.
    pub const RELEASED: u64 = u64::MAX;

    /// Returns the [`Self::flow_index_and_fingerprint`] value for the flow at `index` in `FLOWS`,
    /// given the hashed client tuple of that flow.
    #[inline(always)]
    pub const fn pack_flow_index_and_fingerprint(index: u32, client: &HashedTuple) -> u64 {
        index as u64 | client.fingerprint >> PackedTableEntry::FINGERPRINT_SHIFT << 32
    }
}

/// Describes the positions of each entry's two 64-bit words within a bucket.
pub trait BucketLayout: Sized {
    /// Size of a bucket in 64-bit words.
    const WORDS: usize = size_of::<Self>() / size_of::<u64>();
    /// Distance within a hash bucket from the first word of one entry to the first word of the
    /// next, in 64-bit words.
    const WORD0_STRIDE: usize;
    /// Offset from the start of a hash bucket to the second word of its first entry, in 64-bit
    /// words.
    const WORD1_OFFSET: usize;
    /// Distance within a hash bucket from the second word of one entry to the second word of the
    /// next, in 64-bit words.
    const WORD1_STRIDE: usize;
}

impl BucketLayout for FlowBucket {
    const WORD0_STRIDE: usize = 2;
    const WORD1_OFFSET: usize = 1;
    const WORD1_STRIDE: usize = 2;
}

impl BucketLayout for ReplyBucket {
    const WORD0_STRIDE: usize = 1;
    const WORD1_OFFSET: usize = WAYS as usize;
    const WORD1_STRIDE: usize = size_of::<ReverseNatData>() / size_of::<u64>();
}

/// A flow table entry in packed form: two 64-bit words, each read and written atomically.
///
/// Bits 24–63 of word 0 hold the tuple's fingerprint, see [`HashedTuple::fingerprint`]. The meaning
/// of the lower bits and of word 1 depends on the table. An unused entry has [`Self::FREE`] in
/// word 0. Storing [`Self::BUSY`] there locks the entry for the writer that stored it.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PackedTableEntry(pub [u64; 2]);

impl PackedTableEntry {
    /// Value of the first word of a flow table entry that is unused.
    pub const FREE: u64 = 0;
    /// Value of the first word of a flow table entry while a writer has locked the entry to fill or
    /// remove it.
    pub const BUSY: u64 = 1 << Self::FINGERPRINT_SHIFT;
    /// Mask of the bits in a flow table entry's first word that hold the fingerprint (short hash)
    /// of its tuple.
    pub const FINGERPRINT_MASK: u64 = u64::MAX << Self::FINGERPRINT_SHIFT;
    /// Position of the lowest bit of the tuple's fingerprint in a flow table entry's first word.
    pub const FINGERPRINT_SHIFT: u32 = 24;
    /// The bit of a flow table entry's first word that is set while the entry holds a flow. It is
    /// set in every fingerprint, and in neither `FREE` nor `BUSY`.
    pub const OCCUPIED: u64 = 1 << 63;

    /// Returns whether the entry holds a flow, that is, it is neither free nor locked.
    #[inline(always)]
    pub const fn is_occupied(self) -> bool {
        self.0[0] & Self::OCCUPIED != 0
    }
}

/// Returns a bitmask of the occupied entries among the first 64 in `words`, which is a part of the
/// memory-mapped `FLOWS` table.
#[cfg(feature = "user")]
pub fn occupied_flow_entry_bitmask(words: &[core::sync::atomic::AtomicU64]) -> u64 {
    let (mut mask, mut entry) = (0, 0);
    while entry < u64::BITS as usize && entry * FlowBucket::WORD0_STRIDE < words.len() {
        let word = &words[entry * FlowBucket::WORD0_STRIDE];
        mask |= word.load(core::sync::atomic::Ordering::Relaxed) >> 63 << entry;
        entry += 1;
    }
    mask
}

/// The values derived from a tuple's hash for a flow table lookup: its two candidate buckets and
/// its fingerprint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HashedTuple {
    /// The hash of the tuple, keyed with the node's secret.
    pub hash: u64,
    /// The fingerprint that identifies the tuple within its buckets, in bits 24–63. The lower bits
    /// are 0.
    ///
    /// It mostly uses other hash bits than those that select the first bucket. Among a million
    /// flows, the chance that any two share both a bucket and a fingerprint is about 2⁻¹⁶ (16
    /// neighbours each, 2³⁹ fingerprints). Such a collision is detected on insertion.
    pub fingerprint: u64,
    /// Index of the bucket that is searched first.
    pub first_bucket: u32,
    /// Index of the alternative bucket. In rare cases it equals `first_bucket`.
    pub second_bucket: u32,
}

impl HashedTuple {
    /// Hashes `tuple` for a table with `buckets` buckets. The hash is keyed with the node's
    /// `secret`, so that clients cannot predict which tuples share a bucket.
    #[inline(always)]
    pub const fn new(tuple: &Tuple, secret: u64, buckets: u32) -> Self {
        let hash = hash::tuple_hash(tuple, secret);
        Self {
            hash,
            fingerprint: hash << PackedTableEntry::FINGERPRINT_SHIFT | PackedTableEntry::OCCUPIED,
            first_bucket: hash::reduce_to_range(hash, buckets),
            second_bucket: hash::reduce_to_range(
                hash.wrapping_mul(SECOND_HASH_MULTIPLIER),
                buckets,
            ),
        }
    }
}

/// Multiplier that derives the second bucket's hash from the first. It is odd, so distinct hashes
/// stay distinct.
const SECOND_HASH_MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;

/// Returns the number of buckets for a flow table that must hold `entries` flows.
///
/// The table gets 50 % spare capacity, because a new flow evicts another, or is dropped, if both of
/// its buckets are full. At this load that happens to less than about one flow in ten million.
pub const fn flow_bucket_count(entries: u32) -> u32 {
    let needed = (entries as u64 * 3 / 2).div_ceil(WAYS as u64);
    // Entry indices must fit into 32 bits.
    if needed < MAX_BUCKETS as u64 {
        needed as u32 + 1
    } else {
        MAX_BUCKETS
    }
}

/// Returns the number of flows that a table with `buckets` buckets is sized for. This is the inverse
/// of [`flow_bucket_count`].
pub const fn flow_capacity_for_bucket_count(buckets: u32) -> u32 {
    buckets.saturating_sub(1) * WAYS * 2 / 3
}

const MAX_BUCKETS: u32 = 1 << 24;

/// Returns the number of buckets of the reply table, given that of the flow table. The reply table
/// is at most half full, so a flow that fits into the flow table also finds a free reply entry.
#[inline(always)]
pub const fn reply_bucket_count(buckets: u32) -> u32 {
    2 * buckets
}

/// The original and translated tuples of a flow, and other data that most client packets do not
/// need: a value of the `FLOW_TUPLES` map, 88 bytes.
///
/// The key is the index of the flow's entry in `FLOWS`: the bucket number times [`WAYS`], plus the
/// position within the bucket.
#[repr(C, align(8))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FlowTuples {
    /// The tuple as sent by the client, before NAT.
    pub original: Tuple,
    /// The tuple after NAT, as the backend receives it. Its protocol is 0 if the flow's replies are
    /// not tracked.
    pub translated: Tuple,
    /// Index of the flow's service, for its counters, tagged with the flow's [`crate::FlowOrigin`].
    pub service_index: u32,
    /// Index of the flow's reverse entry in the `REPLIES` table, or [`Self::NO_INDEX`] if it has
    /// none.
    pub reply_entry_index: u32,
}

impl FlowTuples {
    /// Sentinel that stands for "no entry" wherever an index into a flow table is expected.
    pub const NO_INDEX: u32 = u32::MAX;
}

const _: () = assert!(size_of::<FlowTuples>() == 88 && size_of::<FlowBucket>() == 128);
const _: () = assert!(size_of::<ReverseNatData>() == 64 && size_of::<ReplyBucket>() == 576);

#[cfg(test)]
mod tests {
    use core::net::Ipv4Addr;

    use super::*;
    use crate::{Addr, Port};

    const BUCKETS: u32 = 1_000;

    fn keys() -> impl Iterator<Item = HashedTuple> {
        let vip = Addr::from(Ipv4Addr::new(192, 168, 56, 11));
        (0..16_u32).flat_map(move |client| {
            (0..4_000).map(move |port| {
                let src = Ipv4Addr::from(0x0a00_0000 + client).into();
                let tuple = Tuple::new(src, Port::new(port), vip, Port::new(80), 6);
                HashedTuple::new(&tuple, 7, BUCKETS)
            })
        })
    }

    #[test]
    fn tuples_spread_evenly_and_independently_over_first_and_second_buckets() {
        // 64,000 tuples give 64 per bucket on average. Count them by first bucket, by second
        // bucket, and by the XOR of both, which would reveal a correlation between the two.
        let mut counts = vec![[0_u32; 3]; BUCKETS as usize];
        for key in keys() {
            counts[key.first_bucket as usize][0] += 1;
            counts[key.second_bucket as usize][1] += 1;
            counts[(key.first_bucket ^ key.second_bucket) as usize % BUCKETS as usize][2] += 1;
        }
        // Allow six standard deviations from the mean.
        let is_near_mean = |n: &u32| (16..=112).contains(n);
        assert!(
            counts
                .iter()
                .all(|count| count[..2].iter().all(is_near_mean))
        );
        assert!(
            counts[1..].iter().all(|count| count[2] < 300),
            "the buckets are correlated"
        );
    }

    #[test]
    fn tuple_fingerprint_never_equals_the_free_or_locked_entry_value_and_has_zero_low_bits() {
        for key in keys() {
            assert!(PackedTableEntry([key.fingerprint, 0]).is_occupied());
            assert_eq!(key.fingerprint & !PackedTableEntry::FINGERPRINT_MASK, 0);
        }
        assert!(
            !PackedTableEntry([PackedTableEntry::FREE, 0]).is_occupied()
                && !PackedTableEntry([PackedTableEntry::BUSY, 0]).is_occupied()
        );
    }

    #[test]
    fn flow_table_is_sized_with_50_percent_spare_capacity() {
        for entries in [1, 3, 4, 1_000, 1 << 18, 1_000_000] {
            let capacity = flow_bucket_count(entries) * WAYS;
            assert!(capacity * 2 >= entries * 3 && capacity <= entries * 3 / 2 + 16);
            let max_flows = flow_capacity_for_bucket_count(flow_bucket_count(entries));
            assert!((entries..entries + 6).contains(&max_flows), "{entries}");
        }
        assert_eq!(flow_bucket_count(u32::MAX), MAX_BUCKETS);
    }
}
