//! The network paths between the client and the node. Each path has its own VIP and remote backend.

use std::{fmt::Write, net::Ipv4Addr};

/// The VIP and backends that are used to test one type of network device.
pub(crate) struct TestPath {
    pub(crate) vip: Ipv4Addr,
    /// Name and listen address of each backend. The last backend is remote; the others are local
    /// pods.
    pub(crate) backends: [(&'static str, &'static str); 3],
}

/// Name and listen address of the local backends, each of which runs in its own pod.
pub(crate) const PODS: [(&str, &str); 2] = [("a", "10.245.1.2:3000"), ("b", "10.245.1.3:3000")];

/// The path through the primary NIC.
pub(crate) const NIC: TestPath = test_path(
    Ipv4Addr::new(192, 168, 57, 11),
    ("far", "192.168.57.102:3000"),
);
/// The path through the second NIC, without a VLAN tag.
pub(crate) const TRUNK: TestPath = test_path(
    Ipv4Addr::new(192, 168, 62, 11),
    ("far-trunk", "192.168.62.102:3000"),
);
/// The path through a VLAN on the second NIC.
pub(crate) const VLAN: TestPath = test_path(
    Ipv4Addr::new(192, 168, 58, 11),
    ("far-vlan", "192.168.58.102:3000"),
);
/// The path through a VLAN on the bond.
pub(crate) const BOND_VLAN: TestPath = test_path(
    Ipv4Addr::new(192, 168, 63, 11),
    ("far-bond-vlan", "192.168.63.102:3000"),
);
/// The path through a VLAN on a VLAN-aware bridge.
pub(crate) const BRIDGE_VLAN: TestPath = test_path(
    Ipv4Addr::new(192, 168, 64, 11),
    ("far-bridge-vlan", "192.168.64.102:3000"),
);
/// The path through a bond of two NICs.
pub(crate) const BOND: TestPath = test_path(
    Ipv4Addr::new(192, 168, 59, 11),
    ("far-bond", "192.168.59.102:3000"),
);
/// The path that enters through the primary NIC and reaches its remote backend through VXLAN.
pub(crate) const VXLAN: TestPath = test_path(
    Ipv4Addr::new(192, 168, 57, 12),
    ("far-tunnel", "10.245.2.2:3000"),
);
/// The path through an IPIP tunnel, whose packets have no link-layer header.
pub(crate) const IPIP: TestPath = test_path(
    Ipv4Addr::new(192, 168, 60, 11),
    ("far-ipip", "192.168.60.102:3000"),
);
pub(crate) const ALL: [&TestPath; 8] = [
    &NIC,
    &TRUNK,
    &VLAN,
    &BOND,
    &BOND_VLAN,
    &BRIDGE_VLAN,
    &VXLAN,
    &IPIP,
];

/// Frontend and backend port of the SCTP services on the VIPs of [`NIC`] and [`BOND`].
pub(crate) const SCTP_PORT: u16 = 90;
/// Name and address of each backend of the SCTP services.
pub(crate) const SCTP_BACKENDS: [(&str, Ipv4Addr); 2] = [
    ("a", Ipv4Addr::new(10, 245, 1, 2)),
    ("far", Ipv4Addr::new(192, 168, 57, 102)),
];

const fn test_path(vip: Ipv4Addr, remote_backend: (&'static str, &'static str)) -> TestPath {
    TestPath {
        vip,
        backends: [PODS[0], PODS[1], remote_backend],
    }
}

/// Configuration of a BGP peer that is reached through a dedicated veth pair in the VRF `red`.
pub(crate) const BGP_PEER: &str =
    "{address: 192.168.61.1, asn: 65010, password: ferry, bfd: true, vrf: red}";

/// Service options that select round robin and NAT. With a BGP peer, the defaults would differ.
const ROUND_ROBIN_NAT: &str = "algorithm: round-robin, mode: nat";

/// Returns an agent configuration file with the BGP peer and the services of all paths.
pub(crate) fn agent_config_yaml() -> String {
    let mut text = format!("bgp: {{asn: 65011, routers: [{BGP_PEER}]}}\nservices:\n");
    for path in ALL {
        let backends = path.backends.map(|(_, address)| address).join(", ");
        // Give one VIP source ranges, so that they are enforced on every kernel.
        let ranges = match path.vip == BOND.vip {
            true => "source_ranges: [0.0.0.0/0], ",
            false => "",
        };
        for protocol in ["", "/udp"] {
            let vip = path.vip;
            let _ = writeln!(
                text,
                "  - {{frontend: \"{vip}:80{protocol}\", {ROUND_ROBIN_NAT}, {ranges}backends: [{backends}]}}"
            );
        }
    }
    let backends = SCTP_BACKENDS.map(|(_, address)| format!("{address}:{SCTP_PORT}"));
    let backends = backends.join(", ");
    for TestPath { vip, .. } in [NIC, BOND] {
        let _ = writeln!(
            text,
            "  - {{frontend: \"{vip}:{SCTP_PORT}/sctp\", {ROUND_ROBIN_NAT}, backends: [{backends}]}}"
        );
    }
    text
}
