//! The allocation of addresses.

pub mod allocation;
pub mod conflicts;
pub mod dynamic_pools;
