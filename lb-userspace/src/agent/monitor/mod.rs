//! Signals for operators and external load balancers: warnings, the notify program, and health ports.

pub(super) mod attempts;
pub(super) mod events;
pub(super) mod flow_table;
pub(super) mod health_node_port;
pub(super) mod health_ports;
pub(super) mod healthz;
pub(super) mod notify;
mod refusals;
pub(super) mod silence;
pub(super) mod warnings;
