//! Reports how many instructions the verifier processed for each BPF program, and how many maps it
//! uses. This shows how much the programs can still grow.

use std::collections::BTreeMap;

use libtest_mimic::Failed;

use crate::node_agent;

/// Instruction count at which the test fails. The kernel's limit is 1,000,000. The margin is for the kernels that no test
/// boots, and for the time of a start.
const FAILURE_THRESHOLD: u32 = 150_000;

/// Prints `verifier: NAME INSTRUCTIONS MAPS` for each program, which `cargo xtask` compares with
/// `tests/verifier.txt`. The kernel truncates program names to 15 characters.
pub(crate) fn programs_stay_below_instruction_limit() -> Result<(), Failed> {
    // An agent on all devices and the cgroup loads every program.
    let _agent = node_agent::agent_on_all_devices(crate::test_network());
    let mut counts = BTreeMap::<String, (u32, usize)>::new();
    for program in aya::programs::loaded_programs() {
        let program = program?;
        let name = program.name_as_str().unwrap_or_default();
        if name.starts_with("naru") {
            let count = program
                .verified_instruction_count()
                .ok_or("the kernel does not report the verified instruction count")?;
            let maps = program
                .map_ids()?
                .ok_or("the kernel does not report the maps")?;
            // The kernel shortens the names, so two programs may share one. Keep the larger counts.
            let largest = counts.entry(name.to_owned()).or_default();
            *largest = (count.max(largest.0), maps.len().max(largest.1));
        }
    }
    // End the line on which the test harness has printed the test's name.
    println!();
    for (name, (instructions, maps)) in &counts {
        println!("verifier: {name} {instructions} {maps}");
    }
    assert!(counts.len() > 4, "{counts:?}");
    assert!(
        counts.values().all(|&(count, _)| count < FAILURE_THRESHOLD),
        "{counts:?}"
    );
    Ok(())
}
