//! The datapath's operations on the traffic counters of its services and backends.

use std::time::Instant;

use lb_common::{TrafficCounters, config::MAX_SERVICES, stats::CounterId};

use super::{Datapath, Result, maps_dir};

impl Datapath {
    /// Returns the traffic counters of the service at `index`, summed over all CPUs.
    pub fn service_stats(&self, index: u32) -> Result<TrafficCounters> {
        self.maps.traffic.read_total(CounterId::of_service(index))
    }

    /// Returns the traffic counters of the backend at `index`, summed over all CPUs.
    pub fn backend_stats(&self, index: u32) -> Result<TrafficCounters> {
        self.maps.traffic.read_total(CounterId::of_backend(index))
    }

    /// Gives the per-CPU counters to the busiest services and backends, so that CPUs do not contend
    /// for the shared ones. Call it periodically. It changes no total.
    pub fn reassign_per_cpu_counters(&mut self, now: Instant) -> Result<()> {
        let state = &self.cached_map_state;
        let mut services = state.lookup_table_by_index.range(..MAX_SERVICES as u32);
        let last_service = services.next_back().map_or(0, |(index, _)| *index);
        let last_backend = state.backends.by_index().get_max();
        let last_backend = last_backend.map_or(0, |(index, _)| *index);
        let last_id = CounterId::of_service(last_service).max(CounterId::of_backend(last_backend));
        self.maps.traffic.reassign_per_cpu_entries(last_id, now)
    }

    /// Adds the traffic counters of an earlier release to this version's, and unpins its maps. Call
    /// it once all links run this version's programs, so that nothing counts in those maps any more.
    pub fn take_over_legacy_counters(&mut self) -> Result<()> {
        let Some(legacy) = self.legacy_traffic.take() else {
            return Ok(());
        };
        let state = &self.cached_map_state;
        let services = state.lookup_table_by_index.range(..MAX_SERVICES as u32);
        let services = services.map(|(index, _)| CounterId::of_service(*index));
        let backends = state.backends.by_index().keys();
        let ids = services.chain(backends.map(|index| CounterId::of_backend(*index)));
        legacy.move_into(&self.maps.traffic, ids, &maps_dir(&self.options.pin_dir))
    }

    /// Sets the traffic counters of a new service or backend to zero.
    pub(super) fn reset_traffic_counter(&mut self, id: CounterId) -> Result<()> {
        if let Some(legacy) = &mut self.legacy_traffic {
            legacy.reset_counter(id)?;
        }
        self.maps.traffic.reset_counter(id)
    }
}
