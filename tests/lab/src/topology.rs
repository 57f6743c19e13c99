//! What a lab consists of, as plain data: the same description makes namespaces here
//! and can make virtual machines elsewhere.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use ipnet::Ipv4Net;

use crate::error::{Error, Result};
use crate::ip_families::IpFamilies;

/// The name of the LAN interface on nodes and clients.
pub const UPLINK: &str = "eth0";
/// The name of a node's VXLAN device, where it has one: as Flannel names it.
pub const TUNNEL: &str = "flannel.1";

/// Nodes and clients on one LAN, and the pods on the nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Topology {
    /// What people call it, as in `nuc`.
    pub name: String,
    /// The network that nodes and clients share.
    pub lan: Ipv4Net,
    /// The network that holds the pod networks of all nodes.
    pub cluster: Ipv4Net,
    /// The machines that run pods.
    pub nodes: Vec<Node>,
    /// The machines that only ask; they have no route but the LAN's. At least one.
    pub clients: Vec<ClientSpec>,
    /// The servers, in the order in which they were added.
    pub pods: Vec<PodSpec>,
    /// How packets get from a node to the pods of others.
    pub pod_routes: PodRoutes,
    /// What nodes, pods and Services have beside IPv4, or in its place.
    pub ip_families: IpFamilies,
}

/// How packets get from a node to the pods of others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PodRoutes {
    /// By the LAN, with the other node as the router.
    Lan,
    /// Through a VXLAN device ([`TUNNEL`]), as Flannel makes it.
    Vxlan,
    /// By a router: each machine is in a network of its own, and `lan` is no switch.
    Router,
}

/// A machine of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    /// Its host name.
    pub name: String,
    /// Its part in the cluster.
    pub role: Role,
    /// Its address on the LAN.
    pub address: Ipv4Addr,
    /// The network of its pods; the first host address is the node's own.
    pub pod_net: Ipv4Net,
    /// Whether the node has the packet filter rules of a CNI and of kube-proxy:
    /// masquerading of what pods send out, and `ct state invalid drop` on what is
    /// forwarded. They make conntrack see, and judge, every packet.
    pub cni_masquerade: bool,
}

/// A node's part in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Runs the cluster's API.
    ControlPlane,
    /// Runs pods only.
    Worker,
}

/// A machine on the LAN that is no part of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientSpec {
    /// Its host name.
    pub name: String,
    /// Its address on the LAN.
    pub address: Ipv4Addr,
}

/// A server on a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodSpec {
    /// Its name, `APP-SUFFIX` as Kubernetes would give it.
    pub name: String,
    /// The app that it is one of.
    pub app: String,
    /// The name of the node that it runs on.
    pub node: String,
    /// Its address in the node's pod network.
    pub address: Ipv4Addr,
    /// The port that it serves on.
    pub port: u16,
    /// What it serves.
    pub kind: PodKind,
}

/// What a pod serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PodKind {
    /// HTTP over TCP that answers with the pod's name, and the same over UDP.
    Echo,
    /// The same at every address that is routed to the pod. Over UDP it answers from the
    /// address that was asked, and with that as its name.
    EchoAny,
    /// The same on its addresses of both families.
    EchoDual,
    /// HTTP by nginx, with the pod's name as the answer.
    Http,
    /// DNS (dnsmasq): TXT of `who.test` is the pod's name, A its address.
    Dns,
}

impl Topology {
    /// The class room: three nodes, a client, and five pods of `nest-server` spread over
    /// the nodes.
    pub fn nuc() -> Self {
        let mut topology = Self::nuc_without_pods();
        topology.add_pods("nest-server", PodKind::Echo, 3000, 5);
        topology
    }

    /// The class room before anybody has deployed anything.
    pub fn nuc_without_pods() -> Self {
        Self::nuc_of(3)
    }

    /// The same with so many nodes; 50 at most fit between the other addresses.
    pub fn nuc_of(nodes: u8) -> Self {
        let node = |number: u8| Node {
            name: format!("nuc{number:02}"),
            role: match number {
                1 => Role::ControlPlane,
                _ => Role::Worker,
            },
            address: Ipv4Addr::new(192, 168, 56, 100 + number),
            pod_net: Ipv4Net::new_assert(Ipv4Addr::new(10, 244, number, 0), 24),
            cni_masquerade: false,
        };
        Self {
            name: "nuc".to_owned(),
            lan: Ipv4Net::new_assert(Ipv4Addr::new(192, 168, 56, 0), 24),
            cluster: Ipv4Net::new_assert(Ipv4Addr::new(10, 244, 0, 0), 16),
            nodes: (1..=nodes.min(50)).map(node).collect(),
            clients: vec![ClientSpec {
                name: "client".to_owned(),
                address: Ipv4Addr::new(192, 168, 56, 1),
            }],
            pods: Vec::new(),
            pod_routes: PodRoutes::Lan,
            ip_families: IpFamilies::default(),
        }
    }

    /// The same with so many nodes, each machine behind a port of a router.
    pub fn routed(nodes: u8) -> Self {
        let mut topology = Self::nuc_of(nodes);
        "routed".clone_into(&mut topology.name);
        topology.lan = Ipv4Net::new_assert(Ipv4Addr::new(192, 168, 0, 0), 16);
        for node in &mut topology.nodes {
            let [.., number] = node.address.octets();
            node.address = Ipv4Addr::new(192, 168, number, 2);
        }
        topology.clients[0].address = Ipv4Addr::new(192, 168, 1, 2);
        topology.pod_routes = PodRoutes::Router;
        topology
    }

    /// Gives every node the packet filter rules of a CNI ([`Node::cni_masquerade`]).
    #[must_use]
    pub fn with_cni_masquerade(mut self) -> Self {
        for node in &mut self.nodes {
            node.cni_masquerade = true;
        }
        self
    }

    /// Has the nodes reach each other's pods through VXLAN, as Flannel does.
    #[must_use]
    pub fn with_vxlan(mut self) -> Self {
        self.pod_routes = PodRoutes::Vxlan;
        self
    }

    /// Gives machines and pods addresses of these families.
    #[must_use]
    pub fn with_ip_families(mut self, families: IpFamilies) -> Self {
        self.ip_families = families;
        self
    }

    /// Adds a machine that only asks, beside the first one.
    #[must_use]
    pub fn with_client(mut self, name: &str) -> Self {
        let next = 1 + self.clients.len() as u32;
        self.clients.push(ClientSpec {
            name: name.to_owned(),
            address: (u32::from(self.lan.network()) + next).into(),
        });
        self
    }

    /// Who is on the LAN, nodes first, each with its address.
    pub(crate) fn machines(&self) -> impl Iterator<Item = (&str, Ipv4Addr)> {
        let nodes = self.nodes.iter().map(|it| (&*it.name, it.address));
        nodes.chain(self.clients.iter().map(|it| (&*it.name, it.address)))
    }

    /// The address on the LAN of a node or a client.
    pub fn address_of(&self, machine: &str) -> Result<Ipv4Addr> {
        let found = self.machines().find(|(name, _)| *name == machine);
        let missing = || Error::new(machine, "is no machine of the LAN");
        found.map(|(_, address)| address).ok_or_else(missing)
    }

    /// Adds pods of an app, dealt out to the nodes in turn.
    pub fn add_pods(&mut self, app: &str, kind: PodKind, port: u16, count: usize) {
        for index in 0..count {
            let node = &self.nodes[index % self.nodes.len()];
            // .1 is the node itself.
            let taken = self.pods.iter().filter(|pod| pod.node == node.name).count();
            let address = u32::from(node.pod_net.network()) + 2 + taken as u32;
            self.pods.push(PodSpec {
                name: format!("{app}-{}", suffix(index)),
                app: app.to_owned(),
                node: node.name.clone(),
                address: address.into(),
                port,
                kind,
            });
        }
    }

    /// The pods of an app.
    pub fn pods_of<'a>(&'a self, app: &'a str) -> impl Iterator<Item = &'a PodSpec> {
        self.pods.iter().filter(move |pod| pod.app == app)
    }

    /// All nodes but this one.
    pub(crate) fn others(&self, node: &Node) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|other| other.name != node.name)
    }

    /// Refuses what could not be built, or would be built into something misleading.
    pub(crate) fn check(&self) -> Result<()> {
        if self.clients.is_empty() || self.nodes.is_empty() {
            return Err(Error::new("topology", "there must be a node and a client"));
        }
        if self.ip_families.have_ipv6() && self.pod_routes == PodRoutes::Vxlan {
            return Err(Error::new("topology", "the tunnel of a lab has IPv4 alone"));
        }
        let on_lan = self.machines().map(|(name, it)| (name, it, Some(self.lan)));
        let in_pods = self.pods.iter().map(|pod| {
            let node = self.nodes.iter().find(|node| node.name == pod.node);
            (&*pod.name, pod.address, node.map(|it| it.pod_net))
        });
        let mut names = BTreeSet::from(["lan"]);
        let mut addresses = BTreeSet::new();
        for (name, address, net) in on_lan.chain(in_pods) {
            let wrong = match net {
                None => format!("{name} is on no node"),
                Some(net) if !net.contains(&address) => format!("{address} is not in {net}"),
                _ if !names.insert(name) => format!("{name} is there twice"),
                _ if !addresses.insert(address) => format!("{address} is given twice"),
                _ => continue,
            };
            return Err(Error::new("topology", wrong));
        }
        Ok(())
    }
}

/// The end of a pod's name: looks like Kubernetes' and is the same in every run.
fn suffix(index: usize) -> String {
    // Kubernetes leaves out vowels and what is easily misread.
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
    fn the_class_room_is_sound_and_has_local_and_remote_pods() {
        let nuc = Topology::nuc();
        nuc.check().unwrap();
        let on = |name: &str| nuc.pods.iter().filter(|pod| pod.node == name).count();
        assert_eq!((on("nuc01"), on("nuc02"), on("nuc03")), (2, 2, 1));
        assert_eq!(nuc.pods_of("nest-server").count(), 5);
        assert!(nuc.pods.iter().all(|pod| pod.port == 3000));
    }

    #[test]
    fn what_overlaps_is_refused() {
        let refused = |change: fn(&mut Topology), why: &str| {
            let mut nuc = Topology::nuc();
            change(&mut nuc);
            let error = nuc.check().unwrap_err().to_string();
            assert!(error.contains(why), "{error}");
        };
        let twice = |it: &mut Topology| it.pods[3].address = it.pods[0].address;
        refused(twice, "10.244.1.2 is given twice");
        let outside = |it: &mut Topology| it.nodes[0].address = [10, 0, 0, 1].into();
        refused(outside, "10.0.0.1 is not in 192.168.56.0/24");
        refused(|it| it.pods[0].node.clear(), "is on no node");
    }
}
