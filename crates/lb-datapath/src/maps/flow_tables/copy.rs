//! Copies the flows from one set of flow tables to another, while packets change them.
//!
//! Each flow is decoded and inserted anew, so the tables may differ in size. A pass carries over
//! what has changed in the source since the previous pass. It also works after the programs have
//! switched to the target, because it overwrites only entries that are as it left them.

use std::{collections::BTreeSet, sync::Arc};

use lb_common::{Flow, FlowState, PackedTableEntry, Protocol, flow::ticks_left};

use super::{FlowTables, NewFlow, StoredFlow, WORD0, WORD1, positions_of_set_bits};

/// The remaining lifetime, in ticks of about a second, below which a flow's extended expiry is copied
/// to the new table at once. A flow with more time left cannot expire before the next complete copy
/// pass, so its new expiry is left to that pass.
const EXPIRY_MARGIN_TICKS: u32 = 10;

/// An incremental copy of the flow tables into tables of another size. It remembers what it has copied,
/// so that each pass copies only the changes.
pub(crate) struct FlowTableCopy {
    source: Arc<FlowTables>,
    target: Arc<FlowTables>,
    /// A bitmap of the entries of the old flow table that have been copied to the new one.
    copied_entry_bitmap: Vec<u64>,
    /// For each entry of the old flow table: its two 64-bit words when it was last copied, and its
    /// index in the new table. The elements are plain integers so that the vector can start as zeroed
    /// pages, which take no memory until they are written.
    copied_words_and_target_indices: Vec<[u64; 3]>,
}

impl FlowTableCopy {
    /// Prepares a copy into the empty tables `target`, which must have the hash key of `source`.
    pub(crate) fn new(source: Arc<FlowTables>, target: Arc<FlowTables>) -> Self {
        let capacity = source.capacity() as usize;
        Self {
            source,
            target,
            copied_entry_bitmap: vec![0; capacity.div_ceil(u64::BITS as usize)],
            copied_words_and_target_indices: vec![[0; 3]; capacity],
        }
    }

    /// Copies every flow that has changed since the last pass to the target tables, at tick `now`.
    /// Returns the source indices of the flows that could not be copied.
    pub(crate) fn copy_all_changes(&mut self, now: u32) -> BTreeSet<u32> {
        self.copy_changed_flows(now, |_, _| false)
    }

    /// Copies the changed flows like [`Self::copy_all_changes`], but skips those whose only change is a
    /// restarted idle timeout. Every active flow has such a change about once a second.
    pub(crate) fn copy_changes_except_timeout_refreshes(&mut self, now: u32) -> BTreeSet<u32> {
        self.copy_changed_flows(now, |copied, current| {
            let (copied_flow, flow) = (Flow::from_entry(copied), Flow::from_entry(current));
            let expires_at_tick = copied_flow.expires_at_tick;
            let without_refresh = Flow {
                expires_at_tick,
                ..flow
            };
            without_refresh.to_entry(current.0[0]) == copied
                && !copied_flow.is_expired(now)
                && ticks_left(expires_at_tick, now) >= EXPIRY_MARGIN_TICKS
        })
    }

    fn copy_changed_flows(
        &mut self,
        now: u32,
        can_wait: impl Fn(PackedTableEntry, PackedTableEntry) -> bool,
    ) -> BTreeSet<u32> {
        let (mut missing, mut failures) = (Vec::new(), BTreeSet::new());
        for chunk in 0..self.copied_entry_bitmap.len() {
            let first = chunk as u32 * u64::BITS;
            let copied_entry_bitmap = self.copied_entry_bitmap[chunk];
            for bit in positions_of_set_bits(
                self.source.read_occupancy_bitmask_from(first) | copied_entry_bitmap,
            ) {
                let index = first + bit;
                let current = self.source.read_packed_entry(index);
                if copied_entry_bitmap >> bit & 1 != 0 {
                    let [word0, word1, _] = self.copied_words_and_target_indices[index as usize];
                    let copied = PackedTableEntry([word0, word1]);
                    if copied == current || can_wait(copied, current) {
                        continue;
                    }
                    if let Some(is_updated) = self.update_or_remove_copy(index, now) {
                        failures.extend((!is_updated).then_some(index));
                        continue;
                    }
                    self.copied_entry_bitmap[chunk] &= !(1 << bit);
                }
                if current.is_occupied() && !Flow::from_entry(current).is_expired(now) {
                    missing.push(index);
                }
            }
        }
        // Insertions come last, because a new flow may use a tuple of one that has ended.
        let missing = missing.into_iter();
        failures.extend(missing.filter(|index| !self.insert_copy(*index, now)));
        failures
    }

    /// Brings the copy of a changed entry up to date, and returns whether that succeeded. Returns
    /// `None` if the entry no longer holds the flow that was copied, or the copy is gone.
    fn update_or_remove_copy(&mut self, index: u32, now: u32) -> Option<bool> {
        let [word0, word1, copy_index] = self.copied_words_and_target_indices[index as usize];
        let copied = Flow::from_entry(PackedTableEntry([word0, word1]));
        let copy = self.target.read_flow(copy_index as u32)?;
        if (copy.raw_entry.0[0] ^ word0) & PackedTableEntry::FINGERPRINT_MASK != 0 {
            return None;
        }
        let stored = self.source.read_flow(index);
        let Some(stored) = stored.filter(|stored| stored.has_same_forwarding_as(&copy)) else {
            if copy.flow == copied {
                self.target.remove(&copy);
            }
            return None;
        };
        // The request and the reply of a handshake may have passed programs with different tables.
        let state = FlowState(copy.flow.state.0 | stored.flow.state.0 & !copied.state.0);
        let is_tcp = stored.tuple.protocol == Protocol::Tcp as u8;
        let merged = if copy.flow == copied {
            stored.flow
        } else if state == copy.flow.state {
            copy.flow
        } else {
            copy.flow.with_timeout_restarted(now, state, is_tcp)
        };
        let is_updated = self.target.replace_flow(&copy, merged);
        if is_updated {
            self.record_copy(&stored, copy.flow_table_index);
        }
        Some(is_updated)
    }

    /// Copies the flow at `index`, if it is still there. Returns false if the target refuses it.
    fn insert_copy(&mut self, index: u32, now: u32) -> bool {
        let Some(stored) = self.source.read_flow(index) else {
            return true;
        };
        let new = stored.to_new_flow();
        let inserted = self.target.insert(&new, now).or_else(|| {
            self.remove_stale_reply_entry(&stored)?;
            self.target.insert(&new, now)
        });
        if let Some(copy_index) = inserted {
            self.record_copy(&stored, copy_index);
        }
        inserted.is_some()
    }

    /// Removes a stale reverse NAT entry from the new tables, if one has the reply tuple of `stored`
    /// and so blocks its insertion. Returns `None` if nothing was removed.
    ///
    /// A reverse NAT entry is stale if the original in the old tables has been removed. A copy pass
    /// misses such a removal, because it compares only the flow entries, which stay unchanged.
    fn remove_stale_reply_entry(&self, stored: &StoredFlow) -> Option<()> {
        let holder = self.target.get_by_reply_tuple(&stored.reply_tuple?)?;
        let original = self.source.get(&holder.tuple)?;
        let index = holder.flow_table_index;
        let [_, reply_index] = self.target.read_service_and_reply_index(index);
        (original.reply_tuple.is_none() && self.target.remove_reply_entry(reply_index, index))
            .then_some(())
    }

    fn record_copy(&mut self, stored: &StoredFlow, copy_index: u32) {
        let (index, PackedTableEntry([word0, word1])) = (stored.flow_table_index, stored.raw_entry);
        self.copied_words_and_target_indices[index as usize] = [word0, word1, copy_index.into()];
        self.copied_entry_bitmap[(index / u64::BITS) as usize] |= 1 << (index % u64::BITS);
    }
}

impl StoredFlow {
    fn to_new_flow(self) -> NewFlow {
        let mut translated = self.tuple_after_nat;
        if self.reply_tuple.is_none() {
            translated.protocol = 0;
        }
        NewFlow {
            tuple: self.tuple,
            tuple_after_nat: translated,
            flow: self.flow,
            service_index: self.origin.pack_with_service_index(self.service_index),
        }
    }

    /// Returns whether both entries differ at most in their state and expiry.
    fn has_same_forwarding_as(&self, other: &Self) -> bool {
        let without_state = |stored: &Self| NewFlow {
            flow: Flow {
                expires_at_tick: 0,
                state: FlowState(stored.flow.state.0 & FlowState::NAT.0),
                ..stored.flow
            },
            ..stored.to_new_flow()
        };
        without_state(self) == without_state(other)
    }
}

impl FlowTables {
    /// Replaces the contents of a flow's entry, unless it has changed since it was read. Returns
    /// whether it was replaced.
    fn replace_flow(&self, stored: &StoredFlow, flow: Flow) -> bool {
        let (index, PackedTableEntry(old)) = (stored.flow_table_index, stored.raw_entry);
        let PackedTableEntry(new) = flow.to_entry(old[WORD0]);
        let swap = |word: usize| {
            self.flows
                .compare_and_swap(index, word, old[word], new[word])
        };
        swap(WORD1) && swap(WORD0)
    }
}
