//! Assigns an index in the `SERVICES` map to each service variant: the part of a service with one
//! address family and one traffic policy.

use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};

use lb_model::Frontend;

use super::{
    frontend_key,
    image::LiveMapState,
    variants::{ServiceFamilyPolicyKey, ServiceVariant},
};

/// Assigns a `SERVICES` index to each service variant (one address family and traffic policy of a
/// service): the index that its frontends already have, or else the lowest free one. Frontends for
/// external packets take precedence over those for the node's own sockets. A variant is missing
/// from the result if no index is free.
pub(super) fn assign_service_indices(
    variants: &BTreeMap<ServiceFamilyPolicyKey, ServiceVariant<'_>>,
    live_state: &LiveMapState,
) -> BTreeMap<ServiceFamilyPolicyKey, u32> {
    let mut indices = BTreeMap::new();
    let mut taken = BTreeSet::new();
    let packet_index = |frontend: &_| Some(live_state.frontends.get(frontend)?.service_index());
    let socket_index = |frontend: &_| live_state.socket_lb_frontends.get(frontend).copied();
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
        reuse_index(variant_key, &variant.external_frontends, &packet_index);
    }
    for (&variant_key, variant) in variants {
        reuse_index(variant_key, &variant.socket_lb_frontends, &socket_index);
    }
    if indices.len() == variants.len() {
        return indices;
    }
    // A live or quarantined index is not free, even if this compile releases it.
    let mut is_free = vec![true; live_state.limits.services];
    let of_packets = live_state
        .frontends
        .values()
        .map(|value| value.service_index());
    let others = live_state
        .socket_lb_frontends
        .values()
        .chain(live_state.lookup_table_by_service.keys())
        .chain(&live_state.recently_freed_service_indices);
    for index in of_packets.chain(others.copied()) {
        if let Some(is_free) = is_free.get_mut(index as usize) {
            *is_free = false;
        }
    }
    let mut free = (0..)
        .zip(is_free)
        .filter_map(|(index, is_free)| is_free.then_some(index));
    for &variant_key in variants.keys() {
        if let Entry::Vacant(entry) = indices.entry(variant_key)
            && let Some(index) = free.next()
        {
            entry.insert(index);
        }
    }
    indices
}
