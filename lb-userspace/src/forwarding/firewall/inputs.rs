//! The facts about the host and its frontends that a review of the rules needs.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

use ipnet::IpNet;
use lb_common::{AddressRoles, ForwardingMode, Frontend, NodePortState, Protocol};
use lb_compile::image::MapImage;
use lb_linux::net::{
    NetworkSnapshot,
    nftables::{EPHEMERAL_PORT, Interface, PacketKind, Sources, TracedPacket},
};

use crate::{
    host::links::HostInterfaces,
    options::{Options, interfaces::is_discovery_enabled},
};

/// The host's interfaces.
#[derive(Clone, Default, PartialEq)]
pub(super) struct HostFacts {
    /// The interfaces on which clients may arrive.
    pub(super) ingresses: Vec<Ingress>,
    /// The interfaces that have the programs, or are about to get them.
    pub(super) with_programs: BTreeSet<u32>,
    /// The interfaces whose kind shows that they lead to no pod, such as a card or a VPN.
    pub(super) without_pods: BTreeSet<u32>,
    /// The subnets of the interfaces that `--interface` leaves without the programs.
    pub(super) subnets_without_programs: Vec<IpNet>,
}

/// An interface on which netfilter may see a client.
#[derive(Clone, PartialEq)]
pub(super) struct Ingress {
    pub(super) interface: Interface,
    /// The interface's addresses, each with its prefix length.
    pub(super) subnets: Vec<IpNet>,
    /// The index under which the programs see its packets, which is the parent's for most VLANs. `None` if it only
    /// carries the packets of other interfaces.
    pub(super) index_in_programs: Option<u32>,
    /// Whether it is an uplink or leads to a subnet of clients, unlike a VPN or the pod network.
    pub(super) faces_clients: bool,
}

/// A frontend that Naru forwards.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct ServedFrontend {
    pub(super) key: Frontend,
    /// Whether its address is a virtual IP that the host lacks.
    pub(super) is_virtual: bool,
    /// A backend whose packets do not pass the host's stack. Its port is 0 if it is the frontend's.
    pub(super) remote_backend: Option<SocketAddr>,
}

impl HostFacts {
    pub(super) fn collect(
        options: &Options,
        snapshot: &NetworkSnapshot,
        links: &HostInterfaces,
    ) -> Self {
        let selected = BTreeSet::from_iter(links.interfaces_selected_for_attachment());
        let with_programs = BTreeSet::from_iter(links.list_wanted_interfaces());
        let mut subnets_by_index =
            BTreeMap::from_iter(selected.iter().map(|index| (*index, Vec::new())));
        for address in snapshot.addresses.iter().filter(|address| address.global) {
            let subnet = IpNet::new(address.addr, address.prefix_len);
            subnets_by_index
                .entry(address.interface)
                .or_default()
                .extend(subnet);
        }
        let left_out = subnets_by_index.iter().filter(|(index, _)| {
            !is_discovery_enabled(&options.interfaces) && !selected.contains(index)
        });
        let subnets_without_programs = left_out.flat_map(|(_, subnets)| subnets).copied().collect();
        let parents = BTreeSet::from_iter(snapshot.links.values().filter_map(|link| link.parent));
        let ingresses = subnets_by_index.into_iter().filter_map(|(index, subnets)| {
            let link = snapshot.links.get(&index).filter(|link| !link.loopback)?;
            let is_carrier =
                subnets.is_empty() && (link.master.is_some() || parents.contains(&index));
            let served = link
                .parent
                .filter(|_| !with_programs.contains(&index))
                .unwrap_or(index);
            Some(Ingress {
                interface: Interface {
                    index,
                    name: link.name.clone(),
                },
                subnets,
                index_in_programs: (!is_carrier).then_some(served),
                faces_clients: links.is_client_facing(served),
            })
        });
        Self {
            ingresses: ingresses.collect(),
            with_programs,
            without_pods: snapshot.list_non_pod_interfaces_with_address().collect(),
            subnets_without_programs,
        }
    }
}

impl Ingress {
    /// Returns the addresses in the interface's subnets of the family of `ip`.
    pub(super) fn list_neighbours(&self, ip: IpAddr) -> Sources {
        let subnets = self
            .subnets
            .iter()
            .filter(|subnet| subnet.addr().is_ipv4() == ip.is_ipv4());
        subnets.map(|subnet| Sources::from(*subnet)).collect()
    }
}

impl ServedFrontend {
    /// Lists the frontends in `maps`. Only with `needs_backends` does it search their slots.
    pub(super) fn list(
        maps: &MapImage,
        host_addresses: &BTreeSet<IpAddr>,
        needs_backends: bool,
    ) -> Vec<Self> {
        let mut backend_by_service = BTreeMap::new();
        // The clients of a frontend that is left to kube-proxy meet the firewall anyway.
        let forwarded = (maps.frontends.iter())
            .filter(|(key, _)| maps.node_ports.get(*key) != Some(&NodePortState::DRAINING));
        let frontends = forwarded.map(|(key, value)| {
            let service = value.service_index();
            let find_backend = || {
                *(backend_by_service.entry(service))
                    .or_insert_with(|| find_remote_backend(maps, service))
            };
            Self {
                key: *key,
                is_virtual: is_virtual(key, maps, host_addresses),
                remote_backend: needs_backends.then(find_backend).flatten(),
            }
        });
        frontends.collect()
    }

    pub(super) fn ip(&self) -> IpAddr {
        self.key.addr.to_ip()
    }

    /// Returns the first packet of a client on `ingress`. That of a port range has the port 0, which stands for all.
    pub(super) fn build_first_packet(&self, ingress: &Ingress) -> TracedPacket {
        let port = if self.key.is_range() {
            0
        } else {
            self.key.port.get()
        };
        TracedPacket {
            ingress: Some(ingress.interface.clone()),
            egress: None,
            sources: IpNet::new_assert(self.ip(), 0).trunc(),
            source_port: EPHEMERAL_PORT,
            destination: (self.ip(), port).into(),
            dnat_to: None,
            protocol: Protocol::from_number(self.key.protocol).unwrap_or(Protocol::Tcp),
            kind: PacketKind::First,
        }
    }
}

/// Returns whether the address of `frontend` is a virtual IP that the host lacks.
pub(super) fn is_virtual(
    frontend: &Frontend,
    maps: &MapImage,
    host_addresses: &BTreeSet<IpAddr>,
) -> bool {
    let roles = maps.addresses.get(&frontend.addr);
    roles.is_some_and(|roles| !roles.contains(AddressRoles::HOST))
        && !host_addresses.contains(&frontend.addr.to_ip())
}

fn find_remote_backend(maps: &MapImage, service: u32) -> Option<SocketAddr> {
    let slots = maps.list_slots_of_service(service).iter();
    let mut backends = slots.filter_map(|slot| maps.backends.get(&slot.current_backend().index()));
    let backend = backends.find(|backend| {
        backend.mode() != ForwardingMode::Local && !backend.addr.to_ip().is_loopback()
    })?;
    Some((backend.addr.to_ip(), backend.port.get()).into())
}
