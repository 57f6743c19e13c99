//! Flow entries. A tracked flow has an entry in `FLOWS`, its tuples in `FLOW_TUPLES`, and an entry
//! in `REPLIES` if its replies are tracked.

use lb_common::{
    BackendId, Flow, FlowOrigin, FlowState, FlowTuples, PackedTableEntry, Protocol, ReverseNatData,
    Setting, Tuple, Verdict,
    eviction::{SILENT_TICKS, rank_port_for_reuse},
    flow::{
        MAX_TIMEOUT_TICKS, can_skip_timeout_refresh, next_timeout_refresh_tick,
        overdue_timeout_refresh_tick, ticks_left,
    },
    flow_table::{HashedTuple, WAYS},
    time_wait::REJECTED_HANDSHAKE,
};

use crate::{
    conntrack::{
        eviction, open_flows,
        table::{self, Prefetch, TableEntrySnapshot},
    },
    maps::{FLOW_TUPLES, FLOWS, REPLIES, read_setting},
    packet::{headers::Headers, view::hide_from_optimiser},
    permit::WritePermit,
    support::{
        counters,
        scratch::{Scratch, TrackedDirections},
    },
};

/// Looks up the flow entry and tuples for a client's packet. The flow may be expired or closed.
#[inline(always)]
pub fn find_flow_entry(client: &Tuple) -> Option<(TableEntrySnapshot, &'static FlowTuples)> {
    find_flow_entry_with_prefetch(client, Prefetch::BothBuckets)
}

/// Looks up the flow entry and tuples for a client's packet. `prefetch` selects whether both candidate
/// buckets are loaded into the CPU cache at once. The flow may be expired or closed.
#[inline(always)]
pub fn find_flow_entry_with_prefetch(
    client: &Tuple,
    prefetch: Prefetch,
) -> Option<(TableEntrySnapshot, &'static FlowTuples)> {
    let found = table::find_entry_with_prefetch(&FLOWS, &table::flow_key(client), prefetch)?;
    let tuples = flow_tuples_at(found.index)?;
    tuples
        .original
        .eq_branchless(client)
        .then_some((found, tuples))
}

/// A matching entry in `REPLIES`, which holds the data for the reverse NAT of a backend's reply.
pub struct ReverseNatMatch {
    /// The index of the matching entry in the `REPLIES` table, and a copy of its contents at the
    /// time of the lookup.
    entry_snapshot: TableEntrySnapshot,
    /// The data for rewriting the reply. Another CPU may overwrite it, so values read from it count
    /// only if [`Self::is_unchanged_since_lookup`] returns true afterwards.
    pub rev_nat_data: &'static ReverseNatData,
}

/// Looks up the tuple of a backend's reply in `REPLIES`.
#[inline(always)]
pub fn find_reply_entry(tuple: &Tuple) -> Option<ReverseNatMatch> {
    find_reply_entry_with_prefetch(tuple, Prefetch::BothBuckets)
}

/// Looks up the tuple of a backend's reply in `REPLIES`. `prefetch` selects whether both candidate
/// buckets are loaded into the CPU cache at once.
#[inline(always)]
pub fn find_reply_entry_with_prefetch(
    tuple: &Tuple,
    prefetch: Prefetch,
) -> Option<ReverseNatMatch> {
    let key = table::reply_key(tuple);
    prefetch_likely_reverse_nat_data(&key, key.first_bucket);
    if prefetch == Prefetch::BothBuckets {
        prefetch_likely_reverse_nat_data(&key, key.second_bucket);
    }
    let found = table::find_entry_with_prefetch(&REPLIES, &key, prefetch)?;
    // SAFETY: a map value outlives the program run. Another CPU may overwrite it when the entry is
    // reused, so readers check the entry again afterwards.
    let reply = unsafe { &*reverse_nat_data_ptr(found.index)? };
    let is_match = (reply.hash == key.hash) & (found.entry.0[1] != ReverseNatData::RELEASED);
    is_match.then_some(ReverseNatMatch {
        entry_snapshot: found,
        rev_nat_data: reply,
    })
}

/// Prefetches into the CPU cache the reverse NAT data of the entry that `key` most likely occupies in
/// `bucket` of `REPLIES`. That cache miss then overlaps with the one for the bucket's fingerprints.
#[inline(always)]
fn prefetch_likely_reverse_nat_data(key: &HashedTuple, bucket: u32) {
    if let Some(reply) = reverse_nat_data_ptr(table::preferred_entry_index(key, bucket)) {
        // SAFETY: the pointer is to a map value.
        let _ = unsafe { (&raw const (*reply).hash).read_volatile() };
    }
}

/// Prefetches into the CPU cache the buckets of both tables in which a tuple will probably not be found, so that the
/// four cache misses overlap.
#[inline(always)]
pub fn prefetch_for_unknown_tuple(tuple: &Tuple) {
    let (flow, reply) = (table::flow_key(tuple), table::reply_key(tuple));
    table::prefetch_bucket(&FLOWS, flow.first_bucket);
    table::prefetch_bucket(&FLOWS, flow.second_bucket);
    table::prefetch_bucket(&REPLIES, reply.first_bucket);
    table::prefetch_bucket(&REPLIES, reply.second_bucket);
}

/// Prefetches into the CPU cache the table memory needed to insert a flow with the tuple `client`
/// before NAT and [`Scratch::translated`] after NAT. The insertion would otherwise wait for three cache
/// misses, one after the other. The buckets in `FLOWS` are already cached from the preceding lookup.
#[inline(always)]
pub fn prefetch_for_flow_insertion(client: &Tuple, scratch: &Scratch) {
    let free_index = table::find_free_entry(&FLOWS, &table::flow_key(client));
    let tuples = FLOW_TUPLES.get_ptr(free_index.unwrap_or_default());
    let key = table::reply_key(&scratch.translated.reversed());
    if let Some(tuples) = tuples {
        // SAFETY: the pointer is to a map value. Its first and last field are read, because it spans
        // at least two cache lines.
        unsafe {
            let _ = tuples.cast::<u64>().read_volatile();
            let _ = (&raw const (*tuples).reply_entry_index).read_volatile();
        }
    }
    prefetch_likely_reverse_nat_data(&key, key.first_bucket);
    prefetch_likely_reverse_nat_data(&key, key.second_bucket);
    table::prefetch_bucket(&REPLIES, key.first_bucket);
    table::prefetch_bucket(&REPLIES, key.second_bucket);
}

impl ReverseNatMatch {
    /// Returns whether an earlier reply restarted the flow's idle timeout so recently that this
    /// reply need not do it again.
    #[inline(always)]
    pub fn was_timeout_recently_refreshed(&self, now: u32) -> bool {
        can_skip_timeout_refresh(self.entry_snapshot.entry.0[0] as u32, now)
    }

    /// Records that a reply restarted the flow's idle timeout at time `now`, so that the next
    /// replies can skip that write.
    #[inline(always)]
    pub fn record_timeout_refresh(
        &self,
        permit: WritePermit,
        now: u32,
        state: FlowState,
        is_tcp: bool,
    ) {
        let PackedTableEntry([first_word, owner]) = self.entry_snapshot.entry;
        let new_first_word = first_word & PackedTableEntry::FINGERPRINT_MASK
            | u64::from(next_timeout_refresh_tick(now, state, is_tcp));
        table::try_update_entry(
            permit,
            &REPLIES,
            self.entry_snapshot,
            PackedTableEntry([new_first_word, owner]),
        );
    }

    /// Returns whether the entry still belongs to the same tuple and flow as at the lookup. If so,
    /// the data read since then is consistent.
    #[inline(always)]
    pub fn is_unchanged_since_lookup(&self) -> bool {
        let PackedTableEntry([first_word, owner]) = self.entry_snapshot.entry;
        let PackedTableEntry(current) =
            table::read_entry(&REPLIES, self.entry_snapshot.index).unwrap_or_default();
        ((current[0] ^ first_word) & PackedTableEntry::FINGERPRINT_MASK) | (current[1] ^ owner) == 0
    }
}

#[inline(always)]
fn reverse_nat_data_ptr(reply_index: u32) -> Option<*const ReverseNatData> {
    let bucket: *const ReverseNatData = REPLIES.get_ptr(reply_index / WAYS)?.cast();
    // SAFETY: the offset is within the bucket, whose leading fingerprints are exactly as large as
    // one reply entry.
    Some(unsafe { bucket.add(1 + (reply_index % WAYS) as usize) })
}

/// Looks up the flow that a backend's reply belongs to. Returns the flow's entry in `FLOWS` and its
/// tuples.
#[inline(always)]
pub fn find_flow_by_reply(tuple: &Tuple) -> Option<(TableEntrySnapshot, &'static FlowTuples)> {
    let (found, tuples, _) = follow_reply_entry_to_flow(tuple)?;
    found.entry.is_occupied().then_some((found, tuples))
}

/// Looks up a backend's reply in the `REPLIES` table and follows that entry to its flow. Returns
/// the flow's entry (which may be locked or free by now), the flow's tuples, and the index of the
/// reply entry.
#[inline(always)]
fn follow_reply_entry_to_flow(
    reply: &Tuple,
) -> Option<(TableEntrySnapshot, &'static FlowTuples, u32)> {
    let reply_entry = table::find_entry(&REPLIES, &table::reply_key(reply))?;
    let flow_index = reply_entry.entry.0[1] as u32;
    let tuples = flow_tuples_at(flow_index)?;
    let entry = table::read_entry(&FLOWS, flow_index)?;
    let found = TableEntrySnapshot {
        index: flow_index,
        entry,
    };
    tuples
        .translated
        .is_reverse_of(reply)
        .then_some((found, tuples, reply_entry.index))
}

#[inline(always)]
fn flow_tuples_at(flow_index: u32) -> Option<&'static FlowTuples> {
    // SAFETY: a map value outlives the program run. Another CPU may overwrite it when the flow's
    // entry is reused, but a torn read then fails the caller's tuple comparison.
    FLOW_TUPLES
        .get_ptr(flow_index)
        .map(|tuples| unsafe { &*tuples })
}

/// The flows that may be evicted so that a new flow can use their reply tuple. Expired and reset
/// flows can always be evicted, except that a [`REJECTED_HANDSHAKE`] counts as idle. Each level includes the levels before it.
/// Only TCP uses the higher levels, and the SNAT ports of UDP have [`is_udp_port_available`].
#[derive(Clone, Copy)]
pub enum EvictPolicy {
    /// Evict only expired and reset flows.
    ExpiredOrReset = 0,
    /// Evict TCP connections that both sides have closed with FIN, in addition to expired and reset
    /// flows.
    Closed = 1,
    /// Evict idle flows that are not assured (confirmed in both directions, as in conntrack), in
    /// addition to expired, reset and closed flows.
    IdleUnassured = 2,
    /// Evict any flow that is not assured (confirmed in both directions), even an active one, in
    /// addition to expired, reset and closed flows.
    Unassured = 3,
}

/// Returns whether a new flow can use its translated tuple without its replies being confused with
/// those of another flow.
///
/// The reply tuple (the reverse of [`Scratch::translated`]) is available if it is unused, if it
/// belongs to an earlier flow with the same client tuple, or if `evict_policy` (an [`EvictPolicy`]
/// as a number) allows its flow to be evicted.
///
/// Stores the reply tuple in [`Scratch::reply_tuple`], and the flow to evict in
/// [`Scratch::new_flow`].
#[inline(always)]
pub fn is_reply_tuple_available(
    headers: &Headers,
    now: u32,
    evict_policy: u32,
    scratch: &mut Scratch,
) -> bool {
    let Some(holder) = find_holder_of_reply_tuple(headers, scratch) else {
        return true;
    };
    let evictable =
        is_evictable_branchless(holder.entry, now, headers.tuple.protocol, evict_policy);
    let is_available = holder.try_choose_for_eviction(evictable, scratch);
    if !is_available {
        let both_fins = FlowState(FlowState::CLIENT_FIN.0 | FlowState::BACKEND_FIN.0);
        scratch.port_search.closed_flow_collision_count +=
            u32::from(Flow::from_entry(holder.entry).state.contains(both_fins));
    }
    is_available
}

/// Returns whether a new UDP flow can have the SNAT port in [`Scratch::translated`], and stores what
/// [`is_reply_tuple_available`] does. Unless it `may_evict`, the search only remembers the best port to take later.
#[inline(always)]
pub fn is_udp_port_available(
    headers: &Headers,
    now: u32,
    may_evict: bool,
    scratch: &mut Scratch,
) -> bool {
    let Some(holder) = find_holder_of_reply_tuple(headers, scratch) else {
        return true;
    };
    let (flow, search) = (Flow::from_entry(holder.entry), &mut scratch.port_search);
    let rank = rank_port_for_reuse(
        flow.state,
        flow.idle_ticks(now, false),
        search.backend_answers != 0,
    );
    if rank > search.best_rank {
        search.best_rank = rank;
        search.port_to_try_first = scratch.translated.src_port.get().into();
    }
    let has_ended = !holder.entry.is_occupied() | flow.is_expired(now);
    holder.try_choose_for_eviction((has_ended | may_evict & (rank != 0)).into(), scratch)
}

/// The flow that has the reply tuple which a new flow wants.
struct ReplyTupleHolder {
    /// The flow's entry, which may be locked or free by now.
    entry: PackedTableEntry,
    flow_index: u32,
    reply_index: u32,
    is_same_client: bool,
}

/// Stores the reverse of [`Scratch::translated`] in [`Scratch::reply_tuple`], and looks up the flow that has it.
#[inline(always)]
fn find_holder_of_reply_tuple(
    headers: &Headers,
    scratch: &mut Scratch,
) -> Option<ReplyTupleHolder> {
    scratch.reply_tuple = scratch.translated.reversed();
    scratch.new_flow.flow_index_to_evict = FlowTuples::NO_INDEX;
    let (found, tuples, reply_index) = follow_reply_entry_to_flow(&scratch.reply_tuple)?;
    Some(ReplyTupleHolder {
        entry: found.entry,
        flow_index: found.index,
        reply_index,
        is_same_client: tuples.original.eq_branchless(&headers.tuple),
    })
}

impl ReplyTupleHolder {
    /// Makes the insertion of the new flow evict this one, if it has the same client or `evictable` is 1. Returns whether
    /// that is so.
    #[inline(always)]
    fn try_choose_for_eviction(&self, evictable: u64, scratch: &mut Scratch) -> bool {
        let PackedTableEntry([word, _]) = self.entry;
        // An entry that another CPU has locked also counts as in use.
        let in_use =
            (1 - evictable) | (1 - (word >> 63)) & (word >> PackedTableEntry::FINGERPRINT_SHIFT);
        if !self.is_same_client & (in_use & 1 != 0) {
            return false;
        }
        scratch.new_flow.flow_index_to_evict = self.flow_index;
        scratch.new_flow.reply_index_to_evict = self.reply_index;
        true
    }
}

/// Returns 1 if the flow in `entry` may be evicted under `evict_policy`, and 0 otherwise. The code
/// is branch-free because each branch would double the verifier's work.
#[inline(always)]
fn is_evictable_branchless(
    entry: PackedTableEntry,
    now: u32,
    protocol: u8,
    evict_policy: u32,
) -> u64 {
    let PackedTableEntry([word, second]) = entry;
    let word = hide_from_optimiser(word);
    let state_bit = |state: FlowState| hide_from_optimiser(word >> state.0.trailing_zeros()) & 1;
    // Branch-free test for zero: subtracting 1 sets the top bit only if the value was 0.
    let tcp = hide_from_optimiser(u64::from(protocol ^ Protocol::Tcp as u8)).wrapping_sub(1) >> 63;
    let remaining_ticks = hide_from_optimiser(ticks_left((second >> 40) as u32, now).into());
    let expired = u64::from(MAX_TIMEOUT_TICKS).wrapping_sub(remaining_ticks) >> 63;
    // The client of such a flow is about to repeat its SYN, and needs the port that its reset has just cleared.
    let rejected = u64::from(word as u8 ^ REJECTED_HANDSHAKE.0);
    let awaits_repeat = hide_from_optimiser(rejected).wrapping_sub(1) >> 63;
    let reset =
        (state_bit(FlowState::CLIENT_RST) ^ awaits_repeat) | state_bit(FlowState::BACKEND_RST);
    let closed = state_bit(FlowState::CLIENT_FIN) & state_bit(FlowState::BACKEND_FIN);
    let assured = state_bit(FlowState::REPLIED) & state_bit(FlowState::CONFIRMED);
    let left_when_idle = FlowState::NEW.idle_timeout_ticks(true) - SILENT_TICKS;
    let active = u64::from(left_when_idle).wrapping_sub(remaining_ticks) >> 63;
    // Only bit 0 of each of the following values matters.
    let evict_policy = u64::from(evict_policy);
    let (evict_closed, evict_idle) = (evict_policy | evict_policy >> 1, evict_policy >> 1);
    let evict_unassured = evict_policy & evict_policy >> 1 | evict_idle & (1 - active);
    let evictable = (1 - (word >> 63)) | expired | tcp & (reset | evict_closed & closed);
    (evictable | evict_unassured & (1 - assured)) & 1
}

/// Evicts the older flow, if any, whose reply tuple the new flow in [`Scratch::new_flow`] needs.
/// Both its flow entry and its reply entry are removed, because its client's packets would
/// otherwise reach the new flow's connection.
#[inline(always)]
pub fn evict_conflicting_flow(permit: WritePermit, scratch: &Scratch) {
    if scratch.new_flow.flow_index_to_evict == FlowTuples::NO_INDEX {
        return;
    }
    remove_reply_entry(
        permit,
        scratch.new_flow.reply_index_to_evict,
        scratch.new_flow.flow_index_to_evict,
    );
    let Some(entry) = table::read_entry(&FLOWS, scratch.new_flow.flow_index_to_evict) else {
        return;
    };
    let flow_index = scratch.new_flow.flow_index_to_evict;
    // Free the entry only if it has not been reused for another flow in the meantime.
    let is_same_flow = flow_tuples_at(flow_index)
        .is_some_and(|tuples| tuples.reply_entry_index == scratch.new_flow.reply_index_to_evict);
    if is_same_flow
        && entry.is_occupied()
        && table::try_lock_entry(
            permit,
            &FLOWS,
            TableEntrySnapshot {
                index: flow_index,
                entry,
            },
        )
    {
        table::free_locked_entry(permit, &FLOWS, flow_index);
    }
}

/// Returns whether a connection that is not for a service can keep its tuple, because no flow has the same one after
/// NAT. If so, removes the ended flows that would translate its packets.
#[inline(always)]
pub fn try_leave_tuple_untranslated(
    permit: WritePermit,
    headers: &Headers,
    now: u32,
    scratch: &mut Scratch,
) -> bool {
    scratch.translated = headers.tuple.copy_by_words();
    let is_available =
        is_reply_tuple_available(headers, now, EvictPolicy::ExpiredOrReset as u32, scratch);
    if is_available {
        evict_conflicting_flow(permit, scratch);
        remove_flow(permit, &headers.tuple, scratch);
    }
    is_available
}

/// Removes the flow of a client's tuple, together with its reply entry.
#[inline(always)]
pub fn remove_flow(permit: WritePermit, client: &Tuple, scratch: &mut Scratch) {
    if let Some((found, tuples)) = find_flow_entry(client) {
        scratch.new_flow.flow_index_to_evict = found.index;
        scratch.new_flow.reply_index_to_evict = tuples.reply_entry_index;
        evict_conflicting_flow(permit, scratch);
    }
}

/// Removes a flow and its reply entry, unless a packet has changed its state since it was `found`.
#[inline(always)]
pub fn try_remove_unchanged_flow(
    permit: WritePermit,
    found: TableEntrySnapshot,
    tuples: &FlowTuples,
) -> bool {
    if !table::try_lock_entry(permit, &FLOWS, found) {
        return false;
    }
    remove_reply_entry(permit, tuples.reply_entry_index, found.index);
    table::free_locked_entry(permit, &FLOWS, found.index);
    let flow = Flow::from_entry(found.entry);
    open_flows::update_open_flow_count_on_state_change(
        permit,
        flow.backend,
        flow.state,
        FlowState::BACKEND_RST,
    );
    true
}

/// Removes the entry at `reply_index` from `REPLIES` if it still belongs to the flow at
/// `flow_index`.
#[inline(always)]
pub fn remove_reply_entry(permit: WritePermit, reply_index: u32, flow_index: u32) {
    table::free_entry_if_owned_by_flow(permit, &REPLIES, reply_index, flow_index);
}

/// Returns whether a new flow must wait at tick `now`, because the agent is switching to flow tables of
/// another size. A connection that only one table has could be reset, and its client repeats a dropped
/// handshake. UDP never waits, because its sender may repeat nothing.
#[inline(always)]
pub fn is_insert_paused(headers: &Headers, now: u32) -> bool {
    are_tables_being_switched(now) && headers.tuple.protocol != Protocol::Udp as u8
}

#[inline(always)]
fn are_tables_being_switched(now: u32) -> bool {
    u64::from(now) < read_setting(Setting::InsertsPausedUntil)
}

/// Inserts [`Scratch::new_flow`] into the flow table, and into `REPLIES` if its replies are
/// tracked. [`is_reply_tuple_available`] must have checked the reply tuple first.
#[inline(always)]
pub fn insert_flow_entry(
    permit: WritePermit,
    headers: &Headers,
    scratch: &Scratch,
) -> Result<(), Verdict> {
    if is_insert_paused(headers, scratch.classification.arrival_time_ticks) {
        return Err(Verdict::TupleClash);
    }
    evict_conflicting_flow(permit, scratch);
    let key = table::flow_key(&headers.tuple);
    let now = scratch.classification.arrival_time_ticks;
    let locked_index = match table::find_entry(&FLOWS, &key) {
        Some(found) => {
            // If a different tuple has the same fingerprint, the new flow cannot be inserted.
            let is_same_tuple = flow_tuples_at(found.index)
                .is_some_and(|tuples| tuples.original.eq_branchless(&headers.tuple));
            if !is_same_tuple {
                return Err(Verdict::TupleClash);
            }
            let is_locked = table::try_lock_entry(permit, &FLOWS, found);
            if is_locked {
                eviction::hold_port_if_awaited(permit, found, now);
            }
            is_locked.then_some(found.index)
        }
        None => allocate_flow_entry(permit, &key, headers.tuple.protocol, now),
    };
    let flow_index = locked_index.ok_or(Verdict::TableFull)?;
    let tuples = FLOW_TUPLES
        .get_ptr_mut(permit, flow_index)
        .ok_or(Verdict::TableFull)?;
    // SAFETY: a map value outlives the program run, and this CPU has locked the entry.
    let tuples = unsafe { &mut *tuples };
    // Remove the reply entry of the flow that previously used this index.
    remove_reply_entry(permit, tuples.reply_entry_index, flow_index);
    tuples.original = headers.tuple.copy_by_words();
    tuples.translated = scratch.translated.copy_by_words();
    tuples.service_index = scratch.new_flow.service_index;
    tuples.reply_entry_index = FlowTuples::NO_INDEX;
    if scratch.new_flow.tracked_directions == TrackedDirections::RequestsAndReplies as u32 {
        let reply_index = insert_reply_entry(permit, flow_index, &key, &headers.tuple, scratch);
        if reply_index.is_none() {
            table::free_locked_entry(permit, &FLOWS, flow_index);
        }
        tuples.reply_entry_index = reply_index.ok_or(Verdict::TupleClash)?;
    } else {
        tuples.translated.protocol = 0;
    }
    let entry = scratch.new_flow.flow.to_entry(key.fingerprint);
    table::write_and_unlock_entry(permit, &FLOWS, flow_index, entry);
    // If two CPUs insert the same flow at once, at least one of them sees the other's entry here.
    if table::has_duplicate_entry(&FLOWS, &key, flow_index) {
        if table::try_lock_entry(
            permit,
            &FLOWS,
            TableEntrySnapshot {
                index: flow_index,
                entry,
            },
        ) {
            remove_reply_entry(permit, tuples.reply_entry_index, flow_index);
            table::free_locked_entry(permit, &FLOWS, flow_index);
        }
        return Err(Verdict::TupleClash);
    }
    // The programs with the next table do not see this flow at once, but they share the holds.
    if are_tables_being_switched(now) {
        let index = flow_index;
        eviction::hold_port_if_awaited(permit, TableEntrySnapshot { index, entry }, now);
    }
    if scratch.new_flow.flow.backend != BackendId::PREVIOUS_OWNER {
        let (_, service) =
            FlowOrigin::unpack_origin_and_service_index(scratch.new_flow.service_index);
        counters::count_new_flow(permit, service, scratch.new_flow.flow.backend);
        open_flows::count_inserted_flow(
            permit,
            scratch.new_flow.flow.backend,
            scratch.new_flow.flow.state,
        );
    }
    Ok(())
}

/// Locks an entry of `FLOWS` for a new key and returns its index. If no entry is free, evicts a flow.
#[inline(always)]
fn allocate_flow_entry(
    permit: WritePermit,
    key: &HashedTuple,
    protocol: u8,
    now: u32,
) -> Option<u32> {
    if let Some(index) = table::find_free_entry(&FLOWS, key) {
        return table::try_lock_entry_if_free(permit, &FLOWS, index).then_some(index);
    }
    let previous = eviction::lock_flow_to_evict(permit, key, protocol, now)?;
    eviction::count_eviction_if_live(permit, previous, now);
    eviction::hold_port_if_awaited(permit, previous, now);
    Some(previous.index)
}

/// Inserts [`Scratch::reply_tuple`] into `REPLIES` for the flow at `flow_index`. Returns the new
/// entry's index, or `None` if the table is full or another CPU won the race.
#[inline(always)]
fn insert_reply_entry(
    permit: WritePermit,
    flow_index: u32,
    client_key: &HashedTuple,
    client_tuple: &Tuple,
    scratch: &Scratch,
) -> Option<u32> {
    let key = table::reply_key(&scratch.reply_tuple);
    let reply_index = table::find_free_entry(&REPLIES, &key)?;
    if !table::try_lock_entry_if_free(permit, &REPLIES, reply_index) {
        return None;
    }
    // SAFETY: a map value outlives the program run, and this CPU has locked the entry.
    let reply = unsafe { &mut *permit.unlock(reverse_nat_data_ptr(reply_index)?) };
    reply.hash = key.hash;
    reply.client_tuple = client_tuple.copy_by_words();
    reply.backend = scratch.new_flow.flow.backend;
    reply.service_index = scratch.new_flow.service_index;
    let first_word = key.fingerprint
        | u64::from(overdue_timeout_refresh_tick(
            scratch.classification.arrival_time_ticks,
        ));
    let owner = ReverseNatData::pack_flow_index_and_fingerprint(flow_index, client_key);
    table::write_and_unlock_entry(
        permit,
        &REPLIES,
        reply_index,
        PackedTableEntry([first_word, owner]),
    );
    // If two CPUs insert the same tuple at once, at least one of them sees the other's entry here.
    if table::has_duplicate_entry(&REPLIES, &key, reply_index) {
        remove_reply_entry(permit, reply_index, flow_index);
        return None;
    }
    Some(reply_index)
}
