//! Finds the node on which a backend runs if the configuration names none, by comparing the backend's
//! IP address with the nodes' own addresses.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

use lb_common::ForwardingMode;
use lb_linux::net::NetworkSnapshot;
use lb_model::{DesiredState, Endpoint, Service};

use super::members::GossipState;
use crate::state::source::ConfigSourceState;

/// Maximum number of host addresses that a node gossips.
const MAX_GOSSIPED_ADDRESSES: usize = 64;

/// The IP addresses of the nodes' hosts, as exchanged by gossip.
#[derive(Default)]
pub(crate) struct NodeAddresses {
    /// The addresses of this host that the other nodes learn.
    pub(crate) addresses_to_gossip: BTreeSet<IpAddr>,
    /// The addresses that each known peer last published. An entry outlives the peer's membership,
    /// because it is needed when the peer is down.
    addresses_by_peer: BTreeMap<String, BTreeSet<IpAddr>>,
}

/// Maps the IP address of an endpoint without a node name to the name of the other node that has this
/// address.
pub(crate) struct NodeNamesByEndpointIp(BTreeMap<IpAddr, String>);

impl NodeAddresses {
    /// Selects the addresses to gossip. Temporary IPv6 addresses are left out, because no backend
    /// is configured at one.
    pub(crate) fn record_host_addresses(&mut self, snapshot: &NetworkSnapshot) {
        let addresses = snapshot.addresses.iter();
        let stable = addresses
            .filter(|address| address.global && !(address.addr.is_ipv6() && address.secondary));
        let stable = stable.map(|address| address.addr);
        self.addresses_to_gossip = stable.take(MAX_GOSSIPED_ADDRESSES).collect();
    }

    /// Records the addresses that the members publish, and forgets peers that are no longer known.
    /// Returns whether an endpoint without a node name may have changed its node.
    pub(crate) fn record_peer_addresses(
        &mut self,
        gossip: &GossipState,
        source: &ConfigSourceState,
    ) -> bool {
        self.addresses_by_peer
            .retain(|name, _| gossip.known_peers.contains_key(name));
        let mut affects_endpoints = false;
        for (name, member) in gossip.other_members() {
            let current = &member.state.host_addresses;
            // A member that has just started has not published any yet.
            if !current.is_empty() && self.addresses_by_peer.get(name) != Some(current) {
                let previous = self.addresses_by_peer.insert(name.clone(), current.clone());
                affects_endpoints |= current
                    .symmetric_difference(&previous.unwrap_or_default())
                    .any(|ip| source.has_endpoint_without_node_name_at(*ip));
            }
        }
        affects_endpoints
    }

    /// Returns the addresses of all nodes, each with the node's name, from the Node objects and from
    /// gossip.
    pub(crate) fn list_addresses_with_node_names<'a>(
        &'a self,
        gossip: &'a GossipState,
        source: &'a ConfigSourceState,
    ) -> impl Iterator<Item = (IpAddr, &'a String)> {
        let configured = source.nodes().map(|(name, node)| (name, &node.addresses));
        let peers = gossip.known_peers.iter();
        configured
            .chain(&self.addresses_by_peer)
            .flat_map(|(name, addresses)| addresses.iter().map(move |ip| (*ip, name)))
            .chain(peers.map(|(name, address)| (address.ip(), name)))
    }

    /// Finds the nodes of the endpoints that have no node name, from the Node objects and from
    /// gossip. An address that several hosts have, as a floating or anycast address does, belongs to
    /// no node. `finishing_ips` has the endpoints that have left the source and keep their connections.
    pub(crate) fn infer_endpoint_node_names(
        &self,
        gossip: &GossipState,
        source: &ConfigSourceState,
        finishing_ips: &BTreeSet<IpAddr>,
    ) -> NodeNamesByEndpointIp {
        let addresses = self.list_addresses_with_node_names(gossip, source);
        let mut names_by_address: BTreeMap<IpAddr, BTreeSet<&String>> = BTreeMap::new();
        for (ip, name) in addresses.filter(|(ip, _)| {
            source.has_endpoint_without_node_name_at(*ip) || finishing_ips.contains(ip)
        }) {
            names_by_address.entry(ip).or_default().insert(name);
        }
        let desired = source.desired_with_network_facts.as_ref();
        let is_local = |ip| desired.is_some_and(|desired| desired.host_addresses.contains(&ip));
        let hosts = names_by_address.into_iter().filter_map(|(ip, mut names)| {
            // The source may call a member by another name than it calls itself.
            if names.len() > 1 {
                names.retain(|name| gossip.is_this_node(name) || gossip.is_known_peer(name));
            }
            let name = names.pop_first().filter(|_| names.is_empty())?;
            (!is_local(ip) && !gossip.is_this_node(name)).then(|| (ip, name.clone()))
        });
        NodeNamesByEndpointIp(hosts.collect())
    }
}

impl NodeNamesByEndpointIp {
    /// Returns the node of the endpoint at `address`: the one that the source names, or else the
    /// other node that has the address.
    pub(crate) fn node_of<'a>(
        &'a self,
        address: SocketAddr,
        endpoint: &'a Endpoint,
    ) -> Option<&'a String> {
        endpoint.node.as_ref().or_else(|| self.0.get(&address.ip()))
    }

    /// Temporarily sets the node name of each endpoint that has none but is at another node's address,
    /// and runs `update` on the desired state.
    ///
    /// Afterwards the inferred name is removed again, because it would switch the backend from NAT to
    /// DSR, and so change the source addresses that the backend sees. The name stays only if the user
    /// chose mode `dsr`, for the service or as the `default_mode`, and the Node object lists the address, so
    /// that all nodes infer the same name.
    pub(crate) fn update_with_inferred_node_names(
        &self,
        desired: &mut DesiredState,
        default_mode: ForwardingMode,
        update: impl FnOnce(&mut DesiredState),
    ) {
        if self.0.is_empty() {
            return update(desired);
        }
        let addresses: BTreeSet<IpAddr> = self.0.keys().copied().collect();
        let mut to_clear = BTreeMap::new();
        let nodes = &desired.nodes;
        desired.services.update_where(
            |_, service| service.has_endpoint_at_any_ip(&addresses),
            |name, service| {
                let asks_for_dsr = asks_for_dsr(service, default_mode);
                for (address, endpoint) in &mut service.endpoints {
                    let ip = address.ip();
                    let Some(host) = self.0.get(&ip).filter(|_| endpoint.node.is_none()) else {
                        continue;
                    };
                    endpoint.node = Some(host.clone());
                    let is_listed = nodes
                        .get(host)
                        .is_some_and(|node| node.addresses.contains(&ip));
                    if !(asks_for_dsr && is_listed) {
                        to_clear
                            .entry(name.clone())
                            .or_insert_with(Vec::new)
                            .push(*address);
                    }
                }
            },
        );
        update(desired);
        desired.services.update_where(
            |name, _| to_clear.contains_key(name),
            |name, service| {
                for address in to_clear.get(name).into_iter().flatten() {
                    if let Some(endpoint) = service.endpoints.get_mut(address) {
                        endpoint.node = None;
                    }
                }
            },
        );
    }
}

fn asks_for_dsr(service: &Service, default_mode: ForwardingMode) -> bool {
    (service.set_by_user.forwarding_mode_is_set || default_mode == ForwardingMode::Dsr)
        && service.remote_forwarding_mode == ForwardingMode::Dsr
}

#[cfg(test)]
mod tests {
    use lb_model::{Node, ServiceName};

    use super::*;

    #[test]
    fn an_inferred_node_name_changes_forwarding_only_if_the_user_chose_dsr() {
        let address = |last| SocketAddr::from(([10, 0, 0, last], 80));
        let node_names = |desired: &DesiredState| -> Vec<String> {
            let services = desired.services.values();
            let endpoints = services.flat_map(|service| service.endpoints.values());
            endpoints
                .map(|endpoint| endpoint.node.clone().unwrap_or_default())
                .collect()
        };
        let hosts = [(1, "listed"), (2, "gossiped"), (3, "listed")];
        let hosts = NodeNamesByEndpointIp(
            hosts
                .map(|(last, name)| (address(last).ip(), name.into()))
                .into(),
        );
        for (is_chosen, default_mode, kept) in [
            (true, ForwardingMode::Nat, "listed"),
            (false, ForwardingMode::Dsr, "listed"),
            (false, ForwardingMode::Nat, ""),
        ] {
            let mut service = Service {
                remote_forwarding_mode: ForwardingMode::Dsr,
                endpoints: (1..=4)
                    .map(|last| (address(last), Endpoint::default()))
                    .collect(),
                ..Service::default()
            };
            service.set_by_user.forwarding_mode_is_set = is_chosen;
            service.endpoints.get_mut(&address(3)).unwrap().node = Some("named".into());
            let node = Node {
                addresses: [address(1).ip()].into(),
                ..Node::default()
            };
            let mut desired = DesiredState {
                services: [(ServiceName("-/web:80".into()), service)]
                    .into_iter()
                    .collect(),
                nodes: [("listed".to_owned(), node)].into(),
                ..DesiredState::default()
            };
            let mut during_update = Vec::new();
            hosts.update_with_inferred_node_names(&mut desired, default_mode, |desired| {
                during_update = node_names(desired);
            });
            assert_eq!(during_update, ["listed", "gossiped", "named", ""]);
            assert_eq!(node_names(&desired), [kept, "", "named", ""]);
        }
    }
}
