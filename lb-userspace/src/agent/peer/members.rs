//! The other nodes: who is there, what they say, and who of all gives addresses out.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    time::{Duration, Instant},
};

use lb_model::{Condition, Desired, Endpoint};
use lb_node::{datapath::Lease, net::Mac};
use lb_source::Source;

use crate::{
    agent::{Options, persist::Memory, source::Wanted},
    election::Standing,
    ipam::{Authority, Heard, Ledger, Told},
    membership::{self, Feature, Features, LEASE, Member, Membership, View, Words},
};

/// How long a node waits for others that its source knows before it gives addresses out
/// alone: longer than a switch takes to let a port through.
const LONELY: Duration = Duration::from_secs(60);

/// How long after this agent's start the other pods of a new DaemonSet are still expected.
const ROLLOUT: Duration = Duration::from_secs(120);

/// How nodes that share virtual IPs find and trust each other.
#[derive(Clone, Debug)]
pub struct Gossip {
    /// The file with the key that all share.
    pub key: PathBuf,
    /// Where this node listens; none: its InternalIP, or else an address of the first attached
    /// interface by name that has any.
    pub address: Option<IpAddr>,
    /// The port, of this node and of those that the source knows.
    pub port: u16,
    /// Where others are found, beside the nodes that the source knows.
    pub join: Vec<SocketAddr>,
}

/// The difference between the known peers and the persisted ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PeerChange {
    None,
    /// A gossip address has changed, or a peer was forgotten.
    Addresses,
    /// A peer is new or has other features, which changes how packets reach it.
    Forwarding,
}

/// What is known of the others.
pub(crate) struct Cluster {
    /// This node.
    name: String,
    /// None for a node that is alone on purpose.
    gossip: Option<Gossip>,
    /// Whether the source says who has which address.
    gives: bool,
    pub(crate) started: Instant,
    /// None before this node has joined, and for one that is alone.
    pub(crate) membership: Option<Membership>,
    /// As of the last change.
    pub(crate) view: View,
    /// Where others were met by gossip, by name, also before this agent began.
    pub(crate) met: BTreeMap<String, SocketAddr>,
    /// The features that each of them announced last. A node's kernel program keeps forwarding
    /// while its agent is down, so an entry outlives the membership.
    features: BTreeMap<String, Features>,
    /// Those that are no members and answer neither ARP nor neighbour discovery: they left and were
    /// switched off, or were dead before this agent began.
    silent: BTreeSet<String>,
    /// What the others say of addresses that were given.
    heard: Heard,
    /// This node is about to stop.
    pub(crate) leaving: bool,
}

impl Cluster {
    /// Knows those that an earlier agent has met.
    pub(crate) fn new(options: &Options, memory: &Memory) -> Self {
        // Release dfde454 writes only `tunnels`.
        let implied = memory.tunnels.iter().cloned();
        let implied = implied.map(|name| (name, Features::implied_by_tunnels()));
        Self {
            name: options.node.clone(),
            gossip: options.gossip.clone(),
            gives: matches!(options.source, Source::Cluster(_)),
            started: Instant::now(),
            membership: None,
            view: View::default(),
            met: memory.peers.clone(),
            features: implied.chain(memory.features.clone()).collect(),
            silent: BTreeSet::new(),
            heard: Heard::default(),
            leaving: false,
        }
    }

    /// Joins the others, where there are any. Before that, and for a moment after,
    /// nothing is announced.
    pub(crate) fn join(
        &mut self,
        options: membership::Options,
        lease: Lease,
    ) -> anyhow::Result<()> {
        let address = options.address;
        let mut broken = false;
        let renew = move || {
            let renewed = lease.renew(LEASE);
            if let Err(error) = &renewed
                && !broken
            {
                tracing::error!("{error}; this node does not answer for its addresses");
            }
            broken = renewed.is_err();
        };
        self.membership = Some(Membership::start(options, renew)?);
        tracing::info!("gossip on {}, port {}", address.ip(), address.port());
        Ok(())
    }

    /// Whether gossip has ended by itself.
    pub(crate) fn has_lost_gossip(&self) -> bool {
        let membership = self.membership.as_ref();
        membership.is_some_and(|it| !it.is_running())
    }

    /// Tells gossip where the others may be.
    pub(crate) fn seek(&self, wanted: &Wanted) {
        let (Some(membership), Some(gossip)) = (&self.membership, &self.gossip) else {
            return;
        };
        let others = wanted.nodes().filter(|(name, _)| !self.is_me(name));
        let known = others
            .flat_map(|(_, node)| &node.addresses)
            .map(|&ip| SocketAddr::new(ip, gossip.port));
        let met = self.met.values().chain(&gossip.join).copied();
        membership.seek(known.chain(met).collect());
    }

    /// Whether this node is alone on purpose.
    pub(crate) const fn is_alone(&self) -> bool {
        self.gossip.is_none()
    }

    /// Whether that is this node.
    pub(crate) fn is_me(&self, name: &str) -> bool {
        self.name == name
    }

    /// The other members, by name.
    pub(crate) fn others(&self) -> impl Iterator<Item = (&String, &Member)> {
        self.others_in(&self.view)
    }

    /// The other members that are there for longer than those who have just begun.
    pub(crate) fn elders(&self) -> impl Iterator<Item = &String> {
        let others = self.others();
        let stays = |it: &Member| !it.words.standing.starting && !it.words.standing.leaving;
        others
            .filter(move |(_, it)| stays(it))
            .map(|(name, _)| name)
    }

    /// Whether this node comes first of those that stay: by `rank`, then by name.
    pub(crate) fn is_first_by<K: Ord>(&self, rank: impl Fn(&Words) -> K) -> bool {
        let members = self.view.members.iter().map(|(name, it)| (name, &it.words));
        let staying = members.filter(|(name, it)| match self.is_me(name) {
            // A node without company tells gossip that it is starting.
            true => !self.leaving,
            false => !it.standing.starting && !it.standing.leaving,
        });
        let first = staying.min_by_key(|(_, it)| rank(it));
        self.is_alone() || self.view.settled && first.is_some_and(|(name, _)| self.is_me(name))
    }

    fn others_in<'a>(&self, view: &'a View) -> impl Iterator<Item = (&'a String, &'a Member)> {
        let members = view.members.iter();
        members.filter(|(name, _)| !self.is_me(name))
    }

    /// The other nodes by their own addresses, as the source or gossip knows them.
    pub(crate) fn addresses(&self, wanted: &Wanted) -> BTreeMap<IpAddr, String> {
        let known = wanted.nodes();
        let known = known.flat_map(|(name, it)| it.addresses.iter().map(move |ip| (*ip, name)));
        let met = self.met.iter().map(|(name, it)| (it.ip(), name));
        let others = known.chain(met).filter(|(_, name)| !self.is_me(name));
        others.map(|(ip, name)| (ip, name.clone())).collect()
    }

    /// Finds the other member that has an interface with this MAC address.
    pub(crate) fn member_with_mac(&self, mac: Mac) -> Option<(&String, &Member)> {
        let mut others = self.others();
        others.find(|(_, member)| member.words.macs.contains(&mac))
    }

    /// Checks whether a Kubernetes node may have an agent that has yet to start, and to gossip the
    /// node's MAC addresses.
    pub(crate) fn awaits_agents(&self, wanted: &Wanted) -> bool {
        let has_macs = |name: &String| {
            let member = self.view.members.get(name);
            self.is_me(name) || member.is_some_and(|member| !member.words.macs.is_empty())
        };
        self.gives
            && self.started.elapsed() < ROLLOUT
            && !wanted.nodes().all(|(name, _)| has_macs(name))
    }

    /// Whether a node runs Naru, as far as this one can know.
    pub(crate) fn has_met(&self, node: &str) -> bool {
        self.is_alone() || self.met.contains_key(node)
    }

    /// Whether all that are there had the time to be met.
    pub(crate) fn is_settled(&self) -> bool {
        self.is_alone() || self.view.settled
    }

    /// Has this node listen for others before it announces anything: it was cut off, and
    /// they may have gone on without it.
    pub(crate) fn listen_again(&mut self) {
        if let Some(membership) = &self.membership {
            tracing::info!("listening for other nodes before answering for addresses");
            membership.listen();
            self.view = membership.view();
        }
    }

    /// Takes over who is there, and tells of it. Gives who was there before, and whether this node
    /// had nobody and has somebody again.
    pub(crate) fn follow(&mut self) -> Option<(View, bool)> {
        let view = self.membership.as_ref()?.view();
        let before = std::mem::replace(&mut self.view, view);
        // Whoever is heard first need not be the one that has the addresses, and what it says now
        // may not have come yet.
        let there = |(_, it): (&String, &Member)| !it.words.standing.starting;
        let reunited = before.is_deserted() && self.others().any(there);
        if reunited {
            self.listen_again();
        }
        self.tell_of(&before);
        Some((before, reunited))
    }

    fn tell_of(&self, before: &View) {
        for (name, _) in self.others() {
            if !before.members.contains_key(name) {
                tracing::info!("node {name} has joined");
            }
        }
        for name in before.members.keys() {
            if self.view.lost.contains(name) {
                tracing::warn!("node {name} has disappeared: its backends take no new flows");
            } else if !self.view.members.contains_key(name) {
                tracing::info!("node {name} has left");
            }
        }
    }

    /// Notes where others were met: an agent whose source is invalid finds them by it, and one that
    /// starts anew hands packets over to them at once.
    pub(crate) fn meet(&mut self, wanted: &Wanted) {
        let others = self.others();
        let others: Vec<_> = others
            .map(|(name, it)| (name.clone(), it.address))
            .collect();
        self.met.extend(others);
        let others: Vec<_> = self
            .others()
            // One that starts may not have said it yet.
            .filter(|(_, peer)| !peer.words.features.is_empty() || !peer.words.standing.starting)
            .map(|(name, peer)| (name.clone(), peer.words.features.clone()))
            .collect();
        self.features.extend(others);
        if let Some(wanted) = wanted.desired.as_ref().filter(|it| !it.nodes.is_empty()) {
            let members = &self.view.members;
            let there =
                |name: &String| wanted.nodes.contains_key(name) || members.contains_key(name);
            self.met.retain(|name, _| there(name));
        }
        self.features.retain(|name, _| self.met.contains_key(name));
    }

    /// Checks whether a peer has announced `feature`.
    pub(crate) fn supports(&self, node: &str, feature: Feature) -> bool {
        let features = self.features.get(node);
        features.is_some_and(|features| features.contains(feature))
    }

    /// Copies the known peers and their features into the persisted state.
    pub(crate) fn store_peers(&self, memory: &mut Memory) -> PeerChange {
        let is_known = |name| memory.peers.contains_key(name);
        let change = if self.features != memory.features || !self.met.keys().all(is_known) {
            PeerChange::Forwarding
        } else if self.met != memory.peers {
            PeerChange::Addresses
        } else {
            return PeerChange::None;
        };
        memory.peers.clone_from(&self.met);
        memory.features.clone_from(&self.features);
        let tunnels = self.met.keys().cloned();
        let tunnels = tunnels.filter(|name| self.supports(name, Feature::Gue));
        memory.tunnels = tunnels.collect();
        change
    }

    /// Those that do not answer any more. True where these are others than before.
    pub(crate) fn fall_silent(&mut self, silent: BTreeSet<String>) -> bool {
        for name in silent.difference(&self.silent) {
            tracing::warn!("node {name} does not answer: its backends take no new flows");
        }
        std::mem::replace(&mut self.silent, silent) != self.silent
    }

    /// Whether a node is gone, as far as gossip or ARP tells.
    pub(crate) fn is_lost(&self, node: &str) -> bool {
        self.view.lost.contains(node) || self.silent.contains(node)
    }

    /// Takes endpoints on nodes that are lost out of what is wanted.
    pub(crate) fn without_lost(&self, desired: &mut Desired) {
        if self.view.lost.is_empty() && self.silent.is_empty() {
            return;
        }
        let lost = |endpoint: &Endpoint| endpoint.node.as_ref().is_some_and(|it| self.is_lost(it));
        desired.services.change(
            |_, service| service.endpoints.values().any(lost),
            |_, service| {
                for endpoint in service.endpoints.values_mut().filter(|it| lost(it)) {
                    endpoint.condition = Condition::Unhealthy;
                }
            },
        );
    }

    /// Everybody that stands for election, this node by what it announces and cannot serve.
    pub(crate) fn members(
        &self,
        claims: BTreeSet<IpAddr>,
        withheld: BTreeSet<IpAddr>,
        doubted: BTreeSet<IpAddr>,
    ) -> BTreeMap<String, Standing> {
        let members = self.view.members.iter();
        let mut members: BTreeMap<String, Standing> = members
            .map(|(name, it)| (name.clone(), it.words.standing.clone()))
            .collect();
        let own = Standing {
            starting: !self.is_settled(),
            leaving: self.leaving,
            held_down: members.get(&self.name).is_some_and(|it| it.held_down),
            withheld,
            doubted,
            claims,
        };
        members.insert(self.name.clone(), own);
        members
    }

    /// Who gives addresses out, as far as that `view` says: the first by name of those that stay.
    pub(crate) fn authority<'a>(&'a self, view: &'a View, wanted: &Wanted) -> Authority<'a> {
        if self.gives {
            return Authority::Source;
        }
        if self.is_alone() {
            return Authority::This;
        }
        if !self.may_give(view, wanted) {
            return Authority::Other("the other known nodes");
        }
        let stays = |name: &str, it: &Member| {
            let standing = &it.words.standing;
            if self.is_me(name) {
                self.view.settled && wanted.desired.is_some() && !self.leaving
            } else {
                !standing.starting && !standing.leaving
            }
        };
        match view.members.iter().find(|(name, it)| stays(name, it)) {
            Some((name, _)) if self.is_me(name) => Authority::Among {
                wanted: self.heard.wanted(),
                quorum: self.has_quorum(view, wanted),
            },
            Some((name, _)) => Authority::Other(name),
            None => Authority::Other("the first ready node"),
        }
    }

    /// Whether most of the nodes are there that this one ever met, or knows by its source.
    fn has_quorum(&self, view: &View, wanted: &Wanted) -> bool {
        let nodes = wanted.nodes().map(|(name, _)| name);
        let met = self.met.keys().chain(view.members.keys());
        let all: BTreeSet<&String> = nodes.chain(met).collect();
        2 * view.members.len() > all.len()
    }

    /// Whether what this node would give out is not likely to have been given by others whom
    /// it does not hear yet, its cable or its key being on the way.
    fn may_give(&self, view: &View, wanted: &Wanted) -> bool {
        let mut others = wanted.nodes().filter(|(name, _)| !self.is_me(name));
        view.members.len() > 1 || others.next().is_none() || self.started.elapsed() >= LONELY
    }

    /// Takes over what the others say of addresses, where it is not what they said `before`.
    pub(crate) fn hear(&mut self, before: &View) -> bool {
        let now = self.told(&self.view);
        if now == self.told(before) {
            return false;
        }
        let (heard, unread) = Heard::new(now.into_iter());
        for error in unread {
            tracing::warn!("{error}");
        }
        self.heard = heard;
        true
    }

    /// What the others say of addresses that were given, by their names.
    fn told<'a>(&self, view: &'a View) -> Vec<(&'a str, &'a Told)> {
        let told = self.others_in(view);
        told.map(|(name, it)| (name.as_str(), &it.words.allocations))
            .collect()
    }

    /// All that is known of addresses that were given, by this node (`own`) and the others.
    pub(crate) fn merged_ledger(&self, own: &Ledger) -> Ledger {
        let mut ledger = own.clone();
        ledger.merge(self.heard.ledger());
        ledger
    }
}
