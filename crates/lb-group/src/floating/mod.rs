//! Decides whether this host may keep a floating address that another host has too, or has had.

mod standing;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

pub(crate) use self::standing::yields_to_rank;

use self::standing::{OwnershipHistory, OwnershipObservation};
use crate::member::{Member, MembershipView};

/// The other nodes, as this one sees them.
#[derive(Clone, Copy)]
pub struct Peers<'a> {
    /// The name of this node.
    pub this_node: &'a str,
    /// The membership view, which includes this node.
    pub view: &'a MembershipView,
    /// Whether this node is still listening for the others.
    pub are_being_discovered: bool,
}

/// The facts about one floating address that this host knows without gossip.
#[derive(Clone, Copy, Default)]
pub(crate) struct LocalFacts {
    /// Whether the address is on an interface of this host.
    pub(crate) is_held: bool,
    /// Whether an interface of the address's group is down.
    pub(crate) is_link_down: bool,
    /// Whether a service on the address has had no healthy backend since this host started or was cut off.
    pub(crate) awaits_healthy_backend: bool,
}

/// This host's right to each floating address.
#[derive(Debug, Default)]
pub struct Standings {
    history_by_address: BTreeMap<IpAddr, OwnershipHistory>,
    last_claimant_by_address: BTreeMap<IpAddr, String>,
}

impl<'a> Peers<'a> {
    fn list_members(self) -> impl Iterator<Item = (&'a String, &'a Member)> {
        self.view
            .members
            .iter()
            .filter(move |(name, _)| *name != self.this_node)
    }

    /// Finds another member that announces `ip`.
    pub fn find_claimant(self, ip: IpAddr) -> Option<&'a String> {
        self.list_members().find_map(|(name, member)| {
            member
                .state
                .vip_election_state
                .announced_vips
                .contains(&ip)
                .then_some(name)
        })
    }
}

impl Standings {
    /// Forgets the addresses that are not `configured`.
    pub fn retain_addresses(&mut self, configured: &BTreeSet<IpAddr>) {
        self.history_by_address
            .retain(|ip, _| configured.contains(ip));
        self.last_claimant_by_address
            .retain(|ip, _| configured.contains(ip));
    }

    /// Records the state of `ip` before an election.
    pub(crate) fn record_facts(&mut self, ip: IpAddr, local: LocalFacts, peers: Peers<'_>) {
        let claimant = peers.find_claimant(ip);
        self.last_claimant_by_address
            .extend(claimant.map(|name| (ip, name.clone())));
        let last_claimant = self.last_claimant_by_address.get(&ip);
        self.history_by_address
            .entry(ip)
            .or_default()
            .record_observation(OwnershipObservation {
                is_held_by_this_host: local.is_held,
                is_link_down: local.is_link_down,
                is_claimed_elsewhere: claimant.is_some(),
                is_last_claimant_down: last_claimant
                    .is_some_and(|name| peers.view.down_since_by_node.contains_key(name)),
                is_isolated_from_peers: peers.view.is_isolated(),
                is_discovering_peers: peers.are_being_discovered,
                awaits_healthy_backend: local.awaits_healthy_backend,
            });
    }

    /// Records the addresses that are on this host's interfaces after an election.
    pub fn record_held_addresses(&mut self, held: &BTreeSet<IpAddr>) {
        for (ip, history) in &mut self.history_by_address {
            history.record_whether_address_is_held(held.contains(ip));
        }
    }

    /// Counts a second, in which packets may have arrived from the LAN. Returns whether the ownership must be
    /// decided again.
    pub fn record_tick(&mut self, has_received_packets: bool) -> bool {
        let histories = self.history_by_address.values_mut();
        histories.fold(false, |has_changed, history| {
            history.record_tick(has_received_packets) | has_changed
        })
    }

    /// Returns a rank for each floating address that this host has. If two hosts have the same address
    /// after a network partition, the one with the higher rank keeps it. A host that leaves for more than a restart has
    /// the lowest rank, so that no other host gives an address back to it.
    pub fn list_conflict_ranks(
        &self,
        is_leaving: bool,
        is_restarting: bool,
    ) -> BTreeMap<IpAddr, u8> {
        let is_handing_over = is_leaving && !is_restarting;
        let histories = self.history_by_address.iter();
        histories
            .filter_map(|(ip, history)| Some((*ip, history.rank_in_ownership_conflict()?)))
            .map(|(ip, rank)| (ip, if is_handing_over { 0 } else { rank }))
            .collect()
    }

    /// Returns the reason why this node must leave `ip` to its current or previous owner, or `None` if
    /// it may take part in the election.
    pub(crate) fn find_reason_to_yield_address(
        &self,
        ip: IpAddr,
        peers: Peers<'_>,
    ) -> Option<String> {
        let history = self.history_by_address.get(&ip)?;
        if history.awaits_previous_owner() {
            return Some(format!(
                "its link has just returned, so it waits a few seconds for the previous owner of {ip}"
            ));
        }
        peers.list_members().find_map(|(name, member)| {
            let state = &member.state.vip_election_state;
            let claims = state.announced_vips.contains(&ip);
            let rank = member.state.conflict_rank_by_floating_address.get(&ip).copied();
            // A member that listens has a rank, but no claims.
            let has_address = claims || rank.is_some();
            // This node would refuse all clients until its backends have passed their checks.
            if has_address && !state.leaving && history.must_yield_for_lack_of_backends(rank) {
                return Some(format!(
                    "no backend of a service on {ip} has passed its check since this node started or \
                     was cut off, so {name} keeps the address"
                ));
            }
            let is_outranked = rank.is_some_and(|rank| history.must_yield_address_to_peer(rank, claims));
            is_outranked.then(|| format!("{name} has kept {ip} while the two hosts did not hear each other"))
        })
    }
}
