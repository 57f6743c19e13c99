//! Converts the BPF maps of an earlier release whose layout differs from this version's.
//!
//! Each layout has its own pin name, so the earlier release's programs keep their map until they are
//! replaced. After a downgrade, the earlier release creates its map anew. The next upgrade converts
//! that map again, and discards the stale map in the new layout.

use std::path::Path;

use lb_common::{Hook, TrafficCounters, Verdict, VerdictCount, stats::CounterId};

use crate::{
    ServiceMaps,
    error::Result,
    maps::{
        dirs::{self, maps_dir},
        handles::PerCpuHandle,
        spec::MapSpec,
        table,
    },
    pin_dir::remove_pin_if_present,
};

/// The conversion of an earlier release's maps into the maps that replace them with another layout.
struct MapLayoutConversion {
    old_pins: &'static [&'static str],
    new_maps: &'static [MapSpec],
    /// Adds the contents of the old maps, which are pinned in the given directory, to the new ones.
    convert: fn(&ServiceMaps, &Path) -> Result<()>,
}

/// The pin names of an earlier release's per-CPU traffic counters, by service index and by backend
/// index. They cost 7.5 MiB for each possible CPU.
const SERVICE_STATS: &str = "SERVICE_STATS";
const BACKEND_STATS: &str = "BACKEND_STATS";
/// The pin name of an earlier release's counters of the first [`FIRST_VERDICT_COUNT`] verdicts. They
/// are indexed by hook and then by verdict.
const OLD_FIRST_VERDICTS_PIN: &str = "VERDICTS";
/// The pin name of an earlier release's counters of the verdicts numbered from [`FIRST_VERDICT_COUNT`]
/// on. They are indexed by verdict and then by hook.
const LATER_VERDICTS: &str = "LATER_VERDICTS";
const FIRST_VERDICT_COUNT: usize = Verdict::EmitFailed as usize + 1;

const CONVERSIONS: &[MapLayoutConversion] = &[
    MapLayoutConversion {
        old_pins: &[SERVICE_STATS, BACKEND_STATS],
        new_maps: &[table::TRAFFIC, table::CPU_TRAFFIC, table::TRAFFIC_OWNERS],
        convert: convert_traffic_counters,
    },
    MapLayoutConversion {
        old_pins: &[OLD_FIRST_VERDICTS_PIN],
        new_maps: &[table::VERDICTS],
        convert: convert_low_numbered_verdict_counts,
    },
    MapLayoutConversion {
        old_pins: &[LATER_VERDICTS],
        new_maps: &[table::VERDICTS],
        convert: convert_high_numbered_verdict_counts,
    },
];

/// The map conversions that have yet to run, because an earlier release's maps are still pinned.
pub(crate) struct PendingConversions(Vec<&'static MapLayoutConversion>);

impl PendingConversions {
    /// Finds the maps of earlier releases below `pin_dir` that need a conversion. If the target map of
    /// such a conversion is already pinned, it is left over from before a downgrade, and is unpinned.
    /// Call it before the BPF object is loaded, so that loading creates the target maps anew.
    pub(crate) fn find_and_unpin_stale_new_layout_maps(pin_dir: &Path) -> Result<Self> {
        let (dir, mut pending) = (maps_dir(pin_dir), Vec::new());
        for conversion in CONVERSIONS {
            if conversion.old_pins.iter().all(|pin| dir.join(pin).exists()) {
                for map in conversion.new_maps {
                    remove_pin_if_present(&dirs::pin_path(pin_dir, map))?;
                }
                pending.push(conversion);
            } else {
                conversion.unpin_old_maps(&dir)?;
            }
        }
        Ok(Self(pending))
    }
}

impl MapLayoutConversion {
    /// Unpins the maps in the old layout. The kernel frees them with the last program that uses them.
    fn unpin_old_maps(&self, dir: &Path) -> Result<()> {
        let mut pins = self.old_pins.iter();
        pins.try_for_each(|pin| remove_pin_if_present(&dir.join(pin)))
    }
}

impl ServiceMaps {
    /// Adds the contents of an earlier release's maps to this version's, and unpins them. Call it once
    /// all links run this version's programs, so that nothing writes those maps any more.
    pub fn convert_maps_of_earlier_releases(&mut self) -> Result<()> {
        let dir = maps_dir(&self.options.pin_dir);
        for conversion in std::mem::take(&mut self.pending_map_conversions.0) {
            (conversion.convert)(self, &dir)?;
            conversion.unpin_old_maps(&dir)?;
        }
        Ok(())
    }

    /// Sets a traffic counter to zero in an earlier release's map that has not been converted yet, so
    /// that a new service or backend inherits nothing from the previous user of its index.
    pub(crate) fn reset_counter_of_earlier_release(&self, id: CounterId) -> Result<()> {
        let mut pending = self.pending_map_conversions.0.iter();
        if !pending.any(|conversion| conversion.old_pins.contains(&SERVICE_STATS)) {
            return Ok(());
        }
        let map = open_traffic_map_of_earlier_release(&maps_dir(&self.options.pin_dir), id)?;
        map.set_total(id.index(), TrafficCounters::default())
    }
}

fn open_traffic_map_of_earlier_release(
    dir: &Path,
    id: CounterId,
) -> Result<PerCpuHandle<TrafficCounters>> {
    let pin = if id.is_backend() {
        BACKEND_STATS
    } else {
        SERVICE_STATS
    };
    PerCpuHandle::open_pinned(pin, &dir.join(pin))
}

fn convert_traffic_counters(services: &ServiceMaps, dir: &Path) -> Result<()> {
    for id in services.list_traffic_counter_ids() {
        let total = open_traffic_map_of_earlier_release(dir, id)?.sum_over_cpus(id.index())?;
        services.maps.add_to_cpu_shared_traffic_counter(id, total);
    }
    Ok(())
}

fn convert_low_numbered_verdict_counts(services: &ServiceMaps, dir: &Path) -> Result<()> {
    add_verdict_counts(services, dir, OLD_FIRST_VERDICTS_PIN, |hook, verdict| {
        (verdict < FIRST_VERDICT_COUNT).then_some(hook * FIRST_VERDICT_COUNT + verdict)
    })
}

fn convert_high_numbered_verdict_counts(services: &ServiceMaps, dir: &Path) -> Result<()> {
    add_verdict_counts(services, dir, LATER_VERDICTS, |hook, verdict| {
        Some(verdict.checked_sub(FIRST_VERDICT_COUNT)? * Hook::ALL.len() + hook)
    })
}

/// Adds the verdict counters in an earlier release's map `pin` to the current ones. `find_index` takes
/// the numbers of a hook and a verdict, and returns their index in that map, if it has one.
fn add_verdict_counts(
    services: &ServiceMaps,
    dir: &Path,
    pin: &'static str,
    find_index: impl Fn(usize, usize) -> Option<usize>,
) -> Result<()> {
    let old = PerCpuHandle::<VerdictCount>::open_pinned(pin, &dir.join(pin))?;
    let new = &services.maps.verdicts;
    for hook in Hook::ALL {
        for &verdict in Verdict::ALL {
            if let Some(old_index) = find_index(hook as usize, verdict as usize) {
                let mut total = old.sum_over_cpus(old_index as u32)?;
                total += new.sum_over_cpus(verdict.counter_index(hook))?;
                new.set_total(verdict.counter_index(hook), total)?;
            }
        }
    }
    Ok(())
}
