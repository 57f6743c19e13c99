//! Floating addresses, which one host at a time has on an interface.

use std::{collections::BTreeMap, net::IpAddr};

use ipnet::IpNet;

use super::{DesiredState, HealthCheck};

/// Floating addresses that move together.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FloatingGroup {
    /// The addresses in the configured order, each with the prefix length of its subnet. There is at
    /// least one, and the first identifies the group.
    pub addresses: Vec<IpNet>,
    /// The interface for the addresses that are in none of the host's subnets.
    pub interface: Option<String>,
    /// The priority of the hosts. The eligible host with the highest one gets the addresses.
    pub priority: FloatingPriority,
    /// The checks that a host must pass to be eligible. Each host checks itself.
    pub health_checks: Vec<HealthCheck>,
}

/// The priority of the hosts for a [`FloatingGroup`].
#[derive(Clone, Debug, PartialEq, Eq, serde::Deserialize)]
#[serde(
    untagged,
    expecting = "`priority` is invalid: write a number from 0, or numbers by node name, as in {db1: 2, db2: 1}"
)]
pub enum FloatingPriority {
    /// The priority of the host that reads the configuration.
    ThisNode(u32),
    /// The priorities by node name. A node that is not listed has priority 0.
    ByNode(BTreeMap<String, u32>),
}

impl Default for FloatingPriority {
    fn default() -> Self {
        Self::ThisNode(0)
    }
}

impl FloatingGroup {
    /// Iterates over the addresses, without their prefix lengths.
    pub fn ips(&self) -> impl Iterator<Item = IpAddr> + Clone {
        self.addresses.iter().map(IpNet::addr)
    }

    /// Returns the priority of `this_node`, which has read the configuration.
    pub fn priority_of(&self, this_node: &str) -> u32 {
        match &self.priority {
            FloatingPriority::ThisNode(priority) => *priority,
            FloatingPriority::ByNode(priorities) => {
                priorities.get(this_node).copied().unwrap_or_default()
            }
        }
    }
}

impl DesiredState {
    /// Iterates over the floating addresses of all groups.
    pub fn floating_ips(&self) -> impl Iterator<Item = IpAddr> {
        self.floating_groups.iter().flat_map(FloatingGroup::ips)
    }
}
