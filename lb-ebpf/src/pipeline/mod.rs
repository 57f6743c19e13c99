//! The path of a packet: the fast path, the order of the stages of the slow path, and the final action.

pub mod bridge;
pub mod classify;
pub mod early_reply;
pub mod emit;
pub mod fast_path;
pub mod firewall;
pub mod host_reset;
pub mod internal_path;
pub mod kernel_arp;
pub mod local_fast_path;
pub mod open_question;
pub mod own_ping;
pub mod pod_fast_path;
pub mod pod_ip_ingress;
pub mod slow_path;
pub mod stage;
pub mod stage_call;
pub mod vlan;
