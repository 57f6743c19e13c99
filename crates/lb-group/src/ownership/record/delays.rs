//! Delays the result of an election that the next one is likely to reverse.

use std::{collections::BTreeSet, net::IpAddr, time::Instant};

use lb_model::timers::{FIRST_OWNER_TIMEOUT, OTHER_FAMILY_DELAY};

use super::{AddressActions, AddressRecord, AnnouncementPhase};
use crate::ownership::inputs::OwnershipContext;

impl AddressRecord {
    /// Leaves a floating address that no host has had to a preferred host that is starting, whose takeover would
    /// break the first connections. Returns the waiting phase as an error.
    pub(super) fn await_preferred_first_owner(
        &mut self,
        ip: IpAddr,
        situation: &OwnershipContext<'_>,
        now: Instant,
        requests: &mut AddressActions,
    ) -> Result<(), AnnouncementPhase> {
        if self.history.latest_owners.is_empty()
            && self.announcing_interfaces().is_none()
            && let Some(preferred) = situation.find_preferred_starting_member(ip)
            && now
                < *self
                    .first_owner_awaited_until
                    .get_or_insert(now + FIRST_OWNER_TIMEOUT)
        {
            requests.deadlines.extend(self.first_owner_awaited_until);
            return Err(AnnouncementPhase::Standby(preferred.clone()));
        }
        Ok(())
    }

    /// Returns this node's claim in place of the `elected` phase, until it has been partly outranked for [`OTHER_FAMILY_DELAY`].
    pub(super) fn delay_move_for_other_family(
        &mut self,
        elected: Result<BTreeSet<u32>, AnnouncementPhase>,
        situation: &OwnershipContext<'_>,
        now: Instant,
        requests: &mut AddressActions,
    ) -> Result<BTreeSet<u32>, AnnouncementPhase> {
        let outranked = self
            .election
            .as_ref()
            .and_then(|election| election.partly_outranked_owner.as_ref());
        self.partly_outranked_since = outranked.map(|_| self.partly_outranked_since.unwrap_or(now));
        if outranked.is_some_and(|owner| situation.is_this_node(owner))
            && matches!(elected, Err(AnnouncementPhase::Standby(_)))
            && let Some(claim) = self.announcing_interfaces()
            && let Some(move_at) = self.find_time_of_delayed_move().filter(|time| now < *time)
        {
            requests.deadlines.push(move_at);
            return Ok(claim.clone());
        }
        elected
    }

    /// Returns the time at which a partly outranked owner releases the address.
    pub(crate) fn find_time_of_delayed_move(&self) -> Option<Instant> {
        Some(self.partly_outranked_since? + OTHER_FAMILY_DELAY)
    }
}
