//! Tests the kernel memory that the agent takes for each possible CPU. The VM has several possible
//! CPUs, of which one is online.

use aya::maps::{MapType, loaded_maps};
use libtest_mimic::Failed;

use crate::node_agent;

const LIMIT_BYTES_PER_CPU: u64 = 500_000;

/// Checks two figures. The growth of the per-CPU allocator includes all overhead, but is too low if
/// earlier tests have left free pages there. The size of the per-CPU maps is always exact.
pub(crate) fn per_cpu_memory_stays_below_limit() -> Result<(), Failed> {
    let agent = node_agent::agent_on_all_devices(crate::test_network());
    let cpus = u64::from(aya::util::nr_cpus().unwrap().get());
    assert!(cpus > 1, "the VM has only one possible CPU");
    let allocated = node_agent::read_per_cpu_bytes();
    let growth = allocated.saturating_sub(agent.per_cpu_bytes_before_start) / cpus;
    let mut map_bytes = 0;
    for map in loaded_maps() {
        let map = map?;
        if let MapType::PerCpuArray | MapType::PerCpuHash | MapType::LruPerCpuHash =
            map.map_type()?
        {
            map_bytes += u64::from(map.value_size().next_multiple_of(8) * map.max_entries());
        }
    }
    println!("\nfor each of {cpus} possible CPUs: {growth} bytes allocated, {map_bytes} in maps");
    assert!(growth <= LIMIT_BYTES_PER_CPU);
    assert!((1..=LIMIT_BYTES_PER_CPU).contains(&map_bytes));
    Ok(())
}
