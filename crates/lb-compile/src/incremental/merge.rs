//! Replaces the entries of a change in an image by those of a partial compile.

use std::collections::BTreeSet;

use imbl::OrdMap;
use lb_common::{
    Addr, AddressRoles, FlowOrigin, Frontend,
    config::{MAX_ADDRESSES, MAX_FRONTENDS, MAX_SOCKET_FRONTENDS, MAX_SOURCE_RANGES},
    service::dsr_lookup_table_index,
};

use super::change::ServiceChange;
use crate::{
    image::{LiveMapState, MapImage, SourceRangeKey, endpoint_key, list_entries_at_address},
    shortage::MAX_LOCAL_BACKENDS,
};

/// The scope of the compile that is needed because a change affects more entries than it names.
#[derive(Debug, PartialEq)]
pub(super) enum WiderRecompileNeeded {
    /// All frontends and endpoints of the changed services.
    WholeServices,
    /// A full compile.
    AllServices,
}

/// Returns `image` with the entries that `change` names taken from `partial`.
pub(super) fn merge_partial_image(
    change: &ServiceChange<'_>,
    (image, partial): (&MapImage, &MapImage),
    live_state: &LiveMapState,
) -> Result<MapImage, WiderRecompileNeeded> {
    let mut merged = image.clone();
    let mut indices = find_indices_of_whole_services(change, [image, partial])?;
    merge_frontends(change, &mut merged, partial);
    merge_settings(&indices, &mut merged, partial);
    if !partial.map_entry_shortages.is_empty() || !has_services_of(&merged, partial) {
        return Err(WiderRecompileNeeded::AllServices);
    }
    for (&index, name) in &partial.service_names {
        // Whether a table is empty decides whether the service's addresses are announced.
        if change.services.contains_key(name)
            && indices.insert(index)
            && find_table_offset(image, index).is_some()
                != find_table_offset(partial, index).is_some()
        {
            return Err(WiderRecompileNeeded::WholeServices);
        }
    }
    merge_slot_tables(&indices, &mut merged, partial);
    merge_backends(change, &mut merged, partial, live_state);
    merge_address_roles(change, &mut merged, partial);
    // A full map of source ranges may lack optional entries.
    let fits = image.source_ranges.len().max(merged.source_ranges.len()) < MAX_SOURCE_RANGES
        && merged.addresses.len() <= MAX_ADDRESSES
        && merged.frontends.len() <= MAX_FRONTENDS
        && merged.socket_lb_frontends.len() <= MAX_SOCKET_FRONTENDS
        && merged.local_backends.len() <= MAX_LOCAL_BACKENDS;
    fits.then_some(merged)
        .ok_or(WiderRecompileNeeded::AllServices)
}

/// Returns the service indices behind the changed frontends in both images. Fails if an unchanged service
/// competes for such a frontend.
fn find_indices_of_whole_services(
    change: &ServiceChange<'_>,
    images: [&MapImage; 2],
) -> Result<BTreeSet<u32>, WiderRecompileNeeded> {
    let mut indices = BTreeSet::new();
    for image in images {
        let frontends = change.frontends.iter();
        for index in frontends
            .flat_map(|frontend| find_service_indices(image, frontend))
            .flatten()
        {
            let name = image.service_names.get(&index);
            if name.is_none_or(|name| !change.whole_services.contains(name)) {
                return Err(WiderRecompileNeeded::AllServices);
            }
            indices.insert(index);
        }
    }
    Ok(indices)
}

/// Returns the service index of a frontend for packets from outside, and that for internal clients.
fn find_service_indices(image: &MapImage, frontend: &Frontend) -> [Option<u32>; 2] {
    [
        image
            .frontends
            .get(frontend)
            .map(|entry| entry.service_index()),
        image.socket_lb_frontends.get(frontend).copied(),
    ]
}

/// Returns whether the services of `partial` have the same indices and frontends in `merged`. They differ if
/// a service outside the partial compile has taken a frontend from them.
fn has_services_of(merged: &MapImage, partial: &MapImage) -> bool {
    let mut names = partial.service_names.iter();
    let mut frontends = partial
        .frontends
        .keys()
        .chain(partial.socket_lb_frontends.keys());
    names.all(|(index, name)| merged.service_names.get(index) == Some(name))
        && frontends
            .all(|key| find_service_indices(merged, key) == find_service_indices(partial, key))
}

fn merge_frontends(change: &ServiceChange<'_>, merged: &mut MapImage, partial: &MapImage) {
    for key in &change.frontends {
        copy_entry(key, &mut merged.frontends, &partial.frontends);
        copy_entry(key, &mut merged.node_ports, &partial.node_ports);
        copy_entry(
            key,
            &mut merged.socket_lb_frontends,
            &partial.socket_lb_frontends,
        );
    }
}

fn merge_settings(indices: &BTreeSet<u32>, merged: &mut MapImage, partial: &MapImage) {
    if indices.is_empty() {
        return;
    }
    for index in indices {
        copy_entry(index, &mut merged.service_names, &partial.service_names);
        copy_entry(
            index,
            &mut merged.affinity_timeout_by_service,
            &partial.affinity_timeout_by_service,
        );
    }
    let with_origins: BTreeSet<u32> = indices
        .iter()
        .flat_map(|&index| [index, FlowOrigin::Node.pack_with_service_index(index)])
        .collect();
    let is_changed =
        |range: &&SourceRangeKey| with_origins.contains(&range.service_and_network.service_index);
    for range in merged.source_ranges.clone().iter().filter(is_changed) {
        merged.source_ranges.remove(range);
    }
    merged
        .source_ranges
        .extend(partial.source_ranges.iter().filter(is_changed).copied());
}

fn merge_slot_tables(indices: &BTreeSet<u32>, merged: &mut MapImage, partial: &MapImage) {
    for index in indices
        .iter()
        .flat_map(|&index| [index, dsr_lookup_table_index(index)])
    {
        // No other table of `partial` has the old offset, because live slots are not allocated again.
        let offsets = [&*merged, partial].map(|image| find_table_offset(image, index));
        for offset in offsets.iter().flatten() {
            copy_entry(
                offset,
                &mut merged.lookup_slots_by_table_offset,
                &partial.lookup_slots_by_table_offset,
            );
        }
        copy_entry(
            &index,
            &mut merged.lookup_table_by_service,
            &partial.lookup_table_by_service,
        );
    }
}

/// Returns the offset of a slot table, unless it is missing or empty.
fn find_table_offset(image: &MapImage, index: u32) -> Option<u32> {
    let table = image.lookup_table_by_service.get(&index)?;
    (!table.is_empty()).then(|| table.first_slot_index())
}

fn merge_backends(
    change: &ServiceChange<'_>,
    merged: &mut MapImage,
    partial: &MapImage,
    live_state: &LiveMapState,
) {
    for endpoint in &change.endpoints {
        for live_backend in live_state.backends.for_endpoint(*endpoint) {
            let index = live_backend.id.index();
            if merged.backends.get(&index).map(endpoint_key) == Some(*endpoint) {
                merged.backends_kept_for_old_flows.remove(&index);
                merged.backends.remove(&index);
            }
        }
        copy_entry(
            endpoint,
            &mut merged.local_backends,
            &partial.local_backends,
        );
    }
    for (&index, backend) in &partial.backends {
        if change.includes_backend(backend) {
            if partial.backends_kept_for_old_flows.contains(&index) {
                merged.backends_kept_for_old_flows.insert(index);
            }
            merged.backends.insert(index, *backend);
        }
    }
}

fn merge_address_roles(change: &ServiceChange<'_>, merged: &mut MapImage, partial: &MapImage) {
    for addr in change.frontend_ips.iter().copied().map(Addr::from) {
        copy_entry(&addr, &mut merged.addresses, &partial.addresses);
        // The flags of a frontend follow the roles of its address.
        for (key, _) in list_entries_at_address(&partial.frontends, addr) {
            copy_entry(key, &mut merged.frontends, &partial.frontends);
        }
    }
    // The partial compile knows all endpoints at the other addresses, but not their frontends.
    for addr in change
        .addresses
        .difference(&change.frontend_ips)
        .copied()
        .map(Addr::from)
    {
        let [old, new] = [&*merged, partial]
            .map(|image| image.addresses.get(&addr).copied().unwrap_or_default());
        if !old.contains(AddressRoles::VIP) {
            copy_entry(&addr, &mut merged.addresses, &partial.addresses);
        } else if new.contains(AddressRoles::LOCAL_BACKEND) {
            merged
                .addresses
                .insert(addr, old.with(AddressRoles::LOCAL_BACKEND));
        } else {
            merged
                .addresses
                .insert(addr, old.without(AddressRoles::LOCAL_BACKEND));
        }
    }
}

/// Makes the entry of `target` for `key` that of `source`, and removes it if `source` has none.
fn copy_entry<K: Ord + Clone, V: Clone>(key: &K, target: &mut OrdMap<K, V>, source: &OrdMap<K, V>) {
    match source.get(key) {
        Some(value) => target.insert(key.clone(), value.clone()),
        None => target.remove(key),
    };
}
