//! Making a topology out of namespaces, veth pairs and bridges.
//!
//! ```text
//!        client          nuc01              nuc02 …
//!         eth0            eth0 ── cni0       eth0 ── cni0
//!          │               │       ├ veth0    │       └ veth1
//!  ┌───────┴───────────────┴───────┼──────────┴──┐         └── eth0 of a pod
//!  │ lan: a bridge, a port a host  │             │
//!  └───────────────────────────────┼─────────────┘
//!                                  └── eth0 of a pod
//! ```

use std::fmt::Write;
use std::net::Ipv4Addr;
use std::path::PathBuf;

use super::{Lab, vxlan};
use crate::error::Result;
use crate::host_command::{feed, tool};
use crate::ip_families::{twin, twin_net};
use crate::netns::NetNs;
use crate::topology::{Node, PodRoutes, UPLINK};
use crate::xdp_pass;

/// Makes everything but the pods' servers.
pub(crate) fn make(lab: &Lab) -> Result<()> {
    lab.make_namespaces()?;
    lab.make_lan()?;
    let nodes = &lab.topology().nodes;
    nodes.iter().try_for_each(|node| lab.make_node(node))?;
    match lab.topology().pod_routes {
        PodRoutes::Lan => nodes.iter().try_for_each(|node| lab.route_by_lan(node)),
        PodRoutes::Vxlan => vxlan::make(lab),
        // By their default route.
        PodRoutes::Router => Ok(()),
    }
}

impl Lab {
    fn make_namespaces(&self) -> Result<()> {
        let names = self.namespaces().map(NetNs::name);
        let batch: String = names.map(|it| format!("netns add {it}\n")).collect();
        feed(tool("ip").args(["-batch", "-"]), &batch)?;
        for namespace in self.namespaces() {
            namespace.ip("link set lo up\n")?;
        }
        for node in &self.topology().nodes {
            // Namespaces may inherit the machine's values: say all that matters. Loose
            // reverse path filtering is what systemd sets.
            self.node(&node.name).sysctl(&[
                ("ipv4/ip_forward", "1"),
                ("ipv4/conf/all/rp_filter", "0"),
                ("ipv4/conf/default/rp_filter", "2"),
            ])?;
        }
        if self.topology().ip_families.have_ipv6() {
            for node in &self.topology().nodes {
                let forwarding = [("ipv6/conf/all/forwarding", "1")];
                self.node(&node.name).sysctl(&forwarding)?;
            }
        }
        for client in &self.topology().clients {
            // Room for many short connections, as each keeps its port for a minute; and
            // ports that no connection takes unasked, for those who ask for a certain one.
            self.node(&client.name).sysctl(&[
                ("ipv4/ip_local_port_range", "10000 65000"),
                ("ipv4/ip_local_reserved_ports", "20000-31999"),
            ])?;
        }
        Ok(())
    }

    /// The switch, and everybody's uplink to it.
    fn make_lan(&self) -> Result<()> {
        xdp_pass::write(&self.pass_program())?;
        match self.is_routed() {
            true => self.node("lan").sysctl(&[
                ("ipv4/ip_forward", "1"),
                ("ipv6/conf/all/forwarding", "1"),
                // Flows are spread by their ports.
                ("ipv4/fib_multipath_hash_policy", "1"),
                ("ipv6/fib_multipath_hash_policy", "1"),
            ])?,
            false => self.node("lan").ip(
                "link add br0 type bridge forward_delay 0 mcast_snooping 0\n\
                 link set br0 up\n",
            )?,
        }
        let mut machines = self.topology().machines();
        machines.try_for_each(|(machine, _)| self.plug(machine))
    }

    /// Connects a machine to the switch by a new cable.
    pub fn plug(&self, machine: &str) -> Result<()> {
        let (lan, namespace) = (self.node("lan"), self.node(machine));
        let (port, address) = (self.port(machine)?, self.topology().address_of(machine)?);
        let prefix = match self.is_routed() {
            true => ROUTED,
            false => self.topology().lan.prefix_len(),
        };
        let peer = namespace.name();
        // Both ends are born where they belong: nothing shows up on the machine.
        lan.ip(&format!(
            "link add {port} type veth peer name {UPLINK} netns {peer}\n\
             link set {port} alias {machine}\n"
        ))?;
        if !self.is_routed() {
            lan.ip(&format!("link set {port} master br0 up\n"))?;
        }
        namespace.ip(&format!(
            "address add {address}/{prefix} broadcast + dev {UPLINK}\nlink set {UPLINK} up\n"
        ))?;
        self.add_twin(namespace, address, prefix, UPLINK)?;
        if self.is_routed() {
            self.route(machine)?;
            let router = router_of(address);
            let mut routes = format!("route add default via {router}\n");
            if self.topology().ip_families.have_ipv6() {
                let _ = writeln!(routes, "route add default via {}", twin(router));
            }
            namespace.ip(&routes)?;
        }
        like_a_wire(namespace, UPLINK)?;
        like_a_wire(lan, &port)?;
        match self.topology().nodes.iter().any(|it| it.name == machine) {
            true => self.attach_pass("lan", &port),
            false => Ok(()),
        }
    }

    /// Has the router lead to a machine and its pods, by a port that has just come up.
    pub(crate) fn route(&self, machine: &str) -> Result<()> {
        let (lan, port) = (self.node("lan"), self.port(machine)?);
        let address = self.topology().address_of(machine)?;
        let router = router_of(address);
        lan.ip(&format!(
            "link set {port} up\naddress replace {router}/{ROUTED} dev {port}\n"
        ))?;
        if self.topology().ip_families.have_ipv6() {
            let (router, prefix) = (twin(router), 96 + ROUTED);
            lan.ip(&format!(
                "address replace {router}/{prefix} dev {port} nodad\n"
            ))?;
        }
        let mut nodes = self.topology().nodes.iter();
        match nodes.find(|it| it.name == machine) {
            Some(node) => lan.ip(&self.routes_to(node)),
            None => Ok(()),
        }
    }

    /// Whether machines are behind a router, not a switch.
    pub(crate) fn is_routed(&self) -> bool {
        self.topology().pod_routes == PodRoutes::Router
    }

    /// Gives a device the IPv6 address that belongs to its IPv4 address, where the lab has IPv6.
    fn add_twin(&self, on: &NetNs, address: Ipv4Addr, prefix: u8, device: &str) -> Result<()> {
        if !self.topology().ip_families.have_ipv6() {
            return Ok(());
        }
        let (address, prefix) = (twin(address), 96 + prefix);
        // Nobody else has it: it can be used at once.
        on.ip(&format!(
            "address add {address}/{prefix} dev {device} nodad\n"
        ))
    }

    /// Puts an XDP program that lets everything pass on a device, natively: as on the
    /// switch's ports, or as somebody else's program that is in the way.
    pub fn attach_pass(&self, machine: &str, device: &str) -> Result<()> {
        xdp_pass::attach(self.node(machine), &self.pass_program(), device)
    }

    /// Makes a machine's cable what an ordinary virtual one is: packets come merged, with
    /// checksums that nobody has completed.
    pub fn like_a_container(&self, machine: &str) -> Result<()> {
        let port = self.port(machine)?;
        for (namespace, device) in [(self.node(machine), UPLINK), (self.node("lan"), &port)] {
            namespace.sh(&format!("ethtool -K {device} gro off tx on tso on"))?;
        }
        Ok(())
    }

    fn pass_program(&self) -> PathBuf {
        self.dir().join("pass.o")
    }

    /// A node's bridge for pods, these, and its packet filter.
    fn make_node(&self, node: &Node) -> Result<()> {
        let (gateway, prefix) = (gateway(node), node.pod_net.prefix_len());
        let namespace = self.node(&node.name);
        // By default a bridge has the address of one of its ports, and pods know one that is gone.
        let mac = vxlan::mac(gateway);
        namespace.ip(&format!(
            "link add cni0 address {mac} type bridge forward_delay 0 mcast_snooping 0\n\
             address add {gateway}/{prefix} broadcast + dev cni0\n\
             link set cni0 up\n"
        ))?;
        self.add_twin(namespace, gateway, prefix, "cni0")?;
        let pods = self.topology().pods.iter().enumerate();
        for (index, pod) in pods.filter(|(_, pod)| pod.node == node.name) {
            let (name, inside) = (&pod.name, self.node(&pod.name));
            namespace.ip(&format!(
                "link add veth{index} type veth peer name eth0 netns {}\n\
                 link set veth{index} master cni0 up alias {name}\n",
                inside.name()
            ))?;
            inside.ip(&format!(
                "address add {}/{prefix} broadcast + dev eth0\n\
                 link set eth0 up\n\
                 route add default via {gateway}\n",
                pod.address
            ))?;
            self.add_twin(inside, pod.address, prefix, "eth0")?;
            if self.topology().ip_families.have_ipv6() {
                inside.ip(&format!("route add default via {}\n", twin(gateway)))?;
            }
        }
        if node.cni_masquerade {
            namespace.feed("nft", &["-f", "-"], &self.cni_rules(node))?;
        }
        Ok(())
    }

    /// A node's routes to the pods of others, which are its routers.
    fn route_by_lan(&self, node: &Node) -> Result<()> {
        let others = self.topology().others(node);
        let routes: String = others.map(|it| self.routes_to(it)).collect();
        self.node(&node.name).ip(&routes)
    }

    /// The routes to a node's pods, in words of `ip`.
    fn routes_to(&self, node: &Node) -> String {
        let mut routes = format!("route replace {} via {}\n", node.pod_net, node.address);
        if self.topology().ip_families.have_ipv6() {
            let (net, router) = (twin_net(node.pod_net), twin(node.address));
            let _ = writeln!(routes, "route replace {net} via {router}");
        }
        routes
    }

    /// What flannel and kube-proxy install, as far as it can get in a balancer's way.
    fn cni_rules(&self, node: &Node) -> String {
        let (cluster, own) = (self.topology().cluster, node.pod_net);
        format!(
            "table ip cni {{
                chain postrouting {{
                    type nat hook postrouting priority srcnat;
                    ip saddr {own} ip daddr {cluster} return
                    ip saddr {cluster} ip daddr {own} return
                    ip saddr != {cluster} ip daddr {own} return
                    ip saddr {cluster} ip daddr != 224.0.0.0/4 masquerade
                    ip saddr != {cluster} ip daddr {cluster} masquerade
                }}
                chain forward {{
                    type filter hook forward priority filter;
                    ct state invalid drop
                }}
            }}"
        )
    }
}

/// Bits of a machine's network where a router is between them.
const ROUTED: u8 = 24;

/// The router's address in the network of the machine that has this one.
pub(crate) fn router_of(machine: Ipv4Addr) -> Ipv4Addr {
    let [a, b, c, _] = machine.octets();
    Ipv4Addr::new(a, b, c, 1)
}

/// The node's own address in its pod network.
fn gateway(node: &Node) -> Ipv4Addr {
    (u32::from(node.pod_net.network()) + 1).into()
}

/// Makes a veth end behave like a network card, on both ends of each LAN link.
///
/// - GRO switches on NAPI, without which the end drops what an XDP program on the other
///   one redirects to it.
/// - Checksums are completed and segments cut in the sender, as a card would have done:
///   a frame that XDP sends on loses the note that the device still has to.
fn like_a_wire(namespace: &NetNs, device: &str) -> Result<()> {
    let features = format!("ethtool -K {device} gro on tx off tso off");
    namespace.sh(&features).map(drop)
}
