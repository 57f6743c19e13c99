//! The SYN flood defence: while a service's half-open flows pile up, only a retransmitted SYN may
//! start a flow. [`lb_common::syn_flood`] describes the method.

use lb_common::{
    FlowState, Tuple,
    syn_flood::{DroppedSynKey, HALF_OPEN_COUNTERS, HalfOpenFlowGrowth, RefusedSourceKey},
};

use crate::{
    conntrack::table,
    maps::{DROPPED_SYNS, HALF_OPEN_LIMIT, SYN_BUCKETS, agent_block_field},
    packet::{frame::Context, protocol::TCP_SEQUENCE_NUMBER_OFFSET},
    permit::WritePermit,
    support::{atomic::fetch_add, block},
};

/// Returns whether a SYN for `service` must be dropped until its client retransmits it, and
/// remembers the SYN if so. Its TCP header is at `l4_offset`.
#[inline(always)]
pub fn must_drop_syn_until_retransmitted(
    permit: WritePermit,
    ctx: Context<'_>,
    l4_offset: usize,
    tuple: &Tuple,
    service: u32,
    now: u32,
) -> bool {
    half_open_counter(service).is_some_and(|counter| is_over_limit(counter, now))
        && remember_syn_unless_repeated(permit, ctx, l4_offset, tuple)
}

/// Returns whether a SYN must be dropped until its client retransmits it, because the host's firewall refuses a flood, and
/// has recently refused this source too.
#[inline(always)]
pub fn must_drop_syn_of_refused_source(
    permit: WritePermit,
    ctx: Context<'_>,
    l4_offset: usize,
    tuple: &Tuple,
    now: u32,
) -> bool {
    refused_syn_counter().is_some_and(|counter| is_over_limit(counter, now))
        // SAFETY: the pointer is to an aligned integer in a map value.
        && locate_refused_source(tuple, now).is_some_and(|(entry, fingerprint)| unsafe { entry.read_volatile() } == fingerprint)
        && remember_syn_unless_repeated(permit, ctx, l4_offset, tuple)
}

/// Records that the host's firewall has refused a SYN with `tuple`.
#[inline(always)]
pub fn count_refused_syn(permit: WritePermit, tuple: &Tuple, now: u32) {
    add_to_counter(permit, refused_syn_counter(), now, 1);
    if let Some((entry, fingerprint)) = locate_refused_source(tuple, now) {
        // SAFETY: the pointer is to an aligned integer in a map value.
        unsafe { permit.unlock(entry).write_volatile(fingerprint) };
    }
}

/// Returns the entry of a SYN's source among the refused ones, and the value that stands for that source.
#[inline(always)]
fn locate_refused_source(tuple: &Tuple, now: u32) -> Option<(*const u32, u32)> {
    let key = RefusedSourceKey::new(tuple, table::hash_secret(), now);
    let entry = block::element_ptr(agent_block_field!(refused_syns.sources), key.index)?;
    Some((entry, key.fingerprint))
}

#[inline(always)]
fn is_over_limit(counter: *const HalfOpenFlowGrowth, now: u32) -> bool {
    // SAFETY: the pointer is to one word of a map value.
    unsafe { counter.read_volatile() }.has_grown_by(HALF_OPEN_LIMIT.load(), now)
}

/// Remembers a SYN that is about to be dropped. Returns false if it is the retransmission of one.
#[inline(always)]
fn remember_syn_unless_repeated(
    permit: WritePermit,
    ctx: Context<'_>,
    l4_offset: usize,
    tuple: &Tuple,
) -> bool {
    let sequence_number = ctx.view.load(l4_offset + TCP_SEQUENCE_NUMBER_OFFSET);
    let key = DroppedSynKey::new(
        tuple,
        sequence_number.unwrap_or_default(),
        table::hash_secret(),
        SYN_BUCKETS.load(),
    );
    let Some(bucket) = DROPPED_SYNS.get_ptr_mut(permit, key.bucket) else {
        return false;
    };
    // SAFETY: the pointer is to one word of a map value.
    let dropped = unsafe { bucket.read_volatile() };
    if dropped.contains(key) {
        return false;
    }
    // SAFETY: the word is stored atomically. If two CPUs race, one SYN is forgotten, and its client
    // has to retransmit it twice.
    unsafe { bucket.write_volatile(dropped.with(key)) };
    true
}

/// Increments the service's count of half-open flows, for a flow that a SYN has just started.
#[inline(always)]
pub fn count_half_open_flow(permit: WritePermit, service: u32, now: u32) {
    add_to_counter(permit, half_open_counter(service), now, 1);
}

/// Counts a completed or rejected handshake if a client's TCP segment takes its flow from state `before` to
/// `after`.
#[inline(always)]
pub fn count_completed_handshake(
    permit: WritePermit,
    service: u32,
    before: FlowState,
    after: FlowState,
    now: u32,
) {
    if before.awaits_client() & !after.awaits_client() {
        add_to_counter(permit, half_open_counter(service), now, -1);
    }
}

#[inline(always)]
fn add_to_counter(
    permit: WritePermit,
    counter: Option<*const HalfOpenFlowGrowth>,
    now: u32,
    flows: i64,
) {
    let Some(counter) = counter else {
        return;
    };
    // SAFETY: the pointer is to one word of a map value. CPUs that race to restart the counter lose
    // a few counts.
    unsafe {
        if counter.read_volatile().is_outdated(now) {
            permit
                .unlock(counter)
                .write_volatile(HalfOpenFlowGrowth::zero_at_tick(now));
        }
    }
    fetch_add(permit, counter.cast(), flows.cast_unsigned());
}

/// Returns a pointer to a service's counter of half-open flows, or `None` if the SYN flood defence is
/// off.
#[inline(always)]
fn half_open_counter(service: u32) -> Option<*const HalfOpenFlowGrowth> {
    if HALF_OPEN_LIMIT.load() == 0 {
        return None;
    }
    block::element_ptr(
        agent_block_field!(half_open),
        service % HALF_OPEN_COUNTERS as u32,
    )
}

/// Returns a pointer to the counter of refused SYNs, or `None` if the SYN flood defence is off.
#[inline(always)]
fn refused_syn_counter() -> Option<*const HalfOpenFlowGrowth> {
    if HALF_OPEN_LIMIT.load() == 0 {
        return None;
    }
    Some(agent_block_field!(refused_syns.count))
}
