//! Compiles the `LOCAL_BACKENDS` map: the backends whose replies may need reverse NAT on this node.

use std::collections::BTreeMap;

use imbl::OrdMap;
use lb_common::{ForwardingMode, Frontend, LocalBackend};

use super::{
    frontend_key,
    image::{LiveMapState, MapImage, endpoint_key, reorder_to_fill_btree_nodes},
    shortage::max_local_backends,
    variants::{ServiceFamilyPolicyKey, ServiceVariant},
};

/// Returns an entry for each local backend that packets from outside can reach, and for each removed
/// one whose connections are kept.
pub(super) fn compile_local_backends(
    variants: &BTreeMap<ServiceFamilyPolicyKey, ServiceVariant<'_>>,
    live_state: &LiveMapState,
) -> OrdMap<Frontend, LocalBackend> {
    let mut backends = Vec::new();
    for variant in variants.values() {
        if variant.external_frontends.is_empty() {
            continue;
        }
        let endpoints = variant.endpoints.iter();
        backends.extend(
            endpoints
                .filter(|endpoint| endpoint.forwarding_mode() == ForwardingMode::Local)
                .map(|endpoint| {
                    let (addr, protocol) = (endpoint.addr, variant.protocol);
                    (
                        frontend_key(&lb_model::Frontend::new(addr, protocol)),
                        endpoint.backend_id,
                    )
                }),
        );
    }
    backends.sort_by_key(|&(key, _)| key);
    backends.dedup_by_key(|&mut (key, _)| key);
    // Insert one at a time, because a bulk build would briefly need twice the memory.
    let mut entries = OrdMap::new();
    for (key, id) in reorder_to_fill_btree_nodes(backends) {
        entries.insert(key, LocalBackend::new(id));
    }
    if live_state.keeps_removed_backend_flows {
        for (&key, &entry) in &live_state.local_backends {
            let backend = live_state.backends.get(entry.backend.index());
            if backend.is_some_and(|backend| {
                backend.has_id(entry.backend) && backend.mode() == ForwardingMode::Local
            }) {
                entries.entry(key).or_insert(entry);
            }
        }
    }
    entries
}

/// Copies into `image` the current `LOCAL_BACKENDS` entries of the backends that still exist, although no
/// new flow from outside reaches them. Their older flows need reverse NAT for as long as they are
/// forwarded.
pub(super) fn keep_entries_of_live_backends(image: &mut MapImage, live_state: &LiveMapState) {
    let backends = image.backends.values();
    for backend in backends.filter(|backend| backend.mode() == ForwardingMode::Local) {
        let key = endpoint_key(backend);
        let live = live_state.local_backends.get(&key);
        if let Some(&entry) = live.filter(|entry| entry.backend == backend.id)
            && !image.local_backends.contains_key(&key)
            && image.local_backends.len() < max_local_backends(&live_state.limits)
        {
            image.local_backends.insert(key, entry);
        }
    }
}

#[cfg(test)]
mod tests;
