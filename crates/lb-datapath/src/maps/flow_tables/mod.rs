//! Userspace access to the flow tables, through memory shared with the BPF programs. See
//! [`lb_common::flow_table`] for the layout.

mod copy;
mod insert;

use std::{
    collections::BTreeSet,
    hash::{BuildHasher, RandomState},
    marker::PhantomData,
    path::{Path, PathBuf},
    sync::atomic::Ordering,
};

use lb_common::{
    Addr, BackendId, Flow, FlowBucket, FlowOrigin, FlowState, FlowTuples, PackedTableEntry, Port,
    Protocol, ReplyBucket, ReverseNatData, Tuple, flow,
    flow_table::{BucketLayout, HashedTuple, WAYS, occupied_flow_entry_bitmask},
};

pub(crate) use self::{copy::FlowTableCopy, insert::NewFlow};
use super::{dirs, mmap_array::MmapArray, spec::MapSpec, table};
use crate::error::Result;

/// The maps whose size follows from the number of flows.
pub(crate) const FLOW_TABLES: [MapSpec; 3] = [table::FLOWS, table::FLOW_TUPLES, table::REPLIES];
/// Size of a flow's entry in the `FLOW_TUPLES` map, in 64-bit words.
const FLOW_TUPLES_WORDS: usize = size_of::<FlowTuples>() / size_of::<u64>();
/// Size of a tuple in 64-bit words. An entry of the `FLOW_TUPLES` map starts with two tuples.
const TUPLE_WORDS: usize = size_of::<Tuple>() / size_of::<u64>();

/// Indices of the two words of a packed table entry.
const WORD0: usize = 0;
const WORD1: usize = 1;
/// A number of ticks greater than any timeout. Subtracting it from a flow's expiry makes the flow
/// expired.
const FORCE_EXPIRY_TICKS: u32 = 1 << 20;
/// The number of flow table entries that are sampled to estimate the total number of flows.
const SAMPLED_ENTRIES: u32 = 1 << 11;

/// Memory-mapped access to a datapath's connection tracking tables: `FLOWS`, `FLOW_TUPLES` and
/// `REPLIES`.
pub struct FlowTables {
    flows: BucketTable<FlowBucket>,
    tuples: MmapArray,
    replies: BucketTable<ReplyBucket>,
    /// The random hash key that determines each tuple's buckets.
    hash_secret: MmapArray,
}

/// A memory-mapped hash table whose buckets have the layout `B`.
struct BucketTable<B> {
    words: MmapArray,
    capacity: u32,
    layout: PhantomData<B>,
}

/// A snapshot of everything that the flow tables store about one flow.
#[derive(Clone, Copy, Debug)]
pub struct StoredFlow {
    flow_table_index: u32,
    raw_entry: PackedTableEntry,
    /// The flow's tuple as sent by the client.
    pub tuple: Tuple,
    /// The tuple of the backend's replies, if the flow has an entry in the reply table.
    pub reply_tuple: Option<Tuple>,
    /// The time, in ticks of about a second, until which replies need not restart the flow's idle
    /// timeout, see [`flow::next_timeout_refresh_tick`].
    pub next_timeout_refresh_tick: u32,
    tuple_after_nat: Tuple,
    /// The decoded flow entry: backend id, state and expiry.
    pub flow: Flow,
    /// Index of the flow's service.
    pub service_index: u32,
    /// The kind of client that has opened the flow, such as an external client, a pod or a process of
    /// this node.
    pub origin: FlowOrigin,
}

/// Identifies a table entry that a writer has locked, by table and index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum LockedFlowTableEntry {
    /// The index of a locked entry in the `FLOWS` table.
    Flow(u32),
    /// The index of a locked entry in the `REPLIES` table.
    Reply(u32),
}

impl StoredFlow {
    /// Returns the source address and port that the backend sees, or `None` if the flow is not
    /// source-NATed.
    pub fn snat_endpoint(&self) -> Option<(Addr, Port)> {
        let nat = self.flow.state.contains(FlowState::NAT);
        nat.then_some((self.tuple_after_nat.src, self.tuple_after_nat.src_port))
    }

    /// Returns the address of the other node that serves the flow, if the entry names one.
    pub(crate) fn serving_node(&self) -> Option<Addr> {
        let node = self.tuple_after_nat.dst;
        (self.flow.backend == BackendId::PREVIOUS_OWNER && node != self.tuple.dst).then_some(node)
    }

    /// Returns whether this is a client's flow that has not ended at tick `now`. A TCP connection counts
    /// once its handshake is complete.
    pub(crate) fn is_established_client_flow(&self, now: u32) -> bool {
        let state = self.flow.state;
        (self.tuple.protocol != Protocol::Tcp as u8 || state.contains(FlowState::CONFIRMED))
            && !state.is_closed()
            && !self.flow.is_expired(now)
    }

    /// Returns whether the flow keeps the client's address but has its source port remapped, which
    /// happens only towards local backends.
    pub(crate) fn has_remapped_client_port(&self) -> bool {
        self.snat_endpoint()
            .is_some_and(|(addr, _)| addr == self.tuple.src)
    }
}

impl FlowTables {
    /// Opens and memory-maps the flow tables pinned below `pin_dir`.
    pub fn open(pin_dir: &Path) -> Result<Self> {
        Self::open_pins(|map| dirs::pin_path(pin_dir, map))
    }

    /// Opens each map at the path that `find_pin` returns for it.
    pub(super) fn open_pins(find_pin: impl Fn(&MapSpec) -> PathBuf) -> Result<Self> {
        let open = |map: MapSpec| MmapArray::open_pinned(map.name, &find_pin(&map));
        Ok(Self {
            flows: BucketTable::new(open(table::FLOWS)?),
            tuples: open(table::FLOW_TUPLES)?,
            replies: BucketTable::new(open(table::REPLIES)?),
            hash_secret: open(table::HASH_SECRET)?,
        })
    }

    /// Estimates the number of flows that have not expired at tick `now` from the first entries.
    /// The hash spreads the flows evenly.
    pub(crate) fn estimate_flow_count(&self, now: u32) -> u32 {
        let sample_len = self.flows.capacity.min(SAMPLED_ENTRIES);
        let chunks = (0..sample_len).step_by(u64::BITS as usize);
        let occupied = chunks.flat_map(|first| {
            positions_of_set_bits(self.read_occupancy_bitmask_from(first))
                .map(move |bit| first + bit)
        });
        let is_live =
            |index: &u32| !Flow::from_entry(self.flows.read_entry(*index)).is_expired(now);
        let live = occupied.filter(is_live).count() as u64;
        (live * u64::from(self.flows.capacity) / u64::from(sample_len)) as u32
    }

    /// Iterates over all stored flows, including expired ones. The BPF programs may add and remove
    /// flows during the iteration.
    pub fn iter(&self) -> impl Iterator<Item = StoredFlow> {
        self.flows
            .list_used_indices()
            .filter_map(|index| self.read_flow(index))
    }

    /// Returns the number of entries that the flow table has, including its spare capacity.
    pub const fn capacity(&self) -> u32 {
        self.flows.capacity
    }

    /// Looks up a flow by the client's tuple. An expired flow is returned too.
    pub fn get(&self, client: &Tuple) -> Option<StoredFlow> {
        let buckets = self.flows.capacity / WAYS;
        let key = HashedTuple::new(client, self.hash_secret.get(0), buckets);
        let indices = [key.first_bucket, key.second_bucket].into_iter();
        let indices = indices.flat_map(|bucket| (0..WAYS).map(move |way| bucket * WAYS + way));
        let mut candidates = indices.filter_map(|index| self.read_flow(index));
        candidates.find(|stored| stored.tuple == *client)
    }

    /// Iterates over the reply tuples of all flows that have an entry in the reply table.
    pub fn reply_tuples(&self) -> impl Iterator<Item = Tuple> {
        self.iter().filter_map(|stored| stored.reply_tuple)
    }

    /// Removes a flow unless its entry has changed since it was read. Returns whether it was
    /// removed.
    pub fn remove(&self, stored: &StoredFlow) -> bool {
        let index = stored.flow_table_index;
        let PackedTableEntry([word0, word1]) = stored.raw_entry;
        // Mark the flow as expired first. A concurrent client packet then replaces it and a reply
        // refreshes it; either changes the entry, so that the removal fails.
        let expired = Flow {
            expires_at_tick: stored.flow.expires_at_tick.wrapping_sub(FORCE_EXPIRY_TICKS),
            ..stored.flow
        };
        let flows = &self.flows;
        let removed = flows.compare_and_swap(index, WORD1, word1, expired.to_entry(word0).0[1])
            && flows.compare_and_swap(index, WORD0, word0, PackedTableEntry::BUSY);
        if removed {
            let [_, reply_index] = self.read_service_and_reply_index(index);
            self.remove_reply_entry(reply_index, index);
            flows.free_entry(index);
        }
        removed
    }

    /// Makes a flow's entry name another backend, unless the entry has changed since it was read. Returns
    /// whether it did. The flow's translation stays as it is.
    pub(crate) fn replace_backend(&self, stored: &StoredFlow, backend: BackendId) -> bool {
        let PackedTableEntry([word0, word1]) = stored.raw_entry;
        let replaced = Flow {
            backend,
            ..stored.flow
        };
        let index = stored.flow_table_index;
        (self.flows).compare_and_swap(index, WORD1, word1, replaced.to_entry(word0).0[1])
    }

    /// Frees the flow table entries that were already locked at the previous call and still are. A lock
    /// is normally held only for an instant, so its holder must have been killed. Replaces
    /// `previously_locked` with the entries that are locked now.
    pub(crate) fn free_abandoned_locks(
        &self,
        previously_locked: &mut BTreeSet<LockedFlowTableEntry>,
    ) {
        let flows = self
            .flows
            .list_used_indices()
            .map(LockedFlowTableEntry::Flow);
        let replies = self
            .replies
            .list_used_indices()
            .map(LockedFlowTableEntry::Reply);
        let locked = flows
            .chain(replies)
            .filter(|&entry| self.first_word_if_locked(entry).is_some());
        let locked: BTreeSet<LockedFlowTableEntry> = locked.collect();
        for &entry in previously_locked.intersection(&locked) {
            let Some(word0) = self.first_word_if_locked(entry) else {
                continue;
            };
            // A reply entry that pointed to a freed flow becomes an orphan, which a later sweep
            // removes.
            match entry {
                LockedFlowTableEntry::Flow(index) => {
                    self.flows
                        .compare_and_swap(index, WORD0, word0, PackedTableEntry::FREE)
                }
                LockedFlowTableEntry::Reply(index) => {
                    self.replies
                        .compare_and_swap(index, WORD0, word0, PackedTableEntry::FREE)
                }
            };
        }
        *previously_locked = locked;
    }

    /// Returns the first 64-bit word of a flow table entry if a writer has locked the entry to fill
    /// or free it.
    fn first_word_if_locked(&self, entry: LockedFlowTableEntry) -> Option<u64> {
        let (word0, is_released) = match entry {
            LockedFlowTableEntry::Flow(index) => {
                (self.flows.read_first_word_of_entry(index), false)
            }
            LockedFlowTableEntry::Reply(index) => {
                let word0 = self.replies.read_first_word_of_entry(index);
                // Check word 0 first: most entries are free, and word 1 is in another cache line.
                let is_released =
                    || self.replies.read_entry(index).0[1] == ReverseNatData::RELEASED;
                (word0, word0 != PackedTableEntry::FREE && is_released())
            }
        };
        (word0 == PackedTableEntry::BUSY || is_released).then_some(word0)
    }

    /// Removes reply entries whose flow no longer exists. Returns the number removed.
    pub fn remove_reply_entries_without_flow(&self) -> usize {
        let orphans = self.replies.list_used_indices().filter(|&reply_index| {
            let word0 = self.replies.read_first_word_of_entry(reply_index);
            if !PackedTableEntry([word0, 0]).is_occupied() {
                return false;
            }
            let flow_index = self.replies.read_entry(reply_index).0[1] as u32;
            let has_flow = || {
                let flow = self.flows.read_entry(flow_index);
                // The writer that has locked a flow entry is responsible for its reply entry.
                flow.0[0] == PackedTableEntry::BUSY
                    || flow.is_occupied()
                        && self.read_service_and_reply_index(flow_index)[1] == reply_index
            };
            flow_index < self.flows.capacity
                && !has_flow()
                && self.remove_reply_entry(reply_index, flow_index)
        });
        orphans.count()
    }

    /// Returns a bitmask of the occupied entries among the 64 that start at index `first`.
    pub(crate) fn read_occupancy_bitmask_from(&self, first: u32) -> u64 {
        let [offset, _] = BucketTable::<FlowBucket>::word_offsets(first);
        occupied_flow_entry_bitmask(self.flows.words.words_from(offset))
    }

    /// Reads the two words of the flow table's entry at `index`, without the tuples.
    pub(crate) fn read_packed_entry(&self, index: u32) -> PackedTableEntry {
        self.flows.read_entry(index)
    }

    /// Reads the flow at `index`, or returns `None` if the entry is free or locked.
    pub(crate) fn read_flow(&self, index: u32) -> Option<StoredFlow> {
        let raw_entry = self.flows.read_entry(index);
        if !raw_entry.is_occupied() {
            return None;
        }
        let start = index as usize * FLOW_TUPLES_WORDS;
        let tuple = |n: usize| {
            let words: [u64; TUPLE_WORDS] =
                std::array::from_fn(|word| self.tuples.get(start + n * TUPLE_WORDS + word));
            Tuple::from_words(words)
        };
        let translated = tuple(1);
        let [tagged_service, reply_index] = self.read_service_and_reply_index(index);
        let (origin, service_index) = FlowOrigin::unpack_origin_and_service_index(tagged_service);
        let reply_entry = self.replies.read_entry(reply_index);
        let has_reply_entry = reply_entry.is_occupied() && reply_entry.0[1] as u32 == index;
        let stored = StoredFlow {
            flow_table_index: index,
            raw_entry,
            tuple: tuple(0),
            reply_tuple: has_reply_entry.then(|| translated.reversed()),
            next_timeout_refresh_tick: reply_entry.0[0] as u32 & flow::TICK_MASK,
            tuple_after_nat: translated,
            flow: Flow::from_entry(raw_entry),
            service_index,
            origin,
        };
        // Discard the result if the entry was reused for another flow while it was being read.
        let fingerprint = self.flows.read_entry(index).0[0] & PackedTableEntry::FINGERPRINT_MASK;
        (fingerprint == raw_entry.0[0] & PackedTableEntry::FINGERPRINT_MASK).then_some(stored)
    }

    /// Reads the service index and the reply entry index of the flow at `index` from the
    /// `FLOW_TUPLES` map.
    fn read_service_and_reply_index(&self, index: u32) -> [u32; 2] {
        let word = self
            .tuples
            .get(index as usize * FLOW_TUPLES_WORDS + 2 * TUPLE_WORDS);
        let [a, b, c, d, e, f, g, h] = word.to_ne_bytes();
        [[a, b, c, d], [e, f, g, h]].map(u32::from_ne_bytes)
    }

    fn remove_reply_entry(&self, reply_index: u32, flow_index: u32) -> bool {
        let replies = &self.replies;
        let raw_entry = replies.read_entry(reply_index);
        let belongs_to_flow = raw_entry.is_occupied() && raw_entry.0[1] as u32 == flow_index;
        let released = belongs_to_flow
            && replies.compare_and_swap(
                reply_index,
                WORD1,
                raw_entry.0[1],
                ReverseNatData::RELEASED,
            );
        if released {
            replies.free_entry(reply_index);
        }
        released
    }
}

impl<B: BucketLayout> BucketTable<B> {
    fn new(words: MmapArray) -> Self {
        let buckets = size_of_val(words.words_from(0)) / size_of::<B>();
        Self {
            words,
            capacity: buckets as u32 * WAYS,
            layout: PhantomData,
        }
    }

    /// Returns the positions in the mapped array of the two words of the entry at `index`.
    fn word_offsets(index: u32) -> [usize; 2] {
        let (bucket, way) = ((index / WAYS) as usize, (index % WAYS) as usize);
        let word0 = way * B::WORD0_STRIDE;
        let word1 = B::WORD1_OFFSET + way * B::WORD1_STRIDE;
        [bucket * B::WORDS + word0, bucket * B::WORDS + word1]
    }

    /// Iterates over the indices of the entries that are occupied or locked. Most buckets have none, and
    /// cost one branch.
    fn list_used_indices(&self) -> impl Iterator<Item = u32> {
        let buckets = self.words.words_from(0).chunks_exact(B::WORDS);
        let masks = buckets.map(|bucket| {
            (0..WAYS as usize).fold(0, |mask, way| {
                let word0 = bucket[way * B::WORD0_STRIDE].load(Ordering::Relaxed);
                mask | u64::from(word0 != PackedTableEntry::FREE) << way
            })
        });
        let used_buckets = masks.enumerate().filter(|(_, mask)| *mask != 0);
        used_buckets.flat_map(|(bucket, mask)| {
            positions_of_set_bits(mask).map(move |way| bucket as u32 * WAYS + way)
        })
    }

    fn read_first_word_of_entry(&self, index: u32) -> u64 {
        self.words.get(Self::word_offsets(index)[WORD0])
    }

    fn read_entry(&self, index: u32) -> PackedTableEntry {
        let [word0, word1] = Self::word_offsets(index);
        PackedTableEntry([self.words.get(word0), self.words.get(word1)])
    }

    /// Atomically replaces one word of the entry at `index` if it still equals `old`. Returns
    /// whether it was replaced.
    fn compare_and_swap(&self, index: u32, word: usize, old: u64, new: u64) -> bool {
        self.words
            .compare_and_swap(Self::word_offsets(index)[word], old, new)
    }

    /// Marks the entry at `index` as free. The caller must have locked it.
    fn free_entry(&self, index: u32) {
        self.words
            .set(Self::word_offsets(index)[WORD0], PackedTableEntry::FREE);
    }
}

/// Returns an unpredictable non-zero number, derived from the random keys of the standard library's
/// hasher.
pub(crate) fn random_secret() -> u64 {
    RandomState::new().hash_one(0_u64) | 1
}

/// Returns the positions of the bits that are set in `mask`, lowest first.
pub(crate) fn positions_of_set_bits(mut mask: u64) -> impl Iterator<Item = u32> {
    std::iter::from_fn(move || {
        let bit = (mask != 0).then(|| mask.trailing_zeros())?;
        mask &= mask - 1;
        Some(bit)
    })
}
