//! Fits the flow table to the memory limit of the agent's cgroup.
//!
//! The kernel charges a map to the cgroup that has created it. An agent that inherits its maps therefore runs
//! with a limit under which it could not start after a reboot, so the plan is always made for a cold start.

use std::{fs, path::Path};

use lb_common::config::INITIAL_FLOWS;
use lb_group::findings::{Finding, FindingId};
use lb_node::datapath::{self, MapGroup};

const MIB: u64 = 1 << 20;
/// The memory of a cold start without the flow table: the small maps, the heap, and one run of the verifier.
const BYTES_AT_START: u64 = 68 * MIB;
const BYTES_PER_FURTHER_LOADER_THREAD: u64 = 24 * MIB;
const BYTES_PER_POSSIBLE_CPU: u64 = 400_000;
const BYTES_PER_FLOW: u64 = 370;
/// The smallest flow table that the agent chooses by itself.
const MIN_FLOWS: u32 = 8192;

/// The size of the flow table under a memory limit, and the finding if that limit matters.
#[derive(Debug, PartialEq, Eq)]
struct MemoryPlan {
    max_flows: u32,
    /// The bytes that are left below the limit.
    spare_bytes: u64,
    finding: Option<Finding>,
}

/// Reduces the flow table and the number of loader threads in `options` to fit this process's limit. The flow
/// table keeps its size if the user has set it.
pub(crate) fn fit_into_own_cgroup(
    options: &mut datapath::Options,
    is_max_flows_set: bool,
) -> Option<Finding> {
    let memberships = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let limit = read_limit(&memberships, Path::new("/sys/fs/cgroup"))?;
    let groups = &options.preallocated_map_groups;
    let other_bytes = BYTES_AT_START
        + BYTES_PER_POSSIBLE_CPU * datapath::count_possible_cpus()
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
    let threads = 1 + plan.spare_bytes / BYTES_PER_FURTHER_LOADER_THREAD;
    options.max_loader_threads = options
        .max_loader_threads
        .min(usize::try_from(threads).unwrap_or(usize::MAX));
    plan.finding
}

/// Returns the bytes that a group of maps takes beyond its initial size, apart from the flow table.
const fn estimate_growth(group: MapGroup) -> u64 {
    MIB * match group {
        MapGroup::Flows | MapGroup::LegacySockets => 0,
        MapGroup::Connections => 32,
        MapGroup::Services => 36,
        MapGroup::Slots => 14,
    }
}

/// Returns the lowest memory limit of the cgroups in `memberships` and of their ancestors, for cgroup v1 and
/// v2. In a container the mount at `root` may begin anywhere on that path, so missing files do not count.
fn read_limit(memberships: &str, root: &Path) -> Option<u64> {
    let cgroups =
        memberships
            .lines()
            .filter_map(|line| match line.splitn(3, ':').collect::<Vec<_>>()[..] {
                [_, "", path] => Some((root.to_owned(), path, "memory.max")),
                [_, "memory", path] => Some((root.join("memory"), path, "memory.limit_in_bytes")),
                _ => None,
            });
    let files = cgroups.flat_map(|(mount, path, file)| {
        let ancestors = Path::new(path.trim_start_matches('/')).ancestors();
        ancestors.map(move |dir| mount.join(dir).join(file))
    });
    files
        .filter_map(|file| fs::read_to_string(file).ok()?.trim().parse().ok())
        .min()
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
    fn the_lowest_limit_on_the_path_counts_in_both_versions_of_cgroups() {
        let root = tempfile::tempdir().unwrap();
        let write = |file: &str, text: &str| {
            let path = root.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        write("pods/agent/memory.max", "max\n");
        assert_eq!(read_limit("0::/pods/agent\n", root.path()), None);
        write("pods/memory.max", "200\n");
        write("memory.max", "300\n");
        assert_eq!(read_limit("0::/pods/agent\n", root.path()), Some(200));
        assert_eq!(read_limit("0::/\n", root.path()), Some(300));
        write("memory/memory.limit_in_bytes", "100\n");
        assert_eq!(
            read_limit("4:memory:/docker/abc\n3:cpu:/\n", root.path()),
            Some(100)
        );
    }
}
