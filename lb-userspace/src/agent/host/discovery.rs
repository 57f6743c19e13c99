//! Selects the interfaces to attach to, and the role of each. Performs no I/O.
//!
//! A discovered interface stays selected for as long as it exists. Routes and backends come and go,
//! but open connections still need the programs on the interface on which their replies arrive.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ipnet::IpNet;
use lb_node::net::{Link, NetworkSnapshot};

use super::{
    backend_routes::BackendRoutes,
    interfaces::{self, InterfaceSelector},
};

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
    /// The interface has or had the default route, or `--interface` names it. Any VIP may be
    /// announced on it.
    Uplink,
}

/// The inputs of interface discovery, in addition to the host's links and addresses.
#[derive(Debug)]
pub(crate) struct InterfaceDiscoveryInputs<'a> {
    /// The interfaces of the default routes.
    pub(crate) default_route_interfaces: &'a [u32],
    pub(crate) backend_routes: &'a BackendRoutes,
    /// The addresses in this node's Node object, or else its gossip address.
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
    /// Whether this agent serves only the VIP of a Kubernetes API server. A separate agent on the same
    /// node then serves the Services.
    pub(crate) serves_only_api_server_vip: bool,
}

/// The interfaces discovered so far, with their roles.
#[derive(Debug, Default)]
pub(crate) struct InterfaceDiscovery {
    roles_by_ifindex: BTreeMap<u32, InterfaceRole>,
    /// The name of the interface that most recently had the default route.
    last_default_route_interface: Option<String>,
}

impl InterfaceDiscovery {
    /// Adopts the interfaces that were `attached` before the agent restarted, so that a restart
    /// detaches none of them. Those on which VIPs were `announced` are treated as uplinks, even if
    /// the default route is missing.
    pub(crate) fn adopt_interfaces_from_previous_run(
        &mut self,
        attached: &BTreeSet<u32>,
        announced: &BTreeSet<u32>,
        snapshot: &NetworkSnapshot,
    ) {
        for link in attached
            .iter()
            .filter_map(|index| snapshot.links.get(index))
        {
            if announced.contains(&link.index) && !snapshot.is_pod_overlay(link) {
                self.ensure_interface_has_role(
                    link,
                    InterfaceRole::Uplink,
                    "the previous agent announced on it",
                );
            } else if snapshot.leads_off_host(link, true) {
                self.ensure_interface_has_role(
                    link,
                    InterfaceRole::BackendsOnly,
                    "the previous agent was attached",
                );
            }
        }
    }

    /// Returns the interfaces to attach the BPF programs to, by index, each with the reason
    /// (uplink, client subnet, backends only …): the discovered interfaces and those matched by
    /// `--interface`.
    pub(crate) fn select_interfaces(
        &mut self,
        selectors: &[InterfaceSelector],
        snapshot: &NetworkSnapshot,
        inputs: &InterfaceDiscoveryInputs<'_>,
    ) -> BTreeMap<u32, InterfaceRole> {
        self.roles_by_ifindex
            .retain(|index, _| snapshot.links.contains_key(index));
        if interfaces::is_discovery_enabled(selectors) {
            self.discover_interfaces(snapshot, inputs);
            self.discover_interfaces_to_backends(snapshot, inputs, |_| true);
        } else if inputs.serves_internal_clients {
            self.discover_interfaces_to_backends(snapshot, inputs, Link::is_tunnel);
        }
        let mut roles = self.roles_by_ifindex.clone();
        for link in interfaces::matching_links(selectors, snapshot) {
            let has_clients = !snapshot.is_pod_overlay(link)
                || selectors.len() == 1
                || inputs.default_route_interfaces.contains(&link.index)
                || inputs
                    .interfaces_in_l2_advertisements
                    .contains(link.name.as_str());
            if has_clients {
                roles.insert(link.index, InterfaceRole::Uplink);
            } else {
                roles
                    .entry(link.index)
                    .or_insert(InterfaceRole::BackendsOnly);
            }
        }
        roles
    }

    /// Returns the name of the default route's interface if that interface was deleted and no other
    /// uplink replaces it.
    pub(crate) fn missing_default_route_interface(&self) -> Option<&str> {
        let replaced = self
            .roles_by_ifindex
            .values()
            .any(|role| *role == InterfaceRole::Uplink);
        self.last_default_route_interface
            .as_deref()
            .filter(|_| !replaced)
    }

    fn discover_interfaces(
        &mut self,
        snapshot: &NetworkSnapshot,
        inputs: &InterfaceDiscoveryInputs<'_>,
    ) {
        let link_at = |index: &u32| {
            let link = snapshot.links.get(index);
            link.filter(|link| !link.is_host_only())
        };
        for link in inputs
            .default_route_interfaces
            .iter()
            .rev()
            .filter_map(link_at)
        {
            self.ensure_interface_has_role(link, InterfaceRole::Uplink, "it has the default route");
            self.last_default_route_interface = Some(link.name.clone());
        }
        for link in snapshot.links.values().filter(|link| !link.is_host_only()) {
            if self.missing_default_route_interface() == Some(&link.name) {
                self.ensure_interface_has_role(
                    link,
                    InterfaceRole::Uplink,
                    "it had the default route",
                );
            } else if inputs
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
                self.ensure_interface_has_role(
                    link,
                    InterfaceRole::ClientSubnet,
                    "it has the node's address",
                );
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
            .filter(|(_, role)| **role >= InterfaceRole::ClientSubnet);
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
    fn ensure_interface_has_role(&mut self, link: &Link, role: InterfaceRole, reason: &str) {
        if self.roles_by_ifindex.get(&link.index) < Some(&role) {
            tracing::info!("using interface {}: {reason}", link.name);
            self.roles_by_ifindex.insert(link.index, role);
        }
    }
}
