//! Creates and deletes the veth pair `naru-node` and `naru-peer`, through which the node's own processes
//! reach services. See [`lb_common::internal`].
//!
//! The aliases are routed to `lo`, where a program diverts their packets to this pair. The packets
//! of a socket that names its interface, as systemd-resolved does, are diverted as they leave the
//! node.

use std::{
    io,
    net::{IpAddr, Ipv4Addr},
    path::Path,
};

use lb_common::{
    Family,
    internal::{
        ALIAS_HOST_BITS, HostTrafficVethPair, LOOPBACK_IFINDEX, NODE_VETH_MAC,
        frontend_alias_prefix, snat_addr_for_host_process_flows,
    },
};
use nix::{
    libc::{EAFNOSUPPORT, EOPNOTSUPP, ESRCH},
    net::if_::{if_indextoname, if_nametoindex},
};
use rtnetlink::{
    AddressMessageBuilder, LinkMessageBuilder, LinkUnspec, LinkVeth, RouteMessageBuilder,
    packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE, NLM_F_REQUEST},
    packet_route::{
        RouteNetlinkMessage,
        address::AddressScope,
        link::{InfoData, InfoVeth},
        route::{RouteAttribute, RouteMetric, RouteScope, RouteType},
    },
    sys::protocols::NETLINK_ROUTE,
};

use super::{
    blocking_request::send_blocking_request,
    forwarding::has_value,
    ipv4_settings::{Ipv4Setting, write_ipv4_setting},
    query_link,
};

/// The name of the veth end into which the packets of the node's own processes are diverted.
const STACK_END: &str = "naru-node";
/// The name of the veth end whose TC ingress program translates the packets of the node's own
/// processes.
const TRANSLATING_END: &str = "naru-peer";
/// The MTU of both ends of the veth pair. It is large enough for any reply from a backend. The size of
/// requests is limited by the MTU of the routes instead.
const DEVICE_MTU: u32 = 65_535;
/// The IPv4 address of the interface `naru-node`. It needs one, because the reverse path filter is
/// always strict on an interface without an address. This is a loopback address, because programs that
/// look for the node's address mostly ignore those.
const STACK_END_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 78, 0, 1);
/// The interface indices of which `naru-node` takes the first free one, so that `hostname -I` lists its
/// address after the host's. The kernel lists by index, and before Linux 6.9 by its lowest byte. Some programs
/// store an index in 16 bits.
const STACK_END_INDICES: [u32; 3] = [0xfeff, 0xfdff, 0xfcff];
/// The value of `rp_filter` that accepts any source for which there is a route.
const LOOSE_REVERSE_PATH_FILTER: u32 = 2;

/// The settings of the route to one family's aliases: the addresses that the node's own sockets use in
/// place of frontend addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FrontendAliasRoute {
    /// The source address of the node's packets.
    pub source: IpAddr,
    /// The route's MTU: the size of the largest packet that can reach every backend.
    pub mtu: u32,
}

/// Returns whether `name` is the name of either end of Naru's veth pair for the node's own processes.
pub(super) fn is_node_veth_name(name: &str) -> bool {
    [STACK_END, TRANSLATING_END].contains(&name)
}

/// Returns the interface indices of Naru's veth pair for the node's own processes, if it exists in this
/// network namespace.
pub fn find_node_veth() -> Option<HostTrafficVethPair> {
    Some(HostTrafficVethPair {
        host_stack_end_ifindex: if_nametoindex(STACK_END).ok()?,
        nat_end_ifindex: if_nametoindex(TRANSLATING_END).ok()?,
    })
}

/// Returns whether the pair is as [`configure_node_veth`] leaves it. udev applies `net.ipv4.conf.*.rp_filter` to each new
/// interface after that, and a strict filter drops a reply whose source is routed elsewhere.
///
/// # Errors
///
/// Fails if the kernel cannot be asked.
pub fn is_node_veth_configured() -> io::Result<bool> {
    let Some(veth) = find_node_veth() else {
        return Ok(false);
    };
    // A veth has a carrier while both ends are up.
    let link = query_link(veth.host_stack_end_ifindex)?;
    let filter = format!("/proc/sys/net/ipv4/conf/{STACK_END}/rp_filter");
    Ok(link.is_some_and(|link| link.carrier) && !has_value(Path::new(&filter), "1"))
}

/// Creates the veth pair through which the node's own processes reach services, unless it exists, and
/// brings it up.
///
/// # Errors
///
/// Fails if the kernel rejects a request, for example because it has no veth driver.
pub fn configure_node_veth() -> io::Result<HostTrafficVethPair> {
    if find_node_veth().is_none() {
        create_veth_pair()?;
    }
    let veth = find_node_veth().ok_or(io::ErrorKind::NotFound)?;
    for index in [veth.host_stack_end_ifindex, veth.nat_end_ifindex] {
        // The FIB lookups of the kernel program need forwarding on the interface of a packet.
        write_ipv4_setting(index, Ipv4Setting::Forwarding, 1)?;
        write_ipv4_setting(
            index,
            Ipv4Setting::ReversePathFilter,
            LOOSE_REVERSE_PATH_FILTER,
        )?;
        let link = LinkUnspec::new_with_index(index).up();
        send_route_request(0, RouteNetlinkMessage::SetLink(link.build()))?;
    }
    Ok(veth)
}

fn add_stack_end_address(veth: HostTrafficVethPair) -> io::Result<()> {
    let mut address = AddressMessageBuilder::<Ipv4Addr>::new()
        .index(veth.host_stack_end_ifindex)
        .address(STACK_END_ADDRESS, 32)
        .build();
    address.header.scope = AddressScope::Host;
    send_route_request(
        NLM_F_CREATE | NLM_F_REPLACE,
        RouteNetlinkMessage::NewAddress(address),
    )
}

/// Deletes the veth pair through which the node's own processes reach services. The kernel deletes the
/// routes through it too.
///
/// # Errors
///
/// Fails if the kernel rejects the request.
pub fn delete_node_veth(veth: HostTrafficVethPair) -> io::Result<()> {
    let link = LinkUnspec::new_with_index(veth.host_stack_end_ifindex).build();
    send_route_request(0, RouteNetlinkMessage::DelLink(link))
}

fn create_veth_pair() -> io::Result<()> {
    // Without ARP, an interface addresses its frames to its own MAC address, which the peer shares.
    fn configure_veth_end<T>(end: LinkMessageBuilder<T>) -> LinkMessageBuilder<T> {
        let end = end.address(NODE_VETH_MAC.to_vec()).mtu(DEVICE_MTU);
        end.arp(false).multicast(false)
    }
    let peer = configure_veth_end(LinkUnspec::new_with_name(TRANSLATING_END)).build();
    let is_free = |index: &u32| if_indextoname(*index).unwrap_or_default().is_empty();
    // With the index 0, the kernel chooses one.
    let index = STACK_END_INDICES.into_iter().find(is_free).unwrap_or(0);
    let pair = configure_veth_end(LinkVeth::new(STACK_END, TRANSLATING_END))
        .index(index)
        .set_info_data(InfoData::Veth(InfoVeth::Peer(peer)));
    send_route_request(
        NLM_F_CREATE | NLM_F_EXCL,
        RouteNetlinkMessage::NewLink(pair.build()),
    )
}

/// Adds or replaces the two routes of one address family that the node's own processes need to reach
/// services. The first leads the aliases (the addresses that sockets use in place of frontend
/// addresses) to the loopback interface. The second leads the hairpin SNAT address to `veth`. Flows get
/// that address as their source if their replies would otherwise pass none of Naru's BPF programs.
///
/// # Errors
///
/// Fails if the kernel rejects a request.
pub fn install_frontend_alias_and_hairpin_routes(
    route: &FrontendAliasRoute,
    veth: HostTrafficVethPair,
) -> io::Result<()> {
    let family = Family::of(route.source);
    // Until the host has an IPv4 address of its own, this one would be listed first.
    if family == Family::V4 {
        add_stack_end_address(veth)?;
    }
    let to_hairpin_source = build_route(
        snat_addr_for_host_process_flows(family).to_ip(),
        0,
        veth.host_stack_end_ifindex,
    )?;
    for builder in [to_hairpin_source, build_route_to_frontend_aliases(family)?] {
        let builder = builder.pref_source(route.source);
        let mut message = builder.map_err(io::Error::other)?.build();
        let metrics = RouteAttribute::Metrics(vec![RouteMetric::Mtu(route.mtu)]);
        message.attributes.push(metrics);
        send_route_request(
            NLM_F_CREATE | NLM_F_REPLACE,
            RouteNetlinkMessage::NewRoute(message),
        )?;
    }
    Ok(())
}

/// Deletes the routes that lead the aliases (the addresses that the node's sockets use in place of
/// frontends) to the loopback interface, if there are any.
///
/// # Errors
///
/// Fails if the kernel rejects a request.
pub fn delete_frontend_alias_routes() -> io::Result<()> {
    for family in [Family::V4, Family::V6] {
        let message =
            RouteNetlinkMessage::DelRoute(build_route_to_frontend_aliases(family)?.build());
        if let Err(error) = send_route_request(0, message)
            && !matches!(
                error.raw_os_error(),
                Some(ESRCH | EAFNOSUPPORT | EOPNOTSUPP)
            )
        {
            return Err(error);
        }
    }
    Ok(())
}

fn build_route_to_frontend_aliases(family: Family) -> io::Result<RouteMessageBuilder<IpAddr>> {
    let route = build_route(
        frontend_alias_prefix(family).to_ip(),
        ALIAS_HOST_BITS,
        LOOPBACK_IFINDEX,
    )?;
    Ok(match family {
        Family::V4 => route,
        // IPv6 turns a unicast route to the loopback interface into one that rejects packets.
        Family::V6 => route.kind(RouteType::Local),
    })
}

fn build_route(
    prefix: IpAddr,
    host_bits: u8,
    ifindex: u32,
) -> io::Result<RouteMessageBuilder<IpAddr>> {
    let address_bits = if prefix.is_ipv4() { 32 } else { 128 };
    let route = RouteMessageBuilder::<IpAddr>::new()
        .destination_prefix(prefix, address_bits - host_bits)
        .map_err(io::Error::other)?;
    Ok(route.output_interface(ifindex).scope(RouteScope::Link))
}

fn send_route_request(flags: u16, message: RouteNetlinkMessage) -> io::Result<()> {
    send_blocking_request(NETLINK_ROUTE, NLM_F_REQUEST | NLM_F_ACK | flags, message).map(drop)
}
