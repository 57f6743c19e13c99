//! The reasons why a Service gets no address, or loses one.

use std::net::{IpAddr, SocketAddr};

use lb_common::Family;
use lb_model::{CauseAndRemedy, DesiredState, Frontend, LoadBalancerName, ServiceName};

/// The reason why a Service of type LoadBalancer has no address or loses one.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.diagnose())]
pub enum AllocationError {
    /// The Service has no address yet, because the named node, which allocates addresses for the
    /// cluster, has not allocated one.
    WaitingForAllocator(String),
    /// The controller has not written an address to the Service's status.
    NotAssignedByController,
    /// No pool with `autoAssign` admits the Service.
    NoEligiblePool,
    /// The requested pool does not exist.
    UnknownPool(String),
    /// The pool that the Service needs is defined, but has never been valid.
    RejectedPool(String, CauseAndRemedy),
    /// The named pool's `serviceAllocation` excludes the Service.
    ExcludedFromPool(String),
    /// The eligible pools have no allocatable address, although no Service uses them: their
    /// addresses are reserved or unusable.
    NoAllocatableAddress {
        /// The names of the eligible pools, formatted for the message.
        pools: String,
        /// The required IP families, formatted for the message.
        families: String,
    },
    /// The only free address of the eligible pools is that of a node.
    OnlyNodeAddress {
        /// The names of the eligible pools, formatted for the message.
        pools: String,
        /// The node's address.
        ip: IpAddr,
    },
    /// All eligible pools have run out of free addresses.
    PoolsExhausted {
        /// The names of the eligible pools, formatted for the message.
        pools: String,
        /// The required IP families, formatted for the message.
        families: String,
    },
    /// The Service's requested or current address belongs to no pool.
    NotInPool(IpAddr),
    /// The Service requests both an address and a pool, but the address belongs to a different
    /// pool.
    PoolMismatch {
        /// The requested address.
        ip: IpAddr,
        /// The pool that the Service requests.
        requested_pool: String,
        /// The pool that contains the address.
        actual_pool: String,
    },
    /// The requested addresses belong to two different pools.
    AddressesSpanPools(String, String),
    /// The address ends in .0 or .255, and its pool has `avoidBuggyIPs` set.
    BuggyIpExcluded {
        /// The excluded address.
        ip: IpAddr,
        /// The name of the pool that excludes the address.
        pool: String,
    },
    /// The Service requests two addresses of one IP family, or an address of a family that it does
    /// not have.
    FamilyMismatch(String),
    /// The Service requires dual-stack, but requests no address of this IP family.
    FamilyNotRequested(Family),
    /// The address cannot be allocated to any Service, for example because another host answers for
    /// it.
    UnusableAddress {
        /// The unusable address.
        ip: IpAddr,
        /// The reason why the address is unusable.
        reason: String,
    },
    /// The Service's previous address is in this pool, which has `autoAssign` off, and the Service
    /// no longer requests it.
    PoolNotRequested(String),
    /// The Service requires dual-stack and has one address, but its pool has no free address of
    /// this IP family.
    SecondFamilyExhausted(Family),
    /// Another Service uses the address, and the two cannot share it.
    AddressInUse {
        /// The address that is in use.
        ip: IpAddr,
        /// The Service that uses the address.
        holder: LoadBalancerName,
        /// The reason why the two Services cannot share the address.
        reason: String,
    },
    /// The address is another service's cluster IP, and that service uses the same port and protocol.
    ClusterIpConflict {
        /// The conflicting address, port and protocol.
        frontend: Frontend,
        /// The service that has the cluster IP.
        owner: ServiceName,
    },
    /// The address and port would equal one of the Service's own endpoints, so packets would loop.
    EndpointLoop(SocketAddr),
    /// The pool takes its IPv6 prefix from the named interface, and no usable prefix is known.
    NoPrefix(String),
    /// The Service is waiting for a DHCP lease; no server has replied yet.
    WaitingForDhcpLease,
    /// The Service has lost its DHCP lease or cannot get one, for the given reason.
    NoDhcpLease(String),
    /// The Service's DHCP lease is for a different address than the one that it has or requests.
    DhcpLeaseMismatch {
        /// The address that the Service has or requests.
        ip: IpAddr,
        /// The address that the DHCP server has leased to the Service.
        leased: IpAddr,
    },
    /// The Service was deleted, or is no longer of type LoadBalancer.
    ServiceDeleted,
    /// The configuration defines no address pool.
    NoPoolsDefined,
    /// The Service returns to this address, which it had lost by a change of the pools.
    FormerAddressRegained(IpAddr),
    /// The Service now requests different addresses from those that it has.
    RequestChanged,
}

impl AllocationError {
    /// Returns the error of every Service while `desired` has no valid pool.
    pub fn explain_lack_of_pools(desired: &DesiredState) -> Self {
        let rejected = desired.rejected_pools.first_key_value();
        rejected.map_or(Self::NoPoolsDefined, |(pool, error)| {
            Self::RejectedPool(pool.clone(), error.clone())
        })
    }

    /// Returns the reason in words, with its remedy.
    pub fn diagnose(&self) -> CauseAndRemedy {
        match self {
            Self::WaitingForAllocator(node) => {
                CauseAndRemedy::new(format!("waiting for {node} to assign an address"), "")
            }
            Self::NotAssignedByController => CauseAndRemedy::new(
                "an address is free, but no controller has assigned it",
                "start `naru controller` (the Deployment naru-controller), with the same load \
                 balancer class",
            ),
            Self::NoEligiblePool => CauseAndRemedy::new(
                "no pool assigns addresses to it automatically",
                "request a pool with the annotation metallb.io/address-pool, or change \
                 autoAssign or serviceAllocation of a pool",
            ),
            Self::UnknownPool(pool) => CauseAndRemedy::new(
                format!("it requests pool {pool}, which does not exist"),
                "request another pool (metallb.io/address-pool), or define this one",
            ),
            Self::RejectedPool(pool, error) => error
                .clone()
                .with_context(format_args!("pool {pool} is not valid")),
            Self::ExcludedFromPool(pool) => CauseAndRemedy::new(
                format!("the serviceAllocation of pool {pool} excludes it"),
                "request another pool, or change the serviceAllocation",
            ),
            Self::NoAllocatableAddress { pools, families } => CauseAndRemedy::new(
                format!(
                    "no {families} address of pool {pools} can be assigned: nodes or other hosts \
                 use them, or they are the network's own"
                ),
                "add addresses",
            ),
            Self::OnlyNodeAddress { pools, ip } => CauseAndRemedy::new(
                format!(
                    "pool {pools} has no free address but {ip}, which is a node's own and is \
                 given only on request"
                ),
                format!("request it with `loadBalancerIP: {ip}`, or add addresses"),
            ),
            Self::PoolsExhausted { pools, families } => CauseAndRemedy::new(
                format!("no {families} address is left in pool {pools}"),
                "add addresses, or remove Services that use them",
            ),
            Self::NotInPool(ip) => CauseAndRemedy::new(
                format!("it requests {ip}, which is in no pool"),
                "request an address of a pool, or add this one to a pool",
            ),
            Self::PoolMismatch {
                ip,
                requested_pool,
                actual_pool,
            } => CauseAndRemedy::new(
                format!(
                    "it requests address {ip} and pool {requested_pool}, but the address is in \
                 pool {actual_pool}"
                ),
                "request only one of the two",
            ),
            Self::AddressesSpanPools(first, second) => CauseAndRemedy::new(
                format!("its addresses are in two pools, {first} and {second}"),
                "request addresses of one pool",
            ),
            Self::BuggyIpExcluded { ip, pool } => CauseAndRemedy::new(
                format!("pool {pool} excludes {ip} (avoidBuggyIPs)"),
                "request another address",
            ),
            Self::FamilyMismatch(mismatch) => CauseAndRemedy::new(
                format!("{mismatch}: a Service has one address of each of its families"),
                "correct the request",
            ),
            Self::FamilyNotRequested(family) => CauseAndRemedy::new(
                format!("it also needs an {family} address (RequireDualStack)"),
                "request one of each family",
            ),
            Self::UnusableAddress { ip, reason } => CauseAndRemedy::new(
                format!("{ip} cannot be assigned: {reason}"),
                "request another address",
            ),
            Self::PoolNotRequested(pool) => CauseAndRemedy::new(
                format!("pool {pool} assigns addresses only to Services that request one"),
                "",
            ),
            Self::SecondFamilyExhausted(family) => CauseAndRemedy::new(
                format!(
                    "it also needs an {family} address (RequireDualStack), but its pool has none \
                 left"
                ),
                "add addresses",
            ),
            Self::AddressInUse { ip, holder, reason } => CauseAndRemedy::new(
                format!("{ip} is in use by {holder} and cannot be shared: {reason}"),
                "request another address",
            ),
            Self::ClusterIpConflict { frontend, owner } => CauseAndRemedy::new(
                format!("{frontend} is the cluster IP of {owner}"),
                "request another address",
            ),
            Self::EndpointLoop(endpoint) => CauseAndRemedy::new(
                format!("{endpoint} is its own endpoint, so packets would loop"),
                "request another address",
            ),
            Self::NoPrefix(interface) => CauseAndRemedy::new(
                format!(
                    "its pool needs an IPv6 prefix on {interface} that overlaps no fixed range, \
                 and none is known"
                ),
                format!("check `ip -6 address show dev {interface}` on the nodes"),
            ),
            Self::WaitingForDhcpLease => {
                CauseAndRemedy::new("waiting for an agent to get a lease by DHCP", "")
            }
            Self::NoDhcpLease(reason) => {
                CauseAndRemedy::from_message(&format!("it has no lease {reason}"))
            }
            Self::DhcpLeaseMismatch { ip, leased } => CauseAndRemedy::new(
                format!("the DHCP server gives it {leased}, not {ip}"),
                "to have a fixed address, reserve it at the server",
            ),
            Self::ServiceDeleted => {
                CauseAndRemedy::new("there is no such Service of type LoadBalancer any more", "")
            }
            Self::NoPoolsDefined => {
                CauseAndRemedy::new("no pool is defined", "create an IPAddressPool")
            }
            Self::FormerAddressRegained(ip) => {
                CauseAndRemedy::new(format!("it gets its former address {ip} back"), "")
            }
            Self::RequestChanged => CauseAndRemedy::new("it requests other addresses", ""),
        }
    }
}
