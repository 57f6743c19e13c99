//! Takes over the traffic counters of releases that kept a per-CPU entry for every possible service
//! and backend, at 7.5 MiB for each possible CPU.
//!
//! Such a release creates its maps again after a downgrade, and counts from zero.

use std::{fs, io, path::Path};

use aya::maps::{MapData, PerCpuArray};
use lb_common::{TrafficCounters, stats::CounterId};

use super::{DatapathError, Result, named_map::NamedMap, traffic::TrafficMaps};

const SERVICE_MAP: &str = "SERVICE_STATS";
const BACKEND_MAP: &str = "BACKEND_STATS";

/// The pinned counter maps of an earlier release, by service index and by backend index.
pub(super) struct LegacyTrafficMaps {
    services: NamedMap<PerCpuArray<MapData, TrafficCounters>>,
    backends: NamedMap<PerCpuArray<MapData, TrafficCounters>>,
}

impl LegacyTrafficMaps {
    /// Opens the maps if an earlier release has left them in `dir`. Call it before the object is
    /// loaded: it unpins this version's counters, which date from before a downgrade and may belong
    /// to other services by now.
    pub(super) fn open_if_pinned(dir: &Path) -> Result<Option<Self>> {
        let names = [SERVICE_MAP, BACKEND_MAP];
        if !names.iter().all(|name| dir.join(name).exists()) {
            unpin_maps(dir, &names)?;
            return Ok(None);
        }
        unpin_maps(dir, &["TRAFFIC", "CPU_TRAFFIC", "TRAFFIC_OWNERS"])?;
        Ok(Some(Self {
            services: NamedMap::open_pinned(dir, SERVICE_MAP)?,
            backends: NamedMap::open_pinned(dir, BACKEND_MAP)?,
        }))
    }

    /// Sets a counter to zero, so that a new service or backend inherits nothing from the previous
    /// user of its index.
    pub(super) fn reset_counter(&mut self, id: CounterId) -> Result<()> {
        self.select_map(id).reset_counters(id.index())
    }

    /// Adds the counters `ids` to `traffic`, and unpins the maps. The kernel frees them with the
    /// last program that uses them.
    pub(super) fn move_into(
        mut self,
        traffic: &TrafficMaps,
        ids: impl Iterator<Item = CounterId>,
        dir: &Path,
    ) -> Result<()> {
        for id in ids {
            traffic.add_to_shared(id, self.select_map(id).sum_over_cpus(id.index())?);
        }
        unpin_maps(dir, &[SERVICE_MAP, BACKEND_MAP])
    }

    fn select_map(
        &mut self,
        id: CounterId,
    ) -> &mut NamedMap<PerCpuArray<MapData, TrafficCounters>> {
        match id.is_backend() {
            true => &mut self.backends,
            false => &mut self.services,
        }
    }
}

fn unpin_maps(dir: &Path, names: &[&str]) -> Result<()> {
    for pin in names.iter().map(|name| dir.join(name)) {
        match fs::remove_file(&pin) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            result => result.map_err(DatapathError::from_io_error(&pin))?,
        }
    }
    Ok(())
}
