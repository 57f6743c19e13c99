//! The steps before the programs are loaded: checking the host and sizing the maps.

pub(super) mod memory_limit;
pub(super) mod preflight;
