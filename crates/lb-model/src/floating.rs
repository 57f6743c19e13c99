//! Floating addresses: IP addresses that one host at a time has configured on an interface, and that
//! move to another host if it fails, as with VRRP.

use std::{collections::BTreeMap, net::IpAddr};

use ipnet::IpNet;

use super::{DesiredState, HealthCheck};

/// A group of floating IP addresses. One host at a time has all of them on its interfaces, and they
/// fail over to another host together.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FloatingAddressGroup {
    /// The addresses in the configured order. There is at least one, and the first identifies the
    /// group. A link-local address may be there once for each interface.
    pub addresses: Vec<FloatingAddressConfig>,
    /// The priority of the hosts. The eligible host with the highest one gets the addresses.
    pub priority: FloatingPriority,
    /// The checks that a host must pass to be eligible. Each host checks itself.
    pub health_checks: Vec<HealthCheck>,
    /// Whether a host keeps or takes the addresses although its health checks fail, as long as those of
    /// all other hosts fail too.
    pub hold_addresses_if_all_hosts_unhealthy: bool,
    /// Whether only the owner is meant to pass the checks, as with a database's primary. A standby that fails
    /// them is then no lost redundancy.
    pub standby_fails_checks: bool,
}

/// An address of a [`FloatingAddressGroup`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FloatingAddressConfig {
    /// The address, with the prefix length of its subnet.
    pub address: IpNet,
    /// The interface to use if the address is link-local, or in none of the host's subnets.
    pub interface: Option<String>,
}

/// The priority of the hosts for a [`FloatingAddressGroup`].
#[derive(Clone, Debug, PartialEq, Eq, serde::Deserialize)]
#[serde(
    untagged,
    expecting = "`priority` is invalid: write a number from 0, or numbers by node name, as in {db1: 2, db2: 1}"
)]
pub enum FloatingPriority {
    /// The priority of the host that reads the configuration.
    ThisNode(u32),
    /// The priorities by node name. A node that is not listed has priority 0.
    ByNode(BTreeMap<String, u32>),
}

/// Whether the owner of a floating address advertises it by BGP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FloatingRoute {
    /// The address is a single one in no subnet of the host, so only a route leads to it.
    Advertised,
    /// The address is in this subnet of the host or of a floating address, where ARP or NDP finds its owner.
    OnLink(IpNet),
    /// The address is valid on one link only.
    LinkLocal,
}

impl Default for FloatingPriority {
    fn default() -> Self {
        Self::ThisNode(0)
    }
}

impl FloatingAddressConfig {
    /// Returns whether the address is valid on one link only, so that other links may have it too.
    pub fn is_link_local(&self) -> bool {
        matches!(self.address.addr(), IpAddr::V6(ip) if ip.is_unicast_link_local())
    }
}

impl FloatingAddressGroup {
    /// Iterates over the addresses, without their prefix lengths.
    pub fn ips(&self) -> impl Iterator<Item = IpAddr> + Clone {
        self.addresses.iter().map(|entry| entry.address.addr())
    }

    /// Returns the configured priority of `this_node`, the node that has read the configuration. An
    /// exact match of its name takes precedence over a match with the domain added or removed.
    pub fn priority_of(&self, this_node: &str) -> u32 {
        match &self.priority {
            FloatingPriority::ThisNode(priority) => *priority,
            FloatingPriority::ByNode(priorities) => {
                let listed = priorities.iter();
                let matches = listed.filter(|(name, _)| is_same_host_name(name, this_node));
                let best = matches.min_by_key(|(name, _)| *name != this_node);
                best.map_or(0, |(_, priority)| *priority)
            }
        }
    }

    /// Finds a node name in the priorities that may be a misspelling of `this_node`. Returns one only
    /// if `this_node` is not listed, and the name matches none of the `other_nodes` either.
    pub fn find_possible_misspelling_of_this_node(
        &self,
        this_node: &str,
        other_nodes: &[&str],
    ) -> Option<&String> {
        let FloatingPriority::ByNode(priorities) = &self.priority else {
            return None;
        };
        let mut names = priorities.keys();
        if names.clone().any(|name| is_same_host_name(name, this_node)) {
            return None;
        }
        names.find(|name| !other_nodes.iter().any(|node| is_same_host_name(name, node)))
    }
}

/// Returns whether two host names are equal, or one is the other without its domain.
fn is_same_host_name(first: &str, second: &str) -> bool {
    let is_short_form = |short: &str, full: &str| {
        let label = full.split_once('.').map_or(full, |(label, _)| label);
        short.eq_ignore_ascii_case(label)
    };
    first.eq_ignore_ascii_case(second)
        || is_short_form(first, second)
        || is_short_form(second, first)
}

impl DesiredState {
    /// Iterates over the floating addresses of all groups.
    pub fn floating_ips(&self) -> impl Iterator<Item = IpAddr> {
        self.floating_address_groups
            .iter()
            .flat_map(FloatingAddressGroup::ips)
    }

    /// Returns the subnet that contains `ip`, among those of the host and those that floating addresses bring with
    /// their prefix length. `host_networks` has the host's addresses, each with its prefix length.
    pub fn find_subnet_containing(&self, ip: IpAddr, host_networks: &[IpNet]) -> Option<IpNet> {
        let groups = self.floating_address_groups.iter();
        let floating = groups.flat_map(|group| &group.addresses);
        let mut networks = (host_networks.iter()).chain(floating.map(|entry| &entry.address));
        networks
            .find(|network| {
                network.prefix_len() < network.max_prefix_len() && network.contains(&ip)
            })
            .map(IpNet::trunc)
    }

    /// Decides for each floating address whether its owner advertises it. Returns nothing without a BGP peer.
    pub fn plan_floating_routes(&self, host_networks: &[IpNet]) -> BTreeMap<IpAddr, FloatingRoute> {
        if self.bgp_peers.is_empty() {
            return BTreeMap::new();
        }
        let groups = self.floating_address_groups.iter();
        let routes = groups.flat_map(|group| &group.addresses).map(|entry| {
            let ip = entry.address.addr();
            let route = match self.find_subnet_containing(ip, host_networks) {
                _ if entry.is_link_local() => FloatingRoute::LinkLocal,
                Some(subnet) => FloatingRoute::OnLink(subnet),
                None => FloatingRoute::Advertised,
            };
            (ip, route)
        });
        routes.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_priority_applies_to_the_short_and_the_full_form_of_a_host_name() {
        let priorities = [
            ("web1", 1),
            ("web2.example.org", 2),
            ("web2", 3),
            ("db.lan", 4),
        ];
        let group = FloatingAddressGroup {
            priority: FloatingPriority::ByNode(
                priorities
                    .map(|(name, priority)| (name.to_owned(), priority))
                    .into(),
            ),
            ..FloatingAddressGroup::default()
        };
        let nodes = [
            "web1.example.org",
            "WEB1",
            "web2.example.org",
            "web2",
            "db",
            "db.wan",
            "web10",
        ];
        assert_eq!(
            nodes.map(|node| group.priority_of(node)),
            [1, 1, 2, 3, 4, 0, 0]
        );
        assert_eq!(
            group.find_possible_misspelling_of_this_node("web1.lan", &[]),
            None
        );
        assert_eq!(
            group.find_possible_misspelling_of_this_node("witness", &["web1", "web2", "db"]),
            None
        );
        let unmatched = group.find_possible_misspelling_of_this_node("web-1", &["web2", "db"]);
        assert_eq!(unmatched.map(String::as_str), Some("web1"));
    }
}
