//! Computes the differences between the current and the desired map contents.

use std::collections::BTreeSet;

use imbl::{OrdMap, ordmap::DiffItem};
use lb_common::Addr;
use lb_compile::image::MapImage;
use serde::Serialize;

/// The number of entries that one call of `Datapath::apply` wrote, per map.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct MapWriteCounts {
    /// Number of addresses added, changed or removed.
    pub addresses: usize,
    /// Number of frontends added, changed or removed, including those for socket-level translation.
    pub frontends: usize,
    /// Number of services switched to another backend lookup table.
    pub services: usize,
    /// Number of slots written.
    pub slots: usize,
    /// Number of backends added, changed or removed.
    pub backends: usize,
    /// Number of devices added, changed or removed.
    pub devices: usize,
    /// Number of source ranges added or removed.
    #[serde(rename = "sources")]
    pub source_ranges: usize,
}

impl MapWriteCounts {
    /// Returns the total number of writes across all maps.
    pub fn total(&self) -> usize {
        let Self {
            addresses,
            frontends,
            services,
            slots,
            backends,
            devices,
            source_ranges,
        } = self;
        addresses + frontends + services + slots + backends + devices + source_ranges
    }
}

/// The current and the desired contents of the BPF maps, which together define one update.
pub(crate) struct MapContentsChange<'a> {
    pub(crate) before: MapImage,
    pub(crate) desired: &'a MapImage,
}

impl MapContentsChange<'_> {
    /// Returns the addresses whose frontends or roles differ.
    pub(crate) fn list_addresses_of_changed_frontends(&self) -> BTreeSet<Addr> {
        let Self { before, desired } = self;
        diff_keys(&before.frontends, &desired.frontends)
            .chain(diff_keys(
                &before.socket_lb_frontends,
                &desired.socket_lb_frontends,
            ))
            .map(|frontend| frontend.addr)
            .chain(diff_keys(&before.addresses, &desired.addresses))
            .collect()
    }
}

fn diff_keys<K: Ord + Copy, V: PartialEq>(
    before: &OrdMap<K, V>,
    desired: &OrdMap<K, V>,
) -> impl Iterator<Item = K> {
    before.diff(desired).map(|item| match item {
        DiffItem::Add(key, _) | DiffItem::Remove(key, _) => *key,
        DiffItem::Update { new, .. } => *new.0,
    })
}

/// Returns the keys that are in `before` but not in `desired`.
pub(crate) fn removed_keys<K: Ord + Copy, V: PartialEq>(
    before: &OrdMap<K, V>,
    desired: &OrdMap<K, V>,
) -> Vec<K> {
    let removed = before.diff(desired).filter_map(|item| match item {
        DiffItem::Remove(&key, _) => Some(key),
        DiffItem::Add(..) | DiffItem::Update { .. } => None,
    });
    removed.collect()
}

/// Returns the entries of `desired` that are missing from `before` or have a different value there.
pub(crate) fn changed_entries<K: Ord + Copy, V: PartialEq + Clone>(
    before: &OrdMap<K, V>,
    desired: &OrdMap<K, V>,
) -> Vec<(K, V)> {
    let changed = before.diff(desired).filter_map(|item| match item {
        DiffItem::Add(key, value) => Some((*key, value.clone())),
        DiffItem::Update { new, .. } => Some((*new.0, new.1.clone())),
        DiffItem::Remove(..) => None,
    });
    changed.collect()
}
