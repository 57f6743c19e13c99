//! Keeps the removed endpoints of the services with `gone_flows: leave`, until their connections have
//! ended. Such an endpoint stays in its service as one that takes no new flows.
//!
//! The configured endpoints of these services are saved too, so that an agent notices the removals that
//! happened before it started.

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
use lb_node::compile;

use crate::agent::{persist::FinishableEndpoint, state_writer::StateStore};

/// The endpoints whose connections may finish.
pub(crate) struct FinishingEndpoints {
    endpoints_by_service: BTreeMap<ServiceName, BTreeMap<SocketAddr, KnownEndpoint>>,
    /// The services at the last call of [`Self::record_endpoints`].
    recorded_services: PersistentMap<ServiceName, Service>,
    /// The time for which an endpoint stays even without a flow entry. Its stateless flows get one during
    /// the drain window, and another node may hand over its connections.
    min_lifetime: Duration,
}

struct KnownEndpoint {
    node: Option<String>,
    /// `None` while the endpoint is configured.
    removed_at: Option<Instant>,
}

impl FinishingEndpoints {
    /// Creates the state with the endpoints that the previous agent has saved.
    pub(super) fn new(store: &StateStore, drain_window: Duration) -> Self {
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
            min_lifetime: drain_window,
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
            (configured.services.get(name)).filter(|service| lets_finish(service))
        };
        let changed = self.recorded_services.diff_keys(&configured.services);
        for name in changed.filter(|name| find_service(name).is_some()) {
            self.endpoints_by_service.entry(name.clone()).or_default();
        }
        self.recorded_services = configured.services.clone();
        self.endpoints_by_service.retain(|name, known| {
            let service = find_service(name);
            service
                .inspect(|service| update_known_endpoints(known, service, node_facts))
                .is_some()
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
    for (&address, endpoint) in service.endpoints.iter() {
        // The routes are looked up only for the configured endpoints.
        let node = match compile::is_on_this_node(address, endpoint, node_facts) {
            true => Some(node_facts.node_name.clone()),
            false => endpoint.node.clone(),
        };
        let removed_at = None;
        known.insert(address, KnownEndpoint { node, removed_at });
    }
}

fn lets_finish(service: &Service) -> bool {
    service.lets_removed_endpoints_finish == Some(true) && service.protocol() == Some(Protocol::Tcp)
}
