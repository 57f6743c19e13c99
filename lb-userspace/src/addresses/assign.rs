//! Assigns pool addresses to Services of type LoadBalancer, persists the assignments, and admits the
//! Services that fit into the maps.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use ipnet::IpNet;
use lb_api::{AddressPoolReport, Service};
use lb_common::ForwardingMode;
use lb_compile::admission::Admission;
use lb_findings::{Finding, FindingId, Symptom};
use lb_group::election::{self, VipGroup};
use lb_ipam::{AddressAssignment, AllocatorIdentity, DhcpClientConfig};
use lb_model::{
    DesiredState, LoadBalancerName, ServiceDefaults, ServiceName, ServiceSubset,
    UnmetAnnounceSettings,
};

use crate::{
    options::Options,
    peers::members::GossipState,
    state::{source::ConfigSourceState, state_writer::StateStore},
};

/// Time for which a Service may wait for an address before that is a trouble. The controller, another
/// node or a DHCP server needs a moment to assign one.
const ASSIGNMENT_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// Runs address assignment for LoadBalancer Services, caches the latest result and saves it to the
/// state file.
#[derive(Debug)]
pub(crate) struct AddressAssigner {
    /// The latest result of assigning pool addresses to Services. `None` until a valid
    /// configuration has been loaded.
    pub(crate) latest_assignment: Option<AddressAssignment>,
    /// The Services of the latest assignment that fit into the BPF maps, and those that are refused.
    map_capacity_admission: Admission,
    /// The services that fit into the BPF maps and have a VIP, for which a node must be elected.
    services_with_vips: ServiceSubset,
    /// The DHCP clients that the assigned Services need, by client name.
    pub(crate) dhcp_clients: BTreeMap<String, DhcpClientConfig>,
    /// The desired state and the defaults of the last assignment, and whether another service proxy ran,
    /// cached for incremental updates.
    /// Set only if no other node takes part in allocation: this node is standalone, or Kubernetes
    /// provides the addresses.
    last_assignment_input: Option<(DesiredState, (ServiceDefaults, bool))>,
    unmet_announce_settings: UnmetAnnounceSettings,
    /// A node that keeps `--default-mode dsr` from taking effect, because it lacks that flag.
    peer_without_dsr_as_default_mode: Option<String>,
    /// Whether this node leaves the allocation of new Service addresses to another node, as decided
    /// in the last non-incremental assignment.
    pub(crate) is_waiting_for_allocating_node: bool,
}

impl AddressAssigner {
    pub(crate) fn new(allowed_external_ips: &[IpNet]) -> Self {
        Self {
            map_capacity_admission: Admission::new(&DesiredState::default(), allowed_external_ips),
            latest_assignment: None,
            services_with_vips: ServiceSubset::with_predicate(election::has_vips),
            dhcp_clients: BTreeMap::new(),
            last_assignment_input: None,
            unmet_announce_settings: UnmetAnnounceSettings::default(),
            peer_without_dsr_as_default_mode: None,
            is_waiting_for_allocating_node: false,
        }
    }

    /// Returns, for each address of the served Services, the group of VIPs that fail over together with
    /// it.
    pub(crate) fn build_vip_groups(&self) -> BTreeMap<IpAddr, VipGroup<'_>> {
        election::group_vips_of_services(
            &self.map_capacity_admission.admitted,
            self.services_with_vips.iter(),
        )
    }

    /// Returns the admitted Services with their addresses, before health checks, drains and node
    /// failures are applied.
    pub(crate) fn desired_with_addresses(&self) -> Option<&DesiredState> {
        self.latest_assignment
            .as_ref()
            .map(|_| &self.map_capacity_admission.admitted)
    }

    /// Decides which Services of the latest assignment fit into the BPF maps.
    fn admit_services(&mut self) {
        let Some(assignment) = &self.latest_assignment else {
            return;
        };
        self.map_capacity_admission
            .update_desired_state(&assignment.desired_state_with_addresses);
        self.services_with_vips
            .update(&self.map_capacity_admission.admitted.services);
    }

    /// Assigns pool addresses to the configured Services, and saves changed assignments to the
    /// state file before they are applied to the BPF maps.
    pub(crate) fn assign_addresses(
        &mut self,
        source_state: &ConfigSourceState,
        gossip: &GossipState,
        store: &mut StateStore,
        options: &Options,
    ) {
        let Some(desired_with_network_facts) = &source_state.desired_with_network_facts else {
            return;
        };
        let defaults = self.select_service_defaults(options.service_defaults, gossip);
        let proxy = options.kube_proxy_detector.as_ref();
        let has_other_proxy = proxy.is_none_or(|proxy| !proxy.status.borrow().is_served_by_naru());
        let merged_ledger =
            gossip.merge_local_and_peer_allocations(&store.state().address_allocations);
        let allocator = gossip.select_address_allocator(&gossip.membership_view, source_state);
        let has_sole_allocator = matches!(
            allocator,
            AllocatorIdentity::Standalone | AllocatorIdentity::ServiceStatus
        );
        if let Some(assignment) = &mut self.latest_assignment
            && let Some((previous_input, previous_defaults)) = &mut self.last_assignment_input
            && *previous_defaults == (defaults, has_other_proxy)
            && has_sole_allocator
            && assignment.ledger == merged_ledger
            && assignment.try_update_endpoints(previous_input, desired_with_network_facts)
        {
            // The defaults do not depend on endpoints, so the changed services already have them.
            previous_input.clone_from(desired_with_network_facts);
            self.admit_services();
            return;
        }
        self.is_waiting_for_allocating_node = matches!(allocator, AllocatorIdentity::OtherNode(_));
        let mut assignment =
            lb_ipam::assign_pool_addresses(desired_with_network_facts, &merged_ledger, allocator);
        self.last_assignment_input = has_sole_allocator.then(|| {
            (
                desired_with_network_facts.clone(),
                (defaults, has_other_proxy),
            )
        });
        for change in &assignment.changes {
            tracing::info!("{change}");
        }
        let assigned = &mut assignment.desired_state_with_addresses;
        self.unmet_announce_settings =
            assigned.apply_announce_mode(defaults.is_announced_only, has_other_proxy);
        assigned.apply_service_defaults(defaults);
        if options.serve_routed_cluster_ips {
            assignment
                .desired_state_with_addresses
                .serve_cluster_ips_externally();
        }
        let previous = self.latest_assignment.take().unwrap_or_default();
        for (interface, prefixes) in &desired_with_network_facts.dynamic_addresses.ipv6_prefixes {
            if previous
                .desired_state_with_addresses
                .dynamic_addresses
                .ipv6_prefixes
                .get(interface)
                .map_or(&[][..], Vec::as_slice)
                != prefixes
            {
                tracing::info!("the IPv6 prefixes of {interface} are {prefixes:?}");
            }
        }
        if assignment.ledger != store.state().address_allocations {
            store.edit_and_save(|state| state.address_allocations = assignment.ledger.clone());
            // A failure is a finding, and does not keep the address from its Service.
            store.writer().wait_until_saved();
        }
        self.dhcp_clients = lb_ipam::required_dhcp_clients(&assignment);
        self.latest_assignment = Some(assignment);
        self.admit_services();
    }

    /// Returns the defaults that are in effect. DSR is the default only if it is so on all nodes,
    /// because a node drops DSR packets for a service that it has in mode `nat`.
    fn select_service_defaults(
        &mut self,
        mut defaults: ServiceDefaults,
        gossip: &GossipState,
    ) -> ServiceDefaults {
        self.peer_without_dsr_as_default_mode = gossip
            .find_peer_without_default_dsr()
            .filter(|_| defaults.forwarding_mode == ForwardingMode::Dsr)
            .cloned();
        if self.peer_without_dsr_as_default_mode.is_some() {
            defaults.forwarding_mode = ForwardingMode::Nat;
        }
        defaults
    }

    /// Returns a service that asks for mode `announce`, if any does.
    pub(crate) const fn find_service_asking_for_proxy(&self) -> Option<&ServiceName> {
        self.unmet_announce_settings.first_requester.as_ref()
    }

    /// Returns the findings about Services that lack an address, or that do not fit into the maps.
    pub(crate) fn list_findings(&self) -> Vec<Finding> {
        let mut findings = Vec::new();
        let Some(assignment) = &self.latest_assignment else {
            return findings;
        };
        let report =
            |id, name: &LoadBalancerName, effect: &str, reason: &lb_ipam::AllocationError| {
                let finding = Finding::from_diagnosis(
                    id,
                    name,
                    reason
                        .diagnose()
                        .with_context(format_args!("{name}{effect}")),
                );
                match reason {
                    lb_ipam::AllocationError::RejectedPool(_, error) => {
                        finding.with_symptoms([Symptom::Error(error.cause.clone())])
                    }
                    _ => finding,
                }
            };
        for (name, reason) in &assignment.errors {
            let finding = report(FindingId::NoAddress, name, " has no address", reason);
            findings.push(finding.with_grace_period(ASSIGNMENT_GRACE_PERIOD));
        }
        for (name, reason) in &assignment.unmet_requests {
            findings.push(report(
                FindingId::RequestNotMet,
                name,
                " keeps its present address",
                reason,
            ));
        }
        for (name, reason) in &assignment.dual_stack_errors {
            findings.push(report(FindingId::SecondAddressMissing, name, "", reason));
        }
        for conflict in &assignment.conflicting_frontends {
            findings.push(Finding::from_error(
                FindingId::ExternalIpTaken,
                &conflict.service,
                conflict,
            ));
        }
        if let Some(node) = &self.peer_without_dsr_as_default_mode {
            let cause = format!(
                "node {node} runs without --default-mode dsr, so the default mode stays nat"
            );
            findings.push(Finding::new(FindingId::DefaultModeDiffers, node, cause));
        }
        for (name, annotations) in &self.unmet_announce_settings.unused_annotations {
            let cause = format!(
                "{name} has mode announce, so kube-proxy serves it without {}",
                annotations.join(", ")
            );
            findings.push(Finding::new(
                FindingId::AnnotationNeedsForwarding,
                name,
                cause,
            ));
        }
        for (name, message) in self.map_capacity_admission.list_refusals() {
            findings.push(Finding::from_error(FindingId::OverLimit, name, message));
        }
        for (name, message) in &self.map_capacity_admission.warnings {
            findings.push(Finding::from_error(
                FindingId::ServiceReduced,
                name,
                message,
            ));
        }
        findings
    }

    /// Returns the address pools and their usage for `naru pools`. Fails if no valid configuration
    /// has been loaded yet.
    pub(crate) fn pool_report(&self) -> anyhow::Result<AddressPoolReport> {
        let assignment = self.latest_assignment.as_ref();
        assignment.map(AddressPoolReport::from).ok_or_else(|| {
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
        let Some(desired_with_network_facts) = desired_with_network_facts else {
            return;
        };
        let refused = self.list_ports_without_address(desired_with_network_facts);
        let mut listed = BTreeSet::new();
        for row in services.iter_mut() {
            if let Some((&name, reason)) = refused.get_key_value(&ServiceName(row.name.clone())) {
                row.no_address_reason = Some(reason.clone());
                listed.insert(name);
            }
        }
        for (name, reason) in refused {
            if let Some(service) = desired_with_network_facts
                .services
                .get(name)
                .filter(|_| !listed.contains(name))
            {
                services.push(Service {
                    no_address_reason: Some(reason),
                    ..Service::from_settings(name, service)
                });
            }
        }
    }

    /// Returns the ports of the Services that wait for an address, each with the reason.
    pub(crate) fn list_ports_without_address<'a>(
        &self,
        desired_with_network_facts: &'a DesiredState,
    ) -> BTreeMap<&'a ServiceName, String> {
        let errors = self
            .latest_assignment
            .iter()
            .flat_map(|assignment| &assignment.errors);
        let ports = errors.flat_map(|(name, reason)| {
            let request = desired_with_network_facts.address_requests.get(name);
            let ports = request.into_iter().flat_map(|request| request.ports.keys());
            ports.map(move |port| (port, reason.to_string()))
        });
        ports.collect()
    }
}
