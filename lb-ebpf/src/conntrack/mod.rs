//! Connection tracking: flow entries, their reverse entries, and SNAT port allocation.

pub mod attempts;
pub mod entry;
pub mod eviction;
pub mod failures;
pub mod flow;
pub mod fragment;
pub mod host_cache;
pub mod host_flow;
pub mod host_socket;
pub mod local_backend;
pub mod open_flows;
pub mod pod_ip;
pub mod snat;
pub mod syn_flood;
pub mod table;
pub mod time_wait;
