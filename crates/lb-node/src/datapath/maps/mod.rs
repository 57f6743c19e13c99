//! The table of maps, the handles to them, their sizes and the directories of their pins.

pub(super) mod capacity;
pub(super) mod diff;
pub(super) mod dirs;
pub(super) mod flow_tables;
pub(super) mod handles;
pub(super) mod mirrors;
pub(super) mod mmap_array;
pub(super) mod shared;
pub(super) mod spec;
pub(super) mod table;
