//! Checks which addresses a Service may use, and selects free addresses from the pools.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use kube_core::SelectorExt;
use lb_common::Family;
use lb_model::{
    AddressRange, AddressRequest, DesiredState, LoadBalancerName, Pool, PoolServiceRestrictions,
};

use super::{AllocationError, dhcp, in_use::AddressesInUse};

/// The addresses selected for a Service, and the name of their pool.
pub(super) type SelectedAddresses = (BTreeSet<IpAddr>, String);

/// The address families to try, in order, for a Service that specifies none.
const DEFAULT_FAMILIES: [Family; 2] = [Family::V4, Family::V6];

/// Selects pool addresses for Services, and validates the addresses that they have or request.
pub(super) struct AddressSelector<'a> {
    desired: &'a DesiredState,
    /// For each range, the address up to which all addresses are in use. The search for a free
    /// address resumes after it.
    end_of_used_addresses_by_range: BTreeMap<AddressRange, IpAddr>,
}

impl<'a> AddressSelector<'a> {
    pub(super) fn new(desired: &'a DesiredState) -> Self {
        Self {
            desired,
            end_of_used_addresses_by_range: BTreeMap::new(),
        }
    }

    /// Returns the subset of a Service's current addresses that it may keep, and the pool of the
    /// primary address. Each address family is checked independently.
    pub(super) fn retain_valid_addresses(
        &self,
        name: &LoadBalancerName,
        request: &AddressRequest,
        addresses: &BTreeSet<IpAddr>,
        in_use: &AddressesInUse<'_>,
    ) -> Result<SelectedAddresses, AllocationError> {
        let mut valid = BTreeMap::new();
        let mut reason = AllocationError::NoEligiblePool;
        for &ip in addresses {
            match self.validate_address(name, request, ip, in_use) {
                Ok(pool) => drop(valid.entry(Family::of(ip)).or_insert((ip, pool))),
                Err(error) => reason = error,
            }
        }
        let order = request.families.iter().chain(&DEFAULT_FAMILIES);
        let first = order.into_iter().find_map(|family| valid.get(family));
        let pool = first.map(|(_, pool)| (*pool).clone()).ok_or(reason)?;
        Ok((valid.into_values().map(|(ip, _)| ip).collect(), pool))
    }

    /// Returns the subset of a Service's previous addresses that it may get back. Excludes
    /// addresses that conflict with an existing cluster IP. An address from a pool
    /// without `autoAssign` is returned only if the Service still requests an address or pool, or
    /// has an address in its status.
    pub(super) fn reclaim_previous_addresses(
        &self,
        name: &LoadBalancerName,
        request: &AddressRequest,
        addresses: &BTreeSet<IpAddr>,
        in_use: &AddressesInUse<'_>,
    ) -> Result<SelectedAddresses, AllocationError> {
        let is_free = |ip: &&IpAddr| {
            in_use
                .find_cluster_ip_or_unmanaged_service_conflict(request, **ip)
                .is_none()
        };
        let free = addresses.iter().filter(is_free).copied().collect();
        let (addresses, pool) = self.retain_valid_addresses(name, request, &free, in_use)?;
        let has_request =
            request.requested_pool.is_some() || !request.requested_addresses.is_empty();
        let has_status_address = !request.status_addresses.is_empty();
        let source_pool = self.desired.pools.get(&pool);
        match source_pool.is_some_and(|source_pool| source_pool.auto_assign)
            || has_request
            || has_status_address
        {
            true => Ok((addresses, pool)),
            false => Err(AllocationError::PoolNotRequested(pool)),
        }
    }

    /// Returns whether the pools forbid the Service to have `ip`, as opposed to its own request or another
    /// user of the address.
    pub(super) fn is_forbidden_by_pools(
        &self,
        name: &LoadBalancerName,
        request: &AddressRequest,
        ip: IpAddr,
        in_use: &AddressesInUse<'_>,
    ) -> bool {
        matches!(
            self.validate_address(name, request, ip, in_use),
            Err(AllocationError::NotInPool(_)
                | AllocationError::BuggyIpExcluded { .. }
                | AllocationError::PoolMismatch { .. }
                | AllocationError::ExcludedFromPool(_))
        )
    }

    /// Checks that a Service may use `ip`, given the pool's rules and the addresses in use. Returns
    /// the name of the address's pool.
    fn validate_address(
        &self,
        name: &LoadBalancerName,
        request: &AddressRequest,
        ip: IpAddr,
        in_use: &AddressesInUse<'_>,
    ) -> Result<&'a String, AllocationError> {
        if !request.families.is_empty() && !request.families.contains(&Family::of(ip)) {
            return Err(AllocationError::FamilyMismatch(format!(
                "{ip} is of a family that the Service does not have"
            )));
        }
        let mut pools = self.desired.pools.iter();
        let found = pools.find(|(_, pool)| pool.contains(ip));
        // A request for one family leaves the other family's address alone, if both are of one pool.
        let is_replaced_by = |requested: &IpAddr| {
            Family::of(*requested) == Family::of(ip)
                || found.is_none_or(|(_, pool)| !pool.contains(*requested))
        };
        let requested = &request.requested_addresses;
        if !requested.contains(&ip) && requested.iter().any(is_replaced_by) {
            return Err(AllocationError::RequestChanged);
        }
        let (pool_name, pool) = found.ok_or(AllocationError::NotInPool(ip))?;
        if pool.avoid_buggy_ips && ends_in_0_or_255(ip) {
            let pool = pool_name.clone();
            return Err(AllocationError::BuggyIpExcluded { ip, pool });
        }
        if let Some(reason) = self.desired.unallocatable_addresses.get(&ip) {
            let reason = reason.clone();
            return Err(AllocationError::UnusableAddress { ip, reason });
        }
        if let Some(requested_pool) = request
            .requested_pool
            .as_ref()
            .filter(|requested_pool| *requested_pool != pool_name)
        {
            return Err(AllocationError::PoolMismatch {
                ip,
                requested_pool: requested_pool.clone(),
                actual_pool: pool_name.clone(),
            });
        }
        if !pool_admits_service(pool, request) {
            return Err(AllocationError::ExcludedFromPool(pool_name.clone()));
        }
        let lease_error =
            dhcp::error_if_ip_is_not_leased(self.desired, (pool_name, pool), name, request, ip);
        let conflict =
            lease_error.or_else(|| in_use.check_address_sharing_conflict(name, request, ip));
        match conflict.or_else(|| in_use.error_if_ip_is_own_endpoint(request, ip)) {
            None => Ok(pool_name),
            Some(error) => Err(error),
        }
    }

    /// Checks that a Service may use all the addresses that it explicitly requests, and that they
    /// belong to one pool.
    fn validate_requested_addresses(
        &self,
        name: &LoadBalancerName,
        request: &AddressRequest,
        in_use: &AddressesInUse<'_>,
    ) -> Result<SelectedAddresses, AllocationError> {
        let addresses: BTreeSet<IpAddr> = request.requested_addresses.iter().copied().collect();
        validate_ip_families(request, &addresses)?;
        let mut common_pool: Option<&String> = None;
        for &ip in &addresses {
            let pool = self.validate_address(name, request, ip, in_use)?;
            if let Some(error) = in_use.find_cluster_ip_or_unmanaged_service_conflict(request, ip) {
                return Err(error);
            }
            if let Some(other_pool) = common_pool.filter(|other_pool| *other_pool != pool) {
                return Err(AllocationError::AddressesSpanPools(
                    other_pool.clone(),
                    pool.clone(),
                ));
            }
            common_pool = Some(pool);
        }
        let pool = common_pool.ok_or(AllocationError::NoEligiblePool)?.clone();
        Ok((addresses, pool))
    }

    /// Selects addresses for a Service that has none.
    pub(super) fn select_addresses(
        &mut self,
        name: &LoadBalancerName,
        request: &AddressRequest,
        in_use: &AddressesInUse<'_>,
    ) -> Result<SelectedAddresses, AllocationError> {
        if !request.requested_addresses.is_empty() {
            return self.validate_requested_addresses(name, request, in_use);
        }
        let mut pools = self.candidate_pools(request)?;
        if let Some(pool) = self.dhcp_pool_for(request) {
            // Wait for the DHCP lease instead of falling back to the next pool.
            self.validate_leased_address(pool, name, request, in_use)?;
            pools = vec![pool];
        }
        let is_restricted = |pool: &&'a String| {
            !pool_sort_key(self.desired.pools[*pool].service_restrictions.as_ref()).0
        };
        let (restricted, unrestricted): (Vec<_>, Vec<_>) =
            pools.iter().copied().partition(is_restricted);
        // First try the pools that have an address which the Service can share through its sharing
        // key.
        let shared = pools.iter().copied();
        let shared = shared.filter(|pool| {
            self.find_shareable_address_in_pool(pool, name, request, in_use)
                .is_some()
        });
        let shared: Vec<_> = shared.collect();
        for group in [shared, restricted, unrestricted] {
            if let Some(found) = self.select_from_pools(&group, name, request, in_use) {
                return Ok(found);
            }
        }
        let needed = &request.families;
        let separator = match needed.len() > 1 && !request.prefer_dual_stack {
            true => " and ",
            false => " or ",
        };
        let needed = if needed.is_empty() {
            &DEFAULT_FAMILIES[..]
        } else {
            needed
        };
        let families: Vec<_> = needed.iter().map(|family| family.name()).collect();
        let families = families.join(separator);
        let any_allocated = pools.iter().any(|pool| {
            let ranges = self.desired.pools[*pool].ranges.iter();
            let mut ranges = ranges.filter(|range| needed.contains(&Family::of(range.first)));
            ranges.any(|range| in_use.has_allocation_in(range))
        });
        let nodes = self.desired.nodes.values().flat_map(|node| &node.addresses);
        let node_address = nodes.chain(&self.desired.host_addresses).find(|ip| {
            needed.contains(&Family::of(**ip))
                && pools
                    .iter()
                    .any(|pool| self.desired.pools[*pool].contains(**ip))
        });
        let pools: Vec<_> = pools.into_iter().map(String::as_str).collect();
        let pools = pools.join(" or ");
        Err(match (any_allocated, node_address) {
            (true, _) => AllocationError::PoolsExhausted { pools, families },
            (false, Some(&ip)) => AllocationError::OnlyNodeAddress { pools, ip },
            (false, None) => AllocationError::NoAllocatableAddress { pools, families },
        })
    }

    /// Returns the DHCP pool from which the Service should lease its IPv4 address. Only the first
    /// candidate pool that has IPv4 addresses is considered. Returns `None` if that pool does not use
    /// DHCP, or if the Service is IPv6-only.
    pub(super) fn dhcp_pool_for(&self, request: &AddressRequest) -> Option<&'a String> {
        let pools = &self.desired.pools;
        let mut candidates = self.candidate_pools(request).ok()?.into_iter();
        let first = candidates.find(|name| {
            pools[*name]
                .ranges
                .iter()
                .any(|range| range.first.is_ipv4())
        })?;
        (pools[first].dhcp_interface.is_some() && request.families != [Family::V6]).then_some(first)
    }

    /// Returns the address of a Service's DHCP lease, after checking that the Service may use it.
    fn validate_leased_address(
        &self,
        pool: &str,
        name: &LoadBalancerName,
        request: &AddressRequest,
        in_use: &AddressesInUse<'_>,
    ) -> Result<IpAddr, AllocationError> {
        let ip = dhcp::leased_address(self.desired, pool, name, request)?;
        self.validate_address(name, request, ip, in_use)?;
        in_use
            .find_cluster_ip_or_unmanaged_service_conflict(request, ip)
            .map_or(Ok(ip), Err)
    }

    /// Selects addresses from `pools`. A pool that can supply all the required address families is
    /// preferred over an earlier pool that can supply only one.
    fn select_from_pools(
        &mut self,
        pools: &[&'a String],
        name: &LoadBalancerName,
        request: &AddressRequest,
        in_use: &AddressesInUse<'_>,
    ) -> Option<SelectedAddresses> {
        let needed = &request.families;
        for pool in pools.iter().filter(|_| !needed.is_empty()) {
            let found = needed.iter().map_while(|family| {
                self.first_available_address(pool, *family, name, request, in_use)
            });
            let found: BTreeSet<IpAddr> = found.collect();
            if found.len() == needed.len() {
                return Some((found, (*pool).clone()));
            }
        }
        let mut select_single = |pool: &String, family: Family| {
            let ip = self.first_available_address(pool, family, name, request, in_use)?;
            Some((BTreeSet::from([ip]), pool.clone()))
        };
        if needed.is_empty() {
            let mut candidates = pools
                .iter()
                .flat_map(|pool| DEFAULT_FAMILIES.map(|family| (pool, family)));
            candidates.find_map(|(pool, family)| select_single(pool, family))
        } else if request.prefer_dual_stack {
            let mut candidates = needed
                .iter()
                .flat_map(|family| pools.iter().map(move |pool| (pool, family)));
            candidates.find_map(|(pool, family)| select_single(pool, *family))
        } else {
            None
        }
    }

    /// Selects an address of the missing family for a dual-stack Service that has only one address.
    pub(super) fn select_missing_dual_stack_address(
        &mut self,
        name: &LoadBalancerName,
        request: &AddressRequest,
        (addresses, pool): (&BTreeSet<IpAddr>, &String),
        in_use: &AddressesInUse<'_>,
    ) -> Option<IpAddr> {
        let missing = missing_ip_families(request, addresses).next()?;
        if request.requested_addresses.is_empty() {
            return self.first_available_address(pool, missing, name, request, in_use);
        }
        let mut requested = request.requested_addresses.iter();
        let requested_ip = *requested.find(|ip| Family::of(**ip) == missing)?;
        let usable = self
            .validate_address(name, request, requested_ip, in_use)
            .is_ok();
        (usable
            && in_use
                .find_cluster_ip_or_unmanaged_service_conflict(request, requested_ip)
                .is_none())
        .then_some(requested_ip)
    }

    /// Finds an allocated address in `pool` that the Service may share through its sharing key.
    fn find_shareable_address_in_pool(
        &self,
        pool: &String,
        name: &LoadBalancerName,
        request: &AddressRequest,
        in_use: &AddressesInUse<'_>,
    ) -> Option<IpAddr> {
        let ranges = self.desired.pools.get(pool)?.ranges.iter();
        let mut ranges = ranges.filter(|range| {
            let families = &request.families;
            families.is_empty() || families.contains(&Family::of(range.first))
        });
        ranges.find_map(|range| in_use.find_shareable_address_in_range(name, request, range))
    }

    /// Returns the pools that a Service may allocate from, in order of preference. If it requests a
    /// pool, that is the only candidate. Otherwise pools with a matching `serviceAllocation` come
    /// first, by priority, followed by unrestricted pools.
    fn candidate_pools(
        &self,
        request: &AddressRequest,
    ) -> Result<Vec<&'a String>, AllocationError> {
        let pools = &self.desired.pools;
        if let Some(requested_pool) = &request.requested_pool {
            let found = pools.get_key_value(requested_pool);
            let (name, pool) =
                found.ok_or_else(|| match self.desired.rejected_pools.get(requested_pool) {
                    Some(error) => {
                        AllocationError::RejectedPool(requested_pool.clone(), error.clone())
                    }
                    None => AllocationError::UnknownPool(requested_pool.clone()),
                })?;
            if !pool_admits_service(pool, request) {
                return Err(AllocationError::ExcludedFromPool(requested_pool.clone()));
            }
            return Ok(vec![name]);
        }
        let eligible = pools
            .iter()
            .filter(|(_, pool)| pool.auto_assign && pool_admits_service(pool, request));
        let mut eligible: Vec<_> = eligible
            .map(|(name, pool)| (pool_sort_key(pool.service_restrictions.as_ref()), name))
            .collect();
        eligible.sort();
        if eligible.is_empty() {
            let rejected = self.desired.rejected_pools.first_key_value();
            return Err(
                rejected.map_or(AllocationError::NoEligiblePool, |(pool, error)| {
                    AllocationError::RejectedPool(pool.clone(), error.clone())
                }),
            );
        }
        Ok(eligible.into_iter().map(|(_, name)| name).collect())
    }

    /// Returns the first address of `family` in `pool` that the Service may use, preferring an
    /// address that it can share.
    fn first_available_address(
        &mut self,
        pool: &String,
        family: Family,
        name: &LoadBalancerName,
        request: &AddressRequest,
        in_use: &AddressesInUse<'_>,
    ) -> Option<IpAddr> {
        let (pool_name, pool) = self.desired.pools.get_key_value(pool)?;
        if pool.dhcp_interface.is_some() && family == Family::V4 {
            return self
                .validate_leased_address(pool_name, name, request, in_use)
                .ok();
        }
        let ranges = pool.ranges.iter();
        let ranges: Vec<_> = ranges
            .filter(|range| Family::of(range.first) == family)
            .collect();
        let mut candidates = ranges.iter();
        if let Some(ip) = candidates
            .find_map(|range| in_use.find_shareable_address_in_range(name, request, range))
        {
            return Some(ip);
        }
        for &range in &ranges {
            let begin = match self.end_of_used_addresses_by_range.get(range) {
                Some(last) => match next_address(*last, range.last) {
                    Some(ip) => ip,
                    None => continue,
                },
                None => range.first,
            };
            // Only a contiguous run of allocated addresses at the start of the range can be skipped
            // in later searches.
            let mut contiguous = true;
            let mut cursor = Some(begin);
            while let Some(ip) = cursor {
                cursor = next_address(ip, range.last);
                if pool.avoid_buggy_ips && ends_in_0_or_255(ip) || in_use.is_reserved(ip) {
                    continue;
                }
                if in_use.is_allocated(ip) {
                    if contiguous {
                        self.end_of_used_addresses_by_range.insert(*range, ip);
                    }
                    continue;
                }
                contiguous = false;
                if in_use.error_if_ip_is_own_endpoint(request, ip).is_none() {
                    return Some(ip);
                }
            }
        }
        let mut reclaimable = ranges
            .iter()
            .flat_map(|range| in_use.list_weakly_reserved_addresses(range));
        reclaimable.find(|&ip| {
            !(pool.avoid_buggy_ips && ends_in_0_or_255(ip))
                && in_use.error_if_ip_is_own_endpoint(request, ip).is_none()
        })
    }
}

/// Checks that `addresses` match the Service's IP families: at most one address per family, and no
/// required family missing.
fn validate_ip_families(
    request: &AddressRequest,
    addresses: &BTreeSet<IpAddr>,
) -> Result<(), AllocationError> {
    let mut seen = BTreeSet::new();
    for &ip in addresses {
        let family = Family::of(ip);
        if !seen.insert(family) {
            return Err(AllocationError::FamilyMismatch(format!(
                "{ip} is a second {family} address"
            )));
        }
        if !request.families.is_empty() && !request.families.contains(&family) {
            return Err(AllocationError::FamilyMismatch(format!(
                "{ip} is of a family that the Service does not have"
            )));
        }
    }
    match missing_ip_families(request, addresses).next() {
        Some(family) if !request.prefer_dual_stack => {
            Err(AllocationError::FamilyNotRequested(family))
        }
        _ => Ok(()),
    }
}

/// Returns the Service's IP families for which `addresses` contains no address.
pub(super) fn missing_ip_families(
    request: &AddressRequest,
    addresses: &BTreeSet<IpAddr>,
) -> impl Iterator<Item = Family> {
    let present: BTreeSet<_> = addresses.iter().map(|ip| Family::of(*ip)).collect();
    let required = request.families.iter().copied();
    required.filter(move |family| !present.contains(family))
}

/// Returns whether a pool's `serviceAllocation` admits the Service. The namespace must match by
/// name or by selector, and the Service must match a service selector. A criterion that is not set
/// matches everything.
fn pool_admits_service(pool: &Pool, request: &AddressRequest) -> bool {
    let Some(PoolServiceRestrictions {
        priority: _,
        namespaces,
        namespace_selectors,
        service_selectors,
    }) = &pool.service_restrictions
    else {
        return true;
    };
    let labels = &request.namespace_labels;
    let any_namespace = namespaces.is_empty() && namespace_selectors.is_empty();
    let namespace_matches = any_namespace
        || namespaces.contains(&request.namespace)
        || namespace_selectors
            .iter()
            .any(|selector| selector.matches(labels));
    let mut selectors = service_selectors.iter();
    namespace_matches
        && (service_selectors.is_empty()
            || selectors.any(|selector| selector.matches(&request.labels)))
}

/// Returns the key for sorting candidate pools. Pools with a `serviceAllocation` come first, in
/// ascending order of priority with 0 last.
fn pool_sort_key(allocation: Option<&PoolServiceRestrictions>) -> (bool, bool, u32) {
    match allocation {
        Some(allocation) => (false, allocation.priority == 0, allocation.priority),
        None => (true, false, 0),
    }
}

/// Returns whether `ip` is an IPv4 address that ends in .0 or .255, which some routers mistake for
/// a network or broadcast address (`avoidBuggyIPs`).
pub(super) fn ends_in_0_or_255(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => matches!(ip.octets()[3], 0 | 255),
        IpAddr::V6(_) => false,
    }
}

/// Returns the address after `ip`, or `None` if `ip` has reached `last`.
fn next_address(ip: IpAddr, last: IpAddr) -> Option<IpAddr> {
    if ip >= last {
        return None;
    }
    match ip {
        IpAddr::V4(ip) => ip
            .to_bits()
            .checked_add(1)
            .map(|bits| IpAddr::V4(bits.into())),
        IpAddr::V6(ip) => ip
            .to_bits()
            .checked_add(1)
            .map(|bits| IpAddr::V6(bits.into())),
    }
}
