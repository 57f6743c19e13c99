//! What services know of their clients: who may use them, and where they were last.

use std::collections::{BTreeMap, BTreeSet};

use aya::maps::lpm_trie::Key;
use imbl::{OrdSet, ordset::DiffItem};
use lb_common::{BackendId, Slot};

use super::{
    Datapath, Result,
    diff::{Applied, Change, differing},
    load::Maps,
    named_map::unless_gone,
};
use crate::compile::image::Network;

fn key(network: &Network) -> Key<lb_common::Client> {
    Key::new(network.bits, network.client)
}

/// The networks in map `SOURCES`.
pub(super) fn sources(maps: &Maps) -> Result<OrdSet<Network>> {
    let entries = maps.sources.map.iter();
    let networks = entries.map(|entry| {
        let (key, _) = maps.sources.told(entry)?;
        Ok(Network {
            bits: key.prefix_len(),
            client: key.data(),
        })
    });
    networks.collect()
}

impl Datapath {
    /// Admits new networks: before any frontend is guarded.
    pub(super) fn add_sources(&mut self, change: &Change<'_>) -> Result<usize> {
        let mut count = 0;
        for difference in change.before.sources.diff(&change.image.sources) {
            if let DiffItem::Add(network) = difference {
                let inserted = self.maps.sources.map.insert(&key(network), 0, 0);
                self.maps.sources.told(inserted)?;
                self.live.sources.insert(*network);
                count += 1;
            }
        }
        Ok(count)
    }

    /// Admits networks no more: after the frontends that were open to them.
    pub(super) fn remove_sources(&mut self, change: &Change<'_>) -> Result<usize> {
        let mut count = 0;
        for difference in change.before.sources.diff(&change.image.sources) {
            if let DiffItem::Remove(network) = difference {
                let removed = self.maps.sources.map.remove(&key(network));
                self.maps.sources.told(unless_gone(removed))?;
                self.live.sources.remove(network);
                count += 1;
            }
        }
        Ok(count)
    }

    /// Sets how long clients come back to their backends: before their services know
    /// that they do.
    pub(super) fn set_affinity(&mut self, change: &Change<'_>) -> Result<usize> {
        let mut count = 0;
        for (service, ticks) in differing(&change.before.affinity, &change.image.affinity) {
            if self.maps.affinity_ticks.get(service)? != ticks {
                self.maps.affinity_ticks.set(service, ticks)?;
                count += 1;
            }
        }
        Ok(count)
    }

    /// Makes clients forget backends that are not their service's any more: an index
    /// that another service had, or a backend that goes on serving others. After the
    /// services that go have gone: an index rests before it is given out again, and is
    /// then as good as new.
    pub(super) fn forget_clients(&mut self, change: &Change<'_>, applied: &Applied) -> Result<()> {
        let Change { before, image } = change;
        // No service has affinity, nor had any; of an earlier agent's that is not known, and an image
        // that was read off the maps has no names.
        let none =
            before.affinity.is_empty() && image.affinity.is_empty() && !before.names.is_empty();
        if none || applied.services + applied.slots == 0 {
            return Ok(());
        }
        let table = |service: &u32| -> BTreeSet<BackendId> {
            // The place of an empty one is some other's.
            let place = image.services.get(service).filter(|it| !it.is_empty());
            let slots = place.and_then(|table| image.tables.get(&table.offset()));
            let slots = slots.into_iter().flat_map(|slots| slots.iter());
            slots.copied().map(Slot::current).collect()
        };
        let allowed: BTreeMap<u32, BTreeSet<BackendId>> = image
            .affinity
            .keys()
            .map(|service| (*service, table(service)))
            .collect();
        let mut strangers = Vec::new();
        for entry in self.maps.affinity.map.iter() {
            let (client, last) = self.maps.affinity.told(entry)?;
            let backends = allowed.get(&client.service);
            if backends.is_none_or(|backends| !backends.contains(&last.backend())) {
                strangers.push(client);
            }
        }
        for client in strangers {
            self.maps.affinity.remove(&client)?;
        }
        Ok(())
    }
}
