//! Addresses, services and packets of internal clients.

use lb_common::internal::NODE_VETH_MAC;
use lb_model::Service;

use crate::{common::veths, prelude::*};

/// The addresses of internal clients in one IP address family.
pub(super) struct InternalAddrs {
    pub(super) family: FamilyAddrs,
    pub(super) cluster_ip: &'static str,
    /// A frontend on another cluster IP.
    pub(super) second_cluster_ip: &'static str,
    /// The frontends on the aliases of `cluster_ip` and of the VIP.
    pub(super) alias: &'static str,
    pub(super) vip_alias: &'static str,
    /// A socket in a pod that is no backend.
    pub(super) client_pod: &'static str,
    /// A socket of the node.
    pub(super) node_socket: &'static str,
    /// The client address that a backend without a veth sees for the node.
    pub(super) node_hairpin_ip: &'static str,
}

pub(super) const INTERNAL_V4: InternalAddrs = InternalAddrs {
    family: V4,
    cluster_ip: "10.96.0.10:80",
    second_cluster_ip: "10.96.0.11:80",
    alias: "247.78.1.1:80",
    vip_alias: "247.78.1.3:80",
    client_pod: "10.244.1.7:40000",
    node_socket: "192.168.56.101:40000",
    node_hairpin_ip: "247.78.0.2",
};

pub(super) const INTERNAL_V6: InternalAddrs = InternalAddrs {
    family: V6,
    cluster_ip: "[fd00:96::10]:80",
    second_cluster_ip: "[fd00:96::11]:80",
    alias: "[100::6e61:101]:80",
    vip_alias: "[100::6e61:103]:80",
    client_pod: "[fd00:1::7]:40000",
    node_socket: "[fd00::165]:40000",
    node_hairpin_ip: "100::6e61:2",
};

pub(super) const INTERNAL_FAMILIES: [InternalAddrs; 2] = [INTERNAL_V4, INTERNAL_V6];

impl InternalAddrs {
    /// Returns round-robin services for TCP and UDP on the VIP and both cluster IPs.
    pub(super) fn services(&self, backends: &[&str]) -> [Service; 2] {
        ["", "/udp"].map(|protocol| Service {
            cluster_ip_frontends: [self.cluster_ip, self.second_cluster_ip]
                .map(|addr| parse_frontend(&format!("{addr}{protocol}")))
                .into(),
            ..rr_service(&[&format!("{}{protocol}", self.family.vip)], backends)
        })
    }

    /// Returns a node that serves internal clients with [`Self::services`].
    pub(super) fn node(&self, backends: &[&str]) -> TestNode {
        self.node_with_services(&self.services(backends))
    }

    pub(super) fn node_with_services(&self, services: &[Service]) -> TestNode {
        let node = TestNode::with_options(services, |options| {
            options.serves_internal_clients = true;
        });
        let pins = node.datapath.pins();
        veths::register_veths(pins);
        for (alias, frontend) in [
            (self.alias, self.cluster_ip),
            (self.vip_alias, self.family.vip),
        ] {
            veths::assign_alias(pins, parse_addr(alias).ip(), parse_addr(frontend).ip());
        }
        node
    }
}

/// The transport protocol of a test connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Transport {
    Tcp,
    Udp,
}

impl Transport {
    /// Returns a segment with `flags`, or a datagram.
    pub(super) fn packet(self, src: &str, dst: &str, flags: u8) -> Packet {
        match self {
            Self::Tcp => tcp(src, dst, flags).with_payload(b"data"),
            Self::Udp => udp(src, dst, b"data"),
        }
    }
}

/// Returns each combination of address family and transport protocol.
pub(super) fn families_and_transports() -> [(InternalAddrs, Transport); 4] {
    [
        (INTERNAL_V4, Transport::Tcp),
        (INTERNAL_V4, Transport::Udp),
        (INTERNAL_V6, Transport::Tcp),
        (INTERNAL_V6, Transport::Udp),
    ]
}

/// Returns the packet with the MAC addresses that it has on the node veth.
pub(super) fn on_node_veth(packet: Packet) -> Packet {
    packet.with_macs(NODE_VETH_MAC, NODE_VETH_MAC)
}

/// Returns the packet with its MAC addresses swapped, as it returns into the sender's veth.
pub(super) fn reflected(packet: Packet) -> Packet {
    let [dst, src] = packet.headers.macs;
    packet.with_macs(dst, src)
}

/// Returns the IP address of `addr` with another port.
pub(super) fn with_port(addr: &str, port: u16) -> String {
    std::net::SocketAddr::new(parse_addr(addr).ip(), port).to_string()
}

/// Asserts that `source` is the IP address of `addr` with a port below the ephemeral range.
#[track_caller]
pub(super) fn assert_remapped_source(source: &str, addr: &str) {
    let source = parse_addr(source);
    assert_eq!(source.ip(), parse_addr(addr).ip());
    assert!((1_024..32_768).contains(&source.port()), "{source}");
}
