//! The desired state: services, their frontends and their endpoints, independent of the source.
//!
//! Every source (manifests, flags, a config file, a cluster) produces these types, so later stages
//! do not know where a service came from. This module does no I/O and uses no kernel types.
#![forbid(unsafe_code)]

mod bgp;
mod dynamic_addresses;
mod endpoint_counts;
mod error_chain;
mod escape;
mod lan;
mod limits;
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
    bgp::{
        BfdConfig, BgpAdvertisementConfig, BgpCommunity, BgpPeerConfig, InvalidPassword, Password,
        PeerAsn, RouteAttributes,
    },
    dynamic_addresses::{
        DynamicAddresses, InterfacePrefixes, ipv6_prefix, is_ipv6_with_zero_prefix,
        with_ipv6_prefix,
    },
    endpoint_counts::EndpointCounts,
    error_chain::format_error_chain,
    escape::escape_control_characters,
    lan::{
        AddressRange, AddressRequest, L2AdvertisementConfig, Labels, LoadBalancerName, Node, Pool,
        ServiceAllocation,
    },
    limits::{
        MAX_BACKENDS_PER_SERVICE, MAX_FRONTENDS_PER_SERVICE, MAX_SLOTS_PER_SERVICE,
        MAX_SOURCE_RANGES_PER_SERVICE, ServiceSize,
    },
    persistent_map::PersistentMap,
    service::{Service, ServiceDefaults, SnatSourceKind, UserSetFlags},
};

/// The services, nodes, address pools and advertisements that Naru should serve.
///
/// The agent keeps one value for each stage: as read from the source, with network facts added,
/// with assigned addresses, and the effective state after health checks and drains.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DesiredState {
    /// The services by name. The map is ordered, so equal input gives an equal order.
    pub services: PersistentMap<ServiceName, Service>,
    /// The Services and Gateways that are not served because of their size, each with the cause and
    /// the remedy. Their ports are not in [`Self::services`].
    pub refused_services: BTreeMap<LoadBalancerName, String>,
    /// The nodes that [`Endpoint::node`] may refer to, by name.
    pub nodes: BTreeMap<String, Node>,
    /// The address requests of LoadBalancer Services that take addresses from [`Self::pools`] or
    /// are announced by [`Self::l2_advertisements`]. Their ports are in [`Self::services`].
    pub address_requests: PersistentMap<LoadBalancerName, AddressRequest>,
    /// The address pools, by name. If there are none, services get the addresses that they request.
    pub pools: BTreeMap<String, Pool>,
    /// Addresses in the status of Services that are not in [`Self::address_requests`], because they
    /// belong to another load balancer or are currently invalid. These addresses are never
    /// allocated.
    pub unmanaged_service_addresses: BTreeMap<IpAddr, LoadBalancerName>,
    /// Addresses that must never be allocated, each with the reason: a subnet's network and
    /// broadcast addresses, and addresses that another host answers for.
    pub unallocatable_addresses: BTreeMap<IpAddr, String>,
    /// Host addresses in addition to those in [`Self::nodes`]. A Service gets such an address only
    /// if it requests it explicitly.
    pub host_addresses: BTreeSet<IpAddr>,
    /// The IPv6 prefixes and DHCP leases that dynamic pools take their addresses from.
    pub dynamic_addresses: DynamicAddresses,
    /// The L2 (ARP and NDP) advertisements, by name. An address outside all pools may be announced
    /// by every node on every interface.
    pub l2_advertisements: BTreeMap<String, L2AdvertisementConfig>,
    /// The BGP peers of the nodes, by name.
    pub bgp_peers: BTreeMap<String, BgpPeerConfig>,
    /// The BGP advertisements, by name. They select the addresses that are advertised to the BGP
    /// peers.
    pub bgp_advertisements: BTreeMap<String, BgpAdvertisementConfig>,
}

impl DesiredState {
    /// Iterates over the ports of the Service `owner`, as named by [`ServiceName::owner`].
    pub fn ports_of<'a>(
        &'a self,
        owner: &'a str,
    ) -> impl Iterator<Item = (&'a ServiceName, &'a Service)> {
        let first = match owner.starts_with(NO_NAMESPACE) {
            true => owner.to_owned(),
            false => format!("{owner}:"),
        };
        let ports = self.services.iter_from(ServiceName(first));
        ports.take_while(move |(name, _)| name.owner() == owner)
    }

    /// Returns the BGP advertisements that cover `ip`.
    pub fn bgp_advertisements_for(
        &self,
        ip: IpAddr,
    ) -> impl Iterator<Item = &BgpAdvertisementConfig> {
        let pool = self.pools.iter().find(|(_, pool)| pool.contains(ip));
        let advertisements = self.bgp_advertisements.values();
        advertisements.filter(move |advertisement| match pool {
            Some((name, _)) => advertisement.pools.contains(name),
            None => advertisement.covers_addresses_outside_pools,
        })
    }

    /// Returns the services whose endpoints differ from those in `other`, as (name, service in
    /// `self`, service in `other`). Returns `None` if anything besides endpoints differs.
    pub fn diff_if_only_endpoints_changed<'a>(
        &'a self,
        other: &'a Self,
    ) -> Option<Vec<(&'a ServiceName, &'a Service, &'a Service)>> {
        let Self {
            services,
            refused_services,
            nodes,
            address_requests,
            pools,
            unmanaged_service_addresses,
            unallocatable_addresses,
            host_addresses,
            dynamic_addresses,
            l2_advertisements,
            bgp_peers,
            bgp_advertisements,
        } = self;
        let rest_is_equal = *nodes == other.nodes
            && *refused_services == other.refused_services
            && *address_requests == other.address_requests
            && *pools == other.pools
            && *unmanaged_service_addresses == other.unmanaged_service_addresses
            && *unallocatable_addresses == other.unallocatable_addresses
            && *host_addresses == other.host_addresses
            && *dynamic_addresses == other.dynamic_addresses
            && *l2_advertisements == other.l2_advertisements
            && *bgp_peers == other.bgp_peers
            && *bgp_advertisements == other.bgp_advertisements;
        let changes = services
            .diff_if_same_keys(&other.services)
            .filter(|_| rest_is_equal)?;
        let mut changed_services = changes.iter();
        changed_services
            .all(|(_, service, other_service)| service.eq_ignoring_endpoints(other_service))
            .then_some(changes)
    }
}

/// The name of one port of one service: `namespace/name:port`.
///
/// `port` is the port's name, or its number if it has no name. Services that do not come from
/// Kubernetes have the namespace `-`.
#[derive(
    Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize,
)]
#[serde(transparent)]
pub struct ServiceName(pub String);

/// The start of the names of services that do not come from Kubernetes.
const NO_NAMESPACE: &str = "-/";

impl ServiceName {
    /// Returns the name of the Service or Gateway that the port belongs to. A service that does not
    /// come from Kubernetes is its own owner.
    pub fn owner(&self) -> &str {
        match self.0.split_once(':') {
            Some((owner, _)) if !owner.starts_with(NO_NAMESPACE) => owner,
            _ => &self.0,
        }
    }
}

impl std::fmt::Display for ServiceName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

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

/// One endpoint of a service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    /// The endpoint's share of new flows, relative to the service's other endpoints. With weight 0
    /// it receives no new flows.
    pub weight: u32,
    /// The endpoint's readiness, which decides whether it receives new flows.
    pub condition: EndpointCondition,
    /// The name of the node that the endpoint runs on, if the source provides it.
    pub node: Option<String>,
    /// The endpoint's display name (the pod's name), if the source provides it.
    pub name: Option<String>,
    /// The endpoint's topology hints, if the source provides any.
    pub hints: Option<Arc<TopologyHints>>,
}

/// Kubernetes topology hints: the nodes and zones whose clients should use an endpoint.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TopologyHints {
    /// The names of the nodes that should use the endpoint (`forNodes`).
    pub nodes: BTreeSet<String>,
    /// The names of the zones that should use the endpoint (`forZones`).
    pub zones: BTreeSet<String>,
}

impl Endpoint {
    /// Whether the endpoint can receive new flows, at least if its service has no better one.
    pub fn is_usable(&self) -> bool {
        self.weight > 0 && self.condition != EndpointCondition::Unhealthy
    }
}

impl Default for Endpoint {
    /// Returns a ready endpoint with weight 1, and without a node, name or hints.
    fn default() -> Self {
        Self {
            weight: 1,
            condition: EndpointCondition::Ready,
            node: None,
            name: None,
            hints: None,
        }
    }
}

/// The readiness of an endpoint, which decides whether it receives new flows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum EndpointCondition {
    /// The endpoint receives new flows.
    Ready,
    /// The endpoint is a backup server: it receives new flows only if no endpoint is ready.
    Backup,
    /// The endpoint is terminating but still serving. It keeps its existing flows and, as with
    /// kube-proxy, receives new flows only if there is no ready or backup endpoint.
    Draining,
    /// The endpoint is not ready, failed its health check, or its node is unreachable. It keeps its
    /// existing flows and receives no new flows.
    Unhealthy,
}

/// The settings of the active health check for a service's endpoints.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HealthCheck {
    /// The type of probe to send.
    pub probe: HealthProbe,
    /// The port to probe. `None` means the endpoint's own port.
    pub port: Option<u16>,
    /// The time from the start of one check to the start of the next.
    pub interval: Duration,
    /// The time after which an unanswered check counts as failed.
    pub timeout: Duration,
    /// The number of consecutive successful checks that make an endpoint healthy again.
    pub rise: u32,
    /// The number of consecutive failed checks that make an endpoint unhealthy.
    pub fall: u32,
}

/// The type of probe that a health check sends.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum HealthProbe {
    /// A TCP connection attempt, which succeeds if the endpoint accepts it.
    #[default]
    Tcp,
    /// An HTTP GET request, which succeeds if the response status is 200 to 399.
    Http {
        /// The path and query string of the request.
        path: String,
    },
}

impl Default for HealthCheck {
    /// Returns HAProxy's defaults, with a timeout of half the interval.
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

/// The facts about this node (addresses, interfaces, reachable peers) that are needed to compute
/// the contents of the BPF maps. Most are read from the kernel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeFacts {
    /// This node's name, compared with [`Endpoint::node`].
    pub node_name: String,
    /// The seed of the Maglev tables. It is the same on every node of a cluster.
    pub maglev_seed: u64,
    /// The host's own addresses. A VIP in this set shares its address with the host.
    pub host_addresses: BTreeSet<IpAddr>,
    /// The host addresses that node ports are served on.
    pub node_port_addresses: BTreeSet<IpAddr>,
    /// The loopback addresses that node ports are served on, for the node's own sockets only.
    pub node_port_loopback_addresses: BTreeSet<IpAddr>,
    /// The endpoint addresses that are on this node according to the routing table. Used only for
    /// endpoints without [`Endpoint::node`].
    pub local_endpoint_ips: BTreeSet<IpAddr>,
    /// The nodes that DSR can reach at layer 2, by name, each with its address on the link of an
    /// attached interface.
    pub on_link_peer_addresses: BTreeMap<String, IpAddr>,
    /// The other nodes that accept GUE-encapsulated packets, by name. Each entry maps that node's
    /// addresses to the local address to use as the tunnel's source.
    pub tunnel_addresses_by_peer: BTreeMap<String, BTreeMap<IpAddr, IpAddr>>,
    /// The names of the nodes that do not support direct server return (DSR) as the default for
    /// VIPs advertised by BGP. Their endpoints are reached by NAT, unless the service sets mode
    /// `dsr` explicitly.
    pub peers_without_dsr_for_bgp_vips: BTreeSet<String>,
    /// The interfaces that Naru is attached to, by index.
    pub devices: BTreeMap<u32, DeviceFacts>,
    /// Whether socket-level load balancing is enabled for the node's own sockets.
    pub socket_lb_enabled: bool,
    /// Whether VIPs can fail over between this node and other nodes.
    pub vips_can_move_between_nodes: bool,
}

impl NodeFacts {
    /// Whether `other` is equal to `self`, ignoring the set of endpoint addresses that are on this
    /// node.
    pub fn eq_ignoring_endpoints(&self, other: &Self) -> bool {
        let Self {
            node_name,
            maglev_seed,
            host_addresses,
            node_port_addresses,
            node_port_loopback_addresses,
            local_endpoint_ips: _,
            on_link_peer_addresses,
            tunnel_addresses_by_peer,
            peers_without_dsr_for_bgp_vips,
            devices,
            socket_lb_enabled,
            vips_can_move_between_nodes,
        } = self;
        *node_name == other.node_name
            && *maglev_seed == other.maglev_seed
            && *host_addresses == other.host_addresses
            && *node_port_addresses == other.node_port_addresses
            && *node_port_loopback_addresses == other.node_port_loopback_addresses
            && *on_link_peer_addresses == other.on_link_peer_addresses
            && *tunnel_addresses_by_peer == other.tunnel_addresses_by_peer
            && *peers_without_dsr_for_bgp_vips == other.peers_without_dsr_for_bgp_vips
            && *devices == other.devices
            && *socket_lb_enabled == other.socket_lb_enabled
            && *vips_can_move_between_nodes == other.vips_can_move_between_nodes
    }
}

impl Default for NodeFacts {
    /// Returns the facts of a node without a name, addresses, peers or interfaces.
    fn default() -> Self {
        Self {
            node_name: String::new(),
            maglev_seed: config::DEFAULT_SEED,
            host_addresses: BTreeSet::new(),
            node_port_addresses: BTreeSet::new(),
            node_port_loopback_addresses: BTreeSet::new(),
            local_endpoint_ips: BTreeSet::new(),
            on_link_peer_addresses: BTreeMap::new(),
            tunnel_addresses_by_peer: BTreeMap::new(),
            peers_without_dsr_for_bgp_vips: BTreeSet::new(),
            devices: BTreeMap::new(),
            socket_lb_enabled: false,
            vips_can_move_between_nodes: false,
        }
    }
}

/// An interface that Naru is attached to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeviceFacts {
    /// The interface name.
    pub name: String,
    /// The SNAT address and ports for IPv4 `nat` flows that leave through this interface.
    pub snat_v4: Option<Snat>,
    /// The SNAT address and ports for IPv6 `nat` flows that leave through this interface.
    pub snat_v6: Option<Snat>,
    /// The interface's MAC address, or all zeros if it has none.
    pub mac: [u8; 6],
    /// Whether XDP may redirect to this interface, which requires that it runs Naru's native XDP
    /// program.
    pub accepts_xdp_redirect: bool,
    /// Whether the interface is a tunnel whose outer packets the kernel can fragment (VXLAN,
    /// Geneve).
    pub is_tunnel: bool,
}

/// The source address and port range that backends see for `nat` flows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Snat {
    /// The SNAT address: either an address of the interface or a dedicated one.
    pub addr: IpAddr,
    /// The source ports that may be allocated to flows.
    pub ports: RangeInclusive<u16>,
}

impl Snat {
    /// Returns a SNAT source that shares `addr` with the host and uses only `ports`.
    pub const fn on_host_address(addr: IpAddr, ports: RangeInclusive<u16>) -> Self {
        Self { addr, ports }
    }

    /// Returns a SNAT source on an address that is reserved for SNAT, with the default port range.
    pub const fn on_dedicated_address(addr: IpAddr) -> Self {
        Self {
            addr,
            ports: config::DEFAULT_SNAT_PORTS,
        }
    }
}
