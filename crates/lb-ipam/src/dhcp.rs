//! Pools whose IPv4 addresses come from a DHCP server. A Service in such a pool uses the address of
//! its DHCP lease.

use std::{collections::BTreeSet, net::IpAddr};

use lb_model::{AddressRequest, DesiredState, LoadBalancerName, Pool};

use super::AllocationError;

/// Returns the key under which an allocation run finds a Service's lease in `pool`. It is also the usual name
/// of the DHCP client of a Service without a sharing key.
pub(super) fn format_lease_key(pool: &str, name: &LoadBalancerName) -> String {
    format!("{pool}/{name}")
}

/// Returns whether a Service requests another address from the DHCP pool of the one that it holds. A server
/// offers a client nothing but its lease until that is released.
pub(super) fn must_release_lease_first(
    desired: &DesiredState,
    request: &AddressRequest,
    held: &BTreeSet<IpAddr>,
) -> bool {
    desired.pools.values().any(|pool| {
        let is_leased =
            |ip: &IpAddr| pool.dhcp_interface.is_some() && ip.is_ipv4() && pool.contains(*ip);
        held.iter().any(is_leased)
            && request
                .requested_addresses
                .iter()
                .any(|ip| is_leased(ip) && !held.contains(ip))
    })
}

/// Returns the address of a Service's DHCP lease. While the lease is unknown, falls back to the
/// address in the Service's status.
pub(super) fn leased_address(
    desired: &DesiredState,
    pool: &str,
    name: &LoadBalancerName,
    request: &AddressRequest,
) -> Result<IpAddr, AllocationError> {
    let is_in_pool = |ip: IpAddr| {
        desired
            .pools
            .get(pool)
            .is_some_and(|pool| pool.contains(ip))
    };
    let status_ip = request
        .status_addresses
        .iter()
        .find(|ip| ip.is_ipv4() && is_in_pool(**ip));
    match desired
        .dynamic_addresses
        .dhcp_leases
        .get(&format_lease_key(pool, name))
    {
        Some(Ok(ip)) if is_in_pool((*ip).into()) => Ok((*ip).into()),
        Some(Err(reason)) => Err(AllocationError::NoDhcpLease(reason.clone())),
        Some(Ok(_)) | None => status_ip
            .copied()
            .ok_or(AllocationError::WaitingForDhcpLease),
    }
}

/// Returns an error if `ip` is an IPv4 address in a DHCP pool and the Service does not hold the
/// lease for it.
pub(super) fn error_if_ip_is_not_leased(
    desired: &DesiredState,
    (pool_name, pool): (&String, &Pool),
    name: &LoadBalancerName,
    request: &AddressRequest,
    ip: IpAddr,
) -> Option<AllocationError> {
    pool.dhcp_interface.as_ref().filter(|_| ip.is_ipv4())?;
    match leased_address(desired, pool_name, name, request) {
        Ok(leased) => (leased != ip).then_some(AllocationError::DhcpLeaseMismatch { ip, leased }),
        Err(reason) => Some(reason),
    }
}

/// Returns whether the Service is known to have lost the DHCP lease for `ip`. A lease that is still
/// pending does not count as lost.
pub(super) fn is_lease_lost(
    desired: &DesiredState,
    name: &LoadBalancerName,
    request: &AddressRequest,
    ip: IpAddr,
) -> bool {
    let pool = desired.pools.iter().find(|(_, pool)| pool.contains(ip));
    let reason = pool.and_then(|pool| error_if_ip_is_not_leased(desired, pool, name, request, ip));
    reason.is_some_and(|error| error != AllocationError::WaitingForDhcpLease)
}
