//! Finds the interfaces that Naru needs, and the role of each. Performs no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ipnet::IpNet;
use lb_linux::net::{DefaultRoutes, Link, NetworkSnapshot};

use super::backend_routes::BackendRoutes;
use crate::options::interfaces::{self, InterfaceSelector};

/// The reason for attaching the BPF programs to an interface, which determines the VIPs announced
/// on it. The variants are ordered: each allows everything that the earlier ones allow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum InterfaceRole {
    /// The interface leads only to backends, or is a second card on a LAN. No VIP is announced on it.
    BackendsOnly,
    /// The interface has the node's address, leads to a BGP peer, is in the subnet of a VIP, has a
    /// floating address or leads to a pool's DHCP server. Only VIPs within its own subnets are announced on it.
    ClientSubnet,
    /// An L2Advertisement names the interface. Any VIP may be announced on it.
    L2Advertised,
    /// The interface has the default route or stands in for a missing one, or `--interface` names it. Any
    /// VIP may be announced on it.
    Uplink,
}

/// The inputs of interface discovery, in addition to the host's links and addresses.
#[derive(Clone, Debug)]
pub(crate) struct InterfaceDiscoveryInputs<'a> {
    pub(crate) default_routes: &'a DefaultRoutes,
    pub(crate) backend_routes: &'a BackendRoutes,
    /// The addresses in this node's Node object.
    pub(crate) node_addresses: BTreeSet<IpAddr>,
    /// The interfaces that lead to this node's BGP peers.
    pub(crate) interfaces_to_bgp_peers: BTreeSet<u32>,
    /// The interface names in the L2Advertisements that select this node.
    pub(crate) interfaces_in_l2_advertisements: BTreeSet<&'a str>,
    /// The interface names that the configuration gives for floating addresses.
    pub(crate) interfaces_of_floating_addresses: BTreeSet<&'a str>,
    /// The prefixes that pools lease by DHCP, each with the name of its interface. They are on that link
    /// even if the host has no address in them.
    pub(crate) dhcp_leased_prefixes: Vec<(&'a str, IpNet)>,
    /// Whether Naru load-balances the connections of this node's own processes. The programs must then
    /// be attached to the tunnels that lead to backends, even if `--interface` does not name them.
    pub(crate) serves_internal_clients: bool,
    /// Whether the veths on a bridge belong to Kubernetes pods, or to containers that Naru serves like
    /// pods. Such a bridge then needs no TC programs for the clients behind it.
    pub(crate) has_pods: bool,
    /// Whether the backends come from Kubernetes objects. A bridge of veths with a backend is then that of a
    /// pod network, even if Naru does not serve the pods.
    pub(crate) are_backends_pods: bool,
    /// Whether this agent serves only the VIP of a Kubernetes API server. A separate agent on the same
    /// node then serves the Services.
    pub(crate) serves_only_api_server_vip: bool,
}

/// The interfaces that Naru needs, by index, each with its role and the reason for the log.
pub(super) type Roles = BTreeMap<u32, (InterfaceRole, &'static str)>;

/// Returns the discovered interfaces and those that `--interface` matches, as if no VPN had the default route.
pub(super) fn select_interfaces(
    selectors: &[InterfaceSelector],
    snapshot: &NetworkSnapshot,
    inputs: &InterfaceDiscoveryInputs<'_>,
) -> Roles {
    let mut discovery = InterfaceDiscovery::default();
    if interfaces::is_discovery_enabled(selectors) {
        discovery.discover_interfaces(snapshot, inputs);
        discovery.discover_interfaces_to_backends(snapshot, inputs, |_| true);
    } else if inputs.serves_internal_clients {
        discovery.discover_interfaces_to_backends(snapshot, inputs, Link::is_tunnel);
    }
    for link in interfaces::matching_links(selectors, snapshot) {
        let has_clients = !snapshot.is_pod_overlay(link)
            || selectors.len() == 1
            || inputs
                .default_routes
                .list_interfaces()
                .contains(&link.index)
            || inputs
                .interfaces_in_l2_advertisements
                .contains(link.name.as_str());
        let role = match has_clients {
            true => InterfaceRole::Uplink,
            false => InterfaceRole::BackendsOnly,
        };
        discovery.ensure_interface_has_role(link, role, "--interface names it");
    }
    discovery.roles_by_ifindex
}

/// Returns the uplinks in order of preference: first those of the default routes, unless discovery is
/// disabled, then those that `--interface` matches, sorted by name. Pod overlays are omitted if there are
/// several values of `--interface`.
pub(crate) fn list_uplinks<'a>(
    selectors: &'a [InterfaceSelector],
    snapshot: &'a NetworkSnapshot,
    default_route_interfaces: &[u32],
) -> Vec<&'a Link> {
    let defaults = default_route_interfaces.iter();
    let mut links: Vec<_> = defaults
        .filter_map(|index| snapshot.links.get(index))
        .collect();
    links.retain(|link| interfaces::is_discovery_enabled(selectors) && !link.is_host_only());
    let mut named: Vec<_> = interfaces::matching_links(selectors, snapshot).collect();
    named.retain(|link| selectors.len() == 1 || !snapshot.is_pod_overlay(link));
    named.sort_by_key(|link| &link.name);
    links.extend(named);
    links
}

/// The interfaces discovered so far in one snapshot.
#[derive(Debug, Default)]
struct InterfaceDiscovery {
    roles_by_ifindex: Roles,
}

impl InterfaceDiscovery {
    fn discover_interfaces(
        &mut self,
        snapshot: &NetworkSnapshot,
        inputs: &InterfaceDiscoveryInputs<'_>,
    ) {
        let link_at = |index: &u32| {
            let link = snapshot.links.get(index);
            link.filter(|link| !link.is_host_only())
        };
        for link in inputs.default_routes.uplinks.iter().filter_map(link_at) {
            self.ensure_interface_has_role(link, InterfaceRole::Uplink, "it has the default route");
        }
        // A default route comes and goes with a DHCP lease or a routing daemon.
        let lacks_default_route = self.roles_by_ifindex.is_empty();
        if let Some(card) = snapshot
            .find_only_card_with_address()
            .filter(|_| lacks_default_route)
        {
            self.ensure_interface_has_role(
                card,
                InterfaceRole::Uplink,
                "it is the only card in use",
            );
        }
        for link in snapshot.links.values().filter(|link| !link.is_host_only()) {
            if inputs
                .interfaces_in_l2_advertisements
                .contains(link.name.as_str())
            {
                self.ensure_interface_has_role(
                    link,
                    InterfaceRole::L2Advertised,
                    "an L2Advertisement names it",
                );
            } else if inputs
                .interfaces_of_floating_addresses
                .contains(link.name.as_str())
            {
                self.ensure_interface_has_role(
                    link,
                    InterfaceRole::ClientSubnet,
                    "a floating address names it",
                );
            } else if inputs
                .dhcp_leased_prefixes
                .iter()
                .any(|(name, _)| *name == link.name)
            {
                self.ensure_interface_has_role(
                    link,
                    InterfaceRole::ClientSubnet,
                    "a pool leases its addresses there",
                );
            }
        }
        for address in &snapshot.addresses {
            if inputs.node_addresses.contains(&address.addr)
                && let Some(link) = link_at(&address.interface)
            {
                let role = match lacks_default_route && !link.is_tunnel() {
                    true => InterfaceRole::Uplink,
                    false => InterfaceRole::ClientSubnet,
                };
                self.ensure_interface_has_role(link, role, "it has the node's address");
            }
        }
        for link in inputs.interfaces_to_bgp_peers.iter().filter_map(link_at) {
            if snapshot.leads_off_host(link, true) && !snapshot.is_pod_overlay(link) {
                self.ensure_interface_has_role(
                    link,
                    InterfaceRole::ClientSubnet,
                    "it leads to a BGP peer",
                );
            }
        }
        self.discover_interfaces_in_vip_subnets(snapshot, &inputs.backend_routes.frontend_ips);
        self.discover_interfaces_sharing_a_subnet(snapshot);
    }

    /// Selects the interfaces that share a subnet with a selected one. Linux answers ARP for the host's
    /// addresses on both, so neighbours may send any packet to either.
    fn discover_interfaces_sharing_a_subnet(&mut self, snapshot: &NetworkSnapshot) {
        let selected = self.roles_by_ifindex.keys();
        let subnets = selected.flat_map(|index| snapshot.subnets(*index));
        let subnets: BTreeSet<IpNet> = subnets.map(|subnet| subnet.trunc()).collect();
        for address in snapshot
            .addresses
            .iter()
            .filter(|address| address.addr.is_ipv4())
        {
            if IpNet::new(address.addr, address.prefix_len)
                .is_ok_and(|subnet| subnets.contains(&subnet.trunc()))
                && let Some(link) = snapshot.links.get(&address.interface)
                && !link.noarp
                && snapshot.leads_off_host(link, false)
            {
                let reason = "it is in the subnet of another interface in use";
                self.ensure_interface_has_role(link, InterfaceRole::BackendsOnly, reason);
            }
        }
    }

    fn discover_interfaces_to_backends(
        &mut self,
        snapshot: &NetworkSnapshot,
        inputs: &InterfaceDiscoveryInputs<'_>,
        is_eligible: impl Fn(&Link) -> bool,
    ) {
        for group in &inputs.backend_routes.backends_grouped_by_route {
            let interfaces = group.egress_interfaces.iter();
            for link in interfaces.filter_map(|index| snapshot.links.get(index)) {
                if is_eligible(link) && snapshot.leads_off_host(link, group.route.gateway.is_some())
                {
                    self.ensure_interface_has_role(
                        link,
                        InterfaceRole::BackendsOnly,
                        "it leads to a backend",
                    );
                }
            }
        }
    }

    /// Selects one interface for each subnet that contains a frontend IP. A second interface in the
    /// same subnet, such as Wi-Fi beside Ethernet, would only compete for the same ARP requests.
    fn discover_interfaces_in_vip_subnets(
        &mut self,
        snapshot: &NetworkSnapshot,
        frontends: &BTreeSet<IpAddr>,
    ) {
        let facing_clients = self
            .roles_by_ifindex
            .iter()
            .filter(|(_, (role, _))| *role >= InterfaceRole::ClientSubnet);
        let mut covered: Vec<IpNet> = facing_clients
            .flat_map(|(index, _)| snapshot.subnets(*index))
            .collect();
        let addressed = snapshot.addresses.iter().filter(|address| address.global);
        let addressed: BTreeSet<u32> = addressed.map(|address| address.interface).collect();
        for link in addressed
            .iter()
            .filter_map(|index| snapshot.links.get(index))
        {
            let has_frontend = snapshot.subnets(link.index).any(|subnet| {
                let mut within = frontends.range(subnet.network()..=subnet.broadcast());
                within.any(|ip| {
                    !covered
                        .iter()
                        .any(|covered_subnet| covered_subnet.contains(ip))
                })
            });
            let can_have_clients =
                snapshot.leads_off_host(link, false) && !link.is_vxlan_with_static_peers;
            if has_frontend && link.up && can_have_clients {
                self.ensure_interface_has_role(
                    link,
                    InterfaceRole::ClientSubnet,
                    "a virtual IP is in its subnet",
                );
                covered.extend(snapshot.subnets(link.index));
            }
        }
    }

    /// Selects `link` for attachment with `role`, unless it already has a role that allows more
    /// VIPs to be announced on it. `reason` is for the log.
    fn ensure_interface_has_role(
        &mut self,
        link: &Link,
        role: InterfaceRole,
        reason: &'static str,
    ) {
        let known = self.roles_by_ifindex.get(&link.index);
        if known.is_none_or(|(known_role, _)| *known_role < role) {
            self.roles_by_ifindex.insert(link.index, (role, reason));
        }
    }
}
