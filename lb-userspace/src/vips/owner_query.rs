//! Answers the CLI's questions about the owners of addresses.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use lb_api::{AnnouncedVip, ElectionReport, FloatingAddressStatus, GossipStatus, MemberStatus};
use lb_common::AddressRoles;
use lb_datapath::{Datapath, DatapathError};
use lb_group::election::{self, MemberElectionState, NoVipOwnerReason};
use lb_linux::announce::AnnounceState;

use super::Vips;
use crate::{
    forwarding::LocalNode,
    host::links::HostInterfaces,
    peers::members::GossipState,
    state::{apply::AppliedState, source::ConfigSourceState},
};

impl Vips {
    /// Runs the election for one VIP and explains the result, for `naru owner`. The candidates are
    /// the given `nodes`, or the live members if `nodes` is `None`.
    pub(crate) fn explain_vip_owner(
        &self,
        node: &LocalNode,
        datapath: &Datapath,
        ip: IpAddr,
        nodes: Option<&[String]>,
    ) -> ElectionReport {
        let live_members = self
            .ownership
            .list_election_states(&node.peers.gossip().membership_view);
        let members: BTreeMap<String, MemberElectionState> = match nodes {
            None => live_members,
            Some(nodes) => {
                let status_of = |name: &String| live_members.get(name).cloned().unwrap_or_default();
                nodes
                    .iter()
                    .map(|name| (name.clone(), status_of(name)))
                    .collect()
            }
        };
        let desired = node.addresses.desired();
        let mut groups = desired.map(election::vip_groups).unwrap_or_default();
        let electable = self.list_electable(&node.applied, datapath);
        self.add_groups_for_vips_left_by_previous_agent(
            &node.options,
            &mut groups,
            electable.iter(),
        );
        let group = groups.remove(&ip);
        let context = self
            .ownership
            .settings
            .build_election_context(&members, desired);
        let mut outcome = match &group {
            Some(group) => election::elect_vip_owner(group, &context),
            None => election::elect_vip_owner(&election::VipGroup::from_address(ip), &context),
        };
        let services_in_maps = list_services_in_maps_at(&node.applied, ip);
        if group.is_none() && !services_in_maps.is_empty() {
            outcome.exempt_for(NoVipOwnerReason::NeverAnnounced);
        }
        if let Some(desired) = desired {
            outcome.exempt_unelected_address(ip, desired);
        }
        let is_announced = members
            .values()
            .any(|member| member.announced_vips.contains(&ip));
        if !is_announced
            && !group.as_ref().is_some_and(election::VipGroup::is_floating)
            && is_address_of_a_node(node, ip)
        {
            outcome.exempt_for(NoVipOwnerReason::NodeAddress);
        }
        let mut owner = ElectionReport::new(ip, group.as_ref(), &outcome);
        owner.services = BTreeSet::from_iter(owner.services.into_iter().chain(services_in_maps))
            .into_iter()
            .collect();
        if nodes.is_none() {
            owner.clear_owner_unless_announcing();
            if let Some((_, reason, _)) = self
                .list_address_conflicts(node.peers.gossip(), &node.applied, datapath)
                .find(|(address, ..)| *address == ip)
            {
                owner.set_not_announcing_reason(&node.options.node_name, reason.to_string());
            }
            let is_elected = !matches!(
                owner.no_owner_reason,
                Some(NoVipOwnerReason::NodeAddress | NoVipOwnerReason::NeverAnnounced)
            );
            owner.add_offline_nodes_as_ineligible(
                context.nodes.keys().filter(|_| is_elected),
                group
                    .as_ref()
                    .map_or(ip, |group| group.ip_hashed_for_election),
            );
        }
        let reason = self
            .eligibility
            .explain_fault(ip, &self.diagnosis)
            .or_else(|| explain_if_vip_is_host_address(&node.applied, ip))
            .unwrap_or_else(|| "all its backends are drained, unhealthy or gone".to_owned());
        owner.set_cannot_serve_vip_reason(&node.options.node_name, &reason);
        owner
    }

    /// Returns the owner of each floating address and this node's candidacy, for `naru status`.
    pub(crate) fn list_floating_addresses(
        &self,
        links: &HostInterfaces,
        gossip: &GossipState,
    ) -> Vec<FloatingAddressStatus> {
        let members = self.ownership.list_election_states(&gossip.membership_view);
        let candidacies = self.eligibility.candidacy_by_floating_address.iter();
        let statuses = candidacies.map(|(&address, candidacy)| {
            let mut members = members.iter();
            let owner = members.find(|(_, member)| member.announced_vips.contains(&address));
            let placement = candidacy.addresses_or_ineligibility_reason.as_ref();
            let placed = placement.iter().copied().flatten();
            let used = placed.filter_map(|placed| links.by_index.get(&placed.ifindex));
            let names: Vec<&str> = used.map(|link| link.name.as_str()).collect();
            FloatingAddressStatus {
                address,
                owner: owner.map(|(name, _)| name.clone()),
                priority: candidacy.priority,
                interface: placement.is_ok().then(|| names.join(", ")),
                failing_check: candidacy.health_check_failure.clone(),
                ineligible_reason: placement.err().cloned(),
            }
        });
        statuses.collect()
    }

    /// Returns the gossip members and message counters for `naru status`. `None` if gossip is not
    /// running, as on a standalone node.
    pub(crate) fn gossip_status(
        &self,
        source: &ConfigSourceState,
        gossip: &GossipState,
    ) -> Option<GossipStatus> {
        let membership = gossip.membership.as_ref()?;
        let view = &gossip.membership_view;
        let counters = membership.gossip_counters();
        let statuses = self.ownership.list_election_states(&gossip.membership_view);
        let exists = |name: &&String| !gossip.is_node_deleted(name, source);
        Some(GossipStatus {
            running: membership.is_running(),
            is_ready_for_elections: view.converged,
            members: view
                .members
                .iter()
                .map(|(name, member)| {
                    // For this node, the local status is more accurate than the gossiped one.
                    let status = statuses
                        .get(name)
                        .unwrap_or(&member.state.vip_election_state);
                    let version = member.state.describe_version();
                    (
                        name.clone(),
                        MemberStatus::new(member.address, version, status),
                    )
                })
                .collect(),
            lost_members: view.failed_members.iter().filter(exists).cloned().collect(),
            unreachable_nodes: view
                .down_since_by_node
                .keys()
                .filter(exists)
                .cloned()
                .collect(),
            stopped_members: gossip
                .list_stopped_peers()
                .filter(exists)
                .cloned()
                .collect(),
            unheard_nodes: gossip.list_nodes_never_heard_from(source).collect(),
            messages_received: counters.received_messages(),
            messages_sent: counters.sent_messages(),
            bytes_sent: counters.sent_bytes(),
            authentication_failures: counters.rejected_datagrams(),
            oversized_messages: counters.oversized_messages(),
        })
    }

    /// Returns the state and the counters of each address that this node announces.
    pub(crate) fn list_announced_vips(
        &self,
        datapath: &Datapath,
    ) -> Result<Vec<AnnouncedVip>, DatapathError> {
        let counts = datapath.services.arp_ndp_counters()?;
        let status = self.announcer.status(&counts);
        let announced = status.into_iter().map(|status| AnnouncedVip {
            vip: status.vip,
            interface: status.interface,
            state: match status.state {
                AnnounceState::Pending => "starting".to_owned(),
                AnnounceState::Answering => "answering".to_owned(),
                AnnounceState::Skipped(reason) => format!("silent: {reason}"),
                AnnounceState::Failed(reason) => format!("failed: {reason}"),
            },
            arp_ndp_requests_received: status.requests_received,
            arp_ndp_replies_sent: status.responses_sent,
            gratuitous_arp_ndp_sent: status.gratuitous_sent,
            address_conflict_frames: status.conflicts,
        });
        Ok(announced.collect())
    }
}

/// Returns the names of the services that have a frontend at `ip`, such as a wildcard or a node port.
fn list_services_in_maps_at(applied: &AppliedState, ip: IpAddr) -> Vec<String> {
    let maps = &applied.bpf_map_contents;
    let for_packets = maps
        .frontends
        .iter()
        .map(|(key, entry)| (key, entry.service_index()));
    let for_sockets = maps
        .socket_lb_frontends
        .iter()
        .map(|(key, index)| (key, *index));
    let at_address = for_packets
        .chain(for_sockets)
        .filter(|(key, _)| key.addr.to_ip() == ip);
    let names = at_address.filter_map(|(_, index)| maps.service_names.get(&index));
    names.map(ToString::to_string).collect()
}

/// Returns whether a node's kernel answers for `ip`: this host has it towards clients, or a peer gossips from it.
fn is_address_of_a_node(node: &LocalNode, ip: IpAddr) -> bool {
    let facts = node.applied.last_compile_inputs().map(|(_, facts)| facts);
    let mut peers = node.peers.gossip().known_peers.values();
    ip.is_loopback()
        || facts.is_some_and(|facts| facts.client_facing_addresses.contains(&ip))
        || peers.any(|address| address.ip() == ip)
}

/// Returns why a VIP is not announced if the reason is that this host has it on an interface.
fn explain_if_vip_is_host_address(applied: &AppliedState, ip: IpAddr) -> Option<String> {
    let is_own = applied.has_role(ip, AddressRoles::HOST) && applied.vip_has_usable_backend(ip);
    is_own.then(|| {
        "this host has the address on its loopback or another interface, so Naru does not announce it; \
         remove it there to let it move between hosts"
            .to_owned()
    })
}
