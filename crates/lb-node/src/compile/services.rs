//! Assigns a service index to each service variant.

use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};

use lb_common::config::MAX_SERVICES;
use lb_model::Frontend;

use super::{
    CompileError, Result, frontend_key,
    image::LiveMapState,
    variants::{ServiceVariant, VariantKey},
};

/// Assigns each variant the index that its frontends already have, or else the lowest free index.
/// Packet frontends take precedence over socket frontends.
pub(super) fn assign_indices(
    variants: &BTreeMap<VariantKey, ServiceVariant<'_>>,
    live_state: &LiveMapState,
) -> Result<BTreeMap<VariantKey, u32>> {
    let mut indices = BTreeMap::new();
    let mut taken = BTreeSet::new();
    let packet_index = |frontend: &_| Some(live_state.frontends.get(frontend)?.service());
    let socket_index = |frontend: &_| live_state.socket_frontends.get(frontend).copied();
    let mut reuse_index =
        |variant_key, frontends: &BTreeSet<Frontend>, live_index: &dyn Fn(&_) -> Option<u32>| {
            if let Entry::Vacant(entry) = indices.entry(variant_key) {
                let live_indices = frontends
                    .iter()
                    .filter_map(|frontend| live_index(&frontend_key(frontend)));
                // Even if services were merged or split, each index goes to only one service.
                let reusable = live_indices.filter(|index| !taken.contains(index)).min();
                if let Some(index) = reusable {
                    taken.insert(index);
                    entry.insert(index);
                }
            }
        };
    for (&variant_key, variant) in variants {
        reuse_index(variant_key, &variant.packet_frontends, &packet_index);
    }
    for (&variant_key, variant) in variants {
        reuse_index(variant_key, &variant.socket_frontends, &socket_index);
    }
    if indices.len() == variants.len() {
        return Ok(indices);
    }
    // A live or quarantined index is not free, even if this compile releases it.
    taken.extend(live_state.frontends.values().map(|value| value.service()));
    taken.extend(live_state.socket_frontends.values());
    taken.extend(live_state.services.keys());
    taken.extend(&live_state.quarantined_services);
    let mut free = (0..MAX_SERVICES as u32).filter(|index| !taken.contains(index));
    for (&variant_key, variant) in variants {
        if let Entry::Vacant(entry) = indices.entry(variant_key) {
            let index = free.next();
            entry.insert(
                index.ok_or_else(|| CompileError::ServiceIndicesExhausted(variant.name.clone()))?,
            );
        }
    }
    Ok(indices)
}
