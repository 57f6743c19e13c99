//! Pools whose IPv4 addresses come from a DHCP server. A Service in such a pool uses the address of
//! its DHCP lease.

use std::net::{IpAddr, Ipv4Addr};

use lb_model::{AddressRequest, DesiredState, LoadBalancerName, Pool};

use super::AllocationError;

/// The configuration of a DHCP client that leases the address of a Service, or of several Services
/// that share one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DhcpClientConfig {
    /// The interface on which the DHCP server is reached.
    pub interface: String,
    /// The pool that the leased address must belong to.
    pub pool: Pool,
    /// The address to request from the DHCP server: the Service's current or requested address.
    pub requested_ip: Option<Ipv4Addr>,
}

/// Returns the name of a Service's DHCP client. Services with the same sharing key use the same
/// client and lease.
pub(super) fn dhcp_client_name(
    pool: &str,
    name: &LoadBalancerName,
    request: &AddressRequest,
) -> String {
    match &request.ip_sharing_key {
        Some(key) => format!("{pool}:{key}"),
        None => format!("{pool}/{name}"),
    }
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
        .get(&dhcp_client_name(pool, name, request))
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
