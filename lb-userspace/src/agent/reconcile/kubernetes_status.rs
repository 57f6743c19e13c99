//! Reports this node's announcements and their failures to Kubernetes.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Instant,
};

use crate::{
    agent::state::AgentState,
    k8s::status::{AddressMoveEvent, NodeStatusReport},
    ownership::AddressMove,
};

impl AgentState {
    /// Logs and counts this node's gains and losses of addresses, and publishes an Event for each.
    pub(super) fn report_ownership_changes(&mut self, moves: &[AddressMove]) {
        if moves.is_empty() {
            return;
        }
        for change in moves {
            self.events.record_ownership_change(change);
        }
        self.events
            .retain_addresses(|ip| self.ownership.is_address_tracked(ip));
        let (Some(writer), Some(assignment)) = (
            &self.kubernetes_status_writer,
            &self.address_assigner.latest_assignment,
        ) else {
            return;
        };
        let moves: BTreeMap<IpAddr, &AddressMove> = moves
            .iter()
            .map(|change| (change.address, change))
            .collect();
        for (name, addresses) in &assignment.addresses {
            for AddressMove {
                address,
                is_gained_by_this_node: is_gain,
                reason,
            } in addresses.iter().filter_map(|ip| moves.get(ip))
            {
                let verb = if *is_gain { "gained" } else { "lost" };
                writer.publish_address_move_event(AddressMoveEvent {
                    name: name.clone(),
                    is_gained_by_this_node: *is_gain,
                    note: format!(
                        "node {:?} has {verb} {address}: {reason}",
                        self.options.node_name
                    ),
                });
            }
        }
    }

    /// Reports to Kubernetes which Services this node announces by L2 or BGP, the state of its BGP
    /// sessions, and which Services cannot be announced.
    pub(crate) fn publish_kubernetes_status(&self) {
        let (Some(writer), Some(assignment)) = (
            &self.kubernetes_status_writer,
            &self.address_assigner.latest_assignment,
        ) else {
            return;
        };
        let claims = self.ownership.announced_addresses();
        let attached = self.links.client_facing_interfaces();
        let announced = assignment.addresses.iter().filter_map(|(name, addresses)| {
            let claimed: Vec<_> = addresses.iter().filter_map(|ip| claims.get(ip)).collect();
            let interfaces: BTreeSet<u32> = claimed.iter().copied().flatten().copied().collect();
            let names = interfaces
                .iter()
                .filter_map(|index| self.links.by_index.get(index));
            let names = names.map(|link| link.name.clone());
            let interface_names = if interfaces == attached {
                BTreeSet::new()
            } else {
                names.collect()
            };
            (!claimed.is_empty()).then(|| (name.clone(), interface_names))
        });
        let announced = announced.collect();
        let routed = assignment.addresses.iter().filter_map(|(name, addresses)| {
            let bgp_peers = addresses
                .iter()
                .filter_map(|ip| self.bgp.advertised_vips.get(ip));
            let bgp_peers: BTreeSet<String> = bgp_peers.flatten().cloned().collect();
            (!bgp_peers.is_empty()).then(|| (name.clone(), bgp_peers))
        });
        let sessions = self.bgp.session_statuses().into_iter();
        // Skip sessions in their first connection attempt, whose outcome is not known yet.
        let with_outcome =
            sessions.filter(|session| session.established || session.last_error.is_some());
        let sessions =
            with_outcome.map(|session| (session.name, (session.peer_address, session.last_error)));
        let reasons = self.unannounced_vips_to_report();
        let failures = assignment.addresses.iter().filter_map(|(name, addresses)| {
            let reason = addresses.iter().find_map(|ip| reasons.get(ip))?;
            Some((name.clone(), reason.clone()))
        });
        let is_served_here = |ip: &IpAddr| {
            claims.contains_key(ip)
                || self.bgp.advertised_vips.contains_key(ip)
                || self
                    .vip_eligibility
                    .vips_unreachable_via_this_node
                    .contains(ip)
        };
        let failing = self
            .path_prober
            .failing_vips()
            .filter(|(ip, _)| is_served_here(ip));
        let failing: BTreeMap<IpAddr, &str> = failing.collect();
        let failed_path_probes = assignment.addresses.iter().filter_map(|(name, addresses)| {
            let reason = addresses.iter().find_map(|ip| failing.get(ip))?;
            Some((
                name.clone(),
                format!("on node {:?}, {reason}", self.options.node_name),
            ))
        });
        // Prefer a member that gossips IPv6 prefixes, because older Naru versions learn none.
        let is_reporter = self.gossip.is_this_node_ranked_first_by(|member_state| {
            member_state.interface_ipv6_prefixes.is_empty()
        });
        let unusable = self
            .unusable_addresses
            .list_locally_unusable(&self.ownership);
        let pools = &assignment.desired_state_with_addresses.pools;
        writer.set_status(NodeStatusReport {
            l2_announcements: announced,
            bgp_announcements: routed.collect(),
            bgp_sessions: sessions.collect(),
            announce_failures: failures.collect(),
            forwarding_self_test_failures: failed_path_probes.collect(),
            services_over_size_limit: self
                .address_assigner
                .map_capacity_refusals_to_report(is_reporter),
            unusable_addresses: unusable
                .filter(|(ip, _)| pools.values().any(|pool| pool.contains(*ip)))
                .collect(),
            prefixes_and_dhcp_leases: is_reporter.then(|| {
                assignment
                    .desired_state_with_addresses
                    .dynamic_addresses
                    .clone()
            }),
        });
    }

    /// Returns the unannounced VIPs that this node must report to Kubernetes, each with the reason.
    /// Every node reports its own address conflicts. VIPs without an owner are reported by one node
    /// only: the first by name that is neither starting nor leaving.
    fn unannounced_vips_to_report(&self) -> BTreeMap<IpAddr, String> {
        let members = self
            .ownership
            .list_election_states(&self.gossip.membership_view);
        let mut established = members
            .iter()
            .filter(|(_, status)| !status.starting && !status.leaving);
        let is_reporter = established
            .next()
            .is_some_and(|(name, _)| self.gossip.is_this_node(name));
        let ownerless = self
            .ownership
            .list_addresses_without_elected_node(Instant::now());
        let ownerless = ownerless.filter(|_| is_reporter);
        let conflicts = self
            .list_address_conflicts()
            .map(|(ip, message, _)| (ip, message));
        ownerless.chain(conflicts).collect()
    }
}
