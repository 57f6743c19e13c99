//! Admission: decides which Services are served, and with which table sizes, before anything is
//! built for them.
//!
//! Services are admitted one by one, oldest first, and each is judged only against those before it.
//! A new Service therefore changes nothing for the existing ones, and an existing one can grow at
//! the expense of the newest. The result depends only on the desired state, not on the node or on
//! the maps' contents, so it is the same on every node and after a restart.

mod budget;
mod tables;

use std::collections::{BTreeMap, BTreeSet, HashSet};

use ipnet::IpNet;
use lb_model::{
    DesiredState, Frontend, LoadBalancerName, MAX_INCREMENTAL_CHANGES, Service, ServiceName,
    ServiceSize,
};

use self::{
    budget::{MapEntryBudget, MapEntryDemand},
    tables::LookupTableSizePlan,
};

/// The ports of one Service.
type Ports<'a> = [(&'a ServiceName, &'a Service)];

/// The result of deciding which Services of a desired state fit into the BPF maps, and with which lookup
/// table sizes.
#[derive(Clone, Debug, Default)]
pub struct Admission {
    /// The state to serve. It lacks the ports of the Services in
    /// [`DesiredState::refused_services`], and has the table sizes that fit.
    pub admitted: DesiredState,
    /// The names of the Services that are served, but not as requested, each with a message.
    pub warnings: BTreeSet<(String, String)>,
    /// The desired state before admission. The next desired state is compared with it to find the
    /// changes.
    requested: DesiredState,
    /// The networks that external IPs must be in. Empty allows all.
    allowed_external_ips: Vec<IpNet>,
    /// The map entries that the admitted Services need in total. `None` if a shortage of entries affected
    /// any decision, so that every change needs a full admission.
    used_map_entries_if_all_services_fit: Option<MapEntryDemand>,
    /// The frontends of the admitted Services.
    taken_frontends: HashSet<Frontend>,
}

impl Admission {
    /// Admits the Services of `requested`, which must already have their addresses. External IPs
    /// outside `allowed_external_ips` are not served, unless that list is empty.
    pub fn new(requested: &DesiredState, allowed_external_ips: &[IpNet]) -> Self {
        let mut admission = Self {
            admitted: requested.clone(),
            requested: requested.clone(),
            allowed_external_ips: allowed_external_ips.to_vec(),
            ..Self::default()
        };
        admission.remove_forbidden_external_ips();
        let candidates = admission.admitted.services.clone();
        let mut budget = MapEntryBudget::new(candidates.values());
        for (owner, ports) in group_ports_by_service_oldest_first(candidates.iter()) {
            match admit_service(&ports, &mut budget, &mut admission.taken_frontends) {
                Ok(plan) => admission.apply_lookup_table_size_plan(owner, &ports, plan),
                Err(reason) => admission.refuse_service(owner, &ports, reason),
            }
        }
        admission.used_map_entries_if_all_services_fit =
            budget.into_used_entries_if_all_services_fit();
        admission
    }

    /// Updates the admission for a new desired state, with the same result as [`Self::new`].
    pub fn update_desired_state(&mut self, requested: &DesiredState) {
        if self.try_update_incrementally(requested).is_none() {
            *self = Self::new(requested, &self.allowed_external_ips);
        }
    }

    /// Applies the changed Services of `requested` without visiting the others. Returns `None` if the change
    /// could affect any admission decision, and the admission must then be replaced.
    fn try_update_incrementally(&mut self, requested: &DesiredState) -> Option<()> {
        let mut total = self.used_map_entries_if_all_services_fit?;
        let changed: Vec<_> = requested
            .services
            .diff_keys(&self.requested.services)
            .collect();
        if changed.len() > MAX_INCREMENTAL_CHANGES
            || requested.refused_services != self.requested.refused_services
        {
            return None;
        }
        for name in &changed {
            let versions = [&self.requested, requested].map(|state| state.services.get(name));
            if Service::differ_only_in_endpoints(versions) {
                continue;
            }
            // The sizes of Maglev tables depend on each other, and a refused Service may get a frontend.
            let needs_judgement = |port: &Service| {
                let mut external = port.external_ip_frontends.iter();
                port.algorithm.is_hash_based()
                    || external.any(|frontend| is_forbidden(frontend, &self.allowed_external_ips))
            };
            if versions.into_iter().flatten().any(needs_judgement)
                || self.admitted.refused_services != requested.refused_services
            {
                return None;
            }
            let [released, claimed] = versions.map(|port| {
                port.into_iter()
                    .flat_map(Service::frontends_except_node_port)
            });
            for frontend in released {
                self.taken_frontends.remove(frontend);
            }
            for frontend in claimed {
                self.taken_frontends.insert(*frontend).then_some(())?;
            }
        }
        let owners: BTreeSet<&str> = changed
            .iter()
            .map(|name| name.service_or_gateway_name())
            .collect();
        for owner in owners {
            let old_ports: Vec<_> = self.requested.ports_of_service_or_gateway(owner).collect();
            let new_ports: Vec<_> = requested.ports_of_service_or_gateway(owner).collect();
            let is_served_as_requested = self
                .admitted
                .ports_of_service_or_gateway(owner)
                .eq(old_ports.iter().copied());
            let new_demand = MapEntryDemand::new(&new_ports, LookupTableSizePlan::AS_REQUESTED);
            if !is_served_as_requested
                || count_service_map_entries(&new_ports)
                    .check_limits()
                    .is_err()
                || new_demand.exceeds_max_slots_per_service()
            {
                return None;
            }
            total = total.replace_service_demand(
                MapEntryDemand::new(&old_ports, LookupTableSizePlan::AS_REQUESTED),
                new_demand,
            );
        }
        if total.uses_reserve_for_small_services() {
            return None;
        }
        for name in changed {
            self.admitted
                .services
                .copy_entry_from(name, &requested.services);
        }
        self.admitted = DesiredState {
            services: std::mem::take(&mut self.admitted.services),
            refused_services: std::mem::take(&mut self.admitted.refused_services),
            ..requested.clone()
        };
        self.requested = requested.clone();
        self.used_map_entries_if_all_services_fit = Some(total);
        Some(())
    }

    fn remove_forbidden_external_ips(&mut self) {
        let is_forbidden = |frontend: &Frontend| is_forbidden(frontend, &self.allowed_external_ips);
        let mut forbidden_by_owner: BTreeMap<String, BTreeSet<_>> = BTreeMap::new();
        self.admitted.services.update_where(
            |_, port| port.external_ip_frontends.iter().any(is_forbidden),
            |name, port| {
                let removed = port.external_ip_frontends.extract_if(.., is_forbidden);
                let forbidden = forbidden_by_owner
                    .entry(name.service_or_gateway_name().to_owned())
                    .or_default();
                forbidden.extend(removed.map(|frontend| frontend.addr.ip()));
            },
        );
        for (owner, forbidden) in forbidden_by_owner {
            let Some(first) = forbidden.first() else {
                continue;
            };
            let subject = match forbidden.len() - 1 {
                0 => format!("external IP {first} is"),
                more => format!("external IPs {first} and {more} more are"),
            };
            let message = format!(
                "{owner}: {subject} not served, because --allowed-external-ips does not allow it; \
                 use an allowed address, or add the network to that option"
            );
            self.warnings.insert((owner, message));
        }
    }

    fn apply_lookup_table_size_plan(
        &mut self,
        owner: &str,
        ports: &Ports<'_>,
        plan: LookupTableSizePlan,
    ) {
        for &(name, port) in ports {
            let settings = plan.select_settings(port);
            if settings.differ_from(port)
                && let Some(admitted) = self.admitted.services.get_mut(name)
            {
                if let Some(effect) = settings.describe_balancing_degradation(port) {
                    let message = format!(
                        "{owner} {effect}, because there is no room for larger slot tables; use \
                         fewer ports, or remove other Services"
                    );
                    self.warnings.insert((owner.to_owned(), message));
                }
                settings.apply_to(admitted);
            }
        }
    }

    fn refuse_service(&mut self, owner: &str, ports: &Ports<'_>, reason: String) {
        for (name, _) in ports {
            self.admitted.services.remove(name);
        }
        let owner = LoadBalancerName(owner.to_owned());
        self.admitted.refused_services.insert(owner, reason);
    }

    /// Returns each refused Service with a message that gives the cause and the remedy.
    pub fn list_refusals(&self) -> impl Iterator<Item = (&LoadBalancerName, String)> {
        let refused = self.admitted.refused_services.iter();
        refused.map(|(name, reason)| (name, format!("{name} is not served: {reason}")))
    }
}

/// Returns whether the frontend on an external IP is outside the `allowed` networks. An empty list allows all.
fn is_forbidden(frontend: &Frontend, allowed: &[IpNet]) -> bool {
    !allowed.is_empty()
        && !allowed
            .iter()
            .any(|network| network.contains(&frontend.addr.ip()))
}

/// Groups ports by their Service, and sorts the Services oldest first. Among Services of equal or
/// unknown age, the one with fewer ports, and then with fewer frontends, comes first. The number of
/// endpoints is ignored, so that scaling a Service does not change the order.
fn group_ports_by_service_oldest_first<'a>(
    ports: impl Iterator<Item = (&'a ServiceName, &'a Service)>,
) -> Vec<(&'a str, Vec<(&'a ServiceName, &'a Service)>)> {
    let mut by_owner: BTreeMap<&str, Vec<_>> = BTreeMap::new();
    for (name, port) in ports {
        by_owner
            .entry(name.service_or_gateway_name())
            .or_default()
            .push((name, port));
    }
    let mut services: Vec<_> = by_owner.into_iter().collect();
    services.sort_by_cached_key(|(_, ports)| {
        let age = ports.first().map(|(_, port)| port.creation_time_sort_key());
        (
            age,
            ports.len(),
            count_service_map_entries(ports).frontend_count,
        )
    });
    services
}

fn count_service_map_entries(ports: &Ports<'_>) -> ServiceSize {
    let mut size = ServiceSize::default();
    for (_, port) in ports {
        size.frontend_count += port.frontends_except_node_port().count();
        size.backend_count += port.endpoints.len();
        size.source_range_count += port.source_ranges.len();
    }
    size
}

/// Reserves the BPF map entries and the frontends that a Service needs. Returns the largest lookup table
/// sizes that fit, or the reason why the Service is refused.
fn admit_service(
    ports: &Ports<'_>,
    budget: &mut MapEntryBudget,
    taken_frontends: &mut HashSet<Frontend>,
) -> Result<LookupTableSizePlan, String> {
    count_service_map_entries(ports).check_limits()?;
    // The source and address allocation resolve conflicts. One that they miss would fail the
    // compile for all Services.
    let mut frontends = HashSet::new();
    for (_, port) in ports {
        let distinct: BTreeSet<_> = port.frontends_except_node_port().collect();
        for frontend in distinct {
            if taken_frontends.contains(frontend) || !frontends.insert(*frontend) {
                return Err(format!(
                    "frontend {frontend} is already in use; give it another address or port"
                ));
            }
        }
    }
    let plan = budget.reserve_entries(ports).map_err(|resource| {
        format!(
            "the maps have no room for its {resource}, because older Services use it; make it \
             smaller, or remove other Services"
        )
    })?;
    taken_frontends.extend(frontends);
    Ok(plan)
}

#[cfg(test)]
mod tests;
