//! From what is wanted to what is in force: source → addresses → health → maps → claims.

mod announce;
mod attach;
mod probe_rounds;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use lb_common::AddressUse;
use lb_model::{Desired, Learned, Service, Surroundings};
use lb_node::{
    datapath::heap,
    net::{Snapshot, is_local_endpoint},
};
use lb_source::{News, Outcome, Source};

use super::{
    address::{dhcp, prefixes},
    drain,
    host::{links, stale_sockets},
    preflight::refused,
    state::State,
};
use crate::health::{self, Observation};

/// What stays where a source is refused before any was valid.
const INHERITED: &str = "what an earlier agent left";

impl State {
    /// Brings the kernel up: fills the maps, then attaches, then claims.
    ///
    /// # Errors
    /// Where the source is refused and no earlier agent has left anything in force, or
    /// where an interface cannot be attached to.
    pub(crate) async fn start(&mut self, first: Outcome) -> anyhow::Result<()> {
        let snapshot = self.survey.snapshot(&self.network).await?;
        self.learn_networks(&snapshot);
        let inherited = !self.in_force.image.services.is_empty();
        match first {
            // What an object was before its mistake, only the kernel knows now.
            Ok(loaded) if inherited && loaded.problems().next().is_some() => {
                self.wanted.refuse(loaded.problems(), INHERITED);
            }
            Ok(loaded) => {
                self.wanted.note(&loaded);
                self.want(loaded.desired);
            }
            Err(rejected) if inherited => self.wanted.refuse(&rejected.problems, INHERITED),
            Err(rejected) => return Err(refused(&rejected)),
        }
        let interfaces = self.select_first_interfaces(&snapshot).await?;
        if let Err(error) = self.put_in_force(&snapshot, &interfaces).await {
            if !inherited {
                return Err(error);
            }
            self.warnings.fail(format!("{error:#}"));
        }
        let failures = self.attach(&snapshot).into_iter();
        let failures = failures.filter_map(|failure| failure.is_fatal.then_some(failure.text));
        let failures: Vec<String> = failures.collect();
        anyhow::ensure!(failures.is_empty(), failures.join("\n"));
        self.datapath
            .attach_sockets(self.options.cgroup.as_deref())?;
        self.datapath.remove_other_versions()?;
        // Nobody listens to its changes yet.
        self.survey.forget();
        self.reconcile().await;
        let attached = self.links.attachments.values();
        let attached = attached.map(|it| format!("{} ({} XDP)", it.interface, it.xdp()));
        tracing::info!(
            "ready: {} service ports, {} backends on {}",
            self.in_force.image.service_count(),
            self.in_force.image.backends.len(),
            attached.collect::<Vec<_>>().join(", ")
        );
        // At once: loading left most of it.
        heap::give_back();
        Ok(())
    }

    /// Takes over what the source says now, or remembers why not.
    pub(crate) async fn source_changed(&mut self, news: News<Outcome>) {
        match news.what {
            Ok(loaded) if self.wanted.desired.is_none() && loaded.problems().next().is_some() => {
                self.wanted.refuse(loaded.problems(), INHERITED);
            }
            Ok(loaded) => {
                self.wanted.hear(news.since);
                self.wanted.note(&loaded);
                self.want(loaded.desired);
                self.reconcile().await;
            }
            Err(rejected) => {
                let problems = &rejected.problems;
                self.wanted.refuse(problems, "the last valid state");
            }
        }
    }

    fn want(&mut self, mut desired: Desired) {
        self.mark(&mut desired);
        let before = self.wanted.desired.as_ref();
        let changes = before.and_then(|before| desired.endpoint_changes(before));
        let checked = |it: &[(_, &Service, _)]| it.iter().any(|it| it.1.health_check.is_some());
        if changes.is_none_or(|it| checked(&it)) {
            let state_dir = &self.options.state_dir;
            self.health.follow(&desired, &mut self.memory, state_dir);
        }
        self.wanted.desired = Some(desired);
        self.cluster.seek(&self.wanted);
        self.assign();
    }

    /// Gives addresses to those that are wanted.
    pub(crate) fn assign(&mut self) {
        self.addresses.assign(
            &self.wanted,
            &self.cluster,
            &mut self.memory,
            &self.options.state_dir,
        );
    }

    /// Gives other addresses to those whose own turn out to be none. True where anything has changed.
    pub(crate) fn reconsider(&mut self) -> bool {
        let mut wanted = self.wanted.desired.take();
        let changed = wanted.as_mut().is_some_and(|it| self.mark(it));
        self.wanted.desired = wanted;
        if changed {
            self.assign();
        }
        changed
    }

    /// Writes into what is wanted what the nodes know of their network. True where that is new.
    fn mark(&mut self, desired: &mut Desired) -> bool {
        if self.addresses.assignment.is_some() {
            self.leases.hear(&self.cluster, &self.addresses.lessees);
        }
        if self.memory.leases != self.leases.records {
            self.memory.leases.clone_from(&self.leases.records);
            self.addresses.save(&self.memory, &self.options.state_dir);
        }
        let own = prefixes::named(&self.prefixes, desired);
        let theirs = self.cluster.others().map(|(_, it)| &it.words.prefixes);
        let leases = self.leases.records.iter();
        let learned = Learned {
            prefixes: prefixes::merge(theirs.chain([&own])),
            leases: leases
                .map(|(name, it)| (name.clone(), it.outcome()))
                .collect(),
        };
        let news = std::mem::replace(&mut desired.learned, learned) != desired.learned;
        self.acd.mark_unusable(desired, &self.cluster) || news
    }

    /// Goes by what a DHCP server has answered.
    pub(crate) async fn leased(&mut self, outcome: dhcp::Outcome) {
        self.leases.note(outcome);
        self.tend_leases().await;
    }

    async fn tend_leases(&mut self) {
        if let Some(desired) = &self.wanted.desired {
            self.leases
                .tend(&self.addresses.lessees, desired, &self.cluster, &self.links);
        }
        if self.memory.leases != self.leases.records {
            match self.reconsider() {
                true => self.reconcile().await,
                false => self.speak(),
            }
        }
    }

    fn learn_networks(&mut self, snapshot: &Snapshot) {
        self.prefixes = snapshot.prefixes();
        self.acd.learn_networks(snapshot);
        self.reconsider();
    }

    /// Takes over what health checks have found.
    pub(crate) async fn observed(&mut self, found: Vec<Observation>) {
        let (changed, known) = self.health.note(found);
        if changed {
            self.reconcile().await;
        }
        if known {
            let state_dir = &self.options.state_dir;
            self.health.remember(&mut self.memory, state_dir);
        }
    }

    /// What the source wants, with the addresses that were given, less who is not healthy
    /// or on a lost node, and whom the operator has taken out.
    pub(crate) fn effective(&self, attached: &BTreeSet<u32>) -> Option<Desired> {
        let mut desired = self.addresses.assigned()?.clone();
        health::apply(&mut desired, &self.health.ledger);
        self.cluster.without_lost(&mut desired);
        drain::apply(&mut desired, &self.memory.drained);
        self.exclude_unreachable(&mut desired, attached);
        Some(desired)
    }

    /// What a clock's tick is for: what failed is tried again, and attachments that
    /// somebody took away are noticed.
    pub(crate) async fn tick(&mut self) {
        self.vouch();
        self.healthz
            .tell(self.wanted.is_leaving(&self.options.node));
        if let Err(error) = self.datapath.settle() {
            tracing::warn!("ending drain windows failed, and will be tried again: {error}");
        }
        self.addresses.retry(&self.memory, &self.options.state_dir);
        self.tend_leases().await;
        // What nobody announces is told after a while.
        self.tell_announced();
        self.in_force.give_memory_back();
        let detached = self.links.forget_detached(&self.datapath);
        let news = self.prove_in_turn();
        // Nobody came for so long that this node gives addresses out alone.
        let gives = self.addresses.waits && self.gives_addresses();
        if gives {
            self.assign();
        }
        let attached = self.links.attached();
        self.peers
            .use_next_hops(&self.datapath, &attached, &self.network)
            .await;
        // What failed is asked again by the reconcile, which tells it.
        let silent = self.keep_peers().await.unwrap_or(true);
        self.travel().await;
        if self.pods.are_due() {
            self.follow_pods().await;
        }
        let failed = self.in_force.may_have_room() || !self.warnings.failures.is_empty();
        if gives || silent || failed || detached || self.warnings.is_due() {
            self.reconcile().await;
        } else if news || self.ownership.awaits() || self.acd.is_due(&self.announcer) {
            self.claim();
        }
    }

    /// Brings attachments, maps and claims to what is wanted. What cannot be done is
    /// logged once, shown in the status and tried again; the rest goes on.
    pub(crate) async fn reconcile(&mut self) {
        let before = std::mem::take(&mut self.warnings.failures);
        if let Err(error) = self.try_reconcile().await {
            self.warnings.failures.push(format!("{error:#}"));
            let effective = self.effective(&self.links.attached());
            let in_force = effective.as_ref() == Some(&self.in_force.desired);
            self.wanted.status.current &= in_force;
        }
        if let Some((desired, surroundings)) = self.in_force.fitting() {
            let failures = self.probes.serve(desired, surroundings);
            self.warnings.failures.extend(failures);
        }
        self.claim();
        let failures = self.warnings.failures.iter();
        for failure in failures.filter(|it| !before.contains(it)) {
            tracing::error!("{failure}; trying again");
        }
    }

    async fn try_reconcile(&mut self) -> anyhow::Result<()> {
        let snapshot = self.survey.snapshot(&self.network).await?;
        let before = self.links.follow(&snapshot);
        self.acd.follow_links(&before, &self.links.all);
        self.learn_networks(&snapshot);
        self.select_interfaces(&snapshot).await?;
        let failures = self.attach(&snapshot).into_iter();
        self.warnings
            .failures
            .extend(failures.map(|failure| failure.text));
        self.follow_pods().await;
        if self.cluster.view.is_deserted() && self.links.has_regained(&before) {
            self.cluster.listen_again();
        }
        let attached = self.links.attachments.values();
        let attached = attached.map(|it| (it.ifindex, it.native)).collect();
        self.put_in_force(&snapshot, &attached).await?;
        self.follow_rules().await?;
        let kept = self.survey.kept.as_ref();
        if self.peers.are_others_than(kept, &self.cluster) {
            match self.keep_peers().await {
                Ok(true) => self.put_in_force(&snapshot, &attached).await?,
                Ok(false) => {}
                Err(error) => self.warnings.failures.push(format!(
                    "{error}; until then no packets are handed over to that node"
                )),
            }
        }
        Ok(())
    }

    /// Has answers follow routing rules for the addresses that they come from.
    async fn follow_rules(&mut self) -> anyhow::Result<()> {
        let ruled = self.network.ruled_sources().await?;
        let mut frontends = self.datapath.addresses();
        let ruled = frontends.any(|(addr, usage)| {
            let ip = addr.to_ip();
            usage.contains(AddressUse::VIP) && ruled.iter().any(|it| it.contains(&ip))
        });
        self.datapath.route_by_source(ruled);
        Ok(())
    }

    async fn follow_pods(&mut self) {
        self.pods
            .follow(&self.links, &self.network, &mut self.datapath)
            .await;
    }

    fn attach(&mut self, snapshot: &Snapshot) -> Vec<links::Failure> {
        self.links
            .attach(&self.options, &mut self.datapath, snapshot)
    }

    async fn keep_peers(&mut self) -> Result<bool, lb_node::net::NetError> {
        let (cluster, survey) = (&mut self.cluster, &mut self.survey);
        self.peers.keep(cluster, survey, &self.network).await
    }

    /// Has the maps hold what is wanted, on these interfaces: by index, and whether XDP runs in the
    /// driver there.
    async fn put_in_force(
        &mut self,
        snapshot: &Snapshot,
        attached: &BTreeMap<u32, bool>,
    ) -> anyhow::Result<()> {
        let surroundings = self.surroundings(snapshot, attached).await?;
        let attached: BTreeSet<u32> = attached.keys().copied().collect();
        let client_facing = self.links.uplinks_first(&attached);
        let links = client_facing.iter().filter_map(|it| snapshot.links.get(it));
        let least = links.map(|it| it.mtu).min();
        let least = least.filter(|_| self.peers.has_far());
        self.datapath.limit_segments(least);
        self.routers.addresses = snapshot.reached(client_facing.into_iter());
        self.routers.vrfs = snapshot.vrfs();
        let Some(effective) = self.effective(&attached) else {
            let devices = self
                .in_force
                .refresh_devices(&surroundings, &mut self.datapath);
            return Ok(devices?);
        };
        let in_force = &mut self.in_force;
        let endpoints_alone = in_force.differs_by_endpoints(&effective, &surroundings);
        if !in_force.is(&effective, &surroundings) {
            // A cluster has many authors: one who wants too much is no reason to refuse the others.
            let all = !matches!(self.options.source, Source::Cluster(_));
            in_force.put(effective, surroundings, all, &mut self.datapath)?;
            stale_sockets::free(&mut self.datapath);
        }
        self.wanted.is_in_force();
        if !(endpoints_alone && self.warnings.puts_off()) {
            let routes = (&self.links, &self.survey.backends);
            self.warnings.look(
                &self.options,
                &self.in_force,
                &self.cluster,
                snapshot,
                routes,
            );
        }
        Ok(())
    }

    async fn surroundings(
        &mut self,
        snapshot: &Snapshot,
        attached: &BTreeMap<u32, bool>,
    ) -> anyhow::Result<Surroundings> {
        let indices: BTreeSet<_> = attached.keys().copied().collect();
        let survey = &mut self.survey;
        let endpoints = self.wanted.unplaced();
        survey.placed.look_up(&self.network, endpoints).await?;
        let local = survey.placed.iter();
        let local = local.filter(|(_, route)| is_local_endpoint(route, &indices));
        let local = local.map(|(ip, _)| ip).collect();
        let wanted = self.wanted.desired.as_ref();
        // Frames are handed over, so there must be some.
        let mut lans = indices;
        lans.retain(|index| self.links.faces_clients(*index));
        for it in self.links.attachments.values().filter(|it| it.ip) {
            lans.remove(&it.ifindex);
        }
        let own = &snapshot.host_addresses();
        self.peers
            .find(wanted, &self.cluster, (&lans, own), survey, &self.network)
            .await?;
        let options = &self.options;
        let mut surroundings = snapshot.surroundings(&options.node, attached, local, &options.snat);
        self.links.add_sources(&mut surroundings, options);
        self.peers.describe(&mut surroundings);
        surroundings.seed = options.datapath.seed;
        surroundings.sockets = options.cgroup.is_some();
        surroundings.shared = options.gossip.is_some();
        let networks = &options.node_port_addresses;
        surroundings.node_port_addresses = snapshot.global_addresses(networks);
        let loopback: [IpAddr; 2] = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
        let within = |ip: &IpAddr| networks.iter().any(|it| it.contains(ip));
        let loopback = loopback.into_iter();
        let loopback = loopback.filter(|ip| networks.is_empty() || within(ip));
        surroundings.loopback = loopback.collect();
        Ok(surroundings)
    }
}
