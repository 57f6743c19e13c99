//! One fault, seen from outside: requests, connections and questions for the owner go on
//! while something happens to the cluster.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::thread::sleep;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::arping::Arping;
use crate::cluster::{Cluster, Condition};
use crate::error::Result;
use crate::long_lived::{Connection, HeldOpen};
use crate::prober::{Ports, Prober};
use crate::timeline::{ArpReplies, Requests};

/// An answer may be under way for so long before it is missed.
const UNDER_WAY: Duration = Duration::from_millis(300);
/// Flows that go on behind a router. They ask in turn, one every millisecond.
const FLOWS: usize = 20;

/// How a fault is looked at.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The address and port that clients use, over TCP and UDP.
    pub service: (Ipv4Addr, u16),
    /// The time from one request to the next.
    pub period: Duration,
    /// Where requests come from.
    pub ports: Ports,
    /// How many connections are held open.
    pub held: usize,
    /// The client that asks.
    pub client: String,
    /// Another one, which only asks who the owner is: for the far side of a split.
    pub far: Option<String>,
    /// How long all is watched before anything happens.
    pub before: Duration,
    /// How long it is watched once that is done, at least and at most.
    pub after: (Duration, Duration),
    /// It is over early when for so long every request was answered and one owner stayed.
    pub calm: Duration,
}

/// What was seen.
#[derive(Clone, Debug)]
pub struct Seen {
    /// When it happened: just before the first thing was done.
    pub fault: Duration,
    /// When the last thing was done.
    pub done: Duration,
    /// The time from one question for the owner to the next.
    pub period: Duration,
    /// What the client asked and got.
    pub requests: Requests,
    /// Behind a router: the same of each flow that goes on, if its pod does.
    pub flows: Vec<Requests>,
    /// Whose the address was, to the client.
    pub near: ArpReplies,
    /// The same to the other client.
    pub far: Option<ArpReplies>,
    /// The connections: whether each goes on, and where it came from.
    pub connections: Vec<(Connection, Fate)>,
    /// Whether calm had come back in time.
    pub calm: bool,
}

/// What became of a connection, and why.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Fate {
    /// It goes on.
    Alive,
    /// Its pod is on a node that has no power, hangs, or is cut off.
    PodGone,
    /// Its pod lives, but its slot leads to another one now.
    SlotChanged,
    /// Its pod lives and its slot still leads there.
    Unexplained,
}

/// The numbers of one trial.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcome {
    /// Requests made after the fault.
    pub requests: usize,
    /// Those of all that were never answered.
    pub lost: usize,
    /// The longest time between two answers, in ms; none: no answer came any more.
    pub gap: Option<u64>,
    /// The same of the one of [`Seen::flows`] that waited longest; `u64::MAX` for ever.
    pub pause: u64,
    /// From the fault to the last request that was lost, in ms.
    pub lossy: u64,
    /// The time in which nobody answered for the address, in ms.
    pub unowned: u64,
    /// The time in which several did, in ms, on the side where it was longer.
    pub several: u64,
    /// From the fault to the last answer of more than one, in ms.
    pub single_after: u64,
    /// How often the owner changed.
    pub changes: usize,
    /// Connections by what became of them.
    pub connections: BTreeMap<Fate, usize>,
    /// Whether calm had come back in time.
    pub calm: bool,
}

// === impl Plan ===

impl Plan {
    /// The tutorial's service, by the first client, as the project's bounds are stated: a
    /// request every 10 ms, each a new flow.
    pub fn new(cluster: &Cluster) -> Self {
        let service = &cluster.services()[0];
        Self {
            service: (service.address, service.port),
            period: Duration::from_millis(10),
            ports: Ports::Fresh,
            held: 0,
            client: cluster.lab().topology().clients[0].name.clone(),
            far: None,
            before: Duration::from_secs(1),
            after: (Duration::from_secs(3), Duration::from_secs(15)),
            calm: Duration::from_millis(1500),
        }
    }

    /// The same with connections, which need longer to show whether they live: a segment
    /// that was lost is sent again after up to 3.2 s.
    #[must_use]
    pub fn holding(self, count: usize) -> Self {
        Self {
            held: count,
            after: (Duration::from_secs(5), self.after.1),
            ..self
        }
    }

    /// Watches the cluster while `act` does something to it.
    pub fn observe(
        &self,
        cluster: &Cluster,
        act: impl FnOnce(&Cluster) -> Result<()>,
    ) -> Result<Seen> {
        let (lab, began) = (cluster.lab(), Instant::now());
        let to = SocketAddr::from(self.service);
        let namespace = lab.node(&self.client);
        let asking = self.asking();
        let watch = |from: &str| Arping::start(lab, from, self.service.0, asking, began);
        let held = HeldOpen::open(namespace, to, self.held)?;
        // Behind a router nobody asks for link addresses.
        let near = (!lab.is_routed()).then(|| watch(&self.client));
        let near = near.transpose()?;
        let far = self.far.as_deref().map(watch).transpose()?;
        let prober = Prober::start(namespace, to, self.period, self.ports, began);
        let (period, ports) = (Duration::from_millis(1), Ports::Fixed(FLOWS));
        let kept = lab
            .is_routed()
            .then(|| Prober::start(namespace, to, period, ports, began));
        sleep(self.before);
        let fault = began.elapsed();
        act(cluster)?;
        let done = began.elapsed();
        let calm = self.wait_calm(began, &prober, near.as_ref());
        let recent = Duration::from_secs(1);
        let connections = held.stop()?.into_iter();
        let connections: Vec<_> = connections.map(|it| (it.is_alive(recent), it)).collect();
        let requests = prober.stop()?;
        let kept = kept.map(Prober::stop).transpose()?.unwrap_or_default();
        let near = near.map(Arping::stop).transpose()?.unwrap_or_default();
        let far = far.map(Arping::stop).transpose()?;
        let fates = connections.into_iter().map(|(alive, connection)| {
            let fate = match alive {
                true => Fate::Alive,
                false => why(cluster, self, &connection),
            };
            (connection, fate)
        });
        Ok(Seen {
            fault,
            done,
            period: asking,
            requests,
            flows: living_flows(cluster, &kept),
            near,
            far,
            connections: fates.collect(),
            calm,
        })
    }

    /// The owner is asked for as often as requests are made, but no more than every 10 ms:
    /// all machines hear that.
    fn asking(&self) -> Duration {
        self.period.max(Duration::from_millis(10))
    }

    /// Waits as the plan says; tells whether calm has come back.
    fn wait_calm(&self, began: Instant, prober: &Prober, near: Option<&Arping>) -> bool {
        let (least, most) = self.after;
        let done = began.elapsed();
        loop {
            sleep(Duration::from_millis(100));
            let now = began.elapsed();
            let since = now.saturating_sub(self.calm + UNDER_WAY);
            let owned = near.is_none_or(|it| it.so_far().since(since).len() == 1);
            let calm = since >= done && owned && is_calm(&prober.so_far(), since, now);
            if (calm && now >= done + least) || now >= done + most {
                return calm;
            }
        }
    }
}

/// The requests of each flow whose first answer came from a pod that is still there.
fn living_flows(cluster: &Cluster, all: &Requests) -> Vec<Requests> {
    let flow = |index| Requests(all.0.iter().skip(index).step_by(FLOWS).cloned().collect());
    let lives = |flow: &Requests| {
        let first = flow.0.iter().find_map(|it| it.answer.as_ref());
        first.is_some_and(|(_, pod)| {
            cluster.condition(&cluster.lab().pod(pod).spec().node) == Condition::Up
        })
    };
    (0..FLOWS).map(flow).filter(lives).collect()
}

/// Whether all that was asked from then on, and not only just now, was answered.
fn is_calm(requests: &Requests, since: Duration, now: Duration) -> bool {
    let until = now.saturating_sub(UNDER_WAY);
    let recent = requests.0.iter().rev().take_while(|it| it.sent >= since);
    let mut due = recent.filter(|it| it.sent <= until);
    due.all(|it| it.answer.is_some())
}

/// Why a connection is no longer what it was, asked of a node that has not seen it.
fn why(cluster: &Cluster, plan: &Plan, connection: &Connection) -> Fate {
    let topology = cluster.lab().topology();
    let pod = topology.pods.iter().find(|it| it.name == connection.pod);
    let Some(pod) = pod else {
        return Fate::Unexplained;
    };
    if cluster.condition(&pod.node) != Condition::Up {
        return Fate::PodGone;
    }
    let (vip, port) = plan.service;
    let (from, to) = (connection.from.to_string(), format!("{vip}:{port}"));
    let own = format!("{}:{}", pod.address, pod.port);
    let told = topology.nodes.iter().filter_map(|node| {
        let agent = cluster.agent(&node.name).ok()?;
        let told = agent.json(&["explain", &from, &to]).ok()?;
        let fresh = told["from_flow"] == serde_json::json!(false);
        fresh.then(|| told["backend"].as_str().unwrap_or_default() == own)
    });
    match told.into_iter().next() {
        Some(false) => Fate::SlotChanged,
        _ => Fate::Unexplained,
    }
}

// === impl Seen ===

impl Seen {
    /// The numbers.
    pub fn outcome(&self) -> Outcome {
        let sides = || [Some(&self.near), self.far.as_ref()].into_iter().flatten();
        let longest =
            |of: &dyn Fn(&ArpReplies) -> Duration| ms(sides().map(of).max().unwrap_or_default());
        let mut connections = BTreeMap::new();
        for (_, fate) in &self.connections {
            *connections.entry(*fate).or_default() += 1;
        }
        let pause = |flow: &Requests| flow.longest_gap(self.fault).map_or(u64::MAX, ms);
        Outcome {
            pause: self.flows.iter().map(pause).max().unwrap_or_default(),
            requests: self.requests.since(self.fault),
            lost: self.requests.lost(),
            gap: self.requests.longest_gap(self.fault).map(ms),
            lossy: ms(self.requests.healthy_after(self.fault)),
            unowned: ms(self.near.without(self.fault, self.period)),
            several: longest(&|it| it.with_several(self.fault)),
            single_after: longest(&|it| it.single_after(self.fault)),
            changes: self.near.owners().len().saturating_sub(1),
            connections,
            calm: self.calm,
        }
    }
}

fn ms(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
