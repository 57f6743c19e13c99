//! Connection tracking: flow entries, their reverse entries, and SNAT port allocation.

pub mod entry;
pub mod flow;
pub mod fragment;
pub mod host_flow;
pub mod host_socket;
pub mod pod_ip;
pub mod reply_filter;
pub mod snat;
pub mod syn_flood;
pub mod table;
pub mod vip_clients;
