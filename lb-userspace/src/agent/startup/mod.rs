//! The steps before the programs are loaded: finding the configuration, checking the host, and sizing the maps.

pub(super) mod default_files;
pub(super) mod memory_limit;
pub(super) mod preflight;
