//! Per-client service rules: allowed source ranges and session affinity.

use aya_ebpf::btf_maps::lpm_trie::Key;
use lb_common::{Addr, Backend, BackendId, ServiceClient, SessionAffinityEntry, SlotTable};

use crate::{
    conntrack::flow,
    maps::{AFFINITY, AFFINITY_TICKS, SOURCE_RANGES, is_dry_run},
};

/// Returns whether a client address is in one of the service's allowed source ranges.
#[inline(always)]
pub fn is_source_allowed(addr: Addr, service: u32) -> bool {
    let key = Key::new(
        ServiceClient::FULL_PREFIX_LEN,
        ServiceClient {
            service_index: service,
            addr,
        },
    );
    SOURCE_RANGES.get(&key).is_some()
}

/// Returns the client's backend under session affinity, if the affinity has not expired and the
/// backend still accepts new flows.
#[inline(always)]
pub fn lookup_affinity(
    addr: Addr,
    service: u32,
    table: SlotTable,
    now: u32,
) -> Option<&'static Backend> {
    if !table.has_affinity() {
        return None;
    }
    // SAFETY: the value is one word, so it cannot be torn.
    let affinity = unsafe {
        AFFINITY.get(&ServiceClient {
            service_index: service,
            addr,
        })
    }
    .copied()?;
    if affinity.is_expired(now) {
        return None;
    }
    flow::lookup_backend(affinity.backend()).filter(|backend| backend.accepts_new_flows != 0)
}

/// Records the backend of a client's new flow, if the service has session affinity.
#[inline(always)]
pub fn update_affinity(addr: Addr, service: u32, table: SlotTable, backend: BackendId, now: u32) {
    if !table.has_affinity() || is_dry_run() {
        return;
    }
    let ticks = AFFINITY_TICKS.get(service).copied().unwrap_or(0);
    let affinity = SessionAffinityEntry::new(backend, now.wrapping_add(ticks));
    // If the insert fails, the client's next flow is balanced without affinity.
    let _ = AFFINITY.insert(
        &ServiceClient {
            service_index: service,
            addr,
        },
        &affinity,
        0,
    );
}
