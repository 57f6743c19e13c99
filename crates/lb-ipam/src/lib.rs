//! IP address management: allocates addresses from pools to Services of type LoadBalancer.
//!
//! It does no I/O and reads no clock. An [`AllocationLedger`] records the allocations.
//! [`assign_pool_addresses()`] takes the ledger and the desired state, and returns the Services
//! with their addresses and the updated ledger. One node, the [`AllocatorIdentity`], allocates and
//! releases addresses; the other nodes use its ledger. In Kubernetes the controller is the
//! allocator, and all nodes use the addresses that it writes to the Services' status.
//!
//! A Service keeps its addresses for as long as they remain valid for it, unless it can return to one that
//! a change of the pools has taken from it.
//!
//! The ledger is a CRDT, so all nodes converge. For a pool that follows an IPv6 prefix it holds suffixes, so a new
//! prefix changes no entry. This crate must not know who announces an address.
#![forbid(unsafe_code)]

mod choose;
mod dhcp;
mod dhcp_clients;
mod error;
mod frontends;
mod gossip;
mod in_use;
mod lease;
mod ledger;
mod prefix;
mod run;
mod unmet;
mod usage;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::{IpAddr, SocketAddr},
};

use lb_model::{DesiredState, Frontend, LoadBalancerName, ServiceName};

pub use self::{
    dhcp_clients::{DhcpClientConfig, required_dhcp_clients},
    error::AllocationError,
    gossip::{GossipedAllocations, InvalidGossipEntry, PeerAllocations},
    lease::DhcpLease,
    ledger::{AllocationEntry, AllocationLedger, MAX_RELEASED_ENTRIES},
    usage::{AddressCount, PoolUsage, pool_usage},
};

/// The party that is responsible for allocating and releasing addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AllocatorIdentity<'a> {
    /// This process allocates the Services' addresses itself, and has no peers to coordinate with.
    Standalone,
    /// This node allocates the Services' addresses on behalf of all members of its gossip group.
    GossipLeader {
        /// The Services that are configured on other nodes. Their addresses are not released merely
        /// because this node lacks their configuration.
        configured_on_peers: &'a BTreeSet<LoadBalancerName>,
        /// Whether this node can reach a majority of the cluster's nodes.
        has_quorum: bool,
    },
    /// Another node, with this name, allocates the Services' addresses. This node only uses the
    /// allocations that it receives by gossip.
    OtherNode(&'a str),
    /// The Kubernetes controller allocates. This node uses the addresses in each Service's status,
    /// provided that they belong to a pool.
    ServiceStatus,
}

impl AllocatorIdentity<'_> {
    /// Returns whether this process is the one that allocates addresses.
    pub fn is_this_process(self) -> bool {
        matches!(self, Self::Standalone | Self::GossipLeader { .. })
    }

    /// Returns false only for a gossip leader that cannot reach a majority of the nodes. Its
    /// allocations lose to those of the majority when the partition heals.
    fn has_quorum(self) -> bool {
        !matches!(
            self,
            Self::GossipLeader {
                has_quorum: false,
                ..
            }
        )
    }
}

/// The result of address allocation: the addresses of each Service, the errors, and the updated
/// ledger.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AddressAssignment {
    /// The desired state, with a frontend added for each allocated address. Services that are left
    /// without any frontend are omitted.
    pub desired_state_with_addresses: DesiredState,
    /// The addresses of each LoadBalancer Service. Every such Service is either here or in
    /// `errors`, except for Services that request no address while no pool exists.
    pub addresses: BTreeMap<LoadBalancerName, BTreeSet<IpAddr>>,
    /// The new [`lb_model::AddressRequest::former_addresses`] of each Service that has any.
    pub former_addresses: BTreeMap<LoadBalancerName, Vec<IpAddr>>,
    /// The record of all address allocations after this run, to pass to the next allocation run.
    pub ledger: AllocationLedger,
    /// The Services that have no address, each with the reason.
    pub errors: BTreeMap<LoadBalancerName, AllocationError>,
    /// The Services that keep their addresses because they cannot have what they request, each with the reason.
    pub unmet_requests: BTreeMap<LoadBalancerName, AllocationError>,
    /// The dual-stack Services that have only one of their two addresses, each with the reason.
    pub dual_stack_errors: BTreeMap<LoadBalancerName, AllocationError>,
    /// The external and cluster IPs that are not served because their address was already allocated
    /// to another Service.
    pub conflicting_frontends: BTreeSet<ConflictingFrontend>,
    /// The allocations and releases that this run made, for logging.
    pub changes: Vec<AllocationChange>,
}

/// An external or cluster IP that is not served because its address was already allocated to
/// another Service.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
#[error(
    "{service}: its external or cluster IP {frontend} is not served, because another Service has \
     that address from a pool; remove it, or give the other Service another address"
)]
pub struct ConflictingFrontend {
    /// The service that declares the external or cluster IP.
    pub service: ServiceName,
    /// The address, port and protocol that are not served.
    pub frontend: Frontend,
}

/// An allocation or release of addresses for one Service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AllocationChange {
    /// The name of the Service whose addresses changed.
    pub name: LoadBalancerName,
    /// The addresses that were allocated or released.
    pub addresses: BTreeSet<IpAddr>,
    /// The reason for a release. `None` for an allocation.
    pub release_reason: Option<AllocationError>,
}

impl fmt::Display for AllocationChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            name,
            addresses,
            release_reason,
        } = self;
        let addresses: Vec<_> = addresses.iter().map(ToString::to_string).collect();
        let addresses = addresses.join(", ");
        match release_reason {
            None => write!(f, "{name} gets {addresses}"),
            Some(reason) => write!(f, "{name} loses {addresses}: {reason}"),
        }
    }
}

/// Computes the addresses of every LoadBalancer Service. The result is deterministic, and a second
/// run with the resulting ledger changes nothing.
pub fn assign_pool_addresses(
    desired: &DesiredState,
    ledger: &AllocationLedger,
    allocator: AllocatorIdentity<'_>,
) -> AddressAssignment {
    run::run_allocation(desired, ledger, allocator)
}

impl AddressAssignment {
    /// Updates the assignment incrementally from the desired state `previous`, for which it was
    /// computed, to `current`. Succeeds if the two differ only in endpoints and no endpoint of a
    /// changed service has a pool address. Otherwise returns `false`, and the caller must run
    /// [`assign_pool_addresses()`].
    pub fn try_update_endpoints(
        &mut self,
        previous: &DesiredState,
        current: &DesiredState,
    ) -> bool {
        let Some(changes) = current.diff_if_only_endpoints_changed(previous) else {
            return false;
        };
        let is_in_pool =
            |addr: &SocketAddr| current.pools.values().any(|pool| pool.contains(addr.ip()));
        let mut endpoints = changes
            .iter()
            .flat_map(|(_, new, old)| new.endpoints.keys().chain(old.endpoints.keys()));
        if endpoints.any(is_in_pool) {
            return false;
        }
        for (name, service, old_service) in changes {
            let services = &mut self.desired_state_with_addresses.services;
            if services.get(name) == Some(old_service) {
                // Allocation added no frontend to this service, so the desired service can be
                // shared unchanged.
                services.copy_entry_from(name, &current.services);
            } else if let Some(assigned) = services.get_mut(name) {
                assigned.endpoints.clone_from(&service.endpoints);
            }
        }
        self.changes.clear();
        true
    }
}

#[cfg(test)]
mod properties;
#[cfg(test)]
mod simulation;
