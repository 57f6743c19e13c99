//! Scenarios: combinations of a set-up, hosts, a service, backends, clients, traffic and an event.
//!
//! A [`Scenario`] is a set of [`Value`]s, and [`RunningScenario`] builds it in a lab. The test
//! `tests/tests/scenarios` generates and judges them; `cargo xtask lab up scenario VALUES` brings one
//! up by hand.

mod capture;
mod configuration;
mod description;
mod events;
mod netfilter;
mod network;
mod plan;
mod running;
pub mod traffic;
mod value;

pub use capture::ForeignPacket;
pub use description::{Scenario, Values};
pub use events::{Fault, NodeFault, TimedFault};
pub use plan::{BACKEND_PORT, Backend, ROUTER, node_name};
pub use running::RunningScenario;
pub use value::{Choice, DIMENSIONS, Dimension, GROUPS, Value};
