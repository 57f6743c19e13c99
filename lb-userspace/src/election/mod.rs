//! Who announces which address. Pure: every node computes the same from the same view.
//!
//! The rules and the order are MetalLB's, so that a cluster of either kind elects the same
//! node: candidates that some advertisement admits, by descending preference, then by the
//! bytes of `sha256(node + "#" + address)`. The first one wins. So removing a loser changes
//! nothing, and a new node takes an address only where it sorts first.

mod vip_group;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::IpAddr,
};

use lb_model::{Node, TrafficPolicy};
use sha2::{Digest, Sha256};

pub use self::vip_group::{Advertised, Subject, subjects};

/// The label by which a node asks to be left out.
pub const EXCLUDED: &str = "node.kubernetes.io/exclude-from-external-load-balancers";

/// What a live member says of itself, as far as elections go by it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Standing {
    /// It has not listened long enough to know who is there, has heard nobody at all, or does
    /// not know yet what is wanted.
    pub starting: bool,
    /// It is about to stop and hands its addresses over.
    pub leaving: bool,
    /// It came back a short while ago, and announces only what nobody else can.
    pub held_down: bool,
    /// The addresses that it cannot serve at the moment.
    pub withheld: BTreeSet<IpAddr>,
    /// The addresses at which clients get no answer from it, by its own test.
    pub doubted: BTreeSet<IpAddr>,
    /// The addresses that it announces.
    pub claims: BTreeSet<IpAddr>,
}

/// All that an election goes by.
#[derive(Clone, Copy, Debug)]
pub struct Field<'a> {
    /// Everybody that is live, by name.
    pub members: &'a BTreeMap<String, Standing>,
    /// What the source knows of the nodes, by name.
    pub nodes: &'a BTreeMap<String, Node>,
    /// Whether an address stays where it is while that node can serve it.
    pub sticky: bool,
    /// Whether nodes with the label [`EXCLUDED`] announce like all others.
    pub ignore_excluded: bool,
}

/// Why nobody announces an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Nobody {
    /// No endpoint of any service on it is ready or serving.
    NoEndpoint,
    /// No advertisement names its pool and matches its service.
    NotAdvertised,
    /// No node has it to itself: routers are told of it.
    Routed,
    /// Every member has an objection.
    NoCandidate,
    /// No service has the address.
    NoService,
    /// The node that is elected does not announce it, or not yet.
    NotYet,
}

/// Why a member does not announce an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Objection {
    /// Not among the live members.
    NotLive,
    /// It came a moment ago.
    Starting,
    /// About to stop.
    Leaving,
    /// Its condition NetworkUnavailable.
    NetworkUnavailable,
    /// Its label [`EXCLUDED`].
    Excluded,
    /// No advertisement admits it.
    NotSelected,
    /// Policy Local, and none of the endpoints that serve is on it.
    NoLocalEndpoint,
    /// It says that it cannot serve the address.
    Withheld,
    /// Held down, and others are not.
    HeldDown,
    /// Clients get no answer from it, and others have no such doubts.
    Doubted,
}

/// A member's place in an election.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Place {
    /// The node's name.
    pub node: String,
    /// The sum of the weights that advertisements give it.
    pub preference: u32,
    /// `sha256(node + "#" + address)`.
    pub digest: [u8; 32],
    /// How many of the addresses that stay together it cannot serve.
    pub withheld: usize,
    /// Whether clients get no answer there.
    pub doubted: bool,
    /// Whether it announces the address already.
    pub claims: bool,
    /// Policy Local, and all endpoints that serve on it are about to end.
    pub draining: bool,
    /// Why it cannot win; none for a candidate.
    pub objection: Option<Objection>,
}

/// The outcome for one subject.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// Candidates first, in their order; behind them those with an objection.
    pub order: Vec<Place>,
    /// Who announces, or why nobody does.
    pub winner: Result<String, Nobody>,
}

/// Elects who announces the addresses of `subject`.
pub fn elect(subject: &Subject<'_>, field: &Field<'_>) -> Outcome {
    let mut order: Vec<Place> = field
        .members
        .iter()
        .map(|(name, standing)| place(subject, field, name, standing))
        .collect();
    step_back(&mut order, field);
    order.sort_by_key(|place| key(place, field.sticky));
    let first = order.first().filter(|it| it.objection.is_none());
    let winner = if !subject.is_usable() {
        Err(Nobody::NoEndpoint)
    } else if subject.advertised.is_nowhere() {
        Err(Nobody::NotAdvertised)
    } else {
        first.map(|it| it.node.clone()).ok_or(Nobody::NoCandidate)
    };
    Outcome { order, winner }
}

impl Outcome {
    /// Why nobody announces it, if so, and what stands in the way on which nodes.
    pub fn why_nobody(&self) -> Option<String> {
        let nobody = self.winner.as_ref().err()?;
        if *nobody != Nobody::NoCandidate {
            return Some(nobody.to_string());
        }
        let mut by: BTreeMap<String, Vec<&str>> = BTreeMap::new();
        for place in &self.order {
            let objection = place.objection.map(|it| it.to_string());
            by.entry(objection.unwrap_or_default())
                .or_default()
                .push(&place.node);
        }
        let all = by.iter();
        let all = all.map(|(why, nodes)| format!("not by {}: {why}", nodes.join(", ")));
        let all: Vec<_> = all.collect();
        Some(all.join("; "))
    }
}

/// Nodes in the order in which they would announce an address, all else being equal, with
/// what decides it.
pub fn ranking(
    ip: IpAddr,
    nodes: impl IntoIterator<Item = String>,
) -> impl Iterator<Item = (String, [u8; 32])> {
    let mut nodes: Vec<_> = nodes.into_iter().map(|it| (digest(&it, ip), it)).collect();
    nodes.sort();
    nodes.into_iter().map(|(digest, node)| (node, digest))
}

impl fmt::Display for Nobody {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NoEndpoint => "no endpoint of its services is ready or serving",
            Self::NotAdvertised => {
                "no L2Advertisement selects both its pool and its service; add one"
            }
            Self::Routed => {
                "every node that serves it tells routers so by BGP; `naru bgp` shows the sessions"
            }
            Self::NoCandidate => "no node can announce it, for the reasons below",
            Self::NoService => "no known service has it",
            Self::NotYet => "the first node below is elected, but does not announce it yet",
        })
    }
}

impl fmt::Display for Objection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NotLive => "its agent does not run, or gossip does not reach it",
            Self::Starting => "it has just started, and listens for other nodes first",
            Self::Leaving => "about to stop",
            Self::NetworkUnavailable => "its Node has the condition NetworkUnavailable",
            Self::Excluded => {
                "its Node has the label node.kubernetes.io/exclude-from-external-load-balancers; \
                 remove the label, or start all agents with --ignore-exclude-lb"
            }
            Self::NotSelected => "no L2Advertisement of the pool selects it",
            Self::NoLocalEndpoint => {
                "externalTrafficPolicy is Local, and it has no serving endpoint"
            }
            Self::Withheld => "it cannot serve the address; `naru owner` on that node shows why",
            Self::HeldDown => {
                "it returned a short time ago (--hold-down), and others can serve \
                               the address"
            }
            Self::Doubted => {
                "clients get no answer from it, and others can serve the address; `naru status` on \
                 that node shows where packets get lost"
            }
        })
    }
}

fn key(place: &Place, sticky: bool) -> impl Ord + use<> {
    (
        place.objection.is_some(),
        place.withheld,
        place.doubted,
        // Where a new pod is ready the address comes before the old one is gone.
        place.draining,
        sticky && !place.claims,
        std::cmp::Reverse(place.preference),
        place.digest,
    )
}

fn place(subject: &Subject<'_>, field: &Field<'_>, name: &str, standing: &Standing) -> Place {
    let nothing = Node::default();
    let node = field.nodes.get(name).unwrap_or(&nothing);
    let preference = subject.advertised.preference(&node.labels);
    Place {
        node: name.to_owned(),
        preference: preference.unwrap_or_default(),
        digest: digest(name, subject.key),
        withheld: subject.addresses.intersection(&standing.withheld).count(),
        doubted: !standing.doubted.is_disjoint(&subject.addresses),
        claims: !standing.claims.is_disjoint(&subject.addresses),
        draining: subject.policy == TrafficPolicy::Local && !subject.is_ready_on(name),
        objection: objection(subject, field, name, standing, preference.is_some()),
    }
}

fn objection(
    subject: &Subject<'_>,
    field: &Field<'_>,
    name: &str,
    standing: &Standing,
    selected: bool,
) -> Option<Objection> {
    let node = field.nodes.get(name);
    let excluded = node.is_some_and(|it| it.labels.contains_key(EXCLUDED));
    let local = subject.policy == TrafficPolicy::Local;
    if standing.starting {
        Some(Objection::Starting)
    } else if standing.leaving {
        Some(Objection::Leaving)
    } else if node.is_some_and(|it| it.network_unavailable) {
        Some(Objection::NetworkUnavailable)
    } else if excluded && !field.ignore_excluded {
        Some(Objection::Excluded)
    } else if !selected {
        Some(Objection::NotSelected)
    } else if local && !subject.is_on(name) {
        Some(Objection::NoLocalEndpoint)
    } else if subject.addresses.is_subset(&standing.withheld) {
        Some(Objection::Withheld)
    } else {
        None
    }
}

/// Those step back where clients get no answer, and those that are held down, while others stand; from
/// what they announce already these do not.
fn step_back(order: &mut [Place], field: &Field<'_>) {
    let why = |place: &Place| {
        let standing = field.members.get(&place.node);
        let held = standing.is_some_and(|it| it.held_down) && !place.claims;
        let held = held.then_some(Objection::HeldDown);
        place.doubted.then_some(Objection::Doubted).or(held)
    };
    let stands = |place: &Place| place.objection.is_none() && why(place).is_none();
    if order.iter().any(stands) {
        for place in order {
            place.objection = place.objection.or_else(|| why(place));
        }
    }
}

/// The bytes that decide between equal preferences.
fn digest(node: &str, ip: IpAddr) -> [u8; 32] {
    Sha256::digest(format!("{node}#{ip}")).into()
}

#[cfg(test)]
mod tests;
