//! Reads counters and samples, and runs packets through the dry-run copy of the program.

pub(super) mod attempts;
pub(super) mod explain;
pub(super) mod traffic;
pub(super) mod verdicts;
