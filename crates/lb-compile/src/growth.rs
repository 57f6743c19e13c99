//! Leaves out the new services that do not fit while a map cannot grow on this node, so that the others go on changing.
//!
//! A service that is in the maps stays. Each counts with all its endpoints, whatever their health, so that one which
//! recovers finds its room again.

use std::collections::{BTreeMap, BTreeSet};

use imbl::OrdMap;
use lb_common::ForwardingMode;
use lb_model::Frontend;

use super::{
    frontend_key,
    image::{LiveMapState, MapEntryShortage, MapEntryShortages},
    slots::max_round_robin_table_len,
    variants::{ServiceFamilyPolicyKey, ServiceVariant},
};

/// New services leave one in this many backend entries to the changes of the others.
const RESERVE_DIVISOR: usize = 8;

/// Numbers of slots, backends, local backends, frontends and frontends for sockets.
type EntryCounts = [usize; 5];

/// Removes the new frontends that do not fit into the limits of `live_state`, and the variants that then have none. The
/// oldest services are served first.
pub(super) fn remove_frontends_over_limits(
    variants: &mut BTreeMap<ServiceFamilyPolicyKey, ServiceVariant<'_>>,
    live_state: &LiveMapState,
    shortages: &mut MapEntryShortages,
) {
    let (limits, external, socket) = (
        live_state.limits,
        &live_state.frontends,
        &live_state.socket_lb_frontends,
    );
    let is_served = |variant: &ServiceVariant<'_>| {
        count_new(&variant.external_frontends, external) < variant.external_frontends.len()
            || count_new(&variant.socket_lb_frontends, socket) < variant.socket_lb_frontends.len()
    };
    let mut free: EntryCounts = [
        limits.slots,
        limits.backends - limits.backends / RESERVE_DIVISOR,
        limits.local_backends - limits.local_backends / RESERVE_DIVISOR,
        // New keys are written before the old ones are removed.
        limits.frontends.saturating_sub(external.len()),
        limits.socket_frontends.saturating_sub(socket.len()),
    ];
    let mut sorted = Vec::from_iter(variants.values_mut());
    sorted.sort_by_cached_key(|variant| {
        (
            !is_served(variant),
            variant.service.creation_time_sort_key(),
        )
    });
    let mut counted_endpoints = BTreeSet::new();
    for variant in sorted {
        let key = |addr| (addr, variant.protocol);
        let endpoints = variant
            .endpoints
            .iter()
            .filter(|endpoint| !counted_endpoints.contains(&key(endpoint.addr)));
        let local = endpoints
            .clone()
            .filter(|endpoint| endpoint.forwarding_mode() == ForwardingMode::Local);
        let mut needed = [count_slots(variant), endpoints.count(), local.count(), 0, 0];
        let was_served = is_served(variant);
        if was_served {
            subtract(&mut free, std::mem::take(&mut needed));
        }
        let [.., new_external, new_socket] = &mut needed;
        *new_external = count_new(&variant.external_frontends, external);
        *new_socket = count_new(&variant.socket_lb_frontends, socket);
        let fits = needed
            .iter()
            .zip(&free)
            .all(|(needed, free)| needed <= free);
        if fits || was_served {
            counted_endpoints.extend(variant.endpoints.iter().map(|endpoint| key(endpoint.addr)));
        }
        if fits {
            subtract(&mut free, needed);
        } else {
            (variant.external_frontends)
                .retain(|frontend| external.contains_key(&frontend_key(frontend)));
            (variant.socket_lb_frontends)
                .retain(|frontend| socket.contains_key(&frontend_key(frontend)));
            shortages.insert((MapEntryShortage::Growth, variant.name.clone()));
        }
    }
    variants.retain(|_, variant| {
        !(variant.external_frontends.is_empty() && variant.socket_lb_frontends.is_empty())
    });
}

fn count_new<V>(frontends: &BTreeSet<Frontend>, live: &OrdMap<lb_common::Frontend, V>) -> usize {
    frontends
        .iter()
        .filter(|frontend| !live.contains_key(&frontend_key(frontend)))
        .count()
}

/// Returns the slots that a variant may need. A round-robin table moves when its length changes, so it counts twice.
fn count_slots(variant: &ServiceVariant<'_>) -> usize {
    let service = variant.service;
    let weights = variant
        .endpoints
        .iter()
        .map(|endpoint| endpoint.endpoint.weight.max(1));
    let table_len = match service.algorithm.is_hash_based() {
        true => service.maglev_slots as usize,
        false => 2 * max_round_robin_table_len(weights, service.max_round_robin_slots),
    };
    let has_table_for_peers = !variant
        .local_endpoints_for_dsr_from_peers(&[], false)
        .is_empty();
    table_len * (1 + usize::from(has_table_for_peers))
}

fn subtract(free: &mut EntryCounts, taken: EntryCounts) {
    for (free, taken) in free.iter_mut().zip(taken) {
        *free = free.saturating_sub(taken);
    }
}
