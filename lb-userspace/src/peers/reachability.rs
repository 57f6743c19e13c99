//! The other Naru nodes that packets can be forwarded to by DSR, either directly at layer 2 or
//! encapsulated in GUE.
//!
//! XDP can send only to a resolved neighbour, and `bpf_redirect_neigh` overwrites the source MAC
//! address. The agent therefore has the kernel keep the peers resolved (`NTF_EXT_MANAGED`).
//!
//! The node that receives a client's packet chooses the backend's node. The latter prefers the
//! local backends that it would choose itself, but takes any other healthy one.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use lb_common::ForwardingMode;
use lb_linux::net::{NetError, RouteKind};
use lb_model::{DesiredState, NodeFacts};

use super::{members::GossipState, paths::DsrPathToPeer};
use crate::host::{HostNetwork, links::HostInterfaces};

/// The other nodes that run Naru and can receive forwarded packets, directly on a shared link or
/// through a GUE tunnel.
#[derive(Default)]
pub(crate) struct ForwardingPeers {
    /// The peers that are reachable without a router, by node name.
    on_link_peers: BTreeMap<String, OnLinkPeer>,
    /// The GUE tunnel endpoints of each peer, by node name: a map from the peer's address to the
    /// local source address.
    pub(crate) gue_tunnels: BTreeMap<String, BTreeMap<IpAddr, IpAddr>>,
}

#[derive(Clone, Copy, Debug)]
struct OnLinkPeer {
    addr: IpAddr,
    /// Index of the interface that leads to the peer.
    interface: u32,
}

impl ForwardingPeers {
    /// Returns the name and IP address of each peer that is reachable without a router.
    pub(crate) fn on_link_addresses(&self) -> impl Iterator<Item = (&String, IpAddr)> {
        self.on_link_peers
            .iter()
            .map(|(name, peer)| (name, peer.addr))
    }

    /// Stores in `node_facts` how each peer is reached.
    pub(crate) fn copy_peer_reachability_into(&self, node_facts: &mut NodeFacts) {
        let peers = self
            .on_link_addresses()
            .map(|(name, addr)| (name.clone(), addr));
        node_facts.on_link_peer_addresses = peers.collect();
        node_facts
            .tunnel_addresses_by_peer
            .clone_from(&self.gue_tunnels);
    }

    /// Returns the addresses and the interface with which to probe DSR forwarding to each peer, by node
    /// name. Leaves out the peers that are down.
    pub(crate) fn list_paths_to_probe(
        &self,
        gossip: &GossipState,
        links: &HostInterfaces,
    ) -> BTreeMap<String, DsrPathToPeer> {
        let peers = (self.gue_tunnels.iter()).filter(|(name, _)| !gossip.is_node_down(name));
        // Only the programs on Ethernet interfaces answer.
        let has_l3_interface = links
            .bpf_attachments
            .values()
            .any(|attached| attached.is_l3 && links.is_client_facing(attached.ifindex));
        let paths = peers.filter_map(|(name, local_by_peer_address)| {
            let (peer, link) = match self.on_link_peers.get(name) {
                Some(peer) => (
                    peer.addr,
                    Some(links.by_index.get(&peer.interface)?.clone()),
                ),
                None => (
                    *local_by_peer_address
                        .keys()
                        .next()
                        .filter(|_| !has_l3_interface)?,
                    None,
                ),
            };
            let addresses = (*local_by_peer_address.get(&peer)?, peer);
            Some((
                name.clone(),
                DsrPathToPeer {
                    local_and_peer_address: addresses,
                    link,
                    has_agent: gossip.membership_view.members.contains_key(name),
                },
            ))
        });
        paths.collect()
    }

    /// Returns whether any peer is behind a router, so that packets to it need GUE encapsulation.
    pub(crate) fn has_tunneled_peers(&self) -> bool {
        self.gue_tunnels
            .keys()
            .any(|name| !self.on_link_peers.contains_key(name))
    }

    /// Returns the address of `node` to which connections for `vip` are forwarded: its on-link
    /// address, or else its tunnel address in the VIP's family.
    pub(crate) fn peer_address_for_forwarding(&self, node: &str, vip: IpAddr) -> Option<IpAddr> {
        let on_link = self.on_link_peers.get(node).map(|peer| peer.addr);
        let tunneled = || {
            let mut addresses = self.gue_tunnels.get(node)?.keys();
            addresses.find(|address| address.is_ipv4() == vip.is_ipv4())
        };
        on_link.or_else(|| tunneled().copied())
    }

    /// Determines which nodes can receive forwarded packets, and whether on-link or by GUE. Only
    /// nodes that run Naru qualify, because other nodes could not process such packets.
    pub(crate) async fn discover_peers(
        &mut self,
        desired_with_network_facts: Option<&DesiredState>,
        gossip: &GossipState,
        attached: &BTreeSet<u32>,
        host_addresses: &BTreeSet<IpAddr>,
        host: &mut HostNetwork,
    ) -> Result<(), NetError> {
        let mut on_link_peers = BTreeMap::new();
        let mut tunnels = BTreeMap::new();
        let nodes = desired_with_network_facts.map(|desired| &desired.nodes);
        let this_node = nodes
            .into_iter()
            .flatten()
            .filter(|(name, _)| gossip.is_this_node(name));
        let node_addresses = this_node.flat_map(|(_, node)| node.addresses.iter().copied());
        let local_addresses: Vec<IpAddr> = node_addresses
            .filter(|address| host_addresses.contains(address))
            .chain(gossip.find_local_address().map(|(address, _)| address))
            .collect();
        for (name, addresses) in list_peer_addresses(desired_with_network_facts, gossip) {
            if gossip.has_heard_peer(name) {
                let local_address_for = |peer: &IpAddr| {
                    local_addresses
                        .iter()
                        .find(|local| local.is_ipv4() == peer.is_ipv4())
                };
                let address_pairs = addresses.iter();
                let address_pairs =
                    address_pairs.filter_map(|peer| Some((*peer, *local_address_for(peer)?)));
                tunnels.insert(name.clone(), address_pairs.collect());
            }
            for addr in addresses {
                let route = host.look_up_route_to_peer(addr).await?;
                let on_link = route.kind == RouteKind::Unicast && route.gateway.is_none();
                let egress = route
                    .egress_ifindex
                    .filter(|egress| attached.contains(egress));
                if let (true, Some(interface)) = (on_link, egress) {
                    on_link_peers.insert(name.clone(), OnLinkPeer { addr, interface });
                    break;
                }
            }
        }
        (self.on_link_peers, self.gue_tunnels) = (on_link_peers, tunnels);
        Ok(())
    }

    /// Returns the interface index and address of the on-link peers whose neighbour entries the
    /// kernel should keep resolved: all that are not down.
    pub(crate) fn neighbours_to_keep_resolved(
        &self,
        gossip: &GossipState,
    ) -> BTreeSet<(u32, IpAddr)> {
        let on_link = self.on_link_peers.iter();
        let up = on_link.filter(|(name, _)| !gossip.is_node_down(name));
        up.map(|(_, peer)| (peer.interface, peer.addr)).collect()
    }
}

/// Returns the IP addresses of each other node that runs Naru, by node name. They are the addresses
/// that the configuration lists for the node, or else its gossip address.
fn list_peer_addresses<'a>(
    desired: Option<&'a DesiredState>,
    gossip: &'a GossipState,
) -> BTreeMap<&'a String, BTreeSet<IpAddr>> {
    let Some(desired) = desired.filter(|desired| {
        let mut services = desired.services.values();
        !gossip.is_standalone()
            || services.any(|service| service.remote_forwarding_mode == ForwardingMode::Dsr)
    }) else {
        return BTreeMap::new();
    };
    let members = gossip.known_peers.iter();
    let members = members.map(|(name, address)| (name, [address.ip()].into()));
    let configured = desired.nodes.iter().filter(|(name, node)| {
        !gossip.is_this_node(name) && gossip.is_known_peer(name) && !node.addresses.is_empty()
    });
    members
        .chain(configured.map(|(name, node)| (name, node.addresses.clone())))
        .collect()
}
