//! NAT for the connections that pods and the node's own processes (internal clients) open to services,
//! see [`lb_common::internal`].
//!
//! A pod's flow gets DNAT before the bridge, routing and netfilter see its packets, and reverse NAT
//! after they have seen the replies. NetworkPolicies therefore see both pods' addresses. A flow of
//! the node has been routed already, so it is forwarded with SNAT, like that of an external client.

pub mod bypass;
pub mod datagram_peers;
pub mod delivery;
pub mod forgotten;
pub mod frontend;
pub mod lookup;
pub mod loopback;
pub mod new_flow;
