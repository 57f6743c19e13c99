//! A point-in-time snapshot of the kernel's links and addresses, as plain data.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    ops::RangeInclusive,
};

use ipnet::IpNet;
use lb_model::{DeviceFacts, InterfacePrefixes, Mac, NodeFacts, Snat, ipv6_slash64_prefix};
use rtnetlink::packet_route::{
    address::{AddressAttribute, AddressFlags, AddressMessage, AddressScope},
    link::{
        InfoBridge, InfoData, InfoKind, InfoVlan, InfoVxlan, LinkAttribute, LinkFlags, LinkInfo,
        LinkLayerType, LinkMessage, LinkXdp, XdpAttached,
    },
};

use super::{NetError, Result};

/// The links and addresses of this network namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NetworkSnapshot {
    /// The links, keyed by interface index.
    pub links: BTreeMap<u32, Link>,
    /// The addresses of all links, in the kernel's order of preference.
    pub addresses: Vec<Address>,
}

/// One network interface.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Link {
    /// The interface index, which is unique in this namespace while the interface exists.
    pub index: u32,
    /// The interface name. It can change while the index stays the same.
    pub name: String,
    /// The MAC address, or `None` for a device that is not Ethernet, such as a layer 3 tunnel.
    pub mac: Option<Mac>,
    /// The MTU in bytes, excluding the Ethernet header.
    pub mtu: u32,
    /// Whether the interface is administratively up (IFF_UP).
    pub up: bool,
    /// Whether the interface has a carrier (IFF_LOWER_UP).
    pub carrier: bool,
    /// The number of carrier changes. It reveals a link flap that ended between two snapshots.
    pub carrier_changes: u32,
    /// Whether the interface supports broadcast (IFF_BROADCAST).
    pub broadcast: bool,
    /// Whether the interface supports multicast (IFF_MULTICAST).
    pub multicast: bool,
    /// Whether ARP and NDP are disabled on the interface (IFF_NOARP).
    pub noarp: bool,
    /// Whether this is the loopback device.
    pub loopback: bool,
    /// The device type, such as veth, bond or bridge.
    pub kind: LinkKind,
    /// The index of the bridge, bond or VRF that this interface is a port of.
    pub master: Option<u32>,
    /// The index of the interface that a [`LinkKind::Stacked`] device is on top of, if that is in
    /// this namespace.
    pub parent: Option<u32>,
    /// The VLAN ID of a VLAN device.
    pub vlan_id: Option<u16>,
    /// Whether this is a bridge with `vlan_filtering`.
    pub filters_vlans: bool,
    /// Whether a native or generic XDP program is attached, which prevents attaching another.
    pub has_xdp_program: bool,
    /// Whether this is a veth whose peer is in another network namespace, usually a pod's.
    pub is_veth_to_other_netns: bool,
    /// Whether pod networks connect their pods with this type of device: veth, netkit or Open vSwitch.
    pub is_pod_interface_type: bool,
    /// Whether the interface has a qdisc other than `noqueue`, whose ordering or rate limit someone
    /// may rely on.
    pub has_qdisc_other_than_noqueue: bool,
    /// Whether this is a VXLAN device without learning or a default remote, so that its peers are
    /// configured one by one.
    pub is_vxlan_with_static_peers: bool,
    /// The properties of a network card. Netlink does not report them, so they are empty until
    /// `identify_cards` has filled them in.
    pub card: Card,
}

/// The properties of a network card that decide whether native XDP suits it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Card {
    /// The name that `ethtool -i` shows.
    pub driver: String,
    /// The negotiated speed in Mbit/s, if the link is up and its driver reports one.
    pub speed_mbps: Option<u32>,
    /// Whether the driver accepts an MTU under native XDP at which it drops the large frames.
    pub drops_large_frames_under_xdp: bool,
}

/// The configured source addresses and ports for `nat` flows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnatConfig {
    /// Addresses reserved for SNAT. Each is used on the interfaces whose subnet contains it.
    pub dedicated_addresses: Vec<IpAddr>,
    /// The ports that SNAT may use on the host's own address, on interfaces without a dedicated
    /// address.
    pub ports_on_host_address: RangeInclusive<u16>,
}

impl Default for SnatConfig {
    fn default() -> Self {
        Self {
            dedicated_addresses: Vec::new(),
            ports_on_host_address: lb_common::config::DEFAULT_SNAT_PORTS,
        }
    }
}

/// The device types that Naru treats differently.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LinkKind {
    /// A physical network card, or any type not listed here.
    #[default]
    Other,
    /// One end of a veth pair. Packets from the peer may be GSO aggregates, and their checksums may
    /// be incomplete because of checksum offload.
    Veth,
    /// A bond, which aggregates several interfaces.
    Bond,
    /// A VXLAN or Geneve tunnel, whose outer packets the kernel fragments if they are too large.
    UdpTunnel,
    /// A VRF device, which gives its ports a separate routing table.
    Vrf,
    /// A Linux bridge.
    Bridge,
    /// A dummy or ifb device, which can hold addresses but leads to no other machine.
    Dummy,
    /// A tun, tap or netkit device: a process, virtual machine or pod is at the other end.
    TapOrNetkit,
    /// Any other tunnel with an Ethernet header: gretap, ERSPAN.
    OtherTunnel,
    /// A virtual interface on top of others: VLAN, macvlan, ipvlan, team, MACsec.
    Stacked,
}

/// One address of an interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Address {
    /// The index of the interface that has the address.
    pub interface: u32,
    /// The local address. On a point-to-point link this is not the peer's address.
    pub addr: IpAddr,
    /// The prefix length of the subnet, in bits.
    pub prefix_len: u8,
    /// Whether the address has global scope.
    pub global: bool,
    /// Whether the address is secondary (IPv4) or temporary (IPv6). A primary address is preferred
    /// as a source.
    pub secondary: bool,
    /// Whether the address can be the source of new flows: it is not deprecated or tentative, and
    /// has not failed duplicate address detection.
    pub is_usable_as_source: bool,
    /// The time at which the address was added, in hundredths of a second since boot.
    pub created_at_uptime_centisecs: u32,
    /// Whether the only router of the link has since advertised another prefix, and not this address's.
    pub is_abandoned_by_router: bool,
}

// === impl NetworkSnapshot ===

impl NetworkSnapshot {
    /// Returns the addresses of all interfaces, including loopback.
    pub fn host_addresses(&self) -> BTreeSet<IpAddr> {
        self.addresses.iter().map(|address| address.addr).collect()
    }

    /// Returns the addresses of all interfaces, each with the prefix length of its subnet.
    pub fn list_host_networks(&self) -> Vec<IpNet> {
        let addresses = self.addresses.iter();
        addresses
            .filter_map(|address| IpNet::new(address.addr, address.prefix_len).ok())
            .collect()
    }

    /// Returns the host's global-scope addresses. If `networks` is not empty, returns only those
    /// within it.
    pub fn global_addresses(&self, networks: &[IpNet]) -> BTreeSet<IpAddr> {
        let within =
            |addr: &IpAddr| networks.is_empty() || networks.iter().any(|net| net.contains(addr));
        let global = self.addresses.iter().filter(|address| address.global);
        global.map(|address| address.addr).filter(within).collect()
    }

    /// Returns the network and broadcast address of each IPv4 subnet of the host, each with a
    /// message that explains why no host can use it.
    pub fn network_and_broadcast_addresses(&self) -> BTreeMap<IpAddr, String> {
        let networks = self.addresses.iter();
        let networks =
            networks.filter_map(|address| IpNet::new(address.addr, address.prefix_len).ok());
        // In a /31 subnet both addresses are host addresses (RFC 3021).
        let networks =
            networks.filter(|subnet| subnet.addr().is_ipv4() && subnet.prefix_len() < 31);
        let reserved = networks.flat_map(|subnet| {
            let network = subnet.trunc();
            let reason = |kind| format!("it is the {kind} address of {network}");
            [
                (network.addr(), reason("network")),
                (network.broadcast(), reason("broadcast")),
            ]
        });
        reserved.collect()
    }

    /// Returns the interface's source address for new outgoing flows: the first usable global
    /// address, preferring primary to secondary addresses.
    pub fn preferred_source_address(&self, interface: u32, ipv6: bool) -> Option<IpAddr> {
        self.select_source_address(interface, ipv6, &BTreeSet::new())
    }

    /// Returns the interface's source address for new flows as [`Self::preferred_source_address`] does,
    /// but prefers an IPv6 address in the same prefix as one of `route_sources`. Those are the source
    /// addresses that the kernel has selected for routes (RFC 6724). A connection to a unique local
    /// address thus does not depend on the prefix that the Internet provider assigns.
    fn select_source_address(
        &self,
        interface: u32,
        ipv6: bool,
        route_sources: &BTreeSet<IpAddr>,
    ) -> Option<IpAddr> {
        let suits_routes = |address: &Address| {
            let prefix = IpNet::new(address.addr, address.prefix_len);
            ipv6 && prefix.is_ok_and(|prefix| route_sources.iter().any(|ip| prefix.contains(ip)))
        };
        self.addresses
            .iter()
            .filter(|address| address.interface == interface && address.addr.is_ipv6() == ipv6)
            .filter(|address| address.global && address.is_usable_as_source)
            .min_by_key(|address| (address.secondary, !suits_routes(address)))
            .map(|address| address.addr)
    }

    /// Returns the IPv6 prefixes of every interface. The newest prefix that is not deprecated or abandoned
    /// comes first, because a router that reboots with a new prefix often does not withdraw the old one
    /// (RFC 8978).
    pub fn ipv6_prefixes(&self) -> InterfacePrefixes {
        let names = self
            .links
            .values()
            .map(|link| (link.name.clone(), Vec::new()));
        let mut prefixes_by_interface: InterfacePrefixes = names.collect();
        let mut addresses: Vec<_> = self
            .addresses
            .iter()
            .filter(|address| address.global)
            .collect();
        let is_unique_local =
            |ip| ipv6_slash64_prefix(ip).is_some_and(|prefix| prefix.is_unique_local());
        addresses.sort_by_key(|address| {
            (
                is_unique_local(address.addr),
                !address.is_usable_as_source,
                address.secondary,
                address.is_abandoned_by_router,
                Reverse(address.created_at_uptime_centisecs),
            )
        });
        for address in addresses {
            if let Some(prefix) = ipv6_slash64_prefix(address.addr)
                && let Some(link) = self.links.get(&address.interface)
                && let Some(prefixes) = prefixes_by_interface
                    .get_mut(&link.name)
                    .filter(|prefixes| !prefixes.contains(&prefix))
            {
                prefixes.push(prefix);
            }
        }
        prefixes_by_interface
    }

    /// Returns the addresses of each VRF, by name, as (interface index, address). Each interface
    /// contributes at most one address per family.
    pub fn vrf_addresses(&self) -> BTreeMap<String, Vec<(u32, IpAddr)>> {
        let vrfs = self
            .links
            .values()
            .filter(|link| link.kind == LinkKind::Vrf);
        let vrfs = vrfs.map(|vrf| {
            let is_member =
                |link: &&Link| link.index == vrf.index || link.master == Some(vrf.index);
            let members = self.links.values().filter(is_member).map(|link| link.index);
            (vrf.name.clone(), self.preferred_source_addresses(members))
        });
        vrfs.collect()
    }

    /// Returns the preferred IPv4 and IPv6 address of each of `interfaces`, as (interface index,
    /// address).
    pub fn preferred_source_addresses(
        &self,
        interfaces: impl Iterator<Item = u32>,
    ) -> Vec<(u32, IpAddr)> {
        let addresses = interfaces.flat_map(|index| {
            let for_family = move |ipv6| Some((index, self.preferred_source_address(index, ipv6)?));
            [for_family(false), for_family(true)]
        });
        addresses.flatten().collect()
    }

    /// Returns the SNAT source for flows that leave through an interface: a dedicated address in
    /// one of its subnets, or else its own address.
    fn select_snat_source(
        &self,
        interface: u32,
        ipv6: bool,
        config: &SnatConfig,
        route_sources: &BTreeSet<IpAddr>,
    ) -> Option<Snat> {
        let on_link = |ip: &&IpAddr| ip.is_ipv6() == ipv6 && self.is_on_link(interface, **ip);
        let dedicated = config.dedicated_addresses.iter().find(on_link);
        match dedicated {
            Some(&addr) => Some(Snat::on_dedicated_address(addr)),
            None => {
                let addr = self.select_source_address(interface, ipv6, route_sources)?;
                Some(Snat::on_host_address(
                    addr,
                    config.ports_on_host_address.clone(),
                ))
            }
        }
    }

    /// Whether `ip` is in one of the interface's global subnets.
    pub fn is_on_link(&self, interface: u32, ip: IpAddr) -> bool {
        let mut addresses = self
            .addresses
            .iter()
            .filter(|address| address.interface == interface);
        addresses.any(|address| {
            let net = IpNet::new(address.addr, address.prefix_len);
            address.global && net.is_ok_and(|net| net.contains(&ip))
        })
    }

    /// Returns the interface called `name`.
    ///
    /// # Errors
    ///
    /// Returns [`NetError::NoSuchInterface`], which lists the existing interfaces.
    pub fn link_named(&self, name: &str) -> Result<&Link> {
        self.links
            .values()
            .find(|link| link.name == name)
            .ok_or_else(|| NetError::NoSuchInterface {
                name: name.to_owned(),
                known: self.links.values().map(|link| link.name.clone()).collect(),
            })
    }

    /// Collects this node's addresses, interfaces and SNAT sources, which are needed to compute the
    /// contents of the BPF maps.
    ///
    /// `attached` maps each interface that Naru is attached to, to whether it runs native XDP.
    /// Interfaces that no longer exist are skipped. The caller determines `local_endpoints` with
    /// [`super::is_local_endpoint`]. `route_sources` are the preferred sources of the routes to the
    /// backends.
    pub fn build_node_facts(
        &self,
        node: &str,
        attached: &BTreeMap<u32, bool>,
        local_endpoints: BTreeSet<IpAddr>,
        snat: &SnatConfig,
        route_sources: &BTreeSet<IpAddr>,
    ) -> NodeFacts {
        // No service can use the link-local address of a pod's veth, and a change of the facts compiles all services.
        let addresses = self.addresses.iter().filter(|address| {
            attached.contains_key(&address.interface)
                || !matches!(address.addr, IpAddr::V6(ip) if ip.is_unicast_link_local())
        });
        let devices = attached
            .iter()
            .filter_map(|(&index, &has_native_xdp)| {
                let link = self.links.get(&index)?;
                let facts = DeviceFacts {
                    name: link.name.clone(),
                    mac: link.mac.map_or([0; 6], |mac| mac.0),
                    snat_v4: self.select_snat_source(index, false, snat, route_sources),
                    snat_v6: self.select_snat_source(index, true, snat, route_sources),
                    has_native_xdp,
                    is_tunnel: link.kind == LinkKind::UdpTunnel,
                    ..DeviceFacts::default()
                };
                Some((index, facts))
            })
            .collect();
        NodeFacts {
            node_name: node.to_owned(),
            host_addresses: addresses.map(|address| address.addr).collect(),
            local_endpoint_ips: local_endpoints,
            devices,
            ..NodeFacts::default()
        }
    }
}

// === impl Link ===

impl From<LinkMessage> for Link {
    fn from(message: LinkMessage) -> Self {
        let flags = message.header.flags;
        let mut link = Self {
            index: message.header.index,
            up: flags.contains(LinkFlags::Up),
            carrier: flags.contains(LinkFlags::LowerUp),
            broadcast: flags.contains(LinkFlags::Broadcast),
            multicast: flags.contains(LinkFlags::Multicast),
            noarp: flags.contains(LinkFlags::Noarp),
            loopback: flags.contains(LinkFlags::Loopback),
            ..Self::default()
        };
        let ethernet = message.header.link_layer_type == LinkLayerType::Ether;
        let mut peer_in_other_netns = false;
        for attribute in message.attributes {
            match attribute {
                LinkAttribute::LinkNetNsId(_) => peer_in_other_netns = true,
                LinkAttribute::Qdisc(name) => link.has_qdisc_other_than_noqueue = name != "noqueue",
                LinkAttribute::IfName(name) => link.name = name,
                LinkAttribute::Mtu(mtu) => link.mtu = mtu,
                LinkAttribute::Controller(index) if index != 0 => link.master = Some(index),
                LinkAttribute::Link(index) => link.parent = Some(index),
                LinkAttribute::LinkInfo(infos) => {
                    link.vlan_id = infos.iter().find_map(find_vlan_id);
                    link.filters_vlans = infos.iter().any(is_vlan_aware_bridge);
                    link.kind = LinkKind::from_link_info(&infos);
                    link.is_pod_interface_type = infos.iter().any(is_pod_interface_type);
                    link.is_vxlan_with_static_peers = infos.iter().any(is_vxlan_with_static_peers);
                }
                LinkAttribute::Xdp(attributes) => {
                    link.has_xdp_program = attributes.iter().any(is_xdp_hook_occupied);
                }
                LinkAttribute::CarrierChanges(count) => link.carrier_changes = count,
                LinkAttribute::Address(bytes) if ethernet => {
                    link.mac = <[u8; 6]>::try_from(bytes).ok().map(Mac);
                }
                _ => {}
            }
        }
        link.is_veth_to_other_netns = peer_in_other_netns && link.kind == LinkKind::Veth;
        let has_local_parent = link.kind == LinkKind::Stacked && !peer_in_other_netns;
        link.parent = link.parent.filter(|_| has_local_parent);
        link
    }
}

fn find_vlan_id(info: &LinkInfo) -> Option<u16> {
    let LinkInfo::Data(InfoData::Vlan(settings)) = info else {
        return None;
    };
    settings.iter().find_map(|setting| match setting {
        InfoVlan::Id(id) => Some(*id),
        _ => None,
    })
}

fn is_pod_interface_type(info: &LinkInfo) -> bool {
    match info {
        LinkInfo::Kind(InfoKind::Other(name)) => name == "openvswitch",
        _ => matches!(info, LinkInfo::Kind(InfoKind::Veth | InfoKind::Netkit)),
    }
}

fn is_vlan_aware_bridge(info: &LinkInfo) -> bool {
    matches!(info, LinkInfo::Data(InfoData::Bridge(settings))
        if settings.contains(&InfoBridge::VlanFiltering(true)))
}

fn is_vxlan_with_static_peers(info: &LinkInfo) -> bool {
    let LinkInfo::Data(InfoData::Vxlan(settings)) = info else {
        return false;
    };
    !settings.iter().any(|setting| {
        matches!(
            setting,
            InfoVxlan::Learning(true) | InfoVxlan::Group(_) | InfoVxlan::Group6(_)
        )
    })
}

/// Whether a native or generic XDP program is attached. A program offloaded to the card does not
/// block these hooks.
fn is_xdp_hook_occupied(attribute: &LinkXdp) -> bool {
    use XdpAttached::{Hardware, None};
    matches!(attribute, LinkXdp::Attached(mode) if !matches!(mode, None | Hardware))
}

// === impl LinkKind ===

impl LinkKind {
    fn from_link_info(infos: &[LinkInfo]) -> Self {
        let kind = infos.iter().find_map(|info| match info {
            LinkInfo::Kind(kind) => Some(kind),
            _ => None,
        });
        match kind {
            Some(InfoKind::Veth) => Self::Veth,
            Some(InfoKind::Bond) => Self::Bond,
            Some(InfoKind::Vxlan | InfoKind::Geneve) => Self::UdpTunnel,
            Some(InfoKind::Vrf) => Self::Vrf,
            Some(InfoKind::Bridge) => Self::Bridge,
            Some(InfoKind::Dummy | InfoKind::Ifb) => Self::Dummy,
            Some(InfoKind::Tun | InfoKind::Netkit) => Self::TapOrNetkit,
            Some(InfoKind::GreTap | InfoKind::GreTap6 | InfoKind::ErSpan | InfoKind::Ip6ErSpan) => {
                Self::OtherTunnel
            }
            Some(
                InfoKind::Vlan
                | InfoKind::MacVlan
                | InfoKind::IpVlan
                | InfoKind::Team
                | InfoKind::MacSec,
            ) => Self::Stacked,
            _ => Self::Other,
        }
    }
}

// === impl Address ===

impl Address {
    /// Parses an address message. Returns `None` if it contains no address.
    pub(super) fn from_message(message: &AddressMessage) -> Option<Self> {
        let header = &message.header;
        let (mut local, mut peer, mut extended_flags, mut created) = (None, None, None, 0);
        for attribute in &message.attributes {
            match attribute {
                AddressAttribute::Local(addr) => local = Some(*addr),
                AddressAttribute::Address(addr) => peer = Some(*addr),
                AddressAttribute::Flags(flags) => extended_flags = Some(*flags),
                AddressAttribute::CacheInfo(times) => created = times.cstamp,
                _ => {}
            }
        }
        // The header holds only the first eight flags, which include all that are used here.
        let flags =
            extended_flags.unwrap_or(AddressFlags::from_bits_retain(header.flags.bits().into()));
        let unusable = AddressFlags::Deprecated | AddressFlags::Tentative | AddressFlags::Dadfailed;
        Some(Self {
            interface: header.index,
            // On point-to-point links IFA_ADDRESS is the peer's address. On other links IPv6 has no
            // IFA_LOCAL.
            addr: local.or(peer)?,
            prefix_len: header.prefix_len,
            global: header.scope == AddressScope::Universe,
            secondary: flags.contains(AddressFlags::Secondary),
            is_usable_as_source: !flags.intersects(unusable),
            created_at_uptime_centisecs: created,
            is_abandoned_by_router: false,
        })
    }
}

#[cfg(test)]
mod tests;
