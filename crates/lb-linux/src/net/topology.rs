//! Classifies interfaces by what is behind them: other machines, or only this host and its pods.

use std::{collections::BTreeSet, net::IpAddr};

use ipnet::IpNet;

use super::{
    node_veth::is_node_veth_name,
    snapshot::{Link, LinkKind, NetworkSnapshot},
};

/// Dummy interfaces on which an IPVS proxy (kube-proxy, kube-router) puts every Service address, so
/// that the kernel delivers their packets to IPVS. These addresses do not belong to the node.
const IPVS_INTERFACES: [&str; 2] = ["kube-ipvs0", "kube-dummy-if"];

/// A subnet with at most this many host bits connects two ends and nothing else (/30, /126).
const POINT_TO_POINT_BITS: u8 = 2;

impl Link {
    /// Whether the interface encapsulates its packets, at layer 2 or 3.
    pub fn is_tunnel(&self) -> bool {
        let layer_3 = self.mac.is_none() && !self.loopback;
        layer_3 || matches!(self.kind, LinkKind::UdpTunnel | LinkKind::OtherTunnel)
    }

    /// Whether the interface can neither receive from nor send to anything but this host.
    pub fn is_host_only(&self) -> bool {
        self.loopback
            || matches!(self.kind, LinkKind::Dummy | LinkKind::Vrf)
            || self.holds_ipvs_service_addresses()
    }

    /// Whether the interface is an end of the veth pair that Naru creates for the node's own processes.
    pub fn is_node_veth(&self) -> bool {
        self.kind == LinkKind::Veth && is_node_veth_name(&self.name)
    }

    /// Whether an IPVS proxy keeps Service addresses on the interface.
    pub fn holds_ipvs_service_addresses(&self) -> bool {
        IPVS_INTERFACES.contains(&self.name.as_str())
    }
}

impl NetworkSnapshot {
    /// Removes the Service addresses of an IPVS proxy, which are not addresses of the node.
    pub(super) fn without_ipvs_addresses(mut self) -> Self {
        let links = &self.links;
        self.addresses.retain(|address| {
            !links
                .get(&address.interface)
                .is_some_and(Link::holds_ipvs_service_addresses)
        });
        self
    }

    /// Returns the subnets of the interface's global addresses, skipping /32 and /128 addresses.
    pub fn subnets(&self, interface: u32) -> impl Iterator<Item = IpNet> {
        let addresses = self.addresses.iter();
        addresses
            .filter(move |address| address.interface == interface && address.global)
            .filter_map(|address| IpNet::new(address.addr, address.prefix_len).ok())
            .filter(|subnet| subnet.prefix_len() < subnet.max_prefix_len())
    }

    /// Whether other machines are behind an interface. `via_gateway` is true if the route being
    /// checked has a gateway on this interface.
    ///
    /// A veth or tap can be either a container's uplink or the host side of a pod. The host side of
    /// a pod has a host route or a point-to-point subnet, and no gateway behind it.
    pub fn leads_off_host(&self, link: &Link, via_gateway: bool) -> bool {
        let is_shared =
            |subnet: IpNet| subnet.max_prefix_len() - subnet.prefix_len() > POINT_TO_POINT_BITS;
        match link.kind {
            _ if link.is_host_only() => false,
            // Both ends are in this namespace, as with cilium_host.
            LinkKind::Veth if !link.is_veth_to_other_netns => false,
            LinkKind::Veth | LinkKind::TapOrNetkit if link.mac.is_some() => {
                via_gateway || self.subnets(link.index).any(is_shared)
            }
            LinkKind::Bridge => self.links.values().any(|port| {
                let is_local = matches!(port.kind, LinkKind::Veth | LinkKind::TapOrNetkit);
                port.master == Some(link.index) && !is_local && !port.is_host_only()
            }),
            _ => true,
        }
    }

    /// Returns the indices of the interfaces that have a global address and lead to no pod, such as a
    /// VPN, a network card, or a bridge of virtual machines. A bridge without ports is left out,
    /// because it may be waiting for its first pod.
    pub fn list_non_pod_interfaces_with_address(&self) -> impl Iterator<Item = u32> {
        let addresses = self.addresses.iter().filter(|address| address.global);
        let addressed: BTreeSet<u32> = addresses.map(|address| address.interface).collect();
        let has_only_podless_ports = |bridge: &Link| {
            let links = self.links.values();
            let mut ports = links.filter(|port| port.master == Some(bridge.index));
            ports.clone().next().is_some() && ports.all(|port| !port.is_pod_interface_type)
        };
        let links = addressed
            .into_iter()
            .filter_map(|index| self.links.get(&index));
        links
            .filter(|link| {
                !link.is_pod_interface_type && !link.is_host_only() && !self.is_pod_overlay(link)
            })
            .filter(move |link| link.kind != LinkKind::Bridge || has_only_podless_ports(link))
            .map(|link| link.index)
    }

    /// Whether an interface is a VXLAN overlay as Flannel and Calico build it: without a subnet, and
    /// without flooding or learning. No client can resolve an address there.
    pub fn is_pod_overlay(&self, link: &Link) -> bool {
        link.is_vxlan_with_static_peers && self.subnets(link.index).next().is_none()
    }

    /// Returns the addresses that the host has only on its loopback or on a dummy interface, as an anycast
    /// server or a server in mode `direct` has its VIP. Leaves out 127.0.0.0/8 and ::1.
    pub fn list_addresses_only_on_loopback(&self) -> BTreeSet<IpAddr> {
        let (mut internal, mut external) = (BTreeSet::new(), BTreeSet::new());
        for address in &self.addresses {
            let link = self.links.get(&address.interface);
            match link.is_some_and(|link| link.loopback || link.kind == LinkKind::Dummy) {
                true => internal.insert(address.addr),
                false => external.insert(address.addr),
            };
        }
        internal.retain(|ip| !ip.is_loopback() && !external.contains(ip));
        internal
    }

    /// Returns the one interface that has a global address and leads to other machines without a tunnel, if
    /// there are no others.
    pub fn find_only_card_with_address(&self) -> Option<&Link> {
        let addresses = self.addresses.iter().filter(|address| address.global);
        let addressed: BTreeSet<u32> = addresses.map(|address| address.interface).collect();
        let links = addressed.iter().filter_map(|index| self.links.get(index));
        let mut cards = links.filter(|link| !link.is_tunnel() && self.leads_off_host(link, false));
        cards.next().filter(|_| cards.next().is_none())
    }

    /// Whether the interface is a port of a bridge, a bond or a team, which receives its packets.
    pub fn is_port(&self, link: &Link) -> bool {
        let master = link.master.and_then(|index| self.links.get(&index));
        master.is_some_and(|master| master.kind != LinkKind::Vrf)
    }

    /// Whether Calico runs on the host, as its tunnels or the veths of its pods show.
    pub fn has_calico(&self) -> bool {
        self.links.values().any(|link| {
            link.name.ends_with(".calico")
                || link.name.ends_with(".cali")
                || link.is_pod_interface_type && link.name.starts_with("cali")
        })
    }

    /// Whether an address is assigned to the host.
    pub fn has_address(&self, ip: IpAddr) -> bool {
        self.addresses.iter().any(|address| address.addr == ip)
    }
}

#[cfg(test)]
mod tests {
    use lb_model::Mac;

    use super::*;
    use crate::net::Address;

    const INDEX: u32 = 7;

    fn link(kind: LinkKind) -> Link {
        Link {
            index: INDEX,
            kind,
            mac: Some(Mac([2, 0, 0, 0, 0, 1])),
            is_veth_to_other_netns: kind == LinkKind::Veth,
            is_pod_interface_type: kind == LinkKind::Veth,
            ..Link::default()
        }
    }

    fn snapshot(links: &[Link], addresses: &[&str]) -> NetworkSnapshot {
        let addresses = addresses.iter().map(|text| {
            let subnet: IpNet = text.parse().unwrap();
            Address {
                interface: INDEX,
                addr: subnet.addr(),
                prefix_len: subnet.prefix_len(),
                global: true,
                secondary: false,
                is_usable_as_source: true,
                created_at_uptime_centisecs: 0,
                is_abandoned_by_router: false,
            }
        });
        NetworkSnapshot {
            links: links
                .iter()
                .map(|link| (link.index, link.clone()))
                .collect(),
            addresses: addresses.collect(),
        }
    }

    #[test]
    fn a_veth_counts_as_an_uplink_only_with_a_multi_host_subnet_or_a_gateway() {
        let veth = link(LinkKind::Veth);
        let leads = |addresses, gateway| snapshot(&[], addresses).leads_off_host(&veth, gateway);
        assert!(!leads(&[], false), "Calico");
        assert!(!leads(&["10.244.0.1/32"], false), "the ptp plugin");
        assert!(!leads(&["10.0.0.1/30", "fd00::1/127"], false));
        assert!(leads(&["10.0.0.1/24"], false));
        assert!(leads(&["fd00::1/64"], false));
        assert!(leads(&[], true));
        let internal = Link {
            is_veth_to_other_netns: false,
            ..veth.clone()
        };
        assert!(!NetworkSnapshot::default().leads_off_host(&internal, true));
    }

    #[test]
    fn a_bridge_leads_off_the_host_only_with_an_uplink_port() {
        let bridge = link(LinkKind::Bridge);
        let with_port = |kind| {
            let port = Link {
                index: 8,
                master: Some(INDEX),
                ..link(kind)
            };
            snapshot(&[port], &["10.244.0.1/24"]).leads_off_host(&bridge, false)
        };
        for kind in [LinkKind::Veth, LinkKind::TapOrNetkit, LinkKind::Dummy] {
            assert!(!with_port(kind), "{kind:?}");
        }
        for kind in [LinkKind::Other, LinkKind::Bond, LinkKind::UdpTunnel] {
            assert!(with_port(kind), "{kind:?}");
        }
    }

    #[test]
    fn a_bridge_is_podless_only_with_ports_that_cannot_lead_to_pods() {
        use LinkKind::{Bridge, Other, TapOrNetkit, Veth};
        let is_podless = |kind, port_kinds: &[LinkKind]| {
            let ports = (INDEX + 1..).zip(port_kinds).map(|(index, kind)| Link {
                index,
                master: Some(INDEX),
                ..link(*kind)
            });
            let links: Vec<Link> = ports.chain([link(kind)]).collect();
            snapshot(&links, &["10.0.0.1/24"])
                .list_non_pod_interfaces_with_address()
                .eq([INDEX])
        };
        assert!(is_podless(Other, &[]) && is_podless(TapOrNetkit, &[]));
        assert!(is_podless(Bridge, &[TapOrNetkit, Other]));
        assert!(!is_podless(Veth, &[]));
        assert!(!is_podless(Bridge, &[]) && !is_podless(Bridge, &[TapOrNetkit, Veth]));
    }

    #[test]
    fn layer_3_tunnels_lead_off_the_host_and_dummies_do_not() {
        let empty = NetworkSnapshot::default();
        for kind in [LinkKind::Other, LinkKind::TapOrNetkit] {
            let tunnel = Link {
                mac: None,
                ..link(kind)
            };
            assert!(tunnel.is_tunnel() && empty.leads_off_host(&tunnel, false));
        }
        assert!(!empty.leads_off_host(&link(LinkKind::Dummy), true));
    }

    #[test]
    fn host_address_list_omits_only_the_addresses_on_an_ipvs_dummy_interface() {
        let remaining = |name: &str| {
            let dummy = Link {
                name: name.to_owned(),
                ..link(LinkKind::Dummy)
            };
            let snapshot = snapshot(&[dummy], &["10.96.0.1/32"]);
            snapshot.without_ipvs_addresses().addresses.len()
        };
        assert_eq!((remaining("kube-ipvs0"), remaining("dummy0")), (0, 1));
    }
}
