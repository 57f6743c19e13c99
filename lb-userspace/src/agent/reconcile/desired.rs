//! Turns a configuration update into the desired state that is written to the maps: adds the facts
//! learned from the network, assigns addresses, and applies health checks, drains and slow starts.

use std::{collections::BTreeSet, time::Instant};

use lb_common::Addr;
use lb_model::{DesiredState, DynamicAddresses, Service};
use lb_node::net::NetworkSnapshot;
use lb_source::{LoadResult, SourceUpdate};

use crate::{
    agent::{
        address::{dhcp, prefixes, unusable::UnusableAddresses},
        drain,
        state::AgentState,
    },
    health::{self, CheckResult},
};

/// Describes, in log messages, the configuration that stays active until a valid one has been
/// loaded.
pub(super) const INHERITED_CONFIG_DESCRIPTION: &str = "the previous agent's configuration";

impl AgentState {
    /// Applies a configuration update from files, flags or Kubernetes, or records the errors for
    /// which it is rejected.
    pub(crate) async fn on_source_update(&mut self, update: SourceUpdate<LoadResult>) {
        match update.new_config {
            Ok(loaded)
                if self
                    .config_source
                    .may_drop_service_with_invalid_manifest(&loaded) =>
            {
                self.config_source.reject_update(
                    loaded.rejected_manifest_object_warnings(),
                    INHERITED_CONFIG_DESCRIPTION,
                );
            }
            Ok(loaded) => {
                self.config_source.mark_change_pending(update.detected_at);
                self.config_source.record_diagnostics(&loaded);
                self.store_loaded_configuration(loaded.desired);
                self.reconcile().await;
            }
            Err(rejected) => {
                let problems = &rejected.problems;
                self.config_source
                    .reject_update(problems, "the last valid state");
            }
        }
    }

    /// Stores a newly loaded desired state, adds the data learned from the network (such as DHCP
    /// leases), and updates the health checks, gossip seeds and address assignments.
    pub(super) fn store_loaded_configuration(&mut self, mut desired_from_source: DesiredState) {
        self.add_prefixes_leases_and_unusable_addresses(&mut desired_from_source);
        let previous = self.config_source.desired_with_network_facts.as_ref();
        let changes = previous
            .and_then(|previous| desired_from_source.diff_if_only_endpoints_changed(previous));
        let affects_health_checks = |changes: &[(_, &Service, _)]| {
            changes.iter().any(|change| change.1.health_check.is_some())
        };
        if changes.is_none_or(|changes| affects_health_checks(&changes)) {
            self.backend_health.sync_checks(
                &desired_from_source,
                &mut self.persisted,
                &self.state_writer,
            );
        }
        self.floating_addresses
            .set_groups(&desired_from_source.floating_address_groups);
        self.config_source.desired_with_network_facts = Some(desired_from_source);
        self.gossip.update_seeds(&self.config_source);
        self.assign_addresses();
    }

    /// Assigns pool addresses to the configured LoadBalancer Services.
    pub(crate) fn assign_addresses(&mut self) {
        self.address_assigner.assign_addresses(
            &self.config_source,
            &self.gossip,
            (&mut self.persisted, &self.state_writer),
            &self.options,
        );
    }

    /// Updates the network facts (unusable addresses, IPv6 prefixes and DHCP leases) in the desired
    /// state, and reassigns addresses if they changed. Returns whether they did.
    pub(crate) fn reassign_addresses_if_network_changed(&mut self) -> bool {
        let mut desired_with_network_facts = self.config_source.desired_with_network_facts.take();
        let changed = desired_with_network_facts
            .as_mut()
            .is_some_and(|desired| self.add_prefixes_leases_and_unusable_addresses(desired));
        self.config_source.desired_with_network_facts = desired_with_network_facts;
        if changed {
            self.assign_addresses();
        }
        changed
    }

    /// Stores in the desired state the facts that the nodes have learned from the network: IPv6
    /// prefixes, DHCP leases and unusable addresses. Returns whether any of them changed.
    fn add_prefixes_leases_and_unusable_addresses(
        &mut self,
        desired_with_network_facts: &mut DesiredState,
    ) -> bool {
        if self.address_assigner.latest_assignment.is_some() {
            self.dhcp_leases
                .merge_gossiped_records(&self.gossip, &self.address_assigner.dhcp_clients);
        }
        if self.persisted.dhcp_leases != self.dhcp_leases.records_by_client {
            self.persisted
                .dhcp_leases
                .clone_from(&self.dhcp_leases.records_by_client);
            self.state_writer.save(&self.persisted);
        }
        let local_prefixes = prefixes::ipv6_prefixes_used_by_address_pools(
            &self.local_ipv6_prefixes,
            desired_with_network_facts,
        );
        let remote_prefixes = self
            .gossip
            .other_members()
            .map(|(_, member)| &member.state.interface_ipv6_prefixes);
        let leases = self.dhcp_leases.records_by_client.iter();
        let mut ipv6_prefixes =
            prefixes::merge_ipv6_prefixes_of_all_nodes(remote_prefixes.chain([&local_prefixes]));
        self.prefix_hold_down
            .restore_lost_prefixes(&mut ipv6_prefixes, Instant::now());
        let learned = DynamicAddresses {
            ipv6_prefixes,
            dhcp_leases: leases
                .map(|(name, lease)| (name.clone(), lease.leased_address_or_error()))
                .collect(),
        };
        let learned_changed =
            std::mem::replace(&mut desired_with_network_facts.dynamic_addresses, learned)
                != desired_with_network_facts.dynamic_addresses;
        self.unusable_addresses.store_in_desired_state(
            desired_with_network_facts,
            &self.ownership,
            &self.gossip,
        ) || learned_changed
    }

    /// Handles the result of a DHCP exchange, and applies any resulting address change.
    pub(crate) async fn on_dhcp_result(&mut self, outcome: dhcp::DhcpExchangeResult) {
        self.dhcp_leases.record_exchange_result(outcome);
        self.maintain_dhcp_leases().await;
    }

    pub(super) async fn maintain_dhcp_leases(&mut self) {
        if let Some(desired_with_network_facts) = &self.config_source.desired_with_network_facts {
            let addresses_in_maps = &self.applied.bpf_map_contents.addresses;
            self.dhcp_leases.acquire_renew_and_release_leases(
                &self.address_assigner.dhcp_clients,
                desired_with_network_facts,
                &self.gossip,
                &self.links,
                (
                    |ip| addresses_in_maps.contains_key(&Addr::from(ip)),
                    |ip| self.ownership.announced_addresses().contains_key(&ip),
                ),
            );
        }
        if self.persisted.dhcp_leases != self.dhcp_leases.records_by_client {
            match self.reassign_addresses_if_network_changed() {
                true => self.reconcile().await,
                false => self.publish_gossip_state(),
            }
        }
    }

    pub(super) fn cache_host_addresses_and_prefixes(&mut self, snapshot: &NetworkSnapshot) {
        self.local_ipv6_prefixes = snapshot.ipv6_prefixes();
        self.node_addresses.record_host_addresses(snapshot);
        self.unusable_addresses = UnusableAddresses::from_snapshot(snapshot);
        self.reassign_addresses_if_network_changed();
    }

    /// Handles a batch of health check results, and reconciles if an endpoint's health changed.
    pub(crate) async fn on_health_check_results(&mut self, observations: Vec<CheckResult>) {
        let results = observations
            .iter()
            .filter_map(CheckResult::classify_as_pass_or_fail);
        let results: Vec<_> = results.collect();
        let (changed, needs_save) = self
            .backend_health
            .record_results(observations, &mut self.events);
        if changed {
            self.reconcile().await;
        }
        self.connection_resetter
            .on_health_check_results(&results, self.applied.view_with_datapath(&self.datapath));
        if needs_save {
            self.backend_health
                .save_health_states(&mut self.persisted, &self.state_writer);
        }
    }

    /// Returns the desired state to write to the BPF maps: Services have their addresses, and
    /// backends that are unhealthy, drained, unreachable or on a failed node get no new flows.
    /// `None` until a valid configuration has been loaded.
    pub(crate) fn compute_effective_desired(
        &self,
        attached: &BTreeSet<u32>,
    ) -> Option<DesiredState> {
        let mut effective_desired = self.address_assigner.desired_with_addresses()?.clone();
        self.excluded_nodes
            .remove_unready_endpoints(&mut effective_desired);
        health::mark_unhealthy_endpoints(&mut effective_desired, &self.backend_health.tracker);
        drain::set_drained_endpoint_weights_to_zero(
            &mut effective_desired,
            &self.persisted.drained_backends,
        );
        self.exclude_unreachable_backends(&mut effective_desired, attached);
        // This comes after the other exclusions, because it must know which other endpoints remain.
        self.node_addresses
            .infer_endpoint_node_names(&self.gossip, &self.config_source)
            .update_with_inferred_node_names(&mut effective_desired, |desired| {
                self.excluded_nodes.mark_endpoints_unhealthy(desired);
            });
        self.slow_starts.scale_weights(&mut effective_desired);
        for ip in self.find_unusable_snat_sources().into_keys() {
            effective_desired.use_node_address_for_snat(ip);
        }
        Some(effective_desired)
    }

    /// Raises the weights of the endpoints that are in slow start, if their next step is due. Returns
    /// the desired state to write to the BPF maps, with those weights.
    pub(super) fn advance_slow_starts(&mut self, attached: &BTreeSet<u32>) -> Option<DesiredState> {
        let effective_desired = self.compute_effective_desired(attached)?;
        match self
            .slow_starts
            .update_steps(&effective_desired, Instant::now())
        {
            true => self.compute_effective_desired(attached),
            false => Some(effective_desired),
        }
    }
}
