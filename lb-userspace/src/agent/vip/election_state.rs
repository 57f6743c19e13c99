//! Decides which VIPs this node announces on the LAN, and records why it does not announce the
//! others.
//!
//! The elected node starts announcing a VIP once its BPF program has forwarded a test packet for
//! it, and once no other node announces the VIP. It releases the VIP as soon as another node is
//! elected, or after several consecutive failed checks.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::{Duration, Instant},
};

use lb_model::{DesiredState, Labels, Node, TrafficPolicy};
use lb_node::announce::InterfacesByVip;

use super::unannounced::UnannouncedVips;
use crate::{
    agent::{
        Options,
        floating::Candidacies,
        host::links::{HostInterfaces, LinkFault},
        peer::{addresses::NodeAddresses, members::GossipState},
        selftest::dry_run::VipDryRunChecks,
        source::ConfigSourceState,
    },
    election::{self, ElectionContext, InterfaceSubnets, MemberElectionState, VipGroup},
};

/// Time within which another node is expected to release a VIP after losing the election for it.
const VIP_RELEASE_TIMEOUT: Duration = Duration::from_secs(1);

/// This node's state in the VIP elections: the VIPs that it announces, those that it cannot serve,
/// and those that it has won but another node still announces.
#[derive(Debug, Default)]
pub(crate) struct VipElectionState {
    /// The VIPs that this node currently announces, each with its interfaces.
    pub(crate) vips_announced_here: InterfacesByVip,
    /// The VIPs that this node is eligible for by configuration, but currently cannot serve.
    vips_this_node_cannot_serve: BTreeSet<IpAddr>,
    /// The VIPs that this node cannot serve because of its interfaces, each with the fault.
    pub(crate) link_faults: BTreeMap<IpAddr, LinkFault>,
    /// This node's priority and eligibility for each floating address.
    pub(crate) floating_candidacies: Candidacies,
    /// The subnets of this node's attached interfaces. Gossiped to the other nodes.
    pub(crate) local_subnets: InterfaceSubnets,
    /// The VIPs whose test SYNs fail on this node, or have not yet confirmed recovery from a
    /// failure. Elections prefer other nodes for them.
    pub(crate) vips_better_served_by_other_nodes: BTreeSet<IpAddr>,
    /// The VIPs that, according to path probes, no client can reach through this node. This node
    /// must not announce them.
    pub(crate) vips_unreachable_via_this_node: BTreeSet<IpAddr>,
    /// Whether this node's path probes (test SYNs) to each VIP succeed. Gossiped to the other
    /// nodes.
    pub(crate) path_probe_passed_by_vip: BTreeMap<IpAddr, bool>,
    pub(crate) dry_run_checks: VipDryRunChecks,
    /// The VIPs that this node is elected for but another node still announces.
    won_vips_still_announced_elsewhere: BTreeMap<IpAddr, VipOwnershipDispute>,
    /// The VIPs that both this node and another node announce. Each is announced again when the
    /// other node stops.
    doubly_announced_vips: BTreeSet<IpAddr>,
    /// The VIPs that no node announces, with the reasons.
    pub(crate) unannounced_vips: UnannouncedVips,
    /// For each VIP that has a winner, the eligible node that comes next in its election.
    pub(crate) successor_by_vip: BTreeMap<IpAddr, String>,
    /// The winners of the elections in which this node comes next.
    pub(crate) owners_to_watch: BTreeSet<String>,
    /// The VIPs whose endpoints are all on nodes that are down, while this node hears nobody.
    vips_cut_off_from_endpoints: BTreeSet<IpAddr>,
    /// For each VIP, the name of the other node that most recently announced it.
    last_remote_owners: BTreeMap<IpAddr, String>,
}

/// The parts of the agent's state that the VIP elections read.
pub(crate) struct VipElectionInputs<'a> {
    pub(crate) options: &'a Options,
    /// The desired state after Services have been assigned their addresses. `None` until a valid
    /// configuration has been loaded.
    pub(crate) desired_with_addresses: Option<&'a DesiredState>,
    pub(crate) links: &'a HostInterfaces,
    pub(crate) gossip: &'a GossipState,
    pub(crate) node_addresses: &'a NodeAddresses,
    pub(in crate::agent) config_source: &'a ConfigSourceState,
    /// The floating addresses, and the VIPs that the BPF maps mark as eligible for announcement.
    pub(crate) announceable_vips: &'a BTreeSet<IpAddr>,
}

/// The first two eligible nodes in the election of a VIP's owner.
pub(crate) struct ElectedNodes {
    pub(crate) winner: String,
    successor: Option<String>,
}

/// The combined result of all VIP elections for this node.
#[derive(Debug, Default)]
struct VipElectionResults {
    vips_to_announce: InterfacesByVip,
    won_vips_still_announced_elsewhere: BTreeMap<IpAddr, VipOwnershipDispute>,
    doubly_announced_vips: BTreeSet<IpAddr>,
}

/// A dispute over a VIP that this node is elected for while another node announces it.
#[derive(Clone, Debug, PartialEq, Eq)]
struct VipOwnershipDispute {
    started_at: Instant,
    other_node: String,
    /// Whether the other node has failed to release the VIP in time, which means that it computes a
    /// different election result.
    is_release_by_other_node_overdue: bool,
}

/// An empty node list, used until a valid configuration has been loaded.
static NO_NODES: BTreeMap<String, Node> = BTreeMap::new();
/// An empty label set, used for a node that the configuration does not list.
static NO_LABELS: Labels = Labels::new();

impl VipOwnershipDispute {
    fn warning_message(&self, ip: IpAddr) -> String {
        let other_node = &self.other_node;
        format!(
            "{other_node} announces {ip}, but this node elects itself; use the same manifests and \
             options on both"
        )
    }
}

impl VipElectionState {
    /// Returns the VIPs that another node announces now or has announced before.
    pub(crate) fn vips_held_by_other_nodes(&self) -> impl Iterator<Item = &IpAddr> {
        self.last_remote_owners.keys()
    }

    /// Schedules every claimed VIP to be announced again after the next election.
    pub(crate) fn schedule_reannouncement(&mut self) {
        self.doubly_announced_vips = self.vips_announced_here.keys().copied().collect();
    }

    /// Returns the election state of every member by name, including the current state of this
    /// node.
    pub(crate) fn member_election_states(
        &self,
        gossip: &GossipState,
    ) -> BTreeMap<String, MemberElectionState> {
        let claims = self.vips_announced_here.keys().copied().collect();
        let mut members = gossip.member_election_states(
            claims,
            self.vips_this_node_cannot_serve.clone(),
            self.vips_better_served_by_other_nodes.clone(),
        );
        if let Some((_, local)) = members
            .iter_mut()
            .find(|(name, _)| gossip.is_this_node(name))
        {
            local.subnets = Some(self.local_subnets.clone());
            let candidacies = self.floating_candidacies.iter();
            local.floating_priorities = candidacies
                .map(|(&ip, candidacy)| (ip, candidacy.priority))
                .collect();
        }
        members
    }

    /// Elects an owner for every VIP. Returns the VIPs that this node should announce, and the
    /// subset that needs a new gratuitous ARP because another node that also announced them has
    /// stopped.
    pub(crate) fn run_elections(
        &mut self,
        inputs: &VipElectionInputs<'_>,
    ) -> (InterfacesByVip, BTreeSet<IpAddr>) {
        let vip_groups = inputs
            .desired_with_addresses
            .map(election::vip_groups)
            .unwrap_or_default();
        self.vips_cut_off_from_endpoints = inputs.find_vips_cut_off_from_endpoints(&vip_groups);
        self.vips_this_node_cannot_serve = self.find_unavailable_vips(&vip_groups, inputs);
        if !(inputs.options.announce_vips && inputs.gossip.is_converged()) {
            return Default::default();
        }
        let vip_groups = inputs.add_vips_left_from_previous_run(vip_groups);
        let members = self.member_election_states(inputs.gossip);
        let winners =
            self.record_successors(inputs.elect_owners(&vip_groups, &members), inputs.gossip);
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
        let VipElectionResults {
            vips_to_announce,
            won_vips_still_announced_elsewhere,
            doubly_announced_vips,
        } = self.decide_vips_to_announce(inputs, &vip_groups, &members, &winners);
        let reannounce = self
            .doubly_announced_vips
            .difference(&doubly_announced_vips);
        let reannounce = reannounce
            .filter(|ip| vips_to_announce.contains_key(ip))
            .copied()
            .collect();
        for (ip, dispute) in won_vips_still_announced_elsewhere
            .iter()
            .filter(|(_, dispute)| dispute.is_release_by_other_node_overdue)
        {
            if self
                .won_vips_still_announced_elsewhere
                .get(ip)
                .is_none_or(|previous| !previous.is_release_by_other_node_overdue)
            {
                tracing::warn!("{}", dispute.warning_message(*ip));
            }
        }
        self.won_vips_still_announced_elsewhere = won_vips_still_announced_elsewhere;
        self.doubly_announced_vips = doubly_announced_vips;
        (vips_to_announce, reannounce)
    }

    /// Stores the successor of each VIP and the owners that this node must watch. Returns the winners.
    fn record_successors(
        &mut self,
        elected: BTreeMap<IpAddr, ElectedNodes>,
        gossip: &GossipState,
    ) -> BTreeMap<IpAddr, String> {
        self.successor_by_vip.clear();
        self.owners_to_watch.clear();
        let mut winners = BTreeMap::new();
        for (ip, ElectedNodes { winner, successor }) in elected {
            if successor
                .as_ref()
                .is_some_and(|name| gossip.is_this_node(name))
            {
                self.owners_to_watch.insert(winner.clone());
            }
            self.successor_by_vip
                .extend(successor.map(|name| (ip, name)));
            winners.insert(ip, winner);
        }
        winners
    }

    /// Decides which of the VIPs that this node has won it can announce now, and which other nodes
    /// still announce.
    fn decide_vips_to_announce(
        &self,
        inputs: &VipElectionInputs<'_>,
        vip_groups: &BTreeMap<IpAddr, VipGroup<'_>>,
        members: &BTreeMap<String, MemberElectionState>,
        winners: &BTreeMap<IpAddr, String>,
    ) -> VipElectionResults {
        let now = Instant::now();
        let VipElectionInputs {
            options, gossip, ..
        } = inputs;
        let this_node = &options.node_name;
        let mut results = VipElectionResults::default();
        let nodes = inputs.election_context(members).nodes;
        for &ip in inputs.announceable_vips {
            // Skip a node's own IP address, because that node's kernel answers for it.
            if nodes.values().any(|node| node.addresses.contains(&ip)) {
                continue;
            }
            let interfaces = match self.floating_candidacies.get(&ip) {
                Some(candidacy) => {
                    let placement = candidacy.placement.iter();
                    placement.map(|placement| placement.ifindex).collect()
                }
                None => inputs.announcement_interfaces(ip, vip_groups.get(&ip)),
            };
            if options.snat.dedicated_addresses.contains(&ip) {
                results.vips_to_announce.insert(ip, interfaces);
                continue;
            }
            if gossip.is_shutting_down && !winners.contains_key(&ip) {
                // No other node can take the VIP, so keep the claim for this node's next agent.
                if let Some(interfaces) = self.vips_announced_here.get(&ip) {
                    results.vips_to_announce.insert(ip, interfaces.clone());
                }
                continue;
            }
            if winners.get(&ip) != Some(this_node) || !self.can_serve_vip(ip) {
                continue;
            }
            let others = members.iter().filter(|(name, _)| *name != this_node);
            let claimants = others.filter(|(_, status)| status.announced_vips.contains(&ip));
            let claimants: Vec<String> = claimants.map(|(name, _)| name.clone()).collect();
            if let Some(other_node) = claimants.first() {
                let previous = self.won_vips_still_announced_elsewhere.get(&ip);
                let started_at = previous.map_or(now, |previous| previous.started_at);
                let dispute = VipOwnershipDispute {
                    started_at,
                    other_node: other_node.clone(),
                    is_release_by_other_node_overdue: now - started_at >= VIP_RELEASE_TIMEOUT,
                };
                // Nodes with different configurations may elect different owners. In that case the
                // current announcer keeps the VIP. If there are several, the first in the hash
                // ranking, which ignores policies, keeps it.
                let contenders = claimants.iter().chain([this_node]).cloned();
                let first = election::rank_nodes_by_hash(ip, contenders).next();
                let must_release = dispute.is_release_by_other_node_overdue
                    && first.is_none_or(|(name, _)| name != *this_node);
                results
                    .won_vips_still_announced_elsewhere
                    .insert(ip, dispute);
                if must_release || !self.vips_announced_here.contains_key(&ip) {
                    continue;
                }
                results.doubly_announced_vips.insert(ip);
            }
            results.vips_to_announce.insert(ip, interfaces);
        }
        results
    }

    /// Records which other node announces each VIP. Drops the entries for VIPs that are no longer
    /// `announceable`, and for nodes that gossip has declared dead.
    pub(crate) fn record_remote_owners(
        &mut self,
        announceable: &BTreeSet<IpAddr>,
        gossip: &GossipState,
    ) {
        let lost = &gossip.membership_view.failed_members;
        self.last_remote_owners
            .retain(|ip, name| announceable.contains(ip) && !lost.contains(name));
        for (name, member) in gossip.other_members() {
            let claims = member.state.vip_election_state.announced_vips.iter();
            self.last_remote_owners
                .extend(claims.map(|&ip| (ip, name.clone())));
        }
    }

    /// Returns whether this node can serve the VIP: the BPF program forwards its test packets, test
    /// SYNs through the real path have not shown it to be unreachable, and the node is not cut off
    /// from all its endpoints. For a floating address, only this node's candidacy counts.
    pub(crate) fn can_serve_vip(&self, ip: IpAddr) -> bool {
        if let Some(candidacy) = self.floating_candidacies.get(&ip) {
            return candidacy.placement.is_ok();
        }
        self.dry_run_checks.is_vip_working(ip)
            && !self.vips_unreachable_via_this_node.contains(&ip)
            && !self.is_cut_off_from_endpoints(ip)
    }

    /// Returns whether this node hears nobody, and all endpoints of the VIP are on nodes that are down.
    pub(crate) fn is_cut_off_from_endpoints(&self, ip: IpAddr) -> bool {
        self.vips_cut_off_from_endpoints.contains(&ip)
    }

    /// Returns the VIPs that this node is eligible for but cannot serve, because a check fails or
    /// no required interface is up. Records the faults of the interfaces, and logs new ones.
    fn find_unavailable_vips(
        &mut self,
        vip_groups: &BTreeMap<IpAddr, VipGroup<'_>>,
        inputs: &VipElectionInputs<'_>,
    ) -> BTreeSet<IpAddr> {
        let this_node = &inputs.options.node_name;
        let eligible = vip_groups.iter().filter(|(_, group)| {
            let has_cluster_policy = group.external_traffic_policy == TrafficPolicy::Cluster;
            group.has_serving_endpoint()
                && (has_cluster_policy || group.has_serving_endpoint_on(this_node))
        });
        let service_vips = eligible.clone().filter(|(_, group)| !group.is_floating);
        let link_faults = service_vips.filter_map(|(&ip, group)| {
            let interfaces = inputs.announcement_interfaces(ip, Some(group));
            let link_fault = inputs.links.find_link_fault(ip, interfaces.clone());
            Some((
                ip,
                link_fault.or_else(|| inputs.links.find_hook_fault(ip, interfaces))?,
            ))
        });
        let logged: BTreeSet<String> = self.link_down_warnings().collect();
        self.link_faults = link_faults.collect();
        for warning in self
            .link_down_warnings()
            .filter(|text| !logged.contains(text))
        {
            tracing::warn!("{warning}");
        }
        eligible
            .map(|(&ip, _)| ip)
            .filter(|ip| self.link_faults.contains_key(ip) || !self.can_serve_vip(*ip))
            .collect()
    }

    /// Returns a warning for each interface that is down although VIPs need it.
    pub(crate) fn link_down_warnings(&self) -> impl Iterator<Item = String> {
        let mut vips_by_fault: BTreeMap<&String, (IpAddr, usize)> = BTreeMap::new();
        for (&ip, fault) in &self.link_faults {
            if let LinkFault::Down(fault) = fault {
                vips_by_fault.entry(fault).or_insert((ip, 0)).1 += 1;
            }
        }
        vips_by_fault.into_iter().map(|(fault, (ip, count))| {
            let vips = match count {
                1 => ip.to_string(),
                _ => format!("{ip} and {} more", count - 1),
            };
            format!("{fault}, so this node cannot announce {vips}; check the cable and `ip link`")
        })
    }

    /// Returns whether another node still announces a VIP that this node has won, in which case the
    /// elections must be repeated even if nothing has changed.
    pub(crate) fn has_vip_ownership_disputes(&self) -> bool {
        !self.won_vips_still_announced_elsewhere.is_empty()
    }

    /// Returns a warning for each VIP that another node has failed to release in time.
    pub(crate) fn dispute_warnings(&self) -> impl Iterator<Item = String> {
        let overdue = self
            .won_vips_still_announced_elsewhere
            .iter()
            .filter(|(_, dispute)| dispute.is_release_by_other_node_overdue);
        overdue.map(|(ip, dispute)| dispute.warning_message(*ip))
    }
}

impl<'a> VipElectionInputs<'a> {
    /// Returns, for every VIP, the group of VIPs that fail over together with it. Includes the VIPs
    /// left in the BPF maps from before the agent restarted, so that they get an owner even without
    /// a valid configuration.
    pub(crate) fn vip_failover_groups(&self) -> BTreeMap<IpAddr, VipGroup<'a>> {
        self.add_vips_left_from_previous_run(
            self.desired_with_addresses
                .map(election::vip_groups)
                .unwrap_or_default(),
        )
    }

    /// Adds a default failover group for each VIP that is in the BPF maps but not in the
    /// configuration, so that it gets an owner. SNAT addresses are skipped.
    fn add_vips_left_from_previous_run(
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

    /// Returns the VIPs that an isolated node cannot serve, because all their endpoints are on nodes
    /// that are down. The fault may be this node's own, and other nodes may reach the endpoints.
    fn find_vips_cut_off_from_endpoints(
        &self,
        vip_groups: &BTreeMap<IpAddr, VipGroup<'_>>,
    ) -> BTreeSet<IpAddr> {
        if !self.gossip.membership_view.is_isolated() {
            return BTreeSet::new();
        }
        let hosts = self
            .node_addresses
            .find_endpoint_hosts(self.gossip, self.config_source);
        let cut_off = vip_groups.iter().filter(|(_, group)| {
            group.has_only_serving_endpoints_where(|address, endpoint| {
                let node = hosts.node_of(address, endpoint);
                node.is_some_and(|node| self.gossip.is_node_down(node))
            })
        });
        cut_off.map(|(&ip, _)| ip).collect()
    }

    /// Runs the election for each VIP. VIPs without a winner are omitted.
    pub(crate) fn elect_owners(
        &self,
        vip_groups: &BTreeMap<IpAddr, VipGroup<'_>>,
        members: &BTreeMap<String, MemberElectionState>,
    ) -> BTreeMap<IpAddr, ElectedNodes> {
        let context = self.election_context(members);
        let elect = |(&ip, group): (&IpAddr, &VipGroup<'_>)| {
            let outcome = election::elect_vip_owner(group, &context);
            let second = outcome.candidates.into_iter().nth(1);
            let successor = second.filter(|candidate| candidate.ineligible_reason.is_none());
            let elected = ElectedNodes {
                winner: outcome.winner.ok()?,
                successor: successor.map(|candidate| candidate.node),
            };
            Some((ip, elected))
        };
        vip_groups.iter().filter_map(elect).collect()
    }

    /// Builds the input of a VIP election among `members`, adding the configured nodes and the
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
            no_preempt: self.options.preemption_hold_down.is_some(),
            ignore_exclude_from_lb_label: self.options.ignore_exclude_from_lb_label,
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
            group.is_none_or(|group| group.announce_scope.allows_interface(labels, interface))
        };
        self.links
            .interfaces_allowed_to_announce_vip(ip)
            .filter_map(|(name, index)| is_advertised_on(name).then_some(index))
            .collect()
    }
}
