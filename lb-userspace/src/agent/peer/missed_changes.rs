//! Finds the endpoints that have changed while their node's agent was away.
//!
//! With DSR, the backend's node chooses among the local backends in its own maps. Without an agent it
//! would drop the packets for a new pod, or send them to an old one. Such endpoints are reached by NAT.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    net::SocketAddr,
    time::{Duration, Instant},
};

use lb_common::ForwardingMode;
use lb_model::{EndpointCondition, PersistentMap, Service, ServiceName};

type Services = PersistentMap<ServiceName, Service>;

/// Time for which an agent may have been gone when its absence is noticed.
const DETECTION_TIME: Duration = Duration::from_secs(2);

/// The services as each peer without an agent has last seen them.
#[derive(Debug, Default)]
pub(crate) struct MissedChanges {
    /// The versions of the services, oldest first, from the one that was current [`DETECTION_TIME`] ago.
    recent_versions: VecDeque<(Instant, Services)>,
    last_seen_by_absent_peer: BTreeMap<String, Services>,
}

impl MissedChanges {
    /// Records the current `services` and the peers whose agents are `absent`. Returns the endpoints on
    /// those peers of each service in mode `dsr` whose endpoints there have changed meanwhile.
    pub(crate) fn find_unknown_endpoints(
        &mut self,
        services: &Services,
        absent: &BTreeSet<&String>,
    ) -> BTreeSet<SocketAddr> {
        let (now, versions) = (Instant::now(), &mut self.recent_versions);
        versions.push_back((now, services.clone()));
        while versions
            .get(1)
            .is_some_and(|(time, _)| now - *time >= DETECTION_TIME)
        {
            versions.pop_front();
        }
        let seen_by_all = versions.front().map_or(services, |(_, version)| version);
        self.last_seen_by_absent_peer
            .retain(|peer, _| absent.contains(peer));
        let mut unknown = BTreeSet::new();
        for &peer in absent {
            let last_seen = self.last_seen_by_absent_peer.entry(peer.clone());
            let last_seen = last_seen.or_insert_with(|| seen_by_all.clone());
            for name in services.diff_keys(last_seen) {
                let current = list_dsr_endpoints(services.get(name), peer);
                if current != list_dsr_endpoints(last_seen.get(name), peer) {
                    unknown.extend(current);
                }
            }
        }
        unknown
    }
}

/// Returns the serving endpoints of `service` on `node`, or none unless its mode is `dsr`.
fn list_dsr_endpoints(service: Option<&Service>, node: &str) -> Vec<SocketAddr> {
    let service = service.filter(|service| service.remote_forwarding_mode == ForwardingMode::Dsr);
    let endpoints = service.into_iter().flat_map(|service| &service.endpoints);
    let serving = endpoints.filter(|(_, endpoint)| {
        endpoint.node.as_deref() == Some(node) && endpoint.condition != EndpointCondition::Unhealthy
    });
    serving.map(|(address, _)| *address).collect()
}
