//! Accounts for the map entries that the admitted Services need.

use std::{collections::HashSet, net::SocketAddr};

use lb_common::{Family, ForwardingMode, Protocol, config};
use lb_model::{MAX_SLOTS_PER_SERVICE, Service, ServiceName};

use super::tables::{LookupTableSizePlan, count_service_indices_and_tables};

/// The number of node addresses per family that is assumed when counting a node port's frontends. The
/// real number differs between nodes, but all nodes must admit the same Services.
const ADDRESSES_PER_NODE_PORT: usize = 2;
/// The number of lookup table slots that are kept in reserve, and never given to Services. A slot table
/// that is moved within the slot array occupies both its old and its new range for a while.
const SPARE_SLOTS: usize = 1 << 17;

/// The Maglev table sizes, largest first, as (size, ceiling). A Service gets a size only if the Maglev
/// slots of all Services admitted so far, including its own, stay within the ceiling.
///
/// Sizes fall as the `SLOTS` map fills, so that the first Services can keep large tables and thousands
/// of later ones still fit. Shrinking all tables equally would instead let one new Service change the
/// tables of all others.
const MAGLEV_SIZE_STEPS: [(u32, usize); 6] = [
    (65_537, MAX_SLOTS_PER_SERVICE),
    (16_381, 5 << 17),
    (4_093, 6 << 17),
    (1_021, 8 << 17),
    (251, 12 << 17),
    (61, 13 << 17),
];

/// A limited resource of the BPF maps, such as the entries for frontends or backends. All Services draw
/// on the same supply of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MapEntryKind {
    ExternalFrontends,
    InternalFrontends,
    ServiceIndices,
    Backends,
    SourceRanges,
    Slots,
}

impl MapEntryKind {
    const ALL: [Self; 6] = [
        Self::ExternalFrontends,
        Self::InternalFrontends,
        Self::ServiceIndices,
        Self::Backends,
        Self::SourceRanges,
        Self::Slots,
    ];

    const fn display_name(self) -> &'static str {
        match self {
            Self::ExternalFrontends => "frontends",
            Self::InternalFrontends => "cluster IPs",
            Self::ServiceIndices => "ports",
            Self::Backends => "backends",
            Self::SourceRanges => "source ranges",
            Self::Slots => "slots",
        }
    }

    const fn max_entries(self) -> usize {
        match self {
            Self::ExternalFrontends => config::MAX_FRONTENDS,
            // Sockets also reach every external frontend.
            Self::InternalFrontends => config::MAX_SOCKET_FRONTENDS - config::MAX_FRONTENDS,
            Self::ServiceIndices => config::MAX_SERVICES,
            // Index 0 means no backend.
            Self::Backends => config::MAX_BACKENDS - 1,
            Self::SourceRanges => config::MAX_SOURCE_RANGES,
            Self::Slots => config::MAX_SLOTS - SPARE_SLOTS,
        }
    }

    /// Returns the total number of entries of this kind that may be in use after a large Service is
    /// admitted. The last eighth of the capacity is reserved for small Services, so that a few large
    /// ones cannot lock them out.
    const fn limit_for_large_services(self) -> usize {
        self.max_entries() - self.max_entries() / 8
    }

    /// Returns how many entries of this kind all Services together may use if a Service that needs
    /// `count` of them is to be admitted. The limit is lower for a large Service.
    const fn usage_limit_for_service_size(self, count: usize) -> usize {
        match count <= self.max_entries().div_ceil(256) {
            true => self.max_entries(),
            false => self.limit_for_large_services(),
        }
    }
}

/// The number of BPF map entries of each kind (frontends, backends, slots and so on) that one or more
/// Services need.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct MapEntryDemand([usize; MapEntryKind::ALL.len()]);

impl MapEntryDemand {
    /// Returns an upper bound for the entries that the ports of a Service need on any node.
    pub(super) fn new(ports: &[(&ServiceName, &Service)], plan: LookupTableSizePlan) -> Self {
        let mut demand = Self::default();
        let mut add = |resource: MapEntryKind, count| demand.0[resource as usize] += count;
        for (_, port) in ports.iter().filter(|(_, port)| port.has_frontend()) {
            let node_ports = port
                .node_port
                .as_ref()
                .map_or(0, |node_port| node_port.families.len());
            let external = port.frontends.len()
                + port.external_ip_frontends.len()
                + port.externally_served_cluster_ip_frontends().count()
                + node_ports * ADDRESSES_PER_NODE_PORT;
            add(MapEntryKind::ExternalFrontends, external);
            add(
                MapEntryKind::InternalFrontends,
                port.cluster_ip_frontends.len() + port.loopback_frontends.len() + node_ports,
            );
            for family in [Family::V4, Family::V6] {
                add(
                    MapEntryKind::ServiceIndices,
                    count_service_indices_and_tables(port, family).service_index_count,
                );
            }
            add(MapEntryKind::Backends, port.endpoints.len());
            add(MapEntryKind::SourceRanges, port.source_ranges.len());
            add(
                MapEntryKind::Slots,
                plan.select_settings(port).count_slots(port),
            );
        }
        demand
    }

    fn get(&self, resource: MapEntryKind) -> usize {
        self.0[resource as usize]
    }

    /// Returns this total of map entries, updated for one Service that needs `new` entries instead of
    /// `old`.
    pub(super) fn replace_service_demand(self, old: Self, new: Self) -> Self {
        Self(MapEntryKind::ALL.map(|resource| {
            (self.get(resource) + new.get(resource)).saturating_sub(old.get(resource))
        }))
    }

    pub(super) fn exceeds_max_slots_per_service(&self) -> bool {
        self.get(MapEntryKind::Slots) > MAX_SLOTS_PER_SERVICE
    }

    /// Returns whether this total needs any of the entries that are reserved for small Services.
    pub(super) fn uses_reserve_for_small_services(&self) -> bool {
        let mut resources = MapEntryKind::ALL.into_iter();
        resources.any(|resource| self.get(resource) > resource.limit_for_large_services())
    }
}

/// The address, protocol and forwarding mode of a backend. Services whose endpoints agree in these share
/// one entry of the `BACKENDS` map.
type BackendKey = (SocketAddr, Option<Protocol>, ForwardingMode);

/// The map entries that are reserved for the Services admitted so far.
pub(super) struct MapEntryBudget {
    used: MapEntryDemand,
    /// The total number of Maglev slots of the admitted Services. It excludes the extra slots that a
    /// table gets for having many endpoints, so that scaling one Service does not resize the tables of
    /// others.
    used_maglev_slot_count: usize,
    /// The distinct backends of the admitted Services, kept so that a backend of several Services is
    /// counted only once. `None` if all backends fit without this deduplication, because plain counting
    /// is much faster than keeping the set.
    admitted_backends: Option<HashSet<BackendKey>>,
    /// Whether lack of map entries has forced any Service to take smaller tables, or to be refused.
    ran_out_of_map_entries: bool,
}

impl MapEntryBudget {
    /// Creates a budget of map entries in which nothing is reserved yet. `all_ports` are the ports of all
    /// Services that ask to be served.
    pub(super) fn new<'a>(all_ports: impl Iterator<Item = &'a Service>) -> Self {
        let backends: usize = all_ports.map(|port| port.endpoints.len()).sum();
        Self {
            used: MapEntryDemand::default(),
            used_maglev_slot_count: 0,
            admitted_backends: (backends > MapEntryKind::Backends.limit_for_large_services())
                .then(HashSet::new),
            ran_out_of_map_entries: false,
        }
    }

    /// Reserves the entries for the ports of a Service, with the largest tables that fit. Returns
    /// the name of the exhausted resource if none do.
    pub(super) fn reserve_entries(
        &mut self,
        ports: &[(&ServiceName, &Service)],
    ) -> Result<LookupTableSizePlan, &'static str> {
        let new_backends = self.find_new_backends(ports);
        for (maglev_slots, maglev_total) in self.list_maglev_sizes(ports) {
            for uses_smallest_tables in [false, true] {
                let plan = LookupTableSizePlan {
                    maglev_slots,
                    uses_smallest_tables,
                };
                let mut demand = MapEntryDemand::new(ports, plan);
                if demand.exceeds_max_slots_per_service() {
                    continue;
                }
                if let Some(new_backends) = &new_backends {
                    demand.0[MapEntryKind::Backends as usize] = new_backends.len();
                }
                let Some(resource) = self.find_exhausted_resource(&demand) else {
                    self.used = self
                        .used
                        .replace_service_demand(MapEntryDemand::default(), demand);
                    self.used_maglev_slot_count += maglev_total;
                    if let Some(backends) = &mut self.admitted_backends {
                        backends.extend(new_backends.into_iter().flatten());
                    }
                    return Ok(plan);
                };
                self.ran_out_of_map_entries = true;
                if resource != MapEntryKind::Slots {
                    return Err(resource.display_name());
                }
            }
        }
        Err(MapEntryKind::Slots.display_name())
    }

    /// Lists the Maglev table sizes that a Service may get, largest first, each with the slots that
    /// it needs in total. The last choice is `None`, for round robin.
    fn list_maglev_sizes(&self, ports: &[(&ServiceName, &Service)]) -> Vec<(Option<u32>, usize)> {
        let maglev_ports = || {
            ports
                .iter()
                .filter(|(_, port)| port.algorithm.is_hash_based())
        };
        let requested = maglev_ports().map(|(_, port)| port.maglev_slots).max();
        let steps = MAGLEV_SIZE_STEPS.into_iter();
        let steps = steps.filter(|(size, _)| Some(*size) <= requested);
        let sizes = steps.filter_map(|(size, ceiling)| {
            let plan = LookupTableSizePlan {
                maglev_slots: Some(size),
                uses_smallest_tables: true,
            };
            let slots =
                maglev_ports().map(|(_, port)| plan.select_settings(port).count_slots(port));
            let total: usize = slots.sum();
            (self.used_maglev_slot_count + total <= ceiling).then_some((Some(size), total))
        });
        sizes.chain([(None, 0)]).collect()
    }

    fn find_new_backends(&self, ports: &[(&ServiceName, &Service)]) -> Option<HashSet<BackendKey>> {
        let known = self.admitted_backends.as_ref()?;
        let backends = ports.iter().flat_map(|(_, port)| {
            let (protocol, mode) = (port.protocol(), port.remote_forwarding_mode);
            port.endpoints
                .keys()
                .map(move |&addr| (addr, protocol, mode))
        });
        let backends = backends.filter(|(_, protocol, _)| protocol.is_some());
        Some(
            backends
                .filter(|backend| !known.contains(backend))
                .collect(),
        )
    }

    fn find_exhausted_resource(&self, demand: &MapEntryDemand) -> Option<MapEntryKind> {
        MapEntryKind::ALL.into_iter().find(|&resource| {
            let count = demand.get(resource);
            self.used.get(resource) + count > resource.usage_limit_for_service_size(count)
        })
    }

    /// Returns the map entries that the admitted Services need in total. With this total, a changed
    /// Service can be checked without admitting all Services again. Returns `None` if a lack of
    /// entries affected any Service, or if the backends fit only because shared ones were counted once.
    pub(super) fn into_used_entries_if_all_services_fit(self) -> Option<MapEntryDemand> {
        (!self.ran_out_of_map_entries && self.admitted_backends.is_none()).then_some(self.used)
    }
}
