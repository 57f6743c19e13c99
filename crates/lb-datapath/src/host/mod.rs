//! Everything that the agent puts on a host, apart from the services' maps and the claims of addresses: a
//! [`plan::HostPlan`] describes it, and the [`writer::HostWriter`] applies the difference.
//!
//! A plan can name only Naru's own objects, and the writer finds those again by their marks:
//!
//! | object | mark |
//! |---|---|
//! | programs on interfaces, veths, cgroups and netfilter's hooks | a pin below the agent's pin directory |
//! | the node veth and its routes | their fixed names and prefixes, while their programs are pinned there |
//! | the routes, rules and table for the firewall's questions | Naru's routing protocol or name, while the end point is pinned there |
//!
//! So two agents with different pin directories leave each other's objects alone. [`plan::HostSetting`] lists the host's own
//! settings that a plan may change.

pub(crate) mod failure;
pub(crate) mod interfaces;
pub(crate) mod plan;
mod pods;
mod questions;
pub(crate) mod removal;
pub(crate) mod settings;
pub(crate) mod writer;
