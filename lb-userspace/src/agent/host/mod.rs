//! This node's network: its interfaces, its routes, the pods' veth pairs, and its sockets.

pub(super) mod attach_mode;
pub(super) mod attach_turns;
pub(super) mod backend_routes;
pub(super) mod bridge_ports;
pub(super) mod conntrack;
pub(super) mod discovery;
pub(super) mod hooks;
pub(super) mod interfaces;
pub(super) mod links;
pub(super) mod netlink_cache;
pub(super) mod pods;
pub(super) mod resets;
mod side_interfaces;
