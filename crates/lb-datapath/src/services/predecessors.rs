//! Hands the clients of a service over to the new service that takes its ports, as when a port is
//! widened to a range or a range is split.
//!
//! The new service has its own service index and backend IDs. A flow with a flow table entry keeps its
//! old backend, which `compile` leaves in the maps. This module points session affinities, and flows
//! without an entry, to the new backend that has the same IP address as their old one.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
};

use lb_common::{
    Addr, BackendId, Frontend, Protocol, ServiceClient, SessionAffinityEntry, Slot, SlotTable,
    config::MAX_AFFINITY_CLIENTS,
};
use lb_compile::image::{MapImage, list_entries_at_address};

use crate::{
    ServiceMaps,
    error::Result,
    maps::diff::{MapContentsChange, changed_entries},
};

/// The services that previously served the ports of a new service, together with the new service's
/// backend for each server address.
pub(super) struct PreviousServicesOfPorts {
    /// The indices of the services that served these ports before. Services with a port range come first.
    service_indices: Vec<u32>,
    new_backend_id_by_ip: BTreeMap<Addr, BackendId>,
}

/// Finds, for each service that is new in `change`, the services that served its ports before. The
/// result is keyed by the new service's index.
pub(super) fn find_previous_services_of_ports(
    change: &MapContentsChange<'_>,
) -> BTreeMap<u32, PreviousServicesOfPorts> {
    let MapContentsChange {
        before,
        desired: image,
    } = change;
    if before.port_ranges.is_empty() && image.port_ranges.is_empty() {
        return BTreeMap::new();
    }
    let mut found: BTreeMap<u32, BTreeSet<(bool, u32)>> = BTreeMap::new();
    for (frontend, value) in changed_entries(&before.frontends, &image.frontends) {
        let service = value.service_index();
        if before.lookup_table_by_service.contains_key(&service) {
            continue;
        }
        let ports = port_range_of_frontend(image, &frontend);
        for (old, old_value) in list_entries_at_address(&before.frontends, frontend.addr) {
            let old_ports = port_range_of_frontend(before, old);
            let overlaps = old_ports.start() <= ports.end() && ports.start() <= old_ports.end();
            // A single port that remains wins over the new range.
            let remains = !old.is_range() && image.frontends.contains_key(old);
            if old.protocol == frontend.protocol && overlaps && !remains {
                let services = found.entry(service).or_default();
                services.insert((!old.is_range(), old_value.service_index()));
            }
        }
    }
    let add_backends = |(service, earlier): (u32, BTreeSet<(bool, u32)>)| {
        let ids = image.list_backends_of_service(service).into_iter();
        let backends = ids.filter_map(|id| Some((image.backends.get(&id.index())?.addr, id)));
        let predecessors = PreviousServicesOfPorts {
            service_indices: earlier.into_iter().map(|(_, index)| index).collect(),
            new_backend_id_by_ip: backends.collect(),
        };
        (service, predecessors)
    };
    found.into_iter().map(add_backends).collect()
}

/// Returns the ports of a frontend of `image`.
fn port_range_of_frontend(image: &MapImage, frontend: &Frontend) -> RangeInclusive<u16> {
    let first = frontend.port.get();
    let ranges = image.port_ranges.get(&frontend.port_ranges_key());
    let ranges = ranges.filter(|_| frontend.is_range());
    let range = ranges.and_then(|ranges| ranges.find(frontend.port));
    first..=range.map_or(first, |range| range.last)
}

impl ServiceMaps {
    /// Finds, among the services that served a new service's ports before, a slot table that hashes
    /// each flow to the same position as the new `table`. Only one table is returned, because a slot
    /// has room for one previous backend.
    pub(super) fn find_compatible_previous_lookup_table(
        &self,
        predecessors: &PreviousServicesOfPorts,
        table: SlotTable,
    ) -> Option<SlotTable> {
        let live_tables = &self.cached_map_state.lookup_table_by_index;
        let services = predecessors.service_indices.iter();
        let mut tables = services.filter_map(|service| live_tables.get(service).copied());
        tables.find(|old| {
            old.is_hash_based()
                && old.len() == table.len()
                && old.has_affinity() == table.has_affinity()
        })
    }

    /// Returns the initial value of a lookup table slot for a new service that takes over another
    /// service's ports. `old` is the corresponding slot of that other service. Existing flows stay with
    /// the server that `old` selects, and new flows go to the backend of `desired`.
    pub(super) fn build_slot_from_replaced_service(
        &self,
        predecessors: &PreviousServicesOfPorts,
        old: Slot,
        desired: Slot,
    ) -> Slot {
        // A connection cannot change its forwarding mode, so it then stays with the old backend. A UDP
        // flow can, and would leave a backend that takes no new flows.
        let may_switch = |old: BackendId, new: BackendId| {
            let [old, new] = [old, new].map(|id| self.cached_map_state.backends.get(id.index()));
            (old.zip(new)).is_none_or(|(old, new)| {
                old.mode() == new.mode() || old.protocol == Protocol::Udp as u8
            })
        };
        let translate = |id| {
            self.find_same_ip_backend_in_new_service(predecessors, id)
                .filter(|new| may_switch(id, *new))
                .unwrap_or(id)
        };
        let mut inherited = Slot::new(
            translate(old.current_backend()),
            translate(old.previous_backend()),
        )
        .with_track_all_flows_flag(old.tracks_all_flows());
        if old.may_have_flows_on_previous_vip_owner() {
            inherited = inherited.with_vip_takeover_flag();
        }
        // Existing flow entries name the predecessor's backends.
        inherited
            .with_old_backend_flows_flag()
            .transition_to(desired)
    }

    /// Copies the session affinities of each service that has lost its ports to the new service that
    /// takes them, so that clients keep their server. Call it before and after the frontends are
    /// switched to the new service.
    pub(super) fn copy_affinities_to_new_services(
        &mut self,
        image: &MapImage,
        predecessors_by_service: &BTreeMap<u32, PreviousServicesOfPorts>,
    ) -> Result<()> {
        let mut heirs_by_predecessor: BTreeMap<u32, Vec<_>> = BTreeMap::new();
        for (&service, predecessors) in predecessors_by_service {
            if image.affinity_timeout_by_service.contains_key(&service) {
                for &earlier in &predecessors.service_indices {
                    let heirs = heirs_by_predecessor.entry(earlier).or_default();
                    heirs.push((service, predecessors));
                }
            }
        }
        if heirs_by_predecessor.is_empty() {
            return Ok(());
        }
        let mut inherited = Vec::new();
        // The iteration starts again whenever its current key is evicted.
        for entry in self.maps.affinity.map.iter().take(2 * MAX_AFFINITY_CLIENTS) {
            let (client, affinity) = self.maps.affinity.add_map_name_to_error(entry)?;
            let heirs = heirs_by_predecessor.get(&client.service_index);
            inherited.extend(heirs.into_iter().flatten().filter_map(
                |&(service_index, predecessors)| {
                    let backend =
                        self.find_same_ip_backend_in_new_service(predecessors, affinity.backend())?;
                    let key = ServiceClient {
                        service_index,
                        ..client
                    };
                    Some((
                        key,
                        SessionAffinityEntry::new(backend, affinity.expires_at_tick()),
                    ))
                },
            ));
        }
        for (client, affinity) in inherited {
            self.maps.affinity.insert(client, affinity)?;
        }
        Ok(())
    }

    /// Finds the counterpart of the old backend `id` in the new service that has taken over its
    /// service's ports: the backend with the same IP address.
    fn find_same_ip_backend_in_new_service(
        &self,
        predecessors: &PreviousServicesOfPorts,
        id: BackendId,
    ) -> Option<BackendId> {
        let backend = self.cached_map_state.backends.get(id.index());
        let server = backend.filter(|backend| backend.has_id(id))?.addr;
        predecessors.new_backend_id_by_ip.get(&server).copied()
    }
}
