//! The agent's recent events, and the results of `naru maintenance`, as the control socket returns them.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// A move of an address, or a change of a node's or a backend's health.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Event {
    /// The time of the event, in the format of RFC 3339.
    pub time: String,
    /// The category of the event.
    pub kind: EventKind,
    /// The address, node or backend.
    pub subject: String,
    /// The reason or the details.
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

/// This node's gains and losses of one address since its agent started.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct AddressMoves {
    /// Number of times that this node has begun to announce the address.
    pub gains: u64,
    /// Number of times that this node has stopped announcing the address.
    pub losses: u64,
    /// Seconds since the last gain or loss.
    #[serde(rename = "age")]
    pub age_secs: u64,
    /// The reason of the last gain or loss.
    #[serde(rename = "why")]
    pub reason: String,
}

/// The progress of `naru maintenance on` or `off`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MaintenanceStatus {
    /// Whether the node is in maintenance.
    #[serde(rename = "maintenance")]
    pub is_on: bool,
    /// The addresses that their elected nodes do not announce yet.
    #[serde(rename = "moving")]
    pub moving_addresses: Vec<IpAddr>,
    /// The reason why the setting would not survive a restart.
    pub warning: Option<String>,
}

impl EventKind {
    /// Returns the name that JSON has too.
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
