//! Decides which addresses can go to another node, and which must outlive this node's agent.

use std::{collections::BTreeSet, net::IpAddr};

use super::{LocalOwnership, Ownership};
use crate::member::MembershipView;

impl Ownership {
    /// Returns the addresses in `claims` that no other node can take, for which the kernel must keep answering
    /// without an agent.
    pub fn select_sole_claims(&self, claims: impl Iterator<Item = IpAddr>) -> BTreeSet<IpAddr> {
        claims
            .filter(|ip| !self.can_other_node_take_address(*ip))
            .collect()
    }

    /// Returns an elected address that would have no owner if this node gave it up.
    pub fn find_address_without_successor(&self) -> Option<IpAddr> {
        let mut claims = self.announced_addresses.keys().copied();
        claims.find(|ip| {
            self.find_election_winner(*ip).is_some() && !self.can_other_node_take_address(*ip)
        })
    }

    fn can_other_node_take_address(&self, ip: IpAddr) -> bool {
        self.find_election_runner_up(ip).is_some()
            || self
                .find_election_winner(ip)
                .is_some_and(|winner| *winner != self.settings.node_name)
    }

    /// Returns the addresses that are still on their way from this node or to it.
    pub fn list_moving_addresses(&self, view: &MembershipView) -> impl Iterator<Item = IpAddr> {
        let moving = self.list_owner_histories().filter(|(ip, history)| {
            match self.find_election_winner(*ip) == Some(&self.settings.node_name) {
                true => !self.announced_addresses.contains_key(ip),
                false => {
                    history.local_ownership != LocalOwnership::Never
                        && !self.is_address_handed_over(*ip, view)
                }
            }
        });
        moving.map(|(ip, _)| ip)
    }

    /// Returns whether the handover of `ip` is complete: the elected node gossips that it announces the
    /// address, or there is no elected member to wait for.
    pub fn is_address_handed_over(&self, ip: IpAddr, view: &MembershipView) -> bool {
        let winner = self
            .find_election_winner(ip)
            .and_then(|winner| view.members.get(winner));
        winner.is_none_or(|winner| winner.state.vip_election_state.announced_vips.contains(&ip))
    }
}
