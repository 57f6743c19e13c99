//! Describes the machines and pods of a lab as plain data. The same description is used to create
//! network namespaces and Vagrant virtual machines.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use ipnet::Ipv4Net;

use crate::error::{Error, Result};
use crate::ip_families::IpFamilies;

/// The name of the LAN interface on nodes and clients.
pub const UPLINK: &str = "eth0";
/// The name of the bridge of a node with a bridged uplink.
pub const UPLINK_BRIDGE: &str = "br0";
/// The name of a node's VXLAN device, if it has one. Flannel uses the same name.
pub const TUNNEL: &str = "flannel.1";

/// A description of a lab: the nodes and clients on one LAN, and the pods on the nodes.
///
/// A node is a host as Debian installs it, unless a test asks for more: it does not forward, and its own
/// name is at 127.0.1.1.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Topology {
    /// The name of the topology, such as `nuc`.
    pub name: String,
    /// The subnet that nodes and clients share.
    pub lan_subnet: Ipv4Net,
    /// The cluster's pod CIDR, which contains the pod subnets of all nodes.
    pub cluster_cidr: Ipv4Net,
    /// The cluster nodes, which run the pods.
    pub nodes: Vec<Node>,
    /// The client machines, which only send requests and have no route to the pods. There must be
    /// at least one.
    pub clients: Vec<ClientSpec>,
    /// The pods, in the order in which they were added.
    pub pods: Vec<PodSpec>,
    /// Whether each node has a pod bridge and routes to the pods of the others, as in Kubernetes.
    pub has_pod_network: bool,
    /// Whether the nodes forward IP packets.
    pub has_ip_forwarding: bool,
    /// The way in which a node routes packets to pods on other nodes.
    pub pod_routes: PodRoutes,
    /// The IP families that nodes, pods and Services use.
    pub ip_families: IpFamilies,
}

/// Selects how a node routes packets to pods on other nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PodRoutes {
    /// Direct routes over the LAN, with the pod's node as the next hop.
    Lan,
    /// Routes through a VXLAN device ([`TUNNEL`]), configured as Flannel does.
    Vxlan,
    /// Routes through a router. Each machine has its own subnet, and the `lan` namespace is a
    /// router instead of a switch.
    Router,
}

/// A description of a cluster node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    /// The node's host name.
    pub name: String,
    /// The node's role: control plane or worker.
    pub role: Role,
    /// The node's IP address on the LAN.
    pub address: Ipv4Addr,
    /// The node's pod subnet. Its first host address belongs to the node and is the pods' gateway.
    pub pod_cidr: Ipv4Net,
    /// If true, the node gets the netfilter rules of a typical CNI plugin and kube-proxy:
    /// masquerading of pod egress traffic, and `ct state invalid drop` for forwarded packets. With
    /// these rules, conntrack tracks and validates every packet.
    pub cni_masquerade: bool,
    /// If true, the node's address is on the bridge [`UPLINK_BRIDGE`], with the uplink as a port and
    /// `br_netfilter` on, as on a host of virtual machines.
    pub has_bridged_uplink: bool,
}

/// The role of a node in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The node runs the Kubernetes control plane.
    ControlPlane,
    /// The node runs only pods.
    Worker,
}

/// A description of a client machine, which is on the LAN but not part of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientSpec {
    /// The client's host name.
    pub name: String,
    /// The client's IP address on the LAN.
    pub address: Ipv4Addr,
}

/// A description of a pod: its name, node, address and server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodSpec {
    /// The pod's name, in the Kubernetes style `APP-SUFFIX`.
    pub name: String,
    /// The name of the application that the pod is a replica of.
    pub app: String,
    /// The name of the node that runs the pod.
    pub node: String,
    /// The pod's IP address, in its node's pod subnet.
    pub address: Ipv4Addr,
    /// The port that the pod's server listens on.
    pub port: u16,
    /// The kind of server that the pod runs.
    pub kind: PodKind,
}

/// The kind of server that a pod runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PodKind {
    /// The lab's own server, which replies with the pod's name over HTTP and UDP.
    Echo,
    /// Like `Echo`, but listens on every address that is routed to the pod. A UDP reply comes from
    /// the request's destination address, and contains that address instead of the pod's name.
    EchoAnyAddress,
    /// Like `Echo`, but listens on both the IPv4 and the IPv6 address of the pod.
    EchoDualStack,
    /// nginx, which replies to HTTP requests with the pod's name.
    Nginx,
    /// dnsmasq. For `who.test`, the TXT record is the pod's name and the A record is the pod's
    /// address.
    Dns,
}

impl Topology {
    /// Returns the tutorial topology `nuc`: three nodes, one client, and five `nest-server` pods
    /// spread over the nodes.
    pub fn three_nodes_five_pods() -> Self {
        let mut topology = Self::three_nodes_no_pods();
        topology.add_pods("nest-server", PodKind::Echo, 3000, 5);
        topology
    }

    /// Returns the tutorial topology `nuc` with three nodes, one client and no pods.
    pub fn three_nodes_no_pods() -> Self {
        Self::with_node_count(3)
    }

    /// Returns a topology with `nodes` nodes, one client and no pods. The node count is capped at
    /// 50, to stay clear of other addresses on the LAN.
    pub fn with_node_count(nodes: u8) -> Self {
        let node = |number: u8| Node {
            name: format!("nuc{number:02}"),
            role: match number {
                1 => Role::ControlPlane,
                _ => Role::Worker,
            },
            address: Ipv4Addr::new(192, 168, 56, 100 + number),
            pod_cidr: Ipv4Net::new_assert(Ipv4Addr::new(10, 244, number, 0), 24),
            cni_masquerade: false,
            has_bridged_uplink: false,
        };
        Self {
            name: "nuc".to_owned(),
            lan_subnet: Ipv4Net::new_assert(Ipv4Addr::new(192, 168, 56, 0), 24),
            cluster_cidr: Ipv4Net::new_assert(Ipv4Addr::new(10, 244, 0, 0), 16),
            nodes: (1..=nodes.min(50)).map(node).collect(),
            clients: vec![ClientSpec {
                name: "client".to_owned(),
                address: Ipv4Addr::new(192, 168, 56, 1),
            }],
            pods: Vec::new(),
            has_pod_network: false,
            has_ip_forwarding: false,
            pod_routes: PodRoutes::Lan,
            ip_families: IpFamilies::default(),
        }
    }

    /// Returns a topology with `nodes` nodes and one client, each in its own subnet behind a
    /// router.
    pub fn routed(nodes: u8) -> Self {
        let mut topology = Self::with_node_count(nodes);
        "routed".clone_into(&mut topology.name);
        topology.lan_subnet = Ipv4Net::new_assert(Ipv4Addr::new(192, 168, 0, 0), 16);
        for node in &mut topology.nodes {
            let [.., number] = node.address.octets();
            node.address = Ipv4Addr::new(192, 168, number, 2);
        }
        topology.clients[0].address = Ipv4Addr::new(192, 168, 1, 2);
        topology.pod_routes = PodRoutes::Router;
        topology
    }

    /// Makes every node a router.
    #[must_use]
    pub fn with_ip_forwarding(mut self) -> Self {
        self.has_ip_forwarding = true;
        self
    }

    /// Gives the nodes a pod network, and the forwarding that it needs. Pods and the settings of a CNI
    /// plugin imply it.
    #[must_use]
    pub fn with_pod_network(mut self) -> Self {
        self.add_pod_network();
        self
    }

    fn add_pod_network(&mut self) {
        self.has_pod_network = true;
        self.has_ip_forwarding = true;
    }

    /// Gives every node the netfilter rules of a typical CNI plugin ([`Node::cni_masquerade`]).
    #[must_use]
    pub fn with_cni_masquerade(mut self) -> Self {
        for node in &mut self.nodes {
            node.cni_masquerade = true;
        }
        self.with_pod_network()
    }

    /// Puts the uplink of every node into a bridge ([`Node::has_bridged_uplink`]).
    #[must_use]
    pub fn with_bridged_uplinks(mut self) -> Self {
        for node in &mut self.nodes {
            node.has_bridged_uplink = true;
        }
        self
    }

    /// Routes pod traffic between nodes through VXLAN, as Flannel does.
    #[must_use]
    pub fn with_vxlan(mut self) -> Self {
        self.pod_routes = PodRoutes::Vxlan;
        self.with_pod_network()
    }

    /// Sets the IP families in which machines and pods get addresses.
    #[must_use]
    pub fn with_ip_families(mut self, families: IpFamilies) -> Self {
        self.ip_families = families;
        self
    }

    /// Adds another client machine, with the next address on the LAN.
    #[must_use]
    pub fn with_client(mut self, name: &str) -> Self {
        let next = 1 + self.clients.len() as u32;
        self.clients.push(ClientSpec {
            name: name.to_owned(),
            address: (u32::from(self.lan_subnet.network()) + next).into(),
        });
        self
    }

    /// Returns the name and LAN address of every machine: the nodes first, then the clients.
    pub(crate) fn machines(&self) -> impl Iterator<Item = (&str, Ipv4Addr)> {
        let nodes = self.nodes.iter().map(|node| (&*node.name, node.address));
        nodes.chain(
            self.clients
                .iter()
                .map(|client| (&*client.name, client.address)),
        )
    }

    /// Returns the LAN address of a node or client.
    pub fn machine_address(&self, machine: &str) -> Result<Ipv4Addr> {
        let found = self.machines().find(|(name, _)| *name == machine);
        let missing = || Error::new(machine, "is not a machine on the LAN");
        found.map(|(_, address)| address).ok_or_else(missing)
    }

    /// Adds `count` pods of an application, assigned to the nodes round-robin.
    pub fn add_pods(&mut self, app: &str, kind: PodKind, port: u16, count: usize) {
        self.add_pod_network();
        for index in 0..count {
            let node = &self.nodes[index % self.nodes.len()];
            // Pod addresses start at .2, because .1 is the node's bridge.
            let pods_on_node = self.pods.iter().filter(|pod| pod.node == node.name).count();
            let address = u32::from(node.pod_cidr.network()) + 2 + pods_on_node as u32;
            self.pods.push(PodSpec {
                name: format!("{app}-{}", pod_name_suffix(index)),
                app: app.to_owned(),
                node: node.name.clone(),
                address: address.into(),
                port,
                kind,
            });
        }
    }

    /// Returns the pods of an application.
    pub fn pods_of_app<'a>(&'a self, app: &'a str) -> impl Iterator<Item = &'a PodSpec> {
        self.pods.iter().filter(move |pod| pod.app == app)
    }

    /// Returns all nodes except `node`.
    pub(crate) fn other_nodes(&self, node: &Node) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|other| other.name != node.name)
    }

    /// Validates the topology. Rejects a missing node or client, IPv6 with VXLAN, duplicate names
    /// or addresses, addresses outside their subnet, and pods on unknown nodes.
    pub(crate) fn validate(&self) -> Result<()> {
        if self.clients.is_empty() || self.nodes.is_empty() {
            return Err(Error::new("topology", "there must be a node and a client"));
        }
        if self.ip_families.has_ipv6() && self.pod_routes == PodRoutes::Vxlan {
            return Err(Error::new("topology", "the lab's VXLAN supports only IPv4"));
        }
        let on_lan = self
            .machines()
            .map(|(name, address)| (name, address, Some(self.lan_subnet)));
        let in_pods = self.pods.iter().map(|pod| {
            let node = self.nodes.iter().find(|node| node.name == pod.node);
            (&*pod.name, pod.address, node.map(|node| node.pod_cidr))
        });
        let mut names = BTreeSet::from(["lan"]);
        let mut addresses = BTreeSet::new();
        for (name, address, net) in on_lan.chain(in_pods) {
            let problem = match net {
                None => format!("{name} has an unknown node"),
                Some(net) if !net.contains(&address) => format!("{address} is not in {net}"),
                _ if !names.insert(name) => format!("{name} is defined twice"),
                _ if !addresses.insert(address) => format!("{address} is assigned twice"),
                _ => continue,
            };
            return Err(Error::new("topology", problem));
        }
        Ok(())
    }
}

/// Returns a deterministic five-character pod name suffix in the style of Kubernetes.
fn pod_name_suffix(index: usize) -> String {
    // Kubernetes omits vowels and easily confused characters.
    const LETTERS: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";
    let mut number = (index as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 8;
    (0..5)
        .map(|_| {
            let letter = LETTERS[(number % LETTERS.len() as u64) as usize];
            number /= LETTERS.len() as u64;
            char::from(letter)
        })
        .collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn tutorial_topology_is_valid_and_spreads_five_pods_over_three_nodes() {
        let nuc = Topology::three_nodes_five_pods();
        nuc.validate().unwrap();
        let pods_on = |name: &str| nuc.pods.iter().filter(|pod| pod.node == name).count();
        assert_eq!(
            (pods_on("nuc01"), pods_on("nuc02"), pods_on("nuc03")),
            (2, 2, 1)
        );
        assert_eq!(nuc.pods_of_app("nest-server").count(), 5);
        assert!(nuc.pods.iter().all(|pod| pod.port == 3000));
    }

    #[test]
    fn topology_validation_rejects_duplicate_addresses_wrong_subnets_and_unknown_nodes() {
        let assert_rejected = |change: fn(&mut Topology), expected: &str| {
            let mut nuc = Topology::three_nodes_five_pods();
            change(&mut nuc);
            let error = nuc.validate().unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        };
        let duplicate_address =
            |topology: &mut Topology| topology.pods[3].address = topology.pods[0].address;
        assert_rejected(duplicate_address, "10.244.1.2 is assigned twice");
        let outside = |topology: &mut Topology| topology.nodes[0].address = [10, 0, 0, 1].into();
        assert_rejected(outside, "10.0.0.1 is not in 192.168.56.0/24");
        assert_rejected(
            |topology| topology.pods[0].node.clear(),
            "has an unknown node",
        );
    }
}
