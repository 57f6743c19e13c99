//! Explains to the other nodes why this one cannot serve an address, and gathers the inputs from which
//! [`lb_group::redundancy`] finds the addresses without a standby.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Instant,
};

use lb_group::{
    election::VipGroup,
    member::Obstacle,
    redundancy::{Inputs, Redundancy},
};
use lb_model::FloatingAddressGroup;

use super::Vips;
use crate::forwarding::LocalNode;

impl Vips {
    pub(crate) const fn redundancy(&self) -> &Redundancy {
        &self.redundancy
    }

    /// Finds out which addresses of the group no other node could take over.
    pub(crate) fn review_redundancy(&mut self, node: &LocalNode) {
        let gossip = node.peers.gossip();
        // A node that listens for its peers does not know yet who is missing.
        if gossip.is_standalone() || !gossip.is_converged() {
            return;
        }
        let members = self.ownership.list_election_states(&gossip.membership_view);
        let desired = node.addresses.desired();
        let of_peers = gossip.other_members();
        let obstacles = of_peers
            .map(|(name, member)| (name, &member.state.obstacle_by_address))
            .chain([(&node.options.node_name, &self.obstacle_by_address)]);
        let entries = desired
            .iter()
            .flat_map(|desired| &desired.floating_address_groups);
        let inputs = Inputs {
            context: (self.ownership.settings).build_election_context(&members, desired),
            obstacles_by_node: obstacles.collect(),
            absent_nodes: gossip.list_absent_nodes(&node.source),
            groups: &node.addresses.assigner().build_vip_groups(),
            addresses_whose_standby_fails_checks: entries
                .filter(|entry| entry.standby_fails_checks)
                .flat_map(FloatingAddressGroup::ips)
                .collect(),
        };
        self.redundancy.update(&inputs, Instant::now());
    }

    /// Returns the reason for each address that this node withholds as `unservable`, or for which it is `failing`
    /// its self-test.
    pub(super) fn explain_obstacles(
        &self,
        node: &LocalNode,
        groups: &BTreeMap<IpAddr, VipGroup<'_>>,
        unservable: &BTreeSet<IpAddr>,
        failing: &BTreeSet<IpAddr>,
    ) -> BTreeMap<IpAddr, Obstacle> {
        if node.store.state().in_maintenance {
            return BTreeMap::new();
        }
        let eligibility = &self.eligibility;
        let fault = |reason: &str| Obstacle::Fault(reason.to_owned());
        let explain = |ip: IpAddr| {
            let candidacy = eligibility.candidacy_by_floating_address.get(&ip);
            if let Some(obstacle) = candidacy.and_then(|candidacy| candidacy.obstacle.clone()) {
                obstacle
            } else if (eligibility.vips_declined_due_to_config_mismatch).contains(&ip) {
                fault("the configuration does not let it announce the address")
            } else if eligibility.unplugged_vips.all.contains(&ip) {
                fault("the interface that leads to the backends has no carrier")
            } else if let Some(group) = groups.get(&ip).filter(|_| unservable.contains(&ip)) {
                self.explain_unservable_vip(node, ip, group)
            } else {
                fault("clients get no answer")
            }
        };
        let addresses = unservable.union(failing);
        addresses.map(|&ip| (ip, explain(ip).shorten())).collect()
    }

    fn explain_unservable_vip(
        &self,
        node: &LocalNode,
        ip: IpAddr,
        group: &VipGroup<'_>,
    ) -> Obstacle {
        let names = group.service_names.iter();
        let mut services =
            names.filter_map(|name| node.applied.desired.services.get_key_value(*name));
        if (services.clone()).any(|(_, service)| service.has_usable_endpoint())
            && let Some(fault) = self.eligibility.explain_fault(ip, &self.diagnosis)
        {
            return Obstacle::Fault(fault);
        }
        let failure = services.find_map(|(name, service)| {
            let mut unusable = service
                .endpoints
                .iter()
                .filter(|(_, endpoint)| !endpoint.is_usable());
            unusable.find_map(|(&address, endpoint)| {
                let health = node
                    .backend_health
                    .tracker()
                    .get(&(name.clone(), address))?;
                let error = health.last_error.as_ref()?;
                // The server of a drained backend is stopped on purpose.
                let is_drained = (node.store.state().drained_backends.iter())
                    .any(|target| target.matches_endpoint(name, address, endpoint));
                (!is_drained)
                    .then(|| format!("backend {address} of {} fails: {error}", name.label()))
            })
        });
        failure.map_or(Obstacle::Expected, Obstacle::Check)
    }
}
