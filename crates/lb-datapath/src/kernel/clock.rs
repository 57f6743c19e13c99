//! Reads `CLOCK_MONOTONIC`, and converts times to ticks: the unit of about one second in which the BPF
//! programs measure flow timeouts.

use std::time::Duration;

use lb_common::flow::ns_to_ticks;
use nix::time::{ClockId, clock_gettime};

use crate::error::{DatapathError, Result};

/// Returns the current time in ticks, the unit of flow timeouts (about one second).
pub(crate) fn current_tick() -> Result<u32> {
    monotonic_now_ns().map(ns_to_ticks)
}

/// Returns the time of `CLOCK_MONOTONIC` in nanoseconds.
pub(crate) fn monotonic_now_ns() -> Result<u64> {
    let time = clock_gettime(ClockId::CLOCK_MONOTONIC).map_err(DatapathError::Clock)?;
    Ok(time.tv_sec().cast_unsigned() * 1_000_000_000 + time.tv_nsec().cast_unsigned())
}

/// Converts a duration to whole ticks (the unit of flow timeouts, about one second), rounding down.
pub(crate) fn duration_to_ticks(time: Duration) -> u32 {
    ns_to_ticks(u64::try_from(time.as_nanos()).unwrap_or(u64::MAX))
}
