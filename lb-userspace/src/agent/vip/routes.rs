//! Decides which VIPs this node advertises by BGP, and prepares for the connections that routers then
//! spread over the nodes.
//!
//! A node that joins an ECMP group does not know how the slots have changed before. For one drain
//! window it therefore forwards unknown connections to an established node (`PREVIOUS_OWNERS`).

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use lb_common::{Addr, PacketTooBigRelayTargets};
use lb_group::{
    election::{EXCLUDE_LB_LABEL, VipGroup},
    findings::{Finding, FindingId},
    member::ForwardingFeature,
    ownership::Actions,
};
use lb_model::{DesiredState, Node, TrafficPolicy};
use lb_node::datapath::{Datapath, DatapathError};

use super::{Vips, bgp, other_members::OtherMembers};
use crate::agent::{Options, local_node::LocalNode, stop_signals::StopReason};

impl Vips {
    /// Adds the VIPs that this node begins to advertise by BGP to `gained`, and selects for each a peer
    /// to which packets of unknown connections are forwarded (its previous owner). Any running peer
    /// will do, because routers spread a VIP's connections over all advertising nodes.
    pub(super) fn set_previous_owners_of_new_bgp_vips(
        &mut self,
        node: &LocalNode,
        bgp_vips: &BTreeSet<IpAddr>,
        gained: &mut BTreeSet<IpAddr>,
    ) {
        let (gossip, forwarding) = (node.peers.gossip(), node.peers.forwarding());
        for ip in self.bgp.record_newly_advertised_vips(bgp_vips) {
            let established_peer = gossip
                .peers_neither_starting_nor_leaving()
                .filter(|name| gossip.peer_supports(name, ForwardingFeature::BgpDsr))
                .find(|name| forwarding.peer_address_for_forwarding(name, ip).is_some());
            if let Some(established_peer) = established_peer.filter(|_| gained.insert(ip)) {
                self.ownership
                    .set_previous_owner(ip, established_peer.clone());
            }
        }
    }

    /// Keeps the proxy's connections alive for the BGP addresses in mode `announce`. Only the conntrack of one
    /// node knows such a connection, but a router sends it to another one whenever its next hops change.
    ///
    /// Each node forwards unknown connections to the next in a ring. A packet is forwarded at most twice, so
    /// that finds every connection among three nodes. In a larger group, the other packets are dropped while a
    /// session is down, and their retransmissions succeed once the route is back.
    pub(super) fn protect_routed_connections_of_proxy(
        &mut self,
        node: &LocalNode,
        actions: &mut Actions,
    ) {
        let Some(desired) = node
            .addresses
            .desired()
            .filter(|_| has_routed_service_of_proxy(node))
        else {
            return;
        };
        let (gossip, this_node) = (node.peers.gossip(), &node.options.node_name);
        let is_session_down = self
            .bgp
            .session_statuses()
            .iter()
            .any(|session| !session.established)
            || gossip
                .list_findings_of_peers()
                .any(|finding| finding.id == FindingId::BgpSessionDown.name());
        let (earlier, later): (Vec<&String>, Vec<&String>) = gossip
            .known_peers
            .keys()
            .partition(|name| *name < this_node);
        let is_announced_only = |name| {
            desired
                .services
                .get(name)
                .is_some_and(|service| service.is_announced_only)
        };
        for (vip, group) in &node.addresses.assigner().build_vip_groups() {
            if !group.announce_scope.is_empty()
                || !group
                    .service_names
                    .iter()
                    .any(|name| is_announced_only(*name))
            {
                continue;
            }
            let successor = later.iter().chain(&earlier).find(|name| {
                !gossip.is_node_down(name)
                    && group.may_node_advertise_over_bgp(name)
                    && node
                        .peers
                        .forwarding()
                        .peer_address_for_forwarding(name, *vip)
                        .is_some()
            });
            if let Some(&successor) = successor {
                self.ownership.set_previous_owner(*vip, successor.clone());
            }
            actions
                .addresses_to_suppress_tcp_resets_for
                .extend(is_session_down.then_some(*vip));
        }
    }

    /// Advertises `vips` to the BGP peers. Does nothing until a valid configuration has been
    /// loaded.
    pub(super) fn advertise_bgp_routes(&mut self, node: &LocalNode, vips: &BTreeSet<IpAddr>) {
        let Some(desired_with_addresses) = node.addresses.desired() else {
            return;
        };
        let node_object = desired_with_addresses.nodes.get(&node.options.node_name);
        let labels = node_object
            .map(|node| node.labels.clone())
            .unwrap_or_default();
        let is_stopping = self.stop_reason.is_some();
        let shared = select_shared_routes(node, desired_with_addresses, vips, is_stopping);
        // A standalone node cannot know of other advertisers, and keeps its routes only if it restarts.
        let kept_at_exit = self.stop_reason.map(|reason| {
            match node.peers.gossip().is_standalone() && reason != StopReason::Restart {
                true => BTreeSet::new(),
                false => vips - &shared,
            }
        });
        self.bgp.advertise_routes(
            desired_with_addresses,
            &labels,
            kept_at_exit.as_ref(),
            vips,
            &shared,
        );
    }

    /// Records that this agent is about to exit, so that it withdraws its routes.
    pub(crate) const fn record_stop_reason(&mut self, reason: StopReason) {
        self.stop_reason = Some(reason);
    }

    /// Returns the `announceable` VIPs that this node can serve and is allowed to advertise by BGP.
    pub(super) fn vips_to_advertise_by_bgp(
        &self,
        node: &LocalNode,
        announceable: &BTreeSet<IpAddr>,
    ) -> BTreeSet<IpAddr> {
        let desired_with_addresses = node.addresses.desired();
        let Some(desired_with_addresses) =
            desired_with_addresses.filter(|desired| !desired.bgp_peers.is_empty())
        else {
            return BTreeSet::new();
        };
        let options = &node.options;
        let default_node = Node::default();
        let node_object = desired_with_addresses
            .nodes
            .get(&options.node_name)
            .unwrap_or(&default_node);
        let may_announce = options.announce_vips
            && may_node_advertise(node_object, options)
            && !node.store.state().in_maintenance;
        let vip_groups = node.addresses.assigner().build_vip_groups();
        let should_advertise = |&ip: &IpAddr| {
            let group = vip_groups
                .get(&ip)
                .filter(|group| group.has_serving_endpoint());
            // A new route waits for gossip to converge, so that this node knows the VIP's previous
            // owners.
            let may_advertise_now =
                node.peers.gossip().is_converged() || self.bgp.advertised_vips.contains_key(&ip);
            may_announce
                && may_advertise_now
                && self.eligibility.can_serve_vip(ip)
                && group.is_some_and(|group| group.may_node_advertise_over_bgp(&options.node_name))
                && desired_with_addresses
                    .bgp_advertisements_for(ip)
                    .next()
                    .is_some()
        };
        announceable
            .iter()
            .copied()
            .filter(should_advertise)
            .collect()
    }
}

/// Returns whether BGP is in use, and a service asks for mode `announce`.
pub(super) fn has_routed_service_of_proxy(node: &LocalNode) -> bool {
    node.addresses
        .assigner()
        .find_service_asking_for_proxy()
        .is_some()
        && node
            .addresses
            .desired()
            .is_some_and(|desired| !desired.bgp_peers.is_empty())
}

/// Returns those of the advertised `vips` that another member can advertise too.
fn select_shared_routes(
    node: &LocalNode,
    desired: &DesiredState,
    vips: &BTreeSet<IpAddr>,
    is_stopping: bool,
) -> BTreeSet<IpAddr> {
    let (gossip, default_node) = (node.peers.gossip(), Node::default());
    if vips.is_empty() {
        return BTreeSet::new();
    }
    let members = OtherMembers::from_gossip(gossip);
    let others = members.list_advertisers(is_stopping).filter_map(|name| {
        let object = desired.nodes.get(name).unwrap_or(&default_node);
        may_node_advertise(object, &node.options).then_some((name, object))
    });
    let groups = node.addresses.assigner().build_vip_groups();
    let sole = bgp::find_vips_without_advertiser(desired, &groups, &others.collect());
    vips - &BTreeSet::from_iter(sole)
}

fn may_node_advertise(node: &Node, options: &Options) -> bool {
    let is_excluded =
        node.labels.contains_key(EXCLUDE_LB_LABEL) && !options.ignore_exclude_from_lb_label;
    !is_excluded && !node.network_unavailable
}

/// Returns each VIP that depends on BGP but that the configuration lets no running node advertise, with
/// its finding.
pub(super) fn list_vips_that_no_node_advertises(node: &LocalNode) -> Vec<(IpAddr, Finding)> {
    let Some(desired) = node.addresses.desired() else {
        return Vec::new();
    };
    let (default_node, members) = (
        Node::default(),
        &node.peers.gossip().membership_view.members,
    );
    let names = desired
        .nodes
        .keys()
        .chain(members.keys())
        .chain([&node.options.node_name]);
    let nodes = names.map(|name| (name, desired.nodes.get(name).unwrap_or(&default_node)));
    let nodes: BTreeMap<&String, &Node> = nodes
        .filter(|(name, object)| {
            may_node_advertise(object, &node.options) && !node.peers.gossip().is_node_down(name)
        })
        .collect();
    let groups = node.addresses.assigner().build_vip_groups();
    let vips = bgp::find_vips_without_advertiser(desired, &groups, &nodes).into_iter();
    let report = |ip| {
        Finding::new(
            FindingId::NoAdvertiser,
            ip,
            format!("no node advertises {ip} by BGP"),
        )
    };
    let routed_only = vips.filter(|ip| groups[ip].announce_scope.is_empty());
    routed_only.map(|ip| (ip, report(ip))).collect()
}

/// Writes into the BPF maps the nodes to which ICMP "packet too big" errors are relayed, for each
/// VIP that has the traffic policy `Local` and is advertised by BGP.
pub(super) fn update_path_mtu_relays(
    node: &LocalNode,
    datapath: &mut Datapath,
) -> Result<(), DatapathError> {
    let desired = node.addresses.desired();
    let mut relays = BTreeMap::new();
    if let Some(desired) = desired.filter(|desired| !desired.bgp_peers.is_empty()) {
        for (vip, group) in node.addresses.assigner().build_vip_groups() {
            if group.external_traffic_policy == TrafficPolicy::Local
                && desired.bgp_advertisements_for(vip).next().is_some()
            {
                relays.insert(vip, select_packet_too_big_relay_targets(node, vip, &group));
            }
        }
    }
    datapath.set_packet_too_big_relay_targets(&relays)
}

fn select_packet_too_big_relay_targets(
    node: &LocalNode,
    vip: IpAddr,
    group: &VipGroup<'_>,
) -> PacketTooBigRelayTargets {
    let find_address = |peer: &str| {
        let is_reachable = !node.peers.gossip().is_node_down(peer)
            && !node.peers.dsr_paths().failing_peers().contains(peer);
        let address = node
            .peers
            .forwarding()
            .peer_address_for_forwarding(peer, vip);
        address.filter(|_| is_reachable).map(Addr::from)
    };
    let nodes = group.list_nodes_with_serving_endpoint();
    let this_node = node.options.node_name.as_str();
    let mut later_nodes = nodes.clone().filter(|peer| *peer > this_node);
    PacketTooBigRelayTargets {
        target_for_errors_from_routers: nodes.clone().find_map(find_address).unwrap_or_default(),
        target_for_errors_from_nodes: later_nodes.find_map(find_address).unwrap_or_default(),
    }
}
