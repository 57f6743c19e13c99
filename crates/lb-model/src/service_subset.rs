//! An incrementally updated list of the services that satisfy a predicate.

use super::{PersistentMap, Service, ServiceName};

/// An incrementally updated list of the services that satisfy a predicate. Most features concern few
/// services, and searching all services for them would take longer than the rest of handling a change.
#[derive(Clone, Debug)]
pub struct ServiceSubset {
    predicate: fn(&Service) -> bool,
    /// All services as of the last update. The next update compares with them to find the changed ones.
    services_at_last_update: PersistentMap<ServiceName, Service>,
    matching: PersistentMap<ServiceName, Service>,
}

impl ServiceSubset {
    /// Creates an empty subset of the services for which `predicate` returns true.
    pub fn with_predicate(predicate: fn(&Service) -> bool) -> Self {
        Self {
            predicate,
            services_at_last_update: PersistentMap::default(),
            matching: PersistentMap::default(),
        }
    }

    /// Updates the subset to reflect `services`, visiting only the services that changed.
    pub fn update(&mut self, services: &PersistentMap<ServiceName, Service>) {
        for name in services.diff_keys(&self.services_at_last_update) {
            match services.get(name).is_some_and(self.predicate) {
                true => self.matching.copy_entry_from(name, services),
                false => drop(self.matching.remove(name)),
            }
        }
        self.services_at_last_update.clone_from(services);
    }

    /// Iterates over the matching services in the order of their names.
    pub fn iter(&self) -> impl Iterator<Item = (&ServiceName, &Service)> {
        self.matching.iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_subset_follows_added_changed_and_removed_services() {
        let has_port = |service: &Service| service.health_check_node_port.is_some();
        let mut subset = ServiceSubset::with_predicate(has_port);
        let mut services = PersistentMap::default();
        // Each step sets the port of a service, or removes the service.
        for (name, port) in [
            ("a", Some(Some(1))),
            ("b", Some(None)),
            ("b", Some(Some(2))),
            ("a", Some(Some(3))),
            ("b", Some(None)),
            ("a", None),
        ] {
            let name = ServiceName(name.to_owned());
            let service = port.map(|health_check_node_port| Service {
                health_check_node_port,
                ..Service::default()
            });
            match service {
                Some(service) => services.insert(name, service),
                None => services.remove(&name),
            };
            subset.update(&services);
            let expected = services.iter().filter(|(_, service)| has_port(service));
            assert!(subset.iter().eq(expected));
        }
    }
}
