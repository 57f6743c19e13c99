//! Image → maps: writes the difference, in an order in which every packet finds either
//! the old service or the new one.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use imbl::{OrdMap, OrdSet};
use lb_common::{
    Backend, BackendId, Claim, Slot, SlotTable, config,
    service::{former_table, handover_table},
};

use super::{
    Datapath, GoneFlows, Result, claims, clients,
    diff::{Applied, Change, absent, differing},
    drain_window::{Generations, slots},
    load::Maps,
};
use crate::compile::image::{Backends, InUse, MapImage, Network, spread};

/// How long what was given up is not given out again: far longer than any program run.
const REST: Duration = Duration::from_secs(2);

/// What the maps hold that is not kept beside them in [`Maps`]; read off them when they are opened
/// and kept up with every write.
#[derive(Default)]
pub(super) struct Live {
    pub(super) sources: OrdSet<Network>,
    pub(super) services: OrdMap<u32, SlotTable>,
    pub(super) backends: Backends,
    pub(super) claims: BTreeSet<Claim>,
    pub(super) generations: Generations,
    /// The image that was applied last, which may be told from the next one without looking at all;
    /// none where not all of it was written.
    applied: Option<MapImage>,
    /// Whether the filter may let packets through that concern nobody any more.
    pub(super) filter_is_wide: bool,
    /// Backends that are gone, until [`Datapath::stranded`] asks for them.
    pub(super) gone: Vec<Backend>,
    /// Services that have backends again, until then.
    pub(super) served: BTreeSet<u32>,
    resting_backends: BTreeMap<u32, Instant>,
    resting_services: BTreeMap<u32, Instant>,
    resting_slots: Vec<(SlotTable, Instant)>,
}

impl Live {
    pub(super) fn read(maps: &mut Maps) -> Result<Self> {
        maps.read()?;
        let mut live = Self {
            filter_is_wide: true,
            claims: claims::read(maps)?,
            sources: clients::sources(maps)?,
            ..Self::default()
        };
        let by_packets = maps.frontends.live.values().map(|entry| entry.service());
        for service in by_packets.chain(maps.internal.live.values().copied()) {
            let table = SlotTable(maps.services.get(service as usize));
            live.services.insert(service, table);
            let index = handover_table(service);
            let table = SlotTable(maps.services.get(index as usize));
            if !table.is_empty() {
                live.services.insert(index, table);
            }
        }
        let backends = maps.backends.map.iter();
        let backends: std::result::Result<Vec<_>, _> = backends
            .filter(|it| it.as_ref().map_or(true, |it| it.id != BackendId::NONE))
            .collect();
        live.backends = maps.backends.told(backends)?.into_iter().collect();
        live.generations = Generations::read(maps, &live.services);
        Ok(live)
    }

    fn wake(&mut self) {
        let rested = |since: &Instant| since.elapsed() < REST;
        self.resting_backends.retain(|_, since| rested(since));
        self.resting_services.retain(|_, since| rested(since));
        self.resting_slots.retain(|(_, since)| rested(since));
    }
}

impl Datapath {
    /// Takes the maps for new ones, where a test has emptied them.
    pub fn start_over(&mut self) {
        self.live = Live::default();
        self.hold(&MapImage::default());
        self.maps.primaries.live.clear();
        self.maps.devices.live.clear();
        self.maps.formers.live.clear();
        self.maps.peers.live.clear();
        self.live.applied = None;
    }

    /// What must keep its number: the input of `compile` beside what is desired.
    pub fn in_use(&mut self) -> InUse {
        self.live.wake();
        let live = &self.live;
        let resting = live.resting_slots.iter().map(|(table, _)| table);
        let resting = resting.chain(live.generations.former_tables());
        InUse {
            addresses: self.maps.addresses.live.clone(),
            frontends: self.maps.frontends.live.clone(),
            internal: self.maps.internal.live.clone(),
            services: live.services.clone(),
            backends: live.backends.clone(),
            resting_backends: live.resting_backends.keys().copied().collect(),
            resting_services: live.resting_services.keys().copied().collect(),
            resting_slots: resting.map(|table| (table.offset(), table.len())).collect(),
            primaries: self.maps.primaries.live.clone(),
            leaves_gone: self.options.gone_flows == GoneFlows::Leave,
        }
    }

    /// What the maps hold, as far as they tell: services have no names.
    pub fn live_image(&self) -> MapImage {
        let live = &self.live;
        let tables = live.services.values().filter(|table| !table.is_empty());
        let backends = live.backends.by_index().iter();
        MapImage {
            tables: tables
                .map(|table| {
                    let slots = slots(table).map(|index| self.slot(index).wanted());
                    (table.offset(), slots.collect::<Arc<[Slot]>>())
                })
                .collect(),
            backends: backends
                .filter(|(_, backend)| backend.alive != 0)
                .map(|(&index, &backend)| (index, backend))
                .collect(),
            ..self.held()
        }
    }

    /// What is to be told from an image that is wanted.
    pub(super) fn held(&self) -> MapImage {
        MapImage {
            addresses: self.maps.addresses.live.clone(),
            frontends: self.maps.frontends.live.clone(),
            node_ports: self.maps.node_ports.live.clone(),
            internal: self.maps.internal.live.clone(),
            sources: self.live.sources.clone(),
            services: self.live.services.clone(),
            backends: self.live.backends.by_index().clone(),
            primaries: self.maps.primaries.live.clone(),
            devices: self.maps.devices.live.clone(),
            peers: self.maps.peers.live.clone(),
            ..MapImage::default()
        }
    }

    /// Remembers that all of an image was written, with one copy of what is the same here and there.
    fn hold(&mut self, image: &MapImage) {
        let Self { maps, live, .. } = self;
        maps.addresses.live.clone_from(&image.addresses);
        maps.frontends.live.clone_from(&image.frontends);
        maps.node_ports.live.clone_from(&image.node_ports);
        maps.internal.live.clone_from(&image.internal);
        live.sources.clone_from(&image.sources);
        live.services.clone_from(&image.services);
        // Those of backends that are gone are more, for some seconds.
        if maps.primaries.live.len() == image.primaries.len() {
            maps.primaries.live.clone_from(&image.primaries);
        }
        live.applied = Some(image.clone());
    }

    /// The slot of this index.
    pub(super) fn slot(&self, index: u32) -> Slot {
        Slot(self.maps.slots.get(index as usize))
    }

    /// Makes the maps hold `image`. Applying the same image again writes nothing. What is to
    /// follow with time does so by [`Self::settle`].
    ///
    /// What is new is filled before anything points to it, and what is old is taken
    /// away after nothing does: devices, backends, slots, services, frontends,
    /// addresses, and back.
    pub fn apply(&mut self, image: &MapImage) -> Result<Applied> {
        let mut applied = Applied::default();
        let before = self.live.applied.take();
        let change = &Change {
            before: before.unwrap_or_else(|| self.held()),
            image,
        };
        let before = &change.before;
        self.open_filter(change);
        self.set_near_sources(image);
        let devices = differing(&before.devices, &image.devices);
        applied.devices += self.maps.devices.put(devices)?;
        self.set_near();
        let peers = differing(&before.peers, &image.peers);
        applied.addresses += self.maps.peers.put(peers)?;
        applied.backends += self.add_backends(change)?;
        if applied.backends > 0 {
            // Before any slot names them.
            self.forget_hops();
        }
        // What replies are restored to, before any backend counts on it.
        let primaries = differing(&before.primaries, &image.primaries);
        applied.backends += self.maps.primaries.put(primaries)?;
        applied.sources += self.add_sources(change)?;
        applied.services += self.set_affinity(change)?;
        applied.slots += self.store_slots(change);
        applied.services += self.switch_services(change)?;
        self.exchange_frontends(change, &mut applied)?;
        // Sockets find services whose slots are in place.
        let internal = &mut self.maps.internal;
        applied.frontends += internal.follow(&before.internal, &image.internal)?;
        applied.sources += self.remove_sources(change)?;
        self.guard_sockets(false)?;
        applied.services += self.retire_services(change);
        self.forget_clients(change, &applied)?;
        applied.backends += self.retire_backends(change)?;
        self.let_primaries_go(change);
        let gone = absent(&before.devices, &image.devices);
        applied.devices += self.maps.devices.remove(gone)?;
        let gone = absent(&before.peers, &image.peers);
        applied.addresses += self.maps.peers.remove(gone)?;
        self.set_near();
        self.hold(image);
        Ok(applied)
    }

    fn add_backends(&mut self, change: &Change<'_>) -> Result<usize> {
        self.forget_learning(change.image);
        let backends = differing(&change.before.backends, &change.image.backends);
        let mut count = 0;
        // In whichever order to the programs: nothing names them yet.
        for (index, backend) in spread(backends) {
            let live = self.live.backends.get(index).copied();
            let backend = self.learning(&backend);
            if live == Some(backend) {
                continue;
            }
            if live.is_none_or(|live| live.id != backend.id) {
                self.maps.backend_stats.clear(index)?;
            }
            self.set_backend(backend)?;
            count += 1;
        }
        Ok(count)
    }

    pub(super) fn set_backend(&mut self, backend: Backend) -> Result<()> {
        self.maps.backends.set(backend.id.index(), backend)?;
        self.live.backends.insert(backend);
        Ok(())
    }

    fn switch_services(&mut self, change: &Change<'_>) -> Result<usize> {
        let mut count = 0;
        for (index, table) in differing(&change.before.services, &change.image.services) {
            let old = self.live.services.get(&index).copied();
            if !table.is_empty() && old.is_none_or(SlotTable::is_empty) {
                self.live.served.insert(index);
            }
            if old == Some(table) {
                continue;
            }
            if old.is_none() {
                if index < config::MAX_SERVICES as u32 {
                    self.maps.service_stats.clear(index)?;
                    // Whatever a former owner of the index left, if its agent was killed.
                    for further in [handover_table(index), former_table(index)] {
                        let none = SlotTable::default();
                        self.maps.services.set(further as usize, none.0);
                    }
                }
                self.maps.turns.set(index, 0)?;
            }
            let kept = old.is_some_and(|old| self.keep_former(index, old, table));
            self.maps.services.set(index as usize, table.0);
            self.live.services.insert(index, table);
            if let Some(old) = old.filter(|old| !kept && old.offset() != table.offset()) {
                self.rest_slots(old);
            }
            count += 1;
        }
        Ok(count)
    }

    pub(super) fn rest_slots(&mut self, old: SlotTable) {
        if !old.is_empty() {
            self.live.generations.forget(old);
            self.live.resting_slots.push((old, Instant::now()));
        }
    }

    fn exchange_frontends(&mut self, change: &Change<'_>, applied: &mut Applied) -> Result<()> {
        let Change { before, image } = change;
        if before.frontends == image.frontends {
            return self.store_frontends(change, applied);
        }
        let is_new = |(frontend, _): &(_, _)| !before.frontends.contains_key(frontend);
        let adds = differing(&before.frontends, &image.frontends)
            .iter()
            .any(is_new);
        let takes_over = adds && self.adopt_host_flows(image);
        self.set_near_frontends(Some(change.image));
        let stored = self.store_frontends(change, applied);
        // Whatever of it has failed, what is there is found.
        self.set_near_frontends(None);
        if takes_over {
            // Netfilter has accepted further connections until the frontends were stored.
            self.adopt_host_flows(image);
        }
        stored
    }

    /// An address is known before its frontends are, and forgotten after them: a packet to an
    /// unknown frontend of a known VIP is dropped, not misdirected.
    fn store_frontends(&mut self, change: &Change<'_>, applied: &mut Applied) -> Result<()> {
        let (Change { before, image }, maps) = (change, &mut self.maps);
        let addresses = differing(&before.addresses, &image.addresses).into_iter();
        let (changed, new) = addresses.partition(|it| maps.addresses.live.contains_key(&it.0));
        applied.addresses += maps.addresses.put(new)?;
        maps.node_ports
            .put(differing(&before.node_ports, &image.node_ports))?;
        applied.frontends += maps.frontends.follow(&before.frontends, &image.frontends)?;
        maps.node_ports
            .remove(absent(&before.node_ports, &image.node_ports))?;
        applied.addresses += maps.addresses.put(changed)?;
        let gone = absent(&before.addresses, &image.addresses);
        applied.addresses += maps.addresses.remove(gone)?;
        Ok(())
    }

    fn retire_services(&mut self, change: &Change<'_>) -> usize {
        let gone = absent(&change.before.services, &change.image.services);
        for &index in &gone {
            let empty = SlotTable::default();
            self.forget_former(index);
            self.maps.services.set(index as usize, empty.0);
            if let Some(old) = self.live.services.remove(&index) {
                self.rest_slots(old);
            }
            self.live.resting_services.insert(index, Instant::now());
        }
        gone.len()
    }

    fn retire_backends(&mut self, change: &Change<'_>) -> Result<usize> {
        let mut count = 0;
        for index in absent(&change.before.backends, &change.image.backends) {
            let live = self.live.backends.get(index).filter(|it| it.alive != 0);
            let Some(dead) = live.map(Backend::retired) else {
                continue;
            };
            self.set_backend(dead)?;
            self.live.gone.push(dead);
            self.live.resting_backends.insert(index, Instant::now());
            // Another one that has its index must wait for a window of its own.
            self.live.generations.learning.remove(&index);
            count += 1;
        }
        Ok(count)
    }
}

const _: () = assert!(config::MAX_BACKENDS <= 1 << BackendId::INDEX_BITS);
