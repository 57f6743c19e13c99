//! Builds a client's packet with its real interfaces, as netfilter sees it with Naru and without.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, SocketAddr},
};

use ipnet::IpNet;
use lb_common::Family;
use lb_linux::net::{
    NetworkSnapshot, Route, RouteKind, is_forwarding_off, look_up_packet_route,
    nftables::{EPHEMERAL_PORT, Interface, PacketKind, TracedPacket},
};
use lb_model::Frontend;

use crate::{
    host::links::HostInterfaces,
    options::{Options, interfaces::InterfaceSelector},
};

/// The facts about this host that a check needs.
#[derive(PartialEq)]
pub(super) struct Host {
    names_by_index: BTreeMap<u32, String>,
    /// The subnets of the interfaces, each with its interface's index.
    subnets: Vec<(u32, IpNet)>,
    /// The interfaces whose packets pass the programs, if only on a device below them.
    pub(super) served_interfaces: BTreeSet<u32>,
    pub(super) selectors: Vec<InterfaceSelector>,
    /// Whether Naru stands for a program such as HAProxy, and not for kube-proxy.
    pub(super) is_plain: bool,
}

impl Host {
    pub(super) fn describe_node(options: &Options, links: &HostInterfaces) -> Self {
        let attached = links.list_interfaces_with_programs();
        let upper = links
            .by_index
            .values()
            .filter_map(|link| match link.parent {
                Some(parent) if attached.contains(&parent) => Some(link.index),
                _ => link.master.filter(|_| attached.contains(&link.index)),
            });
        let names = links
            .by_index
            .values()
            .map(|link| (link.index, link.name.clone()));
        Self {
            names_by_index: names.collect(),
            subnets: attached
                .iter()
                .flat_map(|&index| {
                    links
                        .list_subnets_of(index)
                        .map(move |subnet| (index, subnet))
                })
                .collect(),
            served_interfaces: &upper.collect() | &attached,
            selectors: options.interfaces.clone(),
            is_plain: options.config_source.is_plain(),
        }
    }

    /// Describes a host on which an agent would serve every interface with an address.
    pub(super) fn describe_plain_host(snapshot: &NetworkSnapshot) -> Self {
        let addresses = snapshot.addresses.iter().filter(|address| address.global);
        Self {
            names_by_index: snapshot
                .links
                .values()
                .map(|link| (link.index, link.name.clone()))
                .collect(),
            subnets: addresses
                .clone()
                .filter_map(|address| {
                    Some((
                        address.interface,
                        IpNet::new(address.addr, address.prefix_len).ok()?,
                    ))
                })
                .collect(),
            served_interfaces: addresses.map(|address| address.interface).collect(),
            selectors: Vec::new(),
            is_plain: true,
        }
    }

    pub(super) fn is_on_link(&self, interface: u32, ip: IpAddr) -> bool {
        self.list_subnets(interface)
            .any(|subnet| subnet.contains(&ip))
    }

    pub(super) fn list_subnets(&self, interface: u32) -> impl Iterator<Item = IpNet> {
        let subnets = self.subnets.iter();
        subnets.filter_map(move |(index, subnet)| (*index == interface).then_some(*subnet))
    }

    pub(super) fn name_interface(&self, index: u32) -> Interface {
        let name = self.names_by_index.get(&index).cloned().unwrap_or_default();
        Interface { index, name }
    }

    /// Returns the interface by which a route leaves the host.
    pub(super) fn find_egress(&self, route: &Route) -> Option<Interface> {
        let index = route
            .egress_ifindex
            .filter(|_| route.kind != RouteKind::Local)?;
        Some(self.name_interface(index))
    }

    pub(super) fn look_up_egress(&self, destination: IpAddr) -> io::Result<Option<Interface>> {
        Ok(self.find_egress(&look_up_packet_route(None, destination, None)?))
    }

    /// Returns a client's first packet, on its way to a program of the host that listens at `frontend`.
    pub(super) fn build_packet_to_listener(
        &self,
        ingress: u32,
        sources: IpNet,
        frontend: &Frontend,
    ) -> TracedPacket {
        TracedPacket {
            ingress: Some(self.name_interface(ingress)),
            egress: None,
            sources,
            source_port: EPHEMERAL_PORT,
            destination: frontend.addr,
            dnat_to: None,
            protocol: frontend.protocol,
            kind: PacketKind::First,
        }
    }

    /// Returns `packet` as netfilter's own DNAT would send it to `backend`.
    pub(super) fn translate_like_kube_proxy(
        &self,
        packet: &TracedPacket,
        backend: SocketAddr,
    ) -> io::Result<TracedPacket> {
        Ok(TracedPacket {
            egress: self.look_up_egress(backend.ip())?,
            dnat_to: Some(backend),
            ..packet.clone()
        })
    }
}

/// Returns whether the kernel would drop `packet` because IP forwarding is off.
pub(super) fn lacks_forwarding(packet: &TracedPacket) -> bool {
    match (&packet.ingress, &packet.egress, packet.destination) {
        (Some(ingress), Some(_), SocketAddr::V4(_)) => is_forwarding_off(Family::V4, &ingress.name),
        (Some(_), Some(_), SocketAddr::V6(_)) => is_forwarding_off(Family::V6, "all"),
        _ => false,
    }
}
