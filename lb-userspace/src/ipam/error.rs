//! Why a balancer has no address.

use std::net::{IpAddr, SocketAddr};

use lb_common::Family;
use lb_model::{BalancerName, Frontend, ServiceName};

/// Why a Service of type LoadBalancer has no address, with what to do about it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// Another node gives addresses out, and has not said yet.
    #[error("waiting for {0} to assign an address")]
    Waiting(String),
    /// The source is to say which one it has.
    #[error("`naru controller` has not given it an address; `kubectl describe service` shows why")]
    NotGiven,
    /// It may not take from any pool.
    #[error(
        "no pool assigns addresses to it automatically; request a pool with the annotation \
         metallb.io/address-pool, or change autoAssign or serviceAllocation of a pool"
    )]
    NoPool,
    /// The pool that it asks for does not exist.
    #[error(
        "it requests pool {0}, which does not exist; request another pool \
             (metallb.io/address-pool), or define this one"
    )]
    UnknownPool(String),
    /// The pool is for other Services.
    #[error(
        "the serviceAllocation of pool {0} excludes it; request another pool, or change the \
             serviceAllocation"
    )]
    NotForIt(String),
    /// No pool that it may take from has an address that could be given out.
    #[error(
        "no {families} address of pool {pools} can be assigned: nodes or other hosts use them, or \
         they are the network's own; add addresses"
    )]
    Barren {
        /// Their names.
        pools: String,
        /// What it needs.
        families: String,
    },
    /// All pools that it may take from are used up.
    #[error(
        "no {families} address is left in pool {pools}; add addresses, or remove Services that use \
         them"
    )]
    Exhausted {
        /// Their names.
        pools: String,
        /// What it needs.
        families: String,
    },
    /// An address that it asks for is of no pool.
    #[error(
        "it requests {0}, which is in no pool; request an address of a pool, or add this one \
             to a pool"
    )]
    NotInPool(IpAddr),
    /// The address and the pool that it asks for do not agree.
    #[error(
        "it requests address {ip} and pool {pool}, but the address is in pool {asked}; request \
             only one of the two"
    )]
    OtherPool {
        /// The address.
        ip: IpAddr,
        /// The pool that it asks for.
        pool: String,
        /// The pool that has the address.
        asked: String,
    },
    /// The addresses are of several pools.
    #[error("its addresses are in two pools, {0} and {1}; request addresses of one pool")]
    TwoPools(String, String),
    /// The pool leaves this address out.
    #[error("pool {pool} excludes {ip} (avoidBuggyIPs); request another address")]
    Buggy {
        /// The address.
        ip: IpAddr,
        /// The pool.
        pool: String,
    },
    /// It asks for two of a family, or for one of a family that it is not of.
    #[error("{0}: a Service has one address of each of its families; correct the request")]
    Families(String),
    /// It needs an address of each family and asks for one.
    #[error("it also needs an {0} address (RequireDualStack); request one of each family")]
    OneFamily(Family),
    /// The address is no Service's to have.
    #[error("{ip} cannot be assigned: {why}; request another address")]
    Unusable {
        /// The address.
        ip: IpAddr,
        /// What it is.
        why: String,
    },
    /// It once asked for an address of a pool that gives none unasked, and asks no more.
    #[error("pool {0} assigns addresses only to Services that request one")]
    NotAsked(String),
    /// It has an address of one family and needs one of each.
    #[error(
        "it also needs an {0} address (RequireDualStack), but its pool has none left; add addresses"
    )]
    NoneLeftBeside(Family),
    /// Somebody has the address.
    #[error("{ip} is in use by {by} and cannot be shared: {why}; request another address")]
    Taken {
        /// The address.
        ip: IpAddr,
        /// Who has it.
        by: BalancerName,
        /// Why the two cannot share it.
        why: String,
    },
    /// A service has the frontend as external or cluster IP.
    #[error("{frontend} is an external or cluster IP of {by}; request another address")]
    Fixed {
        /// The frontend.
        frontend: Frontend,
        /// Whose it is.
        by: ServiceName,
    },
    /// Its own endpoint is there.
    #[error("{0} is its own endpoint, so packets would loop; request another address")]
    Circle(SocketAddr),
    /// Its pool follows the prefix of this interface.
    #[error(
        "its pool needs an IPv6 prefix on {0} that overlaps no fixed range, and none is known; \
         check `ip -6 address show dev {0}` on the nodes"
    )]
    NoPrefix(String),
    /// No DHCP server has answered yet.
    #[error("waiting for an agent to get a lease by DHCP")]
    Leasing,
    /// It has lost its lease, or gets none.
    #[error("it has no lease {0}")]
    NoLease(String),
    /// Its lease is for another address.
    #[error(
        "the DHCP server gives it {leased}, not {ip}; to have a fixed address, reserve it at the server"
    )]
    OtherLease {
        /// What it has or requests.
        ip: IpAddr,
        /// What it may have.
        leased: IpAddr,
    },
    /// Nobody wants it any more.
    #[error("there is no such Service of type LoadBalancer any more")]
    Gone,
    /// There is no pool at all.
    #[error("no pool is defined any more")]
    NoPools,
    /// It asks for others.
    #[error("it requests other addresses")]
    OtherRequest,
}
