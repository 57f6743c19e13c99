//! Keeps the removed endpoints of the services with `gone_flows: leave`, until their connections have
//! ended. Such an endpoint stays in its service as one that takes no new flows.
//!
//! The configured endpoints of these services are saved too, so that an agent notices the removals that
//! happened before it started.
//!
//! A ready pod that a selector or a route drops is kept by default. In a cluster that is every pod that
//! leaves while it is ready, because one that is deleted terminates first. In manifests, removing an
//! endpoint from its slice is the way to say that it is gone, so only a route's change counts.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    time::{Duration, Instant},
};

use lb_common::Protocol;
use lb_model::{
    DesiredState, Endpoint, EndpointCondition, MAX_BACKENDS_PER_SERVICE, NodeFacts, PersistentMap,
    Service, ServiceName,
};
use lb_source::ConfigSource;

use crate::{
    options::Options,
    state::{persist::FinishableEndpoint, state_writer::StateStore},
};

/// The endpoints whose connections may finish.
pub(crate) struct FinishingEndpoints {
    endpoints_by_service: BTreeMap<ServiceName, BTreeMap<SocketAddr, KnownEndpoint>>,
    /// The services at the last call of [`Self::record_endpoints`].
    recorded_services: PersistentMap<ServiceName, Service>,
    /// The time for which an endpoint stays even without a flow entry. Its stateless flows get one during
    /// the drain window, and another node may hand over its connections.
    min_lifetime: Duration,
    /// Whether the services that have no setting keep the pods that leave while they are ready.
    keeps_ready_pods: bool,
    is_in_cluster: bool,
}

struct KnownEndpoint {
    node: Option<String>,
    /// `None` while the endpoint is configured.
    removed_at: Option<Instant>,
}

impl FinishingEndpoints {
    /// Creates the state with the endpoints that the previous agent has saved.
    pub(super) fn new(store: &StateStore, options: &Options) -> Self {
        let mut endpoints_by_service: BTreeMap<_, BTreeMap<_, _>> = BTreeMap::new();
        for saved in store.state().finishable_endpoints.clone() {
            let known = KnownEndpoint {
                node: saved.node,
                removed_at: None,
            };
            (endpoints_by_service.entry(saved.service).or_default()).insert(saved.endpoint, known);
        }
        Self {
            endpoints_by_service,
            recorded_services: PersistentMap::default(),
            min_lifetime: options.datapath.connection_drain_period,
            keeps_ready_pods: !options.is_removed_backend_policy_set,
            is_in_cluster: matches!(options.config_source, ConfigSource::Cluster(_)),
        }
    }

    /// Records the endpoints of the services that let them finish, and the time at which one has left.
    pub(super) fn record_endpoints(
        &mut self,
        configured: &DesiredState,
        node_facts: &NodeFacts,
        store: &mut StateStore,
    ) {
        let find_service = |name: &ServiceName| {
            (configured.services.get(name)).filter(|service| {
                let can_drop_ready_pods = self.is_in_cluster || service.is_gateway_listener;
                (service.lets_removed_endpoints_finish)
                    .unwrap_or(self.keeps_ready_pods && can_drop_ready_pods)
                    && service.protocol() == Some(Protocol::Tcp)
            })
        };
        let changed = self.recorded_services.diff_keys(&configured.services);
        for (name, service) in changed.filter_map(|name| Some((name, find_service(name)?))) {
            let known = self.endpoints_by_service.entry(name.clone()).or_default();
            if let Some(previous) = self.recorded_services.get(name)
                && !keeps_every_endpoint(service)
                && (self.is_in_cluster
                    || !previous.route_backends.is_subset(&service.route_backends))
            {
                known.extend(list_dropped_ready_pods(previous, service));
            }
        }
        self.recorded_services = configured.services.clone();
        self.endpoints_by_service.retain(|name, known| {
            find_service(name).is_some_and(|service| {
                update_known_endpoints(known, service, node_facts);
                !known.is_empty()
            })
        });
        self.save_if_changed(store);
    }

    /// Puts the finishing endpoints back into their services.
    pub(super) fn add_to_services(&self, desired: &mut DesiredState) {
        for (name, address, known) in self
            .list_known()
            .filter(|(.., known)| known.removed_at.is_some())
        {
            if let Some(service) = desired.services.get_mut(name) {
                service
                    .endpoints
                    .entry(address)
                    .or_insert_with(|| Endpoint {
                        weight: 0,
                        condition: EndpointCondition::Unhealthy,
                        node: known.node.clone(),
                        ..Endpoint::default()
                    });
            }
        }
    }

    pub(super) fn list_ips_without_node_name(&self) -> BTreeSet<IpAddr> {
        let unnamed = self.list_known().filter(|(.., known)| known.node.is_none());
        unnamed.map(|(_, address, _)| address.ip()).collect()
    }

    pub(super) fn contains(&self, service: &ServiceName, endpoint: SocketAddr) -> bool {
        let known = (self.endpoints_by_service.get(service)).and_then(|known| known.get(&endpoint));
        known.is_some_and(|known| known.removed_at.is_some())
    }

    /// Returns whether an endpoint stays only if it has connections.
    pub(crate) fn may_any_have_finished(&self) -> bool {
        let mut times = self.list_known().filter_map(|(.., known)| known.removed_at);
        times.any(|removed_at| removed_at.elapsed() >= self.min_lifetime)
    }

    /// Forgets the endpoints that a search of the flow table at `searched_at` has not found `in_use`.
    /// Returns whether there were any.
    pub(crate) fn forget_finished(
        &mut self,
        in_use: &BTreeSet<(ServiceName, SocketAddr)>,
        searched_at: Instant,
        store: &mut StateStore,
    ) -> bool {
        for (name, known) in &mut self.endpoints_by_service {
            known.retain(|&address, known| {
                (known.removed_at).is_none_or(|time| searched_at < time + self.min_lifetime)
                    || in_use.contains(&(name.clone(), address))
            });
        }
        self.save_if_changed(store)
    }

    fn list_known(&self) -> impl Iterator<Item = (&ServiceName, SocketAddr, &KnownEndpoint)> {
        let services = self.endpoints_by_service.iter();
        services.flat_map(|(name, known)| {
            known
                .iter()
                .map(move |(&address, known)| (name, address, known))
        })
    }

    /// Saves the endpoints for the next agent. Returns whether they have changed.
    fn save_if_changed(&self, store: &mut StateStore) -> bool {
        let endpoints = self
            .list_known()
            .map(|(name, endpoint, known)| FinishableEndpoint {
                service: name.clone(),
                endpoint,
                node: known.node.clone(),
            });
        let endpoints = Vec::from_iter(endpoints);
        let has_changed = endpoints != store.state().finishable_endpoints;
        if has_changed {
            store.edit_and_save(|state| state.finishable_endpoints = endpoints);
        }
        has_changed
    }
}

fn update_known_endpoints(
    known: &mut BTreeMap<SocketAddr, KnownEndpoint>,
    service: &Service,
    node_facts: &NodeFacts,
) {
    // Removed endpoints must not use up the backends that new ones need.
    let mut room = 0..MAX_BACKENDS_PER_SERVICE.saturating_sub(service.endpoints.len());
    known.retain(|address, known| {
        known.removed_at.get_or_insert_with(Instant::now);
        !service.endpoints.contains_key(address) && room.next().is_some()
    });
    if !keeps_every_endpoint(service) {
        return;
    }
    for (&address, endpoint) in service.endpoints.iter() {
        // The routes are looked up only for the configured endpoints.
        let node = match lb_compile::is_on_this_node(address, endpoint, node_facts) {
            true => Some(node_facts.node_name.clone()),
            false => endpoint.node.clone(),
        };
        let removed_at = None;
        known.insert(address, KnownEndpoint { node, removed_at });
    }
}

fn keeps_every_endpoint(service: &Service) -> bool {
    service.lets_removed_endpoints_finish == Some(true)
}

/// Returns the ready pods of `previous` that `service` lacks. An endpoint without a node is no pod: a dead API
/// server, for example, is ready until it is removed.
fn list_dropped_ready_pods(
    previous: &Service,
    service: &Service,
) -> impl Iterator<Item = (SocketAddr, KnownEndpoint)> {
    let dropped = previous.endpoints.iter().filter(|(address, endpoint)| {
        endpoint.condition == EndpointCondition::Ready
            && endpoint.node.is_some()
            && !service.endpoints.contains_key(address)
    });
    dropped.map(|(&address, endpoint)| {
        (
            address,
            KnownEndpoint {
                node: endpoint.node.clone(),
                removed_at: None,
            },
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_pod_that_leaves_while_it_is_ready_is_kept_by_default() {
        use EndpointCondition::{Draining, Ready, Unhealthy};
        let endpoints = [
            (Ready, true),
            (Ready, true),
            (Ready, false),
            (Draining, true),
            (Unhealthy, true),
        ];
        let endpoints = (1..).zip(endpoints).map(|(port, (condition, is_pod))| {
            let node = is_pod.then(|| "nuc01".to_owned());
            (
                SocketAddr::from(([10, 0, 0, 1], port)),
                Endpoint {
                    condition,
                    node,
                    ..Endpoint::default()
                },
            )
        });
        let [previous, service] = [5, 1].map(|count| Service {
            endpoints: endpoints.clone().take(count).collect(),
            ..Service::default()
        });
        let dropped = list_dropped_ready_pods(&previous, &service);
        assert_eq!(
            Vec::from_iter(dropped.map(|(address, _)| address.port())),
            [2]
        );
    }
}
