//! The relay of "packet too big" errors between the nodes that share a VIP by ECMP.
//!
//! Most routers hash an ICMP error by its outer header, so the error may reach a node that does not
//! have the quoted connection. With the traffic policy `Local`, the right node cannot be computed from
//! a hash. The nodes that have endpoints therefore pass the error on in the order of their names, until
//! one knows the connection. All nodes use the same order, so the error cannot loop.

use crate::Addr;

/// The nodes to which this node relays a "packet too big" error about a connection that it does not
/// know. An unspecified address ends the relay.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(C)]
pub struct PacketTooBigRelayTargets {
    /// The address of the first node, by name, among the other nodes that have endpoints. This node
    /// relays to it the "packet too big" errors that come directly from a router.
    pub target_for_errors_from_routers: Addr,
    /// The address of the node that follows this one, by name, among the nodes that have endpoints.
    /// This node relays to it the "packet too big" errors that another node has already relayed.
    pub target_for_errors_from_nodes: Addr,
}
