//! The relay of "packet too big" errors between the nodes that share a VIP by ECMP.
//!
//! Most routers hash an ICMP error by its outer header, so it reaches another node than the connection
//! that it quotes. With the traffic policy `Local`, no hash gives that connection's node. The error
//! therefore visits the nodes with endpoints in the order of their names, until one knows the connection.
//! The order is the same on all nodes, so it cannot loop.

use crate::Addr;

/// The nodes to which this node relays a "packet too big" error about a connection that it does not
/// know. An unspecified address ends the relay.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(C)]
pub struct PacketTooBigRelayTargets {
    /// The first other node in the order. It gets the errors that come from a router.
    pub first_node: Addr,
    /// The node that follows this one in the order. It gets the errors that another node has relayed.
    pub next_node: Addr,
}
