//! Imitates Flannel's `vxlan` backend: a VXLAN device on each node, with static routes, neighbour
//! entries and FDB entries. The devices use neither MAC learning nor ARP.

use std::fmt::Write;
use std::net::Ipv4Addr;

use super::Lab;
use crate::error::Result;
use crate::host_command::{run_with_stdin, system_command};
use crate::topology::{Node, TUNNEL, UPLINK};

/// The pod MTU with VXLAN: the LAN's 1,500 bytes minus 50 bytes of encapsulation.
const MTU: u32 = 1450;
/// Linux's default UDP port for VXLAN, which Flannel also uses.
const PORT: u16 = 8472;

/// Creates the VXLAN device and routes on every node, and lowers the MTU of the pods' veth pairs.
pub(crate) fn create_overlay(lab: &Lab) -> Result<()> {
    let nodes = &lab.topology().nodes;
    nodes
        .iter()
        .try_for_each(|node| create_vxlan_device(lab, node))?;
    // A CNI plugin sets both ends of a pod's veth pair to the overlay's MTU.
    for (index, pod) in lab.topology().pods.iter().enumerate() {
        lab.netns(&pod.name)
            .run_ip_batch(&format!("link set eth0 mtu {MTU}\n"))?;
        lab.netns(&pod.node)
            .run_ip_batch(&format!("link set veth{index} mtu {MTU}\n"))?;
    }
    Ok(())
}

fn create_vxlan_device(lab: &Lab, node: &Node) -> Result<()> {
    let (tunnel_ip, mac) = (tunnel_address(node), mac_from_ip(tunnel_address(node)));
    let mut lines = format!(
        "link add {TUNNEL} mtu {MTU} address {mac} type vxlan id 1 local {} dev {UPLINK} \
         dstport {PORT} nolearning\n\
         address add {tunnel_ip}/32 dev {TUNNEL}\n\
         link set {TUNNEL} up\n",
        node.address
    );
    let mut fdb_commands = String::new();
    for other in lab.topology().other_nodes(node) {
        let (via, mac) = (tunnel_address(other), mac_from_ip(tunnel_address(other)));
        let _ = writeln!(
            lines,
            "neigh add {via} lladdr {mac} dev {TUNNEL} nud permanent\n\
             route add {} via {via} dev {TUNNEL} onlink",
            other.pod_cidr
        );
        let _ = writeln!(
            fdb_commands,
            "fdb append {mac} dev {TUNNEL} dst {} self permanent",
            other.address
        );
    }
    let namespace = lab.netns(&node.name);
    namespace.run_ip_batch(&lines)?;
    let mut bridge = system_command("bridge");
    bridge.args(["-n", namespace.name(), "-batch", "-"]);
    run_with_stdin(&mut bridge, &fdb_commands).map(drop)
}

/// Returns the address of a node's VXLAN device: the network address of its pod subnet, which no
/// pod gets.
fn tunnel_address(node: &Node) -> Ipv4Addr {
    node.pod_cidr.network()
}

/// Derives a locally administered MAC address from a device's IPv4 address.
pub(super) fn mac_from_ip(address: Ipv4Addr) -> String {
    let [a, b, c, d] = address.octets();
    format!("0a:58:{a:02x}:{b:02x}:{c:02x}:{d:02x}")
}
