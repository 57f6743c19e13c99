//! Selects the interfaces to attach to, and the role of each. No I/O.
//!
//! A discovered interface stays selected for as long as it exists. Routes and backends come and go, and
//! open connections still need the programs on the interface that their replies arrive on.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ipnet::IpNet;
use lb_node::net::{Link, Snapshot};

use super::{
    backend_routes::BackendRoutes,
    interfaces::{self, Interfaces},
};

/// Why Naru is attached to an interface. A later role includes the earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Role {
    /// Only backends are behind it. Nothing is announced there.
    Backends,
    /// It has the node's address, a BGP peer or the subnet of a virtual IP. Only addresses of its own
    /// subnets are announced there.
    Subnet,
    /// An L2Advertisement names it. Every address may be announced there.
    Advertised,
    /// It has or had the default route, or `--interface` names it. Every address may be announced there.
    Uplink,
}

/// The inputs of discovery, besides links and addresses.
#[derive(Debug)]
pub(crate) struct Evidence<'a> {
    /// The interfaces of the default routes.
    pub(crate) defaults: &'a [u32],
    pub(crate) backends: &'a BackendRoutes,
    /// The addresses in this node's Node object.
    pub(crate) node_addresses: BTreeSet<IpAddr>,
    /// The interfaces that lead to this node's BGP peers.
    pub(crate) bgp_interfaces: BTreeSet<u32>,
    /// The interface names in the L2Advertisements that select this node.
    pub(crate) advertised: BTreeSet<&'a str>,
}

/// The interfaces that were discovered so far.
#[derive(Debug, Default)]
pub(crate) struct Discovery {
    roles: BTreeMap<u32, Role>,
    /// The name of the last default route's interface.
    last_default: Option<String>,
}

impl Discovery {
    /// Takes over the interfaces that an earlier agent left `attached`, so that a restart detaches none
    /// of them. While there is no default route, those that it `announced` on stand in for it.
    pub(crate) fn inherit(
        &mut self,
        attached: &BTreeSet<u32>,
        announced: &BTreeSet<u32>,
        snapshot: &Snapshot,
    ) {
        for link in attached
            .iter()
            .filter_map(|index| snapshot.links.get(index))
        {
            if announced.contains(&link.index) && !snapshot.is_pod_overlay(link) {
                self.assign(link, Role::Uplink, "the previous agent announced on it");
            } else if snapshot.leads_off_host(link, true) {
                self.assign(link, Role::Backends, "the previous agent was attached");
            }
        }
    }

    /// Returns the interfaces to attach to, by index.
    pub(crate) fn select(
        &mut self,
        wanted: &[Interfaces],
        snapshot: &Snapshot,
        evidence: &Evidence<'_>,
    ) -> BTreeMap<u32, Role> {
        if interfaces::is_auto(wanted) {
            self.discover(snapshot, evidence);
        }
        let mut roles = self.roles.clone();
        for link in interfaces::present(wanted, snapshot) {
            let has_clients = !snapshot.is_pod_overlay(link)
                || wanted.len() == 1
                || evidence.defaults.contains(&link.index)
                || evidence.advertised.contains(link.name.as_str());
            if has_clients {
                roles.insert(link.index, Role::Uplink);
            } else {
                roles.entry(link.index).or_insert(Role::Backends);
            }
        }
        roles
    }

    /// Returns the name of the default route's interface if that was deleted and nothing replaces it.
    pub(crate) fn missing_default(&self) -> Option<&str> {
        let replaced = self.roles.values().any(|role| *role == Role::Uplink);
        self.last_default.as_deref().filter(|_| !replaced)
    }

    fn discover(&mut self, snapshot: &Snapshot, evidence: &Evidence<'_>) {
        self.roles
            .retain(|index, _| snapshot.links.contains_key(index));
        let link_at = |index: &u32| {
            let link = snapshot.links.get(index);
            link.filter(|link| !link.is_host_only())
        };
        for link in evidence.defaults.iter().rev().filter_map(link_at) {
            self.assign(link, Role::Uplink, "it has the default route");
            self.last_default = Some(link.name.clone());
        }
        for link in snapshot.links.values().filter(|link| !link.is_host_only()) {
            if self.missing_default() == Some(&link.name) {
                self.assign(link, Role::Uplink, "it had the default route");
            } else if evidence.advertised.contains(link.name.as_str()) {
                self.assign(link, Role::Advertised, "an L2Advertisement names it");
            }
        }
        for address in &snapshot.addresses {
            if evidence.node_addresses.contains(&address.addr)
                && let Some(link) = link_at(&address.interface)
            {
                self.assign(link, Role::Subnet, "it has the node's address");
            }
        }
        for link in evidence.bgp_interfaces.iter().filter_map(link_at) {
            if snapshot.leads_off_host(link, true) && !snapshot.is_pod_overlay(link) {
                self.assign(link, Role::Subnet, "it leads to a BGP peer");
            }
        }
        self.discover_subnets(snapshot, &evidence.backends.frontends);
        for group in &evidence.backends.groups {
            for link in group.interfaces.iter().filter_map(link_at) {
                if snapshot.leads_off_host(link, group.route.gateway.is_some()) {
                    self.assign(link, Role::Backends, "it leads to a backend");
                }
            }
        }
    }

    /// Selects one interface for each subnet that contains a frontend. A second interface in the same
    /// subnet, such as Wi-Fi beside Ethernet, would only compete for the same ARP requests.
    fn discover_subnets(&mut self, snapshot: &Snapshot, frontends: &BTreeSet<IpAddr>) {
        let facing_clients = self.roles.iter().filter(|(_, role)| **role >= Role::Subnet);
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
                within.any(|ip| !covered.iter().any(|other| other.contains(ip)))
            });
            let can_have_clients = snapshot.leads_off_host(link, false) && !link.static_vxlan;
            if has_frontend && link.up && can_have_clients {
                self.assign(link, Role::Subnet, "a virtual IP is in its subnet");
                covered.extend(snapshot.subnets(link.index));
            }
        }
    }

    /// Raises the role of an interface to at least `role`.
    fn assign(&mut self, link: &Link, role: Role, reason: &str) {
        if self.roles.get(&link.index) < Some(&role) {
            tracing::info!("using interface {}: {reason}", link.name);
            self.roles.insert(link.index, role);
        }
    }
}
