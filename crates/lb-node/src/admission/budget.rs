//! Accounts for the map entries that the admitted Services need.

use std::{collections::HashSet, net::SocketAddr};

use lb_common::{Family, ForwardingMode, Protocol, config};
use lb_model::{MAX_SLOTS_PER_SERVICE, Service, ServiceName};

use super::tables::{TablePlan, count_tables};

/// The number of node addresses per family for which a node port is charged. The real number
/// differs between nodes, and must not affect admission.
const ADDRESSES_PER_NODE_PORT: usize = 2;
/// Slots that are never admitted, because a table that moves occupies both its old and its new
/// range for a while.
const SPARE_SLOTS: usize = 1 << 17;

/// The Maglev table sizes, each with the total of Maglev slots up to which Services get it.
///
/// The first Services cannot keep large tables and leave room for thousands of later ones unless
/// the size falls as the array fills. Shrinking all tables alike would instead let one new Service
/// change the tables of all others.
const MAGLEV_SIZE_STEPS: [(u32, usize); 6] = [
    (65_537, MAX_SLOTS_PER_SERVICE),
    (16_381, 5 << 17),
    (4_093, 6 << 17),
    (1_021, 8 << 17),
    (251, 12 << 17),
    (61, 13 << 17),
];

/// A kind of map entry that all Services share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Resource {
    ExternalFrontends,
    InternalFrontends,
    ServiceIndices,
    Backends,
    SourceRanges,
    Slots,
}

impl Resource {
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

    /// Returns the usage at which the reserve begins. The last eighth is only for small Services,
    /// so that a few large ones cannot lock them out.
    const fn reserve_start(self) -> usize {
        self.max_entries() - self.max_entries() / 8
    }

    /// Returns the total usage up to which a Service that needs `count` entries is admitted.
    const fn max_usage_for(self, count: usize) -> usize {
        match count <= self.max_entries().div_ceil(256) {
            true => self.max_entries(),
            false => self.reserve_start(),
        }
    }
}

/// A number of entries for each [`Resource`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Demand([usize; Resource::ALL.len()]);

impl Demand {
    /// Returns an upper bound for the entries that the ports of a Service need on any node.
    pub(super) fn new(ports: &[(&ServiceName, &Service)], plan: TablePlan) -> Self {
        let mut demand = Self::default();
        let mut add = |resource: Resource, count| demand.0[resource as usize] += count;
        for (_, port) in ports.iter().filter(|(_, port)| port.protocol().is_some()) {
            let node_ports = port
                .node_port
                .as_ref()
                .map_or(0, |node_port| node_port.families.len());
            let external = port.frontends.len()
                + port.external_ip_frontends.len()
                + port.routed_cluster_ip_frontends().count()
                + node_ports * ADDRESSES_PER_NODE_PORT;
            add(Resource::ExternalFrontends, external);
            add(
                Resource::InternalFrontends,
                port.cluster_ip_frontends.len() + node_ports,
            );
            for family in [Family::V4, Family::V6] {
                add(
                    Resource::ServiceIndices,
                    count_tables(port, family).variants,
                );
            }
            add(Resource::Backends, port.endpoints.len());
            add(Resource::SourceRanges, port.source_ranges.len());
            add(
                Resource::Slots,
                plan.select_settings(port).count_slots(port),
            );
        }
        demand
    }

    fn get(&self, resource: Resource) -> usize {
        self.0[resource as usize]
    }

    /// Returns the total after a Service's part of it has changed from `old` to `new`.
    pub(super) fn replace_part(self, old: Self, new: Self) -> Self {
        Self(Resource::ALL.map(|resource| {
            (self.get(resource) + new.get(resource)).saturating_sub(old.get(resource))
        }))
    }

    pub(super) fn exceeds_slots_per_service(&self) -> bool {
        self.get(Resource::Slots) > MAX_SLOTS_PER_SERVICE
    }

    /// Returns whether this total reaches into the reserve of any resource.
    pub(super) fn reaches_reserve(&self) -> bool {
        let mut resources = Resource::ALL.into_iter();
        resources.any(|resource| self.get(resource) > resource.reserve_start())
    }
}

/// The properties by which Services share an entry of the `BACKENDS` map.
type BackendKey = (SocketAddr, Option<Protocol>, ForwardingMode);

/// The map entries that are reserved for the Services admitted so far.
pub(super) struct Budget {
    used: Demand,
    /// The Maglev slots, without those that tables gain because of their endpoints. Scaling one
    /// Service therefore does not resize the tables of others.
    maglev_slots: usize,
    /// The distinct backends. `None` if the backends fit even when shared ones are counted
    /// repeatedly, which is much faster.
    backends: Option<HashSet<BackendKey>>,
    /// Whether any Service has not fitted as first tried.
    was_short_of_room: bool,
}

impl Budget {
    /// Creates an empty budget for admitting the Services with these ports.
    pub(super) fn new<'a>(all_ports: impl Iterator<Item = &'a Service>) -> Self {
        let backends: usize = all_ports.map(|port| port.endpoints.len()).sum();
        Self {
            used: Demand::default(),
            maglev_slots: 0,
            backends: (backends > Resource::Backends.reserve_start()).then(HashSet::new),
            was_short_of_room: false,
        }
    }

    /// Reserves the entries for the ports of a Service, with the largest tables that fit. Returns
    /// the name of the exhausted resource if none do.
    pub(super) fn reserve_entries(
        &mut self,
        ports: &[(&ServiceName, &Service)],
    ) -> Result<TablePlan, &'static str> {
        let new_backends = self.find_new_backends(ports);
        for (maglev_slots, maglev_total) in self.list_maglev_sizes(ports) {
            for is_minimal in [false, true] {
                let plan = TablePlan {
                    maglev_slots,
                    is_minimal,
                };
                let mut demand = Demand::new(ports, plan);
                if demand.exceeds_slots_per_service() {
                    continue;
                }
                if let Some(new_backends) = &new_backends {
                    demand.0[Resource::Backends as usize] = new_backends.len();
                }
                let Some(resource) = self.find_exhausted_resource(&demand) else {
                    self.used = self.used.replace_part(Demand::default(), demand);
                    self.maglev_slots += maglev_total;
                    if let Some(backends) = &mut self.backends {
                        backends.extend(new_backends.into_iter().flatten());
                    }
                    return Ok(plan);
                };
                self.was_short_of_room = true;
                if resource != Resource::Slots {
                    return Err(resource.display_name());
                }
            }
        }
        Err(Resource::Slots.display_name())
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
            let plan = TablePlan {
                maglev_slots: Some(size),
                is_minimal: true,
            };
            let slots =
                maglev_ports().map(|(_, port)| plan.select_settings(port).count_slots(port));
            let total: usize = slots.sum();
            (self.maglev_slots + total <= ceiling).then_some((Some(size), total))
        });
        sizes.chain([(None, 0)]).collect()
    }

    fn find_new_backends(&self, ports: &[(&ServiceName, &Service)]) -> Option<HashSet<BackendKey>> {
        let known = self.backends.as_ref()?;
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

    fn find_exhausted_resource(&self, demand: &Demand) -> Option<Resource> {
        Resource::ALL.into_iter().find(|&resource| {
            let count = demand.get(resource);
            self.used.get(resource) + count > resource.max_usage_for(count)
        })
    }

    /// Returns the total demand if every Service fitted as first tried and shared backends were
    /// counted repeatedly. A change of endpoints can then be checked against that total alone.
    pub(super) fn into_unconstrained_demand(self) -> Option<Demand> {
        (!self.was_short_of_room && self.backends.is_none()).then_some(self.used)
    }
}
