//! Which addresses this node announces, and why not the others.
//!
//! An address is claimed by the node that is elected for it, once the datapath behind it was
//! seen to work there, and once no other node announces it any more. It is given up at once
//! when another node is elected, or when the datapath has failed for several checks.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::{Duration, Instant},
};

use lb_model::{Desired, Labels, Node, TrafficPolicy};
use lb_node::announce::{Carries, Claims};

use super::unannounced::Unannounced;
use crate::{
    agent::{
        Options,
        host::links::Links,
        peer::{members::Cluster, reachability::Peers},
        selftest::dry_run::Proofs,
    },
    election::{self, Field, Standing, Subject},
};

/// How long another node that announces an address usually takes to let go of it, at most.
const YIELD: Duration = Duration::from_secs(1);

/// What this node announces, and what it could.
#[derive(Debug, Default)]
pub(crate) struct Ownership {
    /// In force.
    pub(crate) claims: Claims,
    /// What this node was to announce, as far as the source says, and cannot.
    withheld: BTreeSet<IpAddr>,
    /// At which clients get no answer from this node: others have them, if they can.
    pub(crate) doubted: BTreeSet<IpAddr>,
    /// At which none can get an answer from this node.
    pub(crate) dead: BTreeSet<IpAddr>,
    /// The self-test results that this node gossips: whether each address passed.
    pub(crate) self_tests: BTreeMap<IpAddr, bool>,
    pub(crate) proofs: Proofs,
    /// Addresses that this node is elected for and that others announce, and since when.
    contested: BTreeMap<IpAddr, Contest>,
    /// Addresses that another node announces beside this one.
    rivals: BTreeSet<IpAddr>,
    /// What no node announces.
    pub(crate) unannounced: Unannounced,
    /// Which other node announced an address last.
    claimants: BTreeMap<IpAddr, String>,
}

/// What elections go by, beside what this node announces.
pub(crate) struct Ballot<'a> {
    pub(crate) options: &'a Options,
    /// What services have as addresses; none before the first valid source.
    pub(crate) assigned: Option<&'a Desired>,
    pub(crate) links: &'a Links,
    pub(crate) cluster: &'a Cluster,
    /// The addresses that this node may announce as far as its maps say.
    pub(crate) there: &'a BTreeSet<IpAddr>,
}

/// The outcome of all elections for this node.
#[derive(Debug, Default)]
struct Elected {
    claims: Claims,
    contested: BTreeMap<IpAddr, Contest>,
    rivals: BTreeSet<IpAddr>,
}

/// Another node that announces what this one is elected for.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Contest {
    since: Instant,
    other: String,
    /// It takes longer than it could: it must see the election otherwise.
    stuck: bool,
}

/// Of a source that knows no nodes.
static NO_NODES: BTreeMap<String, Node> = BTreeMap::new();
/// Of a node that no source knows.
static NO_LABELS: Labels = Labels::new();

impl Contest {
    fn text(&self, ip: IpAddr) -> String {
        let other = &self.other;
        format!(
            "{other} announces {ip}, but this node elects itself; use the same manifests and \
             options on both"
        )
    }
}

impl Ownership {
    /// The addresses that other nodes have, or had last.
    pub(crate) fn had_by_others(&self) -> impl Iterator<Item = &IpAddr> {
        self.claimants.keys()
    }

    /// Has everything that is announced announced once more.
    pub(crate) fn repeat_all(&mut self) {
        self.rivals = self.claims.keys().copied().collect();
    }

    /// Everybody that stands for election.
    pub(crate) fn members(&self, cluster: &Cluster) -> BTreeMap<String, Standing> {
        let claims = self.claims.keys().copied().collect();
        cluster.members(claims, self.withheld.clone(), self.doubted.clone())
    }

    /// Works out anew what this node announces. Gives it with the addresses that are to be
    /// announced once more, because another node announced them as well.
    pub(crate) fn elect(&mut self, ballot: &Ballot<'_>) -> (Claims, BTreeSet<IpAddr>) {
        let subjects = ballot.assigned.map(election::subjects).unwrap_or_default();
        self.withheld = self.unserved(&subjects, ballot);
        if !(ballot.options.announce && ballot.cluster.is_settled()) {
            return Default::default();
        }
        let subjects = ballot.with_inherited(subjects);
        let members = self.members(ballot.cluster);
        let winners = ballot.winners(&subjects, &members);
        let field = ballot.field(&members);
        let routed = |ip: IpAddr| {
            let mut told = ballot.assigned.iter().flat_map(|it| it.routes_of(ip));
            told.next().is_some()
        };
        self.unannounced.follow(&subjects, &winners, &field, routed);
        let Elected {
            claims,
            contested,
            rivals,
        } = self.elected(ballot, &subjects, &members, &winners);
        let again = self.rivals.difference(&rivals);
        let again = again
            .filter(|ip| claims.contains_key(ip))
            .copied()
            .collect();
        for (ip, contest) in contested.iter().filter(|(_, it)| it.stuck) {
            if self.contested.get(ip).is_none_or(|it| !it.stuck) {
                tracing::warn!("{}", contest.text(*ip));
            }
        }
        self.contested = contested;
        self.rivals = rivals;
        (claims, again)
    }

    fn elected(
        &self,
        ballot: &Ballot<'_>,
        subjects: &BTreeMap<IpAddr, Subject<'_>>,
        members: &BTreeMap<String, Standing>,
        winners: &BTreeMap<IpAddr, String>,
    ) -> Elected {
        let now = Instant::now();
        let Ballot {
            options, cluster, ..
        } = ballot;
        let me = &options.node;
        let mut elected = Elected::default();
        let nodes = ballot.field(members).nodes;
        for &ip in ballot.there {
            // A node's own address: its kernel answers.
            if nodes.values().any(|it| it.addresses.contains(&ip)) {
                continue;
            }
            let interfaces = ballot.interfaces_for(ip, subjects.get(&ip));
            if options.snat.addresses.contains(&ip) {
                elected.claims.insert(ip, interfaces);
                continue;
            }
            if cluster.leaving && !winners.contains_key(&ip) {
                // Nobody else can: it is kept for the next agent of this node.
                if let Some(interfaces) = self.claims.get(&ip) {
                    elected.claims.insert(ip, interfaces.clone());
                }
                continue;
            }
            if winners.get(&ip) != Some(me) || !self.serves(ip) {
                continue;
            }
            let others = members.iter().filter(|(name, _)| *name != me);
            let claimants = others.filter(|(_, standing)| standing.claims.contains(&ip));
            let claimants: Vec<String> = claimants.map(|(name, _)| name.clone()).collect();
            if let Some(other) = claimants.first() {
                let known = self.contested.get(&ip);
                let since = known.map_or(now, |it| it.since);
                let contest = Contest {
                    since,
                    other: other.clone(),
                    stuck: now - since >= YIELD,
                };
                // Nodes whose sources differ may elect different ones: whoever has the address
                // keeps it, and of several that have it the first in the order without policies.
                let everybody = claimants.iter().chain([me]).cloned();
                let first = election::ranking(ip, everybody).next();
                let gives_way = contest.stuck && first.is_none_or(|(name, _)| name != *me);
                elected.contested.insert(ip, contest);
                if gives_way || !self.claims.contains_key(&ip) {
                    continue;
                }
                elected.rivals.insert(ip);
            }
            elected.claims.insert(ip, interfaces);
        }
        elected
    }

    /// Which node had each address before, by its own address, once `claims` are in force:
    /// connections that began there are given back to it. One that is lost knows none. `gained`
    /// are those that this node has not had until now, or not alone; `formers` is what was in force.
    pub(crate) fn formers(
        &self,
        mut formers: BTreeMap<IpAddr, IpAddr>,
        claims: &Claims,
        gained: &BTreeSet<IpAddr>,
        peers: &Peers,
        ballot: &Ballot<'_>,
    ) -> BTreeMap<IpAddr, IpAddr> {
        let there = peers.addresses();
        let there = there.filter(|(name, _)| !ballot.cluster.is_lost(name));
        let there: BTreeMap<&String, IpAddr> = there.collect();
        for ip in claims.keys().filter(|ip| gained.contains(ip)) {
            if let Some(claimant) = self.claimants.get(ip) {
                match there.get(claimant) {
                    Some(addr) => formers.insert(*ip, *addr),
                    None => formers.remove(ip),
                };
            }
        }
        // Also after it has let go of an address this node knows where older ones are.
        if ballot.assigned.is_some() {
            let far = peers.tunnels.iter();
            let far = far.filter(|(name, _)| !ballot.cluster.is_lost(name));
            let far = far.flat_map(|(_, it)| it.keys().copied());
            let peers: BTreeSet<IpAddr> = there.into_values().chain(far).collect();
            formers.retain(|ip, node| ballot.there.contains(ip) && peers.contains(node));
        }
        formers
    }

    /// Remembers who else announces what, of what is `there` and of those that are not lost.
    pub(crate) fn remember_claimants(&mut self, there: &BTreeSet<IpAddr>, cluster: &Cluster) {
        let lost = &cluster.view.lost;
        self.claimants
            .retain(|ip, name| there.contains(ip) && !lost.contains(name));
        for (name, it) in cluster.others() {
            let claims = it.words.standing.claims.iter();
            self.claimants.extend(claims.map(|&ip| (ip, name.clone())));
        }
    }

    /// Whether clients of an address get answers by this node, as far as it knows.
    pub(crate) fn serves(&self, ip: IpAddr) -> bool {
        self.proofs.works(ip) && !self.dead.contains(&ip)
    }

    /// The addresses that this node could be elected for and does not serve.
    fn unserved(
        &self,
        subjects: &BTreeMap<IpAddr, Subject<'_>>,
        ballot: &Ballot<'_>,
    ) -> BTreeSet<IpAddr> {
        let me = &ballot.options.node;
        let links = &ballot.links.all;
        let unserved = subjects.iter().filter(|(ip, subject)| {
            let cluster = subject.policy == TrafficPolicy::Cluster;
            let eligible = subject.is_usable() && (cluster || subject.is_on(me));
            let interfaces = ballot.interfaces_for(**ip, Some(subject));
            let mut interfaces = ballot.links.essential(**ip, interfaces).into_iter();
            let carried = interfaces.any(|it| Carries::of(**ip, it, links) == Carries::Now);
            eligible && !(carried && self.serves(**ip))
        });
        unserved.map(|(&ip, _)| ip).collect()
    }

    /// Whether an election is to be looked at again although nothing has changed.
    pub(crate) fn awaits(&self) -> bool {
        !self.contested.is_empty()
    }

    /// What other nodes do not let go of.
    pub(crate) fn contests(&self) -> impl Iterator<Item = String> {
        let stuck = self.contested.iter().filter(|(_, it)| it.stuck);
        stuck.map(|(ip, it)| it.text(*ip))
    }
}

impl<'a> Ballot<'a> {
    /// What elections are about. Without a valid source what an earlier agent left is
    /// announced by somebody, too.
    pub(crate) fn subjects(&self) -> BTreeMap<IpAddr, Subject<'a>> {
        self.with_inherited(self.assigned.map(election::subjects).unwrap_or_default())
    }

    /// Adds what this node may announce of which no source says anything.
    fn with_inherited(
        &self,
        mut subjects: BTreeMap<IpAddr, Subject<'a>>,
    ) -> BTreeMap<IpAddr, Subject<'a>> {
        let for_nat = &self.options.snat.addresses;
        for &ip in self.there.iter().filter(|ip| !for_nat.contains(ip)) {
            subjects.entry(ip).or_insert_with(|| Subject::bare(ip));
        }
        subjects
    }

    /// Who announces each address.
    pub(crate) fn winners(
        &self,
        subjects: &BTreeMap<IpAddr, Subject<'_>>,
        members: &BTreeMap<String, Standing>,
    ) -> BTreeMap<IpAddr, String> {
        let field = self.field(members);
        let elect = |(&ip, subject): (&IpAddr, &Subject<'_>)| {
            let winner = election::elect(subject, &field).winner.ok()?;
            Some((ip, winner))
        };
        subjects.iter().filter_map(elect).collect()
    }

    /// What an election goes by, with these members.
    pub(crate) fn field<'b>(&self, members: &'b BTreeMap<String, Standing>) -> Field<'b>
    where
        'a: 'b,
    {
        Field {
            members,
            nodes: self.assigned.map_or(&NO_NODES, |it| &it.nodes),
            sticky: self.options.hold_down.is_some(),
            ignore_excluded: self.options.ignore_excluded,
        }
    }

    /// The attached interfaces on which an address is announced.
    fn interfaces_for(&self, ip: IpAddr, subject: Option<&Subject<'_>>) -> BTreeSet<u32> {
        let node = self
            .assigned
            .and_then(|it| it.nodes.get(&self.options.node));
        let labels = node.map_or(&NO_LABELS, |it| &it.labels);
        let announced = |interface: &str| {
            subject.is_none_or(|subject| subject.advertised.on_interface(labels, interface))
        };
        self.links
            .announcing(ip)
            .filter_map(|(name, index)| announced(name).then_some(index))
            .collect()
    }
}
