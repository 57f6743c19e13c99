//! The failures of nodes, backends and addresses that end flows. Does no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

use lb_common::{Addr, Backend};

/// The present failures, which the services themselves do not show.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FlowFailures {
    /// The nodes whose TCP connections cannot continue.
    pub dead_nodes: Vec<DeadNode>,
    /// The backends whose TCP connections a health check closes.
    pub failed_backends: FailedBackendsByService,
    /// The nodes to which no datagram may be forwarded.
    pub dead_ends: NodesDroppingDatagrams,
    /// The VIPs whose backends this node cannot reach, so that connections with its SNAT address cannot continue.
    pub unplugged_vips: BTreeSet<Addr>,
    /// The SNAT addresses that this host no longer has.
    pub lost_snat_addresses: BTreeSet<Addr>,
}

/// The backends of one service whose connections are to be reset.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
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
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeadNode {
    /// The node's name, for the log.
    pub name: String,
    /// The VIPs whose connections are lost if they are forwarded to the node. It may have owned them
    /// several moves ago.
    pub vips: BTreeSet<Addr>,
    /// The VIPs that have moved here from the node, whose connections to its backends are lost too.
    pub vips_with_lost_backends: BTreeSet<Addr>,
    /// The node's own addresses, and those of its backends.
    pub addresses: BTreeSet<Addr>,
    /// Whether the connections of a backend stay if it still gets new ones, as a service's last does.
    pub spares_backends_in_use: bool,
}

/// The other nodes that no longer serve the datagram flows that are forwarded to them. Such a flow gets
/// a new backend, whereas a TCP connection waits for its node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodesDroppingDatagrams {
    /// The addresses of the nodes that are down, or whose programs are gone.
    pub failed_nodes: BTreeSet<Addr>,
    /// Pairs of a VIP and the address of a node that has no backend for it.
    pub nodes_without_backend: BTreeSet<(Addr, Addr)>,
}

impl NodesDroppingDatagrams {
    /// Returns whether `node` would drop a datagram for `vip`.
    pub fn contains(&self, vip: Addr, node: Addr) -> bool {
        self.failed_nodes.contains(&node) || self.nodes_without_backend.contains(&(vip, node))
    }
}

impl FailedBackends {
    /// Returns whether a connection that goes to `serving_node`, or else to `backend`, ends at one of these.
    pub(super) fn has_connection(
        &self,
        serving_node: Option<Addr>,
        backend: Option<&Backend>,
    ) -> bool {
        match serving_node {
            Some(node) => self.hosting_node_addresses.contains(&node.to_ip()),
            None => backend.is_some_and(|backend| {
                self.addresses
                    .contains(&SocketAddr::new(backend.addr.to_ip(), backend.port.get()))
            }),
        }
    }
}

impl DeadNode {
    /// Returns whether a connection to `vip` that goes to `serving_node`, or else to `backend`, needs this node.
    pub fn has_connection(
        &self,
        vip: Addr,
        serving_node: Option<Addr>,
        backend: Option<&Backend>,
    ) -> bool {
        let is_spared = |backend: &Backend| {
            !self.vips_with_lost_backends.contains(&vip)
                || self.spares_backends_in_use && backend.accepts_new_flows != 0
        };
        let server = backend
            .filter(|backend| !is_spared(backend))
            .map(|backend| backend.addr);
        self.vips.contains(&vip)
            && serving_node
                .or(server)
                .is_some_and(|addr| self.addresses.contains(&addr))
    }
}
