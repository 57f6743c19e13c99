//! The addresses and ports on which clients reach a service.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    ops::RangeInclusive,
};

use itertools::Itertools;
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
    /// Whether the user has written it as a wildcard, such as `:80`. It then has the service's source ranges, and
    /// leaves the port to a program of the host that listens there.
    pub is_wildcard: bool,
}

impl NodePort {
    /// Returns the port at the unspecified address of each of its families, if it is a wildcard.
    pub fn list_wildcards(&self) -> impl Iterator<Item = Frontend> {
        self.families
            .iter()
            .filter(|_| self.is_wildcard)
            .map(|family| {
                let ip = match family {
                    Family::V4 => Ipv4Addr::UNSPECIFIED.into(),
                    Family::V6 => Ipv6Addr::UNSPECIFIED.into(),
                };
                Frontend::new(SocketAddr::new(ip, self.port), self.protocol)
            })
    }
}

impl std::fmt::Display for NodePort {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.is_wildcard {
            true => write!(f, "{}", self.list_wildcards().format(", ")),
            false => write!(f, "node port {}/{}", self.port, self.protocol),
        }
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

/// The address, port or port range, and protocol that clients connect to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Frontend {
    /// The virtual IP, and the port or the first port of the range.
    pub addr: SocketAddr,
    /// The transport protocol.
    pub protocol: Protocol,
    /// The last port of the range, or `None` for a single port. A single port takes precedence over
    /// a range that contains it.
    pub last_port: Option<u16>,
}

impl Frontend {
    /// Creates a frontend with a single port.
    pub const fn new(addr: SocketAddr, protocol: Protocol) -> Self {
        Self {
            addr,
            protocol,
            last_port: None,
        }
    }

    /// Returns the frontend without its IP address.
    pub const fn ports(&self) -> FrontendPorts {
        FrontendPorts {
            first: self.addr.port(),
            protocol: self.protocol,
            last: self.last_port,
        }
    }

    /// Returns whether the frontend stands for all addresses of the host in its family.
    pub const fn is_wildcard(&self) -> bool {
        self.addr.ip().is_unspecified()
    }

    /// Returns whether the frontend is a port range.
    pub const fn is_range(&self) -> bool {
        self.last_port.is_some()
    }

    /// Returns the bounds for looking up, in an ordered collection, the single-port frontends within
    /// this frontend's port range. The bounds have this frontend's address with its first and its last
    /// port. Frontends of other protocols also sort between them.
    pub fn first_to_last_port_frontends(&self) -> RangeInclusive<Self> {
        let (first, last) = self.ports().numbers().into_inner();
        let at_port = |port| Self::new(SocketAddr::new(self.addr.ip(), port), self.protocol);
        at_port(first)..=at_port(last)
    }

    /// Parses a frontend in the form in which it is displayed. Returns `None` for any other text.
    pub fn parse(text: &str) -> Option<Self> {
        let (ports, protocol) = text.split_once('/')?;
        let (addr, last_port) = match ports.split_once('-') {
            Some((addr, last)) => (addr, Some(last.parse().ok()?)),
            None => (ports, None),
        };
        let mut protocols = (0..=u8::MAX).filter_map(Protocol::from_number);
        Some(Self {
            addr: addr.parse().ok()?,
            protocol: protocols.find(|known| known.name() == protocol)?,
            last_port,
        })
    }

    /// Returns whether the two frontends have a port of the same address in common.
    pub fn overlaps(&self, other: &Self) -> bool {
        self.addr.ip() == other.addr.ip() && self.ports().overlaps(other.ports())
    }
}

impl std::fmt::Display for Frontend {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.last_port {
            None => write!(f, "{}/{}", self.addr, self.protocol),
            Some(last) => write!(f, "{}-{last}/{}", self.addr, self.protocol),
        }
    }
}

/// The port or port range of a [`Frontend`], with its protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FrontendPorts {
    /// The port, or the first port of the range.
    pub first: u16,
    /// The transport protocol.
    pub protocol: Protocol,
    /// The last port of the range, or `None` for a single port.
    pub last: Option<u16>,
}

impl FrontendPorts {
    /// Creates a single port.
    pub const fn single(port: u16, protocol: Protocol) -> Self {
        Self {
            first: port,
            protocol,
            last: None,
        }
    }

    /// Returns the frontend with these ports on `ip`.
    pub const fn to_frontend_at(self, ip: IpAddr) -> Frontend {
        Frontend {
            addr: SocketAddr::new(ip, self.first),
            protocol: self.protocol,
            last_port: self.last,
        }
    }

    /// Returns the port numbers.
    pub fn numbers(self) -> RangeInclusive<u16> {
        self.first..=self.last.unwrap_or(self.first)
    }

    /// Returns whether the two have a port of the same protocol in common.
    pub fn overlaps(self, other: Self) -> bool {
        self.protocol == other.protocol
            && (self.numbers().contains(&other.first) || other.numbers().contains(&self.first))
    }

    /// Returns whether the two cannot be served on the same address: they overlap, and both are single
    /// ports or both are ranges. A single port within a range is no conflict, because it takes
    /// precedence.
    pub fn conflicts_with(self, other: Self) -> bool {
        self.last.is_some() == other.last.is_some() && self.overlaps(other)
    }
}

impl std::fmt::Display for FrontendPorts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.last {
            None => write!(f, "{}/{}", self.first, self.protocol),
            Some(last) => write!(f, "{}-{last}/{}", self.first, self.protocol),
        }
    }
}
