//! Pools whose IPv4 addresses a DHCP server chooses: a balancer has the address of its lease.

use std::net::{IpAddr, Ipv4Addr};

use lb_model::{Balancer, BalancerName, Desired, Pool};

use super::Refusal;

/// A DHCP client that balancers need.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lessee {
    /// Where its server is.
    pub interface: String,
    /// What it may take.
    pub pool: Pool,
    /// The address that it has or requests.
    pub wish: Option<Ipv4Addr>,
}

/// The name of a balancer's client. Those that share an address share its lease.
pub(super) fn client(pool: &str, name: &BalancerName, balancer: &Balancer) -> String {
    match &balancer.sharing_key {
        Some(key) => format!("{pool}:{key}"),
        None => format!("{pool}/{name}"),
    }
}

/// The address of a balancer's lease. While nothing is known of that, the address in its status stays.
pub(super) fn leased(
    desired: &Desired,
    pool: &str,
    name: &BalancerName,
    balancer: &Balancer,
) -> Result<IpAddr, Refusal> {
    let pooled = |ip: IpAddr| desired.pools.get(pool).is_some_and(|it| it.contains(ip));
    let given = balancer
        .given
        .iter()
        .find(|it| it.is_ipv4() && pooled(**it));
    match desired.learned.leases.get(&client(pool, name, balancer)) {
        Some(Ok(ip)) if pooled((*ip).into()) => Ok((*ip).into()),
        Some(Err(why)) => Err(Refusal::NoLease(why.clone())),
        Some(Ok(_)) | None => given.copied().ok_or(Refusal::Leasing),
    }
}

/// Why a balancer may not have an address of a pool, as far as DHCP is concerned.
pub(super) fn objection(
    desired: &Desired,
    (pool_name, pool): (&String, &Pool),
    name: &BalancerName,
    balancer: &Balancer,
    ip: IpAddr,
) -> Option<Refusal> {
    pool.dhcp.as_ref().filter(|_| ip.is_ipv4())?;
    match leased(desired, pool_name, name, balancer) {
        Ok(leased) => (leased != ip).then_some(Refusal::OtherLease { ip, leased }),
        Err(why) => Some(why),
    }
}

/// Whether a balancer's lease of an address is known to be over.
pub(super) fn is_lost(
    desired: &Desired,
    name: &BalancerName,
    balancer: &Balancer,
    ip: IpAddr,
) -> bool {
    let pool = desired.pools.iter().find(|(_, it)| it.contains(ip));
    let why = pool.and_then(|pool| objection(desired, pool, name, balancer, ip));
    why.is_some_and(|it| it != Refusal::Leasing)
}
