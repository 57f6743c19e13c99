//! Replaces the entries of a change in an image by those of a partial compile.

use std::collections::BTreeSet;

use imbl::OrdMap;
use lb_common::{
    Addr, AddressRoles, BackendId, FlowOrigin, Frontend,
    affinity_link::ServiceBackend,
    config::{
        MAX_ADDRESSES, MAX_ADDRESSES_WITH_RANGES, MAX_AFFINITY_LINKS, MAX_FRONTENDS,
        MAX_SOCKET_FRONTENDS, MAX_SOURCE_RANGES,
    },
    service::dsr_lookup_table_index,
};

use super::change::ServiceChange;
use crate::{
    image::{LiveMapState, MapImage, SourceRangeKey, list_entries_at_address},
    shortage::max_local_backends,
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
        if change.services.contains(name)
            && indices.insert(index)
            && find_table_offset(image, index).is_some()
                != find_table_offset(partial, index).is_some()
        {
            return Err(WiderRecompileNeeded::WholeServices);
        }
    }
    merge_slot_tables(&indices, &mut merged, partial);
    merge_affinities(&indices, &mut merged, partial);
    merge_backends(change, &mut merged, partial, live_state)?;
    merged.local_address_by_tunnel_peer = partial.local_address_by_tunnel_peer.clone();
    merge_address_roles(change, &mut merged, partial);
    // A full map of source ranges may lack optional entries.
    let fits = image.source_ranges.len().max(merged.source_ranges.len()) < MAX_SOURCE_RANGES
        && merged.addresses.len() <= MAX_ADDRESSES
        && merged.frontends.len() <= MAX_FRONTENDS
        && merged.port_ranges.len() <= MAX_ADDRESSES_WITH_RANGES
        && merged.next_backend_sharing_affinity.len() <= MAX_AFFINITY_LINKS
        && merged.socket_lb_frontends.len() <= MAX_SOCKET_FRONTENDS
        && merged.local_backends.len() <= max_local_backends(&live_state.limits);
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
        copy_entry(
            &key.port_ranges_key(),
            &mut merged.port_ranges,
            &partial.port_ranges,
        );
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

fn merge_affinities(indices: &BTreeSet<u32>, merged: &mut MapImage, partial: &MapImage) {
    for &service_index in indices {
        copy_entry(
            &service_index,
            &mut merged.affinity_timeout_by_service,
            &partial.affinity_timeout_by_service,
        );
        let [first, last] = [0, u32::MAX].map(|id| ServiceBackend {
            service_index,
            backend: BackendId(id),
        });
        let (links, new_links) = (
            &mut merged.next_backend_sharing_affinity,
            &partial.next_backend_sharing_affinity,
        );
        for (member, _) in links
            .clone()
            .range(first..=last)
            .chain(new_links.range(first..=last))
        {
            copy_entry(member, links, new_links);
        }
        let kept = &mut merged.backends_kept_for_affinities;
        for member in kept.clone().range(first..=last) {
            kept.remove(member);
        }
        kept.extend(
            partial
                .backends_kept_for_affinities
                .range(first..=last)
                .copied(),
        );
    }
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
) -> Result<(), WiderRecompileNeeded> {
    for addr in change.endpoint_ips.iter().copied().map(Addr::from) {
        for index in live_state
            .backends
            .at_address(addr)
            .map(|live| live.id.index())
        {
            if merged
                .backends
                .get(&index)
                .is_some_and(|backend| backend.addr == addr)
            {
                merged.backends_kept_for_old_flows.remove(&index);
                merged.backends.remove(&index);
            }
        }
        let old_entries = merged.local_backends.clone();
        for (key, _) in [&old_entries, &partial.local_backends]
            .into_iter()
            .flat_map(|entries| list_entries_at_address(entries, addr))
        {
            copy_entry(key, &mut merged.local_backends, &partial.local_backends);
        }
    }
    for (&index, backend) in partial
        .backends
        .iter()
        .filter(|(_, backend)| change.includes_backend(backend))
    {
        // The removed backend that had this index has entries of its own, for its connections.
        let previous = live_state.backends.get(index);
        if live_state.keeps_removed_backend_flows
            && previous.is_some_and(|previous| previous.id != backend.id)
        {
            return Err(WiderRecompileNeeded::AllServices);
        }
        if partial.backends_kept_for_old_flows.contains(&index) {
            merged.backends_kept_for_old_flows.insert(index);
        }
        merged.backends.insert(index, *backend);
    }
    Ok(())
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
        .endpoint_ips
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
