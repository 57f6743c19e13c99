//! Reads and writes the recent failures of backends and connections, for [`lb_common::avoidance`] and
//! [`lb_common::retry`]. Each record is one word. If two CPUs race for it, one failure is forgotten.

use lb_common::{
    Backend, BackendId, Flow, FlowState,
    agent_block::REFUSING_SERVICES_LEN,
    avoidance::{Arrival, Evidence, MAX_AVOIDANCE_TICKS, Refusal},
    retry::{RecentFailures, Retry, RetryKey, RetryRecord, RetryStage},
};

use crate::{maps::access_agent_block, support::block};

#[inline(always)]
fn access_failures() -> Option<&'static mut RecentFailures> {
    Some(&mut access_agent_block()?.recent_failures)
}

/// Returns whether a refusal may affect a new flow at tick `now`.
#[inline(always)]
pub fn is_any_refusal_recent(now: u32) -> bool {
    access_failures().is_some_and(|failures| u64::from(now) <= failures.last_affected_tick)
}

/// Makes new flows consult the records that are written at tick `now`.
#[inline(always)]
pub fn announce_refusal(now: u32) {
    let last_tick = u64::from(now) + u64::from(MAX_AVOIDANCE_TICKS);
    if let Some(failures) = access_failures()
        && failures.last_affected_tick < last_tick
    {
        failures.last_affected_tick = last_tick;
    }
}

#[inline(always)]
fn access_refusal(backend: BackendId) -> Option<&'static mut Refusal> {
    access_failures()?
        .refusals
        .get_mut(Refusal::record_index(backend))
}

/// Returns the latest refusal of `backend`, which is empty if it has accepted a flow since.
#[inline(always)]
pub fn read_refusal(backend: BackendId) -> Refusal {
    let refusal = access_refusal(backend).map(|refusal| *refusal);
    refusal
        .filter(|refusal| refusal.is_of(backend))
        .unwrap_or_default()
}

/// Records that `backend` has refused `arrival`, unless it serves a port range: one closed port says nothing
/// about the others.
#[inline(always)]
pub fn record_refusal(backend: &Backend, arrival: Arrival, evidence: Evidence) {
    if !backend.keeps_requested_port() {
        naru_record_refusal(backend.id.0, arrival.0, evidence as u32);
    }
}

/// This is a global function, so that its branches do not multiply with those of its callers.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn naru_record_refusal(backend: u32, arrival: u64, evidence: u32) -> u32 {
    let (backend, arrival) = (BackendId(backend), Arrival(arrival));
    let refusal =
        read_refusal(backend).after_refusal(backend, arrival, Evidence::from_number(evidence));
    announce_refusal(arrival.tick());
    let record = access_refusal(backend);
    record.map(|record| *record = refusal).is_some().into()
}

/// Ends the avoidance of a flow's backend if its first reply, which leads to `state`, accepts the flow.
#[inline(always)]
pub fn forget_refusal_on_first_reply(flow: &Flow, state: FlowState) {
    if !flow.state.contains(FlowState::REPLIED) && !state.contains(FlowState::BACKEND_RST) {
        forget_refusal(flow.backend);
    }
}

/// Ends the avoidance of `backend`, which has accepted a flow.
#[inline(always)]
pub fn forget_refusal(backend: BackendId) {
    if let Some(refusal) = access_refusal(backend)
        && refusal.is_of(backend)
    {
        *refusal = Refusal::default();
    }
}

/// Tells the agent that a client has tried `service`, which has no backend.
#[inline(always)]
pub fn record_service_without_backend(service: u32) {
    let (index, value) = (
        service % REFUSING_SERVICES_LEN as u32,
        u64::from(service) + 1,
    );
    let words = access_agent_block().map(|block| &raw mut block.refusing_services);
    if let Some(word) = words.and_then(|words| block::element_ptr(words, index)) {
        // SAFETY: the pointer is to one word of a map value. A flood only reads it, which keeps it in all caches.
        unsafe {
            if word.read_volatile() != value {
                word.write_volatile(value);
            }
        }
    }
}

/// Returns the retry of the connection `key` at tick `now`, if its first backend has failed.
#[inline(always)]
pub fn find_retry(key: RetryKey, now: u32) -> Option<Retry> {
    access_failures()?
        .retries
        .get(key.record_index())?
        .find_retry(key, now)
}

/// Records that the connection `key` reaches `stage` at tick `now`.
#[inline(always)]
pub fn record_retry(key: RetryKey, stage: RetryStage, first_backend: BackendId, now: u32) {
    if let Some(failures) = access_failures()
        && let Some(record) = failures.retries.get_mut(key.record_index())
    {
        *record = RetryRecord::new(key, stage, first_backend, now);
    }
}
