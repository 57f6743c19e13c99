//! The capacities of the maps that start small and grow with need.
//!
//! Apart from the flow tables, each has only an initial and a maximum size, because every resize is expensive:
//! all programs must pass the verifier again. The maps of a [`MapGroup`] grow together.
//!
//! A map of maps would let the agent swap a table in one step, but every lookup of every packet
//! would pay for the indirection.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use aya::maps::MapInfo;
use lb_common::{
    config,
    flow_table::{WAYS, flow_bucket_count, reply_bucket_count},
};
use lb_model::DesiredState;

use super::{
    dirs,
    spec::{MapGroup, MapSpec},
    table,
};
use crate::error::{DatapathError, Result};

/// The number of online CPUs above which the LRU maps start at their largest size. Each CPU reserves
/// up to 128 free entries, so a small map would evict entries while it is still almost empty.
const MAX_CPUS_FOR_SMALL_LRU_MAPS: usize = 16;

/// Returns the number of CPUs for which the kernel allocates the per-CPU maps.
pub(crate) fn count_possible_cpus() -> u64 {
    aya::util::nr_cpus().map_or(1, |count| count.get().into())
}

impl MapGroup {
    /// Every group of BPF maps that grow together.
    pub const ALL: [Self; 4] = [Self::Flows, Self::Connections, Self::Services, Self::Slots];

    /// Estimates which groups of BPF maps are too small at their initial size for the services of
    /// `desired`. Preallocating them saves an agent a resize during its start.
    pub fn estimate_groups_too_small_for(
        desired: &DesiredState,
    ) -> impl Iterator<Item = Self> + use<> {
        let (mut frontends, mut backends, mut slots) = (0, 0, 0);
        for service in desired.services.values() {
            frontends += 1.max(service.frontends.len() + service.cluster_ip_frontends.len());
            backends += service.endpoints.len();
            if service.algorithm.is_hash_based() {
                slots += service.maglev_slots as usize;
            }
        }
        let demands = [
            (Self::Services, frontends, config::MAX_FRONTENDS),
            (Self::Services, backends, config::MAX_BACKENDS),
            // Each table needs room for its replacement.
            (Self::Slots, 2 * slots, config::MAX_SLOTS),
        ];
        let outgrown = demands.into_iter();
        outgrown
            .filter(|(group, demand, largest)| *demand > group.initial_capacity(*largest))
            .map(|(group, ..)| group)
    }

    /// Returns the group that this machine has too many CPUs to start small.
    pub(crate) fn find_preallocated_for_cpus() -> Option<Self> {
        let has_few_cpus =
            aya::util::online_cpus().is_ok_and(|cpus| cpus.len() <= MAX_CPUS_FOR_SMALL_LRU_MAPS);
        (!has_few_cpus).then_some(Self::Connections)
    }

    /// Returns a description of this group of maps, for log messages.
    pub(crate) const fn description(self) -> &'static str {
        match self {
            Self::Flows => "the flow table",
            Self::Connections => "the maps of host flows and affinities",
            Self::Services => "the maps of services and backends",
            Self::Slots => "the slot tables",
        }
    }

    const fn initial_capacity(self, largest: usize) -> usize {
        match self {
            Self::Flows | Self::Connections | Self::Slots => largest / 8,
            Self::Services => largest / 16,
        }
    }
}

/// The capacity of each growing map and of the flow tables, by map name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct MapCapacities(BTreeMap<&'static str, u32>);

impl MapCapacities {
    /// Returns the capacities of the maps below `pin_dir`, and chooses those of the missing ones. The
    /// `preallocated` groups start at their largest size.
    pub(crate) fn read_pinned_or_choose_initial(
        pin_dir: &Path,
        preallocated: &BTreeSet<MapGroup>,
        initial_flows: u32,
        max_flows: u32,
    ) -> Result<Self> {
        let mut full_groups = preallocated.clone();
        let flows = match preallocated.contains(&MapGroup::Flows) {
            true => max_flows,
            false => max_flows.min(initial_flows),
        };
        let buckets =
            read_pinned_capacity(pin_dir, &table::FLOWS)?.unwrap_or(flow_bucket_count(flows));
        if buckets >= flow_bucket_count(max_flows)
            || buckets > flow_bucket_count(config::INITIAL_FLOWS as u32)
        {
            full_groups.insert(MapGroup::Flows);
        }
        full_groups.extend(MapGroup::find_preallocated_for_cpus());
        let mut capacities = Self(BTreeMap::new());
        for (map, group, largest) in list_growing_maps() {
            if let Some(capacity) = read_pinned_capacity(pin_dir, map)? {
                capacities.0.insert(map.name, capacity);
                full_groups.extend((capacity as usize == largest).then_some(group));
            }
        }
        for (map, group, largest) in list_growing_maps() {
            let capacity = match full_groups.contains(&group) {
                true => largest,
                false => group.initial_capacity(largest),
            };
            capacities.0.entry(map.name).or_insert(capacity as u32);
        }
        capacities.set_flow_table_bucket_count(buckets);
        Ok(capacities)
    }

    /// Returns the capacity of a growing map or flow table, and 0 for any other map.
    pub(crate) fn get(&self, map: &MapSpec) -> u32 {
        self.0.get(map.name).copied().unwrap_or_default()
    }

    pub(crate) fn flow_table_bucket_count(&self) -> u32 {
        self.get(&table::FLOWS)
    }

    /// Returns whether all maps of `group` have their largest capacity. The flow tables are not
    /// checked.
    pub(crate) fn is_full_size(&self, group: MapGroup) -> bool {
        let mut maps = list_growing_maps().filter(|(_, own_group, _)| *own_group == group);
        maps.all(|(map, _, largest)| self.get(map) as usize == largest)
    }

    /// Returns the capacities of all maps after the maps in `groups` have been resized to their maximum,
    /// and the flow tables among them for `flows`.
    pub(crate) fn with_max_capacity_for(&self, groups: &BTreeSet<MapGroup>, flows: u32) -> Self {
        let mut resized = self.clone();
        let maps = list_growing_maps().filter(|(_, group, _)| groups.contains(group));
        let largest = maps.map(|(map, _, largest)| (map.name, largest as u32));
        resized.0.extend(largest);
        if groups.contains(&MapGroup::Flows) {
            resized.set_flow_table_bucket_count(flow_bucket_count(flows));
        }
        resized
    }

    fn set_flow_table_bucket_count(&mut self, buckets: u32) {
        self.0.extend([
            (table::FLOWS.name, buckets),
            (table::FLOW_TUPLES.name, buckets * WAYS),
            (table::REPLIES.name, reply_bucket_count(buckets)),
        ]);
    }
}

/// Iterates over the growing maps other than the flow tables, each with its group and largest capacity.
fn list_growing_maps() -> impl Iterator<Item = (&'static MapSpec, MapGroup, usize)> {
    let maps = table::ALL.iter();
    maps.filter_map(|map| {
        map.growth_group_and_max_capacity
            .map(|(group, largest)| (map, group, largest))
    })
}

/// Returns the capacity of `map`, or `None` if it is not pinned.
pub(super) fn read_pinned_capacity(pin_dir: &Path, map: &MapSpec) -> Result<Option<u32>> {
    let pin = dirs::pin_path(pin_dir, map);
    if !pin.exists() {
        return Ok(None);
    }
    let info = MapInfo::from_pin(pin).map_err(DatapathError::from_map_error(map.name))?;
    Ok(Some(map.element_size.map_or(info.max_entries(), |size| {
        info.value_size() / size
    })))
}
