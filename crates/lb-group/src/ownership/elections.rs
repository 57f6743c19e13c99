//! Caches the result of each address's election, and runs it again only if its inputs have changed.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use lb_model::{CauseAndRemedy, Node};

use crate::election::{
    self, ElectionContext, GroupElectionInputs, IneligibleReason, MemberElectionState, VipGroup,
};

/// The result of an election.
#[derive(Clone, Debug)]
pub(super) struct Election {
    vip_group_inputs: GroupElectionInputs,
    /// The elected node, or the reason why there is none.
    pub(super) winner: Result<String, CauseAndRemedy>,
    /// The eligible node that ranks second, and would take over from the winner.
    pub(super) runner_up: Option<String>,
    /// The best node that may become eligible by itself at any moment, and then win without having been the
    /// runner-up.
    pub(super) returning_node: Option<String>,
    /// The eligible owner that has lost only because the winner serves more of the group's VIPs, as when it lacks
    /// one IP family.
    pub(super) partly_outranked_owner: Option<String>,
    /// The reason why this node is not eligible.
    pub(super) local_ineligible_reason: Option<IneligibleReason>,
}

/// The gossip members and Node objects from which the cached election results were computed.
#[derive(Debug, Default)]
pub(super) struct CachedElectionInputs {
    members: BTreeMap<String, MemberElectionState>,
    nodes: BTreeMap<String, Node>,
}

/// The elections that must run again after a change of the members or nodes.
pub(super) enum AffectedElections {
    All,
    Addresses(BTreeSet<IpAddr>),
}

impl CachedElectionInputs {
    /// Stores the members and nodes of `context`. Returns the elections that their changes affect.
    pub(super) fn update_and_find_affected_elections(
        &mut self,
        context: &ElectionContext<'_>,
    ) -> AffectedElections {
        let mut affected = AffectedElections::All;
        if self.nodes != *context.nodes {
            self.nodes.clone_from(context.nodes);
        } else if self.members.keys().eq(context.members.keys()) {
            let pairs = self.members.values().zip(context.members.values());
            let changes = pairs.map(|(old, new)| old.list_vips_with_changed_election_inputs(new));
            if let Some(changes) = changes.collect::<Option<Vec<_>>>() {
                let mut changed: BTreeSet<IpAddr> = changes.into_iter().flatten().collect();
                // The entries of any member may tie one floating address to another.
                let members = self.members.values().chain(context.members.values());
                let floating =
                    members.flat_map(|member| member.priority_by_floating_address.keys());
                if floating.clone().any(|ip| changed.contains(ip)) {
                    changed.extend(floating);
                }
                affected = AffectedElections::Addresses(changed);
            }
        }
        if self.members != *context.members {
            self.members.clone_from(context.members);
        }
        affected
    }
}

impl Election {
    /// Elects the owner of the VIPs in `group`. Returns `None` without running the election if none of
    /// its inputs has changed since the `previous` result.
    pub(super) fn run_if_outdated(
        previous: Option<&Self>,
        group: &VipGroup<'_>,
        affected: &AffectedElections,
        context: &ElectionContext<'_>,
        this_node: &str,
    ) -> Option<Self> {
        let terms = group.copy_election_inputs();
        if let (Some(previous), AffectedElections::Addresses(addresses)) = (previous, affected)
            && previous.vip_group_inputs == terms
            && addresses.is_disjoint(&group.addresses)
        {
            return None;
        }
        let outcome = election::elect_vip_owner(group, context);
        let second = outcome.candidates.get(1);
        let successor =
            second.filter(|second| outcome.winner.is_ok() && second.ineligible_reason.is_none());
        let returning = outcome.candidates.iter().find(|candidate| {
            use IneligibleReason::{Cordoned, Degraded, HeldDown, Starting, VipUnavailable};
            matches!(
                candidate.ineligible_reason,
                Some(Starting | HeldDown | Degraded | Cordoned | VipUnavailable)
            )
        });
        let mut candidates = outcome.candidates.iter();
        let local = candidates.find(|candidate| candidate.node == this_node);
        let partly_outranked = outcome.candidates.first().and_then(|best| {
            outcome.candidates.iter().find(|owner| {
                owner.is_announcing
                    && owner.ineligible_reason.is_none()
                    && (owner.on_link_vip_count > 0 || best.on_link_vip_count == 0)
                    && (owner.on_link_vip_count < best.on_link_vip_count
                        || owner.unservable_vip_count > best.unservable_vip_count)
            })
        });
        let explain = |_| outcome.explain_no_owner().unwrap_or_default();
        Some(Self {
            vip_group_inputs: terms,
            winner: outcome.winner.clone().map_err(explain),
            runner_up: successor.map(|candidate| candidate.node.clone()),
            returning_node: returning.map(|candidate| candidate.node.clone()),
            partly_outranked_owner: partly_outranked
                .filter(|_| !group.is_floating())
                .map(|owner| owner.node.clone()),
            local_ineligible_reason: local.and_then(|candidate| candidate.ineligible_reason),
        })
    }
}
