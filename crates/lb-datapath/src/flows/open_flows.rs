//! Recounts each backend's open flows by scanning the flow table, and corrects the counters by which the
//! algorithm `least-connections` selects a backend.

use std::collections::{BTreeMap, BTreeSet};

use lb_common::{BackendId, Flow, OpenFlowCounters};

use crate::maps::mmap_array::MmapArray;

/// The state of one scan of the flow table that recounts the open flows of each backend.
pub(super) struct BackendFlowRecount<'a> {
    open_flow_counter_map: &'a MmapArray,
    /// For each backend whose flows are counted: its counter at the start of the scan, and the open
    /// flows found since.
    initial_and_found_counts_by_backend: BTreeMap<BackendId, (OpenFlowCounters, u32)>,
}

impl<'a> BackendFlowRecount<'a> {
    /// Starts a scan for the flows of `backends`. `counters` is the map `OPEN_FLOWS`.
    pub(crate) fn start(counters: &'a MmapArray, backends: &BTreeSet<BackendId>) -> Self {
        let counted = backends
            .iter()
            .map(|&id| (id, (OpenFlowCounters(counters.get(id.index() as usize)), 0)));
        Self {
            initial_and_found_counts_by_backend: counted.collect(),
            open_flow_counter_map: counters,
        }
    }

    /// Adds a flow to the recounted open flows of its backend, unless the flow is closing. Call it for
    /// each flow that garbage collection leaves in the table.
    pub(super) fn count_flow_if_open(&mut self, flow: &Flow) {
        if let Some((_, found)) = self
            .initial_and_found_counts_by_backend
            .get_mut(&flow.backend)
        {
            *found += u32::from(!flow.state.is_closing());
        }
    }

    /// Records that a flow has been removed from the table. Its backend's counter counts it as closed,
    /// unless the flow was already closing.
    pub(super) fn record_removed_flow(&mut self, flow: &Flow) {
        if let Some((before, _)) = self
            .initial_and_found_counts_by_backend
            .get_mut(&flow.backend)
            && !flow.state.is_closing()
        {
            // The scan knows that it has not counted this flow.
            before.0 = before.0.wrapping_add(OpenFlowCounters::ONE_CLOSED);
            let index = flow.backend.index() as usize;
            self.open_flow_counter_map.update(index, |word| {
                word.wrapping_add(OpenFlowCounters::ONE_CLOSED)
            });
        }
    }

    /// Ends the scan, and corrects each backend's counter of open flows by the number of flows that the
    /// scan has found.
    pub(super) fn correct_counters(self) {
        for (id, (before, found)) in self.initial_and_found_counts_by_backend {
            self.open_flow_counter_map
                .update(id.index() as usize, |word| {
                    OpenFlowCounters(word)
                        .corrected_by_flow_table_scan(before, found)
                        .0
                });
        }
    }
}
