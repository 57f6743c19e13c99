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

/// Time for which an agent may have been gone when its absence is noticed, unless the heartbeats take longer.
const MIN_DETECTION_TIME: Duration = Duration::from_secs(2);
/// Number of heartbeat intervals for which an agent may have been gone when its absence is noticed.
const DETECTION_HEARTBEATS: u32 = 4;

/// The changes that each peer without an agent has missed.
#[derive(Debug)]
pub(crate) struct MissedChanges {
    absence_detection_time: Duration,
    /// The versions of the services, oldest first, from the one that was current `absence_detection_time` ago.
    recent_versions: VecDeque<(Instant, Services)>,
    absent_peers: BTreeMap<String, AbsentPeer>,
}

#[derive(Debug, Default)]
struct AbsentPeer {
    /// The services as the peer's maps have them.
    last_applied_services: Services,
    /// The peer's endpoints of each service in mode `dsr` whose endpoints there have changed.
    changed_dsr_endpoints: BTreeMap<ServiceName, Vec<SocketAddr>>,
    /// The VIPs of each UDP service that has lost an endpoint.
    udp_vips_with_removed_endpoints: BTreeMap<ServiceName, Vec<IpAddr>>,
}

impl MissedChanges {
    pub(crate) fn new(heartbeat_interval: Duration) -> Self {
        Self {
            absence_detection_time: MIN_DETECTION_TIME
                .max(DETECTION_HEARTBEATS * heartbeat_interval),
            recent_versions: VecDeque::new(),
            absent_peers: BTreeMap::new(),
        }
    }

    /// Records the current `services` and the peers whose agents are `absent`. Until the membership
    /// `is_converged`, no further peer counts as absent.
    pub(crate) fn update(
        &mut self,
        services: &Services,
        absent: &BTreeSet<&String>,
        is_converged: bool,
    ) {
        self.absent_peers.retain(|name, _| absent.contains(name));
        if let Some((_, previous)) = self.recent_versions.back() {
            for (name, peer) in &mut self.absent_peers {
                peer.compare_changed_services(name, services, previous);
            }
        }
        let (now, versions) = (Instant::now(), &mut self.recent_versions);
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
                peer.compare_changed_services(name, services, seen_by_all);
                peer
            });
        }
    }

    /// Returns the endpoints that DSR must not be used for. Their node would drop the packets for a new
    /// pod, or send them to an old one.
    pub(crate) fn list_endpoints_unsafe_for_dsr(&self) -> impl Iterator<Item = SocketAddr> {
        let peers = self.absent_peers.values();
        peers.flat_map(|peer| peer.changed_dsr_endpoints.values().flatten().copied())
    }

    /// Returns pairs of a VIP and an absent peer that may send its datagrams to a removed endpoint.
    pub(crate) fn list_stale_udp_vips_with_peer(&self) -> impl Iterator<Item = (IpAddr, &String)> {
        self.absent_peers.iter().flat_map(|(name, peer)| {
            let vips = peer.udp_vips_with_removed_endpoints.values().flatten();
            vips.map(move |vip| (*vip, name))
        })
    }
}

impl AbsentPeer {
    /// Compares each service that differs between `services` and `previous` with the version that the peer
    /// `node` has last seen.
    fn compare_changed_services(&mut self, node: &str, services: &Services, previous: &Services) {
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
