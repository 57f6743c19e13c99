//! Delays the clsact filters on new veths and bridge ports. Performs no I/O.
//!
//! The CNI plugin `bandwidth` or a hypervisor may add an ingress qdisc just after it has created the device. That fails
//! if the device already has a clsact qdisc.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

/// The age that a device must have before it gets a clsact qdisc.
const MIN_AGE: Duration = Duration::from_secs(1);

/// The devices of the last scan.
#[derive(Default)]
pub(super) struct SettlingDevices {
    /// The time from which each device may get the programs, by index.
    settled_at: BTreeMap<u32, Instant>,
    scanned_at: Option<Instant>,
}

impl SettlingDevices {
    /// Records the present `devices`. New ones wait if they `need_clsact`, except at the first scan.
    pub(super) fn record_scan(
        &mut self,
        devices: impl Iterator<Item = u32>,
        need_clsact: bool,
        now: Instant,
    ) {
        let time_of_new = match self.scanned_at.replace(now) {
            Some(_) if need_clsact => now + MIN_AGE,
            _ => now,
        };
        let find_time = |index| *self.settled_at.get(&index).unwrap_or(&time_of_new);
        self.settled_at = devices.map(|index| (index, find_time(index))).collect();
    }

    pub(super) fn has_settled(&self, index: u32) -> bool {
        self.settled_at.get(&index) <= self.scanned_at.as_ref()
    }

    pub(super) fn is_any_waiting(&self) -> bool {
        (self.settled_at.values()).any(|time| Some(*time) > self.scanned_at)
    }
}
