//! Hands this node's addresses to other nodes, for maintenance and when the agent stops.

use std::{collections::BTreeSet, net::IpAddr, time::Duration};

use lb_common::{AddressRoles, SOLE_CLAIM_GRACE_NS};
use lb_datapath::Datapath;
use lb_group::ownership::LocalOwnership;
use lb_model::{
    InterfacesByVip,
    timers::{STANDALONE_ARP_GRACE_PERIOD, UNPROBED_ARP_GRACE_PERIOD},
};

use super::Vips;
use crate::{
    addresses::ServiceAddresses,
    options::Options,
    peers::{members::GossipState, other_members::OtherMembers},
    state::apply::AppliedState,
};

/// The way in which other nodes would take an address that this agent leaves behind.
#[derive(Clone, Copy)]
enum Successors {
    /// The node is standalone.
    None,
    /// They probe for the address first, which ends a sole claim.
    Probing,
    /// They claim the address without a probe.
    Silent,
}

impl Successors {
    /// Returns the time for which the announce lease outlives the agent. The BPF program holds resets for a while
    /// after its end, unless the result is `None`.
    const fn select_lease_at_exit(self, keeps_addresses: bool) -> Option<Duration> {
        match (self, keeps_addresses) {
            (Self::None, false) => None,
            (Self::None, true) => Some(STANDALONE_ARP_GRACE_PERIOD),
            (Self::Silent, true) => Some(UNPROBED_ARP_GRACE_PERIOD),
            // Sole claims outlast the lease.
            (Self::Silent, false) | (Self::Probing, _) => Some(Duration::ZERO),
        }
    }
}

impl Vips {
    /// Returns the addresses in `claims` that no other node can take, and that must therefore outlive this
    /// agent. While a new agent discovers its peers, those are the ones of the previous agent, which this
    /// adds to `claims`.
    pub(super) fn select_sole_claims(
        &self,
        options: &Options,
        gossip: &GossipState,
        applied: &AppliedState,
        datapath: &Datapath,
        claims: &mut InterfacesByVip,
    ) -> BTreeSet<IpAddr> {
        // A standalone node's deadline is long enough for all addresses.
        if gossip.is_standalone() || !options.detect_address_conflicts {
            return BTreeSet::new();
        }
        if !self.ownership.has_begun_announcing() && options.announce_vips {
            let still_sole = (self.ownership)
                .select_sole_claims(datapath.services.sole_claims().iter().copied());
            let mut inherited = datapath.services.arp_ndp_addresses();
            inherited.retain(|ip, _| {
                still_sole.contains(ip) && applied.has_role(*ip, AddressRoles::VIP)
            });
            claims.extend(inherited);
        }
        self.ownership.select_sole_claims(claims.keys().copied())
    }

    /// Returns an address that would have no owner or no route if this node gave it up.
    pub(crate) fn find_address_no_other_node_can_take_over(
        &self,
        gossip: &GossipState,
    ) -> Option<IpAddr> {
        let claimed = self.ownership.find_address_without_successor();
        let advertised = self.bgp.advertised_vips.keys().next().copied();
        // A standalone node cannot know whether other hosts advertise the same addresses.
        let is_last = !gossip.is_standalone()
            && OtherMembers::from_gossip(gossip)
                .list_advertisers(true)
                .next()
                .is_none();
        claimed.or(advertised.filter(|_| is_last))
    }

    /// Makes this node forward unknown connections to the owner of each address in mode `announce` that it has
    /// never owned. MetalLB's speaker on this node may answer for the address too, and then turns the clients
    /// here in the middle of a connection that only the owner's conntrack knows.
    pub(super) fn send_unknown_connections_of_proxy_to_owners(
        &mut self,
        addresses: &ServiceAddresses,
        applied: &AppliedState,
    ) {
        if addresses
            .assigner()
            .find_service_asking_for_proxy()
            .is_none()
        {
            return;
        }
        let services = applied.desired.services.values();
        let frontends = services
            .filter(|service| service.is_announced_only)
            .flat_map(|service| &service.frontends);
        let vips = BTreeSet::from_iter(frontends.map(|frontend| frontend.addr.ip()));
        let histories = self
            .ownership
            .list_owner_histories()
            .filter(|(ip, history)| {
                history.local_ownership == LocalOwnership::Never && vips.contains(ip)
            });
        let owners =
            histories.filter_map(|(ip, history)| Some((ip, history.remote_owner.clone()?)));
        for (ip, owner) in Vec::from_iter(owners) {
            self.ownership.set_previous_owner(ip, owner);
        }
    }

    /// Returns the addresses that a stopping agent hands over. One that restarts keeps the floating ones.
    pub(crate) fn list_addresses_to_hand_over(&self, is_restarting: bool) -> BTreeSet<IpAddr> {
        let announced = BTreeSet::from_iter(self.ownership.announced_addresses().keys().copied());
        match is_restarting {
            true => &announced - &self.floating.list_held_ips(),
            false => &announced | &self.floating.list_held_ips(),
        }
    }

    /// Closes the BGP sessions, and leaves the remaining addresses to the next agent.
    pub(crate) async fn shut_down(
        &mut self,
        options: &Options,
        gossip: &GossipState,
        datapath: &mut Datapath,
    ) {
        self.set_arp_responder_deadline_at_exit(options, gossip);
        sync_multicast_filters(datapath);
        self.bgp.close_sessions().await;
        self.floating.installer.renew_lifetimes_at_exit();
    }

    /// Sets the final ARP and NDP deadline at exit. If this node still has VIPs that no other node
    /// can take, the BPF program keeps answering long enough for the agent to restart. Otherwise it
    /// stops at once.
    fn set_arp_responder_deadline_at_exit(&self, options: &Options, gossip: &GossipState) {
        // In a group, the lifetime of a floating address is longer than the grace period.
        let needs_lease = |ip: &&IpAddr| {
            gossip.is_standalone() || !self.floating.installer.is_address_installed(**ip)
        };
        let remaining_vips = self
            .ownership
            .announced_addresses()
            .keys()
            .filter(needs_lease)
            .count();
        let successors = match gossip.is_standalone() {
            true => Successors::None,
            false if options.detect_address_conflicts => Successors::Probing,
            false => Successors::Silent,
        };
        let Some(grace_period) = successors.select_lease_at_exit(remaining_vips > 0) else {
            return self.arp_responder_deadline.expire_now();
        };
        match self.arp_responder_deadline.renew(grace_period) {
            Ok(()) if remaining_vips == 0 => {}
            Ok(()) => tracing::info!(
                "answering for {remaining_vips} addresses for another {:?}",
                match grace_period {
                    Duration::ZERO => Duration::from_nanos(SOLE_CLAIM_GRACE_NS),
                    period => period,
                }
            ),
            Err(error) => tracing::error!("{error}; this node does not answer for its addresses"),
        }
    }
}

/// Keeps the cards listening for the solicitations of this node's IPv6 addresses, also without the agent.
pub(super) fn sync_multicast_filters(datapath: &mut Datapath) {
    if let Err(error) = datapath.services.sync_multicast_filters() {
        tracing::warn!(
            "changing a multicast filter failed: {error}; an IPv6 address may not be found while the \
             agent restarts"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lease_outlives_the_agent_only_for_addresses_that_no_sole_claim_covers() {
        let list_seconds = |keeps_addresses| {
            [Successors::None, Successors::Silent, Successors::Probing]
                .map(|successors| Some(successors.select_lease_at_exit(keeps_addresses)?.as_secs()))
        };
        assert_eq!(list_seconds(true), [Some(60), Some(10), Some(0)]);
        assert_eq!(list_seconds(false), [None, Some(0), Some(0)]);
    }
}
