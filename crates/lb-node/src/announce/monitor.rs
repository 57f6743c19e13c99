//! Notices within half a second that a station has stopped answering for an address.
//!
//! MetalLB's speaker sends nothing when it stops, so it has to be polled. The probes are unicast
//! while it answers, which keeps them away from the rest of the LAN.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::IpAddr,
    time::Duration,
};

use futures_util::{StreamExt, stream::FuturesUnordered};
use tokio::time::{Instant, sleep_until};

use super::{discovery::Protocol, prober::Prober, supervisor::carries};
use crate::net::{Link, Mac};

/// The time between two probes for an address.
const ROUND: Duration = Duration::from_millis(100);
/// The number of unanswered probes after which an address counts as released.
const MISSES: u8 = 4;

/// The reason why an address is no longer monitored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Departure {
    /// No station answers for it.
    Released,
    /// The station is silent, and another one answers.
    Moved,
}

/// Polls stations for the addresses that they answer for.
#[derive(Default)]
pub struct Monitor {
    targets: BTreeMap<IpAddr, Target>,
    probers: BTreeMap<(u32, Protocol), Prober>,
    own_macs: BTreeSet<Mac>,
    next_round: Option<Instant>,
}

struct Target {
    station: Mac,
    /// Probes sent since the station's last reply.
    unanswered: u8,
    /// Whether another station has replied since then.
    other_replied: bool,
}

impl Target {
    const fn new(station: Mac) -> Self {
        Self {
            station,
            unanswered: 0,
            other_replied: false,
        }
    }
}

impl Monitor {
    /// Replaces the monitored addresses. Those that stay keep their count of unanswered probes.
    pub fn set_targets(
        &mut self,
        stations: &BTreeMap<IpAddr, Mac>,
        interfaces: &BTreeSet<u32>,
        links: &BTreeMap<u32, Link>,
    ) {
        let targets = &mut self.targets;
        targets.retain(|ip, target| stations.get(ip) == Some(&target.station));
        let mut needed = BTreeSet::new();
        for (&ip, &station) in stations {
            targets.entry(ip).or_insert(Target::new(station));
            let usable = interfaces.iter().copied();
            let usable = usable.filter(|&index| carries(links, index, ip).is_ok());
            needed.extend(usable.map(|index| (index, Protocol::of(ip))));
        }
        self.probers.retain(|key, _| needed.contains(key));
        needed.retain(|key| !self.probers.contains_key(key));
        for (index, protocol) in needed {
            let Some(link) = links.get(&index) else {
                continue;
            };
            match Prober::open(link, protocol) {
                Ok(prober) => drop(self.probers.insert((index, protocol), prober)),
                Err(error) => tracing::warn!("probing on {}: {error}", link.name),
            }
        }
        if !stations.is_empty() {
            self.own_macs = links.values().filter_map(|link| link.mac).collect();
        }
    }

    /// Waits until some addresses have lost their station, and stops monitoring them. Probes are
    /// sent only while this is polled. Cancel safe.
    pub async fn next_departures(&mut self) -> BTreeMap<IpAddr, Departure> {
        if self.targets.is_empty() {
            return std::future::pending().await;
        }
        loop {
            let next_round = self.next_round.unwrap_or_else(Instant::now);
            let reply = tokio::select! {
                biased;
                () = sleep_until(next_round) => None,
                Some(reply) = receive_any(&self.probers) => Some(reply),
            };
            match reply {
                Some((_, Ok((sender, ip)))) => self.record_reply(sender, ip),
                Some((key, Err(error))) => {
                    // The link is down or gone. The next `set_targets` opens it again if it can.
                    tracing::debug!(%error, "reading replies to probes");
                    self.probers.remove(&key);
                }
                None => {
                    let departures = self.take_departures();
                    self.send_round();
                    if !departures.is_empty() {
                        return departures;
                    }
                }
            }
        }
    }

    fn record_reply(&mut self, sender: Mac, ip: IpAddr) {
        match self.targets.get_mut(&ip) {
            Some(target) if target.station == sender => *target = Target::new(sender),
            Some(target) => target.other_replied |= !self.own_macs.contains(&sender),
            None => {}
        }
    }

    fn take_departures(&mut self) -> BTreeMap<IpAddr, Departure> {
        let silent = |_: &IpAddr, target: &mut Target| target.unanswered >= MISSES;
        let departed = self.targets.extract_if(.., silent);
        departed
            .map(|(ip, target)| match target.other_replied {
                true => (ip, Departure::Moved),
                false => (ip, Departure::Released),
            })
            .collect()
    }

    fn send_round(&mut self) {
        // Counted from now: a stall of this process must not use up several rounds at once.
        self.next_round = Some(Instant::now() + ROUND);
        for (&ip, target) in &mut self.targets {
            let unicast = (target.unanswered == 0).then_some(target.station);
            target.unanswered += 1;
            let probers = self.probers.iter();
            for (_, prober) in probers.filter(|((_, protocol), _)| *protocol == Protocol::of(ip)) {
                if let Err(error) = prober.send_probe(ip, unicast) {
                    tracing::debug!(%error, %ip, "sending a probe");
                }
            }
        }
    }
}

/// Waits for a reply on any socket. Returns `None` if there is no socket.
async fn receive_any<K: Copy>(
    probers: &BTreeMap<K, Prober>,
) -> Option<(K, io::Result<(Mac, IpAddr)>)> {
    let mut replies = FuturesUnordered::new();
    for (&key, prober) in probers {
        replies.push(async move { (key, prober.receive_reply().await) });
    }
    replies.next().await
}
