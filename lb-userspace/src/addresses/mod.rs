//! Addresses of Services: allocation from pools, DHCP leases, and IPv6 prefixes.

mod assign;
mod dhcp;
mod prefixes;
mod unusable;

use std::{collections::BTreeSet, net::IpAddr, time::Instant};

use lb_common::Addr;
use lb_compile::image::MapImage;
use lb_findings::Finding;
use lb_group::{member::MemberState, ownership::Ownership};
use lb_ipam::GossipedAllocations;
use lb_linux::net::NetworkSnapshot;
use lb_model::{DesiredState, DynamicAddresses, InterfacePrefixes, LoadBalancerName};

use self::{
    assign::AddressAssigner, dhcp::DhcpLeases, prefixes::PrefixHoldDown,
    unusable::UnusableAddresses,
};
use super::host::links::HostInterfaces;
use crate::{
    options::Options,
    peers::members::GossipState,
    runtime::outdated::Outdated,
    state::{persist::PersistedState, source::ConfigSourceState, state_writer::StateStore},
};

/// The addresses of the Services, and the facts about the network from which they are chosen.
pub(crate) struct ServiceAddresses {
    assigner: AddressAssigner,
    dhcp_leases: DhcpLeases,
    local_ipv6_prefixes: InterfacePrefixes,
    prefix_hold_down: PrefixHoldDown,
    unusable: UnusableAddresses,
}

/// The state on which the DHCP exchanges and the other timers of addresses depend.
#[derive(Clone, Copy)]
pub(crate) struct TimerInputs<'a> {
    pub(crate) source: &'a ConfigSourceState,
    pub(crate) store: &'a StateStore,
    pub(crate) gossip: &'a GossipState,
    pub(crate) ownership: &'a Ownership,
    pub(crate) links: &'a HostInterfaces,
    pub(crate) maps: &'a MapImage,
}

impl ServiceAddresses {
    pub(crate) fn new(options: &Options, persisted: &PersistedState) -> Self {
        Self {
            assigner: AddressAssigner::new(&options.allowed_external_ips),
            dhcp_leases: DhcpLeases::new(persisted.dhcp_leases.clone()),
            local_ipv6_prefixes: InterfacePrefixes::new(),
            prefix_hold_down: PrefixHoldDown::default(),
            unusable: UnusableAddresses::default(),
        }
    }

    pub(crate) const fn assigner(&self) -> &AddressAssigner {
        &self.assigner
    }

    /// Returns the admitted Services with their addresses. `None` until a valid configuration has been
    /// loaded.
    pub(crate) fn desired(&self) -> Option<&DesiredState> {
        self.assigner.desired_with_addresses()
    }

    pub(crate) const fn host_addresses(&self) -> &BTreeSet<IpAddr> {
        &self.unusable.host_addresses
    }

    /// Returns the addresses that this node has found unusable on its LAN, each with the reason.
    pub(crate) fn list_locally_unusable(
        &self,
        ownership: &Ownership,
    ) -> impl Iterator<Item = (IpAddr, String)> {
        self.unusable.list_locally_unusable(ownership)
    }

    pub(crate) fn record_host_addresses(&mut self, snapshot: &NetworkSnapshot) {
        self.local_ipv6_prefixes = snapshot.ipv6_prefixes();
        self.unusable = UnusableAddresses::from_snapshot(snapshot);
    }

    /// Stores in the desired state the facts that the nodes have learned from the network: IPv6
    /// prefixes, DHCP leases and unusable addresses. Returns whether any of them changed.
    pub(crate) fn add_network_facts(
        &mut self,
        desired_with_network_facts: &mut DesiredState,
        gossip: &GossipState,
        ownership: &Ownership,
        store: &mut StateStore,
    ) -> bool {
        if self.assigner.latest_assignment.is_some() {
            self.dhcp_leases
                .merge_gossiped_records(gossip, &self.assigner.dhcp_clients);
        }
        if self.has_unsaved_leases(store) {
            store.edit_and_save(|state| {
                state
                    .dhcp_leases
                    .clone_from(&self.dhcp_leases.records_by_client);
            });
        }
        let local_prefixes = prefixes::ipv6_prefixes_used_by_address_pools(
            &self.local_ipv6_prefixes,
            desired_with_network_facts,
        );
        let remote_prefixes = gossip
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
        self.unusable
            .store_in_desired_state(desired_with_network_facts, ownership, gossip)
            || learned_changed
    }

    /// Assigns pool addresses to the configured Services.
    pub(crate) fn assign_pool_addresses(
        &mut self,
        options: &Options,
        source: &ConfigSourceState,
        gossip: &GossipState,
        store: &mut StateStore,
    ) {
        self.assigner
            .assign_addresses(source, gossip, store, options);
    }

    fn has_unsaved_leases(&self, store: &StateStore) -> bool {
        store.state().dhcp_leases != self.dhcp_leases.records_by_client
    }

    /// Waits until a DHCP exchange ends, and records its result. Cancel safe.
    pub(crate) async fn wait_for_dhcp_result(&mut self) {
        let result = self.dhcp_leases.next_exchange_result().await;
        self.dhcp_leases.record_exchange_result(result);
    }

    /// Starts the DHCP exchanges that are due, and notices the timers that can change an address.
    pub(crate) fn run_timers(
        &mut self,
        TimerInputs {
            source,
            store,
            gossip,
            ownership,
            links,
            maps,
        }: TimerInputs<'_>,
    ) -> Outdated {
        let Some(desired) = &source.desired_with_network_facts else {
            return Outdated::NOTHING;
        };
        self.dhcp_leases.acquire_renew_and_release_leases(
            &self.assigner.dhcp_clients,
            desired,
            gossip,
            links,
            |ip| maps.addresses.contains_key(&Addr::from(ip)),
            |ip| ownership.announced_addresses().contains_key(&ip),
        );
        // This node may have waited long enough for the others, and may now allocate alone.
        let has_become_allocator = self.assigner.is_waiting_for_allocating_node
            && gossip
                .select_address_allocator(&gossip.membership_view, source)
                .is_this_process();
        // Every reconcile looks for changed leases and prefixes, and gossips them.
        let may_facts_differ =
            self.has_unsaved_leases(store) || self.prefix_hold_down.holds_lost_prefix();
        Outdated::ADDRESSES.when(has_become_allocator)
            | Outdated::ANNOUNCEMENTS.when(may_facts_differ)
    }

    /// Returns the part of this node's gossiped state that concerns addresses.
    pub(crate) fn build_member_state(
        &self,
        source: &ConfigSourceState,
        store: &StateStore,
        links: &HostInterfaces,
    ) -> MemberState {
        let configured = source.desired_with_network_facts.as_ref();
        let is_in_source = |name: &LoadBalancerName| {
            configured.is_some_and(|desired| desired.address_requests.contains_key(name))
        };
        let prefixes = configured.map(|desired| {
            prefixes::ipv6_prefixes_used_by_address_pools(&self.local_ipv6_prefixes, desired)
        });
        let prefixes = prefixes.unwrap_or_default();
        let links = links.by_index.values();
        let unplugged = links.filter(|link| !link.carrier && prefixes.contains_key(&link.name));
        MemberState {
            address_allocations: GossipedAllocations::new(
                &store.state().address_allocations,
                is_in_source,
            ),
            interfaces_without_carrier: unplugged.map(|link| link.name.clone()).collect(),
            interface_ipv6_prefixes: prefixes,
            dhcp_leases: self.dhcp_leases.records_by_client.clone(),
            ..MemberState::default()
        }
    }

    pub(crate) fn list_findings(&self) -> Vec<Finding> {
        let mut findings = self.assigner.list_findings();
        findings.extend(self.dhcp_leases.list_findings(&self.assigner.dhcp_clients));
        findings
    }
}
