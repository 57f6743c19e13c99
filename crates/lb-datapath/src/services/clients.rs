//! Maintains the per-client maps of services: allowed source ranges and session affinity.

use std::collections::{BTreeMap, BTreeSet};

use aya::maps::lpm_trie::Key;
use imbl::{OrdSet, ordset::DiffItem};
use lb_common::{Backend, BackendId, SessionAffinityEntry};
use lb_compile::image::{MapImage, SourceRangeKey};

use crate::{
    ServiceMaps,
    error::Result,
    maps::{
        diff::{MapContentsChange, MapWriteCounts, changed_entries},
        table::Maps,
    },
};

fn lpm_key(network: &SourceRangeKey) -> Key<lb_common::ServiceClient> {
    Key::new(network.prefix_len, network.service_and_network)
}

/// Reads the allowed source ranges of all services from the `SOURCE_RANGES` map.
pub(super) fn read_source_ranges(maps: &Maps) -> Result<OrdSet<SourceRangeKey>> {
    let entries = maps.source_ranges.map.iter();
    let networks = entries.map(|entry| {
        let (key, _) = maps.source_ranges.add_map_name_to_error(entry)?;
        Ok(SourceRangeKey {
            prefix_len: key.prefix_len(),
            service_and_network: key.data(),
        })
    });
    networks.collect()
}

impl ServiceMaps {
    /// Inserts new source ranges and returns their number. Call it before any frontend starts to
    /// enforce them.
    pub(super) fn add_source_ranges(&mut self, change: &MapContentsChange<'_>) -> Result<usize> {
        let mut count = 0;
        for difference in change
            .before
            .source_ranges
            .diff(&change.desired.source_ranges)
        {
            if let DiffItem::Add(network) = difference {
                self.maps.source_ranges.insert(&lpm_key(network), 0)?;
                self.cached_map_state.source_ranges.insert(*network);
                count += 1;
            }
        }
        Ok(count)
    }

    /// Removes obsolete source ranges and returns their number. Call it after the frontends that
    /// used them have been updated.
    pub(super) fn remove_source_ranges(&mut self, change: &MapContentsChange<'_>) -> Result<usize> {
        let mut count = 0;
        for difference in change
            .before
            .source_ranges
            .diff(&change.desired.source_ranges)
        {
            if let DiffItem::Remove(network) = difference {
                self.maps.source_ranges.remove(&lpm_key(network))?;
                self.cached_map_state.source_ranges.remove(network);
                count += 1;
            }
        }
        Ok(count)
    }

    /// Writes the services' session affinity timeouts and returns how many changed. Call it before
    /// affinity is enabled in their slot tables.
    pub(super) fn set_affinity_timeouts(
        &mut self,
        change: &MapContentsChange<'_>,
    ) -> Result<usize> {
        let mut count = 0;
        for (service, ticks) in changed_entries(
            &change.before.affinity_timeout_by_service,
            &change.desired.affinity_timeout_by_service,
        ) {
            if self.maps.affinity_ticks.get(service)? != ticks {
                self.maps.affinity_ticks.set(service, ticks)?;
                count += 1;
            }
        }
        Ok(count)
    }

    /// Removes session affinity entries whose backend no longer belongs to the service. This
    /// happens if a service index is reused, or if a backend leaves one service but still serves
    /// others. An entry whose server has got another backend, for another forwarding mode, follows it.
    ///
    /// Call it after obsolete services have been removed, so that it removes their affinity entries
    /// too. A service index is reused only after a delay, so a new service inherits none of those
    /// entries.
    pub(super) fn remove_stale_affinities(
        &self,
        change: &MapContentsChange<'_>,
        applied: &MapWriteCounts,
    ) -> Result<()> {
        let MapContentsChange {
            before,
            desired: image,
        } = change;
        // Skip the scan if no service has or had affinity. That is unknown for a previous agent's
        // state, which is recognizable because an image read from the maps has no names.
        let affinity_is_unused = before.affinity_timeout_by_service.is_empty()
            && image.affinity_timeout_by_service.is_empty()
            && !before.service_names.is_empty();
        // A new frontend can make the maps grow, which brings removed entries back.
        let has_same_backends = applied.services + applied.slots + applied.frontends == 0
            && before.backends_kept_for_affinities == image.backends_kept_for_affinities;
        if affinity_is_unused || has_same_backends {
            return Ok(());
        }
        self.restrict_affinities_to_backends(before, image)
    }

    /// Removes the session affinities to backends that their service lacks in `image`, or moves them to the
    /// same server's new backend. `before` tells which server an old backend was.
    pub(crate) fn restrict_affinities_to_backends(
        &self,
        before: &MapImage,
        image: &MapImage,
    ) -> Result<()> {
        let allowed: BTreeMap<u32, BTreeSet<BackendId>> = image
            .affinity_timeout_by_service
            .keys()
            .map(|service| (*service, image.list_backends_of_service(*service)))
            .collect();
        let server_of = |backend: &Backend| (backend.addr, backend.port.get());
        let backend_by_server = allowed.iter().flat_map(|(&service, ids)| {
            let backends = ids.iter().filter_map(|id| image.backends.get(&id.index()));
            backends.map(move |backend| ((service, server_of(backend)), backend.id))
        });
        let backend_by_server: BTreeMap<_, BackendId> = backend_by_server.collect();
        let mut stale_entries = Vec::new();
        for entry in self.maps.affinity.map.iter() {
            let (client, affinity) = self.maps.affinity.add_map_name_to_error(entry)?;
            let backends = allowed.get(&client.service_index);
            if backends.is_none_or(|backends| !backends.contains(&affinity.backend())) {
                stale_entries.push((client, affinity));
            }
        }
        for (client, affinity) in stale_entries {
            let service = client.service_index;
            let is_same_service = before.service_names.is_empty()
                || before.service_names.get(&service) == image.service_names.get(&service);
            let previous = before.backends.get(&affinity.backend().index());
            let previous =
                previous.filter(|backend| is_same_service && backend.has_id(affinity.backend()));
            match previous.and_then(|backend| backend_by_server.get(&(service, server_of(backend))))
            {
                Some(&backend) => {
                    let entry = SessionAffinityEntry::new(backend, affinity.expires_at_tick());
                    self.maps.affinity.insert(client, entry)?;
                }
                None => self.maps.affinity.remove(&client)?,
            }
        }
        Ok(())
    }
}
