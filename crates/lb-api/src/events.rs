//! The agent's recent events, and the results of `naru maintenance`, as the control socket returns them.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// An entry of `naru events`: this node has started or stopped announcing an address, or the state of
/// another node or of a backend has changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// The time of the event, in the format of RFC 3339.
    pub time: String,
    /// The category of the event.
    pub kind: EventKind,
    /// The address, node or backend that the event is about.
    pub subject: String,
    /// A human-readable message with the event's reason or details.
    pub text: String,
}

/// The category of an [`Event`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum EventKind {
    /// This node has begun to announce an address.
    Gained,
    /// This node has stopped announcing an address.
    Lost,
    /// Another node has joined, left or failed.
    Node,
    /// A backend has passed its health check again.
    Healthy,
    /// A backend has failed its health check.
    Unhealthy,
}

/// Counts how often this node has started and stopped announcing one address since its agent started.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct AddressMoves {
    /// Number of times that this node has begun to announce the address.
    pub gains: u64,
    /// Number of times that this node has stopped announcing the address.
    pub losses: u64,
    /// Seconds since this node last started or stopped announcing the address.
    #[serde(rename = "age")]
    pub age_secs: u64,
    /// The reason why this node last started or stopped announcing the address.
    #[serde(rename = "why")]
    pub reason: String,
}

/// The progress of `naru maintenance on` or `off`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MaintenanceStatus {
    /// Whether the node is in maintenance.
    #[serde(rename = "maintenance")]
    pub is_on: bool,
    /// The VIPs whose handover to another owner is incomplete: the newly elected node does not announce
    /// them yet.
    #[serde(rename = "moving")]
    pub moving_addresses: Vec<IpAddr>,
    /// A warning that the maintenance setting would be lost at an agent restart, with the reason.
    pub warning: Option<String>,
}

impl EventKind {
    /// Returns the kind's lower-case name, which is the same as in the JSON output.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Gained => "gained",
            Self::Lost => "lost",
            Self::Node => "node",
            Self::Healthy => "healthy",
            Self::Unhealthy => "unhealthy",
        }
    }
}
