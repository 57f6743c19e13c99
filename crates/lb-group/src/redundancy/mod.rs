//! Finds the addresses that have lost their redundancy: other nodes are configured to take them over, but
//! none of those can.
//!
//! Every node judges every address from gossip, so all of them warn. The owner must work: an address
//! that serves no clients is a trouble of another kind.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Instant,
};

use lb_findings::{Finding, FindingId, Symptom};
use lb_model::timers::{AGENT_RESTART_REPORT_DELAY, STANDBY_FAULT_REPORT_DELAY};

use crate::{
    election::{ElectionContext, MemberElectionState, VipGroup},
    member::Obstacle,
};

/// Maximum number of nodes that one finding names.
const MAX_NAMED_NODES: usize = 3;

/// The state of the group, from which redundancy is judged.
pub struct Inputs<'a> {
    /// The live members, the Node objects and the options of the elections.
    pub context: ElectionContext<'a>,
    /// The reasons that each live member gives for the addresses that it cannot serve.
    pub obstacles_by_node: BTreeMap<&'a String, &'a BTreeMap<IpAddr, Obstacle>>,
    /// The nodes that should run an agent, but are no members.
    pub absent_nodes: Vec<AbsentNode<'a>>,
    /// The election group of each address.
    pub groups: &'a BTreeMap<IpAddr, VipGroup<'a>>,
    /// The floating addresses whose checks only the owner is meant to pass.
    pub addresses_whose_standby_fails_checks: BTreeSet<IpAddr>,
}

/// A node that should run an agent, but is no member.
pub struct AbsentNode<'a> {
    /// The node's name.
    pub name: &'a String,
    /// The way in which it has left.
    pub absence: Absence,
    /// Its last state, unless it had left before this agent started.
    pub last_state: Option<&'a MemberElectionState>,
}

/// The way in which a node has left the group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Absence {
    /// Its agent has stopped so recently that it may be restarting.
    Restarting,
    /// Its agent has stopped, and none has followed.
    Stopped,
    /// It has stopped answering.
    Lost,
}

/// The addresses without a standby.
#[derive(Debug, Default)]
pub struct Redundancy {
    gaps: BTreeMap<IpAddr, Gap>,
}

/// A period in which no node can take over an address.
#[derive(Debug)]
struct Gap {
    owner: String,
    /// The first address of a floating address's entry. Each entry has checks of its own.
    floating_entry: Option<IpAddr>,
    unfit_nodes: Vec<UnfitNode>,
    /// Whether a restart may explain the gap.
    may_be_restart: bool,
    /// The time since which `may_be_restart` has had its value.
    since: Instant,
    is_reported: bool,
}

#[derive(Debug)]
struct UnfitNode {
    name: String,
    defect: Defect,
    /// The node's own words.
    reason: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Defect {
    Absent(Absence),
    FailsCheck,
    CannotServe,
    /// The node gives no reason. It may only be awaiting its first check results.
    Unexplained,
}

/// The ability of a node to take over an address.
enum Standing {
    Ready,
    /// The node is not meant to take over: never, or not during its maintenance.
    Excused,
    Unfit(Defect, Option<String>),
}

// === impl Redundancy ===

impl Redundancy {
    /// Judges each address that a member announces.
    pub fn update(&mut self, inputs: &Inputs<'_>, now: Instant) {
        let previous = std::mem::take(&mut self.gaps);
        for (owner, state) in inputs.context.members {
            for &ip in &state.announced_vips {
                let Some(group) = inputs.groups.get(&ip) else {
                    continue;
                };
                if !inputs.is_served_by(ip, group, owner, state) {
                    continue;
                }
                let Some(unfit_nodes) = inputs.list_unfit_nodes_unless_redundant(ip, group, owner)
                else {
                    continue;
                };
                let may_be_restart = unfit_nodes.iter().any(|node| node.defect.may_be_restart());
                let delay = match may_be_restart {
                    true => AGENT_RESTART_REPORT_DELAY,
                    false => STANDBY_FAULT_REPORT_DELAY,
                };
                let earlier = previous.get(&ip);
                let since = earlier
                    .filter(|gap| gap.may_be_restart == may_be_restart)
                    .map_or(now, |gap| gap.since);
                let gap = Gap {
                    owner: owner.clone(),
                    floating_entry: group.floating_ip.map(|_| group.ip_hashed_for_election),
                    unfit_nodes,
                    may_be_restart,
                    since,
                    is_reported: now >= since + delay || earlier.is_some_and(|gap| gap.is_reported),
                };
                self.gaps.insert(ip, gap);
            }
        }
    }

    /// Returns the addresses that have been without a standby for long enough to be reported.
    pub fn list_addresses_without_standby(&self) -> impl Iterator<Item = IpAddr> {
        self.list_reported_gaps().map(|(ip, _)| *ip)
    }

    /// Returns one finding for all addresses with the same owner and the same cause, because a single fault
    /// can affect thousands.
    pub fn list_findings(&self) -> Vec<Finding> {
        let mut by_cause = BTreeMap::new();
        for (&ip, gap) in self.list_reported_gaps() {
            let defects = gap.unfit_nodes.iter().map(|node| (&node.name, node.defect));
            let cause = (&gap.owner, gap.floating_entry, Vec::from_iter(defects));
            let (_, _, count) = by_cause.entry(cause).or_insert((ip, gap, 0));
            *count += 1;
        }
        let causes = by_cause.into_values();
        causes
            .map(|(ip, gap, count)| gap.report(ip, count))
            .collect()
    }

    fn list_reported_gaps(&self) -> impl Iterator<Item = (&IpAddr, &Gap)> {
        self.gaps.iter().filter(|(_, gap)| gap.is_reported)
    }
}

// === impl Inputs ===

impl Inputs<'_> {
    fn is_served_by(
        &self,
        ip: IpAddr,
        group: &VipGroup<'_>,
        owner: &str,
        state: &MemberElectionState,
    ) -> bool {
        group.has_serving_endpoint()
            && !state.lingering_vips.contains(&ip)
            && !state.unservable_vips.contains(&ip)
            && (!state.vips_failing_self_test.contains(&ip) || self.context.is_node_cordoned(owner))
    }

    /// Returns the nodes that should be able to take `ip` over from `owner`. Returns `None` if one of them is,
    /// or if there are none.
    fn list_unfit_nodes_unless_redundant(
        &self,
        ip: IpAddr,
        group: &VipGroup<'_>,
        owner: &str,
    ) -> Option<Vec<UnfitNode>> {
        let members = self.context.members.iter();
        let members = members
            .filter(|(name, _)| *name != owner)
            .map(|(name, state)| (name, self.judge_member(ip, group, name, state)));
        let absent = self.absent_nodes.iter();
        let absent = absent.map(|node| (node.name, self.judge_absent_node(group, node)));
        let mut unfit_nodes = Vec::new();
        for (name, standing) in members.chain(absent) {
            match standing {
                Standing::Ready => return None,
                Standing::Excused => {}
                Standing::Unfit(defect, reason) => unfit_nodes.push(UnfitNode {
                    name: name.clone(),
                    defect,
                    reason,
                }),
            }
        }
        (!unfit_nodes.is_empty()).then_some(unfit_nodes)
    }

    fn judge_member(
        &self,
        ip: IpAddr,
        group: &VipGroup<'_>,
        name: &String,
        state: &MemberElectionState,
    ) -> Standing {
        if state.in_maintenance || !self.context.is_configured_for(group, name, Some(state)) {
            return Standing::Excused;
        }
        let is_restarting = state.starting || state.leaving;
        let is_withheld = state.unservable_vips.contains(&ip);
        // A cordoned node gossips a failed self-test, but takes an address that no other node can serve.
        if self.context.is_node_cordoned(name) {
            return match is_restarting || is_withheld {
                true => Standing::Excused,
                false => Standing::Ready,
            };
        }
        if is_restarting {
            return Standing::Unfit(Defect::Absent(Absence::Restarting), None);
        }
        let node = self.context.nodes.get(name);
        if node.is_some_and(|node| node.network_unavailable) {
            let reason = "its Node has the condition NetworkUnavailable".to_owned();
            return Standing::Unfit(Defect::CannotServe, Some(reason));
        }
        if !is_withheld && !state.vips_failing_self_test.contains(&ip) {
            return Standing::Ready;
        }
        let obstacles = self.obstacles_by_node.get(name);
        match obstacles.and_then(|obstacles| obstacles.get(&ip)).cloned() {
            Some(Obstacle::Expected) => Standing::Ready,
            Some(Obstacle::Check(_)) | None
                if self.addresses_whose_standby_fails_checks.contains(&ip) =>
            {
                Standing::Ready
            }
            Some(Obstacle::Check(reason)) => Standing::Unfit(Defect::FailsCheck, Some(reason)),
            Some(Obstacle::Fault(reason)) => Standing::Unfit(Defect::CannotServe, Some(reason)),
            None => Standing::Unfit(Defect::Unexplained, None),
        }
    }

    fn judge_absent_node(&self, group: &VipGroup<'_>, node: &AbsentNode<'_>) -> Standing {
        let is_planned = node.last_state.is_some_and(|state| state.in_maintenance)
            || self.context.is_node_cordoned(node.name);
        let is_candidate = (self.context).is_configured_for(group, node.name, node.last_state);
        match is_candidate && !is_planned {
            true => Standing::Unfit(Defect::Absent(node.absence), None),
            false => Standing::Excused,
        }
    }
}

// === impl Gap ===

impl Gap {
    /// Returns the finding about `ip`, which is the first of `count` addresses with this gap.
    fn report(&self, ip: IpAddr, count: usize) -> Finding {
        let (owner, nodes) = (&self.owner, &self.unfit_nodes);
        let addresses = match count {
            1 => ip.to_string(),
            _ => format!("{ip} and {} more", count - 1),
        };
        let named = nodes.iter().take(MAX_NAMED_NODES);
        let mut clauses = Vec::from_iter(named.clone().map(UnfitNode::describe));
        let omitted = nodes.len() - clauses.len();
        clauses.extend((omitted > 0).then(|| format!("{omitted} more cannot either")));
        let cause = format!(
            "no node can take over {addresses} from {owner}, because {}",
            clauses.join(", and ")
        );
        let has_defect = |defect| nodes.iter().any(|node| node.defect == defect);
        let mut remedy = format!("repair that before {owner} fails too");
        if has_defect(Defect::Unexplained) {
            remedy += &format!("; `naru owner {ip}` on that node gives its reason");
        } else if has_defect(Defect::FailsCheck) && self.floating_entry.is_some() {
            remedy += ", or set `standby_fails_checks: true` if only the owner is meant to pass";
        }
        let mut finding = Finding::new(FindingId::NoStandby, ip, cause).with_remedy(remedy);
        // The finding about an absent node must not hide another node's fault.
        if (nodes.iter()).all(|node| matches!(node.defect, Defect::Absent(_))) {
            let symptoms = nodes.iter().map(|node| node.name.clone());
            finding = finding.with_symptoms(symptoms.map(Symptom::AgentAbsent));
        }
        // The output of a check may differ in each run, so it is evidence and not a part of the cause.
        let reasons =
            named.filter_map(|node| Some(format!("on {}, {}", node.name, node.reason.as_ref()?)));
        match Vec::from_iter(reasons).join("; ") {
            evidence if evidence.is_empty() => finding,
            evidence => finding.with_evidence(evidence),
        }
    }
}

impl UnfitNode {
    fn describe(&self) -> String {
        let name = &self.name;
        match self.defect {
            Defect::Absent(Absence::Restarting) => {
                format!("the agent of {name} hangs or does not finish its restart")
            }
            Defect::Absent(Absence::Stopped) => format!("the agent of {name} has stopped"),
            Defect::Absent(Absence::Lost) => format!("{name} does not answer"),
            Defect::FailsCheck => format!("{name} fails a health check"),
            Defect::CannotServe | Defect::Unexplained => format!("{name} cannot serve clients"),
        }
    }
}

impl Defect {
    const fn may_be_restart(self) -> bool {
        matches!(self, Self::Absent(Absence::Restarting) | Self::Unexplained)
    }
}

#[cfg(test)]
mod tests;
