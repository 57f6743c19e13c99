//! Chooses the first and the largest size of the flow table, for the machine and the limits of the agent's cgroup.
//!
//! The kernel charges a map to the cgroup that has created it. An agent that inherits its maps therefore runs
//! with a limit under which it could not start after a reboot, so the plan is always made for a cold start.

use lb_common::config::INITIAL_FLOWS;
use lb_datapath::MapGroup;
use lb_findings::{Finding, FindingId};

use super::cgroup_limits::CgroupLimits;
use crate::options::Options;

const MIB: u64 = 1 << 20;
/// The memory of a cold start without the flow table: the small maps, the heap, and one run of the verifier.
const BYTES_AT_START: u64 = 68 * MIB;
const BYTES_PER_FURTHER_LOADER_THREAD: u64 = 24 * MIB;
const BYTES_PER_POSSIBLE_CPU: u64 = 400_000;
const BYTES_PER_FLOW: u64 = 370;
/// The smallest flow table that the agent chooses by itself.
const MIN_FLOWS: u32 = 8192;

/// The number of CPUs above which a burst may fill a small table before it has grown.
const MAX_CPUS_FOR_SMALL_TABLE: usize = 16;
/// The CPU limit below which a resize may stall the agent. Linux 6.18 lets the verifier overdraw the quota, and
/// then stops all threads until that is repaid.
const MIN_MILLICORES_TO_GROW: u64 = 1000;

/// The consequences of the cgroup's limits.
struct Fit {
    /// Whether they allow for a resize, with both tables and a second set of programs.
    has_room_to_grow: bool,
    finding: Option<Finding>,
}

/// The size of the flow table under a memory limit, and the finding if that limit matters.
#[derive(Debug, PartialEq, Eq)]
struct MemoryPlan {
    max_flows: u32,
    /// The bytes that are left below the limit.
    spare_bytes: u64,
    finding: Option<Finding>,
}

/// Sets the sizes of the flow table in `datapath`. `remembered_size` is the one that earlier agents have needed.
/// Returns a finding if the memory limit matters.
pub(crate) fn choose_sizes(
    datapath: &mut lb_datapath::Options,
    options: &Options,
    remembered_size: Option<u32>,
) -> Option<Finding> {
    let fit = fit_into_limits(datapath, CgroupLimits::read_own(), options.is_max_flows_set);
    let is_large_machine = datapath.preloaded_programs == lb_datapath::PreloadedPrograms::WithXdp
        || std::thread::available_parallelism()
            .is_ok_and(|cpus| cpus.get() > MAX_CPUS_FOR_SMALL_TABLE);
    if !options.always_grows_flow_table && (is_large_machine || !fit.has_room_to_grow) {
        datapath.initial_flows = datapath.max_flows;
    } else if fit.has_room_to_grow {
        datapath.initial_flows = datapath
            .initial_flows
            .max(remembered_size.unwrap_or_default());
    }
    fit.finding
}

/// Reduces the flow table and the number of loader threads in `options` to fit the `limits`. The flow table keeps
/// its size if the user has set it.
fn fit_into_limits(
    options: &mut lb_datapath::Options,
    limits: CgroupLimits,
    is_max_flows_set: bool,
) -> Fit {
    let limit = limits.memory_bytes.unwrap_or(u64::MAX);
    let is_throttled = limits
        .millicores
        .is_some_and(|millicores| millicores < MIN_MILLICORES_TO_GROW);
    let groups = &options.preallocated_map_groups;
    let other_bytes = BYTES_AT_START
        + BYTES_PER_POSSIBLE_CPU * lb_datapath::count_possible_cpus()
        + groups
            .iter()
            .map(|group| estimate_growth(*group))
            .sum::<u64>();
    let plan = match (is_max_flows_set, groups.contains(&MapGroup::Flows)) {
        (false, _) => fit_flow_table(limit, other_bytes, MIN_FLOWS, options.max_flows),
        (true, true) => fit_flow_table(limit, other_bytes, options.max_flows, options.max_flows),
        (true, false) => {
            let at_start = options.max_flows.min(INITIAL_FLOWS as u32);
            MemoryPlan {
                max_flows: options.max_flows,
                ..fit_flow_table(limit, other_bytes, at_start, at_start)
            }
        }
    };
    options.max_flows = plan.max_flows;
    // The table before the last has at most half its size.
    let bytes_while_growing = other_bytes
        + BYTES_PER_FLOW * u64::from(plan.max_flows) * 3 / 2
        + BYTES_PER_FURTHER_LOADER_THREAD;
    let spare_while_growing = limit.checked_sub(bytes_while_growing);
    let threads = match is_throttled {
        // A single thread verifies all programs before the agent is ready.
        true => 1,
        false => {
            1 + spare_while_growing.unwrap_or(plan.spare_bytes) / BYTES_PER_FURTHER_LOADER_THREAD
        }
    };
    options.max_loader_threads = options
        .max_loader_threads
        .min(usize::try_from(threads).unwrap_or(usize::MAX));
    Fit {
        has_room_to_grow: spare_while_growing.is_some() && !is_throttled,
        finding: plan.finding,
    }
}

/// Returns the bytes that a group of maps takes beyond its initial size, apart from the flow table.
const fn estimate_growth(group: MapGroup) -> u64 {
    MIB * match group {
        MapGroup::Flows => 0,
        MapGroup::Connections => 32,
        MapGroup::Services => 36,
        MapGroup::Slots => 14,
    }
}

/// Halves the flow table until it fits into `limit` beside `other_bytes`.
fn fit_flow_table(limit: u64, other_bytes: u64, min_flows: u32, wanted_flows: u32) -> MemoryPlan {
    let count_bytes = |flows: u32| other_bytes + BYTES_PER_FLOW * u64::from(flows);
    let mut max_flows = wanted_flows;
    while count_bytes(max_flows) > limit && max_flows / 2 >= min_flows {
        max_flows /= 2;
    }
    let (limit_mib, count_mib) = (limit / MIB, |flows| count_bytes(flows).div_ceil(MIB));
    let finding = if count_bytes(max_flows) > limit {
        let needed = count_mib(max_flows);
        let cause = format!(
            "the memory limit is {limit_mib} MiB, but a start after a reboot needs about {needed} MiB for {max_flows} flows"
        );
        let remedy = match max_flows > MIN_FLOWS {
            true => format!("raise the limit to {needed} MiB or more, or leave --max-flows out"),
            false => format!("raise the limit to {needed} MiB or more"),
        };
        Some(Finding::about_this_node(FindingId::MemoryLimitLow, cause).with_remedy(remedy))
    } else {
        let cause = format!(
            "the flow table holds {max_flows} flows, to fit the memory limit of {limit_mib} MiB"
        );
        let remedy = format!(
            "for {wanted_flows} flows, raise the limit to {} MiB",
            count_mib(wanted_flows)
        );
        (max_flows < wanted_flows).then(|| {
            Finding::about_this_node(FindingId::FlowTableReduced, cause).with_remedy(remedy)
        })
    };
    MemoryPlan {
        max_flows,
        spare_bytes: limit.saturating_sub(count_bytes(max_flows)),
        finding,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_flow_table_shrinks_to_fit_unless_its_size_is_set() {
        let fit = |limit_mib: u64, min_flows| {
            let plan = fit_flow_table(limit_mib * MIB, 80 * MIB, min_flows, 262_144);
            (plan.max_flows, plan.finding.as_ref().map(Finding::id))
        };
        assert_eq!(fit(173, MIN_FLOWS), (262_144, None));
        assert_eq!(
            fit(172, MIN_FLOWS),
            (131_072, Some(FindingId::FlowTableReduced))
        );
        assert_eq!(
            fit(100, MIN_FLOWS),
            (32_768, Some(FindingId::FlowTableReduced))
        );
        assert_eq!(
            fit(64, MIN_FLOWS),
            (MIN_FLOWS, Some(FindingId::MemoryLimitLow))
        );
        assert_eq!(
            fit(172, 262_144),
            (262_144, Some(FindingId::MemoryLimitLow))
        );
    }

    #[test]
    fn the_table_starts_small_only_where_it_can_grow_in_time() {
        let find_initial_size = |limits| {
            let mut options = lb_datapath::Options {
                preallocated_map_groups: [].into(),
                ..lb_datapath::Options::default()
            };
            let fit = fit_into_limits(&mut options, limits, false);
            if fit.has_room_to_grow {
                options.initial_flows
            } else {
                options.max_flows
            }
        };
        let cpu_bytes = BYTES_PER_POSSIBLE_CPU * lb_datapath::count_possible_cpus();
        let limit_memory = |mib| CgroupLimits {
            memory_bytes: Some(mib * MIB + cpu_bytes),
            ..CgroupLimits::default()
        };
        assert_eq!(
            [100, 200, 256].map(limit_memory).map(find_initial_size),
            [65_536, 262_144, 20_000]
        );
        let limit_cpu = |millicores| CgroupLimits {
            millicores,
            ..CgroupLimits::default()
        };
        assert_eq!(
            [Some(100), Some(1000), None]
                .map(limit_cpu)
                .map(find_initial_size),
            [262_144, 20_000, 20_000]
        );
    }
}
