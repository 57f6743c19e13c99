//! Finds the changes of endpoints that a node has missed because its agent is away. Its maps are frozen, and
//! its programs keep forwarding by them.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    net::{IpAddr, SocketAddr},
    time::{Duration, Instant},
};

use lb_common::{ForwardingMode, Protocol};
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
    /// The endpoints on absent peers of each service in mode `dsr` whose endpoints there have changed. The
    /// peer would drop the packets for a new pod, or send them to an old one.
    pub(crate) unknown_endpoints: BTreeSet<SocketAddr>,
    /// Pairs of a VIP and an absent peer that may send its datagrams to a removed endpoint.
    pub(crate) stale_relays: Vec<(IpAddr, String)>,
}

impl MissedChanges {
    /// Records the current `services` and the peers whose agents are `absent`, and finds what those have
    /// missed.
    pub(crate) fn update(&mut self, services: &Services, absent: &BTreeSet<&String>) {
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
        self.unknown_endpoints.clear();
        self.stale_relays.clear();
        for &peer in absent {
            let last_seen = self.last_seen_by_absent_peer.entry(peer.clone());
            let last_seen = last_seen.or_insert_with(|| seen_by_all.clone());
            for name in services.diff_keys(last_seen) {
                let (current, old) = (services.get(name), last_seen.get(name));
                let on_peer = list_dsr_endpoints(current, peer);
                if on_peer != list_dsr_endpoints(old, peer) {
                    self.unknown_endpoints.extend(on_peer);
                }
                if let Some((current, old)) = current.zip(old)
                    && current.protocol() == Some(Protocol::Udp)
                    && old
                        .endpoints
                        .keys()
                        .any(|address| !current.endpoints.contains_key(address))
                {
                    let vips = current.frontends.iter().map(|frontend| frontend.addr.ip());
                    self.stale_relays
                        .extend(vips.map(|vip| (vip, peer.clone())));
                }
            }
        }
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
