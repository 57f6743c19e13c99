//! Nodes that hear of each other late, twice or never, crash, and come back with old files: in the
//! end all hold the same ledger, and nothing has moved that could stay.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::IpAddr,
};

use lb_model::{BalancerName, Desired};
use proptest::{prelude::*, test_runner::RngSeed};

use super::{
    Authority, Heard, Ledger, Told, assign,
    properties::{desired, disjoint},
};

const NODES: [&str; 3] = ["a", "b", "c"];
/// Rounds in which all hear each other until nobody has anything new to say, at most.
const ROUNDS: usize = 6;

/// What happens to a node, by its number.
#[derive(Clone, Debug)]
enum Event {
    /// It hears another one, once or once more, and acts.
    Hears(usize, usize),
    /// It takes another one for gone, and acts.
    Misses(usize, usize),
    /// The manifests change, and come to it before the others have them.
    Edit(usize, Box<Manifests>),
    /// It reads the manifests that are the newest.
    Reads(usize),
    /// It starts anew, from the state file that it had written so many times ago.
    Restarts(usize, usize),
}

/// Told in few words where a history fails.
#[derive(Clone)]
struct Manifests(Desired);

impl fmt::Debug for Manifests {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, pool) in &self.0.pools {
            let ranges = pool.ranges.iter();
            let ranges: Vec<_> = ranges
                .map(|it| format!("{}-{}", it.first, it.last))
                .collect();
            write!(f, "pool {name} {}; ", ranges.join(","))?;
        }
        for (name, it) in self.0.balancers.iter() {
            let (asks, key) = (&it.requested, &it.sharing_key);
            let (ports, either) = (it.ports.values(), it.one_family_will_do);
            let ports: Vec<_> = ports.map(|(port, _)| port).collect();
            let families = &it.families;
            write!(
                f,
                "{name} {ports:?} asks {asks:?} {families:?} either {either} key {key:?}; "
            )?;
        }
        Ok(())
    }
}

#[derive(Clone, Default)]
struct Node {
    manifests: Desired,
    ledger: Ledger,
    files: Vec<Ledger>,
    /// The last words of those that it takes for present.
    present: BTreeMap<&'static str, Told>,
    told: Told,
    has: BTreeMap<BalancerName, BTreeSet<IpAddr>>,
}

#[derive(Clone)]
struct Cluster {
    manifests: Desired,
    nodes: [Node; NODES.len()],
}

impl Node {
    /// What an agent does whenever it hears of something new.
    fn act(&mut self, name: &str) {
        let members = self.present.iter().map(|(name, told)| (*name, told));
        let (heard, unread) = Heard::new(members);
        assert!(unread.is_empty(), "{unread:?}");
        let mut known = self.ledger.clone();
        known.merge(heard.ledger());
        let first = self.present.keys().next().filter(|it| **it < name);
        let authority = match first {
            Some(first) => Authority::Other(first),
            None => Authority::Among {
                wanted: heard.wanted(),
                quorum: 2 * (self.present.len() + 1) > NODES.len(),
            },
        };
        let assignment = assign(&self.manifests, &known, authority);
        if assignment.ledger != self.ledger {
            self.files.push(self.ledger.clone());
        }
        self.ledger = assignment.ledger;
        self.has = assignment.addresses;
        let wants = |name: &BalancerName| self.manifests.balancers.contains_key(name);
        self.told = Told::new(&self.ledger, wants);
    }
}

impl Cluster {
    fn new(manifests: Desired) -> Self {
        let node = Node {
            manifests: manifests.clone(),
            ..Node::default()
        };
        Self {
            manifests,
            nodes: std::array::from_fn(|_| node.clone()),
        }
    }

    fn apply(&mut self, event: Event) {
        let (Event::Hears(node, _)
        | Event::Misses(node, _)
        | Event::Edit(node, _)
        | Event::Reads(node)
        | Event::Restarts(node, _)) = event;
        match event {
            Event::Hears(_, other) | Event::Misses(_, other) if other == node => {}
            Event::Hears(_, other) => {
                let told = self.nodes[other].told.clone();
                self.nodes[node].present.insert(NODES[other], told);
            }
            Event::Misses(_, other) => {
                self.nodes[node].present.remove(NODES[other]);
            }
            Event::Edit(_, manifests) => {
                self.manifests = manifests.0;
                self.nodes[node].manifests = self.manifests.clone();
            }
            Event::Reads(_) => self.nodes[node].manifests = self.manifests.clone(),
            Event::Restarts(_, ago) => {
                let node = &mut self.nodes[node];
                let kept = node.files.len().saturating_sub(ago);
                if let Some(old) = node.files.get(kept) {
                    node.ledger = old.clone();
                }
                node.present.clear();
            }
        }
        self.nodes[node].act(NODES[node]);
    }

    fn settle(&mut self) -> Result<(), TestCaseError> {
        let all: Vec<_> = (0..NODES.len()).collect();
        self.exchange(&all)?;
        self.agree()
    }

    /// These read the manifests and hear each other until nobody has anything new to say.
    fn exchange(&mut self, nodes: &[usize]) -> Result<(), TestCaseError> {
        for &node in nodes {
            self.apply(Event::Reads(node));
            let there = |other: &str| nodes.iter().any(|it| NODES[*it] == other);
            self.nodes[node].present.retain(|other, _| there(other));
        }
        for _ in 0..ROUNDS {
            let told = |it: &Self| it.nodes.each_ref().map(|node| node.told.clone());
            let before = told(self);
            for &node in nodes {
                let others = nodes.iter().filter(|it| **it != node);
                let heard = others.map(|&it| (NODES[it], self.nodes[it].told.clone()));
                let heard: Vec<_> = heard.collect();
                self.nodes[node].present.extend(heard);
                self.nodes[node].act(NODES[node]);
            }
            if told(self) == before {
                return Ok(());
            }
        }
        Err(TestCaseError::fail("they never come to an end"))
    }

    fn agree(&self) -> Result<(), TestCaseError> {
        let [first, others @ ..] = &self.nodes;
        for other in others {
            prop_assert_eq!(&other.ledger, &first.ledger);
            prop_assert_eq!(&other.has, &first.has);
        }
        let settled = assign(&self.manifests, &first.ledger, Authority::This);
        prop_assert_eq!(&settled.addresses, &first.has);
        disjoint(&self.manifests, &settled)
    }
}

fn node() -> std::ops::Range<usize> {
    0..NODES.len()
}

/// What disturbs a cluster whose manifests stay as they are.
fn disturbance() -> impl Strategy<Value = Event> {
    prop_oneof![
        4 => (node(), node()).prop_map(|(one, other)| Event::Hears(one, other)),
        3 => (node(), node()).prop_map(|(one, other)| Event::Misses(one, other)),
        2 => node().prop_map(|node| Event::Restarts(node, 0)),
    ]
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        9 => disturbance(),
        2 => (node(), desired()).prop_map(|(node, it)| Event::Edit(node, Box::new(Manifests(it)))),
        2 => node().prop_map(Event::Reads),
        1 => (node(), 1..6_usize).prop_map(|(node, ago)| Event::Restarts(node, ago)),
    ]
}

// PROPTEST_CASES=10000 tries so many histories.
proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn all_nodes_agree_whatever_has_happened(
        manifests in desired().prop_map(Manifests),
        events in prop::collection::vec(event(), 0..24),
        disturbances in prop::collection::vec(disturbance(), 0..12),
    ) {
        let mut cluster = Cluster::new(manifests.0);
        for event in events {
            cluster.apply(event);
        }
        cluster.settle()?;
        // Whatever disturbs them from now on moves no address.
        let before = cluster.nodes[0].has.clone();
        for event in disturbances {
            cluster.apply(event);
        }
        cluster.settle()?;
        prop_assert_eq!(&cluster.nodes[0].has, &before);
    }

    #[test]
    fn who_was_away_moves_nothing_when_it_is_back(
        manifests in desired().prop_map(Manifests),
        before in prop::collection::vec(event(), 0..8),
        edits in prop::collection::vec(desired().prop_map(Manifests), 1..4),
        away in node(),
    ) {
        let mut cluster = Cluster::new(manifests.0);
        for event in before {
            cluster.apply(event);
        }
        cluster.settle()?;
        let others: Vec<_> = (0..NODES.len()).filter(|it| *it != away).collect();
        for edit in edits {
            cluster.apply(Event::Edit(others[0], Box::new(edit)));
            cluster.exchange(&others)?;
        }
        let has = cluster.nodes[others[0]].has.clone();
        // It starts alone, and gives addresses out before it hears of anybody.
        cluster.apply(Event::Restarts(away, 0));
        cluster.apply(Event::Reads(away));
        cluster.settle()?;
        // Who had none may have one by now.
        for (name, addresses) in &has {
            prop_assert_eq!(cluster.nodes[away].has.get(name), Some(addresses), "{}", name);
        }
    }
}
