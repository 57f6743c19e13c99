//! Finds the verdicts that the program counts for a frame. `Datapath::verdict_counts` would take a
//! system call for each counter, and with that most of the time of a test.

use std::os::fd::AsFd;

use aya::maps::MapData;
use lb_common::{Hook, Verdict, VerdictCount};

use crate::common::{clear_maps::lookup_batch, program::PinDir};

/// The verdict counters of all CPUs at one moment.
pub(crate) struct VerdictSnapshot {
    map: MapData,
    bytes: Vec<u8>,
    /// The size in bytes of one counter for all CPUs.
    value_size: usize,
}

impl VerdictSnapshot {
    pub(crate) fn take(pins: &PinDir) -> Self {
        let value_size = size_of::<VerdictCount>() * aya::util::nr_cpus().unwrap().get() as usize;
        let map = pins.open_map_data("VERDICTS-2");
        let bytes = read_values(&map, Verdict::COUNTERS * value_size, value_size);
        Self {
            map,
            bytes,
            value_size,
        }
    }

    /// Returns the counters that have changed since the snapshot.
    pub(crate) fn find_changes(&self) -> Vec<(Hook, Verdict)> {
        let size = self.value_size;
        let current = read_values(&self.map, self.bytes.len(), size);
        let mut changed = Vec::new();
        for hook in Hook::ALL {
            for &verdict in Verdict::ALL {
                let start = verdict.counter_index(hook) as usize * size;
                if self.bytes[start..start + size] != current[start..start + size] {
                    changed.push((hook, verdict));
                }
            }
        }
        changed
    }
}

fn read_values(map: &MapData, len: usize, value_size: usize) -> Vec<u8> {
    let mut values = vec![0; len];
    let (count, _) = lookup_batch(map.fd().as_fd(), None, &mut values, value_size);
    assert_eq!(count as usize * value_size, len, "the map is too short");
    values
}
