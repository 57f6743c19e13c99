//! The veths of internal clients on the node under test. The interface `pods` stands for the bridge
//! of the pod network, and the routes to all pods lead to it.

use std::{fs, net::IpAddr};

use aya::maps::{Array, HashMap};
use lb_common::{Addr, PodVeth};
use lb_linux::net::{configure_node_veth, find_node_veth};
use naru_tests::ip;

use super::{
    node::{DEVICES, find_device, host_in_subnet, ifindex_of, neighbour_mac, set_static_neighbour},
    program::PinDir,
};

/// The host side of a pod's veth in a routed pod network.
pub(crate) const ROUTED_VETH: &str = "routed";
/// The host side of a pod's veth that counts as a port of the bridge `pods`.
pub(crate) const BRIDGED_VETH: &str = "bridged";
/// The end of the node veth that translates the node's packets.
pub(crate) const NODE_VETH: &str = "naru-peer";

/// The last address byte of each pod that has a neighbour entry on the bridge.
pub(crate) const RESOLVED_PODS: [u8; 2] = [2, 3];

/// Creates the veths in the current network namespace, which must have the node's other interfaces.
pub(crate) fn create_veths() {
    for name in [ROUTED_VETH, BRIDGED_VETH] {
        ip(&format!(
            "link add {name} up type veth peer name {name}-far"
        ));
    }
    configure_node_veth().expect("cannot create the node veth");
    let ipv6_forwarding = format!("/proc/sys/net/ipv6/conf/{NODE_VETH}/forwarding");
    fs::write(ipv6_forwarding, "1").expect("cannot set the forwarding sysctl");
    let bridge = find_device("pods");
    for pod in RESOLVED_PODS {
        for addr in [false, true].map(|v6| host_in_subnet(bridge, pod, v6)) {
            set_static_neighbour(addr, neighbour_mac(bridge, pod), bridge.name);
        }
    }
}

/// Enters the veths into the maps, as the agent does when it attaches the programs to them.
pub(crate) fn register_veths(pins: &PinDir) {
    let mut pod_veths: HashMap<_, u32, PodVeth> = pins.open_agent_map("POD_VETHS");
    let bridge = ifindex_of("pods");
    for (name, bridge) in [(ROUTED_VETH, 0), (BRIDGED_VETH, bridge), ("pods", 0)] {
        let veth = PodVeth {
            bridge_ifindex: bridge,
            ..PodVeth::default()
        };
        let inserted = pod_veths.insert(&ifindex_of(name), &veth, 0);
        inserted.expect("cannot write POD_VETHS");
    }
    let ends = find_node_veth().expect("there is no node veth");
    let mut node_veth: Array<_, u64> = pins.open_map("NODE_VETH");
    let written = node_veth.set(0, &ends.to_word(), 0);
    written.expect("cannot write NODE_VETH");
    let mut node_addresses: HashMap<_, Addr, Addr> = pins.open_agent_map("NODE_ADDRESSES");
    for device in DEVICES {
        for ip in [IpAddr::V4(device.ipv4_addr), IpAddr::V6(device.ipv6_addr)] {
            let inserted = node_addresses.insert(&Addr::from(ip), &Addr::from(ip), 0);
            inserted.expect("cannot write NODE_ADDRESSES");
        }
    }
}

/// Makes `alias` stand for a frontend's address, as the socket programs do.
pub(crate) fn assign_alias(pins: &PinDir, alias: IpAddr, frontend: IpAddr) {
    let mut aliases: HashMap<_, Addr, Addr> = pins.open_map("ALIASES");
    let inserted = aliases.insert(&Addr::from(alias), &Addr::from(frontend), 0);
    inserted.expect("cannot write ALIASES");
}
