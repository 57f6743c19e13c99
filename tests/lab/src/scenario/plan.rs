//! The addresses, ports and machines of a scenario.
//!
//! ```text
//!  remote ── router ─┬─ LAN 192.168.56.0/24 ─┬─ client, server1, server2
//!              │     │                       │
//!              │   eth0 or br0 ── guest      …
//!   10.0.2.0/24└── eth1   nuc01   cni0, veths ── pod1, app      nuc02, nuc03
//!  10.50.0.0/24 ── eth2           tun0 ── laptop
//!   (server1, server2 in dnat)    virbr0 ── vm
//! ```
//!
//! Each IPv4 address has an IPv6 counterpart, see [`IpFamilies::map_address`].

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use ipnet::{IpNet, Ipv4Net};
use sha2::{Digest, Sha256};

use super::{
    Scenario, Value,
    value::{PODS, ROUTED_BY_NODES},
};
use crate::{
    ip_families::{IpFamilies, to_lab_ipv6, to_lab_ipv6_subnet},
    topology::{ClientSpec, Topology},
};

/// The name of the LAN's router. Source ranges do not admit it as a client.
pub const ROUTER: &str = "router";
/// The port on which the backends listen.
pub const BACKEND_PORT: u16 = 8080;
/// The last port of a frontend that is a range.
pub(super) const LAST_PORT: u16 = BACKEND_PORT + 20;
pub(super) const GOSSIP_PORT: u16 = 7947;

pub(super) const LAN: Ipv4Net = subnet(192, 168, 56);
pub(super) const SECOND_NETWORK: Ipv4Net = subnet(10, 0, 2);
pub(super) const HEARTBEAT_NETWORK: Ipv4Net = subnet(10, 0, 3);
pub(super) const SERVER_NETWORK: Ipv4Net = subnet(10, 50, 0);
pub(super) const REMOTE_NETWORK: Ipv4Net = subnet(172, 16, 0);
pub(super) const VPN_NETWORK: Ipv4Net = subnet(10, 9, 0);
pub(super) const GUEST_NETWORK: Ipv4Net = subnet(192, 168, 122);
pub(super) const POD_NETWORK: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(10, 244, 0, 0), 16);
/// The LAN addresses of the nodes, also after they have changed.
pub(super) const NODE_ADDRESSES: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(192, 168, 56, 96), 27);

/// A server that answers for the service.
#[derive(Clone, Debug)]
pub struct Backend {
    /// The name with which the server answers.
    pub name: String,
    /// The name of the server's network namespace.
    pub machine: String,
    /// The index of the node that the server runs on, unless it is a plain server.
    pub node: Option<u8>,
    pub(super) address: Ipv4Addr,
}

const fn subnet(a: u8, b: u8, c: u8) -> Ipv4Net {
    Ipv4Net::new_assert(Ipv4Addr::new(a, b, c, 0), 24)
}

/// Returns the address with this last byte in `network`.
pub(super) fn host_in(network: Ipv4Net, host: u8) -> Ipv4Addr {
    let [a, b, c, _] = network.addr().octets();
    Ipv4Addr::new(a, b, c, host)
}

/// Returns the pod subnet of the node with this index.
pub(super) fn pod_subnet(node: u8) -> Ipv4Net {
    subnet(10, 244, node + 1)
}

/// Returns the name of the node with this index. The first node is the usual owner of the VIP.
pub fn node_name(node: u8) -> String {
    format!("nuc{:02}", node + 1)
}

impl Scenario {
    /// Returns the address at which clients reach the service.
    pub fn frontend(self) -> SocketAddr {
        use Value::{Direct, Floating, PortRange, PortWidened};
        let keeps_port = self.has_any(&[Direct, Floating, PortRange, PortWidened]);
        (self.vip(), if keeps_port { BACKEND_PORT } else { 80 }).into()
    }

    /// Returns whether the clients use the address of the only node, which needs no election.
    pub fn serves_node_address(self) -> bool {
        self.has(Value::Wildcard) && !self.has(Value::FloatingService)
    }

    /// Returns the service's address. Unless it is the node's, it is the first one for which the election's
    /// hash prefers the first node.
    pub fn vip(self) -> IpAddr {
        if self.serves_node_address() {
            return self.node_address(0);
        }
        let is_first_node_elected = |vip: &IpAddr| {
            let hash = |node: &u8| Sha256::digest(format!("{}#{vip}", node_name(*node)));
            (0..3).min_by_key(hash) == Some(0)
        };
        let candidate = |host| self.ip(host_in(LAN, host));
        let found = (200..240).map(candidate).find(is_first_node_elected);
        found.unwrap_or_else(|| candidate(200))
    }

    /// Returns the backends: one on each node, and at least two unless they are the node itself.
    pub fn backends(self) -> Vec<Backend> {
        let backend = |index: u8| {
            let (node, number) = (index % self.node_count(), index + 1);
            let (machine, node, address) = if self.has(Value::HostNetwork) {
                (node_name(node), Some(node), host_in(LAN, 101 + node))
            } else if self.has(Value::PlainServer) {
                let is_private = self.has(Value::Dnat);
                let network = if is_private { SERVER_NETWORK } else { LAN };
                let address = host_in(network, 20 + number);
                (format!("server{number}"), None, address)
            } else {
                let address = host_in(pod_subnet(node), 10 + number);
                (format!("pod{number}"), Some(node), address)
            };
            Backend {
                name: format!("backend{number}"),
                machine,
                node,
                address,
            }
        };
        let minimum = if self.has(Value::HostNetwork) { 1 } else { 2 };
        (0..self.node_count().max(minimum)).map(backend).collect()
    }

    /// Returns the address and port on which a backend listens.
    pub fn backend_address(self, backend: &Backend) -> SocketAddr {
        let ip = match (self.has(Value::Localhost), self.has(Value::Ipv6)) {
            (true, true) => Ipv6Addr::LOCALHOST.into(),
            (true, false) => Ipv4Addr::LOCALHOST.into(),
            (false, _) => self.ip(backend.address),
        };
        (ip, BACKEND_PORT).into()
    }

    /// Returns the index of the node that a client belongs to, if any.
    pub fn client_node(self, client: Value) -> Option<u8> {
        let is_external = matches!(client, Value::LanClient | Value::RoutedClient);
        (!is_external).then(|| self.node_with_clients())
    }

    /// Returns the name of a client's network namespace.
    pub fn client_machine(self, client: Value) -> String {
        let name = match client {
            Value::RoutedClient => "remote",
            Value::VpnClient => "laptop",
            Value::BridgedGuest => "guest",
            Value::NatGuest => "vm",
            Value::PodClient => "app",
            Value::NodeClient => return node_name(self.node_with_clients()),
            _ => "client",
        };
        name.to_owned()
    }

    /// Returns the address that a node has on the LAN when the scenario starts.
    pub fn node_address(self, node: u8) -> IpAddr {
        self.ip(host_in(LAN, 101 + node))
    }

    /// Returns the gateway of the servers in mode `dnat`.
    pub fn servers_gateway(self) -> IpAddr {
        self.ip(host_in(SERVER_NETWORK, 1))
    }

    /// Returns the `--snat-address` of a node.
    pub fn snat_address(self, node: u8) -> IpAddr {
        self.ip(host_in(LAN, 61 + node))
    }

    /// Returns whether `address` is the SNAT address of a node, or its own before or after a change.
    pub fn is_address_of(self, node: u8, address: IpAddr) -> bool {
        let mut addresses = [61, 101, 111]
            .map(|host| host_in(LAN, host + node))
            .into_iter();
        addresses.any(|own| self.ip(own) == address)
    }

    /// Returns whether a node's own sockets may have `address` as their source towards a backend.
    pub fn is_source_of_node(self, node: u8, address: IpAddr) -> bool {
        let on_lan = [101, 111, 121].map(|host| host_in(LAN, host + node));
        let to_servers = [1, 101 + node].map(|host| host_in(SERVER_NETWORK, host));
        let to_pods = [1, 254].map(|host| host_in(pod_subnet(node), host));
        let mut addresses = on_lan.into_iter().chain(to_servers).chain(to_pods);
        address.is_loopback() || addresses.any(|own| self.ip(own) == address)
    }

    pub(super) fn node_with_clients(self) -> u8 {
        match self.has(Value::ClientsOnOwner) {
            true => 0,
            false => self.node_count() - 1,
        }
    }

    /// Returns the address of the service's family that corresponds to `address`.
    pub(super) fn ip(self, address: Ipv4Addr) -> IpAddr {
        match self.has(Value::Ipv6) {
            true => to_lab_ipv6(address).into(),
            false => address.into(),
        }
    }

    /// Returns the network of the service's family that corresponds to `network`.
    pub(super) fn net(self, network: Ipv4Net) -> IpNet {
        match self.has(Value::Ipv6) {
            true => to_lab_ipv6_subnet(network).into(),
            false => network.into(),
        }
    }

    pub(super) fn families(self) -> IpFamilies {
        match self.has(Value::Ipv6) {
            true => IpFamilies::DualStack,
            false => IpFamilies::Ipv4,
        }
    }

    /// Returns the machines that are on the LAN.
    pub(super) fn topology(self) -> Topology {
        let mut topology =
            Topology::with_node_count(self.node_count()).with_ip_families(self.families());
        let on_lan = |name: &str, address| ClientSpec {
            name: name.to_owned(),
            address,
        };
        topology.clients = vec![
            on_lan("client", host_in(LAN, 2)),
            on_lan(ROUTER, host_in(LAN, 1)),
        ];
        let servers = self.backends().into_iter();
        let servers =
            servers.filter(|server| server.node.is_none() && LAN.contains(&server.address));
        let servers = servers.map(|server| on_lan(&server.machine, server.address));
        topology.clients.extend(servers);
        if self.has_any(PODS) {
            topology = topology.with_pod_network();
        } else if self.has_any(ROUTED_BY_NODES) {
            topology = topology.with_ip_forwarding();
        }
        match self.has(Value::BridgedUplink) {
            true => topology.with_bridged_uplinks(),
            false => topology,
        }
    }
}
