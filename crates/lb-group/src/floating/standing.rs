//! Decides which host keeps a floating address after an outage of the LAN. Performs no I/O.
//!
//! A host that gets no gossip from any peer cannot tell whether the peers or the switch have failed, so
//! every isolated host takes the address. When the hosts reach each other again, the one that has the
//! clients' connections should keep it.

use lb_model::timers::{TICKS_TO_AWAIT_OWNER, TICKS_WITH_PACKETS_TO_COUNT_AS_SERVING};

/// The bonus for healthy backends in the rank that decides which of two hosts keeps a floating address.
/// It exceeds every [`OwnershipClaimStrength`], so it counts first. Both go into one rank, because with two separate
/// rules each of two hosts could yield to the other.
const HEALTHY_BACKENDS_RANK_BONUS: u8 = OwnershipClaimStrength::Serving as u8 + 1;

/// The strength of a host's right to keep a floating address that another host has too. The values are
/// gossiped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OwnershipClaimStrength {
    /// The host has taken the address from an owner that it could not hear.
    Unproven = 0,
    /// The host has got the address in an election, or had it before it lost its peers.
    Established = 1,
    /// The host has received packets since it got the address or lost its peers.
    Serving = 2,
}

/// A snapshot of the facts that decide whether this host keeps one floating address: who has it, and
/// the state of the link, of gossip and of the backends.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct OwnershipObservation {
    pub(super) is_held_by_this_host: bool,
    pub(super) is_link_down: bool,
    pub(super) is_claimed_elsewhere: bool,
    pub(super) is_last_claimant_down: bool,
    pub(super) is_isolated_from_peers: bool,
    pub(super) is_discovering_peers: bool,
    pub(super) awaits_healthy_backend: bool,
}

/// Tracks how this host got one floating address and whether it has received packets since. That
/// decides who keeps the address if two hosts have it after an outage of the LAN.
#[derive(Debug, Default)]
pub(super) struct OwnershipHistory {
    claim_strength: Option<OwnershipClaimStrength>,
    ticks_with_received_packets: u8,
    /// Whether the last known owner is another host.
    was_held_elsewhere: bool,
    /// Whether this host has had the address while it heard no peer, and has not served clients since.
    was_held_in_isolation: bool,
    ticks_to_await_previous_owner: u8,
    last_observation: OwnershipObservation,
}

impl OwnershipHistory {
    /// Stores the latest facts about the floating address. Updates the strength of this host's right to
    /// keep it, and the time for which this host still leaves it to its previous owner.
    pub(super) fn record_observation(&mut self, current: OwnershipObservation) {
        let is_cut_off = |state: OwnershipObservation| {
            state.is_isolated_from_peers || state.is_discovering_peers
        };
        let previous = std::mem::replace(&mut self.last_observation, current);
        let was_just_cut_off = is_cut_off(current) && !is_cut_off(previous);
        if !current.is_held_by_this_host || was_just_cut_off {
            self.ticks_with_received_packets = 0;
        }
        self.claim_strength = current
            .is_held_by_this_host
            .then_some(match self.claim_strength {
                None if (current.is_isolated_from_peers || current.is_last_claimant_down)
                    && self.was_held_elsewhere =>
                {
                    OwnershipClaimStrength::Unproven
                }
                None => OwnershipClaimStrength::Established,
                Some(OwnershipClaimStrength::Serving) if was_just_cut_off => {
                    OwnershipClaimStrength::Established
                }
                Some(standing) => standing,
            });
        self.was_held_in_isolation = current.is_held_by_this_host
            && (self.was_held_in_isolation || current.is_isolated_from_peers);
        match self.claim_strength {
            None => self.was_held_elsewhere |= current.is_claimed_elsewhere,
            Some(OwnershipClaimStrength::Unproven) => {}
            Some(_) => self.was_held_elsewhere = false,
        }
        if current.is_link_down && self.was_held_elsewhere {
            self.ticks_to_await_previous_owner = TICKS_TO_AWAIT_OWNER;
        } else if current.is_claimed_elsewhere {
            self.ticks_to_await_previous_owner = 0;
        }
    }

    /// Records whether the address is on an interface of this host, after addresses were added or
    /// removed.
    pub(super) fn record_whether_address_is_held(&mut self, is_held_by_this_host: bool) {
        self.record_observation(OwnershipObservation {
            is_held_by_this_host,
            ..self.last_observation
        });
    }

    /// Counts one more second of traffic, or of waiting for the floating address's previous owner.
    /// `has_received_packets` says whether a packet has arrived from the LAN since the last call. Returns
    /// whether this host's right to keep the address has become stronger, or the wait has ended.
    pub(super) fn record_tick(&mut self, has_received_packets: bool) -> bool {
        let before = (self.claim_strength, self.awaits_previous_owner());
        if !self.last_observation.is_link_down {
            self.ticks_to_await_previous_owner =
                self.ticks_to_await_previous_owner.saturating_sub(1);
        }
        if self.claim_strength.is_some()
            && has_received_packets
            && !self.last_observation.is_discovering_peers
        {
            self.ticks_with_received_packets = self.ticks_with_received_packets.saturating_add(1);
            if self.ticks_with_received_packets >= TICKS_WITH_PACKETS_TO_COUNT_AS_SERVING {
                (self.claim_strength, self.was_held_elsewhere) =
                    (Some(OwnershipClaimStrength::Serving), false);
                self.was_held_in_isolation = false;
            }
        }
        before != (self.claim_strength, self.awaits_previous_owner())
    }

    /// Returns this host's rank for the address, or `None` if it does not have the address. Two hosts
    /// that both have it after an outage compare their ranks. Healthy backends count first, then the
    /// [`OwnershipClaimStrength`].
    pub(super) fn rank_in_ownership_conflict(&self) -> Option<u8> {
        let base = match self.last_observation.awaits_healthy_backend {
            true => 0,
            false => HEALTHY_BACKENDS_RANK_BONUS,
        };
        self.claim_strength.map(|standing| base + standing as u8)
    }

    /// Returns whether this host must leave the floating address to another host that has it, because
    /// no backend has passed its health check here yet. Returns false if both hosts have the address
    /// and both lack a healthy backend: their ranks then decide.
    pub(super) fn must_yield_for_lack_of_backends(&self, other_rank: Option<u8>) -> bool {
        let does_other_await = other_rank.is_some_and(|rank| rank < HEALTHY_BACKENDS_RANK_BONUS);
        self.last_observation.awaits_healthy_backend
            && !(self.claim_strength.is_some() && does_other_await)
    }

    /// Returns whether this host leaves the address to a previous owner whose link may be about to
    /// return too.
    pub(super) const fn awaits_previous_owner(&self) -> bool {
        self.ticks_to_await_previous_owner > 0
    }

    /// Returns whether this host must give up the floating address to a peer that has it too, with the
    /// rank `other_rank`.
    ///
    /// While this host is discovering its peers, it yields to a higher rank, or to an equal one if the
    /// peer claims the address (`does_other_claim`). At other times it yields only to a higher rank,
    /// and only if it took the address from a host that seemed down, or held it while it was isolated.
    /// That covers the host that hears
    /// the other first after an outage, which skips discovery. An elected owner does not yield then,
    /// because a peer whose agent hangs may still report an address that has long expired.
    pub(super) fn must_yield_address_to_peer(
        &self,
        other_rank: u8,
        does_other_claim: bool,
    ) -> bool {
        self.rank_in_ownership_conflict().is_some_and(|rank| {
            match self.last_observation.is_discovering_peers {
                true => other_rank > rank || other_rank == rank && does_other_claim,
                false => {
                    other_rank > rank && self.was_held_in_isolation
                        || yields_to_rank(rank, other_rank)
                }
            }
        })
    }
}

/// Returns whether a host with `rank` gives an address up as soon as it hears of one with `other_rank`.
pub(crate) const fn yields_to_rank(rank: u8, other_rank: u8) -> bool {
    other_rank > rank
        && rank % HEALTHY_BACKENDS_RANK_BONUS == OwnershipClaimStrength::Unproven as u8
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Replays steps. Each is `.` for a silent tick, `+` for a tick with packets, or an observation:
    /// `h` held, `d` link down, `c` claimed elsewhere, `i` isolated, `l` listening, `b` awaiting backends.
    fn replay(steps: &str) -> OwnershipHistory {
        let mut possession = OwnershipHistory::default();
        for step in steps.split(' ') {
            match step {
                "." | "+" => _ = possession.record_tick(step == "+"),
                _ => possession.record_observation(OwnershipObservation {
                    is_held_by_this_host: step.contains('h'),
                    is_link_down: step.contains('d'),
                    is_claimed_elsewhere: step.contains('c'),
                    is_last_claimant_down: false,
                    is_isolated_from_peers: step.contains('i'),
                    is_discovering_peers: step.contains('l'),
                    awaits_healthy_backend: step.contains('b'),
                }),
            }
        }
        possession
    }

    /// Returns for each of two hosts whether it yields to the other.
    fn meet(first: &str, second: &str) -> [bool; 2] {
        let (first, second) = (replay(first), replay(second));
        [(&first, &second), (&second, &first)].map(|(this, other)| {
            this.must_yield_address_to_peer(other.rank_in_ownership_conflict().unwrap(), false)
                || this.must_yield_for_lack_of_backends(other.rank_in_ownership_conflict())
        })
    }

    #[test]
    fn exactly_one_host_yields_when_backends_have_failed_in_a_short_outage() {
        let owner = "h + + + hib hlb";
        assert_eq!(meet(owner, "c i hi hl"), [true, false]);
        assert_eq!(meet(owner, "c ib hib hlb"), [false, true]);
        assert_eq!(meet("h + + + hi hl", "c ib hib hlb"), [false, true]);
    }

    #[test]
    fn the_owner_keeps_the_address_through_an_outage_of_the_switch() {
        assert_eq!(
            meet("h + + + hi + . . + hl", "c i hi + . . + hl + +"),
            [false, true]
        );
        // The switch restarts, and forwards nothing for a while after the links are up.
        assert_eq!(
            meet("h + + + di . i hi . hl", "c di . i . hi . hl"),
            [false, true]
        );
    }

    #[test]
    fn an_owner_that_was_cut_off_or_frozen_yields_to_the_host_that_has_served() {
        let successor = "c i hi + + + hl";
        assert_eq!(meet("h + + + hi + . . + hl", successor), [true, false]);
        assert_eq!(meet("h + + + hl", successor), [true, false]);
    }

    #[test]
    fn an_owner_that_was_cut_off_yields_although_it_hears_the_other_host_first() {
        let successor = "c i hi + + + hl";
        assert_eq!(meet("h + + + hi + . . + h", successor), [true, false]);
        // Its cable was pulled, and its port of the switch has forwarded late.
        assert_eq!(meet("h + + + di l i hi . . . h", successor), [true, false]);
    }

    #[test]
    fn an_elected_owner_ignores_the_standing_of_a_member_that_hangs() {
        assert_eq!(meet("h + + +", "c h"), [false, false]);
    }

    #[test]
    fn after_its_link_returns_a_standby_waits_for_the_owner_for_a_while() {
        for (steps, waits) in [
            ("c di . . . . . . . i . . . . .", true),
            ("c di i . . . . . .", false),
            ("c di i . c", false),
            ("h di i", false),
        ] {
            assert_eq!(replay(steps).awaits_previous_owner(), waits, "{steps}");
        }
    }
}
