//! Reads and resets the traffic counters of services and backends, and assigns the per-CPU entries
//! to the busiest of them. [`lb_common::stats`] describes the layout.

use std::{
    collections::BTreeMap,
    mem,
    time::{Duration, Instant},
};

use lb_common::{
    TrafficCounters,
    config::MAX_SERVICES,
    stats::{CounterId, PerCpuCounterEntryOwner},
};

use crate::{Datapath, Stats, error::Result, maps::table::Maps};

/// The minimum time between two reassignments of the per-CPU traffic counters to the busiest services and
/// backends. It is far longer than any run of a BPF program, so no program still writes a per-CPU entry
/// that the previous reassignment has withdrawn.
const ROUND_INTERVAL: Duration = Duration::from_secs(2);
/// The number of updates between two samples at which a traffic counter that all CPUs share counts as
/// busy, and may get a per-CPU entry. At lower rates, CPUs hardly ever contend for its cache line.
const BUSY_UPDATES_PER_ROUND: u64 = 1000;
/// A traffic counter takes over a per-CPU entry only if its update rate is more than this many times
/// that of the entry's current owner. This keeps two counters with similar rates from taking turns.
const PER_CPU_TAKEOVER_RATE_FACTOR: u64 = 2;

/// The previous readings of the traffic counters. The update rates that follow from them decide which
/// services and backends get per-CPU counters.
pub(crate) struct TrafficSamples {
    last_sampled_at: Instant,
    /// The update count, at the last sampling, of each traffic counter that all CPUs share, by counter
    /// ID.
    last_update_count_by_cpu_shared_counter: Vec<u64>,
    /// The update count of per-CPU traffic counter entries at the last sampling, by entry index. An
    /// entry is sampled only while another busy counter competes for it.
    last_update_count_by_per_cpu_entry: BTreeMap<u32, u64>,
}

impl Stats<'_> {
    /// Returns the traffic counters of the service at `index`, summed over all CPUs.
    pub fn service_stats(&self, index: u32) -> Result<TrafficCounters> {
        self.services
            .maps
            .read_traffic(CounterId::of_service(index))
    }

    /// Returns the traffic counters of the backend at `index`, summed over all CPUs.
    pub fn backend_stats(&self, index: u32) -> Result<TrafficCounters> {
        self.services
            .maps
            .read_traffic(CounterId::of_backend(index))
    }
}

impl Datapath {
    /// Assigns the limited number of per-CPU traffic counters to the busiest services and backends, so
    /// that CPUs do not contend for one cache line when they count that traffic. Call it periodically.
    /// The reported packet and byte totals are not affected.
    pub fn reassign_per_cpu_traffic_counters(&mut self, now: Instant) -> Result<()> {
        let state = &self.services.cached_map_state;
        let mut services = state.lookup_table_by_index.range(..MAX_SERVICES as u32);
        let last_service = services.next_back().map_or(0, |(index, _)| *index);
        let last_backend = state.backends.by_index().get_max();
        let last_backend = last_backend.map_or(0, |(index, _)| *index);
        let last_id = CounterId::of_service(last_service).max(CounterId::of_backend(last_backend));
        self.traffic_samples
            .reassign_per_cpu_entries(&self.services.maps, last_id, now)
    }
}

impl Maps {
    /// Returns the total of the traffic counter `id`: the entry that all CPUs share, plus its per-CPU
    /// entry if it has one.
    fn read_traffic(&self, id: CounterId) -> Result<TrafficCounters> {
        let mut total = self.read_cpu_shared_traffic_counter(id);
        if self.owns_per_cpu_entry(id) {
            total += self.cpu_traffic.sum_over_cpus(id.per_cpu_map_index())?;
        }
        Ok(total)
    }

    /// Sets a counter to zero, for a new service or backend.
    pub(crate) fn reset_traffic(&self, id: CounterId) -> Result<()> {
        for word in counter_offsets_in_traffic_map(id) {
            self.traffic.set(word, 0);
        }
        if self.owns_per_cpu_entry(id) {
            self.cpu_traffic
                .set_total(id.per_cpu_map_index(), TrafficCounters::default())?;
        }
        Ok(())
    }

    /// Adds `traffic` to the entry of counter `id` that all CPUs share. The BPF programs may update
    /// that entry at the same time.
    fn add_to_cpu_shared_traffic_counter(&self, id: CounterId, traffic: TrafficCounters) {
        for (word, amount) in counter_offsets_in_traffic_map(id)
            .into_iter()
            .zip(traffic.to_words())
        {
            self.traffic
                .update(word, |count| count.wrapping_add(amount));
        }
    }

    /// Completes the handover of each per-CPU entry that is being reassigned to another counter: adds
    /// its counts to the old counter's shared entry, and lets the new counter use it. The state is in
    /// the map, so a restarted agent finishes the handovers too.
    fn finish_per_cpu_entry_reassignments(&self) -> Result<()> {
        for index in 0..CounterId::PER_CPU_LEN as u32 {
            let owner = self.read_owner_of_per_cpu_entry(index);
            if let Some(successor) = owner.pending_new_owner() {
                let counts = self.cpu_traffic.sum_over_cpus(index)?;
                self.cpu_traffic
                    .set_total(index, TrafficCounters::default())?;
                self.add_to_cpu_shared_traffic_counter(owner.counter_id(index), counts);
                self.traffic_owners.set(index as usize, successor.0);
            }
        }
        Ok(())
    }

    fn read_cpu_shared_traffic_counter(&self, id: CounterId) -> TrafficCounters {
        TrafficCounters::from_words(
            counter_offsets_in_traffic_map(id).map(|word| self.traffic.get(word)),
        )
    }

    fn read_owner_of_per_cpu_entry(&self, per_cpu_map_index: u32) -> PerCpuCounterEntryOwner {
        PerCpuCounterEntryOwner(self.traffic_owners.get(per_cpu_map_index as usize))
    }

    fn owns_per_cpu_entry(&self, id: CounterId) -> bool {
        let index = id.per_cpu_map_index();
        self.read_owner_of_per_cpu_entry(index).counter_id(index) == id
    }
}

impl TrafficSamples {
    pub(crate) fn new() -> Self {
        Self {
            last_sampled_at: Instant::now(),
            last_update_count_by_cpu_shared_counter: Vec::new(),
            last_update_count_by_per_cpu_entry: BTreeMap::new(),
        }
    }

    /// Gives each entry of the per-CPU traffic map to the busiest service or backend that can use it,
    /// among the counters up to `last_id`. A handover takes three calls: one samples the count of the
    /// entry's present user, one stops its use of the entry, and one lets the new user start. Does
    /// nothing if the last call is too recent.
    fn reassign_per_cpu_entries(
        &mut self,
        maps: &Maps,
        last_id: CounterId,
        now: Instant,
    ) -> Result<()> {
        if now.saturating_duration_since(self.last_sampled_at) < ROUND_INTERVAL {
            return Ok(());
        }
        self.last_sampled_at = now;
        maps.finish_per_cpu_entry_reassignments()?;
        let previous_samples = mem::take(&mut self.last_update_count_by_per_cpu_entry);
        for (index, (updates, challenger)) in self.find_busiest_cpu_shared_counters(maps, last_id) {
            let sample = maps
                .cpu_traffic
                .sum_over_cpus(index)?
                .packet_and_flow_count();
            let owner_updates = previous_samples
                .get(&index)
                .map(|previous| sample.saturating_sub(*previous));
            if owner_updates
                .is_some_and(|owner_updates| updates / PER_CPU_TAKEOVER_RATE_FACTOR > owner_updates)
            {
                let closed = maps
                    .read_owner_of_per_cpu_entry(index)
                    .locked_for_reassignment_to(challenger);
                maps.traffic_owners.set(index as usize, closed.0);
            } else {
                self.last_update_count_by_per_cpu_entry
                    .insert(index, sample);
            }
        }
        Ok(())
    }

    /// Samples the traffic counters that all CPUs share. Returns, by index of per-CPU entry, the
    /// busiest counter that could take over that entry, with its number of updates since the last
    /// sampling. Counters that are not busy are left out.
    fn find_busiest_cpu_shared_counters(
        &mut self,
        maps: &Maps,
        last_id: CounterId,
    ) -> BTreeMap<u32, (u64, CounterId)> {
        let ids = (0..=last_id.0).map(CounterId);
        let samples = ids.clone().map(|id| {
            maps.read_cpu_shared_traffic_counter(id)
                .packet_and_flow_count()
        });
        let samples: Vec<u64> = samples.collect();
        let mut busiest = BTreeMap::new();
        for (id, (sample, previous)) in ids.zip(
            samples
                .iter()
                .zip(&self.last_update_count_by_cpu_shared_counter),
        ) {
            let updates = sample.saturating_sub(*previous);
            if updates >= BUSY_UPDATES_PER_ROUND && !maps.owns_per_cpu_entry(id) {
                let best = busiest
                    .entry(id.per_cpu_map_index())
                    .or_insert((updates, id));
                *best = (updates, id).max(*best);
            }
        }
        self.last_update_count_by_cpu_shared_counter = samples;
        busiest
    }
}

/// Returns the positions of a counter's words in the `TRAFFIC` map.
fn counter_offsets_in_traffic_map(id: CounterId) -> [usize; TrafficCounters::WORDS] {
    std::array::from_fn(|word| id.0 as usize * TrafficCounters::WORDS + word)
}
