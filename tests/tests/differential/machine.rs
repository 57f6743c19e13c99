//! The machines of a cluster, and their addresses.

use std::net::{IpAddr, Ipv4Addr};

use lb_common::Family;
use naru_lab::IpFamilies;
use serde::{Deserialize, Serialize};

pub(crate) const FAMILIES: [Family; 2] = [Family::V4, Family::V6];
pub(crate) const LAN_SUBNET: (Ipv4Addr, u8) = (Ipv4Addr::new(192, 168, 56, 0), 24);
pub(crate) const POD_CIDR: (Ipv4Addr, u8) = (Ipv4Addr::new(10, 244, 0, 0), 16);
pub(crate) const SERVICE_CIDR: (Ipv4Addr, u8) = (Ipv4Addr::new(10, 96, 0, 0), 16);

/// A network namespace with a client and, except for `Outside`, with servers. The pods of
/// `BridgeNode` are ports of a bridge. `RoutedNode` has a route to each of its pods.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Machine {
    Outside,
    BridgeNode,
    RoutedNode,
    BridgePodA,
    RoutedPodA,
    BridgePodB,
    RoutedPodB,
}

impl Machine {
    pub(crate) const NODES: [Self; 2] = [Self::BridgeNode, Self::RoutedNode];
    /// The pods, in the order in which the lab spreads them over the nodes.
    pub(crate) const PODS: [Self; 4] = [
        Self::BridgePodA,
        Self::RoutedPodA,
        Self::BridgePodB,
        Self::RoutedPodB,
    ];

    pub(crate) fn list_all() -> impl Iterator<Item = Self> {
        let machines = [Self::Outside].into_iter().chain(Self::NODES);
        machines.chain(Self::PODS)
    }

    /// Returns the machine that has `address`. A node also has its pods' gateway address.
    pub(crate) fn find_by_address(address: IpAddr) -> Option<Self> {
        let family = Family::of(address);
        Self::list_all().find(|machine| {
            machine.address(family) == address
                || machine.is_node() && machine.pod_gateway(family) == address
        })
    }

    pub(crate) fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    pub(crate) fn is_node(self) -> bool {
        Self::NODES.contains(&self)
    }

    pub(crate) fn is_pod(self) -> bool {
        Self::PODS.contains(&self)
    }

    /// Returns the node that this machine is or runs on.
    pub(crate) fn node(self) -> Option<Self> {
        match self {
            Self::Outside => None,
            Self::BridgeNode | Self::BridgePodA | Self::BridgePodB => Some(Self::BridgeNode),
            Self::RoutedNode | Self::RoutedPodA | Self::RoutedPodB => Some(Self::RoutedNode),
        }
    }

    /// Returns 1 or 2 for a node and its pods.
    pub(crate) fn node_number(self) -> u8 {
        1 + u8::from(self.node() == Some(Self::RoutedNode))
    }

    pub(crate) fn ipv4_address(self) -> Ipv4Addr {
        let node = self.node_number();
        match self {
            Self::Outside => Ipv4Addr::new(192, 168, 56, 1),
            Self::BridgeNode | Self::RoutedNode => Ipv4Addr::new(192, 168, 56, 100 + node),
            Self::BridgePodA | Self::RoutedPodA => Ipv4Addr::new(10, 244, node, 2),
            Self::BridgePodB | Self::RoutedPodB => Ipv4Addr::new(10, 244, node, 3),
        }
    }

    pub(crate) fn address(self, family: Family) -> IpAddr {
        map_address(self.ipv4_address(), family)
    }

    /// Returns the node's address in its pod network.
    pub(crate) fn pod_gateway(self, family: Family) -> IpAddr {
        map_address(Ipv4Addr::new(10, 244, self.node_number(), 1), family)
    }
}

/// Maps an IPv4 address to the lab's corresponding address in `family`.
pub(crate) fn map_address(address: Ipv4Addr, family: Family) -> IpAddr {
    match family {
        Family::V4 => address.into(),
        Family::V6 => IpFamilies::Ipv6.primary_address(address),
    }
}

/// Formats the lab's subnet in `family` that corresponds to an IPv4 subnet.
pub(crate) fn format_subnet((address, prefix_len): (Ipv4Addr, u8), family: Family) -> String {
    let prefix_len = prefix_len + if family == Family::V6 { 96 } else { 0 };
    format!("{}/{prefix_len}", map_address(address, family))
}
