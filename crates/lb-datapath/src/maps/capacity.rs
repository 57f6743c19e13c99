//! The capacities of the maps that start small and grow with need.
//!
//! Apart from the flow tables, each has only the few sizes of [`MapSize`], because every resize is expensive:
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
    spec::{MapGroup, MapSize, MapSpec},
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
    pub const ALL: [Self; 5] = [
        Self::Flows,
        Self::Connections,
        Self::Affinity,
        Self::Services,
        Self::Slots,
    ];

    /// Estimates which groups of BPF maps need their largest size for the services of `desired`. Preallocating them
    /// saves an agent a resize during its start.
    pub fn estimate_groups_too_small_for(desired: &DesiredState) -> Vec<Self> {
        let demands = estimate_demands(desired).into_iter();
        let outgrown = demands
            .filter(|(group, demand, largest)| *demand > group.capacity(MapSize::Medium, *largest));
        outgrown.map(|(group, ..)| group).collect()
    }

    /// Estimates which groups of BPF maps can start small, with room for four times the services of `desired`.
    pub fn estimate_small_groups_for(desired: &DesiredState) -> BTreeSet<Self> {
        let mut small = BTreeSet::from([Self::Affinity, Self::Services, Self::Slots]);
        for (group, demand, largest) in estimate_demands(desired) {
            if 4 * demand > group.capacity(MapSize::Small, largest) {
                small.remove(&group);
            }
        }
        if (desired.services.values()).any(|service| service.affinity_timeout.is_some()) {
            small.remove(&Self::Affinity);
        }
        // A service that is advertised by BGP gets a Maglev table by default.
        if !desired.bgp_peers.is_empty() {
            small.remove(&Self::Slots);
        }
        small
    }

    /// Returns the groups that this machine has too many CPUs to start small.
    pub(crate) fn list_preallocated_for_cpus() -> &'static [Self] {
        match aya::util::online_cpus() {
            Ok(cpus) if cpus.len() <= MAX_CPUS_FOR_SMALL_LRU_MAPS => &[],
            _ => &[Self::Connections, Self::Affinity],
        }
    }

    /// Returns a description of this group of maps, for log messages.
    pub(crate) const fn description(self) -> &'static str {
        match self {
            Self::Flows => "the flow table",
            Self::Connections => "the maps of host flows",
            Self::Affinity => "the map of affinities",
            Self::Services => "the maps of services and backends",
            Self::Slots => "the slot tables",
        }
    }

    /// Returns the capacity at `size` of this group's map whose largest capacity is `largest`.
    pub(crate) const fn capacity(self, size: MapSize, largest: usize) -> usize {
        largest
            / match (size, self) {
                (MapSize::Largest, _) => 1,
                (MapSize::Small, Self::Affinity | Self::Services | Self::Slots) => 64,
                (MapSize::Medium, Self::Services) => 16,
                _ => 8,
            }
    }
}

/// Returns the entries that the services of `desired` need of some maps, each with its group and largest capacity.
fn estimate_demands(desired: &DesiredState) -> [(MapGroup, usize, usize); 3] {
    let (mut frontends, mut backends, mut slots) = (0, 0, 0);
    for service in desired.services.values() {
        frontends += 1.max(service.frontends.len() + service.cluster_ip_frontends.len());
        backends += service.endpoints.len();
        slots += match service.algorithm.is_hash_based() {
            true => service.maglev_slots as usize,
            false => service.endpoints.len(),
        };
    }
    [
        (MapGroup::Services, frontends, config::MAX_FRONTENDS),
        (MapGroup::Services, backends, config::MAX_BACKENDS),
        // Each table needs room for its replacement.
        (MapGroup::Slots, 2 * slots, config::MAX_SLOTS),
    ]
}

/// A size for some groups of maps.
pub(crate) type GroupSizes = BTreeMap<MapGroup, MapSize>;

/// The capacity of each growing map and of the flow tables, by map name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct MapCapacities(BTreeMap<&'static str, u32>);

impl MapCapacities {
    /// Returns the capacities of the maps below `pin_dir`, and chooses those of the missing ones. The `preallocated`
    /// groups start at their largest size, and the `small` ones at their smallest.
    pub(crate) fn read_pinned_or_choose_initial(
        pin_dir: &Path,
        preallocated: &BTreeSet<MapGroup>,
        small: &BTreeSet<MapGroup>,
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
        full_groups.extend(MapGroup::list_preallocated_for_cpus());
        let (mut capacities, mut pinned_sizes) = (Self(BTreeMap::new()), GroupSizes::new());
        for (map, group, largest) in list_growing_maps() {
            if let Some(capacity) = read_pinned_capacity(pin_dir, map)? {
                capacities.0.insert(map.name, capacity);
                let mut sizes = MapSize::ALL.into_iter();
                let size = sizes.find(|size| group.capacity(*size, largest) >= capacity as usize);
                let largest_so_far = pinned_sizes.entry(group).or_insert(MapSize::Small);
                *largest_so_far = size.unwrap_or(MapSize::Largest).max(*largest_so_far);
            }
        }
        for (map, group, largest) in list_growing_maps() {
            let size = match pinned_sizes.get(&group) {
                _ if full_groups.contains(&group) => MapSize::Largest,
                Some(size) => *size,
                None if small.contains(&group) => MapSize::Small,
                None => MapSize::Medium,
            };
            let capacity = group.capacity(size, largest) as u32;
            capacities.0.entry(map.name).or_insert(capacity);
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

    /// Returns whether all maps of `group` have at least `size`. The flow tables are not checked.
    pub(crate) fn has_size(&self, group: MapGroup, size: MapSize) -> bool {
        let mut maps = list_growing_maps().filter(|(_, own_group, _)| *own_group == group);
        maps.all(|(map, _, largest)| self.get(map) as usize >= group.capacity(size, largest))
    }

    pub(crate) fn is_full_size(&self, group: MapGroup) -> bool {
        self.has_size(group, MapSize::Largest)
    }

    /// Returns the capacities of all maps after some groups have grown to `sizes`, and the flow tables among them for
    /// `flows`.
    pub(crate) fn with_sizes(&self, sizes: &GroupSizes, flows: u32) -> Self {
        let mut resized = self.clone();
        for (map, group, largest) in list_growing_maps() {
            if let Some(size) = sizes.get(&group) {
                let capacity = self.get(map).max(group.capacity(*size, largest) as u32);
                resized.0.insert(map.name, capacity);
            }
        }
        if sizes.contains_key(&MapGroup::Flows) {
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
