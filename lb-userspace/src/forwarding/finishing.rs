//! Keeps the removed endpoints of the services with `gone_flows: leave`, until their connections have
//! ended. Such an endpoint stays in its service as one that takes no new flows.
//!
//! The configured endpoints of these services are saved too, so that an agent notices the removals that
//! happened before it started.
//!
//! That is the default for configuration files and flags, as with a reload of HAProxy. It is not with
//! `close_connections` or `--api-server`, whose clients must reconnect at once. It is also the default for
//! the endpoints without a node of a Service without a selector, as with kube-proxy.
//!
//! A ready pod that a selector or a route drops is kept by default too. In a cluster that is every pod that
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

type ByEndpoint<T> = BTreeMap<ServiceName, BTreeMap<SocketAddr, T>>;

/// The endpoints whose connections may finish. An edit visits only its own services.
pub(crate) struct FinishingEndpoints {
    /// The endpoints that would finish if they were removed, each with its node.
    configured: ByEndpoint<Option<String>>,
    removed: ByEndpoint<RemovedEndpoint>,
    /// The addresses that were on this node at the last call of [`Self::record_endpoints`].
    recorded_local_ips: BTreeSet<IpAddr>,
    /// The services at the last call of [`Self::record_endpoints`].
    recorded_services: PersistentMap<ServiceName, Service>,
    /// The time for which an endpoint stays even without a flow entry. Its stateless flows get one during
    /// the drain window, and another node may hand over its connections.
    min_lifetime: Duration,
    /// Whether the services that have no setting follow the defaults of their source, and not `--gone-flows`.
    uses_defaults: bool,
    /// Whether the services that have no setting keep every endpoint.
    leaves_by_default: bool,
    is_in_cluster: bool,
}

struct RemovedEndpoint {
    node: Option<String>,
    removed_at: Instant,
}

/// The removed endpoints that a service keeps.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Kept {
    all: bool,
    without_node: bool,
    ready_pods: bool,
}

impl FinishingEndpoints {
    /// Creates the state with the endpoints that the previous agent has saved.
    pub(super) fn new(store: &StateStore, options: &Options) -> Self {
        let mut configured = ByEndpoint::new();
        for saved in store.state().finishable_endpoints.clone() {
            (configured.entry(saved.service).or_default()).insert(saved.endpoint, saved.node);
        }
        Self {
            configured,
            removed: BTreeMap::new(),
            recorded_local_ips: BTreeSet::new(),
            recorded_services: PersistentMap::default(),
            min_lifetime: options.datapath.connection_drain_period,
            uses_defaults: !options.is_removed_backend_policy_set,
            leaves_by_default: !options.is_removed_backend_policy_set
                && options.config_source.is_plain()
                && !options.datapath.serves_api_server,
            is_in_cluster: matches!(options.config_source, ConfigSource::Cluster(_)),
        }
    }

    /// Records the endpoints of the services that let them finish, and the time at which one has left.
    pub(super) fn record_endpoints(
        &mut self,
        desired: &DesiredState,
        node_facts: &NodeFacts,
        store: &mut StateStore,
    ) {
        let changed = self.recorded_services.diff_keys(&desired.services);
        let mut changed = BTreeSet::from_iter(changed.cloned());
        let local_ips = &node_facts.host_addresses | &node_facts.local_endpoint_ips;
        if self.recorded_services.is_empty() || local_ips != self.recorded_local_ips {
            changed.extend(self.configured.keys().cloned());
        }
        let mut may_have_changed = false;
        for name in changed {
            let is_known = |this: &Self| {
                this.configured.contains_key(&name) || this.removed.contains_key(&name)
            };
            may_have_changed |= is_known(self);
            self.record_service(&name, desired.services.get(&name), node_facts);
            may_have_changed |= is_known(self);
        }
        (self.recorded_services, self.recorded_local_ips) = (desired.services.clone(), local_ips);
        if may_have_changed {
            self.save_if_changed(store);
        }
    }

    fn record_service(
        &mut self,
        name: &ServiceName,
        service: Option<&Service>,
        node_facts: &NodeFacts,
    ) {
        let mut candidates = self.configured.remove(name).unwrap_or_default();
        let mut removed = self.removed.remove(name).unwrap_or_default();
        let kept = service.map_or_else(Kept::default, |service| self.decide_kept(service));
        let Some(service) = service.filter(|_| kept != Kept::default()) else {
            return;
        };
        if let Some(previous) = self.recorded_services.get(name)
            && kept.ready_pods
            && (self.is_in_cluster || !previous.route_backends.is_subset(&service.route_backends))
        {
            candidates.extend(list_dropped_ready_pods(previous, service));
        }
        for (address, node) in candidates {
            let removed_at = Instant::now();
            removed
                .entry(address)
                .or_insert(RemovedEndpoint { node, removed_at });
        }
        // Removed endpoints must not use up the backends that new ones need.
        let mut room = 0..MAX_BACKENDS_PER_SERVICE.saturating_sub(service.endpoints.len());
        removed
            .retain(|address, _| !service.endpoints.contains_key(address) && room.next().is_some());
        let endpoints = service.endpoints.iter();
        let endpoints = endpoints
            .filter(|(_, endpoint)| kept.all || kept.without_node && endpoint.node.is_none());
        // The routes are looked up only for the configured endpoints.
        let configured = BTreeMap::from_iter(endpoints.map(|(&address, endpoint)| {
            match lb_compile::is_on_this_node(address, endpoint, node_facts) {
                true => (address, Some(node_facts.node_name.clone())),
                false => (address, endpoint.node.clone()),
            }
        }));
        self.configured
            .extend((!configured.is_empty()).then(|| (name.clone(), configured)));
        self.removed
            .extend((!removed.is_empty()).then(|| (name.clone(), removed)));
    }

    fn decide_kept(&self, service: &Service) -> Kept {
        let closes = service.closes_connections_when_unhealthy();
        match service.lets_removed_endpoints_finish {
            _ if service.protocol() != Some(Protocol::Tcp) => Kept::default(),
            Some(all) => Kept {
                all,
                ..Kept::default()
            },
            None => Kept {
                all: self.leaves_by_default && !closes,
                without_node: self.uses_defaults && service.has_endpoints_set_by_hand && !closes,
                ready_pods: self.uses_defaults
                    && (self.is_in_cluster || service.is_gateway_listener),
            },
        }
    }

    /// Puts the finishing endpoints back into their services.
    pub(super) fn add_to_services(&self, desired: &mut DesiredState) {
        for (name, address, removed) in list_endpoints(&self.removed) {
            if let Some(service) = desired.services.get_mut(name) {
                service
                    .endpoints
                    .entry(address)
                    .or_insert_with(|| Endpoint {
                        weight: 0,
                        condition: EndpointCondition::Unhealthy,
                        node: removed.node.clone(),
                        ..Endpoint::default()
                    });
            }
        }
    }

    pub(super) fn list_ips_without_node_name(&self) -> BTreeSet<IpAddr> {
        let unnamed = list_endpoints(&self.removed).filter(|(.., removed)| removed.node.is_none());
        unnamed.map(|(_, address, _)| address.ip()).collect()
    }

    pub(super) fn contains(&self, service: &ServiceName, endpoint: SocketAddr) -> bool {
        (self.removed.get(service)).is_some_and(|removed| removed.contains_key(&endpoint))
    }

    /// Returns whether an endpoint stays only if it has connections.
    pub(crate) fn may_any_have_finished(&self) -> bool {
        list_endpoints(&self.removed)
            .any(|(.., removed)| removed.removed_at.elapsed() >= self.min_lifetime)
    }

    /// Forgets the endpoints that a search of the flow table at `searched_at` has not found `in_use`.
    /// Returns whether there were any.
    pub(crate) fn forget_finished(
        &mut self,
        in_use: &BTreeSet<(ServiceName, SocketAddr)>,
        searched_at: Instant,
        store: &mut StateStore,
    ) -> bool {
        let count_before = list_endpoints(&self.removed).count();
        self.removed.retain(|name, removed| {
            removed.retain(|&address, removed| {
                searched_at < removed.removed_at + self.min_lifetime
                    || in_use.contains(&(name.clone(), address))
            });
            !removed.is_empty()
        });
        let has_changed = list_endpoints(&self.removed).count() != count_before;
        if has_changed {
            self.save_if_changed(store);
        }
        has_changed
    }

    /// Saves the endpoints for the next agent.
    fn save_if_changed(&self, store: &mut StateStore) {
        let removed = list_endpoints(&self.removed)
            .map(|(name, address, removed)| (name, address, &removed.node));
        let endpoints = list_endpoints(&self.configured).chain(removed);
        let endpoints =
            Vec::from_iter(endpoints.map(|(name, endpoint, node)| FinishableEndpoint {
                service: name.clone(),
                endpoint,
                node: node.clone(),
            }));
        if endpoints != store.state().finishable_endpoints {
            store.edit_and_save(|state| state.finishable_endpoints = endpoints);
        }
    }
}

fn list_endpoints<T>(
    by_endpoint: &ByEndpoint<T>,
) -> impl Iterator<Item = (&ServiceName, SocketAddr, &T)> {
    by_endpoint.iter().flat_map(|(name, endpoints)| {
        (endpoints.iter()).map(move |(&address, value)| (name, address, value))
    })
}

/// Returns the ready pods of `previous` that `service` lacks. An endpoint without a node is no pod: a dead API
/// server, for example, is ready until it is removed.
fn list_dropped_ready_pods(
    previous: &Service,
    service: &Service,
) -> impl Iterator<Item = (SocketAddr, Option<String>)> {
    let dropped = previous.endpoints.iter().filter(|(address, endpoint)| {
        endpoint.condition == EndpointCondition::Ready
            && endpoint.node.is_some()
            && !service.endpoints.contains_key(address)
    });
    dropped.map(|(&address, endpoint)| (address, endpoint.node.clone()))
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
