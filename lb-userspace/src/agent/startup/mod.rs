//! The steps before the programs are loaded: checking the host and sizing the maps.

mod cgroup_limits;
pub(super) mod flow_table;
pub(super) mod preflight;
