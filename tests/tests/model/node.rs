//! The reference model's view of the node under test: which node owns an address, and how packets
//! are routed.

use std::net::{IpAddr, Ipv6Addr};

pub(crate) use crate::common::node::{
    DEVICES, Device, LOCAL_POD_HOSTS, find_device, host_in_subnet,
};
use crate::common::{
    node::{PEER_NODES, RESOLVED_NEIGHBOURS, neighbour_mac},
    veths::RESOLVED_PODS,
};

/// The result of a route lookup: the egress interface and the next hop.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Route {
    pub(crate) device: &'static Device,
    /// The next hop's MAC address, if the kernel has a neighbour entry for it.
    pub(crate) next_hop_mac: Option<[u8; 6]>,
}

/// The reason why a route lookup fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RouteError {
    /// IP forwarding is disabled on the ingress interface.
    ForwardingOff,
    /// The destination has no route, or is one of the host's own addresses.
    NoRoute,
}

pub(crate) fn is_host_address(ip: IpAddr) -> bool {
    DEVICES
        .iter()
        .any(|device| ip == IpAddr::V4(device.ipv4_addr) || ip == IpAddr::V6(device.ipv6_addr))
}

/// Returns whether `ip` belongs to a pod on this node.
pub(crate) fn is_local_pod(ip: IpAddr) -> bool {
    LOCAL_POD_HOSTS.clone().any(|n| {
        let pods = find_device("pods");
        ip == host_in_subnet(pods, n, false) || ip == host_in_subnet(pods, n, true)
    })
}

/// Returns the name and on-link IPv4 address of the node that hosts a remote address. Each peer
/// hosts its own address. Host 103 on the uplink belongs to no node. All other addresses belong to
/// the peer that does not answer ARP.
pub(crate) fn peer_hosting(ip: IpAddr) -> Option<(&'static str, IpAddr)> {
    let ip_is_host = |device, n| ip == host_in_subnet(find_device(device), n, ip.is_ipv6());
    let mut peers = PEER_NODES.into_iter();
    let (name, device, n) = peers
        .find(|(_, device, n)| ip_is_host(device, *n))
        .unwrap_or(PEER_NODES[1]);
    let has_node = !ip_is_host("uplink", 103);
    has_node.then(|| (name, host_in_subnet(find_device(device), n, false)))
}

/// Returns the address of the node that previously owned `vip`. Host 12 on the uplink came from a
/// reachable peer, and the node's own addresses from the peer that does not answer ARP. Other VIPs
/// have no previous owner.
pub(crate) fn previous_owner_of(vip: IpAddr) -> Option<IpAddr> {
    let uplink = find_device("uplink");
    let vip_is_host = |n: u8| vip == host_in_subnet(uplink, n, vip.is_ipv6());
    if vip_is_host(12) {
        Some(host_in_subnet(uplink, 102, false))
    } else if is_host_address(vip) {
        Some(host_in_subnet(uplink, 250, vip.is_ipv6()))
    } else {
        None
    }
}

/// Returns the addresses that services may have as their cluster IPs.
pub(crate) fn cluster_ips(v6: bool) -> impl Iterator<Item = IpAddr> {
    (1..=5).map(move |n| match v6 {
        true => IpAddr::from([0xfd00, 0x96, 0, 0, 0, 0, 0, n.into()]),
        false => IpAddr::from([10, 96, 0, n]),
    })
}

/// Returns the addresses that frontends may use: two dedicated VIPs and two of the host's own
/// addresses.
pub(crate) fn candidate_vips(v6: bool) -> [IpAddr; 4] {
    let (uplink, east) = (find_device("uplink"), find_device("east"));
    let own_addr = |device: &Device| match v6 {
        true => device.ipv6_addr.into(),
        false => device.ipv4_addr.into(),
    };
    [
        host_in_subnet(uplink, 11, v6),
        host_in_subnet(uplink, 12, v6),
        own_addr(uplink),
        own_addr(east),
    ]
}

fn host_in_alias_prefix(n: u8, v6: bool) -> IpAddr {
    match v6 {
        true => IpAddr::from([0x100, 0, 0, 0, 0, 0, 0x6e61, n.into()]),
        false => IpAddr::from([247, 78, 0, n]),
    }
}

/// Returns whether `ip` is in 247.78.0.0/16 or 100::6e61:0/112.
pub(crate) fn is_alias(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.octets()[..2] == [247, 78],
        IpAddr::V6(ip) => ip.segments()[..7] == [0x100, 0, 0, 0, 0, 0, 0x6e61],
    }
}

/// Returns the client address that a backend without a veth sees for the node.
pub(crate) fn hairpin_source(v6: bool) -> IpAddr {
    host_in_alias_prefix(2, v6)
}

/// Returns each alias with the address that it stands for. All addresses of frontends have one.
pub(crate) fn aliases(v6: bool) -> impl Iterator<Item = (IpAddr, IpAddr)> {
    let aliases = (11..).step_by(2).map(move |n| host_in_alias_prefix(n, v6));
    aliases.zip(cluster_ips(v6).chain(candidate_vips(v6)))
}

pub(crate) fn alias_of(ip: IpAddr) -> IpAddr {
    let found = aliases(ip.is_ipv6()).find(|(_, addr)| *addr == ip);
    found.expect("no frontend has this address").0
}

pub(crate) fn resolve_alias(ip: IpAddr) -> Option<IpAddr> {
    let found = aliases(ip.is_ipv6()).find(|(alias, _)| *alias == ip);
    found.map(|(_, addr)| addr)
}

/// Returns whether `ip` is a link-local, loopback or multicast IPv6 address, which routers do not
/// forward (RFC 4291 section 2.5.6).
pub(crate) fn is_unforwardable(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(_) => false,
        IpAddr::V6(ip) => {
            ip.is_unicast_link_local() || ip.is_multicast() || ip == Ipv6Addr::LOCALHOST
        }
    }
}

/// Models the kernel's FIB lookup for a packet that arrived on `ingress`.
pub(crate) fn lookup_route(
    ingress: &Device,
    src: IpAddr,
    dst: IpAddr,
) -> Result<Route, RouteError> {
    if is_unforwardable(src) || is_unforwardable(dst) {
        return Err(RouteError::NoRoute);
    }
    if !ingress.forwarding_enabled {
        return Err(RouteError::ForwardingOff);
    }
    let on_link = |device: &&Device| match dst {
        IpAddr::V4(dst) => {
            let last = dst.octets()[3];
            dst.octets()[..3] == device.ipv4_addr.octets()[..3] && last != 255
        }
        // Interface identifier 0 is the subnet-router anycast address, which is local to this node
        // too.
        IpAddr::V6(dst) => {
            dst.segments()[..4] == device.ipv6_addr.segments()[..4] && dst.segments()[4..] != [0; 4]
        }
    };
    let device = DEVICES
        .iter()
        .find(on_link)
        .filter(|_| !is_host_address(dst))
        .ok_or(RouteError::NoRoute)?;
    let resolved_hosts: &[u8] = match device.name {
        "pods" => &RESOLVED_PODS,
        _ => &RESOLVED_NEIGHBOURS,
    };
    let mut resolved_hosts = resolved_hosts.iter().copied();
    let resolved_host = resolved_hosts.find(|&n| dst == host_in_subnet(device, n, dst.is_ipv6()));
    Ok(Route {
        device,
        next_hop_mac: resolved_host.map(|n| neighbour_mac(device, n)),
    })
}
