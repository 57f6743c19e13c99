//! Ends the flows of failed backends and nodes in the flow table.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

use lb_common::{Addr, BackendId, Flow, FlowOrigin, FlowState, Protocol, Tuple};

use super::reader::FlowReader;
use crate::datapath::{
    error::Result,
    kernel::clock::current_tick,
    maps::flow_tables::{NewFlow, StoredFlow},
    options::RemovedBackendPolicy,
};

/// The backends of one service whose connections are to be reset.
#[derive(Clone, Debug, Default)]
pub struct FailedBackends {
    /// The backends' addresses. The port is 0 for a port range.
    pub addresses: BTreeSet<SocketAddr>,
    /// The addresses of other nodes to which this node forwards only connections of the failed
    /// backends. They are needed because the flow entry of a forwarded connection names the node, not
    /// the backend.
    pub hosting_node_addresses: BTreeSet<IpAddr>,
}

/// The failed backends by service index. Another service may have the same backend, and keeps its
/// connections.
pub type FailedBackendsByService = BTreeMap<u32, FailedBackends>;

/// The addresses of a failed node, which identify the connections that cannot continue without it.
#[derive(Clone, Debug, Default)]
pub struct DeadNode {
    /// The VIPs that the node has owned.
    pub vips: BTreeSet<Addr>,
    /// The node's own addresses, and those of its backends.
    pub addresses: BTreeSet<Addr>,
    /// Whether this node can still reach the failed node's backends directly. If so, only the
    /// connections that it forwards to the failed node itself are lost.
    pub are_backends_reachable: bool,
}

impl FlowReader {
    /// Returns the clients' tuples of the open TCP connections that cannot continue without the failed
    /// `node`: they go to one of its VIPs, and are forwarded to that node or its backends.
    pub fn list_connections_through_dead_node(&self, node: &DeadNode) -> Result<Vec<Tuple>> {
        let connections = self.find_connections_through_dead_node(node, current_tick()?);
        Ok(connections.map(|stored| stored.tuple).collect())
    }

    /// Aborts the open TCP connections that depend on `node`, by pointing their flow entries to a
    /// backend that does not exist. The BPF program then answers their segments with a reset, even
    /// while it suppresses resets for unknown connections. Returns the clients' tuples.
    pub fn abort_connections_through_dead_node(&self, node: &DeadNode) -> Result<Vec<Tuple>> {
        let now = current_tick()?;
        let connections: Vec<StoredFlow> =
            self.find_connections_through_dead_node(node, now).collect();
        let aborted = connections
            .iter()
            .filter(|stored| self.abort_connection(stored, now));
        Ok(aborted.map(|stored| stored.tuple).collect())
    }

    /// Aborts the open TCP connections to the `failed` backends, so that the BPF program answers their
    /// next segment with a reset. Returns the clients' tuples.
    pub fn abort_connections_to_failed_backends(
        &self,
        failed: &FailedBackendsByService,
    ) -> Result<Vec<Tuple>> {
        let now = current_tick()?;
        let flows = self.flow_tables.iter();
        let connections = flows.filter(|stored| {
            is_open_connection(stored, now) && self.is_flow_to_failed_backend(stored, failed)
        });
        let aborted = connections.filter(|stored| self.abort_connection(stored, now));
        Ok(aborted.map(|stored| stored.tuple).collect())
    }

    /// Removes the UDP flows to the `failed` backends, so that their next datagram gets another one.
    pub fn remove_udp_flows_to_failed_backends(&self, failed: &FailedBackendsByService) {
        for stored in self.flow_tables.iter() {
            if stored.tuple.protocol == Protocol::Udp as u8
                && self.is_flow_to_failed_backend(&stored, failed)
            {
                self.flow_tables.remove(&stored);
            }
        }
    }

    fn is_flow_to_failed_backend(
        &self,
        stored: &StoredFlow,
        failed: &FailedBackendsByService,
    ) -> bool {
        let Some(failed) = failed.get(&stored.service_index) else {
            return false;
        };
        if let Some(node) = stored.serving_node() {
            return failed.hosting_node_addresses.contains(&node.to_ip());
        }
        let id = stored.flow.backend;
        self.backends.get(id.index()).is_some_and(|backend| {
            let address = SocketAddr::new(backend.addr.to_ip(), backend.port.get());
            backend.has_id(id) && failed.addresses.contains(&address)
        })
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

    /// Removes the UDP and other non-TCP flows for which `is_dead_end(vip, node)` returns true, so that
    /// their next datagram starts a new flow. `node` is the address of the node that the flow is
    /// forwarded to or, if there is none, the flow's SNAT source address.
    pub fn remove_datagram_flows_by_vip_and_node(&self, is_dead_end: impl Fn(Addr, Addr) -> bool) {
        for stored in self.flow_tables.iter() {
            let source = stored.snat_endpoint().map(|(source, _)| source);
            let relay = stored.serving_node().or(source);
            if stored.tuple.protocol != Protocol::Tcp as u8
                && !stored.has_remapped_client_port()
                && relay.is_some_and(|relay| is_dead_end(stored.tuple.dst, relay))
            {
                self.flow_tables.remove(&stored);
            }
        }
    }

    fn find_connections_through_dead_node<'a>(
        &'a self,
        node: &'a DeadNode,
        now: u32,
    ) -> impl Iterator<Item = StoredFlow> {
        self.flow_tables.iter().filter(move |stored| {
            let id = stored.flow.backend;
            let backend = self
                .backends
                .get(id.index())
                .filter(|backend| backend.has_id(id) && !node.are_backends_reachable);
            let next_hop = stored
                .serving_node()
                .or(backend.map(|backend| backend.addr));
            is_open_connection(stored, now)
                && stored.origin == FlowOrigin::External
                && node.vips.contains(&stored.tuple.dst)
                && next_hop.is_some_and(|addr| node.addresses.contains(&addr))
        })
    }
}

fn is_open_connection(stored: &StoredFlow, now: u32) -> bool {
    stored.tuple.protocol == Protocol::Tcp as u8 && stored.is_established_client_flow(now)
}
