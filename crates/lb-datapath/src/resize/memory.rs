//! Estimates the memory that the agent and its maps take, so that it never tries what the limit of its cgroup forbids.
//! An allocation that fails is harmless, but the kernel kills an agent whose heap meets the limit at that moment.

use std::{collections::BTreeSet, mem};

use lb_common::{config::DEFAULT_MAX_FLOWS, flow_table::flow_capacity_for_bucket_count};

use crate::{
    Datapath,
    error::DatapathError,
    maps::{
        capacity::{GroupSizes, count_possible_cpus},
        spec::{MapGroup, MapSize},
    },
};

/// The bytes of a mebibyte, the unit in which limits are reported.
pub const MIB: u64 = 1 << 20;
/// The memory of a cold start without the flow table: the maps at their medium size, the heap, and one run of the verifier.
const BYTES_AT_START: u64 = 68 * MIB;
/// The memory of each run of the verifier beside the first.
pub const BYTES_PER_FURTHER_LOADER_THREAD: u64 = 32 * MIB;
/// The memory of the previous agent's programs and their own maps, while a restart loads others.
const BYTES_FOR_RESTART: u64 = 12 * MIB;
/// The memory of the running programs, of the maps that are replaced, and of a second copy of the object in the heap.
const BYTES_FOR_RESIZE: u64 = 32 * MIB;
/// The room that a recommendation leaves for the heap of a few thousand services.
const BYTES_OF_LARGE_CONFIGURATION: u64 = 32 * MIB;
const BYTES_PER_POSSIBLE_CPU: u64 = 400_000;
const BYTES_PER_FLOW: u64 = 370;

/// The sizes that decide how much memory the maps take.
#[derive(Clone, Debug)]
pub struct Footprint {
    /// The groups of maps that have their largest size. The flow table counts by `flows` instead.
    pub grown_groups: BTreeSet<MapGroup>,
    /// The number of flows for which the flow table is sized.
    pub flows: u32,
    /// The number of CPUs for which the kernel allocates the per-CPU maps.
    pub possible_cpus: u64,
}

impl Footprint {
    /// Returns the footprint of a start on this machine with the `preallocated` groups, and those that it needs anyway.
    pub fn on_this_machine(preallocated: &BTreeSet<MapGroup>, flows: u32) -> Self {
        Self {
            grown_groups: preallocated
                .iter()
                .copied()
                .chain(MapGroup::list_preallocated_for_cpus().iter().copied())
                .collect(),
            flows,
            possible_cpus: count_possible_cpus(),
        }
    }

    /// Returns the bytes that a start after a reboot needs.
    pub fn estimate_cold_start(&self) -> u64 {
        let growth = self
            .grown_groups
            .iter()
            .map(|group| group.estimate_growth());
        BYTES_AT_START
            + BYTES_PER_POSSIBLE_CPU * self.possible_cpus
            + BYTES_PER_FLOW * u64::from(self.flows)
            + growth.sum::<u64>()
    }

    /// Returns the bytes that a restart in the same cgroup needs.
    pub fn estimate_restart(&self) -> u64 {
        self.estimate_cold_start() + BYTES_FOR_RESTART
    }

    /// Returns the bytes that a resize to this footprint needs, beside a replaced table for `replaced_flows`.
    fn estimate_resize(&self, replaced_flows: u32) -> u64 {
        self.estimate_cold_start() + BYTES_FOR_RESIZE + BYTES_PER_FLOW * u64::from(replaced_flows)
    }

    /// Returns the bytes with which the flow table can grow to this footprint. The table before the last has at most half
    /// its size.
    pub fn estimate_growth_of_flow_table(&self) -> u64 {
        self.estimate_resize(self.flows / 2)
    }

    /// Returns a limit in MiB under which every map can grow, the flow table up to `self.flows`, and the agent can restart.
    pub fn recommend_limit_mib(&self) -> u64 {
        let largest = Self {
            grown_groups: MapGroup::ALL.into(),
            ..self.clone()
        };
        (largest.estimate_growth_of_flow_table() + BYTES_OF_LARGE_CONFIGURATION).div_ceil(MIB)
    }
}

impl Datapath {
    /// Returns the remedy for maps that cannot grow.
    pub fn describe_growth_remedy(&self) -> String {
        let Some(limit) = (self.options.read_memory_limit)() else {
            return "check the free memory and --max-flows".to_owned();
        };
        // The limit may have reduced the flow table, which a restart under a higher one undoes.
        let flows = self.options.max_flows.max(DEFAULT_MAX_FLOWS as u32);
        let needed = Footprint::on_this_machine(&BTreeSet::new(), flows).recommend_limit_mib();
        match limit / MIB {
            limit if limit < needed => {
                format!("raise the memory limit of {limit} MiB to {needed} MiB")
            }
            limit => {
                format!("check the memory limit of {limit} MiB, the free memory and --max-flows")
            }
        }
    }

    /// Returns the bytes that `limit` leaves during a resize to `sizes`, or `None` if that does not fit.
    fn estimate_spare_memory(
        &self,
        limit: u64,
        sizes: &GroupSizes,
        flow_table_size: u32,
    ) -> Option<u64> {
        let present_flows =
            flow_capacity_for_bucket_count(self.capacities.flow_table_bucket_count());
        let (flows, replaced_flows) = match sizes.contains_key(&MapGroup::Flows) {
            true => (flow_table_size, present_flows),
            false => (present_flows, 0),
        };
        let mut grown = BTreeSet::from(MapGroup::ALL);
        grown.retain(|group| {
            sizes.get(group) == Some(&MapSize::Largest) || self.capacities.is_full_size(*group)
        });
        limit.checked_sub(Footprint::on_this_machine(&grown, flows).estimate_resize(replaced_flows))
    }

    /// Removes the groups that would exceed the memory limit from `sizes`, and records their failure. Returns the number
    /// of threads that may verify programs during the resize of the others.
    pub(super) fn fit_resize_into_memory(
        &mut self,
        sizes: &mut GroupSizes,
        flow_table_size: u32,
    ) -> usize {
        let Some(limit) = (self.options.read_memory_limit)() else {
            return usize::MAX;
        };
        let mut spare_bytes = 0;
        // The maps of services come first, because a service that does not fit is not served at all.
        for (group, size) in mem::take(sizes).into_iter().rev() {
            sizes.insert(group, size);
            match self.estimate_spare_memory(limit, sizes, flow_table_size) {
                Some(bytes) => spare_bytes = bytes,
                None => {
                    sizes.remove(&group);
                    let cause = format!("too little memory is left for {}", group.description());
                    self.record_failure([group], &DatapathError::MapsCannotGrow(cause));
                }
            }
        }
        // The estimate lacks the heap of the services, which gets half of the rest.
        usize::try_from(1 + spare_bytes / 2 / BYTES_PER_FURTHER_LOADER_THREAD).unwrap_or(usize::MAX)
    }
}

impl MapGroup {
    /// Returns the bytes that the group takes beyond its medium size, apart from the flow table.
    const fn estimate_growth(self) -> u64 {
        MIB * match self {
            Self::Flows => 0,
            Self::Connections => 26,
            Self::Affinity => 6,
            Self::Services => 36,
            Self::Slots => 14,
        }
    }
}
