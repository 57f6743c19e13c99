//! The node under test: its interfaces, neighbours and pods, as the kernel gets them by `ip` and
//! as the compiler is told of them.

use std::{
    fs,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    ops::RangeInclusive,
};

use lb_model::{DeviceFacts, Snat, Surroundings};
use naru_tests::ip;
use nix::net::if_::if_nametoindex;

/// An interface of the node. Its addresses have prefixes of 24 and 64 bits.
#[derive(Debug)]
pub(crate) struct Device {
    pub(crate) name: &'static str,
    pub(crate) mac: [u8; 6],
    pub(crate) mtu: usize,
    pub(crate) v4: Ipv4Addr,
    pub(crate) v6: Ipv6Addr,
    /// Whether Naru is attached to it.
    pub(crate) attached: bool,
    /// Whether XDP runs in its driver: it rewrites packets and may be redirected to.
    pub(crate) native: bool,
    /// Whether the kernel forwards what comes in there.
    pub(crate) forwards: bool,
    /// Whether Naru was given an IPv6 address of it as source of `nat` flows.
    pub(crate) snat_v6: bool,
}

const fn device(name: &'static str, number: u8, net: [u8; 3], host: u8, net6: u16) -> Device {
    Device {
        name,
        mac: [0x02, 0, 0, 0, number, 0x65],
        mtu: 1500,
        v4: Ipv4Addr::new(net[0], net[1], net[2], host),
        v6: Ipv6Addr::new(0xfd00, net6, 0, 0, 0, 0, 0, 0x100 + host as u16),
        attached: true,
        native: true,
        forwards: true,
        snat_v6: true,
    }
}

/// All interfaces but `lo`; clients are on the first.
pub(crate) const DEVICES: &[Device] = &[
    device("uplink", 0, [192, 168, 56], 101, 0),
    Device {
        snat_v6: false,
        ..device("east", 7, [10, 7, 0], 1, 7)
    },
    Device {
        native: false,
        ..device("slow", 6, [10, 6, 0], 1, 6)
    },
    Device {
        mtu: 1280,
        ..device("narrow", 5, [10, 5, 0], 1, 5)
    },
    Device {
        forwards: false,
        ..device("still", 8, [10, 8, 0], 1, 8)
    },
    Device {
        attached: false,
        native: false,
        ..device("side", 9, [10, 9, 0], 1, 9)
    },
    Device {
        attached: false,
        native: false,
        ..device("pods", 1, [10, 244, 1], 1, 1)
    },
];

/// Neighbours whose link address the kernel knows, by the last byte of their address.
pub(crate) const KNOWN: [u8; 4] = [1, 2, 9, 102];

/// Pods of this node, by the last byte of their address.
pub(crate) const PODS: RangeInclusive<u8> = 2..=7;

/// Other nodes by name: on which network, and the last byte of their address. `silent` answers no
/// ARP.
pub(crate) const PEERS: [(&str, &str, u8); 5] = [
    ("nuc02", "uplink", 102),
    ("silent", "uplink", 250),
    ("east", "east", 9),
    ("slow", "slow", 9),
    ("narrow", "narrow", 9),
];

pub(crate) fn find(name: &str) -> &'static Device {
    let mut devices = DEVICES.iter();
    devices
        .find(|device| device.name == name)
        .unwrap_or_else(|| panic!("no interface {name}"))
}

/// The kernel's index of an interface.
pub(crate) fn interface(name: &str) -> u32 {
    if_nametoindex(name).expect("an interface")
}

/// The host `n` in the network of a device.
pub(crate) fn host_of(device: &Device, n: u8, v6: bool) -> IpAddr {
    if v6 {
        let mut segments = device.v6.segments();
        segments[7] = n.into();
        IpAddr::from(segments)
    } else {
        let [a, b, c, _] = device.v4.octets();
        IpAddr::from([a, b, c, n])
    }
}

/// The link address of host `n` in the network of a device.
pub(crate) const fn neighbour_mac(device: &Device, n: u8) -> [u8; 6] {
    [0x02, 0, 0, 1, device.mac[4], n]
}

/// Makes the interfaces.
pub(crate) fn build() {
    for device in DEVICES {
        let Device { name, v4, v6, .. } = device;
        let mac = link_text(device.mac);
        let mtu = device.mtu;
        ip(&format!(
            "link add {name} address {mac} mtu {mtu} type veth peer name {name}-far"
        ));
        ip(&format!("addr add {v4}/24 dev {name}"));
        ip(&format!("addr add {v6}/64 dev {name} nodad"));
        ip(&format!("link set {name} up"));
        ip(&format!("link set {name}-far up"));
        let forwards = if device.forwards { "1" } else { "0" };
        for family in ["ipv4", "ipv6"] {
            let path = format!("/proc/sys/net/{family}/conf/{name}/forwarding");
            fs::write(path, forwards).expect("a sysctl");
        }
        // Pods answer for themselves.
        for n in KNOWN.into_iter().filter(|_| *name != "pods") {
            for host in [false, true].map(|v6| host_of(device, n, v6)) {
                if host != *v4 && host != *v6 {
                    is_at(host, neighbour_mac(device, n), name);
                }
            }
        }
    }
    ip("link set lo up");
}

/// Gives a neighbour a link address, as far as this node knows.
pub(crate) fn is_at(neighbour: IpAddr, mac: [u8; 6], device: &str) {
    let mac = link_text(mac);
    ip(&format!(
        "neigh replace {neighbour} lladdr {mac} dev {device} nud permanent"
    ));
}

fn link_text(mac: [u8; 6]) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(":")
}

/// What the compiler is told of all this. `nat` flows come from these ports.
pub(crate) fn surroundings(ports: &RangeInclusive<u16>) -> Surroundings {
    let both = [false, true];
    let hosts = DEVICES.iter().flat_map(|it| [it.v4.into(), it.v6.into()]);
    let pods = PODS.flat_map(|n| both.map(|v6| host_of(find("pods"), n, v6)));
    let peers = PEERS.map(|(name, device, n)| (name.into(), host_of(find(device), n, false)));
    let own = |addr: IpAddr| Snat::shared(addr, ports.clone());
    let attached = DEVICES.iter().filter(|device| device.attached);
    let devices = attached.map(|device| {
        let facts = DeviceFacts {
            name: device.name.into(),
            snat_v4: Some(own(device.v4.into())),
            snat_v6: device.snat_v6.then(|| own(device.v6.into())),
            mac: device.mac,
            xdp_redirect: device.native,
            tunnel: false,
        };
        (interface(device.name), facts)
    });
    Surroundings {
        node: "nuc01".into(),
        host_addresses: hosts.collect(),
        local_endpoints: pods.collect(),
        peers: peers.into(),
        devices: devices.collect(),
        ..Surroundings::default()
    }
}
