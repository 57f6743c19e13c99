//! Confirms the failures of clients on the network, by repeating their attempts.
//!
//! Anybody can repeat a SYN, withhold an ACK or send garbage. A service therefore counts as failed only
//! if the agent's own packets fail too: with the address of the failing client, and with that of another
//! one which the service has served.

use std::{
    collections::{BTreeMap, VecDeque},
    net::{IpAddr, SocketAddr},
    time::{Duration, Instant},
};

use lb_common::{BackendId, ForwardingMode, path_probe::LAST_PORT};
use lb_model::{Mac, ServiceName};
use lb_node::{
    datapath::{ConnectionAttempt, Datapath},
    path_probe::{self, PathProbe, RepeatOutcome, RepeatedAttempt, RepeatedPacket},
};
use tokio::sync::oneshot::{self, error::TryRecvError};

use super::{
    judge::{FailureKind, ONGOING_TIME, is_tcp},
    probes::{build_probe_posing_as, predict_backend},
};
use crate::agent::local_node::LocalNode;

/// The interval between the rounds for a failure that no longer goes on.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);
const MAX_SERVICES_PER_ROUND: usize = 8;
const MAX_SERVED_CLIENTS_PER_SERVICE: usize = 16;
/// A DNS query for the root's name servers that asks for no recursion (RFC 1035 section 4.1).
const DNS_QUERY: &[u8] = b"na\0\0\0\x01\0\0\0\0\0\0\0\0\x02\0\x01";
/// An NTP packet of version 4 in client mode (RFC 5905 section 7.3).
const NTP_REQUEST: [u8; 48] = {
    let mut packet = [0; 48];
    (packet[0], packet[47]) = (0x23, 1);
    packet
};

/// The latest failed attempt of each service that has one.
pub(super) type Suspicions = BTreeMap<ServiceName, (FailureKind, ConnectionAttempt)>;

/// The backend of each probe of a service that has reached one, and whether the probe has succeeded.
type RoundResults = Vec<(BackendId, bool)>;

/// The agent's own knowledge of a failure that clients show.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Confirmation {
    Confirmed,
    /// The repeated attempt has succeeded, or is under way.
    Unconfirmed,
    /// The agent cannot repeat the attempt, as with a UDP protocol that it does not know.
    Impossible,
}

#[derive(Default)]
pub(super) struct AttemptRepeater {
    /// The clients that each service has served, the latest first.
    served_clients: BTreeMap<ServiceName, VecDeque<IpAddr>>,
    history_by_service: BTreeMap<ServiceName, History>,
    round: Option<oneshot::Receiver<BTreeMap<ServiceName, RoundResults>>>,
}

struct History {
    started_at: Instant,
    /// The results of the last two rounds, the latest first. A periodic path probe may use the same
    /// port, so one success does not end a failure.
    rounds: VecDeque<RoundResults>,
}

/// Returns a request that a UDP server on `port` must answer, if the port's protocol has one.
pub(super) const fn find_udp_request(port: u16) -> Option<&'static [u8]> {
    match port {
        53 => Some(DNS_QUERY),
        123 => Some(&NTP_REQUEST),
        _ => None,
    }
}

impl AttemptRepeater {
    pub(super) fn record_served_client(&mut self, service: &ServiceName, client: IpAddr) {
        let clients = self.served_clients.entry(service.clone()).or_default();
        clients.retain(|known| *known != client);
        clients.push_front(client);
        clients.truncate(MAX_SERVED_CLIENTS_PER_SERVICE);
    }

    pub(super) fn has_served(&self, service: &ServiceName, client: IpAddr) -> bool {
        let clients = self.served_clients.get(service);
        clients.is_some_and(|clients| clients.contains(&client))
    }

    pub(super) fn find_confirmation(
        &self,
        service: &ServiceName,
        backend: BackendId,
    ) -> Confirmation {
        let history = self.history_by_service.get(service);
        history.map_or(Confirmation::Unconfirmed, |history| {
            history.judge_backend(backend)
        })
    }

    /// Reads the results of the round that was under way. Returns the services that had a confirmed
    /// failure, and whose probes all succeed now.
    pub(super) fn collect_results(&mut self) -> Vec<ServiceName> {
        let results = match self.round.as_mut().map(oneshot::Receiver::try_recv) {
            None | Some(Err(TryRecvError::Empty)) => return Vec::new(),
            Some(received) => received.unwrap_or_default(),
        };
        self.round = None;
        let mut repaired = Vec::new();
        for (service, results) in results {
            if let Some(history) = self.history_by_service.get_mut(&service) {
                let had_failure = history.has_confirmed_failure();
                history.rounds.push_front(results);
                history.rounds.truncate(2);
                repaired
                    .extend((had_failure && !history.has_confirmed_failure()).then_some(service));
            }
        }
        repaired
    }

    /// Starts a round for the services that are due, those that have waited longest first.
    pub(super) async fn start_round_if_due(
        &mut self,
        suspicions: &Suspicions,
        node: &LocalNode,
        datapath: &mut Datapath,
    ) {
        let services = &node.applied.desired.services;
        self.served_clients
            .retain(|name, _| services.contains_key(name));
        self.history_by_service
            .retain(|name, _| suspicions.contains_key(name));
        let find_start = |name: &ServiceName| Some(self.history_by_service.get(name)?.started_at);
        let mut due: Vec<_> = suspicions.iter().collect();
        due.retain(|(name, (_, attempt))| {
            attempt.time_since_last_transmission <= ONGOING_TIME
                || find_start(name).is_none_or(|start| start.elapsed() >= IDLE_INTERVAL)
        });
        if self.round.is_some() || due.is_empty() {
            return;
        }
        due.sort_by_key(|(name, _)| find_start(name));
        let (mut labels, mut attempts, mut results) = (Vec::new(), Vec::new(), BTreeMap::new());
        for (name, (kind, attempt)) in due.into_iter().take(MAX_SERVICES_PER_ROUND) {
            let started_at = Instant::now();
            let history = self.history_by_service.entry(name.clone());
            history
                .or_insert(History {
                    started_at,
                    rounds: VecDeque::new(),
                })
                .started_at = started_at;
            results.insert(name.clone(), RoundResults::new());
            for repeated in self.build_attempts(name, (*kind, attempt), node).await {
                labels.push((name.clone(), predict_direct_backend(&repeated, datapath)));
                attempts.push(repeated);
            }
        }
        let backends = node.applied.bpf_map_contents.backends.clone();
        let (flow_tables, (sender, receiver)) = (datapath.flow_tables(), oneshot::channel());
        self.round = Some(receiver);
        tokio::task::spawn_blocking(move || {
            let outcomes =
                path_probe::repeat_attempts(&attempts, &flow_tables).unwrap_or_else(|error| {
                    // The interface has probably disappeared. The next round uses another.
                    tracing::debug!("repeating the attempts of clients: {error}");
                    Vec::new()
                });
            for ((name, direct_backend), outcome) in labels.into_iter().zip(outcomes) {
                let RepeatOutcome {
                    backend,
                    has_succeeded,
                } = outcome;
                // Another node keeps the reply of its backend.
                let backend = backend.or(direct_backend).filter(|id| {
                    backends.get(&id.index()).is_some_and(|backend| {
                        backend.mode() != ForwardingMode::Dsr
                            || backend.is_external_server_without_snat()
                    })
                });
                results
                    .entry(name)
                    .or_default()
                    .extend(backend.map(|id| (id, has_succeeded)));
            }
            sender.send(results)
        });
    }

    /// Returns the probes that repeat the step at which `attempt` has failed.
    async fn build_attempts(
        &self,
        name: &ServiceName,
        (kind, attempt): (FailureKind, &ConnectionAttempt),
        node: &LocalNode,
    ) -> Vec<RepeatedAttempt> {
        let tuple = &attempt.sample.tuple;
        let client = tuple.src.to_ip();
        let frontend = SocketAddr::new(tuple.dst.to_ip(), tuple.dst_port.get());
        let Some(probe) = build_probe_posing_as(client, frontend, node) else {
            return Vec::new();
        };
        let ifindex = probe.ingress_index_name_and_mac.0;
        let packet = match kind {
            _ if !is_tcp(attempt) => find_udp_request(frontend.port()).map(RepeatedPacket::Request),
            FailureKind::HandshakeIncomplete => find_router(ifindex, node)
                .await
                .map(RepeatedPacket::AckThroughRouter),
            FailureKind::Stalled => Some(RepeatedPacket::FirstData),
            FailureKind::Refused | FailureKind::NoReply | FailureKind::ReplyLost => {
                Some(RepeatedPacket::Syn)
            }
        };
        let Some(packet) = packet else {
            return Vec::new();
        };
        let is_direct = node
            .applied
            .desired
            .services
            .get(name)
            .is_some_and(|service| {
                service.has_external_servers_without_snat
                    && service.remote_forwarding_mode == ForwardingMode::Dsr
            });
        let has_family = |ip: &IpAddr| ip.is_ipv6() == client.is_ipv6();
        let sources: Vec<IpAddr> = if is_direct || kind == FailureKind::HandshakeIncomplete {
            // No packet with another host's address may reach the LAN.
            let own = node
                .host
                .links()
                .list_subnets_of(ifindex)
                .map(|subnet| subnet.addr());
            let is_link_local =
                |ip: &IpAddr| matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
            own.filter(|ip| has_family(ip) && !is_link_local(ip) && *ip != frontend.ip())
                .take(1)
                .collect()
        } else {
            let mut served = self.served_clients.get(name).into_iter().flatten().copied();
            let other = served.find(|other| has_family(other) && *other != client);
            other.into_iter().chain([client]).collect()
        };
        let sources = sources
            .into_iter()
            .flat_map(|source| (1..=LAST_PORT).map(move |port| (source, port)));
        let attempts = sources.map(|(source, source_port)| RepeatedAttempt {
            probe: PathProbe {
                spoofed_client: (source, probe.spoofed_client.1),
                source_port,
                ..probe.clone()
            },
            packet,
        });
        attempts.collect()
    }
}

/// Returns the backend of a probe that gets no flow entry, because a hash sends it to a plain server.
fn predict_direct_backend(attempt: &RepeatedAttempt, datapath: &mut Datapath) -> Option<BackendId> {
    if !matches!(
        attempt.packet,
        RepeatedPacket::Syn | RepeatedPacket::FirstData
    ) {
        return None;
    }
    let backend = predict_backend(&attempt.probe, datapath)?;
    (backend.mode() == ForwardingMode::Dsr).then_some(backend.id)
}

/// Returns the MAC address of a BGP peer on the interface.
async fn find_router(ifindex: u32, node: &LocalNode) -> Option<Mac> {
    let neighbours = node
        .host
        .netlink()
        .resolved_neighbours(&[ifindex].into())
        .await;
    let neighbours =
        neighbours.inspect_err(|error| tracing::debug!("looking for the router: {error}"));
    let peers = &node.applied.desired.bgp_peers;
    let mut neighbours = neighbours.ok()?.into_iter();
    let (_, _, mac) =
        neighbours.find(|(_, ip, _)| peers.values().any(|peer| peer.address.ip() == *ip))?;
    Some(mac)
}

// === impl History ===

impl History {
    /// Judges a backend by the probes that have reached it, or by all if none has.
    fn judge_backend(&self, backend: BackendId) -> Confirmation {
        let has_failed = |results: &RoundResults| {
            let is_reached = results.iter().any(|(id, _)| *id == backend);
            let mut relevant = results
                .iter()
                .filter(|(id, _)| !is_reached || *id == backend);
            !results.is_empty() && relevant.all(|(_, has_succeeded)| !has_succeeded)
        };
        match self.rounds.front() {
            _ if self.rounds.iter().any(has_failed) => Confirmation::Confirmed,
            Some(results) if results.is_empty() => Confirmation::Impossible,
            _ => Confirmation::Unconfirmed,
        }
    }

    fn has_confirmed_failure(&self) -> bool {
        let mut probes = self.rounds.iter().flatten();
        probes.any(|(backend, _)| self.judge_backend(*backend) == Confirmation::Confirmed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_is_confirmed_if_all_probes_of_the_backend_have_failed_in_one_of_two_rounds() {
        let [suspect, other] = [1, 2].map(BackendId);
        for (rounds, expected) in [
            (vec![], Confirmation::Unconfirmed),
            (vec![vec![]], Confirmation::Impossible),
            (
                vec![vec![(suspect, false), (other, true)]],
                Confirmation::Confirmed,
            ),
            (
                vec![vec![(suspect, false), (suspect, true)]],
                Confirmation::Unconfirmed,
            ),
            (vec![vec![(other, true)]], Confirmation::Unconfirmed),
            (vec![vec![(other, false)]], Confirmation::Confirmed),
            (
                vec![vec![(suspect, true)], vec![(suspect, false)]],
                Confirmation::Confirmed,
            ),
        ] {
            let history = History {
                started_at: Instant::now(),
                rounds: rounds.into(),
            };
            assert_eq!(
                history.judge_backend(suspect),
                expected,
                "{:?}",
                history.rounds
            );
        }
    }
}
