//! Computes the sizes of the backend lookup tables that a Service needs, and reduces them in steps when
//! the BPF maps are short of slots.

use std::collections::BTreeSet;

use lb_common::{Algorithm, Family, ForwardingMode, maglev};
use lb_model::{Service, TrafficPolicy};

use crate::max_round_robin_table_len;

/// The minimum number of slots per endpoint in a Maglev table that was reduced to save room. A table
/// with fewer balances unevenly, so a larger size is chosen if it fits.
const MIN_SLOTS_PER_ENDPOINT: usize = 10;

/// The choice of backend lookup table sizes for all ports of a Service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LookupTableSizePlan {
    /// The size to which Maglev tables are reduced. `None` replaces Maglev with round robin.
    pub(super) maglev_slots: Option<u32>,
    /// Whether the tables are as small as possible: round-robin weights are rounded, and a reduced
    /// Maglev table gets no extra slots for having many endpoints.
    pub(super) uses_smallest_tables: bool,
}

/// The settings of a port that determine the size of its tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LookupTableSettings {
    algorithm: Algorithm,
    maglev_slots: u32,
    max_round_robin_slots: u32,
}

/// The numbers of service indices and slot tables that a port needs for one address family.
pub(super) struct ServiceIndexAndTableCounts {
    /// The number of service indices: one for each traffic policy that the port's frontends use.
    pub(super) service_index_count: usize,
    pub(super) lookup_table_count: usize,
}

impl LookupTableSizePlan {
    pub(super) const AS_REQUESTED: Self = Self {
        maglev_slots: Some(maglev::DEFAULT_SLOTS),
        uses_smallest_tables: false,
    };

    pub(super) fn select_settings(self, port: &Service) -> LookupTableSettings {
        let mut settings = LookupTableSettings::from_port(port);
        match self.maglev_slots.filter(|_| port.algorithm.is_hash_based()) {
            Some(slots) => {
                let wanted = match self.uses_smallest_tables {
                    true => 0,
                    false => port.endpoints.len() * MIN_SLOTS_PER_ENDPOINT,
                };
                let mut sizes = maglev::all_table_sizes();
                let size = sizes.find(|&size| size >= slots && size as usize >= wanted);
                settings.maglev_slots = size.unwrap_or(u32::MAX).min(port.maglev_slots);
            }
            None => {
                if port.algorithm.is_hash_based() {
                    settings.algorithm = Algorithm::RoundRobin;
                }
                if self.uses_smallest_tables {
                    settings.max_round_robin_slots = 0;
                }
            }
        }
        settings
    }
}

impl LookupTableSettings {
    fn from_port(port: &Service) -> Self {
        Self {
            algorithm: port.algorithm,
            maglev_slots: port.maglev_slots,
            max_round_robin_slots: port.max_round_robin_slots,
        }
    }

    pub(super) fn differ_from(self, port: &Service) -> bool {
        self != Self::from_port(port)
    }

    pub(super) fn apply_to(self, port: &mut Service) {
        port.algorithm = self.algorithm;
        port.maglev_slots = self.maglev_slots;
        port.max_round_robin_slots = self.max_round_robin_slots;
    }

    /// Returns an upper bound for the slots in all tables of `port`, on any node.
    pub(super) fn count_slots(self, port: &Service) -> usize {
        let slots_by_family = [Family::V4, Family::V6].map(|family| {
            let tables = count_service_indices_and_tables(port, family).lookup_table_count;
            if tables == 0 || self.algorithm.is_hash_based() {
                return tables * self.maglev_slots as usize;
            }
            let endpoints = port.endpoints.iter();
            let endpoints = endpoints.filter(|(addr, _)| Family::of(addr.ip()) == family);
            let weights = endpoints.map(|(_, endpoint)| endpoint.weight);
            tables * max_round_robin_table_len(weights, self.max_round_robin_slots)
        });
        slots_by_family.iter().sum()
    }

    /// Describes, for a warning, how load balancing gets worse when these settings replace those of
    /// `port`. Returns `None` if it does not, as with a smaller Maglev table that still has enough
    /// slots.
    pub(super) fn describe_balancing_degradation(self, port: &Service) -> Option<&'static str> {
        if self.algorithm != port.algorithm {
            Some("uses round robin instead of Maglev")
        } else if self.algorithm.is_hash_based() {
            let wanted = port.endpoints.len() * MIN_SLOTS_PER_ENDPOINT;
            ((self.maglev_slots as usize) < wanted).then_some("is balanced unevenly")
        } else {
            (self.count_slots(port) < Self::from_port(port).count_slots(port))
                .then_some("has rounded weights")
        }
    }
}

/// Counts the service indices and slot tables that `port` needs for one address family in the worst
/// case: on a node with socket-level load balancing and a local endpoint.
pub(super) fn count_service_indices_and_tables(
    port: &Service,
    family: Family,
) -> ServiceIndexAndTableCounts {
    let has_family = |frontends: &BTreeSet<lb_model::Frontend>| {
        // IPv4 sorts before IPv6.
        let ends = frontends.first().into_iter().chain(frontends.last());
        ends.map(|frontend| Family::of(frontend.addr.ip()))
            .any(|found| found == family)
    };
    let node_port = port.node_port.as_ref();
    let is_external = has_family(&port.frontends)
        || has_family(&port.external_ip_frontends)
        || node_port.is_some_and(|node_port| node_port.families.contains(&family));
    let policies = [
        is_external.then_some(port.external_policy),
        is_external.then_some(TrafficPolicy::Cluster),
        has_family(&port.cluster_ip_frontends).then_some(port.internal_policy),
        has_family(&port.loopback_frontends).then_some(TrafficPolicy::Cluster),
    ];
    let variants = [TrafficPolicy::Cluster, TrafficPolicy::Local].into_iter();
    let variants = variants
        .filter(|policy| policies.contains(&Some(*policy)))
        .count();
    let has_dsr_table = is_external && port.remote_forwarding_mode == ForwardingMode::Dsr;
    ServiceIndexAndTableCounts {
        service_index_count: variants,
        lookup_table_count: variants + usize::from(has_dsr_table),
    }
}
