//! Lists the flows of the flow table.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use lb_common::{Addr, Backend, Flow, FlowOrigin, Port, Protocol, Tuple};
use lb_compile::image::BackendTable;

use crate::{
    Flows, ServiceMaps,
    error::Result,
    maps::{clock::Clock, flow_tables::FlowTables},
    options::RemovedBackendPolicy,
};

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

/// A handle for scanning the flow table on another thread, because a scan of a large table takes long.
pub struct FlowReader {
    pub(crate) flow_tables: Arc<FlowTables>,
    pub(crate) clock: Clock,
    pub(crate) backends: BackendTable,
    pub(crate) removed_backend_policy: RemovedBackendPolicy,
}

impl Flows<'_> {
    /// Returns a reader of the flows and their present backends, for use in another thread.
    pub fn open_flow_reader(&self) -> FlowReader {
        FlowReader {
            flow_tables: self.services.flow_tables(),
            clock: self.services.maps.clock.clone(),
            backends: self.services.cached_map_state.backends.clone(),
            removed_backend_policy: self.services.options.removed_backend_policy,
        }
    }
}

impl ServiceMaps {
    /// Returns a shared handle to the flow tables, for reading them from another thread.
    pub fn flow_tables(&self) -> Arc<FlowTables> {
        Arc::clone(&self.maps.flow_tables)
    }
}

impl FlowReader {
    /// Counts the open connections of each backend, by backend address. Stateless flows have no
    /// entry and are not counted. Neither are the flows that go by DSR to one of the
    /// `counting_nodes`, which count them themselves.
    pub fn count_connections_by_backend(
        &self,
        counting_nodes: &BTreeSet<IpAddr>,
    ) -> Result<BTreeMap<SocketAddr, u64>> {
        let (now, mut connections) = (self.clock.read_tick()?, BTreeMap::new());
        let flows = self.flow_tables.iter();
        for stored in flows.filter(|stored| stored.is_established_client_flow(now)) {
            let id = stored.flow.backend;
            if let Some(backend) = self.backends.get(id.index())
                && backend.has_id(id)
                && (stored.reply_tuple.is_some()
                    || !counting_nodes.contains(&backend.dsr_node_addr.to_ip()))
            {
                let address = SocketAddr::new(backend.addr.to_ip(), backend.port.get());
                *connections.entry(address).or_default() += 1;
            }
        }
        Ok(connections)
    }

    /// Returns those of `vips` to which no other machine has an open connection or a UDP flow that is
    /// still forwarded. Stateless flows have no entry and are not seen.
    pub fn select_vips_without_connections(
        &self,
        mut vips: BTreeSet<IpAddr>,
    ) -> Result<BTreeSet<IpAddr>> {
        let now = self.clock.read_tick()?;
        for stored in self.flow_tables.iter() {
            let (tuple, flow) = (&stored.tuple, &stored.flow);
            let backend = self.backends.get(flow.backend.index());
            let is_forwarded = |backend: &Backend| match tuple.protocol == Protocol::Udp as u8 {
                true => backend.is_healthy_with_id(flow.backend),
                false => self
                    .removed_backend_policy
                    .keeps_forwarding(tuple, flow, backend),
            };
            // The FIN of a backend behind another node does not pass through this one.
            let is_relayed = stored.serving_node().is_some() && !flow.state.is_closing();
            if stored.origin == FlowOrigin::External
                && stored.is_established_client_flow(now)
                && (is_relayed || backend.is_some_and(is_forwarded))
                && vips.remove(&tuple.dst.to_ip())
                && vips.is_empty()
            {
                break;
            }
        }
        Ok(vips)
    }

    /// Returns up to `limit` unexpired flows from the flow table, and whether there are more.
    pub fn list_flows(&self, limit: usize) -> Result<(Vec<FlowEntry>, bool)> {
        let now = self.clock.read_tick()?;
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
