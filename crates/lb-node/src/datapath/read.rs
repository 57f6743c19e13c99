//! Reading back: counters, flows, and the sweep of flows that are over.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc};

use lb_common::{
    Addr, AddressUse, Backend, Flow, Hook, Port, Protocol, Stats, Tuple, Verdict, VerdictCount,
    flow::tick,
};
use nix::time::{ClockId, clock_gettime};

use super::{Datapath, DatapathError, Records, Result};

/// A flow as the table holds it.
#[derive(Clone, Copy, Debug)]
pub struct FlowEntry {
    /// The client's packet.
    pub tuple: Tuple,
    /// What is recorded of it.
    pub flow: Flow,
    /// The source that its backend sees, where that is not the client.
    pub snat: Option<(Addr, Port)>,
    /// The backend that serves it; none where that is gone.
    pub backend: Option<Backend>,
    /// For how long it has been silent, in ticks (about seconds).
    pub idle: u32,
}

/// The current tick of the flows' clock.
pub(super) fn now() -> Result<u32> {
    let time = clock_gettime(ClockId::CLOCK_MONOTONIC).map_err(|error| DatapathError::Map {
        map: "FLOWS",
        reason: format!("clock_gettime: {error}"),
    })?;
    let ns = time.tv_sec().cast_unsigned() * 1_000_000_000 + time.tv_nsec().cast_unsigned();
    Ok(tick(ns))
}

impl Datapath {
    /// The addresses that the program knows, with what they mean to it.
    pub fn addresses(&self) -> impl Iterator<Item = (Addr, AddressUse)> + '_ {
        let addresses = self.maps.addresses.live.iter();
        addresses.map(|(&addr, &usage)| (addr, usage))
    }

    /// Packets by hook and verdict, all CPUs added up; those that never occurred left out.
    pub fn verdicts(&self) -> Result<Vec<(Hook, Verdict, VerdictCount)>> {
        let mut counts = Vec::new();
        for hook in Hook::ALL {
            for &verdict in Verdict::ALL {
                let total = self.maps.verdicts.sum(verdict.counter(hook))?;
                if total.packets > 0 {
                    counts.push((hook, verdict, total));
                }
            }
        }
        Ok(counts)
    }

    /// Counters of the service with this index.
    pub fn service_stats(&self, index: u32) -> Result<Stats> {
        self.maps.service_stats.sum(index)
    }

    /// Counters of the backend with this index.
    pub fn backend_stats(&self, index: u32) -> Result<Stats> {
        self.maps.backend_stats.sum(index)
    }

    /// How many recorded flows each backend has that are not over, by where it is.
    pub fn connections(&self) -> Result<BTreeMap<SocketAddr, u64>> {
        let now = now()?;
        let open = self.records.iter().map(|it| it.flow);
        let open = open.filter(|flow| !flow.is_expired(now) && !flow.state.is_closed());
        let mut connections = BTreeMap::new();
        for flow in open {
            let backend = self.live.backends.get(flow.backend.index());
            if let Some(it) = backend.filter(|it| it.is(flow.backend)) {
                let at = SocketAddr::new(it.addr.to_ip(), it.port.get());
                *connections.entry(at).or_default() += 1;
            }
        }
        Ok(connections)
    }

    /// The records of flows, for who reads them beside the agent's own work.
    pub fn records(&self) -> Arc<Records> {
        Arc::clone(&self.records)
    }

    /// The flows in the table, at most `limit`, and whether there are more.
    pub fn flows(&self, limit: usize) -> Result<(Vec<FlowEntry>, bool)> {
        let now = now()?;
        let mut flows = Vec::new();
        for record in self.records.iter() {
            let (tuple, flow) = (record.tuple, record.flow);
            if flow.is_expired(now) {
                continue;
            }
            if flows.len() == limit {
                return Ok((flows, true));
            }
            let backend = self.live.backends.get(flow.backend.index());
            let gone_flows = self.options.gone_flows;
            let kept = backend.filter(|backend| gone_flows.keep(&tuple, &flow, backend));
            flows.push(FlowEntry {
                tuple,
                flow,
                snat: record.snat(),
                backend: kept.copied(),
                idle: flow.idle(now, tuple.protocol == Protocol::Tcp as u8),
            });
        }
        Ok((flows, false))
    }
}
