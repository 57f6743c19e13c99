//! Measures the CPU time per packet. Frames circulate over veth pairs, without a NIC. After a frame
//! has passed through the candidate, an XDP program counts it, rewrites its headers for the next
//! flow and sends it again.

mod candidate;
pub(crate) mod forward;
pub(crate) mod frames;
pub(crate) mod generator;
mod lineup;
mod net;
mod netns;
mod node;
pub(crate) mod services;
