//! Addresses that a Service cannot have: before this node claims one that no node of Naru has, it asks
//! the LAN whether a station does (address conflict detection).

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::{Duration, Instant},
};

use tokio::task::JoinHandle;

use super::{cluster::Cluster, links::Links};
use crate::{
    announce::{self, Carries, Claims},
    desired::Desired,
    net::{Link, Mac, Snapshot},
};

/// How long a station that has answered is taken to be there.
const AGAIN: Duration = Duration::from_secs(5);
/// The same for one that is a node: it may hand the address over.
const SOON: Duration = Duration::from_secs(1);
/// Addresses that are asked for at a time: each takes three frames to everybody.
const AT_ONCE: usize = 256;

/// What is known of who has which address.
#[derive(Default)]
pub(super) struct Acd {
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
}

#[derive(Debug)]
struct Station {
    mac: Mac,
    heard: Instant,
    /// The node that it is, one that gossip does not reach: that has no address of somebody else's.
    node: Option<String>,
}

/// A question that is under way.
struct Asking {
    asked: Claims,
    answer: JoinHandle<BTreeMap<IpAddr, Mac>>,
}

/// Who has answered of those that were asked for.
pub(super) struct Answer {
    asked: Claims,
    stations: BTreeMap<IpAddr, Mac>,
}

impl Acd {
    /// With what an earlier agent of this node had.
    pub(super) fn new(claims: &Claims) -> Self {
        Self {
            clear: claims.clone(),
            ..Self::default()
        }
    }

    /// Waits for the answer to a question, for ever where there is none. Cancel safe.
    pub(super) async fn answered(&mut self) -> Answer {
        let Some(asking) = &mut self.asking else {
            return std::future::pending().await;
        };
        let stations = (&mut asking.answer).await.unwrap_or_else(|error| {
            tracing::error!("probing the LAN for an address: {error}");
            BTreeMap::new()
        });
        let asked = self.asking.take().map(|it| it.asked).unwrap_or_default();
        Answer { asked, stations }
    }

    /// Forgets what was asked on links that have been down since: another network may be behind them.
    pub(super) fn follow_links(&mut self, before: &BTreeMap<u32, Link>, now: &BTreeMap<u32, Link>) {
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
    pub(super) fn stations(&self) -> BTreeMap<IpAddr, String> {
        let stations = self.stations.iter();
        // One on another interface is no reason to take a service's address away.
        let stations =
            stations.filter(|(ip, it)| it.node.is_none() && !self.clear.contains_key(ip));
        stations.map(|(ip, it)| (*ip, it.mac.to_string())).collect()
    }

    /// Whether a station is to be asked for again.
    pub(super) fn is_due(&self) -> bool {
        let mut stations = self.stations.values();
        self.asking.is_none() && stations.any(Station::is_doubtful)
    }

    /// Takes note of the host's own networks.
    pub(super) fn learn_networks(&mut self, snapshot: &Snapshot) {
        self.edges = snapshot.edges();
        self.hosts = snapshot.host_addresses();
    }

    /// Writes into what is wanted which addresses no Service can have. True where these are others
    /// than before.
    pub(super) fn mark_unusable(&self, desired: &mut Desired, cluster: &Cluster) -> bool {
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
    pub(super) fn clear<'a>(
        &mut self,
        mut claims: Claims,
        there: &BTreeSet<IpAddr>,
        known: impl Iterator<Item = &'a IpAddr>,
        links: &Links,
        nodes: impl FnOnce() -> BTreeMap<IpAddr, String>,
    ) -> Claims {
        let everywhere = links.client_facing();
        self.clear.retain(|ip, _| there.contains(ip));
        for ip in known.copied().chain(self.hosts.iter().copied()) {
            self.clear.entry(ip).or_default().extend(&everywhere);
        }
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

    /// Takes over what the LAN has answered.
    pub(super) fn note(&mut self, answer: Answer, nodes: &BTreeMap<IpAddr, String>) {
        let Answer { asked, stations } = answer;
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
            let station = Station {
                mac,
                heard: Instant::now(),
                node: nodes.get(&mac).copied().cloned(),
            };
            let text = station.text(ip, self.clear.contains_key(&ip));
            let known = self.stations.insert(ip, station);
            if known.is_none_or(|it| it.mac != mac) {
                tracing::warn!("{text}");
            }
        }
    }

    /// What this node knows of its LAN that concerns pools, for whoever assigns addresses.
    pub(super) fn unusable_of_pools(&self, assigned: &Desired) -> BTreeMap<IpAddr, String> {
        let stations = self.stations().into_iter();
        let stations = stations.map(|(ip, mac)| (ip, has_it(&mac)));
        let all = stations.chain(self.edges.clone());
        all.filter(|(ip, _)| assigned.pools.values().any(|it| it.contains(*ip)))
            .collect()
    }

    /// What stations keep this node from announcing, of what it may announce.
    pub(super) fn conflicts(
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
    fn is_doubtful(&self) -> bool {
        let time = if self.node.is_some() { SOON } else { AGAIN };
        self.heard.elapsed() >= time
    }

    /// Why this node does not announce an address, or not on every interface.
    fn text(&self, ip: IpAddr, elsewhere: bool) -> String {
        let mac = self.mac;
        let lacks = match elsewhere {
            true => "not announced on every interface",
            false => "not announced",
        };
        match &self.node {
            Some(node) => format!(
                "{ip} is {lacks}: node {node} answers for it, but no agent there announces it; stop \
                 what does, such as MetalLB's speaker, or check gossip"
            ),
            None => format!(
                "{ip} is {lacks}: the host with the hardware address {mac} uses it; choose another \
                 address, or, if a router answers ARP for every address, start the agent with \
                 --no-conflict-detection"
            ),
        }
    }
}
