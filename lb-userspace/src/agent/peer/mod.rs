//! The other nodes: gossip membership, and how packets can be forwarded to them.

pub(super) mod members;
pub(super) mod reachability;
