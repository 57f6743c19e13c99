//! Tests the kernel memory that the agent takes for each possible CPU. The VM has several possible
//! CPUs, of which one is present.

use libtest_mimic::Failed;

use crate::node_agent;

const LIMIT_BYTES_PER_CPU: u64 = 500_000;

pub(crate) fn per_cpu_memory_stays_below_limit() -> Result<(), Failed> {
    let agent = node_agent::agent_on_all_devices(crate::test_network());
    let cpus = aya::util::nr_cpus().unwrap() as u64;
    assert!(cpus > 1, "the VM has only one possible CPU");
    let bytes_per_cpu = agent.read_memory_stat("percpu") / cpus;
    let total = agent.read_memory_stat("kernel");
    println!("\n{bytes_per_cpu} bytes for each of {cpus} possible CPUs, {total} bytes in all");
    // The lower bound shows that the figure includes the agent's maps.
    assert!((100_000..=LIMIT_BYTES_PER_CPU).contains(&bytes_per_cpu));
    Ok(())
}
