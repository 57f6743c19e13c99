//! An imitation of Calico with its iptables data plane and `vxlanMode: Always`.
//!
//! Calico's Felix cannot be built from published Go modules, so the lab configures the kernel as Felix
//! does: the device `vxlan.calico`, a routed veth for each pod, strict reverse path filtering for pods,
//! dropping of invalid packets, and masquerading with random ports. No program of Calico runs, and
//! nothing repairs a change to these settings.

use std::{fmt::Write, net::Ipv4Addr};

use crate::{
    error::Result,
    lab::Lab,
    topology::{Node, UPLINK},
};

const TUNNEL: &str = "vxlan.calico";
const VNI: u32 = 4096;
const PORT: u16 = 4789;
const MTU: u32 = 1450;
/// The routing protocol number that marks Felix's routes.
const PROTOCOL: u8 = 80;

/// Replaces the lab's bridge on a node by Calico's tunnel, routes and rules.
pub(super) fn prepare_node(lab: &Lab, node: &Node) -> Result<()> {
    let (topology, namespace) = (lab.topology(), lab.netns(&node.name));
    let tunnel_ip = tunnel_address(node);
    let mut links = format!(
        "link delete cni0
         link add {TUNNEL} address {} mtu {MTU} up type vxlan id {VNI} dstport {PORT} \
         local {} dev {UPLINK} nolearning
         address add {tunnel_ip}/32 dev {TUNNEL}
         route add blackhole {} proto {PROTOCOL}\n",
        tunnel_mac(node),
        node.address,
        node.pod_cidr,
    );
    let mut fdb = String::new();
    let mut sets = format!(
        "create cali40all-ipam-pools hash:net
         add cali40all-ipam-pools {}
         create cali40all-vxlan-net hash:net\n",
        topology.cluster_cidr
    );
    for peer in topology.other_nodes(node) {
        let (next_hop, mac) = (tunnel_address(peer), tunnel_mac(peer));
        let _ = writeln!(links, "neighbour add {next_hop} lladdr {mac} dev {TUNNEL}");
        let block = peer.pod_cidr;
        let _ = writeln!(
            links,
            "route add {block} via {next_hop} dev {TUNNEL} onlink"
        );
        let _ = writeln!(fdb, "fdb add {mac} dev {TUNNEL} dst {}", peer.address);
        let _ = writeln!(sets, "add cali40all-vxlan-net {}", peer.address);
    }
    namespace.run_ip_batch(&links)?;
    namespace.run_with_stdin("bridge", &["-batch", "-"], &fdb)?;
    namespace.run_with_stdin("ipset", &["restore"], &sets)?;
    namespace.run_with_stdin("iptables-restore", &["--noflush"], &iptables_rules())?;
    Ok(())
}

/// Returns the address of a node's VXLAN device, which Calico takes from the node's block of pod
/// addresses.
fn tunnel_address(node: &Node) -> Ipv4Addr {
    node.pod_cidr.network()
}

fn tunnel_mac(node: &Node) -> String {
    let [a, b, c, d] = node.address.octets();
    format!("66:00:{a:02x}:{b:02x}:{c:02x}:{d:02x}")
}

/// Returns the iptables rules that Felix installs for every pod, regardless of network policies.
fn iptables_rules() -> String {
    let (pods, nodes) = ("cali40all-ipam-pools", "cali40all-vxlan-net");
    let vxlan = format!("-p udp --dport {PORT}");
    let masquerade = "-j MASQUERADE --random-fully";
    format!(
        "*raw
:cali-PREROUTING -
-I PREROUTING -j cali-PREROUTING
-A cali-PREROUTING -i cali+ -m rpfilter --validmark --invert -j DROP
COMMIT
*nat
:cali-POSTROUTING -
-I POSTROUTING -j cali-POSTROUTING
-A cali-POSTROUTING -m set --match-set {pods} src -m set ! --match-set {pods} dst {masquerade}
-A cali-POSTROUTING -o {TUNNEL} -m addrtype ! --src-type LOCAL --limit-iface-out \
-m addrtype --src-type LOCAL {masquerade}
COMMIT
*filter
:cali-INPUT -
:cali-FORWARD -
:cali-conntrack -
:cali-from-wl-dispatch -
-I INPUT -j cali-INPUT
-I FORWARD -j cali-FORWARD
-A cali-INPUT {vxlan} -m addrtype --dst-type LOCAL -m set --match-set {nodes} src -j ACCEPT
-A cali-INPUT {vxlan} -m addrtype --dst-type LOCAL -j DROP
-A cali-INPUT -i cali+ -j cali-from-wl-dispatch
-A cali-INPUT -i cali+ -j ACCEPT
-A cali-FORWARD -i cali+ -j cali-from-wl-dispatch
-A cali-FORWARD -o cali+ -j cali-conntrack
-A cali-from-wl-dispatch -j cali-conntrack
-A cali-from-wl-dispatch {vxlan} -j DROP
-A cali-from-wl-dispatch -p 4 -j DROP
-A cali-conntrack -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A cali-conntrack -m conntrack --ctstate INVALID -j DROP
COMMIT
"
    )
}
