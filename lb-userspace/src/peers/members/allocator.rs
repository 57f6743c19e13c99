//! Decides which node allocates pool addresses, and merges the allocations of the other nodes.

use std::{collections::BTreeSet, time::Duration};

use lb_group::member::{Member, MembershipView};
use lb_ipam::{AllocationLedger, AllocatorIdentity, GossipedAllocations, PeerAllocations};

use super::GossipState;
use crate::state::source::ConfigSourceState;

/// Time that a node waits for the other configured nodes before it allocates Service addresses
/// alone. It exceeds the time that a switch takes to start forwarding on a port.
const ALLOCATE_ALONE_DELAY: Duration = Duration::from_secs(60);

impl GossipState {
    /// Determines who allocates pool addresses to Services: the controller in Kubernetes, this node
    /// if it is standalone, or else the first member of `view` by name that is neither starting nor
    /// leaving.
    pub(crate) fn select_address_allocator<'a>(
        &'a self,
        view: &'a MembershipView,
        source_state: &ConfigSourceState,
    ) -> AllocatorIdentity<'a> {
        if self.kubernetes_assigns_addresses {
            return AllocatorIdentity::ServiceStatus;
        }
        if self.is_standalone() {
            return AllocatorIdentity::Standalone;
        }
        if !self.is_safe_to_allocate_addresses(view, source_state) {
            return AllocatorIdentity::OtherNode("the other known nodes");
        }
        let is_established = |name: &str, member: &Member| {
            let status = &member.state.vip_election_state;
            if self.is_this_node(name) {
                self.membership_view.converged
                    && source_state.desired_with_network_facts.is_some()
                    && !self.is_shutting_down
            } else {
                !status.starting && !status.leaving
            }
        };
        match view
            .members
            .iter()
            .find(|(name, member)| is_established(name, member))
        {
            Some((name, _)) if self.is_this_node(name) => AllocatorIdentity::GossipLeader {
                configured_on_peers: self.peer_address_allocations.services_configured_on_peers(),
                has_quorum: self.has_quorum(view, source_state),
            },
            Some((name, _)) => AllocatorIdentity::OtherNode(name),
            None => AllocatorIdentity::OtherNode("the first ready node"),
        }
    }

    /// Returns whether `view` contains a majority of all nodes that are known from gossip or from
    /// the configuration.
    fn has_quorum(&self, view: &MembershipView, source_state: &ConfigSourceState) -> bool {
        let nodes = source_state.nodes().map(|(name, _)| name);
        let seen_in_gossip = self.known_peers.keys().chain(view.members.keys());
        let all_nodes: BTreeSet<&String> = nodes.chain(seen_in_gossip).collect();
        2 * view.members.len() > all_nodes.len()
    }

    /// Returns whether this node can allocate addresses with little risk that unreachable nodes
    /// have allocated them already. That holds if it sees a peer, expects none, or has waited long
    /// enough for a late link or gossip key.
    fn is_safe_to_allocate_addresses(
        &self,
        view: &MembershipView,
        source_state: &ConfigSourceState,
    ) -> bool {
        let mut others = source_state
            .nodes()
            .filter(|(name, _)| !self.is_this_node(name));
        view.members.len() > 1
            || others.next().is_none()
            || self.agent_started_at.elapsed() >= ALLOCATE_ALONE_DELAY
    }

    /// Parses and merges the allocations gossiped by the other members if they differ from those in
    /// `previous_view`. Returns whether they did.
    pub(crate) fn merge_gossiped_address_allocations(
        &mut self,
        previous_view: &MembershipView,
    ) -> bool {
        let current = self.address_allocations_by_member(&self.membership_view);
        if current == self.address_allocations_by_member(previous_view) {
            return false;
        }
        let (merged, parse_errors) = PeerAllocations::new(current.into_iter());
        for error in parse_errors {
            tracing::warn!("{error}");
        }
        self.peer_address_allocations = merged;
        true
    }

    /// Returns the address allocations that each other member publishes in `view`, with the
    /// member's name.
    fn address_allocations_by_member<'a>(
        &self,
        view: &'a MembershipView,
    ) -> Vec<(&'a str, &'a GossipedAllocations)> {
        let members = self.other_members_in_view(view);
        members
            .map(|(name, member)| (name.as_str(), &member.state.address_allocations))
            .collect()
    }

    /// Returns this node's record of the addresses allocated to Services, merged with the records
    /// gossiped by the other members.
    pub(crate) fn merge_local_and_peer_allocations(
        &self,
        local_ledger: &AllocationLedger,
    ) -> AllocationLedger {
        let mut ledger = local_ledger.clone();
        ledger.merge(self.peer_address_allocations.ledger());
        ledger
    }
}
