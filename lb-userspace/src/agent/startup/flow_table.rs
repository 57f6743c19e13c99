//! Chooses the first and the largest size of the flow table, for the machine and the limits of the agent's cgroup.
//!
//! The kernel charges a map to the cgroup that has created it. An agent that inherits its maps therefore runs
//! with a limit under which it could not start after a reboot, so the plan is always made for a cold start.

use lb_common::config::INITIAL_FLOWS;
use lb_datapath::{BYTES_PER_FURTHER_LOADER_THREAD, Footprint, MIB, MapGroup};
use lb_findings::{Finding, FindingId};

use super::cgroup_limits::CgroupLimits;
use crate::options::Options;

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

/// Sets the sizes of the flow table in `datapath`, and preallocates the `outgrown` groups of maps that fit.
/// `remembered_size` is the one that earlier agents have needed. Returns a finding if the memory limit matters.
pub(crate) fn choose_sizes(
    datapath: &mut lb_datapath::Options,
    options: &Options,
    outgrown: impl Iterator<Item = MapGroup>,
    remembered_size: Option<u32>,
) -> Option<Finding> {
    datapath.read_memory_limit = || CgroupLimits::read_own().memory_bytes;
    let limits = CgroupLimits::read_own();
    let min_flows = if options.is_max_flows_set {
        datapath.max_flows
    } else {
        MIN_FLOWS
    };
    for group in outgrown {
        let mut smallest = Footprint::on_this_machine(&datapath.preallocated_map_groups, min_flows);
        smallest.grown_groups.insert(group);
        // An agent that serves only some services is better than one that cannot start.
        if limits
            .memory_bytes
            .is_none_or(|limit| smallest.estimate_restart() <= limit)
        {
            datapath.preallocated_map_groups.insert(group);
        }
    }
    let wanted = Footprint::on_this_machine(&datapath.preallocated_map_groups, datapath.max_flows);
    let fit = fit_into_limits(datapath, &wanted, limits, options.is_max_flows_set);
    if !fit.has_room_to_grow {
        datapath.small_map_groups.clear();
    }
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
/// its `wanted` size if the user has set it.
fn fit_into_limits(
    options: &mut lb_datapath::Options,
    wanted: &Footprint,
    limits: CgroupLimits,
    is_max_flows_set: bool,
) -> Fit {
    let limit = limits.memory_bytes.unwrap_or(u64::MAX);
    let is_throttled = limits
        .millicores
        .is_some_and(|millicores| millicores < MIN_MILLICORES_TO_GROW);
    let is_preallocated = options.preallocated_map_groups.contains(&MapGroup::Flows);
    let plan = match (is_max_flows_set, is_preallocated) {
        (false, _) => fit_flow_table(limit, wanted, MIN_FLOWS, wanted.flows),
        (true, true) => fit_flow_table(limit, wanted, wanted.flows, wanted.flows),
        (true, false) => {
            let at_start = wanted.flows.min(INITIAL_FLOWS as u32);
            MemoryPlan {
                max_flows: wanted.flows,
                ..fit_flow_table(limit, wanted, at_start, at_start)
            }
        }
    };
    options.max_flows = plan.max_flows;
    let planned = Footprint {
        flows: plan.max_flows,
        ..wanted.clone()
    };
    let spare_while_growing = limit.checked_sub(planned.estimate_growth_of_flow_table());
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

/// Halves the flow table from `start_flows` until the agent can start and restart under `limit`. The remedy of a finding
/// names the limit for all of `wanted`.
fn fit_flow_table(limit: u64, wanted: &Footprint, min_flows: u32, start_flows: u32) -> MemoryPlan {
    let with_flows = |flows| Footprint {
        flows,
        ..wanted.clone()
    };
    let count_bytes = |flows| with_flows(flows).estimate_restart();
    let mut max_flows = start_flows;
    while count_bytes(max_flows) > limit && max_flows / 2 >= min_flows {
        max_flows /= 2;
    }
    let (limit_mib, needed) = (limit / MIB, with_flows(max_flows).estimate_cold_start());
    let remedy = format!("raise the limit to {} MiB", wanted.recommend_limit_mib());
    let finding = if needed > limit {
        let cause = format!(
            "the memory limit is {limit_mib} MiB, but a start after a reboot needs about {} MiB for {max_flows} flows",
            needed.div_ceil(MIB)
        );
        let remedy = match max_flows > MIN_FLOWS {
            true => format!("{remedy}, or leave --max-flows out"),
            false => remedy,
        };
        Some(Finding::about_this_node(FindingId::MemoryLimitLow, cause).with_remedy(remedy))
    } else {
        let cause = format!(
            "the flow table holds {max_flows} flows, to fit the memory limit of {limit_mib} MiB"
        );
        let remedy = format!("for {start_flows} flows, {remedy}");
        (max_flows < start_flows).then(|| {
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

    fn wanted_with(possible_cpus: u64, grown_groups: &[MapGroup]) -> Footprint {
        Footprint {
            grown_groups: grown_groups.iter().copied().collect(),
            flows: 262_144,
            possible_cpus,
        }
    }

    /// Returns the options that the `limits` leave, and their consequences.
    fn fit_defaults(wanted: &Footprint, limits: CgroupLimits) -> (lb_datapath::Options, Fit) {
        let mut options = lb_datapath::Options {
            preallocated_map_groups: [].into(),
            ..lb_datapath::Options::default()
        };
        let fit = fit_into_limits(&mut options, wanted, limits, false);
        (options, fit)
    }

    fn limit_memory(mib: u64) -> CgroupLimits {
        CgroupLimits {
            memory_bytes: Some(mib * MIB),
            ..CgroupLimits::default()
        }
    }

    #[test]
    fn the_flow_table_shrinks_to_fit_unless_its_size_is_set() {
        let fit = |limit_mib: u64, min_flows| {
            let plan = fit_flow_table(limit_mib * MIB, &wanted_with(2, &[]), min_flows, 262_144);
            (plan.max_flows, plan.finding.as_ref().map(Finding::id))
        };
        let (reduced, low) = (
            Some(FindingId::FlowTableReduced),
            Some(FindingId::MemoryLimitLow),
        );
        assert_eq!(fit(174, MIN_FLOWS), (262_144, None));
        assert_eq!(fit(128, MIN_FLOWS), (131_072, reduced));
        assert_eq!(fit(100, MIN_FLOWS), (32_768, reduced));
        assert_eq!(fit(64, MIN_FLOWS), (MIN_FLOWS, low));
        assert_eq!(fit(161, 262_144), (262_144, low));
    }

    #[test]
    fn the_plan_fits_any_machine_and_the_recommended_limit_leaves_room_for_all_growth() {
        for wanted in [
            wanted_with(2, &[]),
            wanted_with(17, &[MapGroup::Connections]),
            wanted_with(256, &[MapGroup::Connections]),
        ] {
            for mib in (32..600).step_by(7) {
                let (options, fit) = fit_defaults(&wanted, limit_memory(mib));
                let planned = Footprint {
                    flows: options.max_flows,
                    ..wanted.clone()
                };
                let threads =
                    (options.max_loader_threads as u64 - 1) * BYTES_PER_FURTHER_LOADER_THREAD;
                let is_low =
                    fit.finding.as_ref().map(Finding::id) == Some(FindingId::MemoryLimitLow);
                assert_eq!(
                    planned.estimate_cold_start() + threads > mib * MIB,
                    is_low,
                    "{mib}"
                );
                let remedy = format!("raise the limit to {} MiB", wanted.recommend_limit_mib());
                assert!(
                    fit.finding
                        .is_none_or(|finding| finding.to_string().ends_with(&remedy))
                );
            }
            let (_, fit) = fit_defaults(&wanted, limit_memory(wanted.recommend_limit_mib()));
            assert!(fit.has_room_to_grow && fit.finding.is_none());
        }
    }

    #[test]
    fn the_table_starts_small_only_where_it_can_grow_in_time() {
        let find_initial_size = |limits| match fit_defaults(&wanted_with(2, &[]), limits) {
            (options, fit) if fit.has_room_to_grow => options.initial_flows,
            (options, _) => options.max_flows,
        };
        assert_eq!(
            [100, 200, 256].map(limit_memory).map(find_initial_size),
            [32_768, 262_144, 20_000]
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
