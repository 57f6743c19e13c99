//! Addresses that a Service cannot have: before this node claims one that no node of Naru has, it asks
//! the LAN whether a station does (address conflict detection).
//!
//! A station that is a node of the cluster is no conflict: MetalLB's speaker runs there during a
//! migration. The Service keeps its address, and the elected node polls the speaker and takes over
//! when it stops. A node that has the address already keeps it, and announces it again then.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::{Duration, Instant},
};

use lb_model::Desired;
use lb_node::{
    announce::{self, Announcer, Carries, Claims, Departure, Monitor},
    net::{Link, Mac, Snapshot},
};
use tokio::task::JoinHandle;

use crate::agent::{host::links::Links, peer::members::Cluster, source::Wanted};

/// How long a station that has answered is taken to be there.
const AGAIN: Duration = Duration::from_secs(5);
/// Addresses that are asked for at a time: each takes three frames to everybody.
const AT_ONCE: usize = 256;

/// What is known of who has which address.
#[derive(Default)]
pub(crate) struct Acd {
    /// Where no station has an address: nobody did when this node asked, or a node of Naru has it. So a
    /// node that takes over asks nothing.
    clear: Claims,
    /// Those that stations answer for.
    stations: BTreeMap<IpAddr, Station>,
    /// Networks' own addresses, with what they are.
    edges: BTreeMap<IpAddr, String>,
    /// All addresses of this host.
    hosts: BTreeSet<IpAddr>,
    asking: Option<Asking>,
    /// The addresses that Services had when this agent began to announce.
    initial: Option<BTreeSet<IpAddr>>,
    /// Addresses that this node announces, and another program on another node does too.
    rivals: BTreeMap<IpAddr, (Mac, String)>,
    /// Polls the rivals, and the stations that are or may be nodes.
    monitor: Monitor,
    /// Addresses that a node has just stopped answering for, with its name if that is known.
    released: BTreeMap<IpAddr, Option<String>>,
}

#[derive(Debug)]
struct Station {
    mac: Mac,
    heard: Instant,
    kind: StationKind,
}

#[derive(Debug, PartialEq, Eq)]
enum StationKind {
    /// A node, on which a program other than a known agent answers.
    Node(String),
    /// Possibly a node: the MAC addresses of some nodes are not known yet.
    Unidentified,
    /// A machine outside the cluster, so no Service can have the address.
    Foreign,
}

/// A question that is under way.
struct Asking {
    asked: Claims,
    answer: JoinHandle<BTreeMap<IpAddr, Mac>>,
}

/// The result of probing the LAN.
pub(crate) enum Answer {
    /// The stations that replied to the probes for `asked`.
    Probed {
        asked: Claims,
        stations: BTreeMap<IpAddr, Mac>,
    },
    /// Monitored stations have stopped answering.
    Departed(BTreeMap<IpAddr, Departure>),
}

impl Acd {
    /// With what an earlier agent of this node had.
    pub(crate) fn new(claims: &Claims) -> Self {
        Self {
            clear: claims.clone(),
            ..Self::default()
        }
    }

    /// Waits for the answer to a question, for ever where there is none. Cancel safe.
    pub(crate) async fn answered(&mut self) -> Answer {
        let probed = async {
            match &mut self.asking {
                Some(asking) => (&mut asking.answer).await,
                None => std::future::pending().await,
            }
        };
        let stations = tokio::select! {
            stations = probed => stations,
            departures = self.monitor.next_departures() => return Answer::Departed(departures),
        };
        let stations = stations.unwrap_or_else(|error| {
            tracing::error!("probing the LAN for an address: {error}");
            BTreeMap::new()
        });
        let asked = self.asking.take().map(|it| it.asked).unwrap_or_default();
        Answer::Probed { asked, stations }
    }

    /// Forgets what was asked on links that have been down since: another network may be behind them.
    pub(crate) fn follow_links(&mut self, before: &BTreeMap<u32, Link>, now: &BTreeMap<u32, Link>) {
        let state = |link: &Link| (link.up, link.carrier_changes);
        let changed = before.iter().filter(|(index, link)| {
            let now = now.get(index).map(state);
            now != Some(state(link))
        });
        let changed: BTreeSet<u32> = changed.map(|(index, _)| *index).collect();
        if changed.is_empty() {
            return;
        }
        let asked = self.asking.as_mut().map(|it| &mut it.asked);
        for claims in asked.into_iter().chain([&mut self.clear]) {
            claims.retain(|_, on| {
                on.retain(|it| !changed.contains(it));
                !on.is_empty()
            });
        }
    }

    /// What no node has to give, with the link addresses of the stations that answer for it.
    pub(crate) fn stations(&self) -> BTreeMap<IpAddr, String> {
        let stations = self.stations.iter();
        // One on another interface is no reason to take a service's address away.
        let stations =
            stations.filter(|(ip, station)| station.is_foreign() && !self.clear.contains_key(ip));
        stations.map(|(ip, it)| (*ip, it.mac.to_string())).collect()
    }

    /// Checks whether a station is to be probed again, or the announcer has seen a conflict.
    pub(crate) fn is_due(&self, announcer: &Announcer) -> bool {
        let mut stations = self.stations.values();
        self.asking.is_none() && stations.any(Station::is_doubtful) || announcer.has_conflicts()
    }

    /// Takes note of the host's own networks.
    pub(crate) fn learn_networks(&mut self, snapshot: &Snapshot) {
        self.edges = snapshot.edges();
        self.hosts = snapshot.host_addresses();
    }

    /// Writes into what is wanted which addresses no Service can have. True where these are others
    /// than before.
    pub(crate) fn mark_unusable(&self, desired: &mut Desired, cluster: &Cluster) -> bool {
        let others = cluster.others();
        let told = others.flat_map(|(_, it)| it.words.stations.clone());
        let stations = told.chain(self.stations());
        let stations = stations.map(|(ip, mac)| (ip, has_it(&mac)));
        let unusable = stations.chain(self.edges.clone()).collect();
        let changed = desired.unusable != unusable || desired.hosts != self.hosts;
        desired.unusable = unusable;
        desired.hosts.clone_from(&self.hosts);
        changed
    }

    /// Leaves of these claims those that no station can object to, and asks for the others. `there` is
    /// all that this node may announce; nobody else can have what is `known`.
    pub(crate) fn clear<'a>(
        &mut self,
        mut claims: Claims,
        there: &BTreeSet<IpAddr>,
        known: impl Iterator<Item = &'a IpAddr>,
        links: &Links,
        nodes: impl FnOnce() -> BTreeMap<IpAddr, String>,
    ) -> Claims {
        let everywhere = links.client_facing();
        self.initial.get_or_insert_with(|| there.clone());
        self.clear.retain(|ip, _| there.contains(ip));
        for ip in known.copied().chain(self.hosts.iter().copied()) {
            self.clear.entry(ip).or_default().extend(&everywhere);
        }
        // Only the elected node waits for another node to release an address.
        self.stations.retain(|ip, station| {
            let is_clear = |on| {
                self.clear
                    .get(ip)
                    .is_some_and(|clear| clear.is_superset(on))
            };
            station.is_foreign() || claims.get(ip).is_some_and(|on| !is_clear(on))
        });
        let stations = self.stations.keys();
        let mut ask: Claims = stations.map(|ip| (*ip, everywhere.clone())).collect();
        claims.retain(|ip, on| {
            let clear = self.clear.get(ip);
            let (clear, unknown) = std::mem::take(on)
                .into_iter()
                .partition(|it| clear.is_some_and(|clear| clear.contains(it)));
            *on = clear;
            ask.entry(*ip).or_insert(unknown);
            !on.is_empty()
        });
        ask.retain(|ip, on| {
            let station = self.stations.get(ip);
            on.retain(|it| Carries::of(*ip, *it, &links.all) != Carries::Later);
            !on.is_empty() && station.is_none_or(Station::is_doubtful)
        });
        if self.asking.is_none() && !ask.is_empty() {
            let asked: Claims = ask.into_iter().take(AT_ONCE).collect();
            // Whoever answers for a node's own address is that node.
            let nodes = nodes().into_keys();
            let nodes = nodes.map(|ip| (ip, everywhere.clone()));
            let question = nodes.chain(asked.clone()).collect();
            let links = links.all.clone();
            let answer = async move { announce::stations(&question, &links).await };
            let answer = tokio::spawn(answer);
            self.asking = Some(Asking { asked, answer });
        }
        claims
    }

    /// Records the `conflicts` that other members cause without claiming the address by gossip, and
    /// forgets rivals for addresses that this node no longer `claims`.
    pub(crate) fn track_rivals(
        &mut self,
        conflicts: BTreeMap<IpAddr, Mac>,
        claims: &Claims,
        cluster: &Cluster,
    ) {
        for (ip, mac) in conflicts {
            if let Some((node, member)) = cluster.member_with_mac(mac)
                && !member.words.standing.claims.contains(&ip)
            {
                self.rivals.insert(ip, (mac, node.clone()));
            }
        }
        self.rivals.retain(|ip, _| claims.contains_key(ip));
    }

    /// Polls the nodes that answer for addresses which this node is elected for. Returns the
    /// addresses that were released since the last call, each with the node that had it.
    pub(crate) fn monitor_nodes(&mut self, links: &Links) -> BTreeMap<IpAddr, Option<String>> {
        let nodes = self.stations.iter();
        let nodes = nodes.filter(|(_, station)| !station.is_foreign());
        let nodes = nodes.map(|(ip, station)| (*ip, station.mac));
        let rivals = self.rivals.iter().map(|(ip, (mac, _))| (*ip, *mac));
        let targets = rivals.chain(nodes).collect();
        self.monitor
            .set_targets(&targets, &links.client_facing(), &links.all);
        std::mem::take(&mut self.released)
    }

    /// Takes over what the LAN has answered.
    pub(crate) fn note(
        &mut self,
        answer: Answer,
        cluster: &Cluster,
        wanted: &Wanted,
        links: &Links,
    ) {
        match answer {
            Answer::Probed { asked, stations } => {
                self.record_replies(asked, &stations, cluster, wanted);
            }
            Answer::Departed(departures) => self.record_departures(departures, links),
        }
    }

    fn record_departures(&mut self, departures: BTreeMap<IpAddr, Departure>, links: &Links) {
        for (ip, departure) in departures {
            let rival = self.rivals.remove(&ip).map(|(_, node)| node);
            let node = match self.stations.remove(&ip).map(|station| station.kind) {
                Some(StationKind::Node(node)) => Some(node),
                _ => rival,
            };
            // An address that has moved is probed like a new one, which identifies its station.
            if departure == Departure::Released {
                tracing::info!("{ip}: no other host answers for it any more");
                self.clear
                    .entry(ip)
                    .or_default()
                    .extend(links.client_facing());
                self.released.insert(ip, node);
            }
        }
    }

    fn record_replies(
        &mut self,
        asked: Claims,
        stations: &BTreeMap<IpAddr, Mac>,
        cluster: &Cluster,
        wanted: &Wanted,
    ) {
        let awaits_agents = cluster.awaits_agents(wanted);
        let nodes = cluster.addresses(wanted);
        let nodes = nodes
            .iter()
            .filter_map(|(ip, node)| Some((*stations.get(ip)?, node)));
        let nodes: BTreeMap<Mac, &String> = nodes.collect();
        for (ip, on) in asked {
            let Some(&mac) = stations.get(&ip) else {
                if self.stations.remove(&ip).is_some() {
                    tracing::info!("{ip}: no other host answers for it any more");
                }
                self.clear.entry(ip).or_default().extend(on);
                continue;
            };
            let member = cluster.member_with_mac(mac).map(|(name, _)| name);
            let is_initial = self
                .initial
                .as_ref()
                .is_some_and(|initial| initial.contains(&ip));
            let kind = match member.or(nodes.get(&mac).copied()) {
                Some(node) => StationKind::Node(node.clone()),
                // A node need not answer for its own address on this link, or with this MAC address.
                None if awaits_agents && is_initial => StationKind::Unidentified,
                None => StationKind::Foreign,
            };
            let station = Station {
                mac,
                heard: Instant::now(),
                kind,
            };
            let text = station.text(ip, self.clear.contains_key(&ip));
            let known = self.stations.insert(ip, station);
            if known.is_none_or(|it| it.mac != mac) {
                tracing::warn!("{text}");
            }
        }
    }

    /// What this node knows of its LAN that concerns pools, for whoever assigns addresses.
    pub(crate) fn unusable_of_pools(&self, assigned: &Desired) -> BTreeMap<IpAddr, String> {
        let stations = self.stations().into_iter();
        let stations = stations.map(|(ip, mac)| (ip, has_it(&mac)));
        let all = stations.chain(self.edges.clone());
        all.filter(|(ip, _)| assigned.pools.values().any(|it| it.contains(*ip)))
            .collect()
    }

    /// What stations keep this node from announcing, of what it may announce.
    pub(crate) fn conflicts(
        &self,
        there: impl FnOnce() -> BTreeSet<IpAddr>,
    ) -> impl Iterator<Item = (IpAddr, String)> {
        let there = (!self.stations.is_empty()).then(there).unwrap_or_default();
        let wanted = self.stations.iter();
        let wanted = wanted.filter(move |(ip, _)| there.contains(ip));
        wanted.map(|(ip, it)| (*ip, it.text(*ip, self.clear.contains_key(ip))))
    }
}

fn has_it(mac: &str) -> String {
    format!("the host with the hardware address {mac} uses it")
}

impl Station {
    fn is_foreign(&self) -> bool {
        self.kind == StationKind::Foreign
    }

    /// Checks whether the LAN is to be probed again. The monitor polls nodes instead.
    fn is_doubtful(&self) -> bool {
        !matches!(self.kind, StationKind::Node(_)) && self.heard.elapsed() >= AGAIN
    }

    /// Why this node does not announce an address, or not on every interface.
    fn text(&self, ip: IpAddr, elsewhere: bool) -> String {
        let mac = self.mac;
        let lacks = match elsewhere {
            true => "not announced on every interface",
            false => "not announced",
        };
        match &self.kind {
            StationKind::Node(node) => format!(
                "{ip} is {lacks}: node {node} answers for it, but no agent there announces it; stop \
                 what does, such as MetalLB's speaker, or check gossip"
            ),
            StationKind::Unidentified | StationKind::Foreign => format!(
                "{ip} is {lacks}: the host with the hardware address {mac} uses it; choose another \
                 address, or, if a router answers ARP for every address, start the agent with \
                 --no-conflict-detection"
            ),
        }
    }
}
