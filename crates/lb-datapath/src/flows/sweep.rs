//! Garbage collection of the flow tables, which runs on its own thread.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use lb_common::{
    Backend, BackendId, Flow, FlowOrigin, FlowState, ForwardingMode, Frontend, Slot, SlotTable,
    Tuple, config::MAX_SERVICES, flow::ESTABLISHED_TIMEOUT, hash,
};
use lb_compile::image::MapImage;

use super::open_flows::BackendFlowRecount;
use crate::{
    Flows,
    error::Result,
    maps::{
        flow_tables::{LockedFlowTableEntry, StoredFlow},
        shared::{CurrentMaps, MapSet},
    },
    options::RemovedBackendPolicy,
    services::drain_window::{DrainedSlots, slot_range},
};

/// The maximum number of expired entries of reset connections that garbage collection keeps. The RST
/// may have been spurious, and the connection can then continue with its entry.
const MAX_FLOWS_KEPT_AFTER_RST: usize = 65_536;

/// The result of one garbage collection pass over the flow tables.
#[derive(Debug, Default)]
pub struct FlowGcResult {
    /// Number of flows removed because they had expired or their backend was removed.
    pub expired_flows: usize,
    /// Number of flow entries removed because stateless forwarding gives the same result.
    pub unneeded_flow_entries_removed: usize,
    /// Number of reply entries removed because their flow no longer exists.
    pub orphaned_reply_entries_removed: usize,
    /// The lookup table slots whose flows all use the slot's current backend, so that their packets no
    /// longer need a flow table lookup.
    pub drained_slots: DrainedSlots,
}

/// Garbage collector for the flow tables. It runs on another thread, because walking millions of
/// entries takes about a second.
pub struct FlowGarbageCollector {
    current_maps: CurrentMaps,
    /// The handles to the BPF maps as of the latest pass. A resize may have replaced the maps since.
    maps: MapSet,
    /// The flow table entries that a writer had locked at the previous pass. A lock that is still held at
    /// the next pass was abandoned, and its entry is freed.
    entries_locked_at_last_pass: BTreeSet<LockedFlowTableEntry>,
    removed_backend_policy: RemovedBackendPolicy,
    flow_hash_seed: u64,
    slot_update_counter: Arc<AtomicU64>,
}

impl Flows<'_> {
    /// Creates a garbage collector for this datapath's flow tables.
    pub fn create_flow_garbage_collector(&self) -> FlowGarbageCollector {
        FlowGarbageCollector {
            current_maps: self.current_maps.clone(),
            maps: self.services.maps.clone(),
            entries_locked_at_last_pass: BTreeSet::new(),
            removed_backend_policy: self.services.options.removed_backend_policy,
            flow_hash_seed: self.services.options.flow_hash_seed,
            slot_update_counter: self
                .services
                .cached_map_state
                .drain_timers
                .slot_update_counter(),
        }
    }
}

fn has_ended(flow: &Flow, now: u32) -> bool {
    let is_abandoned = flow.is_expired(now) && flow.idle_ticks(now, true) > ESTABLISHED_TIMEOUT;
    !flow.is_unexpired_or_may_survive_reset(now) || is_abandoned
}

impl FlowGarbageCollector {
    /// Runs one garbage collection pass. It removes expired flows, redundant flow entries, orphaned
    /// reply entries and expired host and pod IP connections.
    pub fn sweep(&mut self) -> Result<FlowGcResult> {
        let current_maps = self.current_maps.clone();
        let maps = current_maps.prevent_replacement();
        if !maps.has_same_handles_as(&self.maps) {
            self.maps = maps.clone();
            self.entries_locked_at_last_pass.clear();
        }
        let now = maps.clock.read_tick()?;
        let mut result = FlowGcResult::default();
        result.drained_slots.slot_update_count_at_scan =
            self.slot_update_counter.load(Ordering::Acquire);
        let frontends = self.read_frontends();
        let mut drained_candidates = self.slots_with_old_backend_flows(&frontends);
        let counted_backends = self.find_least_connections_backends();
        let mut open_flows = BackendFlowRecount::start(&maps.open_flows, &counted_backends);
        let mut reset_flows = Vec::new();
        for stored in self.maps.flow_tables.iter() {
            let (tuple, flow) = (&stored.tuple, &stored.flow);
            if has_ended(flow, now) || self.is_backend_gone(&stored) {
                if self.maps.remove_flow(&stored, now) {
                    result.expired_flows += 1;
                    open_flows.record_removed_flow(flow);
                }
                continue;
            }
            if flow.is_expired(now) {
                reset_flows.push(stored);
                continue;
            }
            open_flows.count_flow_if_open(flow);
            // The flows of internal clients always need their entries.
            let slot_of_flow = self.find_slot(&frontends, tuple);
            let Some(index) = slot_of_flow.filter(|_| stored.origin == FlowOrigin::External) else {
                continue;
            };
            let slot = self.read_slot(index);
            if slot.current_backend() != flow.backend {
                drained_candidates.remove(&index);
            } else if !slot.creates_flow_entries()
                && self.is_flow_entry_redundant(flow)
                // If a slot has changed during the sweep, the entry may be needed to keep the flow
                // on its backend.
                && self.slot_update_counter.load(Ordering::Acquire) == result.drained_slots.slot_update_count_at_scan
            {
                result.unneeded_flow_entries_removed +=
                    usize::from(self.maps.flow_tables.remove(&stored));
            }
        }
        open_flows.correct_counters();
        result.expired_flows += self.remove_oldest_reset_flows(reset_flows, now);
        let slots = drained_candidates.into_iter();
        result.drained_slots.slots = slots.map(|index| (index, self.read_slot(index))).collect();
        result.orphaned_reply_entries_removed =
            self.maps.flow_tables.remove_reply_entries_without_flow();
        self.maps
            .flow_tables
            .free_abandoned_locks(&mut self.entries_locked_at_last_pass);
        self.remove_expired_pod_ip_connections(now)?;
        maps.remove_expired_host_flows(now, |frontend| {
            frontends.lookup_frontend(frontend).is_some()
        })?;
        Ok(result)
    }

    /// Removes expired connections to backends' own IP addresses. They accumulate, because every
    /// health check from another machine creates one.
    fn remove_expired_pod_ip_connections(&self, now: u32) -> Result<()> {
        let entries = self.maps.pod_ip_flows.map.iter().filter_map(Result::ok);
        let expired = entries.filter(|(_, connection)| connection.is_expired(now));
        let expired: Vec<Tuple> = expired.map(|(reply, _)| reply).collect();
        for reply in expired {
            // Check again, because a packet may have reopened the connection since it was read.
            let current = self.maps.pod_ip_flows.map.get(&reply, 0);
            if current.is_ok_and(|connection| connection.is_expired(now)) {
                self.maps.pod_ip_flows.remove(&reply)?;
            }
        }
        Ok(())
    }

    /// Limits the number of `flows`, the expired entries of connections that have seen a RST, by removing
    /// the oldest. At most [`MAX_FLOWS_KEPT_AFTER_RST`] stay, and at most a sixteenth of the table.
    /// Returns the number of removed flows.
    fn remove_oldest_reset_flows(&self, mut flows: Vec<StoredFlow>, now: u32) -> usize {
        flows.sort_unstable_by_key(|stored| stored.flow.idle_ticks(now, true));
        let kept = MAX_FLOWS_KEPT_AFTER_RST.min(self.maps.flow_tables.capacity() as usize / 16);
        let oldest = flows.iter().skip(kept);
        oldest
            .filter(|stored| self.maps.flow_tables.remove(stored))
            .count()
    }

    fn is_backend_gone(&self, stored: &StoredFlow) -> bool {
        let (tuple, flow) = (&stored.tuple, &stored.flow);
        if flow.backend == BackendId::PREVIOUS_OWNER {
            return stored.serving_node().is_none()
                && self.maps.previous_owners.map.get(&tuple.dst, 0).is_err();
        }
        // An internal client needs the entry to get a reset, or to go on while kube-proxy serves the
        // frontend again.
        if flow.backend == BackendId::POD_IP || stored.origin != FlowOrigin::External {
            return false;
        }
        let backend = self.maps.backends.get(flow.backend.index());
        let keeps_forwarding = |backend: Backend| {
            self.removed_backend_policy
                .keeps_forwarding(tuple, flow, &backend)
        };
        !backend.is_ok_and(keeps_forwarding)
    }

    /// Returns whether a flow that uses its slot's current backend would be forwarded the same way
    /// without its flow entry.
    fn is_flow_entry_redundant(&self, flow: &Flow) -> bool {
        let backend = self.maps.backends.get(flow.backend.index());
        backend.is_ok_and(|backend| backend.mode() == ForwardingMode::Dsr)
            && !flow.state.contains(FlowState::NAT)
    }

    /// Returns the backends in the slot tables of the algorithm `least-connections`.
    fn find_least_connections_backends(&self) -> BTreeSet<BackendId> {
        let tables = (0..MAX_SERVICES).map(|service| SlotTable(self.maps.services.get(service)));
        let slots = tables
            .filter(|table| table.uses_least_connections())
            .flat_map(|table| slot_range(&table));
        slots
            .map(|index| self.read_slot(index).current_backend())
            .collect()
    }

    /// Reads the frontends and their port ranges from the BPF maps. All other fields of the result are
    /// empty.
    fn read_frontends(&self) -> MapImage {
        MapImage {
            frontends: self
                .maps
                .frontends
                .map
                .iter()
                .filter_map(Result::ok)
                .collect(),
            port_ranges: self
                .maps
                .port_ranges
                .map
                .iter()
                .filter_map(Result::ok)
                .collect(),
            ..MapImage::default()
        }
    }

    fn read_slot(&self, index: u32) -> Slot {
        Slot(self.maps.slots.get(index as usize))
    }

    /// Returns the service's slot table if a flow's slot follows from its 5-tuple hash. Returns
    /// `None` for empty tables, round robin and session affinity.
    fn lookup_table_if_hash_based(&self, service: u32) -> Option<SlotTable> {
        let table = SlotTable(self.maps.services.get(service as usize));
        let is_tuple_hashed = table.is_hash_based() && !table.has_affinity();
        Some(table).filter(|table| is_tuple_hashed && !table.is_empty())
    }

    /// Returns the indices of all lookup table slots that are flagged as possibly having flow
    /// entries that point to an earlier backend.
    fn slots_with_old_backend_flows(&self, image: &MapImage) -> BTreeSet<u32> {
        let services: BTreeSet<u32> = image
            .frontends
            .values()
            .map(|entry| entry.service_index())
            .collect();
        let services = services
            .into_iter()
            .filter(|service| *service < MAX_SERVICES as u32);
        let tables = services.filter_map(|service| self.lookup_table_if_hash_based(service));
        let slots = tables.flat_map(|table| slot_range(&table));
        slots
            .filter(|index| self.read_slot(*index).may_have_old_backend_flows())
            .collect()
    }

    /// Returns the index of a flow's slot in the `SLOTS` map.
    fn find_slot(&self, image: &MapImage, tuple: &Tuple) -> Option<u32> {
        let frontend = Frontend::new(tuple.dst, tuple.dst_port, tuple.protocol);
        let entry = image.lookup_frontend(&frontend)?;
        let table = self.lookup_table_if_hash_based(entry.service_index())?;
        let hash = hash::tuple_hash(tuple, self.flow_hash_seed);
        Some(table.first_slot_index() + hash::reduce_to_range(hash, table.len()))
    }
}
