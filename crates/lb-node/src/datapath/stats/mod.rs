//! Reads the BPF programs' counters and their samples of connection attempts, and shows how they would
//! handle a test packet.

pub(super) mod attempts;
pub(super) mod explain;
pub(super) mod traffic;
pub(super) mod verdicts;
