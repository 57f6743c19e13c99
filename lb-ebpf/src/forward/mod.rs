//! Forwarding: FIB lookups and their cache, GUE encapsulation, and the bypass of the host stack.

pub mod fib;
pub mod gue;
pub mod ipv4_fragments;
pub mod neighbours;
pub mod next_hop_cache;
pub mod node_veth;
pub mod offload;
pub mod tunnel_port;
