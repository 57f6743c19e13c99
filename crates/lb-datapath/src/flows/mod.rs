//! Reads, expires, replicates and ends the flows that the programs track.

pub(super) mod affinity;
pub(super) mod host_flows;
pub(super) mod offload;
pub(super) mod open_flows;
pub(super) mod reader;
pub(super) mod removal;
pub(super) mod replicas;
pub(super) mod strays;
pub(super) mod sweep;
pub(super) mod translated_sockets;
pub(super) mod usage;
