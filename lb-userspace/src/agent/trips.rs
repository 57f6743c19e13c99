//! Whether clients are really served by this node: now and then a packet goes to each address as a
//! client's would, through the host's firewall to a backend, and its answer back.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    time::{Duration, Instant},
};

use lb_common::trip::LAST_PORT;
use tokio::task::JoinHandle;

use super::{
    interfaces::{self, Interfaces},
    links::Links,
};
use crate::{
    net::LinkKind,
    trip::{Outcome, Seen},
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

/// What trips have told.
#[derive(Default)]
pub(super) struct Trips {
    found: BTreeMap<IpAddr, Found>,
    pub(super) under_way: Option<JoinHandle<Vec<(IpAddr, Outcome)>>>,
    /// When the last round began, and how many there were.
    last: Option<Instant>,
    pub(super) rounds: u64,
}

#[derive(Default)]
struct Found {
    /// The last round in which it had its turn.
    round: u64,
    /// Whether a trip came back in the last round that is over.
    served: bool,
    /// The backends that clients get no answer from.
    lost: BTreeMap<SocketAddr, Lost>,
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
    /// The addresses at which clients get no answer from this node, and why.
    pub(super) fn doubts(&self) -> impl Iterator<Item = (IpAddr, &str)> {
        self.found.iter().filter_map(|(ip, found)| {
            let lost = found.lost.values().find(|it| it.rounds >= LOST)?;
            Some((*ip, lost.reason.as_str()))
        })
    }

    /// The addresses at which no client can get an answer from this node, and why.
    pub(super) fn dead(&self) -> impl Iterator<Item = (IpAddr, &str)> {
        self.doubts().filter(|(ip, _)| {
            let found = &self.found[ip];
            !found.served && found.lost.values().all(|it| it.certain)
        })
    }

    /// Why none can get an answer at this address, if so.
    pub(super) fn why_dead(&self, ip: IpAddr) -> Option<&str> {
        self.dead().find_map(|(it, why)| (it == ip).then_some(why))
    }

    /// Why clients get no answer from this backend, if so.
    pub(super) fn reason(&self, backend: SocketAddr) -> Option<&str> {
        let lost = self.found.values().find_map(|it| it.lost.get(&backend));
        lost.map(|it| it.reason.as_str())
    }

    /// Waits for a round to end, for ever where there is none. Cancel safe.
    pub(super) async fn made(&mut self) -> Vec<(IpAddr, Outcome)> {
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

    pub(super) fn is_due(&self, there: &BTreeSet<IpAddr>) -> bool {
        let known = |ip| self.found.get(ip).is_some_and(|it| it.lost.is_empty());
        let pause = if there.iter().all(known) { OFTEN } else { SOON };
        self.under_way.is_none() && self.last.is_none_or(|last| last.elapsed() >= pause)
    }

    /// The ports from which each address is tried in this round.
    pub(super) fn ports(&self) -> impl Iterator<Item = u16> + use<> {
        let first = self.rounds * TRIPS;
        let last = u64::from(LAST_PORT);
        (first..first + TRIPS).map(move |n| 1 + (n % last) as u16)
    }

    /// Those whose turn it is.
    pub(super) fn next(&mut self, there: &BTreeSet<IpAddr>) -> Vec<IpAddr> {
        self.found.retain(|ip, _| there.contains(ip));
        let mut turn: Vec<IpAddr> = there.iter().copied().collect();
        let last = |ip: &IpAddr| self.found.get(ip).map(|it| (it.lost.is_empty(), it.round));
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
    pub(super) fn note(
        &mut self,
        outcomes: Vec<(IpAddr, Outcome)>,
        backends: &BTreeSet<SocketAddr>,
        links: &Links,
        wanted: &[Interfaces],
    ) {
        for (ip, _) in &outcomes {
            self.found.entry(*ip).or_default().served = false;
        }
        for (ip, outcome) in outcomes {
            let found = self.found.entry(ip).or_default();
            match outcome {
                Outcome::Works(backend) => {
                    found.served = true;
                    found.lost.remove(&backend);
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
