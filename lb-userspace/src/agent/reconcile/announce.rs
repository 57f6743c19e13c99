//! From what is in force to who answers for an address: elections, claims, and what the others hear
//! of them. The program answers for as long as the agent vouches for it, and the announcer speaks.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use lb_model::{BalancerName, Node, TrafficPolicy};
use lb_node::announce::{self, Claims};
use tokio::time::{Instant, timeout_at};

use crate::{
    agent::{
        address::prefixes,
        peer::members::PeerChange,
        selftest::{dry_run, path_probe::PeerResults},
        state::{State, announceable},
        vip::{conflicts::Answer, election_state::Ballot},
    },
    election::{self, EXCLUDED, Subject},
    ipam::{Authority, Told},
    k8s::status::Status,
    membership::{self, Feature, Features, Words},
};

/// How long the program goes on answering without an agent, where no other node would
/// take over: longer than an agent takes to start again.
const ALONE: Duration = Duration::from_secs(60);
/// The same where others share the addresses and are not there at the moment: they might be
/// back before this node's agent is.
const DESERTED: Duration = Duration::from_secs(10);
/// How long others may take to announce what a node that stops hands over.
const HAND_OVER: Duration = Duration::from_millis(1500);

impl State {
    /// Brings what is claimed in line with what this node is elected for: its datapath is in
    /// place by now. The program knows first, of what is new and of what is released, and of whoever
    /// had an address before.
    pub(crate) fn claim(&mut self) {
        self.judge_self_tests();
        let there = self.announceable();
        let mut subject = dry_run::Subject::new(
            self.addresses.assigned(),
            &mut self.datapath,
            &self.links,
            &self.in_force,
        );
        self.ownership.proofs.follow(&there, &mut subject);
        let ballot = Ballot {
            options: &self.options,
            assigned: self.addresses.assigned(),
            links: &self.links,
            cluster: &self.cluster,
            there: &there,
        };
        let (mut claims, mut again) = self.ownership.elect(&ballot);
        // Before that an answer would count that came while nobody could hear the question.
        let announces = self.options.announce && self.cluster.is_settled();
        if self.options.detect_conflicts && announces {
            let for_nat = &self.options.snat.addresses;
            let known = self.ownership.had_by_others().chain(for_nat);
            let nodes = || self.cluster.addresses(&self.wanted);
            claims = self.acd.clear(claims, &there, known, &self.links, nodes);
        }
        let conflicts = self.announcer.take_conflicts();
        self.acd.track_rivals(conflicts, &claims, &self.cluster);
        let released = self.acd.monitor_nodes(&self.links);
        let former = &self.ownership.claims;
        // Neighbour caches point to the node that has stopped answering.
        again.extend(released.keys().filter(|ip| former.contains_key(*ip)));
        let gained = claims.keys().filter(|ip| !former.contains_key(*ip));
        let mut gained: BTreeSet<IpAddr> = gained.chain(&again).copied().collect();
        let formers = self.datapath.formers();
        let mut formers = self
            .ownership
            .formers(formers, &claims, &gained, &self.peers, &ballot);
        for (ip, node) in released.iter().filter(|(ip, _)| claims.contains_key(*ip)) {
            // That node's agent holds the flow entries of the connections that began there.
            let previous = node
                .as_ref()
                .and_then(|node| self.peers.address_for(node, *ip));
            formers.extend(previous.map(|previous| (*ip, previous)));
        }
        let told = self.told(&there);
        for ip in self.routers.gain(&told) {
            // Others have had it, as routers spread connections over all.
            let elder = self
                .cluster
                .elders()
                .filter(|name| self.cluster.supports(name, Feature::BgpDsr))
                .find_map(|it| self.peers.address_for(it, ip));
            if let Some(elder) = elder.filter(|_| gained.insert(ip)) {
                formers.insert(ip, elder);
            }
        }
        if let Err(error) = self.datapath.set_formers(&formers, &gained) {
            let failure = format!(
                "{error}; connections that began at an address's previous node \
                                   will break"
            );
            self.warnings.failures.push(failure);
        }
        self.announce(claims, &again);
        self.tell_routers(&told);
        self.speak();
        self.vouch();
        self.tell_announced();
        self.tell_hook();
    }

    /// Combines this node's self-tests with those of the others. Returns whether the outcome has changed.
    pub(crate) fn judge_self_tests(&mut self) -> bool {
        let mut peers = None;
        for (_, member) in self.cluster.others() {
            let peers: &mut PeerResults = peers.get_or_insert_default();
            for (&ip, &passed) in &member.words.self_tests {
                match passed {
                    true => peers.passed.insert(ip),
                    false => peers.failed.insert(ip),
                };
            }
        }
        let own = &mut self.ownership;
        let new = self
            .trips
            .judge(peers.as_ref(), |ip| own.claims.contains_key(&ip));
        let changed =
            own.doubted != new.doubted || own.dead != new.dead || own.self_tests != new.results;
        (own.doubted, own.dead, own.self_tests) = (new.doubted, new.dead, new.results);
        changed
    }

    fn announce(&mut self, mut claims: Claims, again: &BTreeSet<IpAddr>) {
        let answerable = announce::answerable(&claims, &self.links.all);
        let claimed = self.datapath.set_claims(&answerable);
        if let Err(error) = &claimed {
            let failure = format!("claiming addresses: {error}");
            self.warnings.failures.push(failure);
            claims = self.datapath.claims();
        }
        self.ownership.claims.clone_from(&claims);
        self.announcer.set_claims(claims);
        if claimed.is_ok() {
            self.announcer.repeat(again);
        }
    }

    /// Has routers know of the addresses that they may be `told`. Without a valid source they know what they
    /// knew.
    fn tell_routers(&mut self, told: &BTreeSet<IpAddr>) {
        let Some(desired) = self.addresses.assigned() else {
            return;
        };
        let node = desired.nodes.get(&self.options.node);
        let labels = node.map(|it| it.labels.clone()).unwrap_or_default();
        self.routers
            .tell(desired, &labels, self.cluster.leaving, told);
    }

    /// Those of the addresses that are `there` which routers may be told of: this node serves them.
    fn told(&self, there: &BTreeSet<IpAddr>) -> BTreeSet<IpAddr> {
        let desired = self.addresses.assigned();
        let Some(desired) = desired.filter(|it| !it.routers.is_empty()) else {
            return BTreeSet::new();
        };
        let options = &self.options;
        let nothing = Node::default();
        let node = desired.nodes.get(&options.node).unwrap_or(&nothing);
        let excluded = node.labels.contains_key(EXCLUDED) && !options.ignore_excluded;
        let announces = options.announce && !excluded && !node.network_unavailable;
        let subjects = election::subjects(desired);
        let serves = |&ip: &IpAddr| {
            let subject = subjects.get(&ip).filter(|it| it.is_usable());
            let has_pod = |it: &Subject<'_>| {
                it.policy == TrafficPolicy::Cluster || it.is_ready_on(&options.node)
            };
            // A new route waits until this node knows who else has had the address.
            let is_due = self.cluster.is_settled() || self.routers.told.contains_key(&ip);
            announces
                && is_due
                && self.ownership.serves(ip)
                && subject.is_some_and(has_pod)
                && desired.routes_of(ip).next().is_some()
        };
        there.iter().copied().filter(serves).collect()
    }

    /// The addresses that this node may announce as far as its maps say.
    pub(crate) fn announceable(&self) -> BTreeSet<IpAddr> {
        announceable(&self.datapath)
    }

    /// What an election goes by now, where `there` is what this node may announce.
    pub(crate) fn ballot<'a>(&'a self, there: &'a BTreeSet<IpAddr>) -> Ballot<'a> {
        Ballot {
            options: &self.options,
            assigned: self.addresses.assigned(),
            links: &self.links,
            cluster: &self.cluster,
            there,
        }
    }

    /// Checks the datapath behind some addresses. True where one is no more what it was.
    pub(crate) fn prove_in_turn(&mut self) -> bool {
        let mut subject = dry_run::Subject::new(
            self.addresses.assigned(),
            &mut self.datapath,
            &self.links,
            &self.in_force,
        );
        self.ownership.proofs.check_in_turn(&mut subject)
    }

    /// What stations on the LAN keep this node from announcing.
    pub(crate) fn conflicts(&self) -> impl Iterator<Item = (IpAddr, String)> {
        self.acd.conflicts(|| self.announceable())
    }

    /// Whether this node, alone, gives addresses out.
    pub(crate) fn gives_addresses(&self) -> bool {
        self.authority_in(&self.cluster.view).is_this()
    }

    fn authority_in<'a>(&'a self, view: &'a membership::View) -> Authority<'a> {
        self.cluster.authority(view, &self.wanted)
    }

    /// Joins the others, where there are any.
    pub(crate) fn join(&mut self, options: Option<membership::Options>) -> anyhow::Result<()> {
        if let Some(options) = options {
            self.cluster.join(options, self.datapath.lease()?)?;
            self.cluster.seek(&self.wanted);
        }
        Ok(())
    }

    /// Takes over who is there. Claims come first: clients wait for them.
    pub(crate) async fn view_changed(&mut self) {
        let Some((before, reunited)) = self.cluster.follow() else {
            return;
        };
        let told = self.cluster.hear(&before);
        let there = self.announceable();
        self.ownership.remember_claimants(&there, &self.cluster);
        let lost = before.lost != self.cluster.view.lost;
        // Whoever takes an address has the endpoints of all others first, and the ways to them.
        let returned = !before.lost.is_subset(&self.cluster.view.lost);
        let met = self.remember_peers();
        if reunited {
            self.claim();
        }
        let unusable = self.reconsider();
        let settled = before.settled != self.cluster.view.settled;
        let reassign =
            settled || told || self.authority_in(&before) != self.authority_in(&self.cluster.view);
        let mut members = self.cluster.view.members.keys();
        if members.any(|it| !before.members.contains_key(it)) {
            // Whoever came may have spoken for an address on its side of a split.
            self.ownership.repeat_all();
        }
        if reassign {
            self.assign();
        }
        if returned || met {
            self.reconcile().await;
            return;
        }
        self.claim();
        if lost || reassign || unusable {
            self.reconcile().await;
        }
    }

    /// Writes down where others were met. True where somebody was never met before.
    fn remember_peers(&mut self) -> bool {
        self.cluster.meet(&self.wanted);
        let change = self.cluster.store_peers(&mut self.memory);
        if change == PeerChange::None {
            return false;
        }
        if let Err(error) = self.memory.save(&self.options.state_dir) {
            tracing::warn!("the next agent will not know where the other nodes are: {error}");
        }
        change == PeerChange::Forwarding
    }

    /// Goes by what the LAN has answered.
    pub(crate) async fn answered(&mut self, answer: Answer) {
        self.acd
            .note(answer, &self.cluster, &self.wanted, &self.links);
        if self.reconsider() {
            self.reconcile().await;
        } else {
            self.claim();
        }
    }

    /// Tells the others how this node stands, and lets the lease go on.
    pub(crate) fn speak(&self) {
        let Some(membership) = &self.cluster.membership else {
            return;
        };
        let mut members = self.ownership.members(&self.cluster);
        let wants = |name: &BalancerName| {
            let wanted = self.wanted.desired.as_ref();
            wanted.is_some_and(|it| it.balancers.contains_key(name))
        };
        let prefixes = self
            .wanted
            .desired
            .as_ref()
            .map(|it| prefixes::named(&self.prefixes, it));
        let attached = self.links.attached();
        let macs = attached
            .iter()
            .filter_map(|index| self.links.all.get(index));
        membership.say(Words {
            standing: members.remove(&self.options.node).unwrap_or_default(),
            allocations: Told::new(&self.memory.addresses, wants),
            stations: self.acd.stations(),
            self_tests: self.ownership.self_tests.clone(),
            features: Features::supported(),
            macs: macs.filter_map(|link| link.mac).collect(),
            prefixes: prefixes.unwrap_or_default(),
            leases: self.leases.records.clone(),
        });
        membership.confirm(self.cluster.view.number);
    }

    /// Has the program go on answering: called on every tick, and when claims change. Among
    /// others, gossip's own thread renews the lease, in short steps.
    pub(crate) fn vouch(&self) {
        if let Some(membership) = &self.cluster.membership {
            membership.confirm(self.cluster.view.number);
        } else if self.cluster.is_alone()
            && let Err(error) = self.lease.renew(ALONE)
        {
            tracing::error!("{error}; this node does not answer for its addresses");
        }
    }

    /// Has the cluster know which Services this node announces, and which nobody can.
    pub(crate) fn tell_announced(&self) {
        let (Some(writer), Some(assignment)) = (&self.cluster_status, &self.addresses.assignment)
        else {
            return;
        };
        let claims = &self.ownership.claims;
        let attached = self.links.client_facing();
        let announced = assignment.addresses.iter().filter_map(|(name, addresses)| {
            let claimed: Vec<_> = addresses.iter().filter_map(|ip| claims.get(ip)).collect();
            let on: BTreeSet<u32> = claimed.iter().copied().flatten().copied().collect();
            let names = on.iter().filter_map(|index| self.links.all.get(index));
            let names = names.map(|it| it.name.clone());
            let told = if on == attached {
                BTreeSet::new()
            } else {
                names.collect()
            };
            (!claimed.is_empty()).then(|| (name.clone(), told))
        });
        let announced = announced.collect();
        let routed = assignment.addresses.iter().filter_map(|(name, addresses)| {
            let routers = addresses.iter().filter_map(|ip| self.routers.told.get(ip));
            let routers: BTreeSet<String> = routers.flatten().cloned().collect();
            (!routers.is_empty()).then(|| (name.clone(), routers))
        });
        let sessions = self.routers.status().into_iter();
        // Of one that is tried for the first time nothing is known.
        let known = sessions.filter(|it| it.established || it.error.is_some());
        let sessions = known.map(|it| (it.name, (it.address, it.error)));
        let why = self.unannounced();
        let failures = assignment.addresses.iter().filter_map(|(name, addresses)| {
            let why = addresses.iter().find_map(|ip| why.get(ip))?;
            Some((name.clone(), why.clone()))
        });
        let is_served_here = |ip: &IpAddr| {
            claims.contains_key(ip)
                || self.routers.told.contains_key(ip)
                || self.ownership.dead.contains(ip)
        };
        let failing = self.trips.doubts().filter(|(ip, _)| is_served_here(ip));
        let failing: BTreeMap<IpAddr, &str> = failing.collect();
        let failed_self_tests = assignment.addresses.iter().filter_map(|(name, addresses)| {
            let why = addresses.iter().find_map(|ip| failing.get(ip))?;
            Some((
                name.clone(),
                format!("on node {:?}, {why}", self.options.node),
            ))
        });
        // Nodes of former versions learn nothing.
        let speaks = self.cluster.is_first_by(|it| it.prefixes.is_empty());
        writer.write(Status {
            announced,
            routed: routed.collect(),
            sessions: sessions.collect(),
            failures: failures.collect(),
            failed_self_tests: failed_self_tests.collect(),
            unusable: self.acd.unusable_of_pools(&assignment.desired),
            learned: speaks.then(|| assignment.desired.learned.clone()),
        });
    }

    /// Why which addresses are not announced, as far as this node is to tell: what it alone knows, and
    /// of all else if it is the first node by name.
    fn unannounced(&self) -> BTreeMap<IpAddr, String> {
        let members = self.ownership.members(&self.cluster);
        let mut there = members.iter().filter(|(_, it)| !it.starting && !it.leaving);
        let speaks = there
            .next()
            .is_some_and(|(name, _)| self.cluster.is_me(name));
        let nobodys = self.ownership.unannounced.iter().filter(|_| speaks);
        let nobodys = nobodys.map(|(ip, why)| (ip, why.to_owned()));
        nobodys.chain(self.conflicts()).collect()
    }

    /// Has the administrator's program know of what this node announces and serves.
    fn tell_hook(&self) {
        let Some(hook) = &self.hook else { return };
        let claimed = self.ownership.claims.keys().copied();
        let for_nat = &self.options.snat.addresses;
        let claimed = claimed.filter(|ip| !for_nat.contains(ip)).collect();
        hook.tell(claimed, &self.in_force.desired.services);
    }

    /// Hands over what this node announces, then leaves the others.
    pub(crate) async fn leave(&mut self) {
        let owned: BTreeSet<IpAddr> = self.ownership.claims.keys().copied().collect();
        self.cluster.leaving = true;
        self.claim();
        let deadline = Instant::now() + HAND_OVER;
        while !self.handed_over(&owned) {
            let Some(membership) = &mut self.cluster.membership else {
                break;
            };
            if timeout_at(deadline, membership.changed()).await.is_err() {
                tracing::warn!("other nodes did not take over all addresses in time");
                break;
            }
            self.cluster.view = membership.view();
            self.claim();
        }
        if let Some(membership) = self.cluster.membership.take() {
            membership.stop();
        }
        self.routers.stop().await;
    }

    /// Whether others announce all of these that any of them may.
    fn handed_over(&self, owned: &BTreeSet<IpAddr>) -> bool {
        let there = self.announceable();
        let ballot = self.ballot(&there);
        let members = self.ownership.members(&self.cluster);
        let successors = ballot.winners(&ballot.subjects(), &members);
        owned.iter().all(|ip| {
            let successor = successors.get(ip).and_then(|it| members.get(it));
            successor.is_none_or(|it| it.claims.contains(ip))
        })
    }

    /// Leaves what no other node can announce to the next agent of this one, for as long as
    /// that may take to start; without any, answering ends at once.
    pub(crate) fn resign(&self) {
        let left = self.ownership.claims.len();
        if left == 0 {
            return self.lease.end();
        }
        let time = if self.cluster.is_alone() {
            ALONE
        } else {
            DESERTED
        };
        match self.lease.renew(time) {
            Ok(()) => tracing::info!("answering for {left} addresses for another {time:?}"),
            Err(error) => tracing::error!("{error}; this node does not answer for its addresses"),
        }
    }
}
