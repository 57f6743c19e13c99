//! Finds the endpoint changes that a peer has missed while its agent is not running. That peer's BPF
//! programs keep forwarding packets, using maps that are no longer updated.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    net::{IpAddr, SocketAddr},
    time::{Duration, Instant},
};

use lb_common::{ForwardingMode, Protocol};
use lb_model::{EndpointCondition, PersistentMap, Service, ServiceName};

type Services = PersistentMap<ServiceName, Service>;

/// The lower bound of the assumed delay between a peer's agent stopping and this node noticing it.
const MIN_DETECTION_TIME: Duration = Duration::from_secs(2);
/// The assumed delay between a peer's agent stopping and this node noticing it, in gossip heartbeat
/// intervals.
const DETECTION_HEARTBEATS: u32 = 4;

/// The endpoint changes that each peer has missed because its agent is not running.
#[derive(Debug)]
pub(crate) struct EndpointChangesMissedByPeers {
    absence_detection_time: Duration,
    /// Timestamped snapshots of all services, oldest first. The oldest is the snapshot that was current
    /// `absence_detection_time` ago.
    recent_service_snapshots: VecDeque<(Instant, Services)>,
    absent_peers: BTreeMap<String, AbsentPeer>,
}

#[derive(Debug, Default)]
struct AbsentPeer {
    /// The services as the peer's maps have them.
    last_applied_services: Services,
    /// The current endpoints on this peer, by service. Lists only the services in mode `dsr` whose
    /// endpoints on this peer have changed since its agent stopped.
    changed_dsr_endpoints: BTreeMap<ServiceName, Vec<SocketAddr>>,
    /// The VIPs of each UDP service that has lost an endpoint.
    udp_vips_with_removed_endpoints: BTreeMap<ServiceName, Vec<IpAddr>>,
}

impl EndpointChangesMissedByPeers {
    pub(crate) fn new(heartbeat_interval: Duration) -> Self {
        Self {
            absence_detection_time: MIN_DETECTION_TIME
                .max(DETECTION_HEARTBEATS * heartbeat_interval),
            recent_service_snapshots: VecDeque::new(),
            absent_peers: BTreeMap::new(),
        }
    }

    /// Records the current `services`, and updates the changes missed by the `absent` peers, whose
    /// agents are not running. Starts tracking a newly absent peer only if gossip has converged
    /// (`is_converged`).
    pub(crate) fn update(
        &mut self,
        services: &Services,
        absent: &BTreeSet<&String>,
        is_converged: bool,
    ) {
        self.absent_peers.retain(|name, _| absent.contains(name));
        if let Some((_, previous)) = self.recent_service_snapshots.back() {
            for (name, peer) in &mut self.absent_peers {
                peer.record_missed_endpoint_changes(name, services, previous);
            }
        }
        let (now, versions) = (Instant::now(), &mut self.recent_service_snapshots);
        versions.push_back((now, services.clone()));
        let is_old = |(time, _): &(Instant, _)| now - *time >= self.absence_detection_time;
        while versions.get(1).is_some_and(is_old) {
            versions.pop_front();
        }
        let seen_by_all = versions.front().map_or(services, |(_, version)| version);
        for &name in absent.iter().filter(|_| is_converged) {
            self.absent_peers.entry(name.clone()).or_insert_with(|| {
                let mut peer = AbsentPeer {
                    last_applied_services: seen_by_all.clone(),
                    ..AbsentPeer::default()
                };
                peer.record_missed_endpoint_changes(name, services, seen_by_all);
                peer
            });
        }
    }

    /// Returns the endpoints that must not be reached by DSR, because their node's BPF maps are
    /// outdated. That node would drop the packets for a new pod, or send them to an old one.
    pub(crate) fn list_endpoints_unsafe_for_dsr(&self) -> impl Iterator<Item = SocketAddr> {
        let peers = self.absent_peers.values();
        peers.flat_map(|peer| peer.changed_dsr_endpoints.values().flatten().copied())
    }

    /// Returns pairs of a UDP service's VIP and the name of a peer whose agent is not running. That
    /// peer's outdated BPF maps may send the VIP's datagrams to an endpoint that has been removed.
    pub(crate) fn list_udp_vips_outdated_on_absent_peers(
        &self,
    ) -> impl Iterator<Item = (IpAddr, &String)> {
        self.absent_peers.iter().flat_map(|(name, peer)| {
            let vips = peer.udp_vips_with_removed_endpoints.values().flatten();
            vips.map(move |vip| (*vip, name))
        })
    }
}

impl AbsentPeer {
    /// Updates the record of the endpoint changes that the peer `node` has missed. Examines only the
    /// services that differ between `services` and `previous`, and compares each with the version in
    /// the peer's BPF maps.
    fn record_missed_endpoint_changes(
        &mut self,
        node: &str,
        services: &Services,
        previous: &Services,
    ) {
        for name in services.diff_keys(previous) {
            self.changed_dsr_endpoints.remove(name);
            self.udp_vips_with_removed_endpoints.remove(name);
            let (Some(current), old) = (services.get(name), self.last_applied_services.get(name))
            else {
                continue;
            };
            let on_peer = list_dsr_endpoints(current, node);
            if !on_peer.is_empty() && old.is_none_or(|old| list_dsr_endpoints(old, node) != on_peer)
            {
                self.changed_dsr_endpoints.insert(name.clone(), on_peer);
            }
            let mut old_endpoints = old.into_iter().flat_map(|old| old.endpoints.keys());
            if current.protocol() == Some(Protocol::Udp)
                && !current.frontends.is_empty()
                && old_endpoints.any(|address| !current.endpoints.contains_key(address))
            {
                let vips = current.frontends.iter().map(|frontend| frontend.addr.ip());
                self.udp_vips_with_removed_endpoints
                    .insert(name.clone(), vips.collect());
            }
        }
    }
}

/// Returns the serving endpoints of `service` on `node`, or none unless its mode is `dsr`.
fn list_dsr_endpoints(service: &Service, node: &str) -> Vec<SocketAddr> {
    if service.remote_forwarding_mode != ForwardingMode::Dsr {
        return Vec::new();
    }
    let serving = service.endpoints.iter().filter(|(_, endpoint)| {
        endpoint.node.as_deref() == Some(node) && endpoint.condition != EndpointCondition::Unhealthy
    });
    serving.map(|(address, _)| *address).collect()
}
