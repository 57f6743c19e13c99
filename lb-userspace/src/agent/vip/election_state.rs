//! Decides which VIPs this node announces on the LAN, and records why it does not announce the
//! others.
//!
//! The elected node claims a VIP once a dry run has shown that its datapath works, and once no
//! other node announces the VIP. It releases the VIP as soon as another node is elected, or after
//! several consecutive failed checks.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::{Duration, Instant},
};

use lb_model::{DesiredState, Labels, Node, TrafficPolicy};
use lb_node::announce::{AnnounceAbility, Claims};

use super::unannounced::UnannouncedVips;
use crate::{
    agent::{
        Options,
        host::links::Links,
        peer::{members::GossipState, reachability::ForwardingPeers},
        selftest::dry_run::DryRunChecks,
    },
    election::{self, ElectionContext, MemberElectionState, VipGroup},
};

/// Time within which another node is expected to release a VIP after losing the election for it.
const VIP_RELEASE_TIMEOUT: Duration = Duration::from_secs(1);

/// This node's state in the VIP elections: the VIPs that it claims, cannot serve, or disputes with
/// other nodes.
#[derive(Debug, Default)]
pub(crate) struct ElectionState {
    /// The VIPs that this node currently announces, each with its interfaces.
    pub(crate) claimed_vips: Claims,
    /// The VIPs that this node is eligible for by configuration, but currently cannot serve.
    unavailable_vips: BTreeSet<IpAddr>,
    /// The VIPs whose path probes fail or are not yet verified on this node. Elections prefer other
    /// nodes for them.
    pub(crate) degraded_vips: BTreeSet<IpAddr>,
    /// The VIPs that, according to path probes, no client can reach through this node. This node
    /// must not announce them.
    pub(crate) failed_vips: BTreeSet<IpAddr>,
    /// The path probe results that this node gossips: whether each VIP passed.
    pub(crate) path_probe_results: BTreeMap<IpAddr, bool>,
    pub(crate) dry_run_checks: DryRunChecks,
    /// The VIPs that this node is elected for but another node still announces.
    contested_vips: BTreeMap<IpAddr, OwnershipDispute>,
    /// The VIPs that both this node and another node announce. Each is announced again when the
    /// other node stops.
    doubly_announced_vips: BTreeSet<IpAddr>,
    /// The VIPs that no node announces, with the reasons.
    pub(crate) unannounced_vips: UnannouncedVips,
    /// For each VIP, the name of the other node that most recently announced it.
    last_remote_owners: BTreeMap<IpAddr, String>,
}

/// The parts of the agent's state that the VIP elections read.
pub(crate) struct LocalElectionInputs<'a> {
    pub(crate) options: &'a Options,
    /// The desired state with assigned addresses. `None` until the source has been valid once.
    pub(crate) desired_with_addresses: Option<&'a DesiredState>,
    pub(crate) links: &'a Links,
    pub(crate) gossip: &'a GossipState,
    /// The VIPs that the BPF maps mark as eligible for announcement.
    pub(crate) announceable_vips: &'a BTreeSet<IpAddr>,
}

/// The combined result of all VIP elections for this node.
#[derive(Debug, Default)]
struct ElectionResults {
    vips_to_claim: Claims,
    contested_vips: BTreeMap<IpAddr, OwnershipDispute>,
    doubly_announced_vips: BTreeSet<IpAddr>,
}

/// A dispute over a VIP that this node is elected for while another node announces it.
#[derive(Clone, Debug, PartialEq, Eq)]
struct OwnershipDispute {
    started_at: Instant,
    other_node: String,
    /// Whether the other node has failed to release the VIP in time, which means that it computes a
    /// different election result.
    is_overdue: bool,
}

/// An empty node list, used while the source has never been valid.
static NO_NODES: BTreeMap<String, Node> = BTreeMap::new();
/// An empty label set, used for a node that the source does not list.
static NO_LABELS: Labels = Labels::new();

impl OwnershipDispute {
    fn warning_message(&self, ip: IpAddr) -> String {
        let other_node = &self.other_node;
        format!(
            "{other_node} announces {ip}, but this node elects itself; use the same manifests and \
             options on both"
        )
    }
}

impl ElectionState {
    /// Returns the VIPs that another node announces now or has announced before.
    pub(crate) fn vips_held_by_other_nodes(&self) -> impl Iterator<Item = &IpAddr> {
        self.last_remote_owners.keys()
    }

    /// Schedules every claimed VIP to be announced again after the next election.
    pub(crate) fn schedule_reannouncement(&mut self) {
        self.doubly_announced_vips = self.claimed_vips.keys().copied().collect();
    }

    /// Returns the election state of every member by name, including the current state of this
    /// node.
    pub(crate) fn member_election_states(
        &self,
        gossip: &GossipState,
    ) -> BTreeMap<String, MemberElectionState> {
        let claims = self.claimed_vips.keys().copied().collect();
        gossip.member_election_states(
            claims,
            self.unavailable_vips.clone(),
            self.degraded_vips.clone(),
        )
    }

    /// Runs the election for every VIP. Returns the VIPs that this node should claim, and the
    /// subset that must be announced again because another node has stopped announcing them too.
    pub(crate) fn run_elections(
        &mut self,
        inputs: &LocalElectionInputs<'_>,
    ) -> (Claims, BTreeSet<IpAddr>) {
        let vip_groups = inputs
            .desired_with_addresses
            .map(election::vip_groups)
            .unwrap_or_default();
        self.unavailable_vips = self.find_unavailable_vips(&vip_groups, inputs);
        if !(inputs.options.announce_vips && inputs.gossip.is_converged()) {
            return Default::default();
        }
        let vip_groups = inputs.add_inherited_vips(vip_groups);
        let members = self.member_election_states(inputs.gossip);
        let winners = inputs.elect_owners(&vip_groups, &members);
        let context = inputs.election_context(&members);
        let has_bgp_advertisement = |ip: IpAddr| {
            let mut advertisements =
                inputs
                    .desired_with_addresses
                    .iter()
                    .flat_map(|desired_with_addresses| {
                        desired_with_addresses.bgp_advertisements_for(ip)
                    });
            advertisements.next().is_some()
        };
        self.unannounced_vips.update_from_election(
            &vip_groups,
            &winners,
            &context,
            has_bgp_advertisement,
        );
        let ElectionResults {
            vips_to_claim,
            contested_vips,
            doubly_announced_vips,
        } = self.decide_claims(inputs, &vip_groups, &members, &winners);
        let reannounce = self
            .doubly_announced_vips
            .difference(&doubly_announced_vips);
        let reannounce = reannounce
            .filter(|ip| vips_to_claim.contains_key(ip))
            .copied()
            .collect();
        for (ip, dispute) in contested_vips
            .iter()
            .filter(|(_, dispute)| dispute.is_overdue)
        {
            if self
                .contested_vips
                .get(ip)
                .is_none_or(|previous| !previous.is_overdue)
            {
                tracing::warn!("{}", dispute.warning_message(*ip));
            }
        }
        self.contested_vips = contested_vips;
        self.doubly_announced_vips = doubly_announced_vips;
        (vips_to_claim, reannounce)
    }

    /// Decides which of the VIPs that this node has won it can claim now, and which are disputed by
    /// other nodes.
    fn decide_claims(
        &self,
        inputs: &LocalElectionInputs<'_>,
        vip_groups: &BTreeMap<IpAddr, VipGroup<'_>>,
        members: &BTreeMap<String, MemberElectionState>,
        winners: &BTreeMap<IpAddr, String>,
    ) -> ElectionResults {
        let now = Instant::now();
        let LocalElectionInputs {
            options, gossip, ..
        } = inputs;
        let this_node = &options.node_name;
        let mut results = ElectionResults::default();
        let nodes = inputs.election_context(members).nodes;
        for &ip in inputs.announceable_vips {
            // Skip a node's own IP address, because that node's kernel answers for it.
            if nodes.values().any(|node| node.addresses.contains(&ip)) {
                continue;
            }
            let interfaces = inputs.announcement_interfaces(ip, vip_groups.get(&ip));
            if options.snat.dedicated_addresses.contains(&ip) {
                results.vips_to_claim.insert(ip, interfaces);
                continue;
            }
            if gossip.is_leaving && !winners.contains_key(&ip) {
                // No other node can take the VIP, so keep the claim for this node's next agent.
                if let Some(interfaces) = self.claimed_vips.get(&ip) {
                    results.vips_to_claim.insert(ip, interfaces.clone());
                }
                continue;
            }
            if winners.get(&ip) != Some(this_node) || !self.can_serve(ip) {
                continue;
            }
            let others = members.iter().filter(|(name, _)| *name != this_node);
            let claimants = others.filter(|(_, status)| status.claimed_vips.contains(&ip));
            let claimants: Vec<String> = claimants.map(|(name, _)| name.clone()).collect();
            if let Some(other_node) = claimants.first() {
                let previous = self.contested_vips.get(&ip);
                let started_at = previous.map_or(now, |previous| previous.started_at);
                let dispute = OwnershipDispute {
                    started_at,
                    other_node: other_node.clone(),
                    is_overdue: now - started_at >= VIP_RELEASE_TIMEOUT,
                };
                // Nodes with different configurations may elect different owners. In that case the
                // current announcer keeps the VIP. If there are several, the first in the hash
                // ranking, which ignores policies, keeps it.
                let contenders = claimants.iter().chain([this_node]).cloned();
                let first = election::rank_by_hash(ip, contenders).next();
                let must_release =
                    dispute.is_overdue && first.is_none_or(|(name, _)| name != *this_node);
                results.contested_vips.insert(ip, dispute);
                if must_release || !self.claimed_vips.contains_key(&ip) {
                    continue;
                }
                results.doubly_announced_vips.insert(ip);
            }
            results.vips_to_claim.insert(ip, interfaces);
        }
        results
    }

    /// Updates and returns `previous_owners`, which maps each VIP to the IP address of the node
    /// that had it before. The datapath forwards connections that started on that node back to it.
    /// Nodes that are down are dropped.
    ///
    /// `gained` has the VIPs that this node did not own, or did not own alone, before `claims`.
    pub(crate) fn compute_previous_owners(
        &self,
        mut previous_owners: BTreeMap<IpAddr, IpAddr>,
        claims: &Claims,
        gained: &BTreeSet<IpAddr>,
        peers: &ForwardingPeers,
        inputs: &LocalElectionInputs<'_>,
    ) -> BTreeMap<IpAddr, IpAddr> {
        let on_link = peers.on_link_addresses();
        let on_link = on_link.filter(|(name, _)| !inputs.gossip.is_node_down(name));
        let on_link: BTreeMap<&String, IpAddr> = on_link.collect();
        for ip in claims.keys().filter(|ip| gained.contains(ip)) {
            if let Some(claimant) = self.last_remote_owners.get(ip) {
                match on_link.get(claimant) {
                    Some(addr) => previous_owners.insert(*ip, *addr),
                    None => previous_owners.remove(ip),
                };
            }
        }
        // Entries outlive this node's claim, so that older connections can still be forwarded after
        // it releases the VIP.
        if inputs.desired_with_addresses.is_some() {
            let tunneled = peers.gue_tunnels.iter();
            let tunneled = tunneled.filter(|(name, _)| !inputs.gossip.is_node_down(name));
            let tunneled = tunneled.flat_map(|(_, addresses)| addresses.keys().copied());
            let peer_addresses: BTreeSet<IpAddr> = on_link.into_values().chain(tunneled).collect();
            previous_owners.retain(|ip, node| {
                inputs.announceable_vips.contains(ip) && peer_addresses.contains(node)
            });
        }
        previous_owners
    }

    /// Records which other node announces each VIP. Drops the entries for VIPs that are no longer
    /// `announceable`, and for nodes that gossip has declared dead.
    pub(crate) fn record_remote_owners(
        &mut self,
        announceable: &BTreeSet<IpAddr>,
        gossip: &GossipState,
    ) {
        let lost = &gossip.view.lost;
        self.last_remote_owners
            .retain(|ip, name| announceable.contains(ip) && !lost.contains(name));
        for (name, member) in gossip.other_members() {
            let claims = member.state.election.claimed_vips.iter();
            self.last_remote_owners
                .extend(claims.map(|&ip| (ip, name.clone())));
        }
    }

    /// Returns whether this node can serve the VIP: its dry-run check passes, and path probes have
    /// not marked it as failed.
    pub(crate) fn can_serve(&self, ip: IpAddr) -> bool {
        self.dry_run_checks.is_working(ip) && !self.failed_vips.contains(&ip)
    }

    /// Returns the VIPs that this node is eligible for but cannot serve, because a check fails or
    /// no required interface is up.
    fn find_unavailable_vips(
        &self,
        vip_groups: &BTreeMap<IpAddr, VipGroup<'_>>,
        inputs: &LocalElectionInputs<'_>,
    ) -> BTreeSet<IpAddr> {
        let this_node = &inputs.options.node_name;
        let links = &inputs.links.by_index;
        let unavailable = vip_groups.iter().filter(|(ip, group)| {
            let has_cluster_policy = group.policy == TrafficPolicy::Cluster;
            let eligible = group.has_serving_endpoint()
                && (has_cluster_policy || group.has_serving_endpoint_on(this_node));
            let interfaces = inputs.announcement_interfaces(**ip, Some(group));
            let mut interfaces = inputs
                .links
                .interfaces_required_for_vip(**ip, interfaces)
                .into_iter();
            let has_usable_link = interfaces
                .any(|index| AnnounceAbility::check(**ip, index, links) == AnnounceAbility::Ready);
            eligible && !(has_usable_link && self.can_serve(**ip))
        });
        unavailable.map(|(&ip, _)| ip).collect()
    }

    /// Returns whether any VIP is disputed, in which case the elections must be repeated even if
    /// nothing has changed.
    pub(crate) fn has_disputes(&self) -> bool {
        !self.contested_vips.is_empty()
    }

    /// Returns a warning for each VIP that another node has failed to release in time.
    pub(crate) fn dispute_warnings(&self) -> impl Iterator<Item = String> {
        let overdue = self
            .contested_vips
            .iter()
            .filter(|(_, dispute)| dispute.is_overdue);
        overdue.map(|(ip, dispute)| dispute.warning_message(*ip))
    }
}

impl<'a> LocalElectionInputs<'a> {
    /// Returns the election group of every VIP. Includes the VIPs that the previous agent left in
    /// the maps, so that they get an owner even without a valid source.
    pub(crate) fn vip_groups(&self) -> BTreeMap<IpAddr, VipGroup<'a>> {
        self.add_inherited_vips(
            self.desired_with_addresses
                .map(election::vip_groups)
                .unwrap_or_default(),
        )
    }

    /// Adds a default election group for each announceable VIP that the source does not define,
    /// except for SNAT addresses.
    fn add_inherited_vips(
        &self,
        mut vip_groups: BTreeMap<IpAddr, VipGroup<'a>>,
    ) -> BTreeMap<IpAddr, VipGroup<'a>> {
        let snat_addresses = &self.options.snat.dedicated_addresses;
        for &ip in self
            .announceable_vips
            .iter()
            .filter(|ip| !snat_addresses.contains(ip))
        {
            vip_groups
                .entry(ip)
                .or_insert_with(|| VipGroup::from_address(ip));
        }
        vip_groups
    }

    /// Runs the election for each VIP, and returns the winning node's name. VIPs without a winner
    /// are omitted.
    pub(crate) fn elect_owners(
        &self,
        vip_groups: &BTreeMap<IpAddr, VipGroup<'_>>,
        members: &BTreeMap<String, MemberElectionState>,
    ) -> BTreeMap<IpAddr, String> {
        let context = self.election_context(members);
        let elect = |(&ip, group): (&IpAddr, &VipGroup<'_>)| {
            let winner = election::elect_owner(group, &context).winner.ok()?;
            Some((ip, winner))
        };
        vip_groups.iter().filter_map(elect).collect()
    }

    /// Builds the context for an election among `members`, adding the nodes of the source and the
    /// election options.
    pub(crate) fn election_context<'b>(
        &self,
        members: &'b BTreeMap<String, MemberElectionState>,
    ) -> ElectionContext<'b>
    where
        'a: 'b,
    {
        ElectionContext {
            members,
            nodes: self
                .desired_with_addresses
                .map_or(&NO_NODES, |desired| &desired.nodes),
            sticky: self.options.hold_down.is_some(),
            ignore_exclude_label: self.options.ignore_exclude_label,
        }
    }

    /// Returns the attached interfaces on which the VIP is to be announced, given their roles and
    /// the L2Advertisements.
    fn announcement_interfaces(&self, ip: IpAddr, group: Option<&VipGroup<'_>>) -> BTreeSet<u32> {
        let node = self
            .desired_with_addresses
            .and_then(|desired| desired.nodes.get(&self.options.node_name));
        let labels = node.map_or(&NO_LABELS, |node| &node.labels);
        let is_advertised_on = |interface: &str| {
            group.is_none_or(|group| group.scope.allows_interface(labels, interface))
        };
        self.links
            .interfaces_allowed_to_announce(ip)
            .filter_map(|(name, index)| is_advertised_on(name).then_some(index))
            .collect()
    }
}
