//! Takes this node out of the elections, and puts it back.

use std::net::IpAddr;

use crate::{agent::state::AgentState, control::MaintenanceStatus, ownership::LocalOwnership};

impl AgentState {
    /// Starts or ends maintenance, in which this node announces no address. Returns the addresses whose
    /// handover is not complete. The CLI repeats the request until there are none.
    pub(super) fn set_maintenance(&mut self, is_on: bool) -> anyhow::Result<MaintenanceStatus> {
        if is_on != self.persisted.in_maintenance {
            if let Some(ip) = self
                .find_address_no_other_node_can_take_over()
                .filter(|_| is_on)
            {
                anyhow::bail!(
                    "no other node can take {ip} over, so nothing has changed; `naru owner {ip}` \
                     shows why"
                );
            }
            self.persisted.in_maintenance = is_on;
            self.state_writer.save(&self.persisted);
            tracing::info!("maintenance is {}", if is_on { "on" } else { "off" });
            self.reconcile_announcements();
        }
        let is_moving = |(ip, tenure): &(IpAddr, LocalOwnership)| match self
            .ownership
            .find_election_winner(*ip)
        {
            Some(winner) if self.gossip.is_this_node(winner) => {
                !self.ownership.announced_addresses().contains_key(ip)
            }
            _ => *tenure != LocalOwnership::Never && !self.is_address_handed_over(*ip),
        };
        let tenures = self
            .ownership
            .list_owner_histories()
            .map(|(ip, history)| (ip, history.local_ownership));
        Ok(MaintenanceStatus {
            is_on,
            moving_addresses: tenures.filter(is_moving).map(|(ip, _)| ip).collect(),
            warning: None,
        })
    }

    fn find_address_no_other_node_can_take_over(&self) -> Option<IpAddr> {
        let mut claims = self.ownership.announced_addresses().keys().copied();
        let claimed = claims.find(|ip| {
            self.ownership.find_election_winner(*ip).is_some()
                && self.ownership.find_election_runner_up(*ip).is_none()
        });
        let advertised = self.bgp.advertised_vips.keys().next().copied();
        claimed.or(advertised.filter(|_| self.is_last_active_cluster_member()))
    }

    /// Returns whether every other gossip member is starting, leaving or in maintenance, so that only
    /// this node could advertise BGP routes. Returns false on a standalone node, which cannot know
    /// whether other hosts advertise the same addresses.
    fn is_last_active_cluster_member(&self) -> bool {
        let mut others = self.gossip.other_members();
        !self.gossip.is_standalone()
            && others.all(|(_, member)| {
                let state = &member.state.vip_election_state;
                state.starting || state.leaving || state.in_maintenance
            })
    }
}
