//! Builds the operator's messages and findings about address ownership: why this node has gained or lost an address,
//! which other hosts answer for one, and which addresses have no owner.

use std::{collections::BTreeMap, net::IpAddr, time::Instant};

use lb_findings::{Finding, FindingId};
use lb_model::{
    CauseAndRemedy, Mac,
    timers::{COMPETITOR_REPORT_DELAY, RELEASE_TIMEOUT},
};

use super::{
    GainCounts, Ownership,
    inputs::OwnershipContext,
    record::{AddressRecord, AnnouncementPhase},
};
use crate::election::IneligibleReason;

/// This node's gain or loss of an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddressMove {
    /// The address that has moved.
    pub address: IpAddr,
    /// Whether this node has gained the address, rather than lost it.
    pub is_gained_by_this_node: bool,
    /// The cause of the move, in words for the operator.
    pub reason: String,
}

/// Returns an `AddressMove` if this node has gained or lost `ip` since the last call. Must be called
/// before `record.history` is updated, because the reason for a gain is derived from the former owners.
pub(super) fn detect_address_move(
    ip: IpAddr,
    record: &mut AddressRecord,
    situation: &OwnershipContext<'_>,
) -> Option<AddressMove> {
    let local = situation.inputs.announceable_addresses.get(&ip);
    let stays_installed = situation.inputs.local_election_state.starting
        && local.is_some_and(|local| {
            local.is_assigned_to_interface && local.unservable_reason.is_none()
        });
    let is_held_by_this_host = record.announcing_interfaces().is_some()
        || record.is_reported_as_owned_by_this_node && stays_installed;
    if std::mem::replace(
        &mut record.is_reported_as_owned_by_this_node,
        is_held_by_this_host,
    ) == is_held_by_this_host
    {
        return None;
    }
    let reason = match &record.phase {
        AnnouncementPhase::Announcing(_) | AnnouncementPhase::Contested(_) => {
            explain_why_address_was_gained(ip, record, situation)
        }
        AnnouncementPhase::Listening => local
            .and_then(|local| {
                local
                    .unservable_reason
                    .clone()
                    .filter(|_| local.is_assigned_to_interface)
            })
            .unwrap_or_else(|| "this node listens for other nodes first".to_owned()),
        AnnouncementPhase::Ineligible(reason) => reason.clone(),
        AnnouncementPhase::Standby(winner) => format!("the election prefers {winner}"),
        AnnouncementPhase::Probing => {
            "its link has changed, so this node asks the LAN first".to_owned()
        }
        AnnouncementPhase::WaitingForRelease(host) => format!("{host} answers for it too"),
    };
    Some(AddressMove {
        address: ip,
        is_gained_by_this_node: is_held_by_this_host,
        reason,
    })
}

fn explain_why_address_was_gained(
    ip: IpAddr,
    record: &AddressRecord,
    situation: &OwnershipContext<'_>,
) -> String {
    if let Some(host) = &record.released_by {
        let host = host.as_deref().unwrap_or("its previous holder");
        return format!("{host} no longer answers for it");
    }
    let mut owners = record.history.latest_owners.iter();
    let Some(node) = owners.find(|name| !situation.is_this_node(name)) else {
        return "no other node has it".to_owned();
    };
    let member = situation.inputs.view.members.get(node);
    match member.map(|member| &member.state.vip_election_state) {
        None if situation.is_node_down(node) => format!("{node} is down"),
        None if situation.has_member_failed(node) => format!("the agent of {node} does not answer"),
        None => format!("the agent of {node} has stopped"),
        Some(state) if state.leaving => format!("the agent of {node} is stopping"),
        Some(state) if state.starting => format!("the agent of {node} is starting or hangs"),
        Some(state) if state.in_maintenance => format!("{node} is in maintenance"),
        Some(state) if state.unservable_vips.contains(&ip) => format!("{node} cannot serve it"),
        Some(_) if situation.is_node_cordoned(node) => format!("{node} is cordoned"),
        Some(state) if state.vips_failing_self_test.contains(&ip) => {
            format!("clients get no answer through {node}")
        }
        Some(_) => format!("the election prefers this node to {node}"),
    }
}

impl Ownership {
    /// Returns one of the counts of each address, unless it is zero.
    pub fn collect_gain_counts(
        &self,
        read_count: impl Fn(&GainCounts) -> u64,
    ) -> BTreeMap<IpAddr, u64> {
        let counts = self
            .list_owner_histories()
            .map(|(ip, history)| (ip, read_count(&history.gains)));
        counts.filter(|(_, count)| *count > 0).collect()
    }

    /// Returns the addresses that hosts outside the cluster use, each with that host's MAC address.
    /// They must not be allocated to a Service.
    pub fn list_addresses_of_foreign_hosts(&self) -> BTreeMap<IpAddr, Mac> {
        let records = self.address_records.iter();
        let users = records.filter_map(|(&ip, record)| Some((ip, record.find_foreign_host_mac()?)));
        users.collect()
    }

    /// Returns the addresses for which another host answers ARP or NDP although it does not announce
    /// them by gossip. Each comes with a finding, and with the host's name if it is a node.
    pub fn list_conflicts(
        &self,
        now: Instant,
    ) -> impl Iterator<Item = (IpAddr, Finding, Option<&String>)> {
        self.address_records
            .iter()
            .filter_map(move |(&ip, record)| {
                let responder = record.conflicting_host.as_ref().filter(|responder| {
                    !record.is_held_by_restarting_node
                        && (!responder.is_announced_by_both
                            || now >= responder.identified_at + COMPETITOR_REPORT_DELAY)
                })?;
                let finding =
                    responder.report_conflict(ip, !record.conflict_free_interfaces.is_empty());
                Some((ip, finding, responder.node_name()))
            })
    }

    /// Returns the first reason why this node cannot be elected for `ip`.
    pub fn find_local_ineligible_reason(&self, ip: IpAddr) -> Option<IneligibleReason> {
        self.address_records
            .get(&ip)?
            .election
            .as_ref()?
            .local_ineligible_reason
    }

    /// Returns the addresses for which no node has been elected for too long, each with a message.
    pub fn list_addresses_without_elected_node(
        &self,
        now: Instant,
    ) -> impl Iterator<Item = (IpAddr, CauseAndRemedy)> {
        self.address_records
            .iter()
            .filter_map(move |(&ip, record)| {
                let vacancy = record
                    .period_without_owner
                    .as_ref()
                    .filter(|vacancy| now >= vacancy.report_at)?;
                let reason = record.election.as_ref()?.winner.as_ref().err()?;
                Some((
                    ip,
                    reason.clone().with_context(format_args!(
                        "no node announces {}",
                        vacancy.address_description
                    )),
                ))
            })
    }

    /// Returns a finding for each address for which another node seems to have a different election
    /// result. Either this node has elected itself but the other node keeps announcing the address, or
    /// this node has elected the other node, which does not announce it.
    pub fn report_election_disagreements(&self, now: Instant) -> impl Iterator<Item = Finding> {
        self.address_records.iter().filter_map(move |(ip, record)| {
            if record.is_held_by_restarting_node {
                return None;
            }
            if let Some((node, since)) = &record.other_announcing_member {
                let due_at = record.find_time_of_delayed_move().unwrap_or(*since);
                return (now >= due_at + RELEASE_TIMEOUT).then(|| {
                    let cause = format!("{node} announces {ip}, but this node elects itself");
                    Finding::new(FindingId::ElectionsDiffer, ip, cause)
                });
            }
            let vacancy = record
                .period_without_owner
                .as_ref()
                .filter(|vacancy| now >= vacancy.report_at)?;
            let winner = record.election.as_ref()?.winner.as_ref().ok()?;
            (*winner != self.settings.node_name).then(|| {
                let address = &vacancy.address_description;
                let cause = format!("{winner} is elected for {address}, but does not announce it");
                Finding::new(FindingId::ElectionsDiffer, ip, cause)
            })
        })
    }

    /// Returns the addresses for which a node is elected, but that no member has announced for too long.
    pub fn list_addresses_unannounced_by_elected_node(
        &self,
        now: Instant,
    ) -> impl Iterator<Item = IpAddr> {
        self.address_records
            .iter()
            .filter_map(move |(&ip, record)| {
                let vacancy = record.period_without_owner.as_ref()?;
                (vacancy.has_winner && now >= vacancy.report_at).then_some(ip)
            })
    }
}
