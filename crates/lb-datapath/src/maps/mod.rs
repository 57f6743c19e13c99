//! Access to the BPF maps: the list of all maps, typed handles to them, their capacities, and the
//! directories in which they are pinned.

pub(crate) mod agent_block;
pub(super) mod capacity;
pub(super) mod clock;
pub(super) mod diff;
pub(super) mod dirs;
pub(super) mod flow_tables;
pub(super) mod handles;
pub(super) mod mirrors;
pub(super) mod mmap_array;
pub(super) mod shared;
pub(super) mod spec;
pub(super) mod table;
