//! Joins gossip, publishes this node's state, and reacts to changes of the other members.

use std::time::Instant;

use lb_common::ForwardingMode;
use lb_model::LoadBalancerName;

use crate::{
    agent::{address::prefixes, peer::members::KnownPeersChange, state::AgentState},
    control::EventKind,
    ipam::{AllocatorIdentity, GossipedAllocations},
    membership::{self, ForwardingFeature, ForwardingFeatures, MemberState},
};

impl AgentState {
    /// Returns whether this node is currently responsible for allocating pool addresses.
    pub(crate) fn is_address_allocator(&self) -> bool {
        self.address_allocator_among_members(&self.gossip.membership_view)
            .is_this_process()
    }

    fn address_allocator_among_members<'a>(
        &'a self,
        view: &'a membership::MembershipView,
    ) -> AllocatorIdentity<'a> {
        self.gossip
            .select_address_allocator(view, &self.config_source)
    }

    /// Starts gossip and sets its seed addresses. Does nothing on a standalone node, where
    /// `options` is `None`.
    pub(crate) async fn join_gossip(
        &mut self,
        options: Option<membership::Options>,
    ) -> anyhow::Result<()> {
        if let (Some(mut options), Some(gossip)) = (options, &self.options.gossip) {
            self.netlink_cache.invalidate(&self.netlink);
            let snapshot = self.netlink_cache.snapshot(&self.netlink).await?;
            // The host may have got another address since the preflight checks.
            if !snapshot.has_address(options.gossip_address.ip())
                && let Some(address) =
                    gossip.select_address(None, &snapshot, &self.list_uplinks(&snapshot))
            {
                options.gossip_address = address;
            }
            self.gossip
                .start_gossip(options, self.datapath.open_arp_deadline_handle())?;
            self.update_gossip_address(&snapshot);
            self.gossip.update_seeds(&self.config_source);
        }
        Ok(())
    }

    /// Handles a change in gossip membership or in a member's state. Where possible, takes over or
    /// releases VIPs before the slower full reconcile, because clients are waiting for the
    /// failover.
    pub(crate) async fn on_membership_change(&mut self) {
        let Some((previous_view, isolation_ended)) = self.gossip.refresh_membership_view() else {
            return;
        };
        for (node, text) in self.gossip.log_membership_changes(&previous_view) {
            self.events
                .record_event(EventKind::Node, node, text.to_owned());
        }
        let allocations_changed = self
            .gossip
            .merge_gossiped_address_allocations(&previous_view);
        let (was_down, is_down) = (
            &previous_view.down_since_by_node,
            &self.gossip.membership_view.down_since_by_node,
        );
        let down_nodes_changed = !was_down.keys().eq(is_down.keys());
        // If a lost node has returned, restore its endpoints and the routes to them before claiming
        // any VIP.
        let lost_node_returned = was_down.keys().any(|name| !is_down.contains_key(name));
        let lost_nodes_changed = self.update_excluded_nodes() || down_nodes_changed;
        let members = &self.gossip.membership_view.members;
        let members_changed = !previous_view.members.keys().eq(members.keys());
        let forwarding_changed = self.persist_known_peers();
        if isolation_ended {
            self.reconcile_announcements();
        }
        let network_facts_changed = self.reassign_addresses_if_network_changed();
        let convergence_changed = previous_view.converged != self.gossip.membership_view.converged;
        let reassign = convergence_changed
            || allocations_changed
            || forwarding_changed
            || self.address_allocator_among_members(&previous_view)
                != self.address_allocator_among_members(&self.gossip.membership_view);
        if reassign {
            self.assign_addresses();
        }
        if lost_node_returned || forwarding_changed {
            self.reconcile().await;
            return;
        }
        self.reconcile_announcements();
        if lost_nodes_changed || members_changed || reassign || network_facts_changed {
            self.reconcile().await;
        }
    }

    /// Saves the peers' gossip addresses and features to the state file. Returns whether a peer is
    /// new or has changed its features, which affects how packets are forwarded to it.
    fn persist_known_peers(&mut self) -> bool {
        self.gossip.update_known_peers(&self.config_source);
        let change = self
            .gossip
            .copy_peers_to_persisted_state(&mut self.persisted);
        if change == KnownPeersChange::None {
            return false;
        }
        self.state_writer.save(&self.persisted);
        change == KnownPeersChange::AffectsForwarding
    }

    /// Publishes this node's state by gossip. Also confirms to the gossip thread that the VIP
    /// elections reflect the current membership, which that thread requires in order to keep the
    /// BPF program answering ARP and NDP.
    pub(crate) fn publish_gossip_state(&self) {
        let Some(membership) = &self.gossip.membership else {
            return;
        };
        let mut members = self
            .ownership
            .list_election_states(&self.gossip.membership_view);
        let mut election_state = members.remove(&self.options.node_name).unwrap_or_default();
        // The gossip thread adds the hold-down after a return, and ends it.
        election_state.in_rejoin_hold_down =
            self.address_assigner.desired_with_addresses().is_none();
        let is_in_source = |name: &LoadBalancerName| {
            let desired_with_network_facts = self.config_source.desired_with_network_facts.as_ref();
            desired_with_network_facts
                .is_some_and(|desired| desired.address_requests.contains_key(name))
        };
        let configured = self.config_source.desired_with_network_facts.as_ref();
        let prefixes = configured.map(|desired| {
            prefixes::ipv6_prefixes_used_by_address_pools(&self.local_ipv6_prefixes, desired)
        });
        let prefixes = prefixes.unwrap_or_default();
        let links = self.links.by_index.values();
        let unplugged = links.filter(|link| !link.carrier && prefixes.contains_key(&link.name));
        let unplugged = unplugged.map(|link| link.name.clone()).collect();
        let attached = self.links.attached_interfaces();
        let macs = attached
            .iter()
            .filter_map(|index| self.links.by_index.get(index));
        let foreign_users = self.ownership.list_addresses_of_foreign_hosts().into_iter();
        membership.publish_state(MemberState {
            vip_election_state: election_state,
            answers_pings: true,
            version: Some(crate::build_info::version_with_commit().to_owned()),
            address_allocations: GossipedAllocations::new(
                &self.persisted.address_allocations,
                is_in_source,
            ),
            conflicting_host_mac_by_vip: foreign_users
                .map(|(ip, mac)| (ip, mac.to_string()))
                .collect(),
            forwarding_self_test_passed_by_vip: self
                .vip_eligibility
                .path_probe_passed_by_vip
                .clone(),
            forwarding_features: ForwardingFeatures::supported_by_this_release().with_feature(
                ForwardingFeature::DefaultDsr,
                self.options.service_defaults.forwarding_mode == ForwardingMode::Dsr,
            ),
            interface_macs: macs.filter_map(|link| link.mac).collect(),
            host_addresses: self.node_addresses.addresses_to_gossip.clone(),
            interface_ipv6_prefixes: prefixes,
            interfaces_without_carrier: unplugged,
            vips_unannounced_by_elected_node: self
                .ownership
                .list_addresses_unannounced_by_elected_node(Instant::now())
                .collect(),
            dhcp_leases: self.dhcp_leases.records_by_client.clone(),
            conflict_rank_by_floating_address: self
                .floating_addresses
                .ownership_conflict_ranks_by_address(),
        });
        membership.acknowledge_view(self.gossip.membership_view.sequence);
    }
}
