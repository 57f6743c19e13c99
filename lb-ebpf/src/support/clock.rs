//! The clocks that the packet path reads. Tests replace all of them with one simulated time, so that no result
//! depends on the moment of a test run. The verifier removes that branch from an agent's programs.

use aya_ebpf::helpers::generated::{bpf_jiffies64, bpf_ktime_get_boot_ns, bpf_ktime_get_coarse_ns};
use lb_common::Setting;

use crate::maps::{SIMULATED_CLOCK, read_setting};

/// A simulated jiffy is 2²² ns, about as long as with `HZ=250`.
const SIMULATED_JIFFY_BITS: u32 = 22;

/// The hint keeps the compiler from arranging registers and blocks for a branch that the verifier removes.
#[inline(always)]
fn read_simulated_time() -> u64 {
    core::hint::cold_path();
    read_setting(Setting::SimulatedTime)
}

/// Returns `CLOCK_MONOTONIC_COARSE` in nanoseconds.
#[inline(always)]
pub fn read_coarse_ns() -> u64 {
    match SIMULATED_CLOCK.load() {
        // SAFETY: the helper takes no arguments.
        0 => unsafe { bpf_ktime_get_coarse_ns() },
        _ => read_simulated_time(),
    }
}

/// Returns `CLOCK_BOOTTIME` in nanoseconds.
#[inline(always)]
pub fn read_boot_ns() -> u64 {
    match SIMULATED_CLOCK.load() {
        // SAFETY: the helper takes no arguments.
        0 => unsafe { bpf_ktime_get_boot_ns() },
        _ => read_simulated_time(),
    }
}

/// Returns the jiffies counter, which the kernel reads without a helper call.
#[inline(always)]
pub fn read_jiffies() -> u64 {
    match SIMULATED_CLOCK.load() {
        // SAFETY: the helper takes no arguments.
        0 => unsafe { bpf_jiffies64() },
        _ => read_simulated_time() >> SIMULATED_JIFFY_BITS,
    }
}
