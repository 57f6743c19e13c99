//! Decides which maps need another size.

use std::{
    collections::BTreeSet,
    mem::{self, offset_of},
    sync::atomic::{AtomicUsize, Ordering},
    time::{Duration, Instant},
};

use lb_common::{
    HostStackConnection, Port, Tuple,
    config::{INITIAL_FLOWS, MAX_SERVICES},
    flow_table::{WAYS, flow_bucket_count, flow_capacity_for_bucket_count},
    stats::CounterId,
};
use lb_compile::image::{MapEntryShortage, MapImage, MapLimits};

use super::{
    raw_map::RawMap,
    wanted::{find_sizes_for, raise_sizes},
};
use crate::{
    Datapath, ServiceMaps,
    error::{DatapathError, Result},
    maps::{
        dirs,
        spec::{MapGroup, MapSize, MapSpec},
        table,
    },
};

/// A map of connections grows once its entry count exceeds its capacity divided by this number. The
/// free entries take the new connections that arrive until the larger maps are ready.
const GROWTH_THRESHOLD_DIVISOR: usize = 4;
/// The factor by which the flow table grows in one step.
const GROWTH_FACTOR: usize = 4;
/// The time for which the flows are assumed to keep their latest rate of growth. It outlasts a resize, so that a burst
/// needs only one.
const LOOK_AHEAD: Duration = Duration::from_secs(4);
/// The least time over which a rate is measured, because the count is only an estimate.
const MIN_RATE_PERIOD: Duration = Duration::from_millis(50);
/// The number of entries that are read first from an LRU map. A quiet node has fewer, and so saves the
/// mapping and unmapping of large buffers at each check.
const SMALL_BATCH_LEN: usize = 64;

/// The room that a takeover from other nodes would need. The replication thread writes it.
#[derive(Default)]
pub(crate) struct PeerDemand {
    /// The number of flow entries and session affinities that this node would import.
    pub(crate) replicas: AtomicUsize,
    /// The number of all flows on the nodes that send those.
    pub(crate) flows: AtomicUsize,
}

/// The number of flows at the last check, and its growth.
#[derive(Default)]
pub(super) struct FlowTrend {
    own_flows: usize,
    /// The room for other nodes. It changes in steps, which say nothing about a rate.
    peer_flows: usize,
    checked_at: Option<Instant>,
    /// Whether the flows would fill the table within [`LOOK_AHEAD`].
    pub(super) is_burst: bool,
}

impl FlowTrend {
    /// Records the flows for a table with room for `capacity`. If that should grow, returns the number to make room for.
    fn record_counts(
        &mut self,
        own_flows: usize,
        peer_flows: usize,
        capacity: usize,
        now: Instant,
    ) -> Option<usize> {
        let increase = own_flows.saturating_sub(self.own_flows);
        let periods_ahead = self.checked_at.map_or(0.0, |checked_at| {
            LOOK_AHEAD.div_duration_f64((now - checked_at).max(MIN_RATE_PERIOD))
        });
        let expected = own_flows + peer_flows + (increase as f64 * periods_ahead) as usize;
        let (was_burst, is_burst) = (self.is_burst, expected > capacity);
        *self = Self {
            own_flows,
            peer_flows,
            checked_at: Some(now),
            is_burst,
        };
        // A burst that is over by the second check needs no head start.
        let threshold =
            capacity / GROWTH_THRESHOLD_DIVISOR / (1 + usize::from(was_burst && is_burst));
        (self.count_flows() > threshold).then_some(expected)
    }

    const fn count_flows(&self) -> usize {
        self.own_flows + self.peer_flows
    }
}

impl Datapath {
    /// Returns the capacities that the contents of the maps must keep to, because those maps cannot grow.
    pub fn read_map_limits(&self) -> MapLimits {
        let mut limits = MapLimits::default();
        let capacity = |map: MapSpec| self.capacities.get(&map) as usize;
        if self.cannot_grow(MapGroup::Slots) {
            limits.slots = capacity(table::SLOTS);
        }
        if self.cannot_grow(MapGroup::Services) {
            limits.frontends = capacity(table::FRONTENDS);
            limits.socket_frontends = capacity(table::SOCKET_FRONTENDS);
            limits.backends = capacity(table::BACKENDS);
            limits.local_backends = capacity(table::LOCAL_BACKENDS);
            // Services and backends take turns among the counters.
            limits.services = capacity(table::TRAFFIC) / 2;
        }
        limits
    }

    fn cannot_grow(&self, group: MapGroup) -> bool {
        self.map_resize_state.failures.find(group).is_some() && !self.capacities.is_full_size(group)
    }

    /// Returns the number of flows for which the flow table is sized once it has grown.
    pub fn max_flows(&self) -> u32 {
        flow_capacity_for_bucket_count(flow_bucket_count(self.options.max_flows))
    }

    /// Ensures that the BPF maps can hold their current contents and the desired contents `image`
    /// together. A map that is too small grows before this returns, unless [`Self::stop_waiting_for_verifier`]
    /// was called. The image must keep to [`Self::read_map_limits`].
    pub(crate) fn ensure_map_capacity_for_image(&mut self, image: &MapImage) -> Result<()> {
        let mut services = image.lookup_table_by_service.range(..MAX_SERVICES as u32);
        let last_service = services.next_back().map_or(0, |(index, _)| *index);
        let last_backend = image.backends.get_max().map_or(0, |(index, _)| *index);
        let last_table = image.lookup_slots_by_table_offset.get_max();
        let last_counter = CounterId::of_service(last_service).0 as usize;
        let mirrors = &self.services.mirrored_maps;
        let internal = mirrors.socket_frontends.entries.len() + image.socket_lb_frontends.len();
        let local_backends = mirrors.local_backends.entries.len() + image.local_backends.len();
        // The other maps of the group have an entry for some of the keys of one of these.
        let demands = [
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
        ];
        let (mut sizes, mut too_small) = (find_sizes_for(&demands), self.list_too_small(&demands));
        // The small map serves the first clients meanwhile.
        if !image.affinity_timeout_by_service.is_empty() {
            sizes.insert(MapGroup::Affinity, MapSize::Medium);
        }
        let mut shortages = image.map_entry_shortages.iter();
        if shortages.any(|(shortage, _)| *shortage == MapEntryShortage::Growth) {
            let stuck = [MapGroup::Slots, MapGroup::Services].into_iter();
            let stuck = stuck.filter(|group| self.cannot_grow(*group));
            raise_sizes(
                &mut sizes,
                stuck.map(|group| (group, self.find_next_size(group))),
            );
        }
        too_small.retain(|group| !self.cannot_grow(*group));
        let state = &mut self.map_resize_state;
        if !too_small.is_empty() {
            state.wanted_sizes.for_waiting_image.clone_from(&sizes);
        }
        state.is_check_requested |= sizes != state.wanted_sizes.for_image;
        state.wanted_sizes.for_image = sizes;
        self.wait_for_growth(too_small)
    }

    fn find_next_size(&self, group: MapGroup) -> MapSize {
        match self.capacities.has_size(group, MapSize::Medium) {
            true => MapSize::Largest,
            false => MapSize::Medium,
        }
    }

    /// Makes each call fail that needs larger maps or another program, instead of blocking until they are ready. The
    /// caller must from now on call [`Self::resize_maps_if_needed`].
    pub const fn stop_waiting_for_verifier(&mut self) {
        self.map_resize_state.must_not_block = true;
    }

    /// Returns the size of a flow table that would not grow at the latest load.
    pub fn needed_flow_table_size(&self) -> u32 {
        select_flow_table_size(
            self.map_resize_state.flow_trend.count_flows(),
            self.options.max_flows,
        )
    }

    /// Ensures that each map in `demands` has room for the given number of entries, or fails while it grows.
    pub(crate) fn ensure_map_capacity(&mut self, demands: &[(MapSpec, usize)]) -> Result<()> {
        let too_small = self.list_too_small(demands);
        raise_sizes(
            &mut self.map_resize_state.wanted_sizes.lasting,
            find_sizes_for(demands),
        );
        match self.find_failure(too_small.clone()) {
            Some(message) => Err(DatapathError::MapsCannotGrow(message.to_owned())),
            None => self.wait_for_growth(too_small),
        }
    }

    fn wait_for_growth(&mut self, too_small: BTreeSet<MapGroup>) -> Result<()> {
        if self.map_resize_state.must_not_block && !too_small.is_empty() {
            self.map_resize_state.is_check_requested = true;
            return Err(DatapathError::MapsGrowing);
        }
        self.grow_maps_now(too_small)
    }

    /// Lets the maps in `demands` grow, for a caller that meanwhile writes the entries that fit.
    pub(crate) fn prepare_map_capacity(&mut self, demands: &[(MapSpec, usize)]) -> Result<()> {
        match self.ensure_map_capacity(demands) {
            Err(DatapathError::MapsGrowing | DatapathError::MapsCannotGrow(_)) => Ok(()),
            result => result,
        }
    }

    /// Returns the groups of maps that are too small for `demands`, and can be larger.
    fn list_too_small(&self, demands: &[(MapSpec, usize)]) -> BTreeSet<MapGroup> {
        let demands = demands.iter();
        let unmet = demands.filter(|(map, demand)| *demand > self.capacities.get(map) as usize);
        let groups = unmet.filter_map(|(map, _)| Some(map.growth_group_and_max_capacity?.0));
        groups
            .filter(|group| !self.capacities.is_full_size(*group))
            .collect()
    }

    /// Returns the groups of maps that need a resize: those that are filling up, and those that do not
    /// have their wanted size. Also returns the size for the flow table, if it is among them.
    pub(super) fn find_groups_to_resize(&mut self) -> Result<(BTreeSet<MapGroup>, u32)> {
        let unmet = self
            .map_resize_state
            .wanted_sizes
            .list_unmet(&self.capacities);
        let mut groups = BTreeSet::from_iter(unmet.into_keys());
        let peers = &self.map_resize_state.peer_demand;
        let [replicas, peer_flows] =
            [&peers.replicas, &peers.flows].map(|count| count.load(Ordering::Relaxed));
        let flow_table_size = self.find_next_flow_table_size(replicas.max(peer_flows))?;
        groups.extend(flow_table_size.map(|_| MapGroup::Flows));
        let has_affinity = self.services.has_service_with_affinity();
        if mem::take(&mut self.map_resize_state.are_lru_counts_stale) {
            let filling = self.list_filling_lru_maps(has_affinity);
            // A resize may fail, or have to wait.
            self.map_resize_state.are_lru_counts_stale = !filling.as_ref().is_ok_and(Vec::is_empty);
            groups.extend(filling?);
        }
        // Any replica may be a session affinity.
        if has_affinity
            && replicas > self.capacities.get(&table::AFFINITY) as usize / 2
            && !self.capacities.is_full_size(MapGroup::Affinity)
        {
            groups.insert(MapGroup::Affinity);
        }
        Ok((groups, flow_table_size.unwrap_or(self.options.max_flows)))
    }

    fn find_next_flow_table_size(&mut self, peer_flows: usize) -> Result<Option<u32>> {
        let (buckets, max_flows) = (
            self.capacities.flow_table_bucket_count(),
            self.options.max_flows,
        );
        let flows = self
            .services
            .maps
            .flow_tables
            .estimate_flow_count(self.services.maps.clock.read_tick()?);
        let capacity = flow_capacity_for_bucket_count(buckets) as usize;
        let trend = &mut self.map_resize_state.flow_trend;
        let expected = trend.record_counts(flows as usize, peer_flows, capacity, Instant::now());
        if self
            .options
            .preallocated_map_groups
            .contains(&MapGroup::Flows)
        {
            let can_shrink = buckets > flow_bucket_count(max_flows) && flows <= max_flows;
            return Ok((self.may_flow_table_grow() || can_shrink).then_some(max_flows));
        }
        let expected = expected.filter(|_| self.may_flow_table_grow());
        Ok(expected.map(|count| select_flow_table_size(count, max_flows)))
    }

    pub(super) fn may_flow_table_grow(&self) -> bool {
        self.capacities.flow_table_bucket_count() < flow_bucket_count(self.options.max_flows)
    }

    /// Removes the entries of the host's ended connections from `host_flows`, and returns the number of the others. The
    /// programs leave them to the LRU, so health checks alone would make the map grow.
    fn remove_ended_host_flows(&self, host_flows: &RawMap) -> Result<usize> {
        let (now, mut remaining) = (self.services.maps.clock.read_tick()?, 0);
        for (key, value) in host_flows.read_entries(host_flows.capacity)?.iter() {
            let port = key
                .get(offset_of!(Tuple, dst_port)..)
                .and_then(<[u8]>::first_chunk);
            let port = port.map(|bytes| Port::new(u16::from_be_bytes(*bytes)));
            let flow = value
                .first_chunk()
                .map(|bytes| HostStackConnection(u64::from_ne_bytes(*bytes)));
            // A socket in TIME_WAIT still needs the translation of its port.
            let has_ended = flow.is_some_and(|flow| {
                flow.is_expired(now)
                    || flow.has_finished_closing(now) && Some(flow.local_port_before_nat()) == port
            });
            // A new connection may have got the same port since the batch was read.
            match has_ended && host_flows.get(key)?.as_deref() == Some(value) {
                true => host_flows.remove(key)?,
                false => remaining += 1,
            }
        }
        Ok(remaining)
    }

    /// Returns the group of each LRU map that is filling up.
    fn list_filling_lru_maps(&self, has_affinity: bool) -> Result<Vec<MapGroup>> {
        let has_local_backends = !self
            .services
            .mirrored_maps
            .local_backends
            .entries
            .is_empty();
        // A read walks all buckets of a map, so it leaves out those that nothing can fill.
        let maps_in_use = [
            Some((table::HOST_FLOWS, MapGroup::Connections)),
            has_local_backends.then_some((table::POD_IP_FLOWS, MapGroup::Connections)),
            has_affinity.then_some((table::AFFINITY, MapGroup::Affinity)),
        ];
        let mut groups = Vec::new();
        for (spec, group) in maps_in_use.into_iter().flatten() {
            if self.capacities.is_full_size(group) {
                continue;
            }
            let map = RawMap::open(spec.name, &dirs::pin_path(&self.options.pin_dir, &spec))?;
            let is_fuller_than = |count| {
                map.read_entries(count)
                    .map(|read| !read.has_all_map_entries)
            };
            let limit = map.capacity / GROWTH_THRESHOLD_DIVISOR;
            if is_fuller_than(SMALL_BATCH_LEN)?
                && is_fuller_than(limit)?
                && (!spec.has_same_name_as(&table::HOST_FLOWS)
                    || self.remove_ended_host_flows(&map)? > limit / 2)
            {
                groups.push(group);
            }
        }
        Ok(groups)
    }
}

impl ServiceMaps {
    fn has_service_with_affinity(&self) -> bool {
        let mut tables = self.cached_map_state.lookup_table_by_index.values();
        tables.any(|table| table.has_affinity())
    }

    /// Returns an upper bound for the capacity of the flow table while this agent runs: the configured
    /// maximum, or the present capacity if that is larger.
    pub fn max_flow_table_capacity(&self) -> u32 {
        let limit = flow_bucket_count(self.options.max_flows) * WAYS;
        limit.max(self.maps.flow_tables.capacity())
    }
}

/// Returns the first step of the flow table's growth that `flow_count` does not outgrow. A step beyond half of
/// `max_flows` is left out.
fn select_flow_table_size(flow_count: usize, max_flows: u32) -> u32 {
    let mut size = INITIAL_FLOWS;
    while flow_count > size / GROWTH_THRESHOLD_DIVISOR {
        size *= GROWTH_FACTOR;
        if size > max_flows as usize / 2 {
            return max_flows;
        }
    }
    max_flows.min(size as u32)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_burst_of_own_flows_starts_the_growth_before_a_quarter() {
        let find_growth = |counts: &[(usize, usize)]| {
            let (mut trend, mut now) = (FlowTrend::default(), Instant::now());
            counts.iter().find_map(|&(own_flows, peer_flows)| {
                now += MIN_RATE_PERIOD;
                trend.record_counts(own_flows, peer_flows, 20_000, now)
            })
        };
        assert_eq!(find_growth(&[(0, 0), (2_000, 0), (2_750, 0)]), Some(62_750));
        assert_eq!(find_growth(&[(0, 0), (4_000, 0), (4_100, 0)]), None);
        assert_eq!(
            find_growth(&[(4_900, 0), (5_000, 0), (5_100, 0)]),
            Some(13_100)
        );
        assert_eq!(
            find_growth(&[(0, 0), (0, 3_000), (0, 5_000), (0, 6_000)]),
            Some(6_000)
        );
    }

    #[test]
    fn the_flow_table_grows_fourfold_up_to_its_limit() {
        let list_sizes = |max_flows| {
            [5_000, 5_001, 20_001, usize::MAX].map(|count| select_flow_table_size(count, max_flows))
        };
        assert_eq!(list_sizes(262_144), [20_000, 80_000, 262_144, 262_144]);
        assert_eq!(list_sizes(1_000_000), [20_000, 80_000, 320_000, 1_000_000]);
        assert_eq!(list_sizes(100_000), [20_000, 100_000, 100_000, 100_000]);
        assert_eq!(list_sizes(8_192), [8_192; 4]);
    }
}
