//! Plans the settings that the BPF program's route lookups need where IP forwarding is off, so that backends on other
//! machines work as they do behind a proxy. Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

use lb_common::Family;
use lb_datapath::{HostFailure, HostPart, HostSetting};
use lb_linux::net::{Link, RouteKind};

use super::backend_routes::BackendRoutes;

/// The name of the interface that the program names in place of one without forwarding.
pub(crate) const LOOPBACK: &str = "lo";

/// The state of the route lookups for packets that arrive on an interface without forwarding.
#[derive(Default)]
pub(crate) struct RouteLookups {
    /// The interfaces with programs that do not forward a family, each with its parent device.
    without_forwarding: BTreeMap<(u32, Family), Option<u32>>,
    /// The interfaces whose packets would escape their rules or their VRF, if the loopback interface stood in.
    with_own_routing: BTreeSet<(u32, Family)>,
    families_of_services: BTreeSet<Family>,
    has_remote_backends: bool,
    /// The outcome of turning on forwarding for the loopback interface, for each family that the last plan has had.
    outcomes: BTreeMap<Family, Result<(), String>>,
}

impl RouteLookups {
    /// Records the interfaces with programs that are `without_forwarding`, and the services' needs.
    pub(super) fn follow_network<'a>(
        &mut self,
        without_forwarding: impl Iterator<Item = (&'a Link, Family)>,
        with_own_routing: &BTreeSet<(u32, Family)>,
        routes: &BackendRoutes,
    ) {
        self.without_forwarding = without_forwarding
            .map(|(link, family)| ((link.index, family), link.parent))
            .collect();
        self.with_own_routing.clone_from(with_own_routing);
        self.families_of_services = routes.list_families();
        let mut groups = routes.backends_grouped_by_route.iter();
        self.has_remote_backends = groups.any(|group| group.route.kind == RouteKind::Unicast);
    }

    /// Returns the settings for the families of the services, and for those of the on-link peers, which get the packets of
    /// both families by DSR.
    pub(super) fn plan_settings(
        &self,
        families_of_peers: &BTreeSet<Family>,
    ) -> BTreeSet<HostSetting> {
        let families = &self.families_of_services | families_of_peers;
        let mut settings = BTreeSet::new();
        for (&(index, family), &parent) in &self.without_forwarding {
            if !families.contains(&family) || self.with_own_routing.contains(&(index, family)) {
                continue;
            }
            settings.insert(HostSetting::LoopbackForwarding(family));
            // LRO costs the host speed, so it goes only once packets can be forwarded.
            if self.has_remote_backends && self.outcomes.get(&family) == Some(&Ok(())) {
                let devices = [index].into_iter().chain(parent);
                settings.extend(devices.map(HostSetting::LroOff));
            }
        }
        settings
    }

    pub(super) fn record_outcome(
        &mut self,
        settings: &BTreeSet<HostSetting>,
        failures: &[HostFailure],
    ) {
        let outcomes = settings.iter().filter_map(|&setting| {
            let HostSetting::LoopbackForwarding(family) = setting else {
                return None;
            };
            let mut failures = failures.iter();
            let failure = failures.find(|failure| failure.part == HostPart::Setting(setting));
            Some((
                family,
                failure.map_or(Ok(()), |failure| Err(failure.message.clone())),
            ))
        });
        self.outcomes = outcomes.collect();
    }

    /// Returns the reason why packets of `family` need forwarding on the interface `index` to reach another
    /// machine, if they do.
    pub(crate) fn find_obstacle(&self, index: u32, family: Family) -> Option<&str> {
        self.without_forwarding.get(&(index, family))?;
        match self.with_own_routing.contains(&(index, family)) {
            true => Some("a routing rule or a VRF applies to that interface"),
            false => self
                .outcomes
                .get(&family)?
                .as_ref()
                .err()
                .map(String::as_str),
        }
    }
}
