//! Programs that act on the sockets of the node and its pods.

pub mod steer;
pub mod translate;
