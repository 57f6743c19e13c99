//! The reasons why a Service gets no address, or loses one.

use std::net::{IpAddr, SocketAddr};

use lb_common::Family;
use lb_model::{Frontend, LoadBalancerName, ServiceName};

/// The reason why a Service of type LoadBalancer has no address or loses one. Most messages include
/// a remedy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AllocationError {
    /// The Service has no address yet, because the named node, which allocates addresses for the
    /// cluster, has not allocated one.
    #[error("waiting for {0} to assign an address")]
    WaitingForAllocator(String),
    /// The controller has not written an address to the Service's status.
    #[error("`naru controller` has not given it an address; `kubectl describe service` shows why")]
    NotAssignedByController,
    /// No pool with `autoAssign` admits the Service.
    #[error(
        "no pool assigns addresses to it automatically; request a pool with the annotation \
         metallb.io/address-pool, or change autoAssign or serviceAllocation of a pool"
    )]
    NoEligiblePool,
    /// The requested pool does not exist.
    #[error(
        "it requests pool {0}, which does not exist; request another pool \
             (metallb.io/address-pool), or define this one"
    )]
    UnknownPool(String),
    /// The pool that the Service needs is defined, but has never been valid.
    #[error("pool {0} is not valid; correct it, `naru status` shows the error")]
    RejectedPool(String),
    /// The named pool's `serviceAllocation` excludes the Service.
    #[error(
        "the serviceAllocation of pool {0} excludes it; request another pool, or change the \
             serviceAllocation"
    )]
    ExcludedFromPool(String),
    /// The eligible pools have no allocatable address, although no Service uses them: their
    /// addresses are reserved or unusable.
    #[error(
        "no {families} address of pool {pools} can be assigned: nodes or other hosts use them, or \
         they are the network's own; add addresses"
    )]
    NoAllocatableAddress {
        /// The names of the eligible pools, formatted for the message.
        pools: String,
        /// The required IP families, formatted for the message.
        families: String,
    },
    /// The only free address of the eligible pools is that of a node.
    #[error(
        "pool {pools} has no free address but {ip}, which is a node's own and is given only on request; \
         request it with `loadBalancerIP: {ip}`, or add addresses"
    )]
    OnlyNodeAddress {
        /// The names of the eligible pools, formatted for the message.
        pools: String,
        /// The node's address.
        ip: IpAddr,
    },
    /// All eligible pools have run out of free addresses.
    #[error(
        "no {families} address is left in pool {pools}; add addresses, or remove Services that use \
         them"
    )]
    PoolsExhausted {
        /// The names of the eligible pools, formatted for the message.
        pools: String,
        /// The required IP families, formatted for the message.
        families: String,
    },
    /// The Service's requested or current address belongs to no pool.
    #[error(
        "it requests {0}, which is in no pool; request an address of a pool, or add this one \
             to a pool"
    )]
    NotInPool(IpAddr),
    /// The Service requests both an address and a pool, but the address belongs to a different
    /// pool.
    #[error(
        "it requests address {ip} and pool {requested_pool}, but the address is in pool {actual_pool}; request \
             only one of the two"
    )]
    PoolMismatch {
        /// The requested address.
        ip: IpAddr,
        /// The pool that the Service requests.
        requested_pool: String,
        /// The pool that contains the address.
        actual_pool: String,
    },
    /// The requested addresses belong to two different pools.
    #[error("its addresses are in two pools, {0} and {1}; request addresses of one pool")]
    AddressesSpanPools(String, String),
    /// The address ends in .0 or .255, and its pool has `avoidBuggyIPs` set.
    #[error("pool {pool} excludes {ip} (avoidBuggyIPs); request another address")]
    BuggyIpExcluded {
        /// The excluded address.
        ip: IpAddr,
        /// The name of the pool that excludes the address.
        pool: String,
    },
    /// The Service requests two addresses of one IP family, or an address of a family that it does
    /// not have.
    #[error("{0}: a Service has one address of each of its families; correct the request")]
    FamilyMismatch(String),
    /// The Service requires dual-stack, but requests no address of this IP family.
    #[error("it also needs an {0} address (RequireDualStack); request one of each family")]
    FamilyNotRequested(Family),
    /// The address cannot be allocated to any Service, for example because another host answers for
    /// it.
    #[error("{ip} cannot be assigned: {reason}; request another address")]
    UnusableAddress {
        /// The unusable address.
        ip: IpAddr,
        /// The reason why the address is unusable.
        reason: String,
    },
    /// The Service's previous address is in this pool, which has `autoAssign` off, and the Service
    /// no longer requests it.
    #[error("pool {0} assigns addresses only to Services that request one")]
    PoolNotRequested(String),
    /// The Service requires dual-stack and has one address, but its pool has no free address of
    /// this IP family.
    #[error(
        "it also needs an {0} address (RequireDualStack), but its pool has none left; add addresses"
    )]
    SecondFamilyExhausted(Family),
    /// Another Service uses the address, and the two cannot share it.
    #[error("{ip} is in use by {holder} and cannot be shared: {reason}; request another address")]
    AddressInUse {
        /// The address that is in use.
        ip: IpAddr,
        /// The Service that uses the address.
        holder: LoadBalancerName,
        /// The reason why the two Services cannot share the address.
        reason: String,
    },
    /// The address is another service's cluster IP, and that service uses the same port and protocol.
    #[error("{frontend} is the cluster IP of {owner}; request another address")]
    ClusterIpConflict {
        /// The conflicting address, port and protocol.
        frontend: Frontend,
        /// The service that has the cluster IP.
        owner: ServiceName,
    },
    /// The address and port would equal one of the Service's own endpoints, so packets would loop.
    #[error("{0} is its own endpoint, so packets would loop; request another address")]
    EndpointLoop(SocketAddr),
    /// The pool takes its IPv6 prefix from the named interface, and no usable prefix is known.
    #[error(
        "its pool needs an IPv6 prefix on {0} that overlaps no fixed range, and none is known; \
         check `ip -6 address show dev {0}` on the nodes"
    )]
    NoPrefix(String),
    /// The Service is waiting for a DHCP lease; no server has replied yet.
    #[error("waiting for an agent to get a lease by DHCP")]
    WaitingForDhcpLease,
    /// The Service has lost its DHCP lease or cannot get one, for the given reason.
    #[error("it has no lease {0}")]
    NoDhcpLease(String),
    /// The Service's DHCP lease is for a different address than the one that it has or requests.
    #[error(
        "the DHCP server gives it {leased}, not {ip}; to have a fixed address, reserve it at the server"
    )]
    DhcpLeaseMismatch {
        /// The address that the Service has or requests.
        ip: IpAddr,
        /// The address that the DHCP server has leased to the Service.
        leased: IpAddr,
    },
    /// The Service was deleted, or is no longer of type LoadBalancer.
    #[error("there is no such Service of type LoadBalancer any more")]
    ServiceDeleted,
    /// The configuration defines no address pool.
    #[error("no pool is defined any more")]
    NoPoolsDefined,
    /// The Service returns to this address, which it had lost by a change of the pools.
    #[error("it gets its former address {0} back")]
    FormerAddressRegained(IpAddr),
    /// The Service now requests different addresses from those that it has.
    #[error("it requests other addresses")]
    RequestChanged,
}
