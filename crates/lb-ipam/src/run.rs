//! One allocation run: first retains the existing allocations that are still valid, then allocates
//! new addresses.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use lb_common::Family;
use lb_model::{AddressRequest, DesiredState, LoadBalancerName};

use super::{
    AddressAssignment, AllocationChange, AllocationEntry, AllocationError, AllocationLedger,
    AllocatorIdentity,
    choose::{self, AddressSelector},
    dhcp, dhcp_clients, frontends,
    in_use::{AddressesInUse, has_ip_sharing_key, serialize_ip_sharing_settings},
    prefix, unmet,
};

/// The number of former addresses that are kept for a Service. The oldest stay, because people know those.
const MAX_FORMER_ADDRESSES: usize = 16;

/// Performs one allocation run. This is the implementation of
/// [`assign_pool_addresses`](super::assign_pool_addresses()).
pub(super) fn run_allocation(
    desired_with_prefixes: &DesiredState,
    ledger: &AllocationLedger,
    allocator: AllocatorIdentity<'_>,
) -> AddressAssignment {
    let stripped = prefix::strip_dynamic_ipv6_prefixes(desired_with_prefixes);
    let desired = &*dhcp_clients::index_leases_by_service(&stripped, ledger);
    let possible = match allocator.is_this_process() {
        true => unmet::replace_impossible_requests(desired, ledger, |attempted| {
            AllocationRun::allocate_addresses(attempted, ledger, allocator).addresses
        }),
        false => Cow::Borrowed(desired),
    };
    let mut run = AllocationRun::allocate_addresses(&possible, ledger, allocator);
    AddressAssignment {
        unmet_requests: run.explain_unmet_requests(desired),
        ..run.into_assignment(desired_with_prefixes)
    }
}

/// The phases, in order, in which Services without an address get one.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AllocationPhase {
    /// Services adopt the addresses that are already in their status.
    FromStatus,
    /// Services get the specific addresses that they request.
    Requested,
    /// Services get back the addresses that they released earlier.
    PreviouslyReleased,
    /// All remaining Services get the first available addresses.
    Automatic,
}

/// The working state of one allocation run.
struct AllocationRun<'a> {
    desired: &'a DesiredState,
    allocator: AllocatorIdentity<'a>,
    addresses_in_use: AddressesInUse<'a>,
    address_selector: AddressSelector<'a>,
    addresses: BTreeMap<LoadBalancerName, BTreeSet<IpAddr>>,
    ledger: AllocationLedger,
    errors: BTreeMap<LoadBalancerName, AllocationError>,
    changes: Vec<AllocationChange>,
}

impl<'a> AllocationRun<'a> {
    fn allocate_addresses(
        desired: &'a DesiredState,
        ledger: &AllocationLedger,
        allocator: AllocatorIdentity<'a>,
    ) -> Self {
        let mut run = Self {
            desired,
            allocator,
            addresses_in_use: AddressesInUse::new(desired),
            address_selector: AddressSelector::new(desired),
            addresses: BTreeMap::new(),
            ledger: ledger.clone(),
            errors: BTreeMap::new(),
            changes: Vec::new(),
        };
        let allocates = allocator.is_this_process();
        if allocator == AllocatorIdentity::ServiceStatus {
            run.use_addresses_from_service_status();
        } else if desired.pools.is_empty() {
            if allocates {
                run.release_addresses_of_deleted_services();
            }
            run.use_addresses_from_frontends();
        } else {
            run.retain_existing_allocations();
            if allocates {
                run.allocate_missing_dual_stack_addresses();
                run.allocate_new_addresses();
            } else {
                run.mark_services_waiting_for_allocator();
            }
        }
        run.ledger.prune_released_entries();
        run
    }

    /// Returns the Services that have other addresses than they request in `desired`, each with the obstacle.
    fn explain_unmet_requests(
        &mut self,
        desired: &DesiredState,
    ) -> BTreeMap<LoadBalancerName, AllocationError> {
        let mut unmet = BTreeMap::new();
        for (name, request) in desired
            .address_requests
            .iter()
            .filter(|_| !desired.pools.is_empty())
        {
            let reasons = match self.addresses.get(name) {
                Some(addresses) if !unmet::is_request_met(desired, request, addresses) => {
                    &mut unmet
                }
                // The run's own error may be about a replaced request, or predate other allocations.
                None if self.allocator.is_this_process() => &mut self.errors,
                // The allocator elsewhere meets the same obstacle.
                None if matches!(
                    self.errors.get(name),
                    Some(
                        AllocationError::NotAssignedByController
                            | AllocationError::WaitingForAllocator(_)
                    )
                ) =>
                {
                    &mut self.errors
                }
                _ => continue,
            };
            let selected =
                self.address_selector
                    .select_addresses(name, request, &self.addresses_in_use);
            reasons.extend(selected.err().map(|reason| (name.clone(), reason)));
        }
        unmet
    }

    /// Lets Services keep their recorded addresses where these are still valid. Older allocations
    /// are checked first and so win conflicts; Services that have changed their IP sharing settings
    /// come last.
    ///
    /// The allocating node releases the allocations that have become invalid. Other nodes only skip
    /// those with a sharing conflict or a lost DHCP lease.
    fn retain_existing_allocations(&mut self) {
        let active = self.ledger.active_entries().into_iter();
        let mut active: Vec<_> = active
            .map(|(name, entry)| (name.clone(), entry.clone()))
            .collect();
        active.sort_by_key(|(name, entry)| {
            let request = self.desired.address_requests.get(name);
            request.is_some_and(|request| {
                !entry.ip_sharing_settings.is_empty()
                    && entry.ip_sharing_settings != serialize_ip_sharing_settings(request)
            })
        });
        // A Service that only peers still have may be a deleted one. It must not displace those with which
        // it has shared its addresses, so it is recorded after them.
        let mut unknown_sharers = Vec::new();
        for (name, entry) in active {
            let Some((name, request)) = self.desired.address_requests.get_key_value(&name) else {
                match self.allocator {
                    AllocatorIdentity::GossipLeader {
                        configured_on_peers,
                        ..
                    } if let Some(name) = configured_on_peers.get(&name) => {
                        match has_ip_sharing_key(&entry.ip_sharing_settings) {
                            false => self.addresses_in_use.mark_allocated(name, &entry.addresses),
                            true => unknown_sharers.push((name, entry.addresses)),
                        }
                    }
                    _ => self.release_if_this_node_allocates(
                        &name,
                        &entry,
                        AllocationError::ServiceDeleted,
                    ),
                }
                continue;
            };
            let retained = match self.allocator {
                AllocatorIdentity::Standalone | AllocatorIdentity::GossipLeader { .. } => {
                    self.revalidate_allocation(name, request, &entry)
                }
                AllocatorIdentity::OtherNode(_) | AllocatorIdentity::ServiceStatus => {
                    let mut ips = entry.addresses.iter();
                    let conflict = ips.find_map(|ip| {
                        self.addresses_in_use
                            .check_address_sharing_conflict(name, request, *ip)
                    });
                    let mut retained = entry.addresses.clone();
                    // Drop an address whose DHCP lease is lost even without the allocator, because
                    // the server may lease it to another host.
                    retained.retain(|ip| !dhcp::is_lease_lost(self.desired, name, request, *ip));
                    if retained.is_empty() {
                        continue;
                    }
                    conflict.map_or(Ok(retained), Err)
                }
            };
            match retained {
                Ok(addresses) => self.set_addresses(name, addresses),
                Err(reason) => self.release_if_this_node_allocates(name, &entry, reason),
            }
        }
        for (name, addresses) in unknown_sharers {
            self.addresses_in_use.mark_allocated(name, &addresses);
        }
    }

    /// Returns the addresses of an existing allocation that the Service may keep, and updates its
    /// ledger entry if anything has changed.
    fn revalidate_allocation(
        &mut self,
        name: &LoadBalancerName,
        request: &AddressRequest,
        entry: &AllocationEntry,
    ) -> Result<BTreeSet<IpAddr>, AllocationError> {
        let addresses = &entry.addresses;
        let (retained, pool) = self.address_selector.retain_valid_addresses(
            name,
            request,
            addresses,
            &self.addresses_in_use,
        )?;
        let fingerprint = serialize_ip_sharing_settings(request);
        if retained != *addresses || pool != entry.pool || fingerprint != entry.ip_sharing_settings
        {
            let lost: BTreeSet<_> = addresses.difference(&retained).copied().collect();
            let reason = self.address_selector.retain_valid_addresses(
                name,
                request,
                &lost,
                &self.addresses_in_use,
            );
            if let Err(reason) = reason.map(drop)
                && !lost.is_empty()
            {
                self.record_change(name, lost, Some(reason));
            }
            let has_quorum = self.allocator.has_quorum();
            let choice = (retained.clone(), pool);
            self.ledger
                .update_allocation(name, choice, fingerprint, has_quorum);
        }
        Ok(retained)
    }

    /// Allocates an address of the missing IP family to each dual-stack Service that has only one
    /// address.
    fn allocate_missing_dual_stack_addresses(&mut self) {
        for (name, request) in self.desired.address_requests.iter() {
            let Some(addresses) = self.addresses.get(name) else {
                continue;
            };
            let Some(AllocationEntry { pool, .. }) = self.ledger.get(name) else {
                continue;
            };
            let (selector, in_use) = (&mut self.address_selector, &self.addresses_in_use);
            let Some(ip) = selector.select_missing_dual_stack_address(
                name,
                request,
                (addresses, pool),
                in_use,
            ) else {
                continue;
            };
            let (mut addresses, pool) = (addresses.clone(), pool.clone());
            addresses.insert(ip);
            let choice = (addresses.clone(), pool);
            let has_quorum = self.allocator.has_quorum();
            self.ledger.update_allocation(
                name,
                choice,
                serialize_ip_sharing_settings(request),
                has_quorum,
            );
            self.addresses_in_use
                .mark_allocated(name, &BTreeSet::from([ip]));
            self.record_change(name, BTreeSet::from([ip]), None);
            self.addresses.insert(name.clone(), addresses);
        }
    }

    /// Allocates addresses to the Services that have none. Addresses in a Service's status come
    /// first, then explicit requests, then former and previously released addresses, then automatic
    /// allocation. Within each phase, Services are processed in name order.
    fn allocate_new_addresses(&mut self) {
        for phase in [
            AllocationPhase::FromStatus,
            AllocationPhase::Requested,
            AllocationPhase::PreviouslyReleased,
            AllocationPhase::Automatic,
        ] {
            if phase == AllocationPhase::PreviouslyReleased {
                self.return_to_former_addresses();
            }
            if phase == AllocationPhase::Automatic {
                // The earlier phases may have restored only one address of a dual-stack pair.
                self.allocate_missing_dual_stack_addresses();
            }
            for (name, request) in self.desired.address_requests.iter() {
                if !self.addresses.contains_key(name) {
                    self.allocate_service_addresses_in_phase(phase, name, request);
                }
            }
        }
    }

    /// Moves each Service to its oldest former address that it may have. A move frees an address to which
    /// another Service may return, so this repeats until none moves.
    fn return_to_former_addresses(&mut self) {
        let mut has_moved = true;
        while std::mem::take(&mut has_moved) {
            for (name, request) in self.desired.address_requests.iter() {
                for &ip in &request.former_addresses {
                    has_moved |= self.try_return_to_address(name, request, ip);
                }
            }
        }
    }

    /// Replaces the Service's address of the same family by `ip`, unless it has that or an older one already.
    fn try_return_to_address(
        &mut self,
        name: &'a LoadBalancerName,
        request: &AddressRequest,
        ip: IpAddr,
    ) -> bool {
        let mut addresses = self.addresses.get(name).cloned().unwrap_or_default();
        let substitute = addresses
            .iter()
            .copied()
            .find(|held| Family::of(*held) == Family::of(ip));
        let (selector, in_use) = (&self.address_selector, &self.addresses_in_use);
        let mut up_to_substitute = request
            .former_addresses
            .iter()
            .take_while(|former| Some(**former) != substitute);
        if !up_to_substitute.any(|former| *former == ip)
            || in_use.is_assigned_elsewhere(ip)
            || selector
                .reclaim_previous_addresses(name, request, &[ip].into(), in_use)
                .is_err()
        {
            return false;
        }
        addresses.retain(|held| Some(*held) != substitute);
        addresses.insert(ip);
        let Ok(choice) = selector.retain_valid_addresses(name, request, &addresses, in_use) else {
            return false;
        };
        if let Some(substitute) = substitute {
            self.addresses_in_use.mark_released(name, substitute);
            // The selector remembers which addresses are in use.
            self.address_selector = AddressSelector::new(self.desired);
            self.record_change(
                name,
                [substitute].into(),
                Some(AllocationError::FormerAddressRegained(ip)),
            );
        }
        self.record_change(name, [ip].into(), None);
        self.addresses_in_use.mark_allocated(name, &[ip].into());
        self.addresses.insert(name.clone(), choice.0.clone());
        let settings = serialize_ip_sharing_settings(request);
        self.ledger
            .record_allocation(name, choice, settings, self.allocator.has_quorum());
        true
    }

    /// Returns the former addresses of each Service after this run. An address in its status that the pools
    /// forbid is added. One that it has regained goes, with the later ones of that family.
    fn list_former_addresses(&self) -> BTreeMap<LoadBalancerName, Vec<IpAddr>> {
        let requests = self.desired.address_requests.iter();
        let automatic = requests.filter(|(_, request)| request.requested_addresses.is_empty());
        let lists = automatic.map(|(name, request)| {
            let mut former = request.former_addresses.clone();
            former.extend(request.status_addresses.iter().filter(|ip| {
                !request.former_addresses.contains(ip)
                    && self.address_selector.is_forbidden_by_pools(
                        name,
                        request,
                        **ip,
                        &self.addresses_in_use,
                    )
            }));
            for held in self.addresses.get(name).into_iter().flatten() {
                let position = former
                    .iter()
                    .position(|ip| ip == held)
                    .unwrap_or(former.len());
                let later = former.split_off(position);
                former.extend(
                    later
                        .into_iter()
                        .filter(|ip| Family::of(*ip) != Family::of(*held)),
                );
            }
            former.truncate(MAX_FORMER_ADDRESSES);
            (name, former)
        });
        lists
            .filter(|(_, former)| !former.is_empty())
            .map(|(name, former)| (name.clone(), former))
            .collect()
    }

    fn allocate_service_addresses_in_phase(
        &mut self,
        phase: AllocationPhase,
        name: &'a LoadBalancerName,
        request: &AddressRequest,
    ) {
        let previous = match phase {
            AllocationPhase::FromStatus => request.status_addresses.iter().copied().collect(),
            AllocationPhase::PreviouslyReleased => match self.ledger.released_entry(name) {
                Some(entry) => entry.addresses.clone(),
                None => BTreeSet::new(),
            },
            AllocationPhase::Requested if request.requested_addresses.is_empty() => return,
            AllocationPhase::Requested | AllocationPhase::Automatic => BTreeSet::new(),
        };
        let (selector, in_use) = (&mut self.address_selector, &self.addresses_in_use);
        let chosen = match phase {
            AllocationPhase::FromStatus | AllocationPhase::PreviouslyReleased
                if previous.is_empty() =>
            {
                return;
            }
            AllocationPhase::FromStatus | AllocationPhase::PreviouslyReleased => {
                selector.reclaim_previous_addresses(name, request, &previous, in_use)
            }
            AllocationPhase::Requested | AllocationPhase::Automatic => {
                selector.select_addresses(name, request, in_use)
            }
        };
        let requested = &request.requested_addresses;
        match chosen {
            // Without a requested address, the Service has no claim to its old one of the other family.
            Ok((addresses, _))
                if phase == AllocationPhase::PreviouslyReleased
                    && !requested.is_empty()
                    && !requested.iter().any(|ip| addresses.contains(ip)) => {}
            Ok((addresses, pool)) => {
                let choice = (addresses.clone(), pool);
                let has_quorum = self.allocator.has_quorum();
                self.ledger.record_allocation(
                    name,
                    choice,
                    serialize_ip_sharing_settings(request),
                    has_quorum,
                );
                self.record_change(name, addresses.clone(), None);
                self.set_addresses(name, addresses);
            }
            Err(reason) if phase == AllocationPhase::Automatic => {
                self.errors.insert(name.clone(), reason);
            }
            Err(_) => {} // The automatic phase will try again.
        }
    }

    /// Takes each Service's addresses from its Kubernetes status. Rejects an address that is in no
    /// pool, because another controller must have written it, and it may be a node's own address.
    fn use_addresses_from_service_status(&mut self) {
        let desired = self.desired;
        for (name, request) in desired.address_requests.iter() {
            let mut reason = match desired.pools.is_empty() {
                true => AllocationError::explain_lack_of_pools(desired),
                false => AllocationError::NotAssignedByController,
            };
            let mut status_ips: BTreeSet<IpAddr> =
                request.status_addresses.iter().copied().collect();
            status_ips.retain(|ip| {
                let error = match desired.pools.iter().find(|(_, pool)| pool.contains(*ip)) {
                    Some(pool) => dhcp::error_if_ip_is_not_leased(
                        desired, pool, name, request, *ip,
                    )
                    .or_else(|| {
                        self.addresses_in_use
                            .check_address_sharing_conflict(name, request, *ip)
                    }),
                    None => Some(AllocationError::NotInPool(*ip)),
                };
                let is_valid = error.is_none();
                reason = error.unwrap_or_else(|| reason.clone());
                is_valid
            });
            if status_ips.is_empty() {
                self.errors.insert(name.clone(), reason);
            } else {
                self.set_addresses(name, status_ips);
            }
        }
    }

    /// Gives each Service without an address the error `WaitingForAllocator`, if another node is
    /// responsible for allocating addresses.
    fn mark_services_waiting_for_allocator(&mut self) {
        let AllocatorIdentity::OtherNode(node) = self.allocator else {
            return;
        };
        for name in self.desired.address_requests.keys() {
            if !self.addresses.contains_key(name) {
                let waiting = AllocationError::WaitingForAllocator(node.to_owned());
                self.errors.insert(name.clone(), waiting);
            }
        }
    }

    fn set_addresses(&mut self, name: &'a LoadBalancerName, addresses: BTreeSet<IpAddr>) {
        self.addresses_in_use.mark_allocated(name, &addresses);
        self.addresses.insert(name.clone(), addresses);
    }

    fn release_if_this_node_allocates(
        &mut self,
        name: &LoadBalancerName,
        entry: &AllocationEntry,
        reason: AllocationError,
    ) {
        if self.allocator.is_this_process() {
            let has_quorum = self.allocator.has_quorum();
            self.ledger.release(name, has_quorum);
            self.record_change(name, entry.addresses.clone(), Some(reason));
        }
    }

    fn record_change(
        &mut self,
        name: &LoadBalancerName,
        addresses: BTreeSet<IpAddr>,
        reason: Option<AllocationError>,
    ) {
        self.changes.push(AllocationChange {
            name: name.clone(),
            addresses,
            release_reason: reason,
        });
    }

    /// Releases the allocations of the Services that are gone. The others stay while no pool is defined,
    /// because that is a mistake or a step of a reinstallation.
    fn release_addresses_of_deleted_services(&mut self) {
        let active = self.ledger.active_entries().into_iter();
        let deleted: Vec<_> = active
            .filter(|(name, _)| !self.desired.address_requests.contains_key(*name))
            .map(|(name, entry)| (name.clone(), entry.clone()))
            .collect();
        for (name, entry) in deleted {
            self.release_if_this_node_allocates(&name, &entry, AllocationError::ServiceDeleted);
        }
    }

    /// Takes each Service's addresses from its existing frontends, which the configuration source
    /// fills in when no pool is defined.
    fn use_addresses_from_frontends(&mut self) {
        for (name, request) in self.desired.address_requests.iter() {
            let services = request.ports.keys();
            let services = services.filter_map(|port| self.desired.services.get(port));
            let frontends = services.flat_map(|service| &service.frontends);
            let addresses: BTreeSet<IpAddr> =
                frontends.map(|frontend| frontend.addr.ip()).collect();
            if !addresses.is_empty() {
                self.addresses.insert(name.clone(), addresses);
            }
        }
    }

    /// Returns the reason why a Service that requires dual-stack has only one address, or `None` if
    /// it needs no further address.
    fn missing_dual_stack_address_error(
        &self,
        name: &LoadBalancerName,
        addresses: &BTreeSet<IpAddr>,
    ) -> Option<AllocationError> {
        let request = self.desired.address_requests.get(name)?;
        let missing = choose::missing_ip_families(request, addresses).next();
        let missing = missing.filter(|_| !request.prefer_dual_stack)?;
        let requested = &request.requested_addresses;
        if !requested.is_empty() {
            // A requested address that is missing is an unmet request.
            let is_requested = requested.iter().any(|ip| Family::of(*ip) == missing);
            return (!is_requested).then_some(AllocationError::FamilyNotRequested(missing));
        }
        let pool = self.address_selector.dhcp_pool_for(request);
        let lease_error =
            pool.and_then(|pool| dhcp::leased_address(self.desired, pool, name, request).err());
        lease_error.or(Some(AllocationError::SecondFamilyExhausted(missing)))
    }

    /// Replaces the allocated IPv6 suffixes with full addresses. Returns all the addresses on which
    /// each Service is served, including those in older prefixes.
    fn expand_ipv6_suffixes_to_addresses(
        &mut self,
        desired_with_prefixes: &DesiredState,
        second_family_errors: &mut BTreeMap<LoadBalancerName, AllocationError>,
    ) -> Vec<(LoadBalancerName, Vec<IpAddr>)> {
        let mut served = Vec::new();
        self.addresses.retain(|name, addresses| {
            let Some(request) = desired_with_prefixes.address_requests.get(name) else {
                return true;
            };
            for ip in std::mem::take(addresses) {
                match prefix::combine_suffix_with_ipv6_prefixes(desired_with_prefixes, request, ip)
                {
                    Ok(expanded) => {
                        addresses.extend(expanded.first());
                        served.push((name.clone(), expanded));
                    }
                    // IPv4 sorts first, so an empty set means that the Service has no address at
                    // all.
                    Err(reason) if addresses.is_empty() => {
                        self.errors.insert(name.clone(), reason);
                    }
                    Err(reason) => drop(second_family_errors.insert(name.clone(), reason)),
                }
            }
            !addresses.is_empty()
        });
        served
    }

    /// Builds the final assignment: applies the IPv6 prefixes, and adds a frontend for each
    /// allocated address and port.
    fn into_assignment(mut self, desired_with_prefixes: &DesiredState) -> AddressAssignment {
        let second_family_errors = self.addresses.iter();
        let second_family_errors = second_family_errors.filter_map(|(name, addresses)| {
            Some((
                name.clone(),
                self.missing_dual_stack_address_error(name, addresses)?,
            ))
        });
        let mut second_family_errors = second_family_errors.collect();
        let former_addresses = match self.allocator.is_this_process() {
            true => self.list_former_addresses(),
            false => BTreeMap::new(),
        };
        let served = self
            .expand_ipv6_suffixes_to_addresses(desired_with_prefixes, &mut second_family_errors);
        let served_ips = served
            .iter()
            .flat_map(|(_, addresses)| addresses)
            .copied()
            .collect();
        let mut desired = desired_with_prefixes.clone();
        for pool in desired.pools.values_mut() {
            *pool = prefix::pool_with_current_ipv6_prefix(desired_with_prefixes, pool, &served_ips);
        }
        let mut displaced = BTreeSet::new();
        if self.allocator == AllocatorIdentity::ServiceStatus || !desired.pools.is_empty() {
            displaced = frontends::add_allocated_frontends(&mut desired, &served);
        }
        AddressAssignment {
            unmet_requests: BTreeMap::new(),
            dual_stack_errors: second_family_errors,
            desired_state_with_addresses: desired,
            addresses: self.addresses,
            former_addresses,
            ledger: self.ledger,
            errors: self.errors,
            conflicting_frontends: displaced,
            changes: self.changes,
        }
    }
}
