//! The desired state: services, their frontends and their endpoints, independent of the source.
//!
//! Every source (manifests, flags, a config file, a cluster) produces these types, so later stages
//! do not know where a service came from. This crate does no I/O and uses no kernel types.
//!
//! The versions of the desired state share their unchanged services ([`PersistentMap`]). A step that concerns few
//! services keeps them in a [`ServiceSubset`], so that a change does not make it search all. The crate also has the
//! values that several others share, and the [`timers`] of ownership.
#![forbid(unsafe_code)]

mod announce_mode;
mod announcement;
mod attachment;
mod bgp;
mod bgp_status;
mod cause_and_remedy;
mod dhcp;
mod dynamic_addresses;
mod endpoint;
mod endpoint_counts;
mod error_chain;
mod escape;
mod floating;
mod frontend;
mod health_check;
mod lan;
mod limits;
mod mac;
mod persistent_map;
mod service;
mod service_subset;
mod snat_source;
pub mod timers;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    ops::RangeInclusive,
    sync::Arc,
};

use ipnet::IpNet;
use lb_common::config;

pub use self::{
    announce_mode::UnmetAnnounceSettings,
    announcement::{AddressOwnerChange, InterfacesByVip},
    attachment::{InterfaceAttachment, TcMechanism},
    bgp::{
        BfdConfig, BgpAdvertisementConfig, BgpCommunity, BgpPeerConfig, InvalidPassword, Password,
        PeerAsn, RouteAttributes,
    },
    bgp_status::{BfdStatus, BgpMessageCountsByType, MessageCounts, SessionStatus},
    cause_and_remedy::CauseAndRemedy,
    dhcp::{GrantedLease, derive_client_mac},
    dynamic_addresses::{
        DynamicAddresses, InterfacePrefixes, ipv6_slash64_prefix, is_ipv6_with_zero_prefix,
        with_ipv6_prefix,
    },
    endpoint::*,
    endpoint_counts::EndpointCounts,
    error_chain::format_error_chain,
    escape::{escape_control_characters, quote_shell_word},
    floating::{FloatingAddressConfig, FloatingAddressGroup, FloatingPriority, FloatingRoute},
    frontend::*,
    health_check::*,
    lan::{
        AddressRange, AddressRequest, L2AdvertisementConfig, Labels, LoadBalancerName, Node, Pool,
        PoolServiceRestrictions,
    },
    limits::{
        MAX_BACKENDS_PER_SERVICE, MAX_FRONTENDS_PER_SERVICE, MAX_SLOTS_PER_SERVICE,
        MAX_SOURCE_RANGES_PER_SERVICE, ServiceSize,
    },
    mac::Mac,
    persistent_map::{MAX_INCREMENTAL_CHANGES, PersistentMap},
    service::*,
    service_subset::ServiceSubset,
    snat_source::describe_unusable_snat_source,
};

/// The oldest version from which a node can be upgraded in place, and with which it can be in a group.
pub const OLDEST_SUPPORTED_VERSION: &str = "0.6.0";

/// The services, nodes, address pools and advertisements that Naru should serve.
///
/// The agent keeps one value for each stage: as read from the source, with network facts added,
/// with assigned addresses, and the effective state after health checks and drains.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DesiredState {
    /// The services by name. The map is ordered, so equal input gives an equal order.
    pub services: PersistentMap<ServiceName, Service>,
    /// The Services and Gateways that are not served because they have too many frontends, backends or
    /// source ranges, each with a message that gives the cause and the remedy. Their ports are not in
    /// [`Self::services`].
    pub refused_services: BTreeMap<LoadBalancerName, String>,
    /// The nodes that [`Endpoint::node`] may refer to, by name.
    pub nodes: BTreeMap<String, Node>,
    /// The address requests of LoadBalancer Services that take addresses from [`Self::pools`] or
    /// are announced by [`Self::l2_advertisements`]. Their ports are in [`Self::services`].
    pub address_requests: PersistentMap<LoadBalancerName, AddressRequest>,
    /// The address pools, by name. If there are none, services get the addresses that they request.
    pub pools: BTreeMap<String, Pool>,
    /// The pools that are defined, but have no valid version, each with an error of its definition.
    pub rejected_pools: BTreeMap<String, CauseAndRemedy>,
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
    /// The floating addresses, in groups that move together.
    pub floating_address_groups: Vec<FloatingAddressGroup>,
    /// Whether [`Self::services`] leaves cluster IPs and node ports to another service proxy.
    pub coexists_with_kube_proxy: bool,
}

impl DesiredState {
    /// Iterates over the ports of one Service or Gateway. `owner` is its `namespace/name`, as
    /// [`ServiceName::service_or_gateway_name`] returns it.
    pub fn ports_of_service_or_gateway<'a>(
        &'a self,
        owner: &'a str,
    ) -> impl Iterator<Item = (&'a ServiceName, &'a Service)> {
        let first = match owner.starts_with(NO_NAMESPACE) {
            true => owner.to_owned(),
            false => format!("{owner}:"),
        };
        let ports = self.services.iter_from(ServiceName(first));
        ports.take_while(move |(name, _)| name.service_or_gateway_name() == owner)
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

    /// Returns this state with the services of `newer` that differ from its own in nothing but their endpoints.
    pub fn with_endpoints_from(&self, newer: &Self) -> Self {
        let mut merged = self.clone();
        for name in self.services.diff_keys(&newer.services) {
            if Service::differ_only_in_endpoints(
                [self, newer].map(|state| state.services.get(name)),
            ) {
                merged.services.copy_entry_from(name, &newer.services);
            }
        }
        merged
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
            rejected_pools,
            unmanaged_service_addresses,
            unallocatable_addresses,
            host_addresses,
            dynamic_addresses,
            l2_advertisements,
            bgp_peers,
            bgp_advertisements,
            floating_address_groups,
            coexists_with_kube_proxy,
        } = self;
        let rest_is_equal = *nodes == other.nodes
            && *refused_services == other.refused_services
            && *address_requests == other.address_requests
            && *pools == other.pools
            && *rejected_pools == other.rejected_pools
            && *unmanaged_service_addresses == other.unmanaged_service_addresses
            && *unallocatable_addresses == other.unallocatable_addresses
            && *host_addresses == other.host_addresses
            && *dynamic_addresses == other.dynamic_addresses
            && *l2_advertisements == other.l2_advertisements
            && *bgp_peers == other.bgp_peers
            && *bgp_advertisements == other.bgp_advertisements
            && *floating_address_groups == other.floating_address_groups
            && *coexists_with_kube_proxy == other.coexists_with_kube_proxy;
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

/// The prefix of the names of services that do not come from Kubernetes, and so have no namespace.
const NO_NAMESPACE: &str = "-/";

/// Returns a service's name as people read it, without the placeholder for a missing namespace. Any other
/// text is returned as it is.
pub fn label_service(name: &str) -> &str {
    name.strip_prefix(NO_NAMESPACE).unwrap_or(name)
}

impl ServiceName {
    /// Returns the name for sentences and tables. JSON, metrics and stored data have the whole name.
    pub fn label(&self) -> &str {
        label_service(&self.0)
    }

    /// Returns the `namespace/name` of the Service or Gateway that the port belongs to. For a service
    /// that does not come from Kubernetes, returns the whole name, including the port.
    pub fn service_or_gateway_name(&self) -> &str {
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
    /// The host's addresses on the interfaces through which clients reach it. Interfaces that lead only
    /// to backends are left out.
    pub client_facing_addresses: BTreeSet<IpAddr>,
    /// The host addresses that node ports are served on.
    pub node_port_addresses: BTreeSet<IpAddr>,
    /// The loopback addresses that node ports are served on, for the node's own sockets only.
    pub node_port_loopback_addresses: BTreeSet<IpAddr>,
    /// The endpoint addresses that are on this node according to the routing table. Used only for
    /// endpoints without [`Endpoint::node`].
    pub local_endpoint_ips: BTreeSet<IpAddr>,
    /// The host's addresses, with their prefix lengths, on the side bridges that have backends behind them.
    pub guest_subnets: BTreeSet<IpNet>,
    /// The `src` of the route to each backend for which that is not the SNAT address of the route's interface.
    pub route_source_by_backend: BTreeMap<IpAddr, IpAddr>,
    /// The nodes that DSR can reach at layer 2, by name, each with its address on the link of an
    /// attached interface.
    pub on_link_peer_addresses: BTreeMap<String, IpAddr>,
    /// The other nodes that accept GUE-encapsulated packets, by name. Each entry maps that node's
    /// addresses to the local address to use as the tunnel's source.
    pub tunnel_addresses_by_peer: BTreeMap<String, BTreeMap<IpAddr, IpAddr>>,
    /// The names of the nodes that do not answer the probes that test the DSR path to them. Their
    /// endpoints are reached by NAT.
    pub peers_unreachable_by_dsr: BTreeSet<String>,
    /// The endpoints that changed while no Naru agent was running on their node, so that the node's BPF
    /// maps may not have them. They are reached by NAT instead of DSR.
    pub endpoints_unknown_to_their_node: BTreeSet<SocketAddr>,
    /// The frontends whose packets each peer delivers to a healthy backend of its own, by node name. A
    /// peer's endpoints of any other frontend are reached by NAT. A peer that this agent has
    /// not heard has no entry, and is assumed to have all.
    pub dsr_frontends_by_peer: BTreeMap<String, Arc<BTreeSet<Frontend>>>,
    /// The interfaces that Naru is attached to, by index.
    pub devices: BTreeMap<u32, DeviceFacts>,
    /// Whether the programs on sockets or on the pods' veths translate, and so need the frontends.
    pub socket_lb_enabled: bool,
    /// Whether VIPs can fail over between this node and other nodes.
    pub vips_can_move_between_nodes: bool,
    /// The frontends whose new flows the host's firewall judges, or `None` if no rule can stop a client.
    pub firewall_scope: Option<FirewallScope>,
    /// The frontends of wildcards at which no listener of the host may take the clients.
    pub guarded_wildcard_frontends: BTreeSet<Frontend>,
}

/// The frontends whose new flows the host's firewall judges. A new frontend is among them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FirewallScope {
    /// The frontends that are left out.
    pub spared_frontends: Arc<BTreeSet<lb_common::Frontend>>,
    /// Whether the frontends on other addresses than the host's are included.
    pub includes_virtual_ips: bool,
}

impl NodeFacts {
    /// Returns this node's possible SNAT addresses that it no longer has in the `later` facts. All host
    /// addresses except IPv6 link-local ones are considered, not only the current SNAT addresses,
    /// because a flow keeps its source address when another address becomes the preferred one.
    pub fn list_snat_addresses_removed_in(&self, later: &Self) -> BTreeSet<IpAddr> {
        let kept: BTreeSet<IpAddr> = later.list_snat_addresses().collect();
        let is_missing = |ip: &IpAddr| !kept.contains(ip) && !later.host_addresses.contains(ip);
        // Link-local addresses come and go with every pod.
        let is_link_local =
            |ip: &IpAddr| matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
        let others = self
            .host_addresses
            .iter()
            .copied()
            .filter(|ip| !is_link_local(ip));
        self.list_snat_addresses()
            .chain(others)
            .filter(is_missing)
            .collect()
    }

    /// Returns the distinct addresses in [`Self::route_source_by_backend`].
    pub fn list_route_sources(&self) -> BTreeSet<IpAddr> {
        self.route_source_by_backend.values().copied().collect()
    }

    fn list_snat_addresses(&self) -> impl Iterator<Item = IpAddr> {
        let devices = self.devices.values();
        let sources = devices.flat_map(|device| [&device.snat_v4, &device.snat_v6]);
        sources.flatten().map(|snat| snat.addr)
    }

    /// Whether `other` is equal to `self`, ignoring the facts that change with every rollout: which
    /// endpoints are on this node or have a route with a `src`, and for which frontends each peer has one.
    pub fn eq_ignoring_endpoint_placement(&self, other: &Self) -> bool {
        self.eq_ignoring_endpoint_paths(other)
            && self.on_link_peer_addresses == other.on_link_peer_addresses
            && self.tunnel_addresses_by_peer == other.tunnel_addresses_by_peer
            && self.peers_unreachable_by_dsr == other.peers_unreachable_by_dsr
            && self.endpoints_unknown_to_their_node == other.endpoints_unknown_to_their_node
            && (self.dsr_frontends_by_peer.keys()).eq(other.dsr_frontends_by_peer.keys())
    }

    /// Returns the local ends of the tunnels to all peers.
    pub fn list_tunnel_sources(&self) -> BTreeSet<IpAddr> {
        let tunnels = self.tunnel_addresses_by_peer.values();
        tunnels.flat_map(BTreeMap::values).copied().collect()
    }

    /// Whether `other` is equal to `self`, ignoring the facts that only decide how single endpoints are reached: those
    /// that [`Self::eq_ignoring_endpoint_placement`] ignores, and those about peers.
    pub fn eq_ignoring_endpoint_paths(&self, other: &Self) -> bool {
        let Self {
            node_name,
            maglev_seed,
            host_addresses,
            client_facing_addresses,
            node_port_addresses,
            node_port_loopback_addresses,
            local_endpoint_ips: _,
            guest_subnets,
            route_source_by_backend: _,
            on_link_peer_addresses: _,
            tunnel_addresses_by_peer: _,
            peers_unreachable_by_dsr: _,
            endpoints_unknown_to_their_node: _,
            dsr_frontends_by_peer: _,
            devices,
            socket_lb_enabled,
            vips_can_move_between_nodes,
            firewall_scope,
            guarded_wildcard_frontends,
        } = self;
        *node_name == other.node_name
            && *maglev_seed == other.maglev_seed
            && *host_addresses == other.host_addresses
            && *client_facing_addresses == other.client_facing_addresses
            && *node_port_addresses == other.node_port_addresses
            && *node_port_loopback_addresses == other.node_port_loopback_addresses
            && *guest_subnets == other.guest_subnets
            && self.list_route_sources() == other.list_route_sources()
            && self.list_tunnel_sources() == other.list_tunnel_sources()
            && *devices == other.devices
            && *socket_lb_enabled == other.socket_lb_enabled
            && *vips_can_move_between_nodes == other.vips_can_move_between_nodes
            && *firewall_scope == other.firewall_scope
            && *guarded_wildcard_frontends == other.guarded_wildcard_frontends
    }
}

impl Default for NodeFacts {
    /// Returns the facts of a node without a name, addresses, peers or interfaces.
    fn default() -> Self {
        Self {
            node_name: String::new(),
            maglev_seed: config::DEFAULT_SEED,
            host_addresses: BTreeSet::new(),
            client_facing_addresses: BTreeSet::new(),
            node_port_addresses: BTreeSet::new(),
            node_port_loopback_addresses: BTreeSet::new(),
            local_endpoint_ips: BTreeSet::new(),
            guest_subnets: BTreeSet::new(),
            route_source_by_backend: BTreeMap::new(),
            on_link_peer_addresses: BTreeMap::new(),
            tunnel_addresses_by_peer: BTreeMap::new(),
            peers_unreachable_by_dsr: BTreeSet::new(),
            endpoints_unknown_to_their_node: BTreeSet::new(),
            dsr_frontends_by_peer: BTreeMap::new(),
            devices: BTreeMap::new(),
            socket_lb_enabled: false,
            vips_can_move_between_nodes: false,
            firewall_scope: None,
            guarded_wildcard_frontends: BTreeSet::new(),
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
    /// Whether the interface runs Naru's XDP program in its driver.
    pub has_native_xdp: bool,
    /// Whether that driver cannot send the frames that XDP redirects to it.
    pub refuses_xdp_redirect: bool,
    /// Whether the clients behind the interface are served like those of a side interface.
    pub is_side_network: bool,
    /// Whether that side network is a VPN that has the default route.
    pub is_vpn_with_default_route: bool,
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
