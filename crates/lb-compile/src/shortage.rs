//! Leaves out endpoints when a BPF map is too full on this node. The capacity check for new Services
//! cannot foresee such a shortage, which depends on the node or on freed entries that are not reusable
//! yet. A shortage affects only individual services, and never fails a compile.

use std::collections::{BTreeMap, HashSet};

use lb_common::ForwardingMode;
use lb_model::Frontend;

use super::{
    frontend_key,
    image::{LiveMapState, MapEntryShortage, MapEntryShortages, MapLimits},
    variants::{ServiceFamilyPolicyKey, ServiceVariant},
};

/// Returns the maximum number of backends on this node. The rest of `LOCAL_BACKENDS` is for the entries of
/// removed backends, which stay for a while.
pub(super) const fn max_local_backends(limits: &MapLimits) -> usize {
    limits.local_backends - limits.local_backends / 16
}

/// Removes local endpoints until the rest fit into `LOCAL_BACKENDS`. The newest services lose theirs
/// first.
pub(super) fn remove_local_endpoints_over_map_capacity(
    variants: &mut BTreeMap<ServiceFamilyPolicyKey, ServiceVariant<'_>>,
    live_state: &LiveMapState,
    shortages: &mut MapEntryShortages,
) {
    let variants = variants.values_mut();
    let mut variants: Vec<_> = variants
        .filter(|variant| !variant.external_frontends.is_empty())
        .collect();
    let endpoints = variants.iter().flat_map(|variant| &variant.endpoints);
    let count = endpoints
        .filter(|endpoint| endpoint.forwarding_mode() == ForwardingMode::Local)
        .count();
    let max_count = max_local_backends(&live_state.limits);
    let mut free = live_state
        .limits
        .local_backends
        .saturating_sub(live_state.local_backends.len());
    if count <= free.min(max_count) {
        return;
    }
    variants.sort_by_key(|variant| {
        (
            variant.service.creation_time_sort_key(),
            variant.endpoints.len(),
        )
    });
    let mut kept = HashSet::new();
    for variant in variants {
        let (protocol, count_before) = (variant.protocol, variant.endpoints.len());
        variant.endpoints.retain(|endpoint| {
            let key = frontend_key(&Frontend::new(endpoint.addr, protocol));
            if endpoint.forwarding_mode() != ForwardingMode::Local || kept.contains(&key) {
                return true;
            }
            let is_new = !live_state.local_backends.contains_key(&key);
            if kept.len() == max_count || is_new && free == 0 {
                return false;
            }
            free -= usize::from(is_new);
            kept.insert(key)
        });
        if variant.endpoints.len() < count_before {
            shortages.insert((MapEntryShortage::LocalBackends, variant.name.clone()));
        }
    }
}
