//! Assigns pool addresses to Services of type LoadBalancer, and persists the assignments.

use std::{collections::BTreeMap, path::Path};

use lb_model::{AddressRequest, DesiredState, LoadBalancerName, ServiceName};

use crate::{
    agent::{peer::members::GossipState, persist::PersistedState, source::SourceState},
    control::{Pools, Service},
    ipam::{self, AllocationError, Allocator, Assignment, DhcpClientConfig},
};

/// Runs address assignment for LoadBalancer Services, caches the latest result and saves it to the
/// state file.
#[derive(Debug, Default)]
pub(crate) struct AddressAssigner {
    /// The latest result of address assignment. `None` until the source has been valid once.
    pub(crate) assignment: Option<Assignment>,
    /// The DHCP clients that the assigned Services need, by client name.
    pub(crate) dhcp_clients: BTreeMap<String, DhcpClientConfig>,
    /// The input of the latest assignment, cached for incremental updates. Set only if no other
    /// node takes part in allocation: this node is standalone, or the source provides the
    /// addresses.
    last_desired_with_network_facts: Option<DesiredState>,
    /// The error of the last attempt to save the state file, if it failed. Saving is retried while
    /// this is set.
    save_error: Option<String>,
    /// Whether the last full assignment left the allocation of new addresses to another node.
    pub(crate) is_waiting_for_allocator: bool,
}

impl AddressAssigner {
    /// Returns the desired state with assigned addresses, before health checks, drains and node
    /// failures are applied.
    pub(crate) fn desired_with_addresses(&self) -> Option<&DesiredState> {
        self.assignment
            .as_ref()
            .map(|assignment| &assignment.desired)
    }

    /// Assigns addresses to the source's Services, and saves changed assignments to the state file
    /// before they are applied to the maps.
    pub(crate) fn assign_addresses(
        &mut self,
        source_state: &SourceState,
        gossip: &GossipState,
        persisted: &mut PersistedState,
        state_dir: &Path,
    ) {
        let Some(desired_with_network_facts) = &source_state.desired_with_network_facts else {
            return;
        };
        let merged_ledger = gossip.merged_ledger(&persisted.address_allocations);
        let allocator = gossip.select_allocator(&gossip.view, source_state);
        let has_sole_allocator =
            matches!(allocator, Allocator::Standalone | Allocator::ServiceStatus);
        if let Some(assignment) = &mut self.assignment
            && let Some(previous_input) = &mut self.last_desired_with_network_facts
            && has_sole_allocator
            && assignment.ledger == merged_ledger
            && assignment.try_update_endpoints(previous_input, desired_with_network_facts)
        {
            assignment.desired.apply_ecmp_defaults();
            previous_input.clone_from(desired_with_network_facts);
            return;
        }
        self.is_waiting_for_allocator = matches!(allocator, Allocator::OtherNode(_));
        let mut assignment = ipam::assign(desired_with_network_facts, &merged_ledger, allocator);
        self.last_desired_with_network_facts =
            has_sole_allocator.then(|| desired_with_network_facts.clone());
        for change in &assignment.changes {
            tracing::info!("{change}");
        }
        assignment.desired.apply_ecmp_defaults();
        let previous = self.assignment.take().unwrap_or_default();
        for (interface, prefixes) in &desired_with_network_facts.dynamic_addresses.prefixes {
            if previous
                .desired
                .dynamic_addresses
                .prefixes
                .get(interface)
                .map_or(&[][..], Vec::as_slice)
                != prefixes
            {
                tracing::info!("the IPv6 prefixes of {interface} are {prefixes:?}");
            }
        }
        for (name, reason) in &assignment.errors {
            match reason {
                _ if previous.errors.get(name) == Some(reason) => {}
                // These states are normal and brief, so they do not warrant a warning.
                AllocationError::NotAssignedByController | AllocationError::WaitingForDhcpLease => {
                    tracing::info!("{name} has no address: {reason}");
                }
                _ => tracing::warn!("{name} has no address: {reason}"),
            }
        }
        for (name, reason) in &assignment.second_family_errors {
            if !previous.second_family_errors.contains_key(name) {
                tracing::warn!("{name}: {reason}");
            }
        }
        for displacement in assignment
            .displaced_frontends
            .difference(&previous.displaced_frontends)
        {
            tracing::warn!("{displacement}");
        }
        if assignment.ledger != persisted.address_allocations {
            persisted.address_allocations = assignment.ledger.clone();
            self.save_state_file(persisted, state_dir);
        }
        self.dhcp_clients = ipam::required_dhcp_clients(&assignment);
        self.assignment = Some(assignment);
    }

    /// Saves the state file again if the last attempt failed.
    pub(crate) fn retry_failed_save(&mut self, persisted: &PersistedState, state_dir: &Path) {
        if self.save_error.is_some() {
            self.save_state_file(persisted, state_dir);
        }
    }

    /// Saves the state file. A failure is logged once, shown in `naru status` and retried later.
    pub(crate) fn save_state_file(&mut self, persisted: &PersistedState, state_dir: &Path) {
        let saved = persisted.save(state_dir);
        let failure = saved.err().map(|error| {
            format!(
                "the assigned addresses cannot be saved, so the next agent may assign others: \
                     {error}"
            )
        });
        if let Some(failure) = &failure
            && self.save_error.as_ref() != Some(failure)
        {
            tracing::error!("{failure}; trying again");
        }
        self.save_error = failure;
    }

    /// Returns warnings about Services that have no address, lack one of their addresses or were
    /// displaced from one, and about a failure to save the assignments.
    pub(crate) fn assignment_warnings(&self) -> impl Iterator<Item = String> {
        let assignment = self.assignment.iter();
        let assignment_warnings = assignment.flat_map(|assignment| {
            let refused = assignment.errors.iter();
            let refused = refused.map(|(name, reason)| format!("{name} has no address: {reason}"));
            let incomplete = assignment
                .second_family_errors
                .iter()
                .map(|(name, reason)| format!("{name}: {reason}"));
            let displaced = assignment
                .displaced_frontends
                .iter()
                .map(ToString::to_string);
            refused.chain(incomplete).chain(displaced)
        });
        assignment_warnings.chain(self.save_error.clone())
    }

    /// Returns the address pools and their usage for `naru pools`. Fails if the source has never
    /// been valid.
    pub(crate) fn pool_report(&self) -> anyhow::Result<Pools> {
        let assignment = self.assignment.as_ref();
        assignment.map(Pools::from).ok_or_else(|| {
            anyhow::anyhow!(
                "no valid configuration has been loaded, so there are no pools to show; see `naru \
                 status`"
            )
        })
    }

    /// Annotates the rows of `naru services` whose Service has no address with the reason, and adds
    /// a row for each such service that is not listed yet.
    pub(crate) fn report_services_without_address(
        &self,
        desired_with_network_facts: Option<&DesiredState>,
        services: &mut Vec<Service>,
    ) {
        let (Some(desired_with_network_facts), Some(assignment)) =
            (desired_with_network_facts, &self.assignment)
        else {
            return;
        };
        let ports = |name: &LoadBalancerName| {
            let balancer: Option<&AddressRequest> =
                desired_with_network_facts.address_requests.get(name);
            balancer
                .into_iter()
                .flat_map(|balancer| balancer.ports.keys())
        };
        let refused = assignment.errors.iter();
        let refused: BTreeMap<&ServiceName, String> = refused
            .flat_map(|(name, reason)| ports(name).map(move |port| (port, reason.to_string())))
            .collect();
        for (name, reason) in refused {
            let mut listed = false;
            for row in services.iter_mut().filter(|row| row.name == name.0) {
                row.no_address_reason = Some(reason.clone());
                listed = true;
            }
            if let Some(service) = desired_with_network_facts
                .services
                .get(name)
                .filter(|_| !listed)
            {
                services.push(Service::without_address(name, service, reason));
            }
        }
    }
}
