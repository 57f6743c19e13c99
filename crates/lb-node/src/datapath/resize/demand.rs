//! Decides which maps need another size.

use std::{collections::BTreeSet, sync::atomic::Ordering};

use lb_common::{
    config::MAX_SERVICES,
    flow_table::{WAYS, flow_bucket_count, flow_capacity_for_bucket_count},
    stats::CounterId,
};

use super::raw_map::RawMap;
use crate::{
    compile::image::MapImage,
    datapath::{
        Datapath,
        error::Result,
        kernel::clock::current_tick,
        maps::{
            dirs,
            spec::{MapGroup, MapSpec},
            table,
        },
    },
};

/// A map of connections grows once its entry count exceeds its capacity divided by this number. The
/// free entries take the new connections that arrive until the larger maps are ready.
const GROWTH_THRESHOLD_DIVISOR: usize = 4;
/// The number of entries that are read first from an LRU map. A quiet node has fewer, and so saves the
/// mapping and unmapping of large buffers at each check.
const SMALL_BATCH_LEN: usize = 64;
/// The LRU maps of [`MapGroup::Connections`].
const LRU_MAPS: [MapSpec; 3] = [table::HOST_FLOWS, table::POD_IP_FLOWS, table::AFFINITY];

impl Datapath {
    /// Returns the number of flows for which the flow table is sized once it has grown.
    pub fn max_flows(&self) -> u32 {
        flow_capacity_for_bucket_count(flow_bucket_count(self.options.max_flows))
    }

    /// Returns an upper bound for the capacity of the flow table while this agent runs: the configured
    /// maximum, or the present capacity if that is larger.
    pub(crate) fn max_flow_table_capacity(&self) -> u32 {
        let limit = flow_bucket_count(self.options.max_flows) * WAYS;
        limit.max(self.maps.flow_tables.capacity())
    }

    /// Ensures that the BPF maps can hold their current contents and the desired contents `image`
    /// together. A map that is too small grows before this returns, and one that will be nearly full
    /// grows in the background.
    pub(crate) fn ensure_map_capacity_for_image(&mut self, image: &MapImage) -> Result<()> {
        let mut services = image.lookup_table_by_service.range(..MAX_SERVICES as u32);
        let last_service = services.next_back().map_or(0, |(index, _)| *index);
        let last_backend = image.backends.get_max().map_or(0, |(index, _)| *index);
        let last_table = image.lookup_slots_by_table_offset.get_max();
        let last_counter = CounterId::of_service(last_service).0 as usize;
        let mirrors = &self.mirrored_maps;
        let internal = mirrors.socket_frontends.entries.len() + image.socket_lb_frontends.len();
        let local_backends = mirrors.local_backends.entries.len() + image.local_backends.len();
        // The other maps of the group have an entry for some of the keys of one of these.
        self.ensure_map_capacity(&[
            (
                table::ADDRESSES,
                mirrors.addresses.entries.len() + image.addresses.len(),
            ),
            (
                table::FRONTENDS,
                mirrors.frontends.entries.len() + image.frontends.len(),
            ),
            (table::SOCKET_FRONTENDS, internal),
            (table::LOCAL_BACKENDS, local_backends),
            (table::BACKENDS, last_backend as usize + 1),
            (table::TRAFFIC, last_counter + 1),
            (
                table::SLOTS,
                last_table.map_or(0, |(offset, slots)| *offset as usize + slots.len()),
            ),
        ])
    }

    /// Ensures that each map in `demands` has room for the given number of entries. A map that is too
    /// small grows before this returns, and one that will be nearly full grows in the background.
    pub(crate) fn ensure_map_capacity(&mut self, demands: &[(MapSpec, usize)]) -> Result<()> {
        let mut too_small = BTreeSet::new();
        for &(map, demand) in demands {
            let group = map.growth_group_and_max_capacity.map(|(group, _)| group);
            let group = group.filter(|group| !self.capacities.is_full_size(*group));
            let capacity = self.capacities.get(&map) as usize;
            too_small.extend(group.filter(|_| demand > capacity));
            let is_nearly_full = match map.has_same_name_as(&table::SLOTS) {
                // A slot table is replaced whole, as when its backends fail and return.
                true => demand > capacity / 2,
                false => demand > capacity / 4 * 3,
            };
            self.options
                .preallocated_map_groups
                .extend(group.filter(|_| is_nearly_full));
        }
        self.grow_maps_now(too_small)
    }

    /// Returns the groups of maps that need a resize: those that are filling up, and those that should
    /// have their maximum size but do not.
    pub(super) fn find_groups_to_resize(&self) -> Result<BTreeSet<MapGroup>> {
        let mut groups = self.options.preallocated_map_groups.clone();
        groups.retain(|group| !self.capacities.is_full_size(*group));
        let replicas = self
            .map_resize_state
            .failover_import_entry_count
            .load(Ordering::Relaxed);
        if self.needs_flow_table_resize(replicas)? {
            groups.insert(MapGroup::Flows);
        }
        if !self.capacities.is_full_size(MapGroup::Connections)
            && self.needs_lru_map_growth(replicas)?
        {
            groups.insert(MapGroup::Connections);
        }
        Ok(groups)
    }

    fn needs_flow_table_resize(&self, replicas: usize) -> Result<bool> {
        let buckets = self.capacities.flow_table_bucket_count();
        let limit = flow_bucket_count(self.options.max_flows);
        let is_preallocated = self
            .options
            .preallocated_map_groups
            .contains(&MapGroup::Flows);
        if buckets == limit || buckets > limit && !is_preallocated {
            return Ok(false);
        }
        let flows = self.maps.flow_tables.estimate_flow_count(current_tick()?) as usize;
        Ok(match buckets < limit {
            true => {
                let size = flow_capacity_for_bucket_count(buckets) as usize;
                is_preallocated || flows + replicas > size / GROWTH_THRESHOLD_DIVISOR
            }
            false => flows <= self.options.max_flows as usize,
        })
    }

    fn needs_lru_map_growth(&self, replicas: usize) -> Result<bool> {
        for map in LRU_MAPS {
            let map = RawMap::open(map.name, &dirs::pin_path(&self.options.pin_dir, &map))?;
            let is_fuller_than = |count| {
                map.read_entries(count)
                    .map(|read| !read.has_all_map_entries)
            };
            if is_fuller_than(SMALL_BATCH_LEN)?
                && is_fuller_than(map.capacity / GROWTH_THRESHOLD_DIVISOR)?
            {
                return Ok(true);
            }
        }
        // Any replica may be a session affinity.
        let mut tables = self.cached_map_state.lookup_table_by_index.values();
        Ok(
            replicas > self.capacities.get(&table::AFFINITY) as usize / 2
                && tables.any(|table| table.has_affinity()),
        )
    }
}
