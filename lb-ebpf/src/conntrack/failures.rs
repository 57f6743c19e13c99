//! Reads and writes the recent failures of backends and connections, for [`lb_common::avoidance`],
//! [`lb_common::retry`] and [`lb_common::time_wait`]. Each record is one word. If two CPUs race for it, one event is
//! forgotten.

use lb_common::{
    Backend, BackendId, Flow, FlowState,
    agent_block::REFUSING_SERVICES_LEN,
    avoidance::{Arrival, Evidence, MAX_AVOIDANCE_TICKS, Refusals, TABLE_STATES, TableState},
    eviction::BACKEND_ANSWERS_TICKS,
    flow::{has_expired, tcp_flag},
    retry::{BackendFailures, RecentFailures, Retry, RetryKey, RetryRecord, RetryStage},
    time_wait::PortTrials,
};

use crate::{
    maps::{AGENT_BLOCK, agent_block_field},
    permit::{WritePermit, global_function_with_permit},
    support::block,
};

#[inline(always)]
fn access_failures(permit: WritePermit) -> Option<&'static mut RecentFailures> {
    let failures = permit.unlock(agent_block_field!(recent_failures));
    // SAFETY: the pointer is to a map value, and any bit pattern is valid.
    Some(unsafe { &mut *failures })
}

#[inline(always)]
fn read_failures() -> Option<&'static RecentFailures> {
    Some(&AGENT_BLOCK.get(0)?.recent_failures)
}

/// Returns whether a refusal may affect a new flow at tick `now`.
#[inline(always)]
pub fn is_any_refusal_recent(now: u32) -> bool {
    read_failures().is_some_and(|failures| u64::from(now) <= failures.last_affected_tick)
}

/// Makes new flows consult the records that are written at tick `now`.
#[inline(always)]
pub fn announce_refusal(permit: WritePermit, now: u32) {
    let last_tick = u64::from(now) + u64::from(MAX_AVOIDANCE_TICKS);
    if let Some(failures) = access_failures(permit)
        && failures.last_affected_tick < last_tick
    {
        failures.last_affected_tick = last_tick;
    }
}

#[inline(always)]
fn access_backend(permit: WritePermit, backend: BackendId) -> Option<&'static mut BackendFailures> {
    access_failures(permit)?
        .backends
        .get_mut(backend.record_index())
}

#[inline(always)]
fn locate_refusals(backend: BackendId, arrival: Arrival) -> Option<*const Refusals> {
    let backends = agent_block_field!(recent_failures.backends);
    // SAFETY: the pointer is to a map value.
    let refusals = unsafe { &raw const (*backends)[backend.record_index()].refusals };
    block::element_ptr(refusals, arrival.select_record() as u32)
}

/// Returns the refusals of `backend` that concern flows like `arrival`.
#[inline(always)]
pub fn read_refusals(backend: BackendId, arrival: Arrival) -> Refusals {
    locate_refusals(backend, arrival).map_or(Refusals::default(), |record| {
        // SAFETY: the pointer is to one word of a map value.
        unsafe { *record }.filter_by_backend(backend)
    })
}

/// Records that `backend` of the slot table at `table_index` has refused `arrival`, unless it serves a port range: one
/// closed port says nothing about the others. The caller must [announce](announce_refusal) the refusal.
#[inline(always)]
pub fn record_refusal(
    permit: WritePermit,
    table_index: u32,
    backend: &Backend,
    arrival: Arrival,
    evidence: Evidence,
) {
    if !backend.keeps_requested_port() {
        naru_record_refusal(
            permit,
            table_index,
            backend.id.0,
            arrival.0,
            evidence as u32,
        );
    }
}

global_function_with_permit!(
    /// This is a global function, so that its branches do not multiply with those of its callers.
    fn naru_record_refusal(
        permit: WritePermit,
        table_index: u32,
        backend: u32,
        arrival: u64,
        evidence: u32,
    ) -> u32 {
        let (backend, arrival) = (BackendId(backend), Arrival(arrival));
        let evidence = match evidence == Evidence::Backend as u32 {
            true => Evidence::Backend,
            false => Evidence::Client,
        };
        let Some(record) = locate_refusals(backend, arrival) else {
            return 0;
        };
        // SAFETY: the pointer is to one word of a map value.
        let record = unsafe { &mut *permit.unlock(record) };
        let before = record.filter_by_backend(backend).forget_if_old(arrival);
        let after = before.after_refusal(backend, arrival, evidence);
        *record = after;
        if after.keeps_refusing() && !before.keeps_refusing() {
            update_table_state(Some(permit), table_index, arrival, |state| {
                state.after_new_failure(arrival)
            });
        }
        1
    }
);

#[inline(always)]
fn locate_table_state(table_index: u32) -> Option<*const TableState> {
    let tables = agent_block_field!(recent_failures.tables);
    block::element_ptr(tables, table_index % TABLE_STATES as u32)
}

/// Returns the state of the slot table at `table_index` after `update`, and stores it if there is a `permit`.
#[inline(always)]
pub fn update_table_state(
    permit: Option<WritePermit>,
    table_index: u32,
    arrival: Arrival,
    update: impl FnOnce(TableState) -> TableState,
) -> TableState {
    let Some(record) = locate_table_state(table_index) else {
        return TableState::default();
    };
    // SAFETY: the pointer is to one word of a map value.
    let before = unsafe { *record }.filter_by_table(table_index, arrival);
    let after = update(before);
    // A table without failures must not take the record from another.
    if let Some(permit) = permit
        && after != before
    {
        // SAFETY: the pointer is to one word of a map value.
        unsafe { *permit.unlock(record) = after };
    }
    after
}

/// Records that a flow's backend works, if a reply with `tcp_flags` at tick `now` is its first and no refusal.
#[inline(always)]
pub fn record_first_reply(permit: WritePermit, flow: &Flow, tcp_flags: u8, now: u32) {
    if flow.state.contains(FlowState::REPLIED) || tcp_flags & tcp_flag::RST != 0 {
        return;
    }
    // The fast path inlines this, and must not spill registers for it.
    core::hint::cold_path();
    record_acceptance(permit, flow.backend);
    if let Some(record) = access_backend(permit, flow.backend) {
        let trials = record.port_trials.filter_by_backend(flow.backend);
        if trials.awaits_answer_at(flow.snat_port) && tcp_flags & tcp_flag::SYN != 0 {
            record.port_trials = trials.after_answer(now);
        }
        // All CPUs read this cache line, so it is written once in a tick.
        let last_tick = now.wrapping_add(BACKEND_ANSWERS_TICKS);
        if tcp_flags == 0 && record.answers_until_tick != last_tick {
            record.answers_until_tick = last_tick;
        }
    }
}

/// Returns whether `backend` has answered a datagram shortly before tick `now`.
#[inline(always)]
pub fn is_answering(backend: BackendId, now: u32) -> bool {
    let record = read_failures().and_then(|failures| failures.backends.get(backend.record_index()));
    record.is_some_and(|record| !has_expired(record.answers_until_tick, now))
}

/// Ends the avoidance of `backend`, which has accepted a flow.
#[inline(always)]
pub fn record_acceptance(permit: WritePermit, backend: BackendId) {
    let Some(failures) = access_backend(permit, backend) else {
        return;
    };
    for record in &mut failures.refusals {
        let refusals = *record;
        if refusals.awaits_acceptance() && refusals.filter_by_backend(backend) == refusals {
            *record = refusals.after_acceptance();
        }
    }
}

/// Returns the trials of `backend` with flows that have met a socket in TIME_WAIT.
#[inline(always)]
pub fn read_port_trials(backend: BackendId) -> PortTrials {
    let record = read_failures().and_then(|failures| failures.backends.get(backend.record_index()));
    record.map_or(PortTrials::default(), |record| {
        record.port_trials.filter_by_backend(backend)
    })
}

/// Records that `flow` keeps its SNAT port at tick `now`, after it has met a socket in TIME_WAIT.
#[inline(always)]
pub fn record_kept_port(permit: WritePermit, flow: &Flow, now: u32) {
    let before = read_port_trials(flow.backend);
    let after = before.after_keeping_port(flow.backend, flow.snat_port, now);
    if let Some(record) = access_backend(permit, flow.backend)
        && after != before
    {
        record.port_trials = after;
    }
}

/// Records that the trial of `backend` has left its port without an answer.
#[inline(always)]
pub fn record_failed_trial(permit: WritePermit, backend: BackendId) {
    if let Some(record) = access_backend(permit, backend) {
        record.port_trials = record.port_trials.without_port();
    }
}

/// Tells the agent that a client has tried `service`, which has no backend.
#[inline(always)]
pub fn record_service_without_backend(permit: WritePermit, service: u32) {
    let (index, value) = (
        service % REFUSING_SERVICES_LEN as u32,
        u64::from(service) + 1,
    );
    // SAFETY: the pointer is to a map value.
    let words =
        (AGENT_BLOCK.get_ptr(0)).map(|block| unsafe { &raw const (*block).refusing_services });
    if let Some(word) = words.and_then(|words| block::element_ptr(words, index)) {
        // SAFETY: the pointer is to one word of a map value. A flood only reads it, which keeps it in all caches.
        unsafe {
            if word.read_volatile() != value {
                permit.unlock(word).write_volatile(value);
            }
        }
    }
}

/// Returns the retry of the connection `key` at tick `now`, if its first backend has failed.
#[inline(always)]
pub fn find_retry(key: RetryKey, now: u32) -> Option<Retry> {
    read_failures()?
        .retries
        .get(key.record_index())?
        .find_retry(key, now)
}

/// Returns the retry of the connection `key` at tick `now`, and removes it.
#[inline(always)]
pub fn take_retry(permit: WritePermit, key: RetryKey, now: u32) -> Option<Retry> {
    let record = access_failures(permit)?
        .retries
        .get_mut(key.record_index())?;
    let retry = record.find_retry(key, now)?;
    *record = RetryRecord::default();
    Some(retry)
}

/// Records that the connection `key` reaches `stage` at tick `now`.
#[inline(always)]
pub fn record_retry(
    permit: WritePermit,
    key: RetryKey,
    stage: RetryStage,
    first_backend: BackendId,
    now: u32,
) {
    if let Some(failures) = access_failures(permit)
        && let Some(record) = failures.retries.get_mut(key.record_index())
    {
        *record = RetryRecord::new(key, stage, first_backend, now);
    }
}
