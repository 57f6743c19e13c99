//! Election results and gossip membership, in the form that the control socket returns.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

use lb_group::election::{
    self, ElectionOutcome, IneligibleReason, MemberElectionState, NoVipOwnerReason, VipGroup,
};
use serde::{Deserialize, Serialize};

/// The election result for one VIP, as shown by `naru owner`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ElectionReport {
    /// The VIP that the request specified.
    pub ip: IpAddr,
    /// All VIPs that fail over together with `ip`, including `ip` itself.
    #[serde(rename = "together")]
    pub vips_in_failover_group: Vec<IpAddr>,
    /// The services that use this VIP or one that fails over with it. Empty if no service has the
    /// address.
    pub services: Vec<String>,
    /// Whether the address is a floating address.
    #[serde(rename = "floating", default)]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_floating: bool,
    /// The node that announces the VIP, if any.
    #[serde(rename = "owner")]
    pub owner_node: Option<String>,
    /// The reason why no node announces the VIP. `None` if it has an owner.
    #[serde(rename = "nobody")]
    pub no_owner_reason: Option<NoVipOwnerReason>,
    /// The eligible nodes in election order, followed by the ineligible nodes.
    #[serde(rename = "order")]
    pub candidates: Vec<ElectionCandidateStatus>,
}

/// One node's entry in the election result for a VIP.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ElectionCandidateStatus {
    /// The node's name.
    pub node: String,
    /// The sum of the preference weights that L2Advertisements give the node, or its priority for a
    /// floating address.
    #[serde(rename = "preference")]
    pub preference_weight: u32,
    /// The tie-breaker between equal preferences: the first four bytes of `sha256(node#address)`,
    /// in hexadecimal.
    pub hash: String,
    /// Whether the node currently announces the VIP.
    #[serde(rename = "announces")]
    pub is_announcing_vip: bool,
    /// The reason why the node cannot be elected. `None` if the node is eligible.
    #[serde(rename = "objection")]
    pub ineligible_reason: Option<IneligibleReason>,
    /// A human-readable explanation of why the node is ineligible or does not announce the VIP.
    #[serde(rename = "why")]
    pub not_announcing_reason: Option<String>,
}

/// The status of a floating address: the node that has it on an interface, and whether this node could
/// be elected for it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FloatingAddressStatus {
    /// The floating address.
    pub address: IpAddr,
    /// The node that currently has the floating address configured on an interface, if any.
    pub owner: Option<String>,
    /// This node's priority in the election of the floating address's owner.
    pub priority: u32,
    /// The interface on which this node configures the address when it is the owner. For a link-local
    /// address this can be a list of interfaces. `None` if the node is ineligible.
    pub interface: Option<String>,
    /// A description of a health check that fails on this node. The node is then eligible for the
    /// address only if the checks fail on all other nodes too.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failing_check: Option<String>,
    /// The reason why this node cannot have the address. `None` if it is eligible.
    #[serde(rename = "why")]
    pub ineligible_reason: Option<String>,
}

/// The status of gossip: the known members and the message counters.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct GossipStatus {
    /// Whether the gossip thread is running.
    pub running: bool,
    /// Whether this node has listened to gossip long enough to take part in elections.
    #[serde(rename = "settled")]
    pub is_ready_for_elections: bool,
    /// The live members, including this node, by name.
    pub members: BTreeMap<String, MemberStatus>,
    /// The names of members whose agents stopped answering without announcing a shutdown.
    #[serde(rename = "lost")]
    pub lost_members: Vec<String>,
    /// The names of the nodes that are down: neither their agent nor their kernel answers probes. A
    /// backend on such a node gets no new flows, unless its service has no other backend left.
    #[serde(rename = "unreachable", default)]
    pub unreachable_nodes: Vec<String>,
    /// The names of the former members whose agents have shut down.
    #[serde(rename = "stopped", default, skip_serializing_if = "Vec::is_empty")]
    pub stopped_members: Vec<String>,
    /// The names or addresses of the nodes that `--join` or the configuration lists, but from which no
    /// gossip has ever arrived.
    #[serde(rename = "unheard", default, skip_serializing_if = "Vec::is_empty")]
    pub unheard_nodes: Vec<String>,
    /// Number of gossip messages received.
    #[serde(rename = "received")]
    pub messages_received: u64,
    /// Number of gossip messages sent.
    #[serde(rename = "sent")]
    pub messages_sent: u64,
    /// Number of bytes in the gossip messages sent.
    #[serde(rename = "sent_bytes", default)]
    pub bytes_sent: u64,
    /// Number of datagrams that failed authentication, because they use a different key or are
    /// forged.
    #[serde(rename = "rejected")]
    pub authentication_failures: u64,
    /// Number of messages that were too large for a datagram and were not sent.
    #[serde(rename = "oversized")]
    pub oversized_messages: u64,
}

/// The status of one live gossip member.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MemberStatus {
    /// The member's gossip address.
    pub address: SocketAddr,
    /// The member's state: `ready`, `starting`, `held down` (recently rejoined, so it takes only
    /// VIPs that no other node can announce), `maintenance` or `leaving`.
    pub state: String,
    /// The member's version and commit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// The VIPs that the member announces.
    #[serde(rename = "announces")]
    pub announced_vips: BTreeSet<IpAddr>,
}

// === impl GossipStatus ===

impl GossipStatus {
    /// Returns the name and state of each known node that is not a live gossip member. The state is
    /// `unreachable`, `lost`, `stopped` or `never heard`.
    pub fn list_absent_nodes(&self) -> impl Iterator<Item = (&String, &str)> {
        let lost =
            self.lost_members
                .iter()
                .map(|name| match self.unreachable_nodes.contains(name) {
                    true => (name, "unreachable"),
                    false => (name, "lost"),
                });
        lost.chain(self.stopped_members.iter().map(|name| (name, "stopped")))
            .chain(self.unheard_nodes.iter().map(|name| (name, "never heard")))
    }

    /// Returns the name and gossip state, such as `ready` or `lost`, of every known node, live or not.
    pub fn list_node_states(&self) -> impl Iterator<Item = (&String, &str)> {
        let members = self
            .members
            .iter()
            .map(|(name, member)| (name, member.state.as_str()));
        members.chain(self.list_absent_nodes())
    }
}

// === impl ElectionReport ===

impl ElectionReport {
    /// Creates the report from the outcome of the election for `ip`. `group` is `None` if no
    /// service has the address.
    pub fn new(ip: IpAddr, group: Option<&VipGroup<'_>>, outcome: &ElectionOutcome) -> Self {
        let first = outcome.candidates.first();
        let most_on_link = first.map_or(0, |candidate| candidate.on_link_vip_count);
        let explain = |candidate: &election::VipOwnerCandidate| match candidate.ineligible_reason {
            Some(reason) => Some(reason.to_string()),
            None => (candidate.on_link_vip_count < most_on_link).then(|| {
                "it has no interface in the address's subnet, and another node has".to_owned()
            }),
        };
        let candidate_status = |candidate: &election::VipOwnerCandidate| ElectionCandidateStatus {
            node: candidate.node.clone(),
            preference_weight: candidate.preference_weight,
            hash: first_four_bytes_as_hex(&candidate.tie_break_hash),
            is_announcing_vip: candidate.is_announcing,
            ineligible_reason: candidate.ineligible_reason,
            not_announcing_reason: explain(candidate),
        };
        Self {
            ip,
            vips_in_failover_group: group
                .map_or(vec![ip], |group| group.addresses.iter().copied().collect()),
            services: group
                .into_iter()
                .flat_map(|group| &group.service_names)
                .map(ToString::to_string)
                .collect(),
            is_floating: group.is_some_and(VipGroup::is_floating),
            owner_node: outcome.winner.clone().ok(),
            no_owner_reason: outcome.winner.clone().err(),
            candidates: outcome.candidates.iter().map(candidate_status).collect(),
        }
    }

    /// Clears the owner if the elected node does not announce the VIP yet, so that the report shows
    /// the actual state.
    pub fn clear_owner_unless_announcing(&mut self) {
        let announces = |node: &String| {
            let mut candidates = self.candidates.iter();
            candidates.any(|candidate| candidate.node == *node && candidate.is_announcing_vip)
        };
        if self
            .owner_node
            .as_ref()
            .is_some_and(|node| !announces(node))
        {
            self.owner_node = None;
            self.no_owner_reason = Some(match self.services.is_empty() && !self.is_floating {
                true => NoVipOwnerReason::NoService,
                false => NoVipOwnerReason::NotYetAnnounced,
            });
        }
    }

    /// Records why `node` does not announce the VIP although it is eligible.
    pub fn set_not_announcing_reason(&mut self, node: &str, reason: String) {
        let mut candidates = self.candidates.iter_mut();
        if let Some(candidate) = candidates
            .find(|candidate| candidate.node == node && candidate.ineligible_reason.is_none())
        {
            candidate.not_announcing_reason = Some(reason);
        }
    }

    /// Appends the configured nodes that are not live gossip members to the report, as ineligible
    /// candidates. They are ordered by the hash of their name and the address `election_key`.
    pub fn add_offline_nodes_as_ineligible<'a>(
        &mut self,
        nodes: impl Iterator<Item = &'a String>,
        election_key: IpAddr,
    ) {
        let listed: BTreeSet<&str> = self
            .candidates
            .iter()
            .map(|candidate| candidate.node.as_str())
            .collect();
        let missing = nodes
            .filter(|name| !listed.contains(name.as_str()))
            .cloned();
        let missing = election::rank_nodes_by_hash(election_key, missing.collect::<Vec<_>>());
        for (node, digest) in missing {
            self.candidates.push(ElectionCandidateStatus {
                node,
                preference_weight: 0,
                hash: first_four_bytes_as_hex(&digest),
                is_announcing_vip: false,
                ineligible_reason: Some(IneligibleReason::NotLive),
                not_announcing_reason: Some(IneligibleReason::NotLive.to_string()),
            });
        }
    }

    /// Replaces the generic explanation of why `node` cannot serve the VIP with the specific `reason`.
    /// Does nothing if the node is eligible, or is ineligible for another cause.
    pub fn set_cannot_serve_vip_reason(&mut self, node: &str, reason: &str) {
        for candidate in &mut self.candidates {
            if candidate.node == node
                && candidate.ineligible_reason == Some(IneligibleReason::VipUnavailable)
            {
                candidate.not_announcing_reason = Some(reason.to_owned());
            }
        }
    }
}

impl MemberStatus {
    /// Creates the status of a member from its gossip address, its version and its election state.
    pub fn new(address: SocketAddr, version: &str, election_state: &MemberElectionState) -> Self {
        let state = match (
            election_state.leaving,
            election_state.in_rejoin_hold_down,
            election_state.starting,
        ) {
            (true, _, _) => "leaving",
            _ if election_state.in_maintenance => "maintenance",
            (false, true, _) => "held down",
            (false, false, false) => "ready",
            (false, false, true) => "starting",
        };
        Self {
            address,
            state: state.to_owned(),
            version: Some(version.to_owned()),
            announced_vips: election_state.announced_vips.clone(),
        }
    }
}

fn first_four_bytes_as_hex(digest: &[u8; 32]) -> String {
    let bytes = digest.iter().take(4);
    bytes.map(|byte| format!("{byte:02x}")).collect()
}
