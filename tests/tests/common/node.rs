//! The interfaces, neighbours and pods of the node under test. The same definitions configure the
//! kernel through `ip` and describe the node to the map compiler.

use std::{
    fs,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    ops::RangeInclusive,
};

use lb_model::{DeviceFacts, NodeFacts, Snat};
use naru_tests::ip;
use nix::net::if_::if_nametoindex;

use super::variant::Variant;

/// An interface of the node under test. Its IPv4 subnet is a /24 and its IPv6 subnet a /64.
#[derive(Debug)]
pub(crate) struct Device {
    pub(crate) name: &'static str,
    pub(crate) mac: [u8; 6],
    pub(crate) mtu: usize,
    pub(crate) ipv4_addr: Ipv4Addr,
    pub(crate) ipv6_addr: Ipv6Addr,
    /// Whether Naru's programs are attached to the interface.
    pub(crate) naru_attached: bool,
    /// Whether the interface counts as running native XDP in the variants that use XDP.
    supports_native_xdp: bool,
    /// Whether IP forwarding is enabled for packets that arrive on the interface.
    pub(crate) forwarding_enabled: bool,
    /// Whether Naru may use the interface's IPv6 address as the SNAT address of `nat` flows.
    pub(crate) has_ipv6_snat: bool,
}

impl Device {
    /// Returns whether XDP rewrites packets on the interface and can redirect to it.
    pub(crate) fn has_native_xdp(&self, variant: Variant) -> bool {
        self.supports_native_xdp && variant.uses_xdp()
    }
}

const fn default_device(
    name: &'static str,
    number: u8,
    net: [u8; 3],
    host: u8,
    net6: u16,
) -> Device {
    Device {
        name,
        mac: [0x02, 0, 0, 0, number, 0x65],
        mtu: 1500,
        ipv4_addr: Ipv4Addr::new(net[0], net[1], net[2], host),
        ipv6_addr: Ipv6Addr::new(0xfd00, net6, 0, 0, 0, 0, 0, 0x100 + host as u16),
        naru_attached: true,
        supports_native_xdp: true,
        forwarding_enabled: true,
        has_ipv6_snat: true,
    }
}

/// All interfaces except `lo`. Clients are on the first interface.
pub(crate) const DEVICES: &[Device] = &[
    default_device("uplink", 0, [192, 168, 56], 101, 0),
    Device {
        has_ipv6_snat: false,
        ..default_device("east", 7, [10, 7, 0], 1, 7)
    },
    Device {
        supports_native_xdp: false,
        ..default_device("slow", 6, [10, 6, 0], 1, 6)
    },
    Device {
        mtu: 1280,
        ..default_device("narrow", 5, [10, 5, 0], 1, 5)
    },
    Device {
        forwarding_enabled: false,
        ..default_device("still", 8, [10, 8, 0], 1, 8)
    },
    Device {
        naru_attached: false,
        supports_native_xdp: false,
        ..default_device("side", 9, [10, 9, 0], 1, 9)
    },
    Device {
        naru_attached: false,
        supports_native_xdp: false,
        ..default_device("pods", 1, [10, 244, 1], 1, 1)
    },
];

/// The last address byte of each host that has a static neighbour entry on the node's links.
pub(crate) const RESOLVED_NEIGHBOURS: [u8; 4] = [1, 2, 9, 102];

/// The last address byte of each pod on this node.
pub(crate) const LOCAL_POD_HOSTS: RangeInclusive<u8> = 2..=7;

/// The other nodes, as (node name, interface, last address byte). The node `silent` has no
/// neighbour entry and does not answer ARP.
pub(crate) const PEER_NODES: [(&str, &str, u8); 5] = [
    ("nuc02", "uplink", 102),
    ("silent", "uplink", 250),
    ("east", "east", 9),
    ("slow", "slow", 9),
    ("narrow", "narrow", 9),
];

pub(crate) fn find_device(name: &str) -> &'static Device {
    let mut devices = DEVICES.iter();
    devices
        .find(|device| device.name == name)
        .unwrap_or_else(|| panic!("no interface {name}"))
}

/// Returns the ifindex of the named interface.
pub(crate) fn ifindex_of(name: &str) -> u32 {
    if_nametoindex(name).expect("no such interface")
}

/// Returns the IPv4 or IPv6 address of host number `n` in the subnet of `device`.
pub(crate) fn host_in_subnet(device: &Device, n: u8, v6: bool) -> IpAddr {
    if v6 {
        let mut segments = device.ipv6_addr.segments();
        segments[7] = n.into();
        IpAddr::from(segments)
    } else {
        let [a, b, c, _] = device.ipv4_addr.octets();
        IpAddr::from([a, b, c, n])
    }
}

/// Returns the MAC address of host number `n` in the subnet of `device`.
pub(crate) const fn neighbour_mac(device: &Device, n: u8) -> [u8; 6] {
    [0x02, 0, 0, 1, device.mac[4], n]
}

/// Creates the interfaces, their addresses and the static neighbour entries in the current network
/// namespace.
pub(crate) fn create_interfaces() {
    for device in DEVICES {
        let Device {
            name,
            ipv4_addr,
            ipv6_addr,
            ..
        } = device;
        let mac = format_mac(device.mac);
        let mtu = device.mtu;
        ip(&format!(
            "link add {name} address {mac} mtu {mtu} type veth peer name {name}-far"
        ));
        ip(&format!("addr add {ipv4_addr}/24 dev {name}"));
        ip(&format!("addr add {ipv6_addr}/64 dev {name} nodad"));
        ip(&format!("link set {name} up"));
        ip(&format!("link set {name}-far up"));
        let forwards = if device.forwarding_enabled { "1" } else { "0" };
        for family in ["ipv4", "ipv6"] {
            let path = format!("/proc/sys/net/{family}/conf/{name}/forwarding");
            fs::write(path, forwards).expect("cannot set the forwarding sysctl");
        }
        // The pod network gets its entries together with the veths of the pods.
        for n in RESOLVED_NEIGHBOURS.into_iter().filter(|_| *name != "pods") {
            for host in [false, true].map(|v6| host_in_subnet(device, n, v6)) {
                if host != *ipv4_addr && host != *ipv6_addr {
                    set_static_neighbour(host, neighbour_mac(device, n), name);
                }
            }
        }
    }
    ip("link set lo up");
}

/// Adds or replaces a permanent neighbour entry on `device`.
pub(crate) fn set_static_neighbour(neighbour: IpAddr, mac: [u8; 6], device: &str) {
    let mac = format_mac(mac);
    ip(&format!(
        "neigh replace {neighbour} lladdr {mac} dev {device} nud permanent"
    ));
}

fn format_mac(mac: [u8; 6]) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(":")
}

/// Lists the node's addresses on the interfaces that Naru is attached to.
pub(crate) fn list_client_facing_addresses() -> impl Iterator<Item = IpAddr> {
    let attached = DEVICES.iter().filter(|device| device.naru_attached);
    attached.flat_map(|device| [device.ipv4_addr.into(), device.ipv6_addr.into()])
}

/// Describes this node for the map compiler. `ports` is the SNAT port range of `nat` flows.
pub(crate) fn test_node_facts(variant: Variant, ports: &RangeInclusive<u16>) -> NodeFacts {
    let families = [false, true];
    let hosts = DEVICES
        .iter()
        .flat_map(|device| [device.ipv4_addr.into(), device.ipv6_addr.into()]);
    let pods =
        LOCAL_POD_HOSTS.flat_map(|n| families.map(|v6| host_in_subnet(find_device("pods"), n, v6)));
    let peers = PEER_NODES
        .map(|(name, device, n)| (name.into(), host_in_subnet(find_device(device), n, false)));
    let snat_from = |addr: IpAddr| Snat::on_host_address(addr, ports.clone());
    let attached = DEVICES.iter().filter(|device| device.naru_attached);
    let devices = attached.map(|device| {
        let facts = DeviceFacts {
            name: device.name.into(),
            snat_v4: Some(snat_from(device.ipv4_addr.into())),
            snat_v6: device
                .has_ipv6_snat
                .then(|| snat_from(device.ipv6_addr.into())),
            mac: device.mac,
            has_native_xdp: device.has_native_xdp(variant),
            ..DeviceFacts::default()
        };
        (ifindex_of(device.name), facts)
    });
    NodeFacts {
        node_name: "nuc01".into(),
        client_facing_addresses: list_client_facing_addresses().collect(),
        host_addresses: hosts.collect(),
        local_endpoint_ips: pods.collect(),
        on_link_peer_addresses: peers.into(),
        devices: devices.collect(),
        ..NodeFacts::default()
    }
}
