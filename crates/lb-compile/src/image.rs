//! The output of `compile`: the contents of every BPF map, as plain data.

mod backends;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
};

use imbl::{OrdMap, OrdSet};
use ipnet::IpNet;
use lb_common::{
    Addr, AddressRoles, Backend, BackendId, Device, Family, Frontend, FrontendMapValue,
    LocalBackend, NodePortState, Port, Protocol, ServiceClient, Slot, SlotTable,
    affinity_link::ServiceBackend,
    config::{self, MAX_SERVICES},
    port_range::PortRanges,
};
use lb_model::ServiceName;

pub use self::backends::BackendTable;

/// The contents of all BPF maps that depend on the configuration.
///
/// A clone shares all unmodified entries with the original, so comparing two related images takes
/// time proportional to their differences.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MapImage {
    /// The `ADDRESSES` map: the flags of each address that the kernel program must recognize.
    pub addresses: OrdMap<Addr, AddressRoles>,
    /// The `FRONTENDS` map: the service index and flags of each frontend.
    pub frontends: OrdMap<Frontend, FrontendMapValue>,
    /// The `PORT_RANGES` map: the port ranges of each address and protocol.
    pub port_ranges: OrdMap<Frontend, PortRanges>,
    /// The `AFFINITY_LINKS` map, for session affinities that span several ports. It maps a backend on one
    /// of those ports to the backend with the same IP address on the next port.
    pub next_backend_sharing_affinity: OrdMap<ServiceBackend, ServiceBackend>,
    /// The backends with weight 0 of the services with session affinity. They are in no slot table, but
    /// still get the new flows of clients that already have an affinity to them.
    pub backends_kept_for_affinities: OrdSet<ServiceBackend>,
    /// The `NODE_PORTS` map: the frontends that are node ports, or are in mode `announce`.
    pub node_ports: OrdMap<Frontend, NodePortState>,
    /// The `SOCKET_FRONTENDS` map: the service index of each frontend that the node's own sockets
    /// can connect to.
    pub socket_lb_frontends: OrdMap<Frontend, u32>,
    /// The `SOURCE_RANGES` map: the client networks that may use each service with source ranges.
    pub source_ranges: OrdSet<SourceRangeKey>,
    /// The `AFFINITY_TICKS` map: the session affinity timeout, by service index.
    pub affinity_timeout_by_service: OrdMap<u32, u32>,
    /// The `SERVICES` map: the position and size of each service's backend lookup table, by service
    /// index. It also has the non-empty tables of local backends for packets that other nodes
    /// forward here by DSR ([`lb_common::service::dsr_lookup_table_index`]).
    pub lookup_table_by_service: OrdMap<u32, SlotTable>,
    /// The slots of every backend lookup table, keyed by the table's offset in the shared slot
    /// array. A slot gives the backend for new flows that hash to it, and whether all those flows
    /// need flow entries. When a slot is written, the state that its older flows need is derived
    /// from its previous value ([`Slot::transition_to`]).
    pub lookup_slots_by_table_offset: OrdMap<u32, Arc<[Slot]>>,
    /// The `BACKENDS` map, keyed by [`BackendId::index`].
    pub backends: OrdMap<u32, Backend>,
    /// The `LOCAL_BACKENDS` map: the backends whose replies may need reverse NAT on this node.
    pub local_backends: OrdMap<Frontend, LocalBackend>,
    /// The indices of the backends that only existing flows use, because new flows reach the same
    /// endpoint by a different forwarding path, or through a port range in place of a single port or
    /// the reverse.
    pub backends_kept_for_old_flows: BTreeSet<u32>,
    /// The `PEERS` map: each tunnel peer's address, with the local address that the peer knows this
    /// node by.
    pub local_address_by_tunnel_peer: OrdMap<Addr, Addr>,
    /// The `DEVICES` map, keyed by interface index.
    pub devices: OrdMap<u32, Device>,
    /// The service name for each service index, for display.
    pub service_names: OrdMap<u32, ServiceName>,
    /// The services that are not fully served because a BPF map had no room for their entries. A later
    /// compile may find room for them.
    pub map_entry_shortages: MapEntryShortages,
}

/// The services that are not fully served because a BPF map is full, each with the kind of entry that it
/// lacks.
pub type MapEntryShortages = BTreeSet<(MapEntryShortage, ServiceName)>;

/// The kind of BPF map entry that a service lacks on this node, because the map has no room for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MapEntryShortage {
    /// The service's backend lookup table has another size than intended, because no range of free slots
    /// is long enough.
    TableSize,
    /// The service has no backend lookup table, because all slots are in use or were freed only recently.
    Slots,
    /// The service is missing, because all service indices are in use or were freed only recently.
    ServiceIndices,
    /// Endpoints are missing, because all backend indices are in use or were freed only recently.
    Backends,
    /// Endpoints are missing, because the node has too many local backends.
    LocalBackends,
    /// The node port is missing, because the node has too many addresses.
    NodePorts,
    /// The port range is missing, because it overlaps another or `PORT_RANGES` has no room.
    PortRanges,
    /// The session affinity does not span the ports, because `AFFINITY_LINKS` has no room.
    AffinityLinks,
    /// The service or a new frontend of it is missing, because it does not fit into the [`MapLimits`].
    Growth,
}

/// The capacities of the maps. They are below the defaults only while a map cannot grow on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MapLimits {
    /// The number of slots.
    pub slots: usize,
    /// The number of service indices.
    pub services: usize,
    /// The number of frontends for packets from outside.
    pub frontends: usize,
    /// The number of frontends for the node's own sockets.
    pub socket_frontends: usize,
    /// The number of backend indices.
    pub backends: usize,
    /// The number of entries for local backends.
    pub local_backends: usize,
}

impl Default for MapLimits {
    fn default() -> Self {
        Self {
            slots: config::MAX_SLOTS,
            services: MAX_SERVICES,
            frontends: config::MAX_FRONTENDS,
            socket_frontends: config::MAX_SOCKET_FRONTENDS,
            backends: config::MAX_BACKENDS,
            local_backends: config::MAX_LOCAL_BACKEND_ENTRIES,
        }
    }
}

impl MapLimits {
    /// Returns whether any map is stuck below its largest size.
    pub fn are_reduced(&self) -> bool {
        *self != Self::default()
    }
}

impl MapEntryShortage {
    /// Describes the effect on a service and the remedy, for the user.
    pub const fn describe(self) -> &'static str {
        match self {
            Self::TableSize => "the slot table has a provisional size until slots become free",
            Self::Slots => "clients are refused until slots become free",
            Self::ServiceIndices => {
                "it is not served until the entries of removed services become free"
            }
            Self::Backends => {
                "some backends are not used until the entries of removed backends become free"
            }
            Self::LocalBackends => {
                "some backends are not used, because this node has too many local backends; move \
                 pods to other nodes, or use fewer ports"
            }
            Self::NodePorts => {
                "the node port is not served, because this node has too many frontends; serve node \
                 ports on fewer addresses with --node-port-addresses"
            }
            Self::PortRanges => {
                "the port range is not served, because it overlaps another range of its address, or \
                 there are too many ranges; merge ranges, or use another address"
            }
            Self::AffinityLinks => {
                "the session affinity applies to each port and traffic policy separately, because too \
                 many backends share one; use port ranges in place of single ports"
            }
            Self::Growth => {
                "it is not served on this node, or not at its new addresses, because the maps are full and cannot grow"
            }
        }
    }
}

impl MapImage {
    /// Returns the number of services in the kernel, where each port and family counts separately.
    pub fn service_count(&self) -> usize {
        self.lookup_table_by_service
            .range(..MAX_SERVICES as u32)
            .count()
    }

    /// Iterates over the SNAT addresses that backends take from their routes, in place of their interface's. An
    /// address may occur several times.
    pub fn list_route_sources(&self) -> impl Iterator<Item = Addr> {
        self.backends
            .values()
            .filter_map(Backend::find_route_source)
    }

    /// Formats a key of [`Self::frontends`] or [`Self::socket_lb_frontends`] as `IP:PORT/PROTOCOL` or
    /// `IP:FIRST-LAST/PROTOCOL`.
    pub fn format_frontend(&self, key: &Frontend) -> String {
        let addr = SocketAddr::new(key.addr.to_ip(), key.port.get());
        let protocol = Protocol::from_number(key.protocol).map_or("?", Protocol::name);
        let ranges = self.port_ranges.get(&key.port_ranges_key());
        match ranges
            .filter(|_| key.is_range())
            .and_then(|ranges| ranges.find(key.port))
        {
            Some(range) => format!("{addr}-{}/{protocol}", range.last),
            None => format!("{addr}/{protocol}"),
        }
    }

    /// Returns the backends that may get new flows of `service`: those in its slot table, and those
    /// that are kept for its session affinities.
    pub fn list_backends_of_service(&self, service: u32) -> BTreeSet<BackendId> {
        let slots = self.list_slots_of_service(service).iter();
        let bound = |backend| ServiceBackend {
            service_index: service,
            backend,
        };
        let drained = (self.backends_kept_for_affinities)
            .range(bound(BackendId::NONE)..=bound(BackendId(u32::MAX)));
        slots
            .map(|slot| slot.current_backend())
            .chain(drained.map(|member| member.backend))
            .collect()
    }

    /// Returns the slots of the table of the service with this index.
    pub fn list_slots_of_service(&self, service: u32) -> &[Slot] {
        // The offset of an empty table may belong to another table.
        let table = self.lookup_table_by_service.get(&service);
        let slots = table.filter(|table| !table.is_empty()).and_then(|table| {
            self.lookup_slots_by_table_offset
                .get(&table.first_slot_index())
        });
        slots.map_or(&[], |slots| slots)
    }

    /// Looks up the frontend that serves packets to `destination`: the one with exactly that port, or
    /// else the port range that contains it.
    pub fn lookup_frontend(&self, destination: &Frontend) -> Option<FrontendMapValue> {
        lookup_frontend(&self.frontends, &self.port_ranges, destination)
    }
}

/// Looks up the destination of a packet in the contents of `FRONTENDS` and `PORT_RANGES`, as the
/// kernel program does.
pub fn lookup_frontend<V: Copy>(
    frontends: &OrdMap<Frontend, V>,
    port_ranges: &OrdMap<Frontend, PortRanges>,
    destination: &Frontend,
) -> Option<V> {
    let in_range = || {
        let mut key = destination.port_ranges_key();
        key.set_port_range_start(port_ranges.get(&key)?.find(destination.port)?.first);
        frontends.get(&key)
    };
    frontends.get(destination).or_else(in_range).copied()
}

/// Iterates over the entries of `map` for all ports and protocols of one address.
pub fn list_entries_at_address<V>(
    map: &OrdMap<Frontend, V>,
    addr: Addr,
) -> impl Iterator<Item = (&Frontend, &V)> {
    let entries = map.range(Frontend::new(addr, Port::new(0), 0)..);
    entries.take_while(move |(frontend, _)| frontend.addr == addr)
}

/// A client network that may use a service: a key of the `SOURCE_RANGES` LPM trie.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SourceRangeKey {
    /// The prefix length of `service_and_network` in bits, including the 32 bits of the service index.
    pub prefix_len: u32,
    /// The service index and the network address.
    pub service_and_network: ServiceClient,
}

impl SourceRangeKey {
    /// Returns the key that allows `net` to use the service with index `service`.
    pub fn new(service: u32, net: IpNet) -> Self {
        let leading_bits = match net {
            IpNet::V4(_) => ServiceClient::V4_PREFIX_OFFSET,
            IpNet::V6(_) => ServiceClient::V6_PREFIX_OFFSET,
        };
        Self {
            prefix_len: leading_bits + u32::from(net.prefix_len()),
            service_and_network: ServiceClient {
                service_index: service,
                addr: net.network().into(),
            },
        }
    }

    /// Formats the network in CIDR notation: `ADDRESS/LENGTH`.
    pub fn to_cidr(&self) -> String {
        let addr = self.service_and_network.addr;
        let leading_bits = match addr.family() {
            Family::V4 => ServiceClient::V4_PREFIX_OFFSET,
            Family::V6 => ServiceClient::V6_PREFIX_OFFSET,
        };
        format!("{addr}/{}", self.prefix_len.saturating_sub(leading_bits))
    }
}

/// The identifiers and entries that are already in use in the BPF maps. `compile` needs them so
/// that existing services and backends keep their identifiers.
///
/// At startup this is read from the kernel. Afterwards it is the map contents last written, plus
/// everything that was removed so recently that packets may still read it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LiveMapState {
    /// The current flags of each address in the `ADDRESSES` map.
    pub addresses: OrdMap<Addr, AddressRoles>,
    /// The service index and flags of every live frontend.
    pub frontends: OrdMap<Frontend, FrontendMapValue>,
    /// The service index of every live frontend for the node's own sockets.
    pub socket_lb_frontends: OrdMap<Frontend, u32>,
    /// The position and size of the backend lookup table of every service now in the maps, by
    /// service index.
    pub lookup_table_by_service: OrdMap<u32, SlotTable>,
    /// Every `BACKENDS` entry that was ever written. Entries of removed backends are included,
    /// because they record how often each index has been reused (its generation).
    pub backends: BackendTable,
    /// The entries of the `LOCAL_BACKENDS` map.
    pub local_backends: OrdMap<Frontend, LocalBackend>,
    /// Backend indices that were freed so recently that a packet may still be reading their
    /// entries.
    pub recently_freed_backend_indices: BTreeSet<u32>,
    /// Service indices that were freed so recently that a packet may still be reading their
    /// entries.
    pub recently_freed_service_indices: BTreeSet<u32>,
    /// Slot ranges (offset → length) that were freed so recently that a packet may still be reading
    /// them.
    pub recently_freed_slot_ranges: BTreeMap<u32, u32>,
    /// Whether existing connections to removed backends are kept. If so, the indices of those
    /// backends are reused last, and replies from their addresses are still translated.
    pub keeps_removed_backend_flows: bool,
    /// The capacities that the result must keep to.
    pub limits: MapLimits,
}

impl MapImage {
    /// Returns, by service index, the frontends that lead to that index only under socket-level load
    /// balancing. These are the cluster IPs, and the frontends at which packets from outside the node
    /// use another service index because they follow another traffic policy.
    pub fn socket_lb_only_frontends(&self) -> BTreeMap<u32, Vec<&Frontend>> {
        let mut frontends_by_service: BTreeMap<u32, Vec<_>> = BTreeMap::new();
        for (frontend, &service) in &self.socket_lb_frontends {
            let entry = self.frontends.get(frontend);
            if entry.is_none_or(|entry| entry.service_index() != service) {
                frontends_by_service
                    .entry(service)
                    .or_default()
                    .push(frontend);
            }
        }
        frontends_by_service
    }
}

/// Reorders sorted items so that inserting them fills the nodes of an `imbl` ordered map
/// completely.
///
/// A full node splits in half, and ascending insertions never go to the lower half. Every second
/// item is therefore inserted first, and the remaining items then fill the halves.
pub fn reorder_to_fill_btree_nodes<T>(
    ascending: impl IntoIterator<Item = T>,
) -> impl Iterator<Item = T> {
    let numbered = ascending.into_iter().enumerate();
    let (even, odd): (Vec<_>, Vec<_>) = numbered.partition(|(number, _)| number % 2 == 0);
    even.into_iter().chain(odd).map(|(_, item)| item)
}

/// Returns a backend's address, port and protocol, without its forwarding mode.
pub(super) fn endpoint_key(backend: &Backend) -> Frontend {
    Frontend::new(backend.addr, backend.port, backend.protocol)
}

impl LiveMapState {
    /// Returns the state of the BPF maps after `image` has been written to them and all freed
    /// indices have become reusable.
    ///
    /// An image does not include the entries of removed backends. The caller must keep those
    /// separately, or the reuse counters (generations) of their indices restart at a value that
    /// flow entries may still refer to.
    pub fn from_image(image: &MapImage) -> Self {
        Self {
            addresses: image.addresses.clone(),
            frontends: image.frontends.clone(),
            socket_lb_frontends: image.socket_lb_frontends.clone(),
            lookup_table_by_service: image.lookup_table_by_service.clone(),
            backends: image.backends.values().copied().collect(),
            local_backends: image.local_backends.clone(),
            ..Self::default()
        }
    }

    /// Returns the backends that are not in `image` but may still have connections.
    pub fn removed_backends<'a>(
        &'a self,
        image: &'a MapImage,
    ) -> impl Iterator<Item = &'a Backend> {
        let backends = self
            .keeps_removed_backend_flows
            .then(|| self.backends.iter());
        let backends = backends.into_iter().flatten();
        backends.filter(|backend| !image.backends.contains_key(&backend.id.index()))
    }

    /// Returns the ID that a new backend would get at `index`: the index with its reuse counter
    /// (generation) incremented.
    pub fn next_backend_id_at(&self, index: u32) -> BackendId {
        let generation = self
            .backends
            .get(index)
            .map_or(0, |backend| backend.id.index_reuse_count() + 1);
        BackendId::new(index, generation)
    }
}
