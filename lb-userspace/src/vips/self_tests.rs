//! Tells the diagnosis what this node announces, and runs its tests.

use std::{collections::BTreeSet, net::IpAddr, time::Instant};

use lb_datapath::Datapath;

use super::Vips;
use crate::{
    addresses::ServiceAddresses,
    diagnosis::{FitnessInputs, attempts::Surroundings, dry_run::TestPacketRunner},
    forwarding::LocalNode,
    host::links::HostInterfaces,
    options::Options,
    peers::{members::GossipState, other_members::OtherMembers},
    state::apply::AppliedState,
};

impl Vips {
    /// Judges the clients' attempts. Returns whether a VIP's eligibility has changed.
    pub(super) fn watch_clients(&mut self, node: &LocalNode, datapath: &Datapath) -> bool {
        let (electable, diagnosis) = (
            self.list_electable(&node.applied, datapath),
            &mut self.diagnosis,
        );
        let judged = diagnosis.attempts.judge_samples(&mut Surroundings {
            options: &node.options,
            links: node.host.links(),
            applied: &node.applied,
            firewall: &node.firewall,
            datapath,
            host_rules: &mut diagnosis.host_rules,
            probes: &mut diagnosis.probes,
            leads_clients_here: &|vip| {
                self.ownership.announced_addresses().contains_key(&vip)
                    || self.bgp.advertised_vips.contains_key(&vip)
                    || !electable.contains(&vip)
            },
            do_replies_bypass_router: &|attempt| {
                let tuple = &attempt.sample.tuple;
                !attempt.is_internal
                    && self
                        .bgp
                        .is_neighbour_routed_to(tuple.src.to_ip(), tuple.dst.to_ip())
            },
        });
        if let Err(error) = judged {
            tracing::warn!("watching whether clients are served: {error}");
        }
        self.update_fitness(&node.options, node.peers.gossip(), &node.applied, electable)
    }

    /// Judges this node's fitness for `vips`, and sends the probes that are due. Returns whether a verdict has
    /// changed.
    pub(super) fn update_fitness(
        &mut self,
        options: &Options,
        gossip: &GossipState,
        applied: &AppliedState,
        mut vips: BTreeSet<IpAddr>,
    ) -> bool {
        // The services on a floating address do not affect its election.
        for ip in self.floating.configured_ips() {
            vips.remove(&ip);
        }
        let compiled = applied.last_compile_inputs();
        let has_changed = self.diagnosis.update_fitness(&FitnessInputs {
            vips: &vips,
            owned: self.ownership.announced_addresses(),
            members: OtherMembers::from_gossip(gossip),
            is_gossip_converged: gossip.is_converged(),
            applied: &applied.desired,
            facts_for_probes: compiled
                .map(|(_, facts)| facts)
                .filter(|_| options.probe_backends),
            now: Instant::now(),
        });
        self.diagnosis.probes.send_queued_probes();
        has_changed
    }

    /// Runs test packets for the next batch of VIPs through the BPF program, without sending them.
    /// Returns whether any VIP changed between working and failing.
    pub(super) fn self_test_next_batch_of_vips(
        &mut self,
        links: &HostInterfaces,
        addresses: &ServiceAddresses,
        applied: &AppliedState,
        datapath: &mut Datapath,
    ) -> bool {
        let mut runner = TestPacketRunner::new(addresses.desired(), datapath, links, applied);
        self.diagnosis
            .dry_runs
            .recheck_next_batch_of_vips(&mut runner)
    }
}
