//! The addresses and ports on which clients reach a service.

use std::{collections::BTreeSet, net::SocketAddr};

use lb_common::{Family, Protocol};

#[cfg(doc)]
use super::NodeFacts;

/// A service's node port: a port that is served on the node's own addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodePort {
    /// The port number, served on each of [`NodeFacts::node_port_addresses`].
    pub port: u16,
    /// The transport protocol of the port.
    pub protocol: Protocol,
    /// The address families that the port is served on.
    pub families: BTreeSet<Family>,
    /// Whether kube-proxy serves this port. If Naru served it until now, Naru keeps forwarding its
    /// existing flows, because kube-proxy does not know them.
    pub left_to_kube_proxy: bool,
}

impl std::fmt::Display for NodePort {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "node port {}/{}", self.port, self.protocol)
    }
}

/// A Kubernetes traffic policy, which selects the endpoints that receive new flows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum TrafficPolicy {
    /// Endpoints on all nodes receive new flows.
    #[default]
    Cluster,
    /// Only endpoints on the node that the client reached receive new flows.
    Local,
}

impl TrafficPolicy {
    /// Returns the name that Kubernetes uses: `Cluster` or `Local`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Cluster => "Cluster",
            Self::Local => "Local",
        }
    }
}

/// The address, port and protocol that clients connect to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Frontend {
    /// The virtual IP and port.
    pub addr: SocketAddr,
    /// The transport protocol.
    pub protocol: Protocol,
}

impl std::fmt::Display for Frontend {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.addr, self.protocol)
    }
}
