//! Counts the endpoints at each IP address.

use std::{collections::BTreeMap, net::IpAddr};

use super::{Endpoint, PersistentMap, Service, ServiceName};

/// The number of service endpoints at each IP address. The counts are updated incrementally,
/// because scanning all endpoints would take longer than the rest of handling a single change.
#[derive(Debug)]
pub struct EndpointCounts {
    filter: fn(&Endpoint) -> bool,
    /// The services that the counts currently reflect.
    counted_services: PersistentMap<ServiceName, Service>,
    count_by_ip: BTreeMap<IpAddr, usize>,
}

impl EndpointCounts {
    /// Creates empty counts that include only endpoints for which `filter` returns true.
    pub fn with_filter(filter: fn(&Endpoint) -> bool) -> Self {
        Self {
            filter,
            counted_services: PersistentMap::default(),
            count_by_ip: BTreeMap::new(),
        }
    }

    /// Updates the counts to reflect `services`, visiting only the services that changed.
    pub fn update(&mut self, services: &PersistentMap<ServiceName, Service>) {
        let empty_service = Service::default();
        for (new_service, old_service) in services.diff_values(&self.counted_services) {
            let (new_service, old_service) = (
                new_service.unwrap_or(&empty_service),
                old_service.unwrap_or(&empty_service),
            );
            for (addr, new_endpoint, old_endpoint) in new_service.diff_endpoints(old_service) {
                let count = self.count_by_ip.entry(addr.ip()).or_default();
                *count += usize::from(new_endpoint.is_some_and(self.filter));
                *count = count.saturating_sub(old_endpoint.is_some_and(self.filter).into());
                if *count == 0 {
                    self.count_by_ip.remove(&addr.ip());
                }
            }
        }
        self.counted_services.clone_from(services);
    }

    /// Returns the number of endpoints at `ip`.
    pub fn count_at_ip(&self, ip: IpAddr) -> usize {
        self.count_by_ip.get(&ip).copied().unwrap_or_default()
    }

    /// Returns the addresses that have at least one endpoint, in ascending order.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.count_by_ip.keys().copied()
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::*;

    /// Builds a service from pods given as (last address byte, port). Only the pods in `with_node`
    /// have a node name.
    fn service_with_pods(without_node: &[(u8, u16)], with_node: &[(u8, u16)]) -> Service {
        let endpoint = |node: Option<&str>| Endpoint {
            node: node.map(str::to_owned),
            ..Endpoint::default()
        };
        let pod_addr = |&(last, port): &(u8, u16)| SocketAddr::from(([10, 0, 0, last], port));
        let endpoints_without_node = without_node
            .iter()
            .map(|pod| (pod_addr(pod), endpoint(None)));
        let endpoints_with_node = with_node
            .iter()
            .map(|pod| (pod_addr(pod), endpoint(Some("nuc02"))));
        Service {
            endpoints: endpoints_without_node.chain(endpoints_with_node).collect(),
            ..Service::default()
        }
    }

    #[test]
    fn counts_track_added_changed_and_removed_endpoints() {
        let name = |name: &str| ServiceName(name.to_owned());
        let mut counts = EndpointCounts::with_filter(|endpoint| endpoint.node.is_none());
        let mut update_and_list =
            |services: &PersistentMap<ServiceName, Service>| -> Vec<(u8, usize)> {
                counts.update(services);
                (0..=255)
                    .map(|last| (last, counts.count_at_ip([10, 0, 0, last].into())))
                    .filter(|(_, count)| *count > 0)
                    .collect()
            };
        let mut services = PersistentMap::from([
            (
                name("a"),
                service_with_pods(&[(1, 80), (1, 81), (2, 80)], &[(9, 80)]),
            ),
            (name("b"), service_with_pods(&[(2, 80), (3, 80)], &[])),
        ]);
        let initial_counts = [(1, 2), (2, 2), (3, 1)];
        assert_eq!(update_and_list(&services), initial_counts);
        assert_eq!(update_and_list(&services), initial_counts, "counted once");
        services.insert(name("a"), service_with_pods(&[(1, 81)], &[(2, 80)]));
        assert_eq!(update_and_list(&services), [(1, 1), (2, 1), (3, 1)]);
        services.remove(&name("b"));
        services.insert(name("c"), service_with_pods(&[(4, 80)], &[(1, 81)]));
        assert_eq!(update_and_list(&services), [(1, 1), (4, 1)]);
        services.insert(name("a"), service_with_pods(&[], &[(1, 81)]));
        assert_eq!(update_and_list(&services), [(4, 1)]);
        assert!(update_and_list(&PersistentMap::default()).is_empty());
    }
}
