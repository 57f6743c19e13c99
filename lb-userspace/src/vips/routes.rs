//! Advertises VIPs by BGP, and prepares for the connections that routers then
//! spread over the nodes.
//!
//! A node that joins an ECMP group does not know how the slots have changed before. For one drain
//! window it therefore forwards unknown connections to an established node (`PREVIOUS_OWNERS`).

use std::{collections::BTreeSet, net::IpAddr};

use lb_datapath::{Datapath, DatapathError};
use lb_findings::{Finding, FindingId};
use lb_group::ownership::Actions;

use super::{Vips, advertisers::Advertisers};
use crate::{
    addresses::ServiceAddresses,
    forwarding::LocalNode,
    options::Options,
    peers::{Peers, members::GossipState, other_members::OtherMembers},
    runtime::stop_signals::StopReason,
};

impl Vips {
    /// Adds the VIPs that this node begins to advertise by BGP to `gained`, and selects for each a peer
    /// to which packets of unknown connections are forwarded (its previous owner). Any running peer
    /// will do, because routers spread a VIP's connections over all advertising nodes.
    pub(super) fn set_previous_owners_of_new_bgp_vips(
        &mut self,
        peers: &Peers,
        bgp_vips: &BTreeSet<IpAddr>,
        gained: &mut BTreeSet<IpAddr>,
    ) {
        let (gossip, forwarding) = (peers.gossip(), peers.forwarding());
        for ip in self.bgp.record_newly_advertised_vips(bgp_vips) {
            let established_peer = gossip
                .peers_neither_starting_nor_leaving()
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
        options: &Options,
        peers: &Peers,
        addresses: &ServiceAddresses,
        actions: &mut Actions,
    ) {
        if !has_routed_service_of_proxy(addresses) {
            return;
        }
        let Some(advertisers) = collect_advertisers(options, addresses) else {
            return;
        };
        let (gossip, forwarding) = (peers.gossip(), peers.forwarding());
        let is_session_down = self
            .bgp
            .session_statuses()
            .iter()
            .any(|session| !session.established)
            || gossip
                .list_findings_of_peers()
                .any(|finding| finding.id == FindingId::BgpSessionDown.name());
        let next_nodes = advertisers.list_next_nodes_for_proxy(
            &options.node_name,
            gossip.known_peers.keys(),
            |name, vip| {
                !gossip.is_node_down(name)
                    && forwarding.peer_address_for_forwarding(name, vip).is_some()
            },
        );
        for (vip, next_node) in next_nodes {
            if let Some(next_node) = next_node {
                self.ownership.set_previous_owner(vip, next_node.clone());
            }
            actions
                .addresses_to_suppress_tcp_resets_for
                .extend(is_session_down.then_some(vip));
        }
    }

    /// Advertises `vips` to the BGP peers, and the routed floating addresses that this host has. Does nothing until
    /// a valid configuration has been loaded.
    pub(super) fn advertise_bgp_routes(&mut self, node: &LocalNode, vips: &BTreeSet<IpAddr>) {
        let Some(desired_with_addresses) = node.addresses.desired() else {
            return;
        };
        let node_object = desired_with_addresses.nodes.get(&node.options.node_name);
        let labels = node_object
            .map(|node| node.labels.clone())
            .unwrap_or_default();
        let floating = self
            .bgp
            .list_routed_floating_addresses(desired_with_addresses);
        let advertisers =
            (!vips.is_empty()).then(|| collect_advertisers(&node.options, &node.addresses));
        let (shared, replaceable) = advertisers
            .flatten()
            .map(|advertisers| {
                let members = OtherMembers::from_gossip(node.peers.gossip());
                let others = members.list_advertisers(self.stop_reason.is_some());
                let shared = advertisers.select_shared_routes(vips, others);
                // A floating address stays during a restart, so its route must outlast that.
                let replaceable = match floating.is_empty() {
                    true => advertisers.select_replaceable_routes(&shared),
                    false => BTreeSet::new(),
                };
                (shared, replaceable)
            })
            .unwrap_or_default();
        let mut held = &floating & &self.floating.list_held_ips();
        held.retain(|ip| self.may_add_routes(node) || self.bgp.advertised_vips.contains_key(ip));
        let vips = &(vips | &held);
        let is_standby = !floating.is_empty()
            && node.options.announce_vips
            && self.stop_reason.is_none()
            && self.may_add_routes(node);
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
            &replaceable,
            is_standby,
        );
    }

    /// Returns whether gossip has converged, so that this node knows the VIPs' previous owners. An agent that is
    /// stopped before that opens no session, which would end the router's graceful restart.
    fn may_add_routes(&self, node: &LocalNode) -> bool {
        node.peers.gossip().is_converged() && self.ownership.has_begun_announcing()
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
        let may_announce = node.options.announce_vips && !node.store.state().in_maintenance;
        let advertisers = (may_announce && has_bgp_peers(&node.addresses))
            .then(|| collect_advertisers(&node.options, &node.addresses));
        let Some(advertisers) = advertisers.flatten() else {
            return BTreeSet::new();
        };
        let may_add_routes = self.may_add_routes(node);
        let should_advertise = |&ip: &IpAddr| {
            let may_advertise_now = may_add_routes || self.bgp.advertised_vips.contains_key(&ip);
            may_advertise_now
                && self.eligibility.can_serve_vip(ip, &self.diagnosis)
                && advertisers.may_advertise_vip(&node.options.node_name, ip)
        };
        announceable
            .iter()
            .copied()
            .filter(should_advertise)
            .collect()
    }
}

/// Gathers the inputs of the decisions about routes. Returns `None` without a valid configuration.
fn collect_advertisers<'a>(
    options: &Options,
    addresses: &'a ServiceAddresses,
) -> Option<Advertisers<'a>> {
    Some(Advertisers {
        desired: addresses.desired()?,
        groups: addresses.assigner().build_vip_groups(),
        ignores_exclude_label: options.ignore_exclude_from_lb_label,
    })
}

fn has_bgp_peers(addresses: &ServiceAddresses) -> bool {
    let desired = addresses.desired();
    desired.is_some_and(|desired| !desired.bgp_peers.is_empty())
}

/// Returns whether BGP is in use, and a service asks for mode `announce`.
pub(super) fn has_routed_service_of_proxy(addresses: &ServiceAddresses) -> bool {
    let assigner = addresses.assigner();
    assigner.find_service_asking_for_proxy().is_some() && has_bgp_peers(addresses)
}

/// Returns each VIP that depends on BGP but that the configuration lets no running node advertise, with
/// its finding.
pub(super) fn list_vips_that_no_node_advertises(
    options: &Options,
    gossip: &GossipState,
    addresses: &ServiceAddresses,
) -> Vec<(IpAddr, Finding)> {
    let Some(advertisers) = collect_advertisers(options, addresses) else {
        return Vec::new();
    };
    let names = (advertisers.desired.nodes.keys())
        .chain(gossip.membership_view.members.keys())
        .chain([&options.node_name]);
    advertisers.report_vips_without_advertiser(names.filter(|name| !gossip.is_node_down(name)))
}

/// Writes into the BPF maps the nodes to which ICMP "packet too big" errors are relayed, for each
/// VIP that has the traffic policy `Local` and is advertised by BGP.
pub(super) fn update_path_mtu_relays(
    options: &Options,
    peers: &Peers,
    addresses: &ServiceAddresses,
    datapath: &mut Datapath,
) -> Result<(), DatapathError> {
    let find_address = |peer: &str, vip| {
        let is_reachable =
            !peers.gossip().is_node_down(peer) && !peers.dsr_paths().failing_peers().contains(peer);
        let address = peers.forwarding().peer_address_for_forwarding(peer, vip);
        address.filter(|_| is_reachable)
    };
    let advertisers = has_bgp_peers(addresses).then(|| collect_advertisers(options, addresses));
    let relays = advertisers.flatten().map(|advertisers| {
        advertisers.select_packet_too_big_relays(&options.node_name, find_address)
    });
    datapath.set_packet_too_big_relay_targets(&relays.unwrap_or_default())
}
