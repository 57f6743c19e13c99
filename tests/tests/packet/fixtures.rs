//! Test addresses for IPv4 and IPv6, services on those addresses, and shared assertions.

use lb_common::{Algorithm, ForwardingMode};
use lb_model::Service;

use crate::{
    frames::{ACK, FIN, NODE_MAC, PSH, Packet, SYN, ToFrameBytes as _, src_and_dst, tcp},
    test_node::{TestNode, rr_service},
};

pub(crate) const CLIENT: &str = "192.168.56.1:40000";
pub(crate) const WEB_VIP: &str = "192.168.56.11:80";
pub(crate) const PODS: [&str; 5] = [
    "10.244.1.2:3000",
    "10.244.1.3:3000",
    "10.244.1.4:3000",
    "10.244.1.5:3000",
    "10.244.1.6:3000",
];
pub(crate) const POD: &str = PODS[0];
/// A backend on the host address of the remote node nuc02.
pub(crate) const REMOTE: &str = "192.168.56.102:3000";

/// Number of flows per test. It is large enough that every backend receives some.
pub(crate) const FLOW_COUNT: u16 = 24;
/// Source MAC address of frames that this node forwards by DSR. The marker prefix has the IEEE 802
/// "locally administered" bit set.
pub(crate) const OWN_DSR_MAC: [u8; 6] = [0x6e, 0x61, 0x72, 0, 0, 0x65];
/// Source MAC address of frames that the peer nuc02 forwards by DSR.
pub(crate) const PEER_DSR_MAC: [u8; 6] = [0x6e, 0x61, 0x72, 0, 0, 0x66];

/// The test addresses of one IP address family.
pub(crate) struct FamilyAddrs {
    client_ip: &'static str,
    pub(crate) vip: &'static str,
    /// An SCTP frontend. Its port equals the backend port, because SCTP ports are not translated.
    pub(crate) sctp_frontend: &'static str,
    /// A second frontend on the same VIP, with a different port.
    pub(crate) second_frontend: &'static str,
    /// A frontend on a different VIP.
    pub(crate) third_frontend: &'static str,
    /// Backends in pods on this node.
    pub(crate) local_pods: [&'static str; 3],
    /// This node's IP address on the pod network.
    pub(crate) bridge_ip: &'static str,
    /// Backends in pods on the remote node nuc02.
    pub(crate) remote_pods: [&'static str; 3],
    /// A backend on the host address of the remote node nuc02.
    pub(crate) remote_backend: &'static str,
    /// This node's IP address on the uplink, which is also its SNAT address.
    pub(crate) node_ip: &'static str,
    /// A backend behind an interface with an MTU of 1,280 bytes.
    pub(crate) low_mtu_backend: &'static str,
}

pub(crate) const V4: FamilyAddrs = FamilyAddrs {
    client_ip: "192.168.56.1",
    vip: WEB_VIP,
    sctp_frontend: "192.168.56.11:3000",
    second_frontend: "192.168.56.11:8080",
    third_frontend: "192.168.56.12:80",
    local_pods: [PODS[0], PODS[1], PODS[2]],
    bridge_ip: "10.244.1.1",
    remote_pods: ["10.244.2.2:3000", "10.244.2.3:3000", "10.244.2.4:3000"],
    remote_backend: REMOTE,
    node_ip: "192.168.56.101",
    low_mtu_backend: "10.5.0.9:80",
};

pub(crate) const V6: FamilyAddrs = FamilyAddrs {
    client_ip: "[fd00::1]",
    vip: "[fd00::11]:80",
    sctp_frontend: "[fd00::11]:3000",
    second_frontend: "[fd00::11]:8080",
    third_frontend: "[fd00::12]:80",
    local_pods: ["[fd00:1::2]:3000", "[fd00:1::3]:3000", "[fd00:1::4]:3000"],
    bridge_ip: "fd00:1::101",
    remote_pods: ["[fd00:2::2]:3000", "[fd00:2::3]:3000", "[fd00:2::4]:3000"],
    remote_backend: "[fd00::66]:3000",
    node_ip: "[fd00::165]",
    low_mtu_backend: "[fd00:5::9]:80",
};

pub(crate) const FAMILIES: [FamilyAddrs; 2] = [V4, V6];

impl FamilyAddrs {
    pub(crate) fn client_addr(&self, n: u16) -> String {
        format!("{}:{}", self.client_ip, 40_000 + n)
    }

    /// Returns a node that balances TCP and UDP on the VIP round robin over `backends`.
    pub(crate) fn round_robin_node(&self, backends: &[&str]) -> TestNode {
        TestNode::new(&self.tcp_and_udp_services(backends))
    }

    pub(crate) fn tcp_and_udp_services(&self, backends: &[&str]) -> [Service; 2] {
        let udp = format!("{}/udp", self.vip);
        [self.vip, &udp].map(|vip| rr_service(&[vip], backends))
    }

    /// Returns one Maglev service in DSR mode on the VIP.
    pub(crate) fn maglev_services(&self, backends: &[&str]) -> [Service; 1] {
        [maglev_service(&[self.vip], backends)]
    }

    /// Returns a TCP segment from client `n` to the VIP.
    pub(crate) fn tcp_to_vip(&self, n: u16, flags: u8) -> Packet {
        tcp(&self.client_addr(n), self.vip, flags)
    }
}

/// Returns a Maglev service in DSR mode.
pub(crate) fn maglev_service(frontends: &[&str], backends: &[&str]) -> Service {
    with_dsr(Service {
        algorithm: Algorithm::Maglev,
        maglev_slots: 1021,
        ..rr_service(frontends, backends)
    })
}

/// Switches a service to DSR mode, and assigns each endpoint to this node or to nuc02 by its
/// address.
pub(crate) fn with_dsr(mut service: Service) -> Service {
    service.remote_forwarding_mode = ForwardingMode::Dsr;
    for (addr, endpoint) in &mut service.endpoints {
        let addr = addr.to_string();
        let is_local = addr.starts_with("10.244.1.") || addr.starts_with("[fd00:1:");
        endpoint.node = Some(if is_local { "nuc01" } else { "nuc02" }.to_owned());
    }
    service
}

/// Sends one segment for each of `FLOW_COUNT` flows, and returns the backend that each one reaches.
#[track_caller]
pub(crate) fn send_on_all_flows(
    node: &mut TestNode,
    family: &FamilyAddrs,
    flags: u8,
) -> Vec<String> {
    let send_on_flow = |n| node.send_and_get_backend(&family.tcp_to_vip(n, flags));
    (0..FLOW_COUNT).map(send_on_flow).collect()
}

/// Asserts that SYN-ACK, data and FIN segments from `pod` to `client` get `frontend` as their
/// source.
#[track_caller]
pub(crate) fn assert_replies_from_frontend(
    node: &mut TestNode,
    pod: &str,
    client: &str,
    frontend: &str,
) {
    for flags in [SYN | ACK, ACK | PSH, FIN | ACK] {
        node.assert_reverse_nat(
            &tcp(pod, client, flags).with_payload(b"HTTP/1.1 200"),
            frontend,
        );
    }
}

/// Returns the packet with the MAC addresses that it has when the peer nuc02 forwards it by DSR.
pub(crate) fn from_dsr_peer(packet: Packet) -> Packet {
    packet.with_macs(PEER_DSR_MAC, NODE_MAC)
}

/// Asserts that a packet reaches a local pod with a translated source port, and that replies are
/// translated back. Returns the pod and the source address that it sees.
#[track_caller]
pub(crate) fn assert_port_translated_flow(
    node: &mut TestNode,
    packet: &Packet,
) -> (String, String) {
    let (pod, source) = node.assert_dnat_with_new_src_port(packet);
    let (client, frontend) = src_and_dst(&packet.to_bytes());
    for flags in [SYN | ACK, ACK | PSH, FIN | ACK] {
        let reply = tcp(&pod, &source, flags).with_payload(b"HTTP/1.1 200");
        node.assert_reverse_nat_to(&reply, &frontend, &client);
    }
    (pod, source)
}
