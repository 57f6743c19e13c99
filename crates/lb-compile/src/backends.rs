//! Assigns backend IDs to endpoints, and builds the entries of the `BACKENDS` map.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    net::{IpAddr, SocketAddr},
};

use lb_common::{Addr, Backend, BackendId, Family, ForwardingMode, Frontend, Port};
use lb_model::{EndpointCondition, Node, NodeFacts};

use super::{
    image::{BackendTable, LiveMapState, MapEntryShortage, MapEntryShortages},
    port_changes,
    variants::{ForwardingPath, ResolvedEndpoint, ServiceFamilyPolicyKey, ServiceVariant},
};

/// The address, port, protocol and forwarding path that identify a backend. Endpoints that agree in
/// these share one entry of the `BACKENDS` map, even across services.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct BackendIdentity {
    addr: SocketAddr,
    protocol: u8,
    forwarding_path: ForwardingPath,
}

/// Backends that only existing flows use, because new flows reach the same endpoint by a different
/// forwarding path or a different kind of frontend.
#[derive(Default)]
pub(super) struct BackendsKeptForOldFlows(BTreeMap<BackendIdentity, KeptBackend>);

#[derive(Clone, Copy)]
struct KeptBackend {
    id: BackendId,
    /// The endpoint that new flows use instead of this backend. The backend counts as failed if that
    /// endpoint does.
    replacement_endpoint: SocketAddr,
}

/// The addresses of the nodes. Gossip also knows those that no configuration names.
#[derive(Clone, Copy)]
pub(super) struct NodeAddresses<'a> {
    pub(super) configured: &'a BTreeMap<String, Node>,
    pub(super) on_link: &'a BTreeMap<String, IpAddr>,
}

impl<'a> NodeAddresses<'a> {
    fn list_all(self) -> impl Iterator<Item = &'a IpAddr> {
        let configured = self.configured.values().flat_map(|node| &node.addresses);
        configured.chain(self.on_link.values())
    }

    /// Returns the addresses of the node that hosts `endpoint`: the one that it names, or else the one that has
    /// its address.
    fn list_for(
        self,
        endpoint: &ResolvedEndpoint<'_>,
    ) -> impl Iterator<Item = &'a IpAddr> + use<'a> {
        let name = endpoint.endpoint.node.as_ref().or_else(|| {
            let mut nodes = self.configured.iter();
            nodes.find_map(|(name, node)| {
                node.addresses.contains(&endpoint.addr.ip()).then_some(name)
            })
        });
        let node = name.and_then(|name| self.configured.get(name));
        let configured = node.into_iter().flat_map(|node| &node.addresses);
        configured.chain(name.and_then(|name| self.on_link.get(name)))
    }
}

/// Assigns a backend ID to every endpoint, including draining ones. Returns the backends that only
/// existing flows still need, because new flows reach their endpoint in another way.
/// Removes the endpoints for which no index is free.
pub(super) fn assign_backend_ids(
    variants: &mut BTreeMap<ServiceFamilyPolicyKey, ServiceVariant<'_>>,
    nodes: NodeAddresses<'_>,
    live_state: &LiveMapState,
    shortages: &mut MapEntryShortages,
) -> BackendsKeptForOldFlows {
    let mut new_backends = BTreeMap::new();
    let mut with_other_path = Vec::new();
    let live_table = update_changed_dsr_node_addresses(&live_state.backends, variants, nodes);
    for variant in variants.values_mut() {
        let protocol = variant.protocol as u8;
        for endpoint in &mut variant.endpoints {
            let identity = BackendIdentity::from_endpoint(endpoint, protocol);
            let live_backends = live_table.for_endpoint(identity.endpoint_key());
            for backend in live_backends.filter(|backend| backend.liveness != 0) {
                if BackendIdentity::from_backend(backend) != identity {
                    with_other_path.push(backend);
                } else if endpoint.backend_id.is_none() {
                    endpoint.backend_id = backend.id;
                }
            }
            if endpoint.backend_id.is_none() {
                new_backends.insert(identity, BackendId::NONE);
            }
        }
    }
    let free_indices: Vec<u32> = list_free_backend_indices(live_state)
        .take(new_backends.len())
        .collect();
    if free_indices.len() < new_backends.len() {
        let kept = remove_new_endpoints_over_backend_limit(variants, free_indices.len(), shortages);
        new_backends.retain(|identity, _| kept.contains(identity));
    }
    for (id, index) in new_backends.values_mut().zip(free_indices) {
        *id = live_state.next_backend_id_at(index);
    }
    if !new_backends.is_empty() {
        for variant in variants.values_mut() {
            let protocol = variant.protocol as u8;
            for endpoint in variant
                .endpoints
                .iter_mut()
                .filter(|endpoint| endpoint.backend_id.is_none())
            {
                let id = new_backends.get(&BackendIdentity::from_endpoint(endpoint, protocol));
                endpoint.backend_id = id.copied().unwrap_or(BackendId::NONE);
            }
        }
    }
    let with_other_port = port_changes::find_backends_replaced_by_port_range_change(
        variants,
        &live_table,
        live_state,
    );
    let mut kept = BackendsKeptForOldFlows::default();
    if !with_other_path.is_empty() || !with_other_port.is_empty() {
        let referenced = variants.values().flat_map(|variant| {
            let protocol = variant.protocol as u8;
            let endpoints = variant.endpoints.iter();
            endpoints.map(move |endpoint| BackendIdentity::from_endpoint(endpoint, protocol))
        });
        let referenced: HashSet<BackendIdentity> = referenced.collect();
        let mut unreferenced = BTreeMap::new();
        for backend in with_other_path {
            let identity = BackendIdentity::from_backend(backend);
            if !referenced.contains(&identity) {
                unreferenced.entry(identity).or_insert(backend.id);
            }
        }
        kept = BackendsKeptForOldFlows::select_from_unused_backends(&unreferenced, variants, nodes);
        for (backend, successor) in with_other_port {
            let identity = BackendIdentity::from_backend(backend);
            if !referenced.contains(&identity) && identity.still_reaches_endpoint(successor, nodes)
            {
                kept.0.entry(identity).or_insert(KeptBackend {
                    id: backend.id,
                    replacement_endpoint: successor.addr,
                });
            }
        }
    }
    kept
}

/// Removes endpoints that have no backend ID yet, until the remaining ones need at most `free` new
/// backends. Returns those new backends. Services with few endpoints get their backends first, so that
/// a large service whose endpoints change all the time cannot starve them.
fn remove_new_endpoints_over_backend_limit(
    variants: &mut BTreeMap<ServiceFamilyPolicyKey, ServiceVariant<'_>>,
    free: usize,
    shortages: &mut MapEntryShortages,
) -> HashSet<BackendIdentity> {
    let mut variants: Vec<_> = variants.values_mut().collect();
    variants.sort_by_key(|variant| {
        (
            variant.endpoints.len(),
            variant.service.creation_time_sort_key(),
        )
    });
    let mut kept = HashSet::new();
    for variant in variants {
        let (protocol, count_before) = (variant.protocol as u8, variant.endpoints.len());
        variant.endpoints.retain(|endpoint| {
            let identity = BackendIdentity::from_endpoint(endpoint, protocol);
            !endpoint.backend_id.is_none()
                || kept.contains(&identity)
                || kept.len() < free && kept.insert(identity)
        });
        if variant.endpoints.len() < count_before {
            shortages.insert((MapEntryShortage::Backends, variant.name.clone()));
        }
    }
    kept
}

/// Returns a copy of `live_table` in which each DSR backend has the current address of the node that
/// hosts it. An updated backend keeps its ID. Its connections therefore survive, because flow entries
/// store the ID and not the node's address.
fn update_changed_dsr_node_addresses(
    live_table: &BackendTable,
    variants: &BTreeMap<ServiceFamilyPolicyKey, ServiceVariant<'_>>,
    nodes: NodeAddresses<'_>,
) -> BackendTable {
    let mut table = live_table.clone();
    let node_addresses: HashSet<_> = nodes.list_all().collect();
    let has_stale_node_address = |backend: &Backend| {
        backend.liveness != 0
            && backend.mode() == ForwardingMode::Dsr
            && !backend.is_external_server_without_snat()
            && !node_addresses.contains(&backend.dsr_node_addr.to_ip())
    };
    // Search from the endpoints, because an incremental compile has few of them.
    for variant in variants.values() {
        for endpoint in &variant.endpoints {
            let key =
                BackendIdentity::from_endpoint(endpoint, variant.protocol as u8).endpoint_key();
            for backend in live_table
                .for_endpoint(key)
                .filter(|backend| has_stale_node_address(backend))
            {
                let family = backend.dsr_node_addr.family();
                let mut addresses = nodes.list_for(endpoint);
                if let Some(&address) = addresses.find(|address| Family::of(**address) == family) {
                    table.insert(backend.with_dsr_node_addr(address.into()));
                }
            }
        }
    }
    table
}

/// Returns the indices of the `BACKENDS` map that are available for new backends, best first.
///
/// Indices of previously removed backends come first, to keep the map dense, or last if connections
/// to removed backends are kept. The index of a backend that is still in the map is not free even
/// if this compile removes the backend, because packets in flight may still read the entry.
fn list_free_backend_indices(live_state: &LiveMapState) -> impl Iterator<Item = u32> {
    let dead = |include: bool| {
        include
            .then(|| live_state.backends.removed_backend_indices())
            .into_iter()
            .flatten()
    };
    let reuse_dead_last = live_state.keeps_removed_backend_flows;
    let never_used = live_state.backends.never_used_indices();
    let indices = dead(!reuse_dead_last)
        .chain(never_used.take_while(|index| (*index as usize) < live_state.limits.backends))
        .chain(dead(reuse_dead_last));
    indices.filter(|index| !live_state.recently_freed_backend_indices.contains(index))
}

/// Returns the contents of the `BACKENDS` map.
pub(super) fn build_backend_map_entries(
    variants: &BTreeMap<ServiceFamilyPolicyKey, ServiceVariant<'_>>,
    superseded: &BackendsKeptForOldFlows,
    node_facts: &NodeFacts,
) -> BTreeMap<u32, Backend> {
    let endpoints = || {
        let variants = variants.values();
        variants.flat_map(|variant| {
            variant
                .endpoints
                .iter()
                .map(|endpoint| (endpoint, variant.protocol as u8))
        })
    };
    let is_healthy = |endpoint: &ResolvedEndpoint<'_>| {
        endpoint.endpoint.condition != EndpointCondition::Unhealthy
    };
    let failed = endpoints().filter(|(endpoint, _)| !is_healthy(endpoint));
    let mut failed: BTreeSet<_> = failed
        .map(|(endpoint, protocol)| (endpoint.addr, protocol))
        .collect();
    if !failed.is_empty() {
        // An endpoint that is healthy in any service keeps serving the flows of all services.
        for (endpoint, protocol) in endpoints().filter(|(endpoint, _)| is_healthy(endpoint)) {
            failed.remove(&(endpoint.addr, protocol));
        }
    }
    let referenced = endpoints().map(|(endpoint, protocol)| {
        (
            BackendIdentity::from_endpoint(endpoint, protocol),
            endpoint.backend_id,
            endpoint.addr,
        )
    });
    let superseded = superseded.0.iter();
    let superseded =
        superseded.map(|(identity, kept)| (*identity, kept.id, kept.replacement_endpoint));
    let mut entries = BTreeMap::new();
    for (identity, id, endpoint) in referenced.chain(superseded) {
        let mut backend = identity.to_backend(id);
        if failed.contains(&(endpoint, identity.protocol)) {
            backend.liveness = Backend::FAILED;
        }
        // The source is no part of the identity, so that connections outlast its change.
        let ip = identity.addr.ip();
        let source = match identity.forwarding_path {
            ForwardingPath::Local => {
                let mut subnets = node_facts.guest_subnets.iter();
                subnets
                    .find(|subnet| subnet.contains(&ip))
                    .map(|subnet| subnet.addr())
            }
            ForwardingPath::Nat => node_facts.route_source_by_backend.get(&ip).copied(),
            _ => None,
        };
        if let Some(source) = source {
            backend = backend.with_own_snat_addr(source.into());
        }
        entries.insert(id.index(), backend);
    }
    entries
}

// === impl BackendIdentity ===

impl BackendIdentity {
    /// Returns the identity of the backend that serves `endpoint`.
    fn from_endpoint(endpoint: &ResolvedEndpoint<'_>, protocol: u8) -> Self {
        Self {
            addr: endpoint.addr,
            protocol,
            forwarding_path: endpoint.forwarding_path,
        }
    }

    /// Returns the backend's address, port and protocol, without the forwarding path.
    fn endpoint_key(&self) -> Frontend {
        let (addr, port) = (self.addr.ip().into(), Port::new(self.addr.port()));
        Frontend::new(addr, port, self.protocol)
    }

    /// Returns whether packets that take this backend's forwarding path (local delivery, NAT, or DSR
    /// through a given node) still arrive at `endpoint`.
    fn still_reaches_endpoint(
        &self,
        endpoint: &ResolvedEndpoint<'_>,
        nodes: NodeAddresses<'_>,
    ) -> bool {
        match self.forwarding_path {
            ForwardingPath::Local => endpoint.is_local(),
            _ if endpoint.is_local() => false,
            ForwardingPath::Dsr(via) => nodes.list_for(endpoint).any(|address| *address == via),
            ForwardingPath::Nat
            | ForwardingPath::NatFromLocalhost
            | ForwardingPath::Direct
            | ForwardingPath::Dnat => true,
        }
    }

    fn from_backend(backend: &Backend) -> Self {
        Self {
            addr: SocketAddr::new(backend.addr.to_ip(), backend.port.get()),
            protocol: backend.protocol,
            forwarding_path: match backend.mode() {
                ForwardingMode::Local if backend.is_external_server_without_snat() => {
                    ForwardingPath::Dnat
                }
                ForwardingMode::Dsr if backend.is_external_server_without_snat() => {
                    ForwardingPath::Direct
                }
                ForwardingMode::Local => ForwardingPath::Local,
                ForwardingMode::Nat
                    if backend
                        .own_snat_addr()
                        .is_some_and(|source| source.to_ip().is_loopback()) =>
                {
                    ForwardingPath::NatFromLocalhost
                }
                ForwardingMode::Nat => ForwardingPath::Nat,
                ForwardingMode::Dsr => ForwardingPath::Dsr(backend.dsr_node_addr.to_ip()),
            },
        }
    }

    fn to_backend(self, id: BackendId) -> Backend {
        let Frontend { addr, port, .. } = self.endpoint_key();
        let with_mode = |mode| Backend::new(id, addr, port, self.protocol, mode);
        let mut backend = match self.forwarding_path {
            ForwardingPath::Local => with_mode(ForwardingMode::Local),
            ForwardingPath::Nat => with_mode(ForwardingMode::Nat),
            ForwardingPath::NatFromLocalhost => {
                with_mode(ForwardingMode::Nat).with_own_snat_addr(Addr::loopback(addr.family()))
            }
            ForwardingPath::Dsr(via) => {
                with_mode(ForwardingMode::Dsr).with_dsr_node_addr(via.into())
            }
            ForwardingPath::Direct => with_mode(ForwardingMode::Dsr)
                .with_dsr_node_addr(addr)
                .marked_as_external_server_without_snat(),
            ForwardingPath::Dnat => {
                with_mode(ForwardingMode::Local).marked_as_external_server_without_snat()
            }
        };
        backend.liveness = Backend::ALIVE;
        backend
    }
}

// === impl BackendsKeptForOldFlows ===

impl BackendsKeptForOldFlows {
    /// Selects the backends to keep for existing flows. The candidates are the `unreferenced` backends,
    /// which no service uses for new flows. A candidate is kept if its forwarding path still reaches an
    /// endpoint on another node, because existing flows stay on the path that they started with.
    fn select_from_unused_backends(
        unreferenced: &BTreeMap<BackendIdentity, BackendId>,
        variants: &BTreeMap<ServiceFamilyPolicyKey, ServiceVariant<'_>>,
        nodes: NodeAddresses<'_>,
    ) -> Self {
        let mut superseded = BTreeMap::new();
        if unreferenced.is_empty() {
            return Self(superseded);
        }
        for variant in variants.values() {
            let remote_endpoints = variant
                .endpoints
                .iter()
                .filter(|endpoint| !endpoint.is_local());
            for endpoint in remote_endpoints {
                let range_start = BackendIdentity {
                    forwarding_path: ForwardingPath::Nat,
                    ..BackendIdentity::from_endpoint(endpoint, variant.protocol as u8)
                };
                let is_same_endpoint = |identity: &BackendIdentity| {
                    identity.addr == range_start.addr && identity.protocol == range_start.protocol
                };
                let candidates = unreferenced
                    .range(range_start..)
                    .take_while(|(identity, _)| is_same_endpoint(identity));
                let usable = candidates
                    .filter(|(identity, _)| identity.still_reaches_endpoint(endpoint, nodes));
                let successor = endpoint.addr;
                superseded.extend(usable.map(|(&identity, &id)| {
                    (
                        identity,
                        KeptBackend {
                            id,
                            replacement_endpoint: successor,
                        },
                    )
                }));
            }
        }
        Self(superseded)
    }

    /// Returns the `BACKENDS` indices of the backends that are kept only for existing flows.
    pub(super) fn backend_indices(&self) -> BTreeSet<u32> {
        self.0.values().map(|kept| kept.id.index()).collect()
    }
}
