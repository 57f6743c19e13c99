//! Lock-free lookup, insertion, update and removal in the two-choice hash tables `FLOWS` and
//! `REPLIES`, which all CPUs share.
//!
//! An entry has two words, and the first holds the fingerprint of its tuple. A reader reads the
//! second word between two reads of the first, so that both belong to the same tuple. A writer
//! locks an entry by setting the first word to [`PackedTableEntry::BUSY`] with compare-and-swap, fills in
//! the rest, and writes the fingerprint last.
//!
//! The code uses arithmetic instead of branches where it can, because the verifier explores both
//! sides of every branch.

use lb_common::{
    FlowState, PackedTableEntry, ReverseNatData, Tuple,
    flow_table::{BucketLayout, HashedTuple, WAYS, reply_bucket_count},
};

use crate::{
    maps::{BUCKETS, BucketTable, FLOWS, HASH_SECRET, WEAK_ORDER},
    packet::view::hide_from_optimiser,
    permit::{Guarded, WritePermit},
    support::atomic::{self, compare_and_swap},
};

/// The index of a hash table entry, and a snapshot of its contents.
#[derive(Clone, Copy)]
pub struct TableEntrySnapshot {
    /// The entry's index in the table: bucket number × entries per bucket + position in the bucket.
    pub index: u32,
    /// A copy of the hash table entry's contents (two 64-bit words) at the time it was read.
    pub entry: PackedTableEntry,
}

/// Computes the `FLOWS` key (candidate buckets and fingerprint) for the tuple of a client's packet.
#[inline(always)]
pub fn flow_key(client: &Tuple) -> HashedTuple {
    HashedTuple::new(client, hash_secret(), BUCKETS.load())
}

/// Computes the `REPLIES` key (candidate buckets and fingerprint) for the tuple of a backend's
/// reply.
#[inline(always)]
pub fn reply_key(reply: &Tuple) -> HashedTuple {
    HashedTuple::new(reply, hash_secret(), reply_bucket_count(BUCKETS.load()))
}

/// Returns the random hash key that the agent generated when it created the maps.
#[inline(always)]
pub fn hash_secret() -> u64 {
    HASH_SECRET.get(0).copied().unwrap_or_default()
}

/// Selects whether a hash table lookup prefetches both candidate buckets into the CPU cache, or only
/// the first.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Prefetch {
    FirstBucket,
    /// Load both candidate buckets at once, so that their cache misses overlap.
    BothBuckets,
}

/// Finds the entry whose fingerprint matches `key`. A false match is very unlikely; callers that
/// must rule it out compare the full tuple in `FLOW_TUPLES`.
#[inline(always)]
pub fn find_entry<B: BucketLayout>(
    table: &Guarded<BucketTable<B>>,
    key: &HashedTuple,
) -> Option<TableEntrySnapshot> {
    find_entry_with_prefetch(table, key, Prefetch::BothBuckets)
}

/// Finds the entry whose fingerprint matches `key`. `prefetch` selects whether the second candidate
/// bucket is loaded into the CPU cache while the first is searched.
#[inline(always)]
pub fn find_entry_with_prefetch<B: BucketLayout>(
    table: &Guarded<BucketTable<B>>,
    key: &HashedTuple,
    prefetch: Prefetch,
) -> Option<TableEntrySnapshot> {
    if prefetch == Prefetch::BothBuckets {
        prefetch_bucket(table, key.second_bucket);
    }
    let mut bucket = key.first_bucket;
    let mut matches = matching_fingerprints_bitmask(table, bucket, key.fingerprint);
    if matches == 0 {
        bucket = key.second_bucket;
        matches = matching_fingerprints_bitmask(table, bucket, key.fingerprint);
        if matches == 0 {
            return None;
        }
    }
    let index = bucket.wrapping_mul(WAYS) | lowest_set_bit(matches);
    let entry = read_entry(table, index)?;
    (entry.0[0] & PackedTableEntry::FINGERPRINT_MASK == key.fingerprint)
        .then_some(TableEntrySnapshot { index, entry })
}

/// Reads the current contents of the entry at `index`.
#[inline(always)]
pub fn read_entry<B: BucketLayout>(
    table: &Guarded<BucketTable<B>>,
    index: u32,
) -> Option<PackedTableEntry> {
    let [first, second] = entry_word_ptrs(table, index)?;
    let second = read_with_barrier(second);
    // SAFETY: an aligned word in a map value. The first word is read last; see the module
    // documentation.
    Some(PackedTableEntry([unsafe { first.read_volatile() }, second]))
}

/// Reads a word with a full memory barrier on weakly ordered CPUs. An atomic operation is the only
/// barrier that BPF has. The verifier removes the unused branch at load time.
#[inline(always)]
fn read_with_barrier(word: *const u64) -> u64 {
    if WEAK_ORDER.load() != 0 {
        return atomic::fetch(word);
    }
    // SAFETY: an aligned word in a map value.
    unsafe { word.read_volatile() }
}

/// Returns whether an entry still has the fingerprint that it had in the snapshot. If so, any
/// associated data read since then belongs to the same tuple.
#[inline(always)]
pub fn is_fingerprint_unchanged<B: BucketLayout>(
    table: &Guarded<BucketTable<B>>,
    found: TableEntrySnapshot,
) -> bool {
    let first_word =
        read_entry(table, found.index).map_or(PackedTableEntry::FREE, |entry| entry.0[0]);
    (first_word ^ found.entry.0[0]) & PackedTableEntry::FINGERPRINT_MASK == 0
}

/// Returns the index of a free entry for a new key, or `None` if both of its buckets are full. The
/// emptier bucket is used, because preferring the first would fill both sooner.
#[inline(always)]
pub fn find_free_entry<B: BucketLayout>(
    table: &Guarded<BucketTable<B>>,
    key: &HashedTuple,
) -> Option<u32> {
    let emptier = branchless_min(
        rank_bucket_by_fullness(table, key.first_bucket, false)?,
        rank_bucket_by_fullness(table, key.second_bucket, true)?,
    );
    let (bucket, free) = ((emptier >> WAYS) as u32, !emptier as u8);
    if free == 0 {
        return None;
    }
    let start_way = start_position_in_bucket(key) % WAYS;
    // Two copies of the mask side by side turn the shift into a rotation.
    let distance = lowest_set_bit((u32::from(free) * 0x0101) >> start_way & 0xff);
    Some(bucket.wrapping_mul(WAYS) + (start_way + distance) % WAYS)
}

/// Returns a sort key for choosing the bucket of a new entry: the emptier bucket sorts lower, and in a
/// tie the first candidate does. Bits 8–39 hold the bucket's index, and bits 0–7 the bitmask of its
/// used entries.
#[inline(always)]
fn rank_bucket_by_fullness<B: BucketLayout>(
    table: &Guarded<BucketTable<B>>,
    bucket: u32,
    is_second: bool,
) -> Option<u64> {
    let used = used_entries_bitmask(table, bucket)?;
    let order = count_bits(used) << 1 | u64::from(is_second);
    Some(order << (u32::BITS + WAYS) | u64::from(bucket) << WAYS | u64::from(used))
}

/// Locks the entry at `index` if it is still free.
#[inline(always)]
pub fn try_lock_entry_if_free<B: BucketLayout>(
    permit: WritePermit,
    table: &Guarded<BucketTable<B>>,
    index: u32,
) -> bool {
    let entry = PackedTableEntry([PackedTableEntry::FREE, 0]);
    try_lock_entry(permit, table, TableEntrySnapshot { index, entry })
}

/// Returns the position within a hash bucket at which a search for an entry to hold `key` starts. If
/// several entries have the same eviction cost, the first one from this position is chosen.
#[inline(always)]
pub const fn start_position_in_bucket(key: &HashedTuple) -> u32 {
    (key.fingerprint >> PackedTableEntry::FINGERPRINT_SHIFT) as u32
}

/// Returns the index of the entry in `bucket` that an insertion of `key` tries first, and that the key
/// is therefore most likely to occupy.
#[inline(always)]
pub const fn preferred_entry_index(key: &HashedTuple, bucket: u32) -> u32 {
    bucket.wrapping_mul(WAYS) + start_position_in_bucket(key) % WAYS
}

/// Locks a hash table entry so that it can be overwritten. Returns false if another CPU has changed
/// the word that holds its fingerprint since `found` was read.
#[inline(always)]
pub fn try_lock_entry<B: BucketLayout>(
    permit: WritePermit,
    table: &Guarded<BucketTable<B>>,
    found: TableEntrySnapshot,
) -> bool {
    entry_word_ptrs(table, found.index).is_some_and(|[first, _]| {
        compare_and_swap(permit, first, found.entry.0[0], PackedTableEntry::BUSY)
    })
}

/// Writes the contents of a locked entry, which unlocks it and makes it visible to other CPUs.
#[inline(always)]
pub fn write_and_unlock_entry<B: BucketLayout>(
    permit: WritePermit,
    table: &Guarded<BucketTable<B>>,
    index: u32,
    entry: PackedTableEntry,
) {
    if let Some([first, second]) = entry_word_ptrs(table, index) {
        // SAFETY: aligned words in a map value, and no other CPU changes a locked entry.
        unsafe { permit.unlock(second).write_volatile(entry.0[1]) };
        // The atomic operation is also a full barrier between earlier writes and later reads.
        compare_and_swap(permit, first, PackedTableEntry::BUSY, entry.0[0]);
    }
}

/// Marks a locked entry as free.
#[inline(always)]
pub fn free_locked_entry<B: BucketLayout>(
    permit: WritePermit,
    table: &Guarded<BucketTable<B>>,
    index: u32,
) {
    if let Some([first, second]) = entry_word_ptrs(table, index) {
        // Barrier: writes to this entry must not become visible after those of its next owner.
        read_with_barrier(second);
        // SAFETY: an aligned word in a map value, and no other CPU changes a locked entry.
        unsafe { permit.unlock(first).write_volatile(PackedTableEntry::FREE) };
    }
}

/// Frees the hash table entry at `index`, unless another flow has reused it. `owner` is the value
/// expected in the low 32 bits of the entry's second word; in `REPLIES`, that is the index of the
/// flow.
#[inline(always)]
pub fn free_entry_if_owned_by_flow<B: BucketLayout>(
    permit: WritePermit,
    table: &Guarded<BucketTable<B>>,
    index: u32,
    owner: u32,
) {
    let Some([first, second]) = entry_word_ptrs(table, index) else {
        return;
    };
    // SAFETY: both words belong to the entry. No CPU allocates an occupied entry, so it stays
    // occupied until it is freed here.
    unsafe {
        let is_occupied = PackedTableEntry([first.read_volatile(), 0]).is_occupied();
        let old = second.read_volatile();
        if is_occupied
            && old as u32 == owner
            && compare_and_swap(permit, second, old, ReverseNatData::RELEASED)
        {
            permit.unlock(first).write_volatile(PackedTableEntry::FREE);
        }
    }
}

/// Updates an entry with compare-and-swap, unless it has changed since the snapshot. Returns
/// whether the entry now equals `new`.
#[inline(always)]
pub fn try_update_entry<B: BucketLayout>(
    permit: WritePermit,
    table: &Guarded<BucketTable<B>>,
    found: TableEntrySnapshot,
    new: PackedTableEntry,
) -> bool {
    let PackedTableEntry(old) = found.entry;
    if new == found.entry {
        return true;
    }
    let Some([first, second]) = entry_word_ptrs(table, found.index) else {
        return false;
    };
    // A failed swap means that another packet has changed the entry first, or that the entry now
    // belongs to another tuple.
    if old[1] != new.0[1] && !compare_and_swap(permit, second, old[1], new.0[1]) {
        return false;
    }
    old[0] == new.0[0] || compare_and_swap(permit, first, old[0], new.0[0])
}

/// Adds `flags` to the present state of the flow at `index`, if the entry still has the fingerprint in
/// `first_word`. Returns the state that it has replaced.
#[inline(always)]
pub fn add_flow_state_flags(
    permit: WritePermit,
    index: u32,
    first_word: u64,
    flags: u8,
) -> Option<FlowState> {
    let [first, _] = entry_word_ptrs(&FLOWS, index)?;
    // The other direction may be between its two swaps, and so win the first attempt.
    for _ in 0..2 {
        // SAFETY: an aligned word in a map value.
        let old = unsafe { first.read_volatile() };
        if (old ^ first_word) & PackedTableEntry::FINGERPRINT_MASK != 0 {
            break;
        }
        if compare_and_swap(permit, first, old, old | u64::from(flags)) {
            return Some(FlowState(old as u8));
        }
    }
    None
}

/// Returns whether an entry other than the one at `index` also has the fingerprint of `key`.
#[inline(always)]
pub fn has_duplicate_entry<B: BucketLayout>(
    table: &Guarded<BucketTable<B>>,
    key: &HashedTuple,
    index: u32,
) -> bool {
    let own_bit = |bucket: u32| u32::from(index / WAYS == bucket) << (index % WAYS);
    let first = matching_fingerprints_bitmask(table, key.first_bucket, key.fingerprint)
        & !own_bit(key.first_bucket);
    let second = matching_fingerprints_bitmask(table, key.second_bucket, key.fingerprint)
        & !own_bit(key.second_bucket);
    first | second != 0
}

#[inline(always)]
fn entry_word_ptrs<B: BucketLayout>(
    table: &Guarded<BucketTable<B>>,
    index: u32,
) -> Option<[*const u64; 2]> {
    let bucket: *const u64 = table.get_ptr(index / WAYS)?.cast();
    let way = (index % WAYS) as usize;
    // SAFETY: both offsets are within the bucket.
    Some(unsafe {
        [
            bucket.add(way * B::WORD0_STRIDE),
            bucket.add(B::WORD1_OFFSET + way * B::WORD1_STRIDE),
        ]
    })
}

/// Prefetches a bucket's fingerprints into the CPU cache by loading them and ignoring the result.
#[inline(always)]
pub fn prefetch_bucket<B: BucketLayout>(table: &Guarded<BucketTable<B>>, bucket: u32) {
    if let Some(words) = table.get_ptr(bucket) {
        // SAFETY: both words are within the bucket. The middle fingerprint is loaded as well
        // because the fingerprints may span two cache lines.
        unsafe {
            let _ = words.cast::<u64>().read_volatile();
            let _ = words
                .cast::<u64>()
                .add(WAYS as usize / 2 * B::WORD0_STRIDE)
                .read_volatile();
        }
    }
}

/// Returns a bitmask of the entries in `bucket` that have this fingerprint.
#[inline(always)]
fn matching_fingerprints_bitmask<B: BucketLayout>(
    table: &Guarded<BucketTable<B>>,
    bucket: u32,
    fingerprint: u64,
) -> u32 {
    let Some(words) = table.get_ptr(bucket) else {
        return 0;
    };
    let words: *const u64 = words.cast();
    let mut matches = 0;
    for way in 0..WAYS {
        // SAFETY: the word is within the bucket.
        let word = unsafe { words.add(way as usize * B::WORD0_STRIDE).read_volatile() };
        // Branch-free test for zero: subtracting 1 sets the top bit only if the value was 0.
        let difference =
            hide_from_optimiser((word ^ fingerprint) >> PackedTableEntry::FINGERPRINT_SHIFT);
        matches |= ((difference.wrapping_sub(1) >> 63) as u32) << way;
    }
    matches
}

/// Returns the position of the lowest set bit in an 8-bit mask. Lookups use it to choose among a
/// bucket's matching entries, so that all CPUs pick the same one if two entries share a fingerprint.
#[inline(always)]
const fn lowest_set_bit(mask: u32) -> u32 {
    let lowest = mask & 0_u32.wrapping_sub(mask);
    // Multiplying by a de Bruijn sequence gives each of the eight bits a unique 3-bit code, and the
    // table maps the code back to the bit's position.
    const DE_BRUIJN: u32 = 0b0001_1101;
    const POSITION_TABLE: u32 = {
        let (mut positions, mut way) = (0, 0);
        while way < 8 {
            positions |= way << (4 * ((DE_BRUIJN << way) >> 5 & 7));
            way += 1;
        }
        positions
    };
    POSITION_TABLE >> (4 * (lowest.wrapping_mul(DE_BRUIJN) >> 5 & 7)) & 7
}

/// Returns a bitmask of the entries in `bucket` that are occupied or locked.
#[inline(always)]
fn used_entries_bitmask<B: BucketLayout>(
    table: &Guarded<BucketTable<B>>,
    bucket: u32,
) -> Option<u8> {
    let words: *const u64 = table.get_ptr(bucket)?.cast();
    let mut used = 0;
    for way in 0..WAYS {
        // SAFETY: the word is within the bucket.
        let word = unsafe { words.add(way as usize * B::WORD0_STRIDE).read_volatile() };
        // Branch-free test for non-zero: negating sets the top bit unless the value was 0.
        let fingerprint = hide_from_optimiser(word >> PackedTableEntry::FINGERPRINT_SHIFT);
        used |= fingerprint.wrapping_neg() >> 63 << way;
    }
    Some(used as u8)
}

/// Returns the number of set bits. BPF has no instruction for that.
#[inline(always)]
const fn count_bits(mask: u8) -> u64 {
    // The first product puts each bit into a nibble of its own, and the second adds up the nibbles.
    ((mask as u32).wrapping_mul(0x0804_0201) >> 3 & 0x1111_1111).wrapping_mul(0x1111_1111) as u64
        >> 28
}

/// Returns the minimum of two numbers below 2⁶³ without branching.
#[inline(always)]
pub fn branchless_min(a: u64, b: u64) -> u64 {
    let difference = b.wrapping_sub(a);
    let b_is_less_mask = 0_u64.wrapping_sub(hide_from_optimiser(difference >> 63));
    a.wrapping_add(difference & b_is_less_mask)
}
