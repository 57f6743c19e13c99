//! Elects the node that announces each VIP. The election is a pure function, so all nodes with the same
//! membership view get the same result.
//!
//! The basic rules are MetalLB's, so that Naru and MetalLB elect the same node. The nodes that an
//! L2Advertisement selects are sorted by descending preference, then by the bytes of
//! `sha256(node + "#" + address)`, and the first node wins. Removing a node other than the winner
//! changes nothing, and a new node takes over a VIP only if it sorts first.
//!
//! Naru adds two rules. Before MetalLB's order applies, a node with an interface in the VIP's subnet
//! sorts ahead of a node without one, whose announcements may reach no client. And as a fallback, if no
//! node has a backend, a node on which the VIP lingers is elected: one that still has open connections,
//! or whose configuration file keeps the address on the LAN.

mod floating;
mod vip_group;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::IpAddr,
};

use ipnet::IpNet;
use lb_model::{CauseAndRemedy, Node, TrafficPolicy};
use sha2::{Digest, Sha256};

pub use self::vip_group::{
    AnnounceScope, GroupElectionInputs, VipGroup, group_vips_of_services, has_vips, vip_groups,
};

/// The Node label that excludes a node from announcing VIPs.
pub const EXCLUDE_LB_LABEL: &str = "node.kubernetes.io/exclude-from-external-load-balancers";

/// The subnets of a node's attached interfaces, each with the interface's name.
pub type InterfaceSubnets = BTreeSet<(String, IpNet)>;

/// The part of a live member's gossiped state that elections use.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberElectionState {
    /// Whether the member is still starting: it has not listened to gossip long enough, has not
    /// reached any peer, or has not loaded its configuration.
    pub starting: bool,
    /// Whether the member is shutting down and handing its VIPs over.
    pub leaving: bool,
    /// Whether the member rejoined the gossip group so recently that it is still in its hold-down
    /// period, or has no configuration yet. It is then elected only for VIPs that no other node can announce.
    pub in_rejoin_hold_down: bool,
    /// Whether an operator has taken the member out of the elections (`naru maintenance on`).
    pub in_maintenance: bool,
    /// Whether the member runs with `--no-announce`.
    pub announces_nothing: bool,
    /// The VIPs that the member currently cannot serve.
    pub unservable_vips: BTreeSet<IpAddr>,
    /// The VIPs that fail the member's self-test (its probes of the backends), so that
    /// clients would get no reply through this member. A cordoned member adds those that it leaves to others.
    pub vips_failing_self_test: BTreeSet<IpAddr>,
    /// The VIPs that the member would announce although it has no backend for new connections.
    pub lingering_vips: BTreeSet<IpAddr>,
    /// The VIPs that the member currently announces.
    pub announced_vips: BTreeSet<IpAddr>,
    /// The member's subnets.
    pub subnets: InterfaceSubnets,
    /// The floating addresses in the member's configuration, each with the member's priority.
    pub priority_by_floating_address: BTreeMap<IpAddr, u32>,
    /// Maps each floating address to the first address of its group in the member's configuration.
    /// Addresses with the same value move between nodes together.
    pub floating_group_by_address: BTreeMap<IpAddr, IpAddr>,
}

/// The members, nodes and options that an election depends on.
#[derive(Clone, Copy, Debug)]
pub struct ElectionContext<'a> {
    /// The election state of every live member, by node name.
    pub members: &'a BTreeMap<String, MemberElectionState>,
    /// The Node objects from the configuration source, by name.
    pub nodes: &'a BTreeMap<String, Node>,
    /// Whether a VIP stays on its current owner as long as that node can serve it (`--no-preempt`).
    pub no_preempt: bool,
    /// Whether nodes with the label [`EXCLUDE_LB_LABEL`] are eligible like all other nodes.
    pub ignore_exclude_from_lb_label: bool,
}

/// The reason why no node announces a VIP.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NoVipOwnerReason {
    /// No service on the VIP has a ready or serving endpoint.
    NoEndpoint,
    /// No L2Advertisement selects both the VIP's pool and its service.
    NotAdvertised,
    /// The VIP is advertised only by BGP, so it has no single owner.
    #[serde(rename = "routed")]
    BgpOnly,
    /// The VIP is a node's own address, for which that node's kernel answers.
    NodeAddress,
    /// The address is an external IP or a cluster IP, which something else must route to the nodes.
    NeverAnnounced,
    /// No node announces the VIP, because every live gossip member is ineligible for it.
    NoCandidate,
    /// No node announces the address, because no service uses it.
    NoService,
    /// The elected node does not announce the VIP, or not yet.
    #[serde(rename = "not_yet")]
    NotYetAnnounced,
}

/// The reason why a node cannot be elected to announce a VIP.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum IneligibleReason {
    /// The node is not a live gossip member.
    NotLive,
    /// The node cannot be elected yet: its agent has just started and is still discovering the
    /// other nodes by gossip.
    Starting,
    /// The node's agent is shutting down.
    Leaving,
    /// The node is in maintenance.
    Maintenance,
    /// The node's agent runs with `--no-announce`, and another one does not.
    AnnouncesNothing,
    /// The Node object has the condition `NetworkUnavailable`.
    NetworkUnavailable,
    /// The Node object has the label [`EXCLUDE_LB_LABEL`].
    #[serde(rename = "excluded")]
    ExcludedByLabel,
    /// No L2Advertisement selects the node.
    NotSelected,
    /// The address is a floating address, and the node's configuration does not have it.
    NotConfigured,
    /// Another node holds a floating address of the same group, whose addresses must stay on one node,
    /// and that node cannot take the address being elected.
    EntryOwnedElsewhere,
    /// The traffic policy is `Local`, and the node has no serving endpoint.
    NoLocalEndpoint,
    /// The node reports that it cannot serve the VIP.
    #[serde(rename = "withheld")]
    VipUnavailable,
    /// The node is passed over because it rejoined the gossip group only recently (hold-down), and
    /// another node is eligible.
    HeldDown,
    /// The node is passed over because its self-test (its probes of the backends) fails for
    /// the VIP, and another node is eligible.
    #[serde(rename = "doubted")]
    Degraded,
    /// The node is passed over because it is cordoned, and another node is eligible.
    Cordoned,
}

/// A node's ranking criteria and eligibility in the election of the announcer for a group of VIPs
/// that fail over together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VipOwnerCandidate {
    /// The node's name.
    pub node: String,
    /// The sum of the preference weights that L2Advertisements give the node, or its priority for
    /// floating addresses.
    pub preference_weight: u32,
    /// The tie-breaker between equal preferences: `sha256(node + "#" + address)`.
    pub tie_break_hash: [u8; 32],
    /// Number of VIPs in the group that the node can serve on an interface in the VIP's subnet. It is 0
    /// for a floating address, whose configured interface may be outside its subnet.
    pub on_link_vip_count: usize,
    /// Number of VIPs in the group that the node cannot serve.
    pub unservable_vip_count: usize,
    /// Whether the node's self-test (its probes of the backends) fails for any of the VIPs
    /// in this election.
    pub fails_vip_self_test: bool,
    /// Whether the node already announces a VIP of the group.
    pub is_announcing: bool,
    /// Whether the traffic policy is `Local` and the node has no ready endpoint, at most
    /// terminating ones.
    pub lacks_ready_local_endpoint: bool,
    /// The reason why the node cannot be elected. `None` if the node is eligible.
    pub ineligible_reason: Option<IneligibleReason>,
}

/// The result of electing the node that announces a group of VIPs that fail over together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ElectionOutcome {
    /// The eligible members in election order, followed by the ineligible members.
    pub candidates: Vec<VipOwnerCandidate>,
    /// The name of the elected node, or the reason why no node was elected.
    pub winner: Result<String, NoVipOwnerReason>,
}

/// Elects the node that announces the VIPs of `group`.
pub fn elect_vip_owner(group: &VipGroup<'_>, context: &ElectionContext<'_>) -> ElectionOutcome {
    let mut candidates: Vec<VipOwnerCandidate> = context
        .members
        .iter()
        .map(|(name, member)| {
            let mut candidate = evaluate_candidate(group, context, name, member);
            floating::apply_floating_group_rules(&mut candidate, group, member, context.members);
            candidate
        })
        .collect();
    exclude_degraded_and_held_down_candidates(&mut candidates, context);
    candidates.sort_by_key(|candidate| candidate_sort_key(candidate, group, context.no_preempt));
    let is_lingering = elect_lingering_node(&mut candidates, group, context);
    let first = candidates
        .first()
        .filter(|candidate| candidate.ineligible_reason.is_none());
    let winner = if !group.has_serving_endpoint() && !is_lingering {
        Err(NoVipOwnerReason::NoEndpoint)
    } else if group.announce_scope.is_empty() {
        Err(NoVipOwnerReason::NotAdvertised)
    } else {
        first
            .map(|candidate| candidate.node.clone())
            .ok_or(NoVipOwnerReason::NoCandidate)
    };
    ElectionOutcome { candidates, winner }
}

/// Returns whether a node that is not cordoned would serve the VIPs of `group` as well as any.
pub(crate) fn has_fit_uncordoned_candidate(
    group: &VipGroup<'_>,
    context: &ElectionContext<'_>,
) -> bool {
    elect_vip_owner(group, context)
        .candidates
        .iter()
        .any(|candidate| {
            matches!(
                candidate.ineligible_reason,
                None | Some(IneligibleReason::HeldDown)
            ) && !candidate.fails_vip_self_test
                && !candidate.lacks_ready_local_endpoint
                && candidate.unservable_vip_count == 0
                && !context.is_node_cordoned(&candidate.node)
        })
}

impl ElectionContext<'_> {
    pub(crate) fn is_node_cordoned(&self, name: &str) -> bool {
        self.nodes.get(name).is_some_and(|node| node.is_cordoned)
    }

    /// Returns whether the configuration lets the node `name` announce `group`, whatever its present condition.
    /// A node with an unknown `state` is taken to have the same floating addresses as this one.
    pub(crate) fn is_configured_for(
        &self,
        group: &VipGroup<'_>,
        name: &str,
        state: Option<&MemberElectionState>,
    ) -> bool {
        let default_node = Node::default();
        let node = self.nodes.get(name).unwrap_or(&default_node);
        let is_selected = match &group.floating_ip {
            Some(ip) => {
                state.is_none_or(|state| state.priority_by_floating_address.contains_key(ip))
            }
            None => (group
                .announce_scope
                .preference_weight_for_node(&node.labels))
            .is_some(),
        };
        is_selected
            && !state.is_some_and(|state| state.announces_nothing)
            && (self.ignore_exclude_from_lb_label || !node.labels.contains_key(EXCLUDE_LB_LABEL))
            && (group.external_traffic_policy == TrafficPolicy::Cluster
                || group.has_serving_endpoint_on(name))
    }
}

impl MemberElectionState {
    /// Returns the addresses whose election result may change if the member's state changes from `self`
    /// to `other`. Returns `None` if the change may affect every address.
    pub fn list_vips_with_changed_election_inputs(&self, other: &Self) -> Option<BTreeSet<IpAddr>> {
        let Self {
            starting,
            leaving,
            in_rejoin_hold_down,
            in_maintenance,
            announces_nothing,
            unservable_vips,
            vips_failing_self_test,
            lingering_vips,
            announced_vips,
            subnets,
            priority_by_floating_address,
            floating_group_by_address: floating_entries,
        } = self;
        if (*starting, *leaving) != (other.starting, other.leaving)
            || (*in_rejoin_hold_down, *in_maintenance)
                != (other.in_rejoin_hold_down, other.in_maintenance)
            || *announces_nothing != other.announces_nothing
            || *subnets != other.subnets
        {
            return None;
        }
        let floating = priority_by_floating_address
            .keys()
            .chain(other.priority_by_floating_address.keys());
        let changed = floating
            .filter(|ip| {
                priority_by_floating_address.get(ip) != other.priority_by_floating_address.get(ip)
                    || floating_entries.get(ip) != other.floating_group_by_address.get(ip)
            })
            .chain(unservable_vips.symmetric_difference(&other.unservable_vips))
            .chain(vips_failing_self_test.symmetric_difference(&other.vips_failing_self_test))
            .chain(lingering_vips.symmetric_difference(&other.lingering_vips))
            .chain(announced_vips.symmetric_difference(&other.announced_vips));
        Some(changed.copied().collect())
    }
}

impl ElectionOutcome {
    /// Describes why no node was elected, including each node's reason for being ineligible.
    /// Returns `None` if there is a winner.
    pub fn explain_no_owner(&self) -> Option<CauseAndRemedy> {
        let no_owner_reason = self.winner.as_ref().err()?;
        if *no_owner_reason != NoVipOwnerReason::NoCandidate {
            return Some(no_owner_reason.diagnose());
        }
        let mut nodes_by_reason: BTreeMap<String, Vec<&str>> = BTreeMap::new();
        let mut remedies = BTreeSet::new();
        for candidate in &self.candidates {
            let CauseAndRemedy { cause, remedy } = candidate
                .ineligible_reason
                .map(IneligibleReason::diagnose)
                .unwrap_or_default();
            remedies.extend((!remedy.is_empty()).then_some(remedy));
            nodes_by_reason
                .entry(cause)
                .or_default()
                .push(&candidate.node);
        }
        let clauses = nodes_by_reason.iter();
        let clauses =
            clauses.map(|(reason, nodes)| format!("not by {}: {reason}", nodes.join(", ")));
        let clauses: Vec<_> = clauses.collect();
        Some(CauseAndRemedy::new(
            clauses.join("; "),
            Vec::from_iter(remedies).join(", or "),
        ))
    }
}

/// Sorts nodes by their tie-breaking hash for `ip`, which is the election order if all else is
/// equal. Returns each node with its hash.
pub fn rank_nodes_by_hash(
    ip: IpAddr,
    nodes: impl IntoIterator<Item = String>,
) -> impl Iterator<Item = (String, [u8; 32])> {
    let mut nodes: Vec<_> = nodes
        .into_iter()
        .map(|node| (tie_break_hash(&node, ip), node))
        .collect();
    nodes.sort();
    nodes.into_iter().map(|(digest, node)| (node, digest))
}

impl ElectionOutcome {
    /// Replaces the outcome for `ip` if `desired` says that no election decides who answers for it.
    pub fn exempt_unelected_address(&mut self, ip: IpAddr, desired: &lb_model::DesiredState) {
        if desired
            .nodes
            .values()
            .any(|node| node.addresses.contains(&ip))
        {
            self.exempt_for(NoVipOwnerReason::NodeAddress);
        } else if self.winner == Err(NoVipOwnerReason::NotAdvertised)
            && desired.bgp_advertisements_for(ip).next().is_some()
        {
            self.winner = Err(NoVipOwnerReason::BgpOnly);
        }
    }

    /// Replaces the outcome with the `reason` for which no election applies.
    pub fn exempt_for(&mut self, reason: NoVipOwnerReason) {
        self.winner = Err(reason);
        self.candidates.clear();
    }
}

impl NoVipOwnerReason {
    /// Returns whether the address reaches its clients without an owner.
    pub const fn needs_no_owner(self) -> bool {
        matches!(
            self,
            Self::BgpOnly | Self::NodeAddress | Self::NeverAnnounced
        )
    }

    fn diagnose(self) -> CauseAndRemedy {
        let (cause, remedy) = match self {
            Self::NoEndpoint => ("no backend of its services is ready or serving", ""),
            Self::NotAdvertised => (
                "no L2Advertisement selects both its pool and its service",
                "add one",
            ),
            Self::BgpOnly => ("it is advertised only by BGP, so no election applies", ""),
            Self::NeverAnnounced => (
                "it is an external IP or a cluster IP, so a route must lead its clients to a node",
                "",
            ),
            Self::NodeAddress => (
                "it is a node's own address, so that node serves it and no election applies",
                "",
            ),
            Self::NoCandidate => ("no node can announce it, for the reasons below", ""),
            Self::NoService => ("no known service has it", ""),
            Self::NotYetAnnounced => (
                "the first node below is elected, but does not announce it yet",
                "",
            ),
        };
        CauseAndRemedy::new(cause, remedy)
    }
}

impl fmt::Display for NoVipOwnerReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.diagnose().fmt(f)
    }
}

impl IneligibleReason {
    fn diagnose(self) -> CauseAndRemedy {
        let (cause, remedy) = match self {
            Self::NotLive => ("its agent does not run, or gossip does not reach it", ""),
            Self::Starting => ("it has just started, and listens for other nodes first", ""),
            Self::Leaving => ("about to stop", ""),
            Self::Maintenance => (
                "it is in maintenance",
                "`naru maintenance off` there ends that",
            ),
            Self::AnnouncesNothing => ("its agent runs with --no-announce", ""),
            Self::NetworkUnavailable => ("its Node has the condition NetworkUnavailable", ""),
            Self::ExcludedByLabel => (
                "its Node has the label node.kubernetes.io/exclude-from-external-load-balancers",
                "remove the label, or start all agents with --ignore-exclude-lb",
            ),
            Self::NotSelected => ("no L2Advertisement of the pool selects it", ""),
            Self::NotConfigured => ("its configuration does not have this floating address", ""),
            Self::EntryOwnedElsewhere => (
                "another address of its entry is on a node that cannot take this one",
                "give all \
                 nodes the same entry",
            ),
            Self::NoLocalEndpoint => (
                "externalTrafficPolicy is Local, and it has no serving backend",
                "",
            ),
            Self::VipUnavailable => ("it cannot serve the address", ""),
            Self::HeldDown => (
                "it returned a short time ago (--hold-down) or has no configuration yet, and others \
                 can serve the address",
                "",
            ),
            Self::Cordoned => (
                "it is cordoned, and others can serve the address",
                "`kubectl uncordon` ends that",
            ),
            Self::Degraded => (
                "clients get no answer from it, and others can serve the address",
                "",
            ),
        };
        CauseAndRemedy::new(cause, remedy)
    }
}

impl fmt::Display for IneligibleReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.diagnose().fmt(f)
    }
}

fn candidate_sort_key(
    candidate: &VipOwnerCandidate,
    group: &VipGroup<'_>,
    no_preempt: bool,
) -> impl Ord + use<> {
    // The move of a floating address breaks its connections, so it needs a better host.
    let would_break_connections = group.is_floating() && !candidate.is_announcing;
    (
        candidate.ineligible_reason.is_some(),
        std::cmp::Reverse(candidate.on_link_vip_count),
        candidate.unservable_vip_count,
        candidate.fails_vip_self_test,
        // Move the VIP to a node with a ready pod before the terminating pod is gone.
        candidate.lacks_ready_local_endpoint,
        no_preempt && !candidate.is_announcing
            || would_break_connections && candidate.fails_vip_self_test,
        std::cmp::Reverse(candidate.preference_weight),
        would_break_connections,
        candidate.tie_break_hash,
    )
}

fn evaluate_candidate(
    group: &VipGroup<'_>,
    context: &ElectionContext<'_>,
    name: &str,
    member: &MemberElectionState,
) -> VipOwnerCandidate {
    let default_node = Node::default();
    let node = context.nodes.get(name).unwrap_or(&default_node);
    let preference = match &group.floating_ip {
        Some(ip) => member.priority_by_floating_address.get(ip).copied(),
        None => group
            .announce_scope
            .preference_weight_for_node(&node.labels),
    };
    let is_on_link = |ip: &&IpAddr| {
        let mut subnets = member.subnets.iter();
        subnets.any(|(interface, subnet)| {
            subnet.contains(*ip)
                && group
                    .announce_scope
                    .allows_interface(&node.labels, interface)
        })
    };
    let servable_vips = group.addresses.difference(&member.unservable_vips);
    VipOwnerCandidate {
        node: name.to_owned(),
        on_link_vip_count: servable_vips.filter(is_on_link).count(),
        preference_weight: preference.unwrap_or_default(),
        tie_break_hash: tie_break_hash(name, group.ip_hashed_for_election),
        unservable_vip_count: group
            .addresses
            .intersection(&member.unservable_vips)
            .count(),
        fails_vip_self_test: !member.vips_failing_self_test.is_disjoint(&group.addresses),
        is_announcing: !member.announced_vips.is_disjoint(&group.addresses),
        lacks_ready_local_endpoint: group.external_traffic_policy == TrafficPolicy::Local
            && !group.has_ready_endpoint_on(name),
        ineligible_reason: find_ineligible_reason(
            group,
            context,
            name,
            member,
            preference.is_some(),
        ),
    }
}

fn find_ineligible_reason(
    group: &VipGroup<'_>,
    context: &ElectionContext<'_>,
    name: &str,
    member: &MemberElectionState,
    selected: bool,
) -> Option<IneligibleReason> {
    let node = context.nodes.get(name);
    let excluded = node.is_some_and(|node| node.labels.contains_key(EXCLUDE_LB_LABEL));
    let local = group.external_traffic_policy == TrafficPolicy::Local;
    if member.starting {
        Some(IneligibleReason::Starting)
    } else if member.leaving {
        Some(IneligibleReason::Leaving)
    } else if member.in_maintenance {
        Some(IneligibleReason::Maintenance)
    // If no member announces, routes lead the clients to them, and the lack of an owner is no fault.
    } else if member.announces_nothing
        && context
            .members
            .values()
            .any(|other| !other.announces_nothing)
    {
        Some(IneligibleReason::AnnouncesNothing)
    } else if node.is_some_and(|node| node.network_unavailable) {
        Some(IneligibleReason::NetworkUnavailable)
    } else if excluded && !context.ignore_exclude_from_lb_label {
        Some(IneligibleReason::ExcludedByLabel)
    } else if !selected && group.is_floating() {
        Some(IneligibleReason::NotConfigured)
    } else if !selected {
        Some(IneligibleReason::NotSelected)
    } else if local && !group.has_serving_endpoint_on(name) {
        Some(IneligibleReason::NoLocalEndpoint)
    } else if group.addresses.is_subset(&member.unservable_vips)
        || group
            .floating_ip
            .is_some_and(|ip| member.unservable_vips.contains(&ip))
    {
        Some(IneligibleReason::VipUnavailable)
    } else {
        None
    }
}

/// Elects a node on which the VIPs of `group` linger, if no node can accept new
/// connections. Prefers the current owner. Moves the elected node to the front of the sorted
/// `candidates`, and returns whether it elected one.
fn elect_lingering_node(
    candidates: &mut [VipOwnerCandidate],
    group: &VipGroup<'_>,
    context: &ElectionContext<'_>,
) -> bool {
    let first = candidates.first();
    if group.has_serving_endpoint() && first.is_some_and(|first| first.ineligible_reason.is_none())
    {
        return false;
    }
    let lingering = candidates.iter().enumerate().filter(|(_, candidate)| {
        let lacks_only_backends = matches!(
            candidate.ineligible_reason,
            None | Some(IneligibleReason::NoLocalEndpoint | IneligibleReason::VipUnavailable)
        );
        let member = context.members.get(&candidate.node);
        lacks_only_backends
            && member.is_some_and(|member| !member.lingering_vips.is_disjoint(&group.addresses))
    });
    let Some((index, _)) = lingering.min_by_key(|(_, candidate)| !candidate.is_announcing) else {
        return false;
    };
    candidates[index].ineligible_reason = None;
    candidates[..=index].rotate_right(1);
    true
}

/// Marks candidates as ineligible if they fail their forwarding self-test or have only just rejoined
/// (hold-down). Hold-down does not apply to a node that already announces the VIP.
///
/// Does nothing unless an eligible candidate with the highest `on_link_vip_count` would remain, so that
/// a node outside the VIP's subnet never replaces one inside it.
fn exclude_degraded_and_held_down_candidates(
    candidates: &mut [VipOwnerCandidate],
    context: &ElectionContext<'_>,
) {
    let fallback_reason = |candidate: &VipOwnerCandidate| {
        let member = context.members.get(&candidate.node);
        let held_down =
            member.is_some_and(|member| member.in_rejoin_hold_down) && !candidate.is_announcing;
        let held_down = held_down.then_some(IneligibleReason::HeldDown);
        candidate
            .fails_vip_self_test
            .then_some(match context.is_node_cordoned(&candidate.node) {
                true => IneligibleReason::Cordoned,
                false => IneligibleReason::Degraded,
            })
            .or(held_down)
    };
    let eligible = candidates.iter();
    let mut eligible = eligible.filter(|candidate| candidate.ineligible_reason.is_none());
    let on_link_counts = eligible
        .clone()
        .map(|candidate| candidate.on_link_vip_count);
    let most_on_link = on_link_counts.max();
    let is_fully_eligible = |candidate: &VipOwnerCandidate| {
        Some(candidate.on_link_vip_count) == most_on_link && fallback_reason(candidate).is_none()
    };
    if eligible.any(is_fully_eligible) {
        for candidate in candidates {
            candidate.ineligible_reason = candidate
                .ineligible_reason
                .or_else(|| fallback_reason(candidate));
        }
    }
}

/// Returns the SHA-256 hash that breaks ties between nodes of equal preference.
fn tie_break_hash(node: &str, ip: IpAddr) -> [u8; 32] {
    Sha256::digest(format!("{node}#{ip}")).into()
}

#[cfg(test)]
mod tests;
