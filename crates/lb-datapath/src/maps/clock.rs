//! The clock by which the programs and the agent age the entries of the maps: the kernel's, or in a test a simulated
//! one that stands still until the test sets it.

use std::{
    sync::{Arc, LazyLock},
    time::{Duration, Instant},
};

use lb_common::{Setting, flow::ns_to_ticks};
use nix::time::{ClockId, clock_gettime};

use super::agent_block::AgentBlockHandle;
use crate::error::{DatapathError, Result};

/// A handle to the clock of one datapath. Any thread may use it.
#[derive(Clone)]
pub(crate) enum Clock {
    Kernel,
    /// The time is the block's [`Setting::SimulatedTime`], which the programs read too.
    Simulated(Arc<AgentBlockHandle>),
}

impl Clock {
    /// Returns the current time in ticks, the unit of flow timeouts (about one second).
    pub(crate) fn read_tick(&self) -> Result<u32> {
        self.read_monotonic_ns().map(ns_to_ticks)
    }

    /// Returns `CLOCK_MONOTONIC` in nanoseconds.
    pub(crate) fn read_monotonic_ns(&self) -> Result<u64> {
        Ok(self.read(ClockId::CLOCK_MONOTONIC)?.as_nanos() as u64)
    }

    /// Returns `CLOCK_BOOTTIME`: the time since boot, including suspend.
    pub(crate) fn read_boot_time(&self) -> Result<Duration> {
        self.read(ClockId::CLOCK_BOOTTIME)
    }

    /// Returns the time since an arbitrary origin, for the timers that no program reads.
    pub(crate) fn read_timer(&self) -> Duration {
        static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
        self.find_simulated_time()
            .unwrap_or_else(|| ORIGIN.elapsed())
    }

    fn read(&self, id: ClockId) -> Result<Duration> {
        match self.find_simulated_time() {
            Some(time) => Ok(time),
            None => Ok(clock_gettime(id).map_err(DatapathError::Clock)?.into()),
        }
    }

    fn find_simulated_time(&self) -> Option<Duration> {
        let Self::Simulated(block) = self else {
            return None;
        };
        Some(Duration::from_nanos(
            block.read_setting(Setting::SimulatedTime),
        ))
    }
}

/// Converts a duration to whole ticks (the unit of flow timeouts, about one second), rounding down.
pub(crate) fn duration_to_ticks(time: Duration) -> u32 {
    ns_to_ticks(u64::try_from(time.as_nanos()).unwrap_or(u64::MAX))
}
