//! The addresses of the node under test, its services, its pods and its neighbours.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use lb_common::Family;

use crate::args::ServiceAndBackendCounts;

/// Maximum number of services that receive traffic. Any further services are configured but idle.
const MAX_ACTIVE_SERVICES: u32 = 10;
/// The default number of backends per service, and the number of destination hosts for non-VIP
/// traffic.
pub(crate) const DEFAULT_BACKEND_COUNT: u32 = 100;
/// The MAC address of the node's interfaces.
pub(crate) const NODE_MAC: [u8; 6] = [2, 0, 0, 0, 0, 1];
/// The MAC address of the clients' router and of all pods.
pub(crate) const NEIGHBOUR_MAC: [u8; 6] = [2, 0, 0, 0, 0, 2];
/// The MAC address of the peer node. It must differ from the router's: Naru does not use DSR
/// towards the node that a client's packets come from, because that node's replies would not have
/// to leave it.
pub(crate) const PEER_NODE_MAC: [u8; 6] = [2, 0, 0, 0, 0, 3];
/// The frontend port of the services.
pub(crate) const SERVICE_PORT: u16 = 80;
/// The target port on the backend pods.
pub(crate) const POD_PORT: u16 = 3000;

/// A dual-stack subnet whose host addresses differ only in their last four bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Subnet {
    ipv4_base: Ipv4Addr,
    ipv6_base: Ipv6Addr,
}

/// The clients' subnet, reached through the router on the uplink.
pub(crate) const CLIENT_SUBNET: Subnet = Subnet::new([10, 64, 0, 0], [0xfd00, 0x64]);
/// The subnet that is directly connected to the uplink.
pub(crate) const LAN_SUBNET: Subnet = Subnet::new([192, 168, 56, 0], [0xfd00, 0x56]);
/// The subnet of the backend pods on this node.
pub(crate) const LOCAL_POD_SUBNET: Subnet = Subnet::new([10, 244, 1, 0], [0xfd00, 0x2441]);
/// The subnet of the pods on this node that belong to no service.
pub(crate) const NON_SERVICE_POD_SUBNET: Subnet = Subnet::new([10, 245, 1, 0], [0xfd00, 0x2451]);
/// The subnet of the backend pods on the peer node.
pub(crate) const REMOTE_POD_SUBNET: Subnet = Subnet::new([10, 192, 0, 0], [0xfd00, 0x2442]);
/// The subnet of the VIPs of services that receive no traffic.
pub(crate) const IDLE_VIP_SUBNET: Subnet = Subnet::new([10, 96, 0, 0], [0xfd00, 0x96]);

// === impl Subnet ===

impl Subnet {
    const fn new(v4: [u8; 4], v6: [u16; 2]) -> Self {
        let [a, b, c, d] = v4;
        Self {
            ipv4_base: Ipv4Addr::new(a, b, c, d),
            ipv6_base: Ipv6Addr::new(v6[0], v6[1], 0, 0, 0, 0, 0, 0),
        }
    }

    /// Returns the address of host number `n` in this subnet.
    pub(crate) fn host_address(self, family: Family, n: u32) -> IpAddr {
        match family {
            Family::V4 => Ipv4Addr::from(u32::from(self.ipv4_base) + n).into(),
            Family::V6 => Ipv6Addr::from(u128::from(self.ipv6_base) + u128::from(n)).into(),
        }
    }

    /// Returns the address of the first pod in this subnet, which is host number 2.
    pub(crate) fn first_pod_address(self, family: Family) -> IpAddr {
        self.host_address(family, 2)
    }

    /// Returns whether the address whose last four bytes are `low_bits` belongs to one of the
    /// subnet's first `backends` pods.
    pub(crate) fn is_backend_address(self, family: Family, low_bits: u32, backends: u32) -> bool {
        let first = low_32_bits(self.first_pod_address(family));
        (first..first + backends).contains(&low_bits)
    }
}

/// Returns the number of services that receive traffic. These are the first services of the
/// configuration.
pub(crate) fn count_services_with_traffic(size: ServiceAndBackendCounts) -> u32 {
    size.services.min(MAX_ACTIVE_SERVICES)
}

/// Returns the total number of backends of the services that receive traffic.
pub(crate) fn count_backends_with_traffic(size: ServiceAndBackendCounts) -> u32 {
    count_services_with_traffic(size) * size.backends_per_service
}

/// Returns the VIP of the first service.
pub(crate) fn first_vip(family: Family) -> IpAddr {
    vip_of_service(family, 0)
}

/// Returns the VIP of the active service with index `number`.
pub(crate) fn vip_of_service(family: Family, number: u32) -> IpAddr {
    LAN_SUBNET.host_address(family, 11 + number)
}

/// Returns whether the address whose last four bytes are `low_bits` is the VIP of one of the first
/// `active_services` services.
pub(crate) fn is_vip(family: Family, low_bits: u32, active_services: u32) -> bool {
    let first = low_32_bits(first_vip(family));
    (first..first + active_services).contains(&low_bits)
}

/// Returns the LAN address of the node under test.
pub(crate) fn node_address(family: Family) -> IpAddr {
    LAN_SUBNET.host_address(family, 101)
}

/// Returns the address of the router, which is the next hop towards the clients.
pub(crate) fn router_address(family: Family) -> IpAddr {
    LAN_SUBNET.host_address(family, 1)
}

/// Returns the LAN address of the peer node, which hosts the remote pods.
pub(crate) fn peer_node_address(family: Family) -> IpAddr {
    LAN_SUBNET.host_address(family, 102)
}

/// Returns the last four bytes of an IP address as an integer.
pub(crate) fn low_32_bits(addr: IpAddr) -> u32 {
    match addr {
        IpAddr::V4(addr) => u32::from(addr),
        IpAddr::V6(addr) => u128::from(addr) as u32,
    }
}

/// Returns `addr` with `low_bits` as its last four bytes.
pub(crate) fn with_low_32_bits(addr: IpAddr, low_bits: u32) -> IpAddr {
    match addr {
        IpAddr::V4(_) => Ipv4Addr::from(low_bits).into(),
        IpAddr::V6(addr) => {
            Ipv6Addr::from(u128::from(addr) >> 32 << 32 | u128::from(low_bits)).into()
        }
    }
}

/// Length of the Ethernet header in bytes.
pub(crate) const ETHERNET_HEADER_LEN: usize = 14;

/// Returns the offset of the TCP or UDP header in a frame.
pub(crate) const fn transport_header_offset(family: Family) -> usize {
    match family {
        Family::V4 => ETHERNET_HEADER_LEN + 20,
        Family::V6 => ETHERNET_HEADER_LEN + 40,
    }
}
