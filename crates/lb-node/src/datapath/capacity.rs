//! The capacities of the maps that start small and grow with need.
//!
//! Each such map has two sizes, because a resize verifies all programs again. The maps of a
//! [`MapGroup`] grow together.

use std::collections::{BTreeMap, BTreeSet};

use aya::maps::MapInfo;
use lb_common::{
    FULL_CAPACITY_ABI_VERSION, Slot, config,
    flow_table::{WAYS, flow_bucket_count, reply_bucket_count},
    stats::CounterId,
};
use lb_model::DesiredState;

use super::{
    DatapathError, Options, Result, flow_maps,
    map_dirs::{maps_dir, pinned_abi_version},
};

/// The name of the one map whose capacity is the length of its value.
pub(super) const SLOTS: &str = "SLOTS";

/// The number of online CPUs above which the LRU maps start at their largest size. Each CPU reserves
/// up to 128 free entries, so a small map would evict entries while it is still almost empty.
const MAX_CPUS_FOR_SMALL_LRU_MAPS: usize = 16;

/// A set of maps that grow together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MapGroup {
    /// The flow tables.
    Flows,
    /// The LRU maps of host flows, connections to pod IPs and session affinities.
    Connections,
    /// The maps with an entry for each address, frontend or backend.
    Services,
    /// The slots of the Maglev and round-robin tables.
    Slots,
    /// The map `SOCKETS`, which only earlier releases write.
    SocketsOfReleases,
}

/// The growing maps other than the flow tables, each with its group and largest capacity.
const GROWING_MAPS: [(&str, MapGroup, usize); 19] = {
    use MapGroup::{Connections, Services, Slots, SocketsOfReleases};
    [
        ("HOST_FLOWS", Connections, config::MAX_HOST_FLOWS),
        ("HOST_PORTS", Connections, config::MAX_HOST_FLOWS),
        ("DIRECT", Connections, config::MAX_POD_IP_CONNECTIONS),
        ("AFFINITY", Connections, config::MAX_AFFINITY_CLIENTS),
        ("ADDRESSES", Services, config::MAX_ADDRESSES),
        ("FRONTENDS", Services, config::MAX_FRONTENDS),
        ("NODE_PORTS", Services, config::MAX_FRONTENDS),
        ("INTERNAL", Services, config::MAX_SOCKET_FRONTENDS),
        ("CLUSTER_IPS", Services, config::MAX_SOCKET_FRONTENDS),
        ("BACKENDS", Services, config::MAX_BACKENDS),
        ("PORT_CURSORS", Services, config::MAX_BACKENDS),
        ("OPEN_FLOWS", Services, config::MAX_BACKENDS),
        ("TRAFFIC", Services, CounterId::SHARED_LEN),
        ("PRIMARIES", Services, config::MAX_LOCAL_BACKEND_ENTRIES),
        ("CLAIMS", Services, config::MAX_CLAIMS),
        ("FORMERS", Services, config::MAX_PREVIOUS_OWNERS),
        ("RESET_HOLDS", Services, config::MAX_RESET_HOLDS),
        (SLOTS, Slots, config::MAX_SLOTS),
        ("SOCKETS", SocketsOfReleases, config::MAX_SOCKETS),
    ]
};

impl MapGroup {
    /// All groups.
    pub const ALL: [Self; 5] = [
        Self::Flows,
        Self::Connections,
        Self::Services,
        Self::Slots,
        Self::SocketsOfReleases,
    ];

    /// Estimates which groups are too small at their initial size for the services of `desired`.
    /// Preallocating them saves an agent a resize during its start.
    pub fn outgrown_by_services(desired: &DesiredState) -> impl Iterator<Item = Self> + use<> {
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

    /// Returns the group of the growing map `name`. The flow tables are not looked up.
    pub(super) fn of_map(name: &str) -> Option<Self> {
        let mut maps = GROWING_MAPS.iter();
        maps.find(|(map, ..)| *map == name).map(|map| map.1)
    }

    /// Returns the name for messages.
    pub(super) const fn description(self) -> &'static str {
        match self {
            Self::Flows => "the flow table",
            Self::Connections => "the maps of host flows and affinities",
            Self::Services => "the maps of services and backends",
            Self::Slots => "the slot tables",
            Self::SocketsOfReleases => "the socket map",
        }
    }

    const fn initial_capacity(self, largest: usize) -> usize {
        match self {
            Self::Flows => config::INITIAL_FLOWS,
            Self::Connections | Self::Slots => largest / 8,
            Self::Services => largest / 16,
            Self::SocketsOfReleases => 1,
        }
    }
}

/// The capacity of each growing map and of the flow tables, by map name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Capacities(BTreeMap<&'static str, u32>);

impl Capacities {
    /// Returns the capacities of the pinned maps, and chooses those of the missing ones.
    pub(super) fn read_or_choose(options: &Options) -> Result<Self> {
        let dir = maps_dir(&options.pin_dir);
        let mut full_groups = options.preallocated.clone();
        if pinned_abi_version(&options.pin_dir) == FULL_CAPACITY_ABI_VERSION {
            full_groups.extend(GROWING_MAPS.map(|(_, group, _)| group));
        }
        if !aya::util::online_cpus().is_ok_and(|cpus| cpus.len() <= MAX_CPUS_FOR_SMALL_LRU_MAPS) {
            full_groups.insert(MapGroup::Connections);
        }
        let mut capacities = Self(BTreeMap::new());
        for (name, group, largest) in GROWING_MAPS {
            let pin = dir.join(name);
            if pin.exists() {
                let info = MapInfo::from_pin(pin).map_err(DatapathError::from_map_error(name))?;
                let capacity = match name {
                    SLOTS => info.value_size() / size_of::<Slot>() as u32,
                    _ => info.max_entries(),
                };
                capacities.0.insert(name, capacity);
                full_groups.extend((capacity as usize == largest).then_some(group));
            }
        }
        for (name, group, largest) in GROWING_MAPS {
            let capacity = match full_groups.contains(&group) {
                true => largest,
                false => group.initial_capacity(largest),
            };
            capacities.0.entry(name).or_insert(capacity as u32);
        }
        let flows = match full_groups.contains(&MapGroup::Flows) {
            true => options.max_flows,
            false => options.max_flows.min(config::INITIAL_FLOWS as u32),
        };
        let pinned_buckets = flow_maps::pinned_bucket_count(&dir)?;
        capacities.set_flow_buckets(pinned_buckets.unwrap_or(flow_bucket_count(flows)));
        Ok(capacities)
    }

    /// Returns whether the map `name` may be smaller than its declaration.
    pub(super) fn can_grow(name: &str) -> bool {
        MapGroup::of_map(name).is_some()
    }

    /// Returns the capacity of the growing map or flow table `name`.
    pub(super) fn get(&self, name: &str) -> u32 {
        self.0.get(name).copied().unwrap_or_default()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&'static str, u32)> {
        self.0.iter().map(|(name, capacity)| (*name, *capacity))
    }

    pub(super) fn flow_buckets(&self) -> u32 {
        self.get("FLOWS")
    }

    /// Returns whether all maps of a group other than the flow tables have their largest capacity.
    pub(super) fn is_full_size(&self, group: MapGroup) -> bool {
        let mut maps = GROWING_MAPS.iter().filter(|map| map.1 == group);
        maps.all(|(name, _, largest)| self.get(name) as usize == *largest)
    }

    /// Returns whether the maps qualify for [`FULL_CAPACITY_ABI_VERSION`].
    pub(super) fn are_known_to_releases(&self) -> bool {
        MapGroup::ALL.iter().all(|group| self.is_full_size(*group))
    }

    /// Returns the capacities after `groups` have been resized to their limits.
    pub(super) fn with_limits_for(&self, groups: &BTreeSet<MapGroup>, max_flows: u32) -> Self {
        let mut resized = self.clone();
        let maps = GROWING_MAPS.iter().filter(|map| groups.contains(&map.1));
        let largest = maps.map(|(name, _, largest)| (*name, *largest as u32));
        resized.0.extend(largest);
        if groups.contains(&MapGroup::Flows) {
            resized.set_flow_buckets(flow_bucket_count(max_flows));
        }
        resized
    }

    fn set_flow_buckets(&mut self, buckets: u32) {
        self.0.extend([
            ("FLOWS", buckets),
            ("ENDS", buckets * WAYS),
            ("REPLIES", reply_bucket_count(buckets)),
        ]);
    }
}
