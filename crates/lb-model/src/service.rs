//! The definition of one service port: its frontends, settings and endpoints.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use ipnet::IpNet;
use itertools::{EitherOrBoth, Itertools};
use lb_common::{Algorithm, ForwardingMode, Protocol, maglev};

#[cfg(doc)]
use super::NodeFacts;
use super::{DesiredState, Endpoint, Frontend, HealthCheck, NodePort, TrafficPolicy};

/// The default of [`Service::max_round_robin_slots`].
const DEFAULT_MAX_ROUND_ROBIN_SLOTS: u32 = 4_096;

/// One port of a service, with its frontends, load-balancing settings and endpoints.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Service {
    /// The creation time of the Service in seconds since the Unix epoch, if the source knows it.
    pub created_at: Option<i64>,
    /// The load balancer frontends, whose addresses Naru announces. They all have the same
    /// protocol, and no other service has any of them.
    pub frontends: BTreeSet<Frontend>,
    /// Frontends on external IPs, which something other than Naru routes to this node.
    pub external_ip_frontends: BTreeSet<Frontend>,
    /// The external IPs that another load balancer has assigned to the service.
    pub ips_of_other_load_balancers: BTreeSet<IpAddr>,
    /// The load balancer addresses and external IPs that Naru does not translate for the node's
    /// processes and pods, because kube-proxy already serves them in the way that Naru would.
    pub ips_left_to_kube_proxy: BTreeSet<IpAddr>,
    /// Frontends on cluster IPs, which the node's processes and its pods can reach.
    pub cluster_ip_frontends: BTreeSet<Frontend>,
    /// Whether [`Self::cluster_ip_frontends`] also serve packets that a router sends to the node.
    pub serves_cluster_ips_externally: bool,
    /// Frontends on loopback addresses, which only the node's own processes can reach. Only the
    /// configuration file and flags can name one.
    pub loopback_frontends: BTreeSet<Frontend>,
    /// The node port, which adds a frontend on each of the node's addresses.
    pub node_port: Option<NodePort>,
    /// The algorithm that selects a backend for a new flow.
    pub algorithm: Algorithm,
    /// The time over which the weight of an endpoint rises to its full value, after the endpoint
    /// has begun to receive new flows.
    pub slow_start: Option<Duration>,
    /// The size of the Maglev table, which must be one of [`lb_common::maglev::all_table_sizes`].
    pub maglev_slots: u32,
    /// The maximum number of slots in the round-robin table. If the endpoints' weights need more, they
    /// are scaled down. The limit is never less than four slots per endpoint.
    pub max_round_robin_slots: u32,
    /// The forwarding mode for endpoints on other nodes: [`ForwardingMode::Nat`] or [`ForwardingMode::Dsr`]. DSR
    /// applies only to nodes in [`NodeFacts::on_link_peer_addresses`] or
    /// [`NodeFacts::tunnel_addresses_by_peer`].
    pub remote_forwarding_mode: ForwardingMode,
    /// Whether the service is in mode `announce`: new connections to its load balancer addresses and
    /// external IPs pass to the host's stack, where kube-proxy or its replacement serves them.
    pub is_announced_only: bool,
    /// Whether the service is a listener of a Gateway, which no other proxy knows.
    pub is_gateway_listener: bool,
    /// The Service ports that the route of a Gateway's listener refers to, each as `namespace/name` and the
    /// index of the port.
    pub route_backends: BTreeSet<(String, usize)>,
    /// The reason why no route gives a Gateway's listener a backend.
    pub route_fault: Option<Box<crate::CauseAndRemedy>>,
    /// Whether the endpoints without a node name are plain servers: machines that run no Naru and see
    /// the client's address. If [`Self::remote_forwarding_mode`] is DSR, they have the VIP configured
    /// and reply directly to the client. Otherwise this node is their gateway, and translates only the
    /// destination.
    pub has_external_servers_without_snat: bool,
    /// The source address of `nat` flows to [`Self::frontends`]. `None` if the user has not chosen
    /// one, which means the node's address unless [`ServiceDefaults`] says otherwise.
    pub snat_source: Option<SnatSourceKind>,
    /// Whether the endpoints on loopback addresses see their clients as 127.0.0.1 or ::1. Servers trust
    /// that source, so it is no [`SnatSourceKind`], which a default or an annotation could select.
    pub uses_localhost_as_source: bool,
    /// Records whether the user set the load-balancing algorithm and the forwarding mode
    /// explicitly, so that defaults do not override them.
    pub set_by_user: ExplicitlySetOptions,
    /// The traffic policy for packets from outside the node. As with kube-proxy, it does not apply
    /// to sockets of the node and its pods, which reach all endpoints through the same frontends.
    pub external_policy: TrafficPolicy,
    /// The traffic policy for clients of [`Self::cluster_ip_frontends`].
    pub internal_policy: TrafficPolicy,
    /// The session affinity timeout: how long an idle client stays bound to its backend. `None`
    /// disables session affinity.
    pub affinity_timeout: Option<Duration>,
    /// The name of the group of ports that share a session affinity: a client reaches the same server
    /// on all ports with this name. It applies only with [`Self::affinity_timeout`].
    pub affinity_group: Option<String>,
    /// The client networks that may use [`Self::frontends`] and
    /// [`Self::ips_of_other_load_balancers`], sorted. Empty allows all clients.
    pub source_ranges: Vec<IpNet>,
    /// Whether a configuration file has given [`Self::source_ranges`]. They then shut the families that they do not
    /// name, as an allow list of HAProxy does. Those of a Service leave them open, as with kube-proxy.
    pub has_source_ranges_of_file: bool,
    /// Whether the TCP connections of a removed endpoint continue until they end. `None` leaves that to
    /// the agent's `--gone-flows`, or to the default of its source.
    pub lets_removed_endpoints_finish: Option<bool>,
    /// Whether this is a Service without a selector, other than `default/kubernetes`, from which an API server is removed
    /// only when it is dead.
    pub has_endpoints_set_by_hand: bool,
    /// Whether some endpoints come from host names, which each node resolves for itself.
    pub has_named_backends: bool,
    /// Whether a flow that its endpoint refuses or does not answer gets another. `None` retries where the
    /// other settings allow it.
    pub retries_failed_flows: Option<bool>,
    /// Whether the addresses of [`Self::frontends`] stay on the LAN without a usable endpoint, so that
    /// clients are refused at once. Kubernetes' load balancers withdraw such an address.
    pub keeps_addresses_without_endpoints: bool,
    /// The active health check for the endpoints, if one is configured.
    pub health_check: Option<HealthCheck>,
    /// Kubernetes' `healthCheckNodePort`: the TCP port on which the node reports to upstream load
    /// balancers whether it has local endpoints. All ports of a Service have the same value.
    pub health_check_node_port: Option<u16>,
    /// The endpoints, by address and port. An endpoint serves only frontends of its own family. If
    /// there are none, clients are refused. The endpoints of a port range have the port 0, and get
    /// the port that the client has asked for.
    pub endpoints: BTreeMap<SocketAddr, Endpoint>,
}

/// Records which settings of a service the user set explicitly. Naru may choose the other settings
/// itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ExplicitlySetOptions {
    /// Whether the user set [`Service::algorithm`].
    pub algorithm_is_set: bool,
    /// Whether the user set [`Service::remote_forwarding_mode`].
    pub forwarding_mode_is_set: bool,
}

/// The choice of source address for SNAT in mode `nat`: an address of the node, or the VIP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnatSourceKind {
    /// An address of the node that forwards the flow.
    Node,
    /// The flow's VIP. The replies follow the VIP to another node.
    Vip,
}

impl SnatSourceKind {
    /// Returns the kind with the name that flags and annotations use.
    ///
    /// # Errors
    ///
    /// Returns the remedy for any other name.
    pub fn from_name(name: &str) -> Result<Self, &'static str> {
        match name {
            "node" => Ok(Self::Node),
            "vip" => Ok(Self::Vip),
            "localhost" => Err(
                "write node or vip: servers trust localhost, so only a service of a configuration file can ask for it",
            ),
            _ => Err("write node or vip"),
        }
    }
}

/// The settings of the services that do not choose their own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServiceDefaults {
    /// The default of [`Service::remote_forwarding_mode`].
    pub forwarding_mode: ForwardingMode,
    /// The default of [`Service::is_announced_only`].
    pub is_announced_only: bool,
    /// The default of [`Service::snat_source`].
    pub snat_source: SnatSourceKind,
    /// The default of [`HealthCheck::close_connections_when_unhealthy`].
    pub close_connections_when_unhealthy: bool,
}

impl DesiredState {
    /// Applies `defaults` to the settings that the user has not set: the forwarding mode, the SNAT
    /// source, and whether an unhealthy endpoint's connections are closed. The forwarding mode and the
    /// SNAT source are applied only to services with a load balancer address.
    ///
    /// Services that are advertised by BGP default to DSR and Maglev instead. They never use the VIP as
    /// the SNAT source, because routers could send the replies to any node.
    pub fn apply_service_defaults(&mut self, defaults: ServiceDefaults) {
        self.default_bgp_services_to_dsr_and_maglev();
        if defaults.close_connections_when_unhealthy {
            self.services.update_where(
                |_, service| service.health_check.is_some(),
                |_, service| {
                    if let Some(check) = &mut service.health_check {
                        check.close_connections_when_unhealthy.get_or_insert(true);
                    }
                },
            );
        }
        let changes = self.services.iter().filter_map(|(name, service)| {
            let current = (service.remote_forwarding_mode, service.snat_source);
            let (mut mode, mut snat_source) = current;
            if service.frontends.is_empty() || service.is_announced_only {
                return None;
            } else if !self.bgp_peers.is_empty() && self.is_advertised_by_bgp(service) {
                snat_source = None;
            } else {
                if !service.set_by_user.forwarding_mode_is_set {
                    mode = defaults.forwarding_mode;
                }
                if defaults.snat_source != SnatSourceKind::Node {
                    snat_source.get_or_insert(defaults.snat_source);
                }
            }
            ((mode, snat_source) != current).then(|| (name.clone(), (mode, snat_source)))
        });
        for (name, settings) in changes.collect::<Vec<_>>() {
            if let Some(service) = self.services.get_mut(&name) {
                (service.remote_forwarding_mode, service.snat_source) = settings;
            }
        }
    }

    /// Makes all cluster IPs serve packets that a router sends to the node.
    pub fn serve_cluster_ips_externally(&mut self) {
        self.services.update_where(
            |_, service| {
                !service.serves_cluster_ips_externally && !service.cluster_ip_frontends.is_empty()
            },
            |_, service| service.serves_cluster_ips_externally = true,
        );
    }
}

impl Service {
    /// Returns a key that sorts older Services first, and those of unknown age last.
    pub fn creation_time_sort_key(&self) -> i64 {
        self.created_at.unwrap_or(i64::MAX)
    }

    /// Whether the service has any frontend. It reads none of them, which keeps a scan of all services fast.
    pub fn has_frontend(&self) -> bool {
        !(self.cluster_ip_frontends.is_empty()
            && self.frontends.is_empty()
            && self.external_ip_frontends.is_empty()
            && self.loopback_frontends.is_empty()
            && self.node_port.is_none())
    }

    /// Returns the protocol of the service's frontends, or `None` if it has no frontend.
    pub fn protocol(&self) -> Option<Protocol> {
        let first = self
            .frontends_except_node_port()
            .next()
            .map(|frontend| frontend.protocol);
        first.or_else(|| Some(self.node_port.as_ref()?.protocol))
    }

    /// Returns whether both versions of a service exist, and are equal apart from their endpoints.
    pub fn differ_only_in_endpoints(versions: [Option<&Self>; 2]) -> bool {
        matches!(versions, [Some(old), Some(new)] if old.eq_ignoring_endpoints(new))
    }

    /// Whether `other` is equal to `self`, ignoring the endpoints.
    pub fn eq_ignoring_endpoints(&self, other: &Self) -> bool {
        let Self {
            created_at,
            frontends,
            external_ip_frontends,
            ips_of_other_load_balancers: foreign_load_balancer_ips,
            ips_left_to_kube_proxy,
            cluster_ip_frontends,
            serves_cluster_ips_externally,
            loopback_frontends,
            node_port,
            algorithm,
            slow_start,
            maglev_slots,
            max_round_robin_slots,
            remote_forwarding_mode,
            is_announced_only,
            is_gateway_listener,
            route_backends,
            route_fault,
            has_external_servers_without_snat,
            snat_source,
            uses_localhost_as_source,
            set_by_user,
            external_policy,
            internal_policy,
            affinity_timeout,
            retries_failed_flows,
            affinity_group,
            source_ranges,
            has_source_ranges_of_file,
            lets_removed_endpoints_finish,
            has_endpoints_set_by_hand,
            has_named_backends,
            keeps_addresses_without_endpoints,
            health_check,
            health_check_node_port,
            endpoints: _,
        } = self;
        *created_at == other.created_at
            && *frontends == other.frontends
            && *external_ip_frontends == other.external_ip_frontends
            && *foreign_load_balancer_ips == other.ips_of_other_load_balancers
            && *ips_left_to_kube_proxy == other.ips_left_to_kube_proxy
            && *cluster_ip_frontends == other.cluster_ip_frontends
            && *serves_cluster_ips_externally == other.serves_cluster_ips_externally
            && *loopback_frontends == other.loopback_frontends
            && *node_port == other.node_port
            && *algorithm == other.algorithm
            && *slow_start == other.slow_start
            && *maglev_slots == other.maglev_slots
            && *max_round_robin_slots == other.max_round_robin_slots
            && *remote_forwarding_mode == other.remote_forwarding_mode
            && *is_announced_only == other.is_announced_only
            && *is_gateway_listener == other.is_gateway_listener
            && *route_backends == other.route_backends
            && *route_fault == other.route_fault
            && *has_external_servers_without_snat == other.has_external_servers_without_snat
            && *snat_source == other.snat_source
            && *uses_localhost_as_source == other.uses_localhost_as_source
            && *set_by_user == other.set_by_user
            && *external_policy == other.external_policy
            && *internal_policy == other.internal_policy
            && *affinity_timeout == other.affinity_timeout
            && *retries_failed_flows == other.retries_failed_flows
            && *affinity_group == other.affinity_group
            && *source_ranges == other.source_ranges
            && *has_source_ranges_of_file == other.has_source_ranges_of_file
            && *lets_removed_endpoints_finish == other.lets_removed_endpoints_finish
            && *has_endpoints_set_by_hand == other.has_endpoints_set_by_hand
            && *has_named_backends == other.has_named_backends
            && *keeps_addresses_without_endpoints == other.keeps_addresses_without_endpoints
            && *health_check == other.health_check
            && *health_check_node_port == other.health_check_node_port
    }

    /// Returns whether the source ranges admit no client of the frontends in the family of `ip`.
    pub fn shuts_family_of(&self, ip: IpAddr) -> bool {
        let mut families = self
            .source_ranges
            .iter()
            .map(|range| range.addr().is_ipv4());
        self.has_source_ranges_of_file
            && !self.source_ranges.is_empty()
            && families.all(|is_ipv4| is_ipv4 != ip.is_ipv4())
    }

    /// Returns all frontends that have a fixed address, which excludes the node port.
    pub fn frontends_except_node_port(&self) -> impl Iterator<Item = &Frontend> {
        self.load_balancer_and_external_ip_frontends()
            .chain(&self.cluster_ip_frontends)
            .chain(&self.loopback_frontends)
    }

    /// Returns the frontends that clients outside the cluster use, and that are the same on every node.
    pub fn load_balancer_and_external_ip_frontends(&self) -> impl Iterator<Item = &Frontend> {
        self.frontends.union(&self.external_ip_frontends)
    }

    /// Returns the cluster IP frontends that also serve packets that a router sends to the node. A
    /// cluster IP that is also one of the service's load balancer addresses or external IPs is left
    /// out, because it is served in that role.
    pub fn externally_served_cluster_ip_frontends(&self) -> impl Iterator<Item = &Frontend> {
        self.cluster_ip_frontends.iter().filter(|frontend| {
            self.serves_cluster_ips_externally
                && !self.frontends.contains(frontend)
                && !self.external_ip_frontends.contains(frontend)
        })
    }

    /// Returns whether `frontend` is one of [`Self::externally_served_cluster_ip_frontends`].
    pub fn is_externally_served_cluster_ip(&self, frontend: &Frontend) -> bool {
        self.externally_served_cluster_ip_frontends()
            .contains(frontend)
    }

    /// Returns each endpoint that differs between the two services, as (address, endpoint in
    /// `self`, endpoint in `other`).
    pub fn diff_endpoints<'a>(
        &'a self,
        other: &'a Self,
    ) -> impl Iterator<Item = (&'a SocketAddr, Option<&'a Endpoint>, Option<&'a Endpoint>)> {
        let by_address = |left: &(&SocketAddr, _), right: &(&SocketAddr, _)| left.0.cmp(right.0);
        let endpoints = self.endpoints.iter();
        let pairs = endpoints.merge_join_by(&other.endpoints, by_address);
        pairs.filter_map(|pair| match pair {
            EitherOrBoth::Both((addr, left), (_, right)) => {
                (left != right).then_some((addr, Some(left), Some(right)))
            }
            EitherOrBoth::Left((addr, left)) => Some((addr, Some(left), None)),
            EitherOrBoth::Right((addr, right)) => Some((addr, None, Some(right))),
        })
    }

    /// Returns the endpoints whose IP address is `ip`.
    pub fn endpoints_at(&self, ip: IpAddr) -> impl Iterator<Item = (&SocketAddr, &Endpoint)> {
        let ports = SocketAddr::new(ip, 0)..=SocketAddr::new(ip, u16::MAX);
        self.endpoints.range(ports)
    }

    /// Whether any endpoint has one of these IP addresses.
    pub fn has_endpoint_at_any_ip(&self, addresses: &BTreeSet<IpAddr>) -> bool {
        if addresses.len() > self.endpoints.len() {
            let mut endpoints = self.endpoints.keys();
            return endpoints.any(|addr| addresses.contains(&addr.ip()));
        }
        addresses
            .iter()
            .any(|&ip| self.endpoints_at(ip).next().is_some())
    }

    /// Whether `endpoint` is configured as a plain server: a machine that runs no Naru and sees the
    /// client's address. The caller must still exclude endpoints that are on this node.
    pub fn is_external_server_without_snat(&self, endpoint: &Endpoint) -> bool {
        self.has_external_servers_without_snat && endpoint.node.is_none()
    }

    /// Whether the service is in mode `direct`: direct server return to servers that run no Naru and
    /// have the VIP themselves.
    pub fn uses_direct_routing(&self) -> bool {
        self.has_external_servers_without_snat && self.remote_forwarding_mode == ForwardingMode::Dsr
    }

    /// Whether the connections of an unhealthy endpoint are reset.
    pub fn closes_connections_when_unhealthy(&self) -> bool {
        let check = self.health_check.as_ref();
        check.is_some_and(|check| check.close_connections_when_unhealthy == Some(true))
    }

    /// Whether an endpoint has a loopback address. Only the configuration file and flags can name one.
    pub fn has_loopback_endpoint(&self) -> bool {
        self.endpoints.keys().any(|addr| addr.ip().is_loopback())
    }

    /// Whether a frontend or an endpoint has a loopback address, whose packets pass the node veth.
    pub fn uses_localhost(&self) -> bool {
        !self.loopback_frontends.is_empty() || self.has_loopback_endpoint()
    }

    /// Whether any endpoint can receive new flows.
    pub fn has_usable_endpoint(&self) -> bool {
        self.endpoints.values().any(Endpoint::is_usable)
    }

    /// Returns whether the service has no other frontend than its cluster IPs.
    pub fn has_only_cluster_ips(&self) -> bool {
        self.node_port.is_none()
            && self.frontends_except_node_port().count() == self.cluster_ip_frontends.len()
    }

    /// Whether packets from outside the node can reach the service, through a load balancer
    /// address, an external IP, a node port or a routed cluster IP.
    pub fn is_externally_reachable(&self) -> bool {
        !(self.frontends.is_empty() && self.external_ip_frontends.is_empty())
            || self.node_port_unless_left_to_kube_proxy().is_some()
            || self
                .externally_served_cluster_ip_frontends()
                .next()
                .is_some()
    }

    /// Returns the service's wildcards. Its [`Self::frontends`] are then those on floating addresses.
    pub fn list_wildcards(&self) -> impl Iterator<Item = Frontend> {
        self.node_port.iter().flat_map(NodePort::list_wildcards)
    }

    /// Returns whether the service has a wildcard.
    pub fn has_wildcard(&self) -> bool {
        self.list_wildcards().next().is_some()
    }

    /// Returns the service's node port, unless kube-proxy serves it.
    pub fn node_port_unless_left_to_kube_proxy(&self) -> Option<&NodePort> {
        let node_port = self.node_port.as_ref();
        node_port.filter(|node_port| !node_port.left_to_kube_proxy)
    }
}

impl Default for Service {
    /// Returns a service with default settings, and without frontends or endpoints.
    fn default() -> Self {
        Self {
            created_at: None,
            frontends: BTreeSet::new(),
            external_ip_frontends: BTreeSet::new(),
            ips_of_other_load_balancers: BTreeSet::new(),
            ips_left_to_kube_proxy: BTreeSet::new(),
            cluster_ip_frontends: BTreeSet::new(),
            serves_cluster_ips_externally: false,
            loopback_frontends: BTreeSet::new(),
            node_port: None,
            algorithm: Algorithm::default(),
            slow_start: None,
            maglev_slots: maglev::DEFAULT_SLOTS,
            max_round_robin_slots: DEFAULT_MAX_ROUND_ROBIN_SLOTS,
            remote_forwarding_mode: ForwardingMode::Nat,
            is_announced_only: false,
            is_gateway_listener: false,
            route_backends: BTreeSet::new(),
            route_fault: None,
            has_external_servers_without_snat: false,
            snat_source: None,
            uses_localhost_as_source: false,
            set_by_user: ExplicitlySetOptions::default(),
            external_policy: TrafficPolicy::default(),
            internal_policy: TrafficPolicy::default(),
            affinity_timeout: None,
            retries_failed_flows: None,
            affinity_group: None,
            source_ranges: Vec::new(),
            has_source_ranges_of_file: false,
            lets_removed_endpoints_finish: None,
            has_endpoints_set_by_hand: false,
            has_named_backends: false,
            keeps_addresses_without_endpoints: false,
            health_check: None,
            health_check_node_port: None,
            endpoints: BTreeMap::new(),
        }
    }
}
