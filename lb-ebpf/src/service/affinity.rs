//! Per-client service rules: allowed source ranges and session affinity.

use aya_ebpf::btf_maps::lpm_trie::Key;
use lb_common::{
    Addr, Backend, BackendId, ServiceClient, SessionAffinityEntry, SlotTable,
    affinity_link::{MAX_LINKED_PORTS, SHARES_AFFINITY_FLAG, ServiceBackend},
};

use crate::{
    conntrack::flow,
    maps::{AFFINITY, AFFINITY_LINKS, AFFINITY_TICKS, SOURCE_RANGES},
    permit::WritePermit,
    support::counters,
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
/// backend accepts new flows or is only drained.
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
    flow::lookup_backend(affinity.backend())
        .filter(|backend| backend.accepts_clients_with_session_affinity())
}

/// Records the backend of a client's new flow, if the service has session affinity. If the affinity is
/// shared by several service ports, records the same server's backend for each of those ports.
#[inline(always)]
pub fn update_affinity(
    permit: WritePermit,
    addr: Addr,
    service: u32,
    table: SlotTable,
    backend: BackendId,
    now: u32,
) {
    if !table.has_affinity() {
        return;
    }
    counters::count_insertion(permit);
    let setting = AFFINITY_TICKS.get(service).copied().unwrap_or(0);
    let expires = now.wrapping_add(setting & !SHARES_AFFINITY_FLAG);
    let mut client = ServiceClient {
        service_index: service,
        addr,
    };
    let mut member = ServiceBackend {
        service_index: service,
        backend,
    };
    for _ in 0..MAX_LINKED_PORTS {
        client.service_index = member.service_index;
        let affinity = SessionAffinityEntry::new(member.backend, expires);
        // If the insert fails, the client's next flow is balanced without affinity.
        let _ = AFFINITY.insert(permit, &client, &affinity, 0);
        if setting & SHARES_AFFINITY_FLAG == 0 {
            return;
        }
        // SAFETY: the agent replaces the value as a whole.
        match unsafe { AFFINITY_LINKS.get(&member) } {
            Some(next) if next.service_index != service => member = *next,
            _ => return,
        }
    }
}
