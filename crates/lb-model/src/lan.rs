//! Address pools, L2 advertisements, and the address requests of LoadBalancer Services.
//!
//! Each field has the meaning of the corresponding MetalLB field, so that MetalLB users find what
//! they expect.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ipnet::{IpNet, Ipv4Subnets};
use kube_core::Selector;
use lb_common::Family;

use super::{FrontendPorts, ServiceName, TrafficPolicy};

/// The labels of a Kubernetes object.
pub type Labels = BTreeMap<String, String>;

/// A machine that may announce addresses and run endpoints.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Node {
    /// The node's `InternalIP` addresses.
    pub addresses: BTreeSet<IpAddr>,
    /// The node's Kubernetes labels, which node selectors match against.
    pub labels: Labels,
    /// Whether the node has the condition `NetworkUnavailable`. Such a node does not announce
    /// addresses.
    pub network_unavailable: bool,
    /// Whether the node is unschedulable, as after `kubectl drain`. It then announces only the addresses that
    /// no other node can.
    pub is_cordoned: bool,
    /// Whether the node is about to be removed, so that upstream load balancers should stop sending
    /// to it.
    pub is_being_removed: bool,
}

/// An inclusive range of addresses of one family.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AddressRange {
    /// The first address of the range.
    pub first: IpAddr,
    /// The last address of the range. It is never less than `first`.
    pub last: IpAddr,
}

impl AddressRange {
    /// Whether `ip` is in the range.
    pub fn contains(&self, ip: IpAddr) -> bool {
        Family::of(self.first) == Family::of(ip) && self.first <= ip && ip <= self.last
    }

    /// Whether the two ranges have an address in common.
    pub fn overlaps(&self, other: &Self) -> bool {
        self.contains(other.first) || other.contains(self.first)
    }
}

impl std::fmt::Display for AddressRange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}-{}", self.first, self.last)
    }
}

/// A pool of addresses for Services of type LoadBalancer (MetalLB's IPAddressPool).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pool {
    /// The pool's address ranges, in allocation order. Ranges of different pools never overlap.
    pub ranges: Vec<AddressRange>,
    /// Whether a Service can get an address from this pool without requesting the pool.
    pub auto_assign: bool,
    /// Whether IPv4 addresses that end in .0 or .255 are skipped.
    pub avoid_buggy_ips: bool,
    /// Restricts the pool to certain Services. `None` allows all Services.
    pub service_restrictions: Option<PoolServiceRestrictions>,
    /// The pool's labels, which pool selectors match to fill [`L2AdvertisementConfig::pools`].
    pub labels: Labels,
    /// The interface whose IPv6 prefix is prepended to suffix ranges such as `::100-::1ff`.
    pub ipv6_prefix_interface: Option<String>,
    /// Addresses from earlier IPv6 prefixes that are still served.
    pub addresses_from_old_prefixes: BTreeSet<IpAddr>,
    /// The interface whose DHCP server assigns this pool's IPv4 addresses.
    pub dhcp_interface: Option<String>,
}

impl Pool {
    /// Whether `ip` is in one of the pool's ranges, or is still served from an earlier IPv6 prefix
    /// of the pool.
    pub fn contains(&self, ip: IpAddr) -> bool {
        self.ranges.iter().any(|range| range.contains(ip))
            || self.addresses_from_old_prefixes.contains(&ip)
    }

    /// Returns the CIDR prefixes that cover the pool's IPv4 addresses, each with the name of the
    /// interface on which the addresses are leased by DHCP. Returns nothing if the pool does not use
    /// DHCP.
    pub fn list_dhcp_leased_prefixes(&self) -> impl Iterator<Item = (&str, IpNet)> {
        let subnets = self
            .ranges
            .iter()
            .filter_map(|range| match (range.first, range.last) {
                (IpAddr::V4(first), IpAddr::V4(last)) => Some(Ipv4Subnets::new(first, last, 0)),
                _ => None,
            });
        let prefixes = subnets.flatten().map(IpNet::V4);
        prefixes.map_while(|prefix| Some((self.dhcp_interface.as_deref()?, prefix)))
    }
}

/// Restricts a pool to certain namespaces and Services (MetalLB's `serviceAllocation`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PoolServiceRestrictions {
    /// The pool's priority. Pools with a lower value are tried first, except that 0 is tried last.
    pub priority: u32,
    /// The names of the namespaces that may use the pool.
    pub namespaces: BTreeSet<String>,
    /// Label selectors for the namespaces that may use the pool.
    pub namespace_selectors: Vec<Selector>,
    /// Label selectors for the Services that may use the pool.
    pub service_selectors: Vec<Selector>,
}

/// Configures how the addresses of some pools are announced by ARP and NDP (MetalLB's
/// L2Advertisement).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct L2AdvertisementConfig {
    /// The names of the pools that this advertisement covers, with pool selectors already resolved.
    pub pools: BTreeSet<String>,
    /// Selects the nodes that may announce. Empty means all nodes.
    pub node_selectors: Vec<Selector>,
    /// The names of the interfaces to announce on. Empty means all interfaces.
    pub interfaces: BTreeSet<String>,
    /// Selects the Services whose addresses are announced. Empty means all Services.
    pub service_selectors: Vec<Selector>,
    /// Preferences for electing the node that announces an address: a weight from 1 to 100 for the
    /// nodes that match each selector.
    pub weighted_node_preferences: Vec<(u32, Selector)>,
}

/// The `namespace/name` of a Service of type LoadBalancer.
#[derive(
    Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize,
)]
#[serde(transparent)]
pub struct LoadBalancerName(pub String);

impl std::fmt::Display for LoadBalancerName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

/// The parts of a Service of type LoadBalancer that matter for address allocation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddressRequest {
    /// The Service's namespace.
    pub namespace: String,
    /// The labels of the Service's namespace, if the source knows them.
    pub namespace_labels: Labels,
    /// The Service's labels, which Service selectors match against.
    pub labels: Labels,
    /// The addresses that the Service requests. Empty means any address.
    pub requested_addresses: Vec<IpAddr>,
    /// The name of the pool that the Service requests.
    pub requested_pool: Option<String>,
    /// The addresses in the Service's `status.loadBalancer`, as read from the source.
    pub status_addresses: Vec<IpAddr>,
    /// The addresses that the Service has lost by changes of the pools, oldest first. It returns to the
    /// oldest that it can have again. Only the controller knows them.
    pub former_addresses: Vec<IpAddr>,
    /// The families that the Service needs addresses in, primary family first. Empty means one
    /// address of either family, preferably IPv4.
    pub families: Vec<Family>,
    /// Whether an address in only one of [`Self::families`] is enough (`PreferDualStack`).
    pub prefer_dual_stack: bool,
    /// Services with the same non-empty key may share an address.
    pub ip_sharing_key: Option<String>,
    /// The Service's pod selector as text. It is empty if the Service has none.
    pub pod_selector: String,
    /// The Service's `externalTrafficPolicy`.
    pub external_policy: TrafficPolicy,
    /// The Service's ports, keyed by their names in [`super::DesiredState::services`].
    pub ports: BTreeMap<ServiceName, FrontendPorts>,
}

impl AddressRequest {
    /// Returns whether both Services have a selector, and select the same pods with it.
    pub fn selects_same_pods_as(&self, other: &Self) -> bool {
        !self.pod_selector.is_empty()
            && (&self.namespace, &self.pod_selector) == (&other.namespace, &other.pod_selector)
    }
}
