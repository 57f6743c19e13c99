//! The other nodes: gossip membership, and how packets can be forwarded to them.

pub(super) mod addresses;
pub(super) mod exclusion;
pub(super) mod gossip_options;
pub(super) mod members;
pub(super) mod missed_changes;
pub(super) mod paths;
pub(super) mod reachability;
