//! What a node does for its services: desired → compile → map image → apply → kernel, and the
//! announcement of their addresses.
//!
//! Only [`datapath`] speaks to BPF and may use `unsafe`.
#![deny(unsafe_code)]

pub mod announce;
pub mod compile;
pub mod datapath;
pub mod dhcp;
pub mod net;
pub mod path_probe;
