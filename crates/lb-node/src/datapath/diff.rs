//! What differs between what there was and what is wanted.

use imbl::{OrdMap, ordmap::DiffItem};
use serde::Serialize;

use crate::compile::image::MapImage;

/// How many values an [`super::Datapath::apply`] wrote, by map.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Applied {
    /// Addresses added, changed or removed.
    pub addresses: usize,
    /// Frontends added, changed or removed, those of packets and those of sockets.
    pub frontends: usize,
    /// Services switched to another slot table.
    pub services: usize,
    /// Slots stored.
    pub slots: usize,
    /// Backends added, changed or retired.
    pub backends: usize,
    /// Devices added, changed or removed.
    pub devices: usize,
    /// Networks admitted to a service, or no more.
    pub sources: usize,
}

impl Applied {
    /// All writes.
    pub fn total(&self) -> usize {
        let Self {
            addresses,
            frontends,
            services,
            slots,
            backends,
            devices,
            sources,
        } = self;
        addresses + frontends + services + slots + backends + devices + sources
    }
}

/// From what the maps hold to what they shall.
pub(super) struct Change<'a> {
    pub(super) before: MapImage,
    pub(super) image: &'a MapImage,
}

/// What there was before and is wanted no more.
pub(super) fn absent<K: Ord + Copy, V: PartialEq>(
    before: &OrdMap<K, V>,
    wanted: &OrdMap<K, V>,
) -> Vec<K> {
    let gone = before.diff(wanted).filter_map(|it| match it {
        DiffItem::Remove(&key, _) => Some(key),
        DiffItem::Add(..) | DiffItem::Update { .. } => None,
    });
    gone.collect()
}

/// What is wanted and was not there before, or as something else.
pub(super) fn differing<K: Ord + Copy, V: PartialEq + Clone>(
    before: &OrdMap<K, V>,
    wanted: &OrdMap<K, V>,
) -> Vec<(K, V)> {
    let differing = before.diff(wanted).filter_map(|it| match it {
        DiffItem::Add(key, value) => Some((*key, value.clone())),
        DiffItem::Update { new, .. } => Some((*new.0, new.1.clone())),
        DiffItem::Remove(..) => None,
    });
    differing.collect()
}
