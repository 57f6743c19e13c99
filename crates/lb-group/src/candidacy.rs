//! Joins the floating addresses to the ownership state machine: from the host's facts to the inputs of a step, and
//! from its claims to the addresses that the host must have. The agent and the simulation both go through it.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    ops::Deref,
};

use ipnet::IpNet;
use lb_model::InterfacesByVip;

use crate::{
    election::MemberElectionState,
    floating::{LocalFacts, Peers, Standings},
    member::Obstacle,
    ownership::AnnounceableAddress,
};

/// A floating address on one interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Placement {
    /// The address and its prefix length.
    pub address: IpNet,
    /// The index of the interface.
    pub ifindex: u32,
}

/// The reason why this host cannot have an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PlacementFault {
    /// The address's interface is down, so this host cannot serve its group.
    LinkDown(String),
    /// No interface can have the address. The rest of its group is not affected.
    NoInterface(String),
}

/// The combined result of a group's checks, from the best to the worst.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum GroupHealth {
    /// All checks pass.
    Passing,
    /// The last run of a health check has failed with this message, but no check has failed often
    /// enough to count as unhealthy.
    Faltering(String),
    /// A check still counts as unhealthy, although its last run has passed.
    Recovering(String),
    /// A check counts as unhealthy.
    Failing(String),
    /// A check has no result yet, or too few.
    Unknown(String),
    /// A check has no result, because this host cannot run it.
    Unrunnable(String),
}

/// What this host knows of the floating addresses that move together.
pub struct GroupFacts {
    /// The addresses in their configured order. A link-local one may appear once for each interface.
    pub addresses: Vec<AddressFacts>,
    /// This node's priority.
    pub priority: u32,
    /// A message if another program has put one of the addresses on an interface, and Naru has not.
    pub foreign_copy: Option<String>,
    /// The result of the group's checks.
    pub health: GroupHealth,
    /// Whether some host keeps the addresses even if the checks fail on all.
    pub is_held_if_all_hosts_fail: bool,
}

/// What this host knows of one floating address.
pub struct AddressFacts {
    /// The address.
    pub ip: IpAddr,
    /// The interface that would have it.
    pub placement: Result<Placement, PlacementFault>,
    /// Whether it is on an interface of this host.
    pub is_held: bool,
    /// Whether a service on it has had no healthy backend since this host started or was cut off.
    pub awaits_healthy_backend: bool,
}

/// This node's priority and eligibility in the election of a floating address's owner.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidacy {
    /// This node's priority.
    pub priority: u32,
    /// The address as this node would install it on each of its interfaces, or the reason why the node
    /// is ineligible.
    pub addresses_or_ineligibility_reason: Result<Vec<Placement>, String>,
    /// The message of a failing health check, if any. This node may then have the address only if the
    /// checks fail on all other nodes too.
    pub health_check_failure: Option<String>,
    /// A message if an interface of the address's group is down or has no carrier.
    pub link_fault: Option<String>,
    /// The reason to gossip if this node is ineligible, or fails a check.
    pub obstacle: Option<Obstacle>,
    /// The first of the addresses that move together with this one. It identifies their group.
    pub first_ip_of_group: IpAddr,
    is_held: bool,
}

/// This node's candidacy for each configured floating address.
#[derive(Debug, Default)]
pub struct Candidacies(BTreeMap<IpAddr, Candidacy>);

impl Deref for Candidacies {
    type Target = BTreeMap<IpAddr, Candidacy>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl Candidacies {
    /// Records the facts of `groups` in `standings`, and decides for which addresses this node stands.
    pub fn evaluate(groups: Vec<GroupFacts>, standings: &mut Standings, peers: Peers<'_>) -> Self {
        let mut candidacies = BTreeMap::new();
        for group in groups {
            let link_fault = group
                .addresses
                .iter()
                .find_map(|address| match &address.placement {
                    Err(PlacementFault::LinkDown(fault)) => Some(fault.clone()),
                    _ => None,
                });
            for address in &group.addresses {
                let local = LocalFacts {
                    is_held: address.is_held,
                    is_link_down: link_fault.is_some(),
                    awaits_healthy_backend: address.awaits_healthy_backend,
                };
                standings.record_facts(address.ip, local, peers);
            }
            let fitness =
                (link_fault.clone()).map_or_else(|| group.check_eligibility(standings, peers), Err);
            let obstacle =
                (fitness != Ok(None)).then(|| group.classify_obstacle(link_fault.as_ref()));
            let first_ip = group.addresses.first().map(|address| address.ip);
            for address in group.addresses {
                let candidacy = candidacies.entry(address.ip).or_insert_with(|| Candidacy {
                    priority: group.priority,
                    addresses_or_ineligibility_reason: fitness.clone().map(|_| Vec::new()),
                    health_check_failure: fitness.clone().unwrap_or_default(),
                    link_fault: link_fault.clone(),
                    obstacle: obstacle.clone(),
                    first_ip_of_group: first_ip.unwrap_or(address.ip),
                    is_held: address.is_held,
                });
                match (
                    &mut candidacy.addresses_or_ineligibility_reason,
                    address.placement,
                ) {
                    (Ok(placed), Ok(placement)) => placed.push(placement),
                    (reason, Err(PlacementFault::NoInterface(fault))) => {
                        candidacy.obstacle = Some(Obstacle::Fault(fault.clone()));
                        *reason = Err(fault);
                    }
                    _ => {}
                }
            }
        }
        Self(candidacies)
    }

    /// Adds the floating addresses to the inputs of [`crate::ownership::Ownership::step`].
    pub fn add_to_inputs(
        &self,
        addresses: &mut BTreeMap<IpAddr, AnnounceableAddress>,
        state: &mut MemberElectionState,
    ) {
        for (&ip, candidacy) in self.iter() {
            let (address, placed) = (
                addresses.entry(ip).or_default(),
                &candidacy.addresses_or_ineligibility_reason,
            );
            address.interfaces = placed
                .iter()
                .flatten()
                .map(|placed| placed.ifindex)
                .collect();
            address.unservable_reason = placed.as_ref().err().cloned();
            address.is_assigned_to_interface = candidacy.is_held;
            state.unservable_vips.extend(placed.is_err().then_some(ip));
            (state.vips_failing_self_test)
                .extend(candidacy.health_check_failure.is_some().then_some(ip));
            state
                .floating_group_by_address
                .insert(ip, candidacy.first_ip_of_group);
            state
                .priority_by_floating_address
                .insert(ip, candidacy.priority);
        }
    }

    /// Returns the addresses that the host must have after a step that has yielded `claims`.
    ///
    /// While the node still listens for its peers, no election has taken place. It then adds nothing, and keeps
    /// the `held` addresses for which it is eligible, because their removal would interrupt the servers that use
    /// them.
    pub fn select_addresses_to_hold(
        &self,
        claims: &InterfacesByVip,
        held: impl IntoIterator<Item = Placement>,
        peers: Peers<'_>,
    ) -> BTreeSet<Placement> {
        let placed = self
            .values()
            .flat_map(|it| it.addresses_or_ineligibility_reason.iter().flatten());
        if peers.are_being_discovered {
            let eligible: BTreeSet<IpAddr> = placed.map(|placed| placed.address.addr()).collect();
            return held
                .into_iter()
                .filter(|held| eligible.contains(&held.address.addr()))
                .collect();
        }
        let is_claimed = |placed: &Placement| {
            let interfaces = claims.get(&placed.address.addr());
            interfaces.is_some_and(|interfaces| interfaces.contains(&placed.ifindex))
        };
        placed.copied().filter(is_claimed).collect()
    }
}

impl GroupFacts {
    /// Returns the obstacle of a host that is ineligible, or fails a check.
    fn classify_obstacle(&self, link_fault: Option<&String>) -> Obstacle {
        match (link_fault.or(self.foreign_copy.as_ref()), &self.health) {
            (Some(fault), _) | (None, GroupHealth::Unrunnable(fault)) => {
                Obstacle::Fault(fault.clone())
            }
            (
                None,
                GroupHealth::Faltering(failure)
                | GroupHealth::Recovering(failure)
                | GroupHealth::Failing(failure),
            ) => Obstacle::Check(failure.clone()),
            // A host that passes its checks only yields to the owner.
            (None, GroupHealth::Passing | GroupHealth::Unknown(_)) => Obstacle::Expected,
        }
    }

    /// Checks whether this host may have the addresses. Returns the message of a failing health check if it may
    /// have them only when no other host passes its checks, or else the reason why it cannot have any.
    fn check_eligibility(
        &self,
        standings: &Standings,
        peers: Peers<'_>,
    ) -> Result<Option<String>, String> {
        // After a claim of this host, the next owner would not probe for the other program's copy.
        self.foreign_copy.clone().map_or(Ok(()), Err)?;
        let is_held_by_this_host = self.addresses.iter().any(|address| address.is_held);
        // A fault that all hosts share reaches their checks at different times. So a standby counts as
        // failing from its first failure, and the owner as passing from its first pass.
        let failure = match (self.health.clone(), self.is_held_if_all_hosts_fail) {
            (GroupHealth::Passing, _) | (GroupHealth::Faltering(_), false) => None,
            (GroupHealth::Unknown(reason) | GroupHealth::Unrunnable(reason), _)
            | (GroupHealth::Recovering(reason) | GroupHealth::Failing(reason), false) => {
                return Err(reason);
            }
            (GroupHealth::Faltering(_) | GroupHealth::Recovering(_), true)
                if is_held_by_this_host =>
            {
                None
            }
            (
                GroupHealth::Faltering(reason)
                | GroupHealth::Recovering(reason)
                | GroupHealth::Failing(reason),
                true,
            ) => Some(reason),
        };
        let mut addresses = self.addresses.iter();
        let reason =
            addresses.find_map(|address| standings.find_reason_to_yield_address(address.ip, peers));
        reason.map_or(Ok(failure), Err)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::member::MembershipView;

    #[test]
    fn an_ineligible_host_tells_a_fault_from_a_failing_check_and_from_a_wait() {
        let ip = IpAddr::from([192, 0, 2, 1]);
        let explain = |health, fault: Option<PlacementFault>| {
            let placement = Placement {
                address: ip.into(),
                ifindex: 1,
            };
            let group = GroupFacts {
                addresses: vec![AddressFacts {
                    ip,
                    placement: fault.map_or(Ok(placement), Err),
                    is_held: false,
                    awaits_healthy_backend: false,
                }],
                priority: 0,
                foreign_copy: None,
                health,
                is_held_if_all_hosts_fail: false,
            };
            let peers = Peers {
                this_node: "a",
                view: &MembershipView::default(),
                are_being_discovered: false,
            };
            let candidacies = Candidacies::evaluate(vec![group], &mut Standings::default(), peers);
            candidacies[&ip].obstacle.clone()
        };
        let (check, link) = (|| "check".to_owned(), || "link".to_owned());
        for (health, fault, expected) in [
            (GroupHealth::Passing, None, None),
            (GroupHealth::Faltering(check()), None, None),
            (
                GroupHealth::Unknown(check()),
                None,
                Some(Obstacle::Expected),
            ),
            (
                GroupHealth::Failing(check()),
                None,
                Some(Obstacle::Check(check())),
            ),
            (
                GroupHealth::Unrunnable(check()),
                None,
                Some(Obstacle::Fault(check())),
            ),
            (
                GroupHealth::Failing(check()),
                Some(PlacementFault::LinkDown(link())),
                Some(Obstacle::Fault(link())),
            ),
            (
                GroupHealth::Passing,
                Some(PlacementFault::NoInterface(link())),
                Some(Obstacle::Fault(link())),
            ),
        ] {
            assert_eq!(explain(health.clone(), fault), expected, "{health:?}");
        }
    }
}
