//! The state of one address on this node, and its transitions.

mod delays;

use std::{collections::BTreeSet, net::IpAddr, time::Instant};

use lb_model::{
    AddressOwnerChange, Mac,
    timers::{
        DEFEND_INTERVAL, FLOATING_REPORT_DELAY, REPROBE_INTERVAL, RESTART_REPORT_DELAY,
        VACANCY_REPORT_DELAY,
    },
};

use super::{
    elections::Election,
    history::OwnerHistory,
    inputs::{OwnershipContext, ProbeReplies},
    rival::{ConflictingHost, HostIdentity, OtherAnnouncer, delay_before_yielding_address},
};

/// The state of this node in announcing one address.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) enum AnnouncementPhase {
    /// This node is still discovering its peers, or its membership view is outdated, so it announces
    /// nothing.
    #[default]
    Listening,
    /// This node cannot announce the address, for this reason.
    Ineligible(String),
    /// This other node is elected.
    Standby(String),
    /// This node is elected, and asks the LAN whether another host has the address.
    Probing,
    /// This node is elected, and waits until this other host gives the address up.
    WaitingForRelease(String),
    /// This node announces the address on these interfaces.
    Announcing(BTreeSet<u32>),
    /// This node announces the address on these interfaces, and so does another host.
    Contested(BTreeSet<u32>),
}

/// Everything that this node knows about one address.
#[derive(Debug, Default)]
pub(super) struct AddressRecord {
    pub(super) phase: AnnouncementPhase,
    pub(super) election: Option<Election>,
    /// The interfaces on which this node may announce the address without a conflict probe. Either an
    /// earlier probe there got no reply, or another member has held the address, so no foreign host has
    /// it.
    pub(super) conflict_free_interfaces: BTreeSet<u32>,
    /// Whether the address must be probed again before it is announced, because a node that gossip does
    /// not reach may answer for it.
    needs_fresh_probe: bool,
    /// The member that announces the address although this node is elected, and since when.
    pub(super) other_announcing_member: Option<(String, Instant)>,
    pub(super) conflicting_host: Option<ConflictingHost>,
    /// Whether this node waits for a node that keeps the address while its agent restarts, which is no
    /// conflict. Gossip shows that until the LAN has been probed, and ARP or NDP afterwards.
    pub(super) is_held_by_restarting_node: bool,
    /// Whether a Service had the address when this agent began to announce.
    pub(super) existed_at_startup: bool,
    /// Whether gratuitous ARP or NDP is needed, because neighbours may have learned another host's MAC
    /// address.
    pub(super) needs_gratuitous_arp_ndp: bool,
    /// Whether this node must defend the address by gratuitous ARP or NDP (RFC 5227, section 2.4),
    /// because a host that is not a known node has used it.
    needs_arp_ndp_defence: bool,
    defended_at: Option<Instant>,
    first_owner_awaited_until: Option<Instant>,
    partly_outranked_since: Option<Instant>,
    /// Set once another host has stopped answering ARP or NDP for the address, and cleared when the
    /// address has an owner again. The inner value is that host's node name, or `None` if it is not a
    /// node.
    pub(super) released_by: Option<Option<String>>,
    pub(super) period_without_owner: Option<PeriodWithoutOwner>,
    /// Whether this node's latest log message and Event about the address said that it has gained the
    /// address, rather than lost it.
    pub(super) is_reported_as_owned_by_this_node: bool,
    pub(super) history: OwnerHistory,
}

/// A period in which an address needs an owner but no member announces it.
#[derive(Debug)]
pub(super) struct PeriodWithoutOwner {
    /// The address with the names of its services, for messages.
    pub(super) address_description: String,
    /// Whether a node is elected for the address, although it does not announce it. When this changes,
    /// the delay before the missing owner is reported starts again.
    pub(super) has_winner: bool,
    pub(super) report_at: Instant,
}

/// The probes, announcements and timers that one address needs after its state was updated.
#[derive(Default)]
pub(super) struct AddressActions {
    pub(super) interfaces_to_probe: BTreeSet<u32>,
    pub(super) should_announce_again: bool,
    /// Whether this node has just become the only owner, after another node may have served the address
    /// too.
    pub(super) has_become_sole_owner: bool,
    /// The times at which the record may change without new inputs.
    pub(super) deadlines: Vec<Instant>,
}

impl AddressRecord {
    /// Returns the interfaces on which this node announces the address, if it does.
    pub(super) const fn announcing_interfaces(&self) -> Option<&BTreeSet<u32>> {
        match &self.phase {
            AnnouncementPhase::Announcing(interfaces)
            | AnnouncementPhase::Contested(interfaces) => Some(interfaces),
            _ => None,
        }
    }

    /// Returns the MAC address of a host outside the cluster that uses the address. Returns `None` if
    /// the address is free on at least one interface, because the Service can then keep it.
    pub(super) fn find_foreign_host_mac(&self) -> Option<Mac> {
        let responder = self.conflicting_host.as_ref()?;
        (responder.identity == HostIdentity::Foreign && self.conflict_free_interfaces.is_empty())
            .then_some(responder.mac)
    }

    /// Records the result of a probe for the address on `interfaces`.
    pub(super) fn record_conflict_probe_result(
        &mut self,
        (ip, interfaces): (IpAddr, BTreeSet<u32>),
        replies: &ProbeReplies,
        situation: &OwnershipContext<'_>,
        now: Instant,
    ) {
        let Some(&mac) = replies.responder_mac_by_address.get(&ip) else {
            if let Some(gone) = self.conflicting_host.take() {
                self.needs_arp_ndp_defence |= gone.is_announced_by_both;
                if let Some(name) = gone.node_name() {
                    self.released_by = Some(Some(name.clone()));
                }
            }
            self.conflict_free_interfaces.extend(interfaces);
            return;
        };
        // The member has claimed the address while the probe was under way.
        if situation.is_announcing_member(mac, ip) {
            self.conflicting_host = None;
            return;
        }
        let is_competing = self
            .announcing_interfaces()
            .is_some_and(|claim| !claim.is_disjoint(&interfaces));
        let identity = match (
            situation.find_member_by_mac(mac),
            replies.node_name_and_address_by_mac.get(&mac),
        ) {
            (Some(name), _) => HostIdentity::Member(name.clone()),
            // A member that is starting has not gossiped its MAC addresses yet.
            (None, Some((name, _))) if situation.is_known_member(name) => {
                HostIdentity::Member(name.clone())
            }
            (None, Some((name, address))) => HostIdentity::UnheardNode(name.clone(), *address),
            // A node may not answer for its own address on this link, or may answer with another MAC
            // address, so wait until its agent gossips its MAC addresses.
            (None, None) if replies.may_have_agents_still_starting && self.existed_at_startup => {
                HostIdentity::Unidentified
            }
            (None, None) => HostIdentity::Foreign,
        };
        let is_node = matches!(
            identity,
            HostIdentity::Member(_) | HostIdentity::UnheardNode(..)
        );
        let known = self.conflicting_host.as_ref();
        let known = known.filter(|known| known.mac == mac && known.identity == identity);
        self.conflicting_host = Some(ConflictingHost {
            mac,
            identified_at: known.map_or(now, |known| known.identified_at),
            identity,
            is_announced_by_both: is_competing,
            reprobe_at: (!is_node).then_some(now + REPROBE_INTERVAL),
        });
    }

    /// Records that the host with `mac` has used the address (RFC 5227, section 2.4).
    pub(super) fn record_use_by_other_host(
        &mut self,
        ip: IpAddr,
        mac: Mac,
        situation: &OwnershipContext<'_>,
        now: Instant,
    ) {
        let is_known = self
            .conflicting_host
            .as_ref()
            .is_some_and(|known| known.mac == mac);
        if is_known
            || self.announcing_interfaces().is_none()
            || situation.is_announcing_member(mac, ip)
        {
            return;
        }
        let member = situation.find_member_by_mac(mac);
        // Among three owners, each would restart its delay at every announcement, and none would yield.
        // So one rival stays, unless this node yields only to the new one.
        let yields_to = |identity: &HostIdentity| {
            delay_before_yielding_address(ip, OtherAnnouncer::ConflictingHost(identity), situation)
                .is_some()
        };
        if let (Some(known), Some(name)) = (&self.conflicting_host, member)
            && known.is_announced_by_both
            && known.node_name().is_some()
            && (yields_to(&known.identity) || !yields_to(&HostIdentity::Member(name.clone())))
        {
            return;
        }
        // A member that is cut off from gossip learns of the conflict only from an announcement.
        self.needs_gratuitous_arp_ndp |=
            member.is_some_and(|name| situation.has_member_failed(name));
        self.needs_arp_ndp_defence |= member.is_none();
        self.conflicting_host = Some(ConflictingHost {
            mac,
            identity: member
                .cloned()
                .map_or(HostIdentity::Unidentified, HostIdentity::Member),
            is_announced_by_both: true,
            identified_at: now,
            reprobe_at: member.is_none().then_some(now),
        });
    }

    /// Records that the other host that answered ARP or NDP for the address has stopped doing so.
    pub(super) fn record_conflicting_host_stopped(
        &mut self,
        change: AddressOwnerChange,
        situation: &OwnershipContext<'_>,
    ) {
        // An address that has moved to another host is probed like a new one, which identifies that host.
        let (Some(gone), AddressOwnerChange::Released) = (self.conflicting_host.take(), change)
        else {
            return;
        };
        self.conflict_free_interfaces
            .extend(&situation.inputs.host.client_interfaces);
        // Neighbour caches still point to the host that has stopped answering.
        match gone.node_name().is_none() && gone.is_announced_by_both {
            true => self.needs_arp_ndp_defence = true,
            false => {
                self.needs_gratuitous_arp_ndp = true;
                self.released_by = Some(gone.node_name().cloned());
            }
        }
    }

    /// Decides whether this node announces `ip`, probes for it or waits, and updates the phase. Returns
    /// the probes, announcements and timers that follow.
    pub(super) fn update_phase(
        &mut self,
        ip: IpAddr,
        situation: &OwnershipContext<'_>,
        now: Instant,
    ) -> AddressActions {
        let mut requests = AddressActions::default();
        let was_claimed = self.announcing_interfaces().is_some();
        self.identify_conflicting_host(situation);
        let is_owner_restarting = self.is_restarting_owner_unprobed(ip, situation);
        let previous_claimant = self.other_announcing_member.take();
        let mut wanted = self.select_interfaces_to_announce_on(ip, situation);
        wanted = self
            .delay_move_for_other_family(wanted, situation, now, &mut requests)
            .and_then(|interfaces| {
                self.resolve_conflict_with_members(
                    ip,
                    previous_claimant,
                    situation,
                    (now, &mut requests),
                )?;
                Ok(interfaces)
            });
        if situation.may_announce() && situation.settings.detects_address_conflicts {
            let interfaces = wanted.as_ref().ok();
            self.update_conflict_free_interfaces(ip, interfaces, is_owner_restarting, situation);
            wanted =
                self.restrict_to_conflict_free_interfaces(wanted, situation, (now, &mut requests));
        }
        let wanted = wanted.and_then(|interfaces| {
            if situation.inputs.is_view_outdated && !was_claimed {
                return Err(AnnouncementPhase::Listening);
            }
            self.await_preferred_first_owner(ip, situation, now, &mut requests)?;
            self.resolve_conflict_with_other_host(ip, situation, (now, &mut requests))?;
            Ok(interfaces)
        });
        let is_competing = |responder: &mut ConflictingHost| responder.is_announced_by_both;
        self.phase = match wanted {
            Err(phase) => {
                self.conflicting_host.take_if(is_competing);
                (self.needs_gratuitous_arp_ndp, self.needs_arp_ndp_defence) = (false, false);
                phase
            }
            Ok(interfaces) => {
                // Neighbours would learn the MAC address of a member that still announces.
                requests.has_become_sole_owner = self.other_announcing_member.is_none()
                    && std::mem::take(&mut self.needs_gratuitous_arp_ndp);
                let defends = self.start_address_defence_if_due(now, &mut requests.deadlines);
                requests.should_announce_again =
                    was_claimed && (requests.has_become_sole_owner || defends);
                match self.other_announcing_member.is_some()
                    || self.conflicting_host.as_mut().is_some_and(is_competing)
                {
                    true => AnnouncementPhase::Contested(interfaces),
                    false => AnnouncementPhase::Announcing(interfaces),
                }
            }
        };
        let restart_deadline = self.conflicting_host.as_ref().and_then(|responder| {
            let is_restarting =
                situation.may_node_hold_address_during_restart(responder.node_name()?, ip);
            is_restarting.then_some(responder.identified_at + RESTART_REPORT_DELAY)
        });
        let is_waiting = matches!(
            self.phase,
            AnnouncementPhase::Listening
                | AnnouncementPhase::Probing
                | AnnouncementPhase::WaitingForRelease(_)
        );
        self.is_held_by_restarting_node = is_owner_restarting && is_waiting
            || restart_deadline.is_some_and(|deadline| now < deadline);
        requests.deadlines.extend(restart_deadline);
        requests
    }

    /// Returns whether the node that had `ip` at the last step restarts its agent, and has not answered
    /// a probe for the address yet.
    fn is_restarting_owner_unprobed(&self, ip: IpAddr, situation: &OwnershipContext<'_>) -> bool {
        let owner = self.history.last_remote_owner.as_ref();
        (self.history.remote_owner.is_some() || self.is_held_by_restarting_node)
            && self.conflicting_host.is_none()
            && self.released_by.is_none()
            && owner.is_some_and(|owner| situation.is_owner_restarting(owner, ip))
    }

    /// Marks the other host that answers ARP or NDP for the address as a member, if a live member now
    /// gossips that host's MAC address. The host may have been unknown at first: after all agents have
    /// stopped, the last owner's BPF program can answer before its agent has rejoined the group.
    fn identify_conflicting_host(&mut self, situation: &OwnershipContext<'_>) {
        if let Some(responder) = &mut self.conflicting_host
            && let Some(name) = situation.find_live_member_by_mac(responder.mac)
        {
            responder.identity = HostIdentity::Member(name.clone());
            responder.reprobe_at = None;
        }
    }

    /// Returns the interfaces on which the election lets this node announce the address.
    fn select_interfaces_to_announce_on(
        &self,
        ip: IpAddr,
        situation: &OwnershipContext<'_>,
    ) -> Result<BTreeSet<u32>, AnnouncementPhase> {
        let ineligible = |reason: &str| Err(AnnouncementPhase::Ineligible(reason.to_owned()));
        if !situation.settings.is_announcing_enabled {
            return ineligible("the agent runs with --no-announce");
        }
        if !situation.may_announce() {
            return Err(AnnouncementPhase::Listening);
        }
        let winner = self.election.as_ref().map(|election| &election.winner);
        let is_elected = matches!(winner, Some(Ok(name)) if situation.is_this_node(name));
        let local = situation.inputs.announceable_addresses.get(&ip);
        let awaits_next_agent = situation.inputs.local_election_state.leaving
            && self.announcing_interfaces().is_some()
            && matches!(winner, Some(Err(_)));
        let Some(local) =
            local.filter(|local| !local.is_lingering || is_elected || awaits_next_agent)
        else {
            return ineligible("no service on it has a backend that this node can use");
        };
        if situation.is_node_address(ip) {
            return ineligible("it is the address of a node");
        }
        if local.is_snat_source || local.is_lingering {
            return Ok(local.interfaces.clone());
        }
        let Some(election) = &self.election else {
            return ineligible("no known service has it");
        };
        match (
            &election.winner,
            self.announcing_interfaces(),
            &local.unservable_reason,
            election.local_ineligible_reason,
        ) {
            // No other node can take the address, so keep the claim for this node's next agent.
            (Err(_), Some(claim), ..) if situation.inputs.local_election_state.leaving => {
                Ok(claim.clone())
            }
            (_, _, Some(fault), _) => ineligible(fault),
            (_, Some(claim), ..)
                if situation.inputs.is_restarting && local.is_assigned_to_interface =>
            {
                Ok(claim.clone())
            }
            (.., Some(obstacle)) => ineligible(&obstacle.to_string()),
            (Err(reason), ..) => ineligible(&reason.to_string()),
            (Ok(winner), ..) if situation.is_this_node(winner) => Ok(local.interfaces.clone()),
            (Ok(winner), Some(claim), ..) if situation.will_node_return_address(winner, ip) => {
                Ok(claim.clone())
            }
            (Ok(winner), ..) => Err(AnnouncementPhase::Standby(winner.clone())),
        }
    }

    /// Resolves the conflict with other members that announce the address although this node is
    /// elected. Returns the waiting phase as an error if this node must not announce it yet, or must
    /// yield it.
    fn resolve_conflict_with_members(
        &mut self,
        ip: IpAddr,
        previous: Option<(String, Instant)>,
        situation: &OwnershipContext<'_>,
        (now, requests): (Instant, &mut AddressActions),
    ) -> Result<(), AnnouncementPhase> {
        let claimants = situation.list_announcing_members(ip);
        let is_elected = self
            .election
            .as_ref()
            .is_some_and(|election| election.winner.is_ok());
        let Some(&first) = claimants.first().filter(|_| is_elected) else {
            return Ok(());
        };
        let since = previous.map_or(now, |(_, since)| since);
        self.other_announcing_member = Some((first.clone(), since));
        self.needs_gratuitous_arp_ndp = true;
        let yield_at =
            delay_before_yielding_address(ip, OtherAnnouncer::Claimants(claimants), situation);
        let yield_at = yield_at.map(|delay| since + delay);
        requests.deadlines.extend(yield_at);
        match self.announcing_interfaces().is_none() || yield_at.is_some_and(|time| time <= now) {
            true => Err(AnnouncementPhase::WaitingForRelease(first.clone())),
            false => Ok(()),
        }
    }

    /// Resolves the conflict with a host that answers ARP or NDP for an address that this node
    /// announces. Returns the waiting phase as an error if this node must yield the address.
    fn resolve_conflict_with_other_host(
        &mut self,
        ip: IpAddr,
        situation: &OwnershipContext<'_>,
        (now, requests): (Instant, &mut AddressActions),
    ) -> Result<(), AnnouncementPhase> {
        let Some(responder) = self
            .conflicting_host
            .as_mut()
            .filter(|responder| responder.is_announced_by_both)
        else {
            return Ok(());
        };
        let yield_at = delay_before_yielding_address(
            ip,
            OtherAnnouncer::ConflictingHost(&responder.identity),
            situation,
        );
        let yield_at = yield_at.map(|delay| responder.identified_at + delay);
        requests.deadlines.extend(yield_at);
        if yield_at.is_none_or(|time| now < time) {
            return Ok(());
        }
        responder.is_announced_by_both = false;
        self.conflict_free_interfaces.clear();
        Err(AnnouncementPhase::WaitingForRelease(
            responder.describe_host(),
        ))
    }

    /// Updates the set of interfaces on which this node may announce the address without first sending
    /// an ARP or NDP conflict probe.
    fn update_conflict_free_interfaces(
        &mut self,
        ip: IpAddr,
        wanted: Option<&BTreeSet<u32>>,
        is_owner_restarting: bool,
        situation: &OwnershipContext<'_>,
    ) {
        let is_responder_cut_off = self
            .conflicting_host
            .as_ref()
            .and_then(ConflictingHost::node_name)
            .is_some_and(|name| !situation.is_live_member(name));
        let last_owner = self.history.last_remote_owner.as_ref();
        let needs_fresh_probe = self.announcing_interfaces().is_none()
            && wanted.is_some_and(|interfaces| {
                is_owner_restarting
                    || last_owner
                        .is_some_and(|name| situation.may_node_have_returned_address(name, ip))
                    || is_responder_cut_off
                    || situation.may_unreachable_node_answer_for_ip(ip, interfaces)
            });
        let local = situation.inputs.announceable_addresses.get(&ip);
        if local.is_none() || needs_fresh_probe && !self.needs_fresh_probe {
            self.conflict_free_interfaces.clear();
        }
        self.needs_fresh_probe = needs_fresh_probe;
        let was_held_by_member = !situation.list_announcing_members(ip).is_empty()
            || local.is_some() && last_owner.is_some_and(|name| !situation.has_member_failed(name));
        let is_known_free = was_held_by_member || local.is_some_and(|local| local.is_snat_source);
        let host = situation.inputs.host;
        if is_known_free && !needs_fresh_probe || host.addresses.contains(&ip) {
            self.conflict_free_interfaces
                .extend(&host.client_interfaces);
        }
        // Only the elected node waits for another node to release the address. An unknown host that
        // answers for a member's address is that member: it may not have gossiped its MAC address yet.
        let is_blocked =
            wanted.is_some_and(|wanted| !wanted.is_subset(&self.conflict_free_interfaces));
        // Two members that each elect themselves would otherwise take turns beside a node that is cut off.
        let awaits_two_nodes = self.other_announcing_member.is_some() && is_responder_cut_off;
        if !is_blocked && !awaits_two_nodes && self.find_foreign_host_mac().is_none() {
            self.conflicting_host
                .take_if(|responder| !responder.is_announced_by_both);
        }
    }

    /// Reduces the `wanted` interfaces to those on which no other host has the address, and requests a
    /// conflict probe on the others.
    fn restrict_to_conflict_free_interfaces(
        &self,
        wanted: Result<BTreeSet<u32>, AnnouncementPhase>,
        situation: &OwnershipContext<'_>,
        (now, requests): (Instant, &mut AddressActions),
    ) -> Result<BTreeSet<u32>, AnnouncementPhase> {
        let host = situation.inputs.host;
        let to_probe = match (&self.conflicting_host, &wanted) {
            (Some(responder), _) => {
                requests.deadlines.extend(responder.reprobe_at);
                let is_due = responder.reprobe_at.is_some_and(|time| time <= now);
                let claim = self.announcing_interfaces();
                match (is_due, claim) {
                    (false, _) => BTreeSet::new(),
                    (true, Some(claim)) if responder.is_announced_by_both => claim.clone(),
                    (true, Some(claim)) => &host.client_interfaces - claim,
                    (true, None) => host.client_interfaces.clone(),
                }
            }
            (None, Ok(interfaces)) => interfaces - &self.conflict_free_interfaces,
            (None, Err(_)) => BTreeSet::new(),
        };
        requests.interfaces_to_probe = &to_probe - &host.down_interfaces;
        let free = &wanted? & &self.conflict_free_interfaces;
        match &self.conflicting_host {
            _ if !free.is_empty() => Ok(free),
            Some(responder) => Err(AnnouncementPhase::WaitingForRelease(
                responder.describe_host(),
            )),
            None => Err(AnnouncementPhase::Probing),
        }
    }

    /// Returns whether gratuitous ARP or NDP must be sent now to defend the address (RFC 5227, section
    /// 2.4), and if so records it as sent. If a defence is needed but the previous one is too recent,
    /// adds the earliest permitted time to `deadlines`.
    fn start_address_defence_if_due(&mut self, now: Instant, deadlines: &mut Vec<Instant>) -> bool {
        let defence_at = self.defended_at.map_or(now, |time| time + DEFEND_INTERVAL);
        let defends = self.needs_arp_ndp_defence && defence_at <= now;
        if defends {
            (self.needs_arp_ndp_defence, self.defended_at) = (false, Some(now));
        }
        deadlines.extend(self.needs_arp_ndp_defence.then_some(defence_at));
        defends
    }

    /// Tracks since when the address has had no owner, so that a long gap is reported. The address of a
    /// node or of this host needs no owner, nor does one that only BGP advertises.
    pub(super) fn track_time_without_owner(
        &mut self,
        ip: IpAddr,
        is_owned: bool,
        situation: &OwnershipContext<'_>,
        now: Instant,
    ) {
        if !situation.may_announce() {
            return;
        }
        let inputs = situation.inputs;
        let has_winner = self
            .election
            .as_ref()
            .is_some_and(|election| election.winner.is_ok());
        let is_vacant = !situation.is_node_address(ip)
            && (!has_winner || !is_owned && inputs.announceable_addresses.contains_key(&ip));
        let is_routed = || {
            inputs
                .desired
                .is_some_and(|desired| desired.bgp_advertisements_for(ip).next().is_some())
        };
        let is_inherited = inputs.desired.is_none();
        let Some(group) = inputs.election_group_by_address.get(&ip).filter(|group| {
            is_vacant
                && (group.is_floating() || !group.service_names.is_empty() || is_inherited)
                && (group.is_floating() || !inputs.host.addresses.contains(&ip))
                && !(group.announce_scope.is_empty() && is_routed())
        }) else {
            self.period_without_owner = None;
            return;
        };
        let services = group.service_names.iter().map(|name| name.0.as_str());
        let subject = match group.is_floating() {
            true => format!("the floating address {ip}"),
            false if is_inherited => ip.to_string(),
            false => format!("{ip} of {}", services.collect::<Vec<_>>().join(", ")),
        };
        let delay = match group.is_floating() && !has_winner {
            true => FLOATING_REPORT_DELAY,
            false => VACANCY_REPORT_DELAY,
        };
        let previous = self
            .period_without_owner
            .take_if(|vacancy| vacancy.has_winner == has_winner);
        self.period_without_owner = Some(PeriodWithoutOwner {
            address_description: subject,
            has_winner,
            report_at: previous.map_or(now + delay, |vacancy| vacancy.report_at),
        });
    }
}
