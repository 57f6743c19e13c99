//! Turns a configuration into the desired state that is written to the maps: adds the facts learned
//! from the network, assigns addresses, and applies health checks, drains and slow starts.

use std::{collections::BTreeSet, time::Instant};

use lb_group::{drain, ownership::Ownership};
use lb_linux::net::NetworkSnapshot;
use lb_model::{DesiredState, EndpointCondition};
use lb_source::LoadedSource;

use super::LocalNode;

/// Describes, in log messages, the configuration that stays active until a valid one has been
/// loaded.
pub(crate) const INHERITED_CONFIG_DESCRIPTION: &str = "the previous agent's configuration";

impl LocalNode {
    /// Stores a newly loaded configuration, adds the facts learned from the network, and updates the
    /// health checks and the gossip seeds.
    pub(crate) fn store_configuration(&mut self, loaded: LoadedSource, ownership: &Ownership) {
        self.source.record_diagnostics(&loaded);
        let (mut desired, gossip) = (loaded.desired, self.peers.gossip());
        self.addresses
            .add_network_facts(&mut desired, gossip, ownership, &mut self.store);
        let previous = self.source.desired_with_network_facts.as_ref();
        let affects_health_checks = |previous: &DesiredState| {
            let changes = desired.services.diff_values(&previous.services);
            let mut versions = changes.flat_map(|(new, old)| new.into_iter().chain(old));
            versions.any(|service| service.health_check.is_some())
        };
        if previous.is_none_or(affects_health_checks) {
            self.backend_health.sync_checks(&desired, &mut self.store);
        }
        self.source.desired_with_network_facts = Some(desired);
        gossip.update_seeds(&self.source);
    }

    /// Updates the network facts in the desired state, and assigns the addresses again if those have
    /// changed or the assignment `is_outdated`. Returns whether it did.
    pub(crate) fn reconcile_addresses(&mut self, ownership: &Ownership, is_outdated: bool) -> bool {
        let gossip = self.peers.gossip();
        let desired = self.source.desired_with_network_facts.as_mut();
        let have_facts_changed = desired.is_some_and(|desired| {
            self.addresses
                .add_network_facts(desired, gossip, ownership, &mut self.store)
        });
        if is_outdated || have_facts_changed {
            self.addresses.assign_pool_addresses(
                &self.options,
                &self.source,
                gossip,
                &mut self.store,
            );
        }
        is_outdated || have_facts_changed
    }

    /// Records the host's addresses and prefixes, which may change the addresses of Services.
    pub(crate) fn record_host_addresses(
        &mut self,
        snapshot: &NetworkSnapshot,
        ownership: &Ownership,
    ) {
        self.peers.record_host_addresses(snapshot);
        self.addresses.record_host_addresses(snapshot);
        self.reconcile_addresses(ownership, false);
    }

    /// Returns whether the maps hold the present desired state.
    pub(crate) fn is_desired_applied(&self) -> bool {
        let desired = self.compute_effective_desired(&self.host.links().attached_interfaces());
        desired.as_ref() == Some(&self.applied.desired)
    }

    /// Returns the desired state to write to the BPF maps: Services have their addresses, and
    /// backends that are unhealthy, drained, unreachable or on a failed node get no new flows.
    /// `None` until a valid configuration has been loaded.
    fn compute_effective_desired(&self, attached: &BTreeSet<u32>) -> Option<DesiredState> {
        let mut effective_desired = self.addresses.desired()?.clone();
        self.finishing_endpoints
            .add_to_services(&mut effective_desired);
        self.peers
            .excluded_nodes()
            .remove_unready_endpoints(&mut effective_desired);
        lb_health::mark_unhealthy_endpoints(&mut effective_desired, self.backend_health.tracker());
        drain::set_drained_endpoint_weights_to_zero(
            &mut effective_desired,
            &self.store.state().drained_backends,
        );
        self.exclude_unreachable_backends(&mut effective_desired, attached);
        // This comes after the other exclusions, because it must know which other endpoints remain.
        self.infer_endpoint_nodes().update_with_inferred_node_names(
            &mut effective_desired,
            self.options.service_defaults.forwarding_mode,
            |desired| {
                self.peers
                    .excluded_nodes()
                    .mark_endpoints_unhealthy(desired);
            },
        );
        lb_health::hold_back_unproven_endpoints(
            &mut effective_desired,
            self.backend_health.tracker(),
        );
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

    /// Returns whether the file can gain a frontend or a backend on localhost that the loaded programs do not reach.
    pub(super) const fn lacks_path_to_localhost(&self) -> bool {
        !self.options.datapath.serves_internal_clients && self.options.config_source.is_plain()
    }

    /// Marks endpoints as unhealthy if none of the `attached` interfaces leads to them, so that
    /// they get no new flows.
    fn exclude_unreachable_backends(
        &self,
        effective_desired: &mut DesiredState,
        attached: &BTreeSet<u32>,
    ) {
        if self.lacks_path_to_localhost() {
            effective_desired.services.update_where(
                |_, service| service.has_loopback_endpoint(),
                |_, service| {
                    for (_, endpoint) in service
                        .endpoints
                        .iter_mut()
                        .filter(|(addr, _)| addr.ip().is_loopback())
                    {
                        endpoint.condition = EndpointCondition::Unhealthy;
                    }
                },
            );
        }
        let peers = self.peers.forwarding();
        let is_dsr_peer = |node: &str| {
            peers.gue_tunnels.contains_key(node)
                || peers.on_link_addresses().any(|(name, _)| name == node)
        };
        self.host.backend_routes().exclude_unreachable_backends(
            effective_desired,
            &self.options.node_name,
            attached,
            is_dsr_peer,
        );
    }
}
