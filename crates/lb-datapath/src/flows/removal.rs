//! Aborts TCP connections in the flow table.

use lb_common::{BackendId, Flow, FlowOrigin, FlowState, Protocol, Tuple};
use lb_compile::flow_failures::DeadNode;

use super::reader::FlowReader;
use crate::{
    error::Result,
    maps::flow_tables::{NewFlow, StoredFlow},
    options::RemovedBackendPolicy,
};

impl FlowReader {
    /// Returns the clients' tuples of up to `limit` open TCP connections that cannot continue without `node`.
    pub fn list_connections_through_dead_node(
        &self,
        node: &DeadNode,
        limit: usize,
    ) -> Result<Vec<Tuple>> {
        let now = self.clock.read_tick()?;
        let connections = self.flow_tables.iter().filter(|stored| {
            let id = stored.flow.backend;
            let backend = self
                .backends
                .get(id.index())
                .filter(|backend| backend.has_id(id));
            stored.tuple.protocol == Protocol::Tcp as u8
                && stored.is_established_client_flow(now)
                // TC egress takes a SYN-ACK on a closing flow for a new connection of the host, whose stack
                // would then reset the client.
                && !stored.flow.state.is_closing()
                && stored.origin == FlowOrigin::External
                && node.has_connection(stored.tuple.dst, stored.serving_node(), backend)
        });
        Ok(connections.map(|stored| stored.tuple).take(limit).collect())
    }

    /// Changes or removes a connection's flow entry so that its next segment gets a reset. Returns
    /// false if a packet has changed the entry since it was read, or the new entry could not be
    /// inserted.
    pub(super) fn abort_connection(&self, stored: &StoredFlow, now: u32) -> bool {
        if !self.flow_tables.remove(stored) {
            return false;
        }
        // With this policy, the program forwards the flows of internal clients whose backend is gone.
        // It resets those that have no entry.
        if stored.origin != FlowOrigin::External
            && self.removed_backend_policy != RemovedBackendPolicy::Reset
        {
            return true;
        }
        let Tuple {
            src: client,
            src_port: client_port,
            dst: vip,
            dst_port: vip_port,
            ..
        } = stored.tuple;
        let aborted = NewFlow {
            tuple: stored.tuple,
            tuple_after_nat: Tuple::new(client, client_port, vip, vip_port, 0),
            flow: Flow::new(
                BackendId::NONE,
                now,
                FlowState(stored.flow.state.0 & !FlowState::NAT.0),
                true,
            ),
            service_index: stored.origin.pack_with_service_index(stored.service_index),
        };
        self.flow_tables.insert(&aborted, now).is_some()
    }
}
