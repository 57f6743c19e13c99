//! Programs that act on the sockets of the node and its pods.

pub mod attempts;
pub mod firewall;
mod lookup_context;
pub mod steer;
pub mod translate;
