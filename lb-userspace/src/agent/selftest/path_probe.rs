//! Whether clients are really served by this node: now and then a packet goes to each address as a
//! client's would, through the host's firewall to a backend, and its answer back.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    time::{Duration, Instant},
};

use lb_common::path_probe::LAST_PORT;
use lb_node::{
    net::LinkKind,
    path_probe::{Outcome, Seen},
};
use tokio::task::JoinHandle;

use crate::agent::host::{
    interfaces::{self, Interfaces},
    links::Links,
};

/// Between rounds of trips.
const OFTEN: Duration = Duration::from_secs(10);
/// The same while some address is in doubt, or was never tried.
const SOON: Duration = Duration::from_secs(1);
/// Addresses that are tried in one round.
const AT_ONCE: usize = 32;
/// Trips to each of them: a service has several backends.
const TRIPS: u64 = 4;
/// Rounds in a row in which trips got lost before that counts: firewalls are changed in steps.
const LOST: u8 = 2;
/// Failed rounds after which an owner gives up an address that no client can reach. By then the other
/// nodes have tested it too, so it does not move to a node with the same fault.
const GIVE_UP: u8 = LOST + 3;
/// Rounds that an address passes at most before it counts as verified, while new backends keep answering.
const MAX_PASSES: u8 = 10;
/// Rounds for which a failure counts although its backend is gone, unless the address is verified sooner.
const PROBATION: u64 = 30;

/// The self-test results of the other nodes.
#[derive(Debug, Default)]
pub(crate) struct PeerResults {
    /// The addresses that fail on some other node.
    pub(crate) failed: BTreeSet<IpAddr>,
    /// The addresses that some other node has verified since.
    pub(crate) passed: BTreeSet<IpAddr>,
}

/// The consequences of the self-tests for this node.
#[derive(Debug, Default)]
pub(crate) struct Judgement {
    /// The addresses for which other nodes are to be preferred.
    pub(crate) doubted: BTreeSet<IpAddr>,
    /// The addresses that this node must not announce.
    pub(crate) dead: BTreeSet<IpAddr>,
    /// The results to gossip: whether each address passed.
    pub(crate) results: BTreeMap<IpAddr, bool>,
}

/// What trips have told.
#[derive(Default)]
pub(crate) struct Trips {
    found: BTreeMap<IpAddr, Found>,
    pub(crate) under_way: Option<JoinHandle<Vec<(IpAddr, Outcome)>>>,
    /// When the last round began, and how many there were.
    last: Option<Instant>,
    pub(crate) rounds: u64,
}

#[derive(Default)]
struct Found {
    /// The last round in which it had its turn.
    round: u64,
    /// Whether a trip came back in the last round that is over.
    served: bool,
    /// The backends that clients get no answer from.
    lost: BTreeMap<SocketAddr, Lost>,
    /// Whether another node reports a failure, so that this one tests in every round.
    suspected: bool,
    /// The last round in which the address counted as failing.
    failed_in: Option<u64>,
    /// The round in which another node was first seen to pass.
    peer_passed_in: Option<u64>,
    evidence: Evidence,
}

/// The rounds without loss since the last failure, here or on another node.
#[derive(Default)]
struct Evidence {
    rounds: u8,
    backends: BTreeSet<SocketAddr>,
    /// The number of backends that had answered before the last round.
    known: usize,
    /// Whether the rounds have reached every backend, as far as one can tell.
    verified: bool,
}

impl Found {
    fn is_failing(&self) -> bool {
        self.lost.values().any(|lost| lost.rounds >= LOST)
    }

    /// Whether there is a reason to distrust the address that no test has removed yet.
    fn is_unverified(&self, round: u64) -> bool {
        let on_probation = self.failed_in.is_some_and(|last| round < last + PROBATION);
        (self.suspected || on_probation) && !self.evidence.verified
    }

    fn end_round(&mut self, round: u64) {
        if self.is_failing() {
            self.failed_in = Some(round);
        }
        let is_needed = self.is_unverified(round);
        let evidence = &mut self.evidence;
        if !self.lost.is_empty() {
            *evidence = Evidence::default();
        } else if self.served && is_needed {
            evidence.rounds += 1;
            evidence.verified =
                evidence.backends.len() == evidence.known || evidence.rounds >= MAX_PASSES;
            evidence.known = evidence.backends.len();
        }
        if !is_needed || evidence.verified {
            evidence.backends.clear();
            evidence.known = 0;
        }
    }
}

#[derive(Default)]
struct Lost {
    /// Rounds in a row in which a trip to this backend did.
    rounds: u8,
    /// The last one of them.
    last: u64,
    /// Where they get lost.
    reason: String,
    /// No client can get an answer: the test itself cannot be to blame, nor a rule for some clients.
    certain: bool,
}

impl Trips {
    /// Decides which addresses this node steps back from. `peers` is `None` if it is alone.
    ///
    /// An owner keeps a failing address until another node has passed the test. A fault of the Service
    /// itself fails on every node, and moving the address would only break more connections.
    pub(crate) fn judge(
        &mut self,
        peers: Option<&PeerResults>,
        owns: impl Fn(IpAddr) -> bool,
    ) -> Judgement {
        let dead: BTreeSet<IpAddr> = self.dead().map(|(ip, _)| ip).collect();
        for ip in peers.iter().flat_map(|peers| &peers.failed) {
            self.found.entry(*ip).or_default();
        }
        let mut judgement = Judgement::default();
        for (&ip, found) in &mut self.found {
            let suspected = peers.is_some_and(|peers| peers.failed.contains(&ip));
            if suspected && !found.suspected {
                found.evidence = Evidence::default();
            }
            found.suspected = suspected;
            let peer_passed = peers.is_some_and(|peers| peers.passed.contains(&ip));
            found.peer_passed_in = peer_passed.then(|| found.peer_passed_in.unwrap_or(self.rounds));

            let failing = found.is_failing();
            let keeps = peers.is_some() && owns(ip);
            let doubted = if keeps {
                // A failure from before the peer's pass may be one that has just been repaired.
                let since = found.peer_passed_in.unwrap_or(u64::MAX);
                failing && found.lost.values().any(|lost| lost.last > since)
            } else {
                failing || found.is_unverified(self.rounds)
            };
            let is_overdue = found.lost.values().any(|lost| lost.rounds >= GIVE_UP);
            if doubted {
                judgement.doubted.insert(ip);
            }
            if dead.contains(&ip) && (!keeps || doubted || is_overdue) {
                judgement.dead.insert(ip);
            }
            if failing || suspected && found.evidence.verified {
                judgement.results.insert(ip, !failing);
            }
        }
        judgement
    }

    /// Whether an address needs a test in every round.
    fn is_urgent(&self, ip: &IpAddr) -> bool {
        let found = self.found.get(ip);
        found.is_none_or(|found| !found.lost.is_empty() || found.is_unverified(self.rounds))
    }

    /// The addresses at which clients get no answer from this node, and why.
    pub(crate) fn doubts(&self) -> impl Iterator<Item = (IpAddr, &str)> {
        self.found.iter().filter_map(|(ip, found)| {
            let lost = found.lost.values().find(|it| it.rounds >= LOST)?;
            Some((*ip, lost.reason.as_str()))
        })
    }

    /// The addresses at which no client can get an answer from this node, and why.
    pub(crate) fn dead(&self) -> impl Iterator<Item = (IpAddr, &str)> {
        self.doubts().filter(|(ip, _)| {
            let found = &self.found[ip];
            !found.served && found.lost.values().all(|it| it.certain)
        })
    }

    /// Why none can get an answer at this address, if so.
    pub(crate) fn why_dead(&self, ip: IpAddr) -> Option<&str> {
        self.dead().find_map(|(it, why)| (it == ip).then_some(why))
    }

    /// Why clients get no answer from this backend, if so.
    pub(crate) fn reason(&self, backend: SocketAddr) -> Option<&str> {
        let lost = self.found.values().find_map(|it| it.lost.get(&backend));
        lost.map(|it| it.reason.as_str())
    }

    /// Waits for a round to end, for ever where there is none. Cancel safe.
    pub(crate) async fn made(&mut self) -> Vec<(IpAddr, Outcome)> {
        let Some(round) = &mut self.under_way else {
            return std::future::pending().await;
        };
        let outcomes = round.await.unwrap_or_else(|error| {
            tracing::error!("trying addresses as a client: {error}");
            Vec::new()
        });
        self.under_way = None;
        outcomes
    }

    pub(crate) fn is_due(&self, there: &BTreeSet<IpAddr>) -> bool {
        let known = |ip| !self.is_urgent(ip);
        let pause = if there.iter().all(known) { OFTEN } else { SOON };
        self.under_way.is_none() && self.last.is_none_or(|last| last.elapsed() >= pause)
    }

    /// The ports from which each address is tried in this round.
    pub(crate) fn ports(&self) -> impl Iterator<Item = u16> + use<> {
        let first = self.rounds * TRIPS;
        let last = u64::from(LAST_PORT);
        (first..first + TRIPS).map(move |n| 1 + (n % last) as u16)
    }

    /// Those whose turn it is.
    pub(crate) fn next(&mut self, there: &BTreeSet<IpAddr>) -> Vec<IpAddr> {
        self.found.retain(|ip, _| there.contains(ip));
        let mut turn: Vec<IpAddr> = there.iter().copied().collect();
        let last = |ip: &IpAddr| {
            self.found
                .get(ip)
                .map(|found| (!self.is_urgent(ip), found.round))
        };
        turn.sort_by_key(last);
        turn.truncate(AT_ONCE);
        self.last = Some(Instant::now());
        self.rounds += 1;
        for ip in &turn {
            self.found.entry(*ip).or_default().round = self.rounds;
        }
        turn
    }

    /// Takes note of how trips went to what backends there are.
    pub(crate) fn note(
        &mut self,
        outcomes: Vec<(IpAddr, Outcome)>,
        backends: &BTreeSet<SocketAddr>,
        links: &Links,
        wanted: &[Interfaces],
    ) {
        let tested: BTreeSet<IpAddr> = outcomes.iter().map(|(ip, _)| *ip).collect();
        for ip in &tested {
            self.found.entry(*ip).or_default().served = false;
        }
        for (ip, outcome) in outcomes {
            let found = self.found.entry(ip).or_default();
            match outcome {
                Outcome::Works(backend) => {
                    found.served = true;
                    found.lost.remove(&backend);
                    found.evidence.backends.insert(backend);
                }
                Outcome::Unknown => {}
                Outcome::Lost { backend, after, by } => {
                    let lost = found.lost.entry(backend).or_default();
                    lost.reason = reason((ip, backend), (after, by), links, wanted);
                    lost.certain = matches!(after, Seen::LeavingBy(_));
                    if lost.last != self.rounds {
                        lost.last = self.rounds;
                        lost.rounds = lost.rounds.saturating_add(1);
                        if lost.rounds == LOST {
                            tracing::warn!("{}", lost.reason);
                        }
                    }
                }
            }
            found.lost.retain(|backend, _| backends.contains(backend));
        }
        for ip in tested {
            self.found.entry(ip).or_default().end_round(self.rounds);
        }
    }
}

/// Where packets get lost, and the remedy.
fn reason(
    (ip, backend): (IpAddr, SocketAddr),
    (after, by): (Seen, Option<String>),
    links: &Links,
    wanted: &[Interfaces],
) -> String {
    let by = by.map_or_else(String::new, |by| format!(", by {by}"));
    let lost = format!("clients of {ip} get no answer from backend {backend}");
    match after {
        Seen::Arriving => format!(
            "{lost}: this host drops their packets to it{by}; have its firewall accept what it \
             forwards to {}, see `nft list ruleset` or `iptables-save`",
            backend.ip()
        ),
        Seen::SentOn => format!(
            "{lost}, though it answers this host: a firewall behind this host drops their packets; \
             have it accept them, or look for a NetworkPolicy"
        ),
        Seen::Answered => format!(
            "{lost}: this host drops its answers{by}; have its firewall accept what comes from {}, see \
             `nft list ruleset` or `iptables-save`",
            backend.ip()
        ),
        Seen::LeavingBy(index) => {
            // The answer is also seen on the port of a bridge or bond, where attaching would not help.
            let link = links.all.get(&index);
            let master = link.and_then(|link| links.all.get(&link.master?));
            let link = master
                .filter(|master| master.kind != LinkKind::Vrf)
                .or(link);
            let name = link.map_or("another", |link| &link.name);
            let arguments = interfaces::arguments_to_add(wanted, name);
            format!(
                "{lost}: its answers leave by interface {name}, which Naru is not attached to; add \
                 {arguments}, or correct the routes (`ip rule`, `ip route`)"
            )
        }
    }
}
