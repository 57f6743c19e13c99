//! The per-node part of Naru. It computes the contents of the BPF maps from the desired state,
//! writes them to the kernel, and announces the services' addresses.
//!
//! Only [`datapath`] accesses BPF, and only it may use `unsafe`.
#![deny(unsafe_code)]

pub mod admission;
pub mod announce;
pub mod compile;
pub mod datapath;
pub mod dhcp;
pub mod hook_probe;
pub mod net;
pub mod peer_probe;
