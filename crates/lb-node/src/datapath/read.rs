//! Reads counters and flows from the BPF maps.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};

use lb_common::{
    Addr, AddressRoles, Backend, Flow, Hook, Port, Protocol, Tuple, Verdict, VerdictCount,
    flow::ns_to_ticks,
};
use nix::time::{ClockId, clock_gettime};

use super::{Datapath, DatapathError, FlowTables, RemovedBackendPolicy, Result};
use crate::compile::image::BackendTable;

/// A flow from the flow table together with its backend, as listed by `naru flows`.
#[derive(Clone, Copy, Debug)]
pub struct FlowEntry {
    /// The flow's tuple as sent by the client.
    pub tuple: Tuple,
    /// The contents of the flow's entry: backend id, state and expiry.
    pub flow: Flow,
    /// The source address and port that the backend sees, if the flow is source-NATed.
    pub snat: Option<(Addr, Port)>,
    /// The backend that serves the flow, or `None` if it has been removed and no longer receives
    /// the flow's packets.
    pub backend: Option<Backend>,
    /// Time since the flow was last refreshed, in ticks of about one second.
    pub idle_ticks: u32,
}

/// Scans the flow table, which takes long if it is large.
pub struct FlowReader {
    pub(super) flow_tables: Arc<FlowTables>,
    pub(super) backends: BackendTable,
    pub(super) removed_backend_policy: RemovedBackendPolicy,
}

/// Returns the current time in ticks, the unit of flow timeouts (about one second).
pub(super) fn current_tick() -> Result<u32> {
    monotonic_now_ns().map(ns_to_ticks)
}

/// Returns the time of `CLOCK_MONOTONIC` in nanoseconds.
pub(super) fn monotonic_now_ns() -> Result<u64> {
    let time = clock_gettime(ClockId::CLOCK_MONOTONIC).map_err(|error| DatapathError::Map {
        map: "FLOWS",
        reason: format!("clock_gettime: {error}"),
    })?;
    Ok(time.tv_sec().cast_unsigned() * 1_000_000_000 + time.tv_nsec().cast_unsigned())
}

/// Converts a duration to whole ticks, rounding down.
pub(super) fn duration_to_ticks(time: Duration) -> u32 {
    ns_to_ticks(u64::try_from(time.as_nanos()).unwrap_or(u64::MAX))
}

impl Datapath {
    /// Returns the addresses in the `ADDRESSES` map, each with its roles.
    pub fn addresses(&self) -> impl Iterator<Item = (Addr, AddressRoles)> + '_ {
        let addresses = self.maps.addresses.entries.iter();
        addresses.map(|(&addr, &usage)| (addr, usage))
    }

    /// Returns the packet and byte counts for each hook and verdict, summed over all CPUs. Zero
    /// counts are omitted.
    pub fn verdict_counts(&self) -> Result<Vec<(Hook, Verdict, VerdictCount)>> {
        let mut counts = Vec::new();
        for hook in Hook::ALL {
            for &verdict in Verdict::ALL {
                let total = self.read_verdict_count(hook, verdict)?;
                if total.packets > 0 {
                    counts.push((hook, verdict, total));
                }
            }
        }
        Ok(counts)
    }

    /// Returns the number of packets that got `verdict` at any hook.
    pub fn packets_with_verdict(&self, verdict: Verdict) -> Result<u64> {
        let counts = Hook::ALL.map(|hook| self.read_verdict_count(hook, verdict));
        counts.into_iter().map(|count| Ok(count?.packets)).sum()
    }

    fn read_verdict_count(&self, hook: Hook, verdict: Verdict) -> Result<VerdictCount> {
        let map = match verdict.is_later() {
            true => &self.maps.later_verdicts,
            false => &self.maps.verdicts,
        };
        map.sum_over_cpus(verdict.counter_index(hook))
    }

    /// Returns the numbers of flows that the full flow table has evicted since the programs were
    /// loaded, by the name of the flow's state. Zero counts are included.
    pub fn eviction_counts(&self) -> Result<BTreeMap<&'static str, u64>> {
        let mut counts = BTreeMap::new();
        let map = &self.maps.cpu_state;
        let cpus = map.add_map_name_to_error(map.map.get(&0, 0))?;
        for (state, count) in cpus.iter().flat_map(|cpu| cpu.evictions.by_state_name()) {
            *counts.entry(state).or_default() += count;
        }
        Ok(counts)
    }

    /// Returns a reader of the flows and their present backends, for use in another thread.
    pub fn open_flow_reader(&self) -> FlowReader {
        FlowReader {
            flow_tables: self.flow_tables(),
            backends: self.cached_map_state.backends.clone(),
            removed_backend_policy: self.options.removed_backend_policy,
        }
    }

    /// Returns a shared handle to the flow tables, for reading them from another thread.
    pub fn flow_tables(&self) -> Arc<FlowTables> {
        Arc::clone(&self.flow_tables)
    }
}

impl FlowReader {
    /// Counts the open connections of each backend, by backend address. Stateless flows have no
    /// entry and are not counted.
    pub fn count_connections_by_backend(&self) -> Result<BTreeMap<SocketAddr, u64>> {
        let now = current_tick()?;
        let open = self.flow_tables.iter().map(|stored| stored.flow);
        let open = open.filter(|flow| !flow.is_expired(now) && !flow.state.is_closed());
        let mut connections = BTreeMap::new();
        for flow in open {
            let backend = self.backends.get(flow.backend.index());
            if let Some(backend) = backend.filter(|backend| backend.has_id(flow.backend)) {
                let address = SocketAddr::new(backend.addr.to_ip(), backend.port.get());
                *connections.entry(address).or_default() += 1;
            }
        }
        Ok(connections)
    }

    /// Returns up to `limit` unexpired flows from the flow table, and whether there are more.
    pub fn list_flows(&self, limit: usize) -> Result<(Vec<FlowEntry>, bool)> {
        let now = current_tick()?;
        let mut flows = Vec::new();
        for stored in self.flow_tables.iter() {
            let (tuple, flow) = (stored.tuple, stored.flow);
            if flow.is_expired(now) {
                continue;
            }
            if flows.len() == limit {
                return Ok((flows, true));
            }
            let backend = self.backends.get(flow.backend.index());
            let policy = self.removed_backend_policy;
            let serving = backend.filter(|backend| policy.keeps_forwarding(&tuple, &flow, backend));
            flows.push(FlowEntry {
                tuple,
                flow,
                snat: stored.snat_endpoint(),
                backend: serving.copied(),
                idle_ticks: flow.idle_ticks(now, tuple.protocol == Protocol::Tcp as u8),
            });
        }
        Ok((flows, false))
    }
}
