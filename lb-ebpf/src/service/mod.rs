//! Backend selection: slot tables, session affinity, source ranges, and the creation of flows.

pub mod affinity;
pub mod avoidance;
pub mod least_connections;
pub mod new_flow;
pub mod port_range;
pub mod retry;
pub mod slots;
