//! What is wanted: services, their frontends and their endpoints, whatever the source.
//!
//! Every source (manifests, flags, a config file, a cluster) ends here, and nothing
//! behind this point knows where a service came from. No I/O, no kernel types.
#![forbid(unsafe_code)]

mod bgp;
mod dynamic_addresses;
mod endpoint_counts;
mod error_chain;
mod lan;
mod persistent_map;
mod service;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    ops::RangeInclusive,
    sync::Arc,
    time::Duration,
};

use lb_common::{Family, Protocol, config};

pub use self::{
    bgp::{Asn, Detection, Password, RouteAdvertisement, RouteAttributes, RouteCommunity, Router},
    dynamic_addresses::{Learned, Prefixes, is_suffix, prefix_of, with_prefix},
    endpoint_counts::Census,
    error_chain::causes,
    lan::{
        AddressRange, Advertisement, Balancer, BalancerName, Labels, Node, Pool, ServiceAllocation,
    },
    persistent_map::Shared,
    service::{Chosen, Service},
};

/// All services that should be in force.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Desired {
    /// By name, so that equal input gives equal order.
    pub services: Shared<ServiceName, Service>,
    /// The nodes that [`Endpoint::node`] may name, by name.
    pub nodes: BTreeMap<String, Node>,
    /// The Services that [`Self::services`] are ports of, where those take addresses of
    /// [`Self::pools`] or are announced by [`Self::advertisements`].
    pub balancers: Shared<BalancerName, Balancer>,
    /// Where addresses come from, by name. Without any, services have the addresses that
    /// they ask for.
    pub pools: BTreeMap<String, Pool>,
    /// Addresses that Services have which are none of [`Self::balancers`], as those themselves say:
    /// of another load balancer, or invalid at the moment. Nobody else is given one.
    pub foreign: BTreeMap<IpAddr, BalancerName>,
    /// Addresses that are no Service's to have, and why: those of the LAN itself, and those that a
    /// station answers for. Nobody is given one.
    pub unusable: BTreeMap<IpAddr, String>,
    /// Addresses of hosts, beside those of [`Self::nodes`]: given to those alone that ask for them.
    pub hosts: BTreeSet<IpAddr>,
    /// The prefixes and leases that pools go by.
    pub learned: Learned,
    /// How those addresses are announced, by name. What is of no pool is announced by every
    /// node on every interface.
    pub advertisements: BTreeMap<String, Advertisement>,
    /// Whom nodes speak BGP to, by name.
    pub routers: BTreeMap<String, Router>,
    /// Which of those addresses they are told, by name.
    pub routes: BTreeMap<String, RouteAdvertisement>,
}

impl Desired {
    /// How an address is told to routers.
    pub fn routes_of(&self, ip: IpAddr) -> impl Iterator<Item = &RouteAdvertisement> {
        let pool = self.pools.iter().find(|(_, pool)| pool.contains(ip));
        let all = self.routes.values();
        all.filter(move |it| match pool {
            Some((name, _)) => it.pools.contains(name),
            None => it.unpooled,
        })
    }

    /// The services that have other endpoints than in `other`, as they are here and there; none
    /// where anything else differs.
    pub fn endpoint_changes<'a>(
        &'a self,
        other: &'a Self,
    ) -> Option<Vec<(&'a ServiceName, &'a Service, &'a Service)>> {
        let Self {
            services,
            nodes,
            balancers,
            pools,
            foreign,
            unusable,
            hosts,
            learned,
            advertisements,
            routers,
            routes,
        } = self;
        let rest = *nodes == other.nodes
            && *balancers == other.balancers
            && *pools == other.pools
            && *foreign == other.foreign
            && *unusable == other.unusable
            && *hosts == other.hosts
            && *learned == other.learned
            && *advertisements == other.advertisements
            && *routers == other.routers
            && *routes == other.routes;
        let changes = services.changes(&other.services).filter(|_| rest)?;
        let mut alike = changes.iter();
        alike
            .all(|(_, one, other)| one.is_but_for_endpoints(other))
            .then_some(changes)
    }
}

/// One port of one service: `namespace/name:port`.
///
/// `port` is the port's name, or its number where it has none. Services that do not
/// come from Kubernetes have the namespace `-`.
#[derive(
    Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize,
)]
#[serde(transparent)]
pub struct ServiceName(pub String);

impl std::fmt::Display for ServiceName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

/// A port of the node itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodePort {
    /// On each of [`Surroundings::node_port_addresses`].
    pub port: u16,
    /// TCP or UDP.
    pub protocol: Protocol,
    /// On addresses of these families.
    pub families: BTreeSet<Family>,
    /// Whether kube-proxy serves it. If Naru has served it until now, Naru keeps forwarding the flows
    /// that it has, which kube-proxy does not know.
    pub left_to_kube_proxy: bool,
}

impl std::fmt::Display for NodePort {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "node port {}/{}", self.port, self.protocol)
    }
}

/// Which endpoints take new flows (Kubernetes' traffic policies).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum TrafficPolicy {
    /// Those of all nodes.
    #[default]
    Cluster,
    /// Those of the node that the client came to.
    Local,
}

impl TrafficPolicy {
    /// The name as Kubernetes writes it: `Cluster`, `Local`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Cluster => "Cluster",
            Self::Local => "Local",
        }
    }
}

/// Address, port and protocol that clients speak to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Frontend {
    /// Virtual IP and port.
    pub addr: SocketAddr,
    /// TCP or UDP.
    pub protocol: Protocol,
}

impl std::fmt::Display for Frontend {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.addr, self.protocol)
    }
}

/// One endpoint of a service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    /// Share of new flows relative to the service's other endpoints; 0 takes none.
    pub weight: u32,
    /// Whether it takes new flows.
    pub condition: Condition,
    /// The node it runs on, where the source says so.
    pub node: Option<String>,
    /// What people call it (the pod's name), where the source says so.
    pub name: Option<String>,
    /// Which clients should use it, where the source says so.
    pub hints: Option<Arc<Hints>>,
}

/// The places whose clients should use an endpoint (Kubernetes' topology hints).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Hints {
    /// Names of nodes.
    pub nodes: BTreeSet<String>,
    /// Names of zones.
    pub zones: BTreeSet<String>,
}

impl Default for Endpoint {
    /// One of which nothing more is said.
    fn default() -> Self {
        Self {
            weight: 1,
            condition: Condition::Ready,
            node: None,
            name: None,
            hints: None,
        }
    }
}

/// What an endpoint may be used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Condition {
    /// Takes new flows.
    Ready,
    /// Takes new flows only where no endpoint is ready: a backup server.
    Backup,
    /// Keeps its old flows; takes new ones only where no endpoint is ready or a backup
    /// (serving and terminating, as kube-proxy treats it).
    Draining,
    /// Keeps its connections and takes nothing new: its health check failed, or its node is
    /// lost.
    Unhealthy,
}

/// How the endpoints of a service are asked whether they live.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HealthCheck {
    /// What is asked.
    pub probe: HealthProbe,
    /// Another port than the endpoint's own.
    pub port: Option<u16>,
    /// From the beginning of one check to that of the next.
    pub interval: Duration,
    /// What takes longer has failed.
    pub timeout: Duration,
    /// So many good ones in a row make an endpoint healthy again.
    pub rise: u32,
    /// So many bad ones in a row make it unhealthy.
    pub fall: u32,
}

/// What a health check asks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum HealthProbe {
    /// A connection that is accepted.
    #[default]
    Tcp,
    /// A GET that is answered with a status of 200 to 399.
    Http {
        /// Path and query.
        path: String,
    },
}

impl Default for HealthCheck {
    /// HAProxy's numbers, and half the interval for an answer.
    fn default() -> Self {
        Self {
            probe: HealthProbe::default(),
            port: None,
            interval: Duration::from_secs(2),
            timeout: Duration::from_secs(1),
            rise: 2,
            fall: 3,
        }
    }
}

impl std::fmt::Display for HealthCheck {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.probe {
            HealthProbe::Tcp => f.write_str("tcp")?,
            HealthProbe::Http { path } => write!(f, "http:{path}")?,
        }
        if let Some(port) = self.port {
            write!(f, " port={port}")?;
        }
        let (interval, timeout) = (self.interval.as_millis(), self.timeout.as_millis());
        write!(f, " interval={interval}ms timeout={timeout}ms")?;
        write!(f, " rise={} fall={}", self.rise, self.fall)
    }
}

/// What the node itself knows and `compile` needs: facts read off the kernel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Surroundings {
    /// This node's name, compared with [`Endpoint::node`].
    pub node: String,
    /// Seed of the Maglev tables, the same on every node of a cluster.
    pub seed: u64,
    /// The host's own addresses: a VIP among them shares its address with the host.
    pub host_addresses: BTreeSet<IpAddr>,
    /// Those of them that node ports are served on.
    pub node_port_addresses: BTreeSet<IpAddr>,
    /// The same of the loopback, for sockets of the node.
    pub loopback: BTreeSet<IpAddr>,
    /// Endpoint addresses that the routing table places on this node; consulted
    /// where [`Endpoint::node`] is unknown.
    pub local_endpoints: BTreeSet<IpAddr>,
    /// The nodes that a frame can be handed over to, with the address that each has on the
    /// LAN behind one of the interfaces below.
    pub peers: BTreeMap<String, IpAddr>,
    /// The nodes that take packets inside others, see [`lb_common::tunnel`]: each one's addresses, with
    /// that of this node's, of the same family, which it knows.
    pub tunnels: BTreeMap<String, BTreeMap<IpAddr, IpAddr>>,
    /// The peers that accept DSR frames only for services whose author chose mode `dsr`.
    pub without_bgp_dsr: BTreeSet<String>,
    /// The interfaces that Naru is attached to, by index.
    pub devices: BTreeMap<u32, DeviceFacts>,
    /// Whether the node's own sockets are served.
    pub sockets: bool,
    /// Whether other nodes may take VIPs over from this one, or it from them.
    pub shared: bool,
}

impl Surroundings {
    /// Whether others are the same but for where endpoints are.
    pub fn is_but_for_endpoints(&self, other: &Self) -> bool {
        let Self {
            node,
            seed,
            host_addresses,
            node_port_addresses,
            loopback,
            local_endpoints: _,
            peers,
            tunnels,
            without_bgp_dsr,
            devices,
            sockets,
            shared,
        } = self;
        *node == other.node
            && *seed == other.seed
            && *host_addresses == other.host_addresses
            && *node_port_addresses == other.node_port_addresses
            && *loopback == other.loopback
            && *peers == other.peers
            && *tunnels == other.tunnels
            && *without_bgp_dsr == other.without_bgp_dsr
            && *devices == other.devices
            && *sockets == other.sockets
            && *shared == other.shared
    }
}

impl Default for Surroundings {
    /// A node that nothing is known of.
    fn default() -> Self {
        Self {
            node: String::new(),
            seed: config::DEFAULT_SEED,
            host_addresses: BTreeSet::new(),
            node_port_addresses: BTreeSet::new(),
            loopback: BTreeSet::new(),
            local_endpoints: BTreeSet::new(),
            peers: BTreeMap::new(),
            tunnels: BTreeMap::new(),
            without_bgp_dsr: BTreeSet::new(),
            devices: BTreeMap::new(),
            sockets: false,
            shared: false,
        }
    }
}

/// An interface that Naru is attached to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeviceFacts {
    /// Its name.
    pub name: String,
    /// The source of IPv4 `nat` flows that leave here.
    pub snat_v4: Option<Snat>,
    /// The source of IPv6 `nat` flows that leave here.
    pub snat_v6: Option<Snat>,
    /// Its hardware address; all zero where it has none.
    pub mac: [u8; 6],
    /// Whether XDP may redirect to it: it runs a native XDP program of ours.
    pub xdp_redirect: bool,
    /// Whether it puts packets into others that the kernel may cut.
    pub tunnel: bool,
}

/// Where `nat` flows come from, as the backends see them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Snat {
    /// An address of the interface, or one that is for nothing else.
    pub addr: IpAddr,
    /// The ports that flows may take.
    pub ports: RangeInclusive<u16>,
}

impl Snat {
    /// An address of the host, of which `nat` flows may use these `ports`.
    pub const fn shared(addr: IpAddr, ports: RangeInclusive<u16>) -> Self {
        Self { addr, ports }
    }

    /// An address that is for nothing else.
    pub const fn dedicated(addr: IpAddr) -> Self {
        Self {
            addr,
            ports: config::DEFAULT_SNAT_PORTS,
        }
    }
}
