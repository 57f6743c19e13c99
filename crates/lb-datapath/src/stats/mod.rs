//! Reads the BPF programs' counters, samples of connection attempts and refusals, and shows how they would
//! handle a test packet.

pub(super) mod attempts;
pub(super) mod explain;
mod refusals;
pub(super) mod traffic;
pub(super) mod verdicts;
