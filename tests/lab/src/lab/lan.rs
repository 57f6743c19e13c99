//! Builds a topology from network namespaces, veth pairs and bridges.
//!
//! ```text
//!        client          nuc01              nuc02 …
//!         eth0            eth0 ── cni0       eth0 ── cni0
//!          │               │       ├ veth0    │       └ veth1
//!  ┌───────┴───────────────┴───────┼──────────┴──┐         └── eth0 of a pod
//!  │ lan: bridge, a port per host  │             │
//!  └───────────────────────────────┼─────────────┘
//!                                  └── eth0 of a pod
//! ```

use std::fmt::Write;
use std::net::Ipv4Addr;
use std::path::PathBuf;

use super::{Lab, vxlan};
use crate::error::Result;
use crate::host_command::{run_with_stdin, system_command};
use crate::ip_families::{to_lab_ipv6, to_lab_ipv6_subnet};
use crate::netns::NetNs;
use crate::topology::{Node, PodRoutes, Topology, UPLINK, UPLINK_BRIDGE};
use crate::xdp_pass;

/// Creates all namespaces, links and routes of a lab. Does not start the pods' servers.
pub(crate) fn create_network(lab: &Lab) -> Result<()> {
    lab.create_namespaces()?;
    lab.create_switch_and_uplinks()?;
    if !lab.topology().has_pod_network {
        return Ok(());
    }
    let nodes = &lab.topology().nodes;
    nodes
        .iter()
        .try_for_each(|node| lab.create_pod_network(node))?;
    match lab.topology().pod_routes {
        PodRoutes::Lan => nodes
            .iter()
            .try_for_each(|node| lab.add_direct_pod_routes(node)),
        PodRoutes::Vxlan => vxlan::create_overlay(lab),
        // Nodes reach remote pods through their default route.
        PodRoutes::Router => Ok(()),
    }
}

impl Lab {
    fn create_namespaces(&self) -> Result<()> {
        let names = self.namespaces().map(NetNs::name);
        let batch: String = names.map(|name| format!("netns add {name}\n")).collect();
        run_with_stdin(system_command("ip").args(["-batch", "-"]), &batch)?;
        for namespace in self.namespaces() {
            namespace.run_ip_batch("link set lo up\n")?;
        }
        let topology = self.topology();
        let switch = |is_on| if is_on { "1" } else { "0" };
        let forwards_ipv6 = topology.has_ip_forwarding && topology.ip_families.has_ipv6();
        for node in &topology.nodes {
            // A new namespace may inherit the host's sysctls, so set all relevant ones. Loose
            // reverse path filtering is systemd's default.
            self.netns(&node.name).set_sysctls(&[
                ("ipv4/ip_forward", switch(topology.has_ip_forwarding)),
                ("ipv6/conf/all/forwarding", switch(forwards_ipv6)),
                ("ipv4/conf/all/rp_filter", "0"),
                ("ipv4/conf/default/rp_filter", "2"),
            ])?;
        }
        for client in &self.topology().clients {
            // Widen the ephemeral port range, because each short connection holds its port in
            // TIME_WAIT for a minute. Reserve some ports for tests that bind a specific source
            // port.
            self.netns(&client.name).set_sysctls(&[
                ("ipv4/ip_forward", "0"),
                ("ipv4/ip_local_port_range", "10000 65000"),
                ("ipv4/ip_local_reserved_ports", "20000-31999"),
            ])?;
        }
        Ok(())
    }

    /// Creates the switch or router, and connects every machine to it.
    fn create_switch_and_uplinks(&self) -> Result<()> {
        xdp_pass::write_object_file(&self.xdp_pass_object_path())?;
        match self.is_routed() {
            true => self.netns("lan").set_sysctls(&[
                ("ipv4/ip_forward", "1"),
                ("ipv6/conf/all/forwarding", "1"),
                // Include the L4 ports in the ECMP hash.
                ("ipv4/fib_multipath_hash_policy", "1"),
                ("ipv6/fib_multipath_hash_policy", "1"),
            ])?,
            false => {
                let lan = self.netns("lan");
                lan.run_ip_batch("link add br0 up type bridge forward_delay 0 mcast_snooping 0")?;
                // A switch has no netfilter, which the nodes would detect. The directory comes with br_netfilter.
                if std::path::Path::new("/proc/sys/net/bridge").exists() {
                    lan.set_sysctls(&[
                        ("bridge/bridge-nf-call-iptables", "0"),
                        ("bridge/bridge-nf-call-ip6tables", "0"),
                    ])?;
                }
            }
        }
        let mut machines = self.topology().machines();
        machines.try_for_each(|(machine, _)| self.create_uplink(machine))
    }

    /// Connects a machine to the switch with a new veth pair, and configures its addresses and
    /// routes.
    pub fn create_uplink(&self, machine: &str) -> Result<()> {
        let (lan, namespace) = (self.netns("lan"), self.netns(machine));
        let (port, address) = (
            self.switch_port_name(machine)?,
            self.topology().machine_address(machine)?,
        );
        let prefix = match self.is_routed() {
            true => ROUTED_PREFIX_LEN,
            false => self.topology().lan_subnet.prefix_len(),
        };
        let peer = namespace.name();
        // Create both ends directly in their namespaces, so that no device appears on the host.
        lan.run_ip_batch(&format!(
            "link add {port} type veth peer name {UPLINK} netns {peer}\n\
             link set {port} alias {machine}\n"
        ))?;
        if !self.is_routed() {
            lan.run_ip_batch(&format!("link set {port} master br0 up\n"))?;
        }
        let mut nodes = self.topology().nodes.iter();
        let node = nodes.find(|node| node.name == machine);
        let device = match node.filter(|node| node.has_bridged_uplink) {
            Some(node) => create_uplink_bridge(namespace, node).map(|()| UPLINK_BRIDGE)?,
            None => UPLINK,
        };
        namespace.run_ip_batch(&format!(
            "address add {address}/{prefix} broadcast + dev {device}\nlink set {UPLINK} up\n"
        ))?;
        self.add_ipv6_address(namespace, address, prefix, device)?;
        if self.is_routed() {
            self.configure_router_port(machine)?;
            let router = router_address_for(address);
            let mut routes = format!("route add default via {router}\n");
            if self.topology().ip_families.has_ipv6() {
                let _ = writeln!(routes, "route add default via {}", to_lab_ipv6(router));
            }
            namespace.run_ip_batch(&routes)?;
        } else if device == UPLINK_BRIDGE {
            // Only its default route distinguishes a bridge of veths from that of a pod network.
            let router = router_address_for(address);
            namespace.run_ip_batch(&format!("route add default via {router}\n"))?;
        }
        emulate_physical_nic(namespace, UPLINK)?;
        emulate_physical_nic(lan, &port)?;
        node.map_or(Ok(()), |_| self.attach_xdp_pass("lan", &port))
    }

    /// Brings up the router's port for a machine, and adds the port's addresses and the routes to
    /// the machine's pods.
    pub(crate) fn configure_router_port(&self, machine: &str) -> Result<()> {
        let (lan, port) = (self.netns("lan"), self.switch_port_name(machine)?);
        let address = self.topology().machine_address(machine)?;
        let router = router_address_for(address);
        lan.run_ip_batch(&format!(
            "link set {port} up\naddress replace {router}/{ROUTED_PREFIX_LEN} dev {port}\n"
        ))?;
        if self.topology().ip_families.has_ipv6() {
            let (router, prefix) = (to_lab_ipv6(router), 96 + ROUTED_PREFIX_LEN);
            lan.run_ip_batch(&format!(
                "address replace {router}/{prefix} dev {port} nodad\n"
            ))?;
        }
        let mut nodes = self.topology().nodes.iter();
        match nodes.find(|node| node.name == machine && self.topology().has_pod_network) {
            Some(node) => lan.run_ip_batch(&self.pod_route_commands(node)),
            None => Ok(()),
        }
    }

    /// Returns whether the machines are connected by a router instead of a switch.
    pub(crate) fn is_routed(&self) -> bool {
        self.topology().pod_routes == PodRoutes::Router
    }

    /// Adds the IPv6 address that corresponds to `address` to a device. Does nothing if the lab has
    /// no IPv6.
    fn add_ipv6_address(
        &self,
        namespace: &NetNs,
        address: Ipv4Addr,
        prefix: u8,
        device: &str,
    ) -> Result<()> {
        if !self.topology().ip_families.has_ipv6() {
            return Ok(());
        }
        let (address, prefix) = (to_lab_ipv6(address), 96 + prefix);
        // The address is unique, so skip duplicate address detection and make it usable
        // immediately.
        namespace.run_ip_batch(&format!(
            "address add {address}/{prefix} dev {device} nodad\n"
        ))
    }

    /// Attaches a no-op `XDP_PASS` program to a device in native mode. The switch ports need one,
    /// and tests use it to simulate a conflicting third-party program.
    pub fn attach_xdp_pass(&self, machine: &str, device: &str) -> Result<()> {
        xdp_pass::attach(self.netns(machine), &self.xdp_pass_object_path(), device)
    }

    /// Restores the default veth offloads on a machine's uplink, so that packets arrive as GSO
    /// packets with partial checksums.
    pub fn enable_veth_offloads(&self, machine: &str) -> Result<()> {
        let port = self.switch_port_name(machine)?;
        for (namespace, device) in [(self.netns(machine), UPLINK), (self.netns("lan"), &port)] {
            namespace.run_shell(&format!("ethtool -K {device} gro off tx on tso on"))?;
        }
        Ok(())
    }

    fn xdp_pass_object_path(&self) -> PathBuf {
        self.dir().join("pass.o")
    }

    /// Creates a node's pod bridge, a veth pair for each of its pods and, if configured, its
    /// netfilter rules.
    fn create_pod_network(&self, node: &Node) -> Result<()> {
        let (gateway, prefix) = (pod_gateway(node), node.pod_cidr.prefix_len());
        let namespace = self.netns(&node.name);
        // Set a fixed MAC address. By default a bridge uses that of one of its ports, and the pods'
        // neighbour entries go stale when that port is removed.
        let mac = vxlan::mac_from_ip(gateway);
        namespace.run_ip_batch(&format!(
            "link add cni0 address {mac} type bridge forward_delay 0 mcast_snooping 0\n\
             address add {gateway}/{prefix} broadcast + dev cni0\n\
             link set cni0 up\n"
        ))?;
        self.add_ipv6_address(namespace, gateway, prefix, "cni0")?;
        let pods = self.topology().pods.iter().enumerate();
        for (index, pod) in pods.filter(|(_, pod)| pod.node == node.name) {
            let (name, pod_namespace) = (&pod.name, self.netns(&pod.name));
            namespace.run_ip_batch(&format!(
                "link add veth{index} type veth peer name eth0 netns {}\n\
                 link set veth{index} master cni0 up alias {name}\n",
                pod_namespace.name()
            ))?;
            pod_namespace.run_ip_batch(&format!(
                "address add {}/{prefix} broadcast + dev eth0\n\
                 link set eth0 up\n\
                 route add default via {gateway}\n",
                pod.address
            ))?;
            self.add_ipv6_address(pod_namespace, pod.address, prefix, "eth0")?;
            if self.topology().ip_families.has_ipv6() {
                pod_namespace
                    .run_ip_batch(&format!("route add default via {}\n", to_lab_ipv6(gateway)))?;
            }
        }
        if node.cni_masquerade {
            namespace.run_with_stdin("nft", &["-f", "-"], &self.cni_rules(node))?;
        }
        Ok(())
    }

    /// Adds routes on `node` to the pod subnets of the other nodes, with those nodes as next hops.
    fn add_direct_pod_routes(&self, node: &Node) -> Result<()> {
        let others = self.topology().other_nodes(node);
        let routes: String = others.map(|other| self.pod_route_commands(other)).collect();
        self.netns(&node.name).run_ip_batch(&routes)
    }

    /// Replaces the IPv4 address `old_address` of `node` with the one that `node` now has in
    /// `topology`, and updates the direct pod routes of all nodes, as a CNI plugin would.
    pub(crate) fn replace_node_address(
        &self,
        topology: &Topology,
        node: &Node,
        old_address: Ipv4Addr,
    ) -> Result<()> {
        let (new_address, prefix) = (node.address, topology.lan_subnet.prefix_len());
        let mut commands = format!(
            "address del {old_address}/{prefix} dev {UPLINK}\n\
             address add {new_address}/{prefix} broadcast + dev {UPLINK}\n"
        );
        // The kernel removes an interface's routes together with its last address.
        commands.extend(
            topology
                .other_nodes(node)
                .map(|other| self.pod_route_commands(other)),
        );
        self.netns(&node.name).run_ip_batch(&commands)?;
        let routes = self.pod_route_commands(node);
        topology
            .other_nodes(node)
            .try_for_each(|other| self.netns(&other.name).run_ip_batch(&routes))
    }

    /// Returns the `ip` batch commands that route a node's pod subnets through that node.
    fn pod_route_commands(&self, node: &Node) -> String {
        let mut routes = format!("route replace {} via {}\n", node.pod_cidr, node.address);
        if self.topology().ip_families.has_ipv6() {
            let (net, router) = (to_lab_ipv6_subnet(node.pod_cidr), to_lab_ipv6(node.address));
            let _ = writeln!(routes, "route replace {net} via {router}");
        }
        routes
    }

    /// Returns nftables rules that imitate those of Flannel and kube-proxy that can interfere with
    /// a load balancer.
    fn cni_rules(&self, node: &Node) -> String {
        let (cluster, pod_cidr) = (self.topology().cluster_cidr, node.pod_cidr);
        format!(
            "table ip cni {{
                chain postrouting {{
                    type nat hook postrouting priority srcnat;
                    ip saddr {pod_cidr} ip daddr {cluster} return
                    ip saddr {cluster} ip daddr {pod_cidr} return
                    ip saddr != {cluster} ip daddr {pod_cidr} return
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

/// Creates a bridge with the node's uplink as a port, and lets netfilter see its frames. The bridge
/// has a MAC address of its own, as systemd gives it one.
fn create_uplink_bridge(namespace: &NetNs, node: &Node) -> Result<()> {
    let mac = vxlan::mac_from_ip(node.address);
    namespace.run_ip_batch(&format!(
        "link add {UPLINK_BRIDGE} up address {mac} type bridge forward_delay 0 mcast_snooping 0 \
         nf_call_iptables 1 nf_call_ip6tables 1\n\
         link set {UPLINK} master {UPLINK_BRIDGE}\n"
    ))
}

/// The prefix length of each machine's subnet in a routed lab.
const ROUTED_PREFIX_LEN: u8 = 24;

/// Returns the router's address (`.1`) in the subnet of `machine`.
pub(crate) fn router_address_for(machine: Ipv4Addr) -> Ipv4Addr {
    let [a, b, c, _] = machine.octets();
    Ipv4Addr::new(a, b, c, 1)
}

/// Returns the address of a node's pod bridge, which is the default gateway of its pods.
fn pod_gateway(node: &Node) -> Ipv4Addr {
    (u32::from(node.pod_cidr.network()) + 1).into()
}

/// Configures the offloads of a veth so that it behaves like a physical NIC. Applied to both ends
/// of each LAN link.
///
/// - Enabling GRO turns on NAPI. Without NAPI, the veth drops frames that an XDP program on its
///   peer redirects to it.
/// - Disabling checksum offload and TSO makes the sender complete checksums and segment packets, as
///   a NIC would. A frame that XDP forwards loses the metadata that requests these offloads.
pub(crate) fn emulate_physical_nic(namespace: &NetNs, device: &str) -> Result<()> {
    let features = format!("ethtool -K {device} gro on tx off tso off");
    namespace.run_shell(&features).map(drop)
}
