//! Inserts flows from userspace, with the same locking protocol as the BPF programs.

use lb_common::{
    Flow, FlowTuples, PackedTableEntry, Protocol, ReverseNatData, Tuple,
    eviction::EvictionCost,
    flow,
    flow_table::{BucketLayout, HashedTuple, WAYS},
};

use super::{BucketTable, FLOW_TUPLES_WORDS, FlowTables, StoredFlow, WORD0, WORD1};

/// A flow that is about to be inserted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NewFlow {
    /// The tuple as sent by the client.
    pub(crate) tuple: Tuple,
    /// The tuple after NAT. The flow gets a reply entry unless the protocol is 0.
    pub(crate) tuple_after_nat: Tuple,
    pub(crate) flow: Flow,
    pub(crate) service_index: u32,
}

impl FlowTables {
    /// Looks up a flow by the tuple of its backend's replies.
    pub(crate) fn get_by_reply_tuple(&self, reply: &Tuple) -> Option<StoredFlow> {
        let key = self.replies.hash_tuple(reply, self.hash_secret.get(0));
        let entries = self.replies.indices_with_fingerprint(key);
        let mut flows =
            entries.filter_map(|index| self.read_flow(self.replies.read_entry(index).0[1] as u32));
        flows.find(|stored| stored.reply_tuple == Some(*reply))
    }

    /// Returns the flow that a new one with the tuple `client` would evict at tick `now`, and the cost of that. Returns
    /// `None` if an entry is free.
    pub(crate) fn find_flow_to_evict(
        &self,
        client: &Tuple,
        now: u32,
    ) -> Option<(EvictionCost, StoredFlow)> {
        let key = self.flows.hash_tuple(client, self.hash_secret.get(0));
        if candidate_indices(key)
            .any(|index| self.flows.read_first_word_of_entry(index) == PackedTableEntry::FREE)
        {
            return None;
        }
        let flows = candidate_indices(key).filter_map(|index| self.read_flow(index));
        let with_cost = flows.map(|stored| {
            let is_tcp = stored.tuple.protocol == Protocol::Tcp as u8;
            (
                EvictionCost::of_flow(&stored.flow, is_tcp, true, now),
                stored,
            )
        });
        with_cost.min_by_key(|(cost, _)| *cost)
    }

    /// Inserts a flow into a free entry, or in place of a flow that has expired at tick `now`.
    /// Returns its index, or `None` if there is no such entry or another flow has one of the same
    /// tuples.
    pub(crate) fn insert(&self, new: &NewFlow, now: u32) -> Option<u32> {
        let key = self.flows.hash_tuple(&new.tuple, self.hash_secret.get(0));
        let lock_expired_entry = || {
            let flows = candidate_indices(key).filter_map(|index| self.read_flow(index));
            let mut expired = flows.filter(|stored| stored.flow.is_expired(now));
            expired.find(|stored| self.remove(stored))?;
            self.flows.find_and_lock_free_entry(key)
        };
        if self.flows.indices_with_fingerprint(key).next().is_some() {
            return None;
        }
        let index = self
            .flows
            .find_and_lock_free_entry(key)
            .or_else(lock_expired_entry)?;
        self.remove_reply_entry(self.read_service_and_reply_index(index)[1], index);
        self.write_tuples(index, new, FlowTuples::NO_INDEX);
        if new.tuple_after_nat.protocol != 0 {
            let Some(reply_index) = self.insert_reply_entry(index, key, new, now) else {
                self.flows.free_entry(index);
                return None;
            };
            self.write_tuples(index, new, reply_index);
        }
        self.flows
            .write_and_unlock_entry(index, new.flow.to_entry(key.fingerprint));
        // If a packet creates the same flow at once, at least one writer sees the other's entry.
        if self.flows.indices_with_fingerprint(key).count() > 1 {
            // The removal fails only if a packet has just changed the entry, which is then in use.
            let own = self.read_flow(index);
            return (!own.is_some_and(|stored| self.remove(&stored))).then_some(index);
        }
        Some(index)
    }

    fn write_tuples(&self, index: u32, new: &NewFlow, reply_index: u32) {
        let tuples = [new.tuple, new.tuple_after_nat].map(|tuple| tuple.to_words());
        let indices = join_words(new.service_index, reply_index);
        let words = tuples.into_iter().flatten().chain([indices]);
        for (offset, word) in (index as usize * FLOW_TUPLES_WORDS..).zip(words) {
            self.tuples.set(offset, word);
        }
    }

    /// Inserts the reply entry of the locked flow at `flow_index`. Returns its index, or `None` if
    /// the table is full or the reply tuple is in use.
    fn insert_reply_entry(
        &self,
        flow_index: u32,
        flow_key: HashedTuple,
        new: &NewFlow,
        now: u32,
    ) -> Option<u32> {
        let replies = &self.replies;
        let key = replies.hash_tuple(&new.tuple_after_nat.reversed(), self.hash_secret.get(0));
        let index = replies.find_and_lock_free_entry(key)?;
        // The fields of `ReverseNatData` after the first, which is the entry's second word.
        let fields = [key.hash].into_iter().chain(new.tuple.to_words());
        let fields = fields.chain([join_words(new.flow.backend.0, new.service_index)]);
        for (offset, word) in (replies.second_word_offset(index) + 1..).zip(fields) {
            replies.words.set(offset, word);
        }
        let entry = PackedTableEntry([
            key.fingerprint | u64::from(flow::overdue_timeout_refresh_tick(now)),
            ReverseNatData::pack_flow_index_and_fingerprint(flow_index, &flow_key),
        ]);
        replies.write_and_unlock_entry(index, entry);
        if replies.indices_with_fingerprint(key).count() > 1 {
            self.remove_reply_entry(index, flow_index);
            return None;
        }
        Some(index)
    }
}

impl<B: BucketLayout> BucketTable<B> {
    fn hash_tuple(&self, tuple: &Tuple, secret: u64) -> HashedTuple {
        HashedTuple::new(tuple, secret, self.capacity / WAYS)
    }

    fn second_word_offset(&self, index: u32) -> usize {
        Self::word_offsets(index)[WORD1]
    }

    fn indices_with_fingerprint(&self, key: HashedTuple) -> impl Iterator<Item = u32> {
        candidate_indices(key).filter(move |&index| {
            let word = self.read_first_word_of_entry(index);
            word & PackedTableEntry::FINGERPRINT_MASK == key.fingerprint
        })
    }

    /// Locks a free entry in the emptier of the key's two buckets, and returns its index.
    fn find_and_lock_free_entry(&self, key: HashedTuple) -> Option<u32> {
        let is_free = |index: &u32| self.read_first_word_of_entry(*index) == PackedTableEntry::FREE;
        let buckets = [key.second_bucket, key.first_bucket].into_iter();
        let bucket =
            buckets.max_by_key(|&bucket| bucket_indices(bucket).filter(is_free).count())?;
        bucket_indices(bucket).find(|&index| {
            self.compare_and_swap(index, WORD0, PackedTableEntry::FREE, PackedTableEntry::BUSY)
        })
    }

    fn write_and_unlock_entry(
        &self,
        index: u32,
        PackedTableEntry([word0, word1]): PackedTableEntry,
    ) {
        self.words.set(self.second_word_offset(index), word1);
        self.compare_and_swap(index, WORD0, PackedTableEntry::BUSY, word0);
    }
}

fn bucket_indices(bucket: u32) -> std::ops::Range<u32> {
    bucket * WAYS..(bucket + 1) * WAYS
}

/// Returns the index of every entry in which a key can be stored, once each.
fn candidate_indices(key: HashedTuple) -> impl Iterator<Item = u32> {
    let second = Some(key.second_bucket).filter(|bucket| *bucket != key.first_bucket);
    let buckets = [key.first_bucket].into_iter().chain(second);
    buckets.flat_map(bucket_indices)
}

/// Returns the 64-bit word whose memory holds `first` followed by `second`.
fn join_words(first: u32, second: u32) -> u64 {
    let ([a, b, c, d], [e, f, g, h]) = (first.to_ne_bytes(), second.to_ne_bytes());
    u64::from_ne_bytes([a, b, c, d, e, f, g, h])
}
