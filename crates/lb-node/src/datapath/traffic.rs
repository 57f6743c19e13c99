//! Reads and resets the traffic counters of services and backends, and assigns the per-CPU entries
//! to the busiest of them. [`lb_common::stats`] describes the layout.

use std::{
    collections::BTreeMap,
    mem,
    time::{Duration, Instant},
};

use aya::{
    Ebpf,
    maps::{MapData, PerCpuArray},
};
use lb_common::{
    TrafficCounters,
    stats::{CounterId, CounterOwner},
};

use super::{Result, mmap_array::MmapArray, named_map::NamedMap};

/// The minimum time between two rounds of [`TrafficMaps::reassign_per_cpu_entries`]. It is far
/// longer than any run of a BPF program, so no program still writes an entry that the previous
/// round has closed.
const ROUND_INTERVAL: Duration = Duration::from_secs(2);
/// The number of updates in a round from which a shared counter competes for its per-CPU entry. At
/// lower rates, CPUs hardly ever meet on its cache line.
const BUSY_UPDATES_PER_ROUND: u64 = 1000;
/// The factor by which a shared counter must be busier than the owner of the per-CPU entry to
/// replace it. It keeps two counters with similar rates from taking turns.
const TAKEOVER_FACTOR: u64 = 2;

/// The maps that hold the traffic counters, and the samples from which their rates are computed.
pub(super) struct TrafficMaps {
    shared: MmapArray,
    per_cpu: NamedMap<PerCpuArray<MapData, TrafficCounters>>,
    owners: MmapArray,
    last_round_at: Instant,
    /// The update count of each shared counter in the last round, by counter ID.
    shared_samples: Vec<u64>,
    /// The update count in the last round of each per-CPU entry that a busy counter competes for.
    per_cpu_samples: BTreeMap<u32, u64>,
}

impl TrafficMaps {
    pub(super) fn take_from_object(ebpf: &mut Ebpf) -> Result<Self> {
        Ok(Self {
            shared: MmapArray::take_from_object(ebpf, "TRAFFIC")?,
            per_cpu: NamedMap::take_from_object(ebpf, "CPU_TRAFFIC")?,
            owners: MmapArray::take_from_object(ebpf, "TRAFFIC_OWNERS")?,
            last_round_at: Instant::now(),
            shared_samples: Vec::new(),
            per_cpu_samples: BTreeMap::new(),
        })
    }

    /// Returns the total of a counter over its shared entry and all CPUs.
    pub(super) fn read_total(&self, id: CounterId) -> Result<TrafficCounters> {
        let mut total = self.read_shared(id);
        if self.owns_per_cpu_entry(id) {
            total += self.per_cpu.sum_over_cpus(id.per_cpu_index())?;
        }
        Ok(total)
    }

    /// Sets a counter to zero, for a new service or backend.
    pub(super) fn reset_counter(&mut self, id: CounterId) -> Result<()> {
        for word in shared_word_indices(id) {
            self.shared.set(word, 0);
        }
        if self.owns_per_cpu_entry(id) {
            self.per_cpu.reset_counters(id.per_cpu_index())?;
        }
        Ok(())
    }

    /// Adds `traffic` to a counter's shared entry, which the programs may update at the same time.
    pub(super) fn add_to_shared(&self, id: CounterId, traffic: TrafficCounters) {
        for (word, amount) in shared_word_indices(id).into_iter().zip(traffic.to_words()) {
            self.shared.update(word, |count| count.wrapping_add(amount));
        }
    }

    /// Gives each per-CPU entry to the busiest counter that maps to it, considering the counters up
    /// to `last_id`. A handover takes three rounds: one samples the owner's count, one closes the
    /// entry, and one opens it for the successor. Does nothing if the last round is too recent.
    pub(super) fn reassign_per_cpu_entries(
        &mut self,
        last_id: CounterId,
        now: Instant,
    ) -> Result<()> {
        if now.saturating_duration_since(self.last_round_at) < ROUND_INTERVAL {
            return Ok(());
        }
        self.last_round_at = now;
        self.finish_handovers()?;
        let previous_samples = mem::take(&mut self.per_cpu_samples);
        for (index, (updates, challenger)) in self.find_busiest_shared_counters(last_id) {
            let sample = self.per_cpu.sum_over_cpus(index)?.update_count();
            let owner_updates = previous_samples
                .get(&index)
                .map(|previous| sample.saturating_sub(*previous));
            if owner_updates.is_some_and(|owner_updates| updates / TAKEOVER_FACTOR > owner_updates)
            {
                let closed = self.read_owner(index).closed_for_handover_to(challenger);
                self.owners.set(index as usize, closed.0);
            } else {
                self.per_cpu_samples.insert(index, sample);
            }
        }
        Ok(())
    }

    /// Moves the counts of each closed per-CPU entry to its owner's shared entry, and opens it for
    /// the successor. The state is in the map, so a restarted agent finishes the handovers too.
    fn finish_handovers(&mut self) -> Result<()> {
        for index in 0..CounterId::PER_CPU_LEN as u32 {
            let owner = self.read_owner(index);
            if let Some(successor) = owner.successor() {
                let counts = self.per_cpu.sum_over_cpus(index)?;
                self.per_cpu.reset_counters(index)?;
                self.add_to_shared(owner.counter_id(index), counts);
                self.owners.set(index as usize, successor.0);
            }
        }
        Ok(())
    }

    /// Samples the shared counters. Returns the busiest one for each per-CPU index, with its number
    /// of updates since the last round. Counters that are not busy are left out.
    fn find_busiest_shared_counters(
        &mut self,
        last_id: CounterId,
    ) -> BTreeMap<u32, (u64, CounterId)> {
        let ids = (0..=last_id.0).map(CounterId);
        let samples = ids.clone().map(|id| self.read_shared(id).update_count());
        let samples: Vec<u64> = samples.collect();
        let mut busiest = BTreeMap::new();
        for (id, (sample, previous)) in ids.zip(samples.iter().zip(&self.shared_samples)) {
            let updates = sample.saturating_sub(*previous);
            if updates >= BUSY_UPDATES_PER_ROUND && !self.owns_per_cpu_entry(id) {
                let best = busiest.entry(id.per_cpu_index()).or_insert((updates, id));
                *best = (updates, id).max(*best);
            }
        }
        self.shared_samples = samples;
        busiest
    }

    fn read_shared(&self, id: CounterId) -> TrafficCounters {
        TrafficCounters::from_words(shared_word_indices(id).map(|word| self.shared.get(word)))
    }

    fn read_owner(&self, per_cpu_index: u32) -> CounterOwner {
        CounterOwner(self.owners.get(per_cpu_index as usize))
    }

    fn owns_per_cpu_entry(&self, id: CounterId) -> bool {
        let index = id.per_cpu_index();
        self.read_owner(index).counter_id(index) == id
    }
}

/// Returns the positions of a counter's words in the `TRAFFIC` map.
fn shared_word_indices(id: CounterId) -> [usize; TrafficCounters::WORDS] {
    std::array::from_fn(|word| id.0 as usize * TrafficCounters::WORDS + word)
}
