//! The gossip thread, which maintains the membership view and renews the announce lease: the
//! deadline until which the kernel answers ARP and NDP for VIPs.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    net::SocketAddr,
    path::Path,
    sync::{Arc, mpsc},
    thread::{self, JoinHandle},
    time::Duration,
};

use chitchat::{
    Chitchat, ChitchatConfig, ChitchatHandle, ChitchatId, FailureDetectorConfig, spawn_chitchat,
};
use nix::time::{ClockId, clock_gettime};
use tokio::{
    runtime,
    sync::watch,
    time::{Instant, MissedTickBehavior, interval, sleep},
};

use super::{
    ANNOUNCE_LEASE, AgentToGossipSignals, FAILURE_TIMEOUT, GossipCounters, Member, MemberState,
    MembershipError, MembershipView, Options,
    transport::{AuthenticatedTransport, LastReplyByPeer},
};

/// Interval between gossip rounds.
const GOSSIP_INTERVAL: Duration = Duration::from_millis(50);
/// Interval at which the gossip thread checks chitchat's state for changes.
const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// Time to listen to gossip before the view counts as converged, after startup or after the process
/// or machine was suspended.
const STARTUP_LISTEN_PERIOD: Duration = Duration::from_millis(1000);
/// Time to listen to gossip after a network partition heals. It is long enough to receive the full
/// state of the members that are reachable again.
const REJOIN_LISTEN_PERIOD: Duration = Duration::from_millis(500);
/// Interval between attempts to contact seed addresses that are not live members.
const SEED_RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// Time to wait for a direct reply from a live member before adding it to the view anyway. The
/// member may be reachable only through other nodes.
const DIRECT_REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// Time that the agent has to update its announced VIPs after a membership change. If it takes
/// longer, the kernel's permission to answer ARP and NDP is no longer renewed.
const VIEW_ACK_TIMEOUT: Duration = Duration::from_millis(250);
/// Maximum time between heartbeats of the agent's main loop. After that, the kernel's permission to
/// answer ARP and NDP for VIPs is no longer renewed.
const AGENT_HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for which chitchat keeps gossiping about a dead member. chitchat treats each agent restart
/// as a new member, so a long period would let a crash-looping agent fill the datagrams.
const DEAD_MEMBER_GRACE_PERIOD: Duration = Duration::from_secs(10 * 60);
/// Time for which chitchat keeps the tombstones of deleted keys.
const TOMBSTONE_GRACE_PERIOD: Duration = Duration::from_secs(60 * 60);
/// Name of the file in the state directory that stores this node's generation number.
const GENERATION_FILE: &str = "generation";

/// The gossip thread's ends of the channels to the agent, and the callback that extends the time
/// for which the kernel answers ARP and NDP for VIPs.
pub(super) struct GossipChannels {
    pub(super) view: watch::Sender<MembershipView>,
    pub(super) local_state: watch::Receiver<MemberState>,
    pub(super) seeds: watch::Receiver<BTreeSet<SocketAddr>>,
    pub(super) agent_signals: watch::Receiver<AgentToGossipSignals>,
    pub(super) renew_arp_ndp_lease: Box<dyn FnMut() + Send>,
}

/// The state that the gossip loop keeps between iterations, to build membership views and to decide
/// whether the kernel may keep answering ARP and NDP for VIPs.
struct MembershipViewTracker {
    local_id: ChitchatId,
    /// The members of the last view, each with the version of its gossiped state.
    member_state_versions: BTreeMap<ChitchatId, u64>,
    /// The names of members that stopped responding without announcing a shutdown.
    failed_members: BTreeSet<String>,
    /// The sequence number of the last view, and the time it was published.
    last_view_sequence_and_time: (u64, Instant),
    /// Whether this node is still listening to gossip to discover its peers, during which it
    /// publishes no membership view.
    is_discovering_peers: bool,
    discovery_started_at: Instant,
    discovery_duration: Duration,
    /// The time of the last loop iteration on `CLOCK_BOOTTIME`, which keeps running during suspend.
    last_tick_boottime: Duration,
    /// The latest heartbeat counter of the agent's main loop, and the time it was first seen.
    last_agent_heartbeat: (u64, Instant),
    rejoin_hold_down: Duration,
    rejoin_hold_down_until: Option<Instant>,
    /// Whether this node was the only live member at the last poll.
    is_only_member: bool,
    /// The sequence number and publication time of the first view that contained peers after this
    /// node was alone.
    first_view_after_rejoin: (u64, Instant),
    /// The address of another node that uses this node's name. Stored so that the error is logged
    /// only once.
    peer_with_same_node_name: Option<SocketAddr>,
    /// The time at which the kernel's permission to answer ARP and NDP for VIPs was last renewed.
    arp_ndp_lease_renewed_at: Option<Instant>,
    /// The members that chitchat lists as dead, each with the time it was first listed.
    dead_since: BTreeMap<String, Instant>,
    /// The live members that are not in the view yet, each with the time it was first seen alive.
    unconfirmed_members_since: BTreeMap<ChitchatId, Instant>,
    last_reply_at: LastReplyByPeer,
    /// The number of times that the agent has asked to rediscover the peers: the current count, and
    /// the count when the last view was published.
    rediscovery_request_counts: [u64; 2],
}

/// Spawns the gossip thread, and returns once its socket is open.
pub(super) fn spawn_gossip_thread(
    channels: GossipChannels,
    options: Options,
    counters: Arc<GossipCounters>,
) -> Result<JoinHandle<()>, MembershipError> {
    let generation = next_gossip_generation_id(&options.state_dir)?;
    let runtime = runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let address = options.gossip_address;
    let id = ChitchatId::new(options.node_name, generation, address);
    let config = ChitchatConfig {
        chitchat_id: id.clone(),
        cluster_id: "naru".to_owned(),
        gossip_interval: GOSSIP_INTERVAL,
        listen_addr: address,
        seed_nodes: Vec::new(),
        failure_detector_config: failure_detector_config(),
        marked_for_deletion_grace_period: TOMBSTONE_GRACE_PERIOD,
        catchup_callback: None,
        extra_liveness_predicate: None,
    };
    let transport = AuthenticatedTransport::new(options.key, counters);
    let (startup_sender, startup_result) = mpsc::channel();
    let thread = thread::Builder::new().name("gossip".to_owned());
    // Start chitchat on the new thread too. The caller may run inside a runtime, where `block_on`
    // is not allowed.
    let thread = thread.spawn(move || {
        crate::thread_priority::raise_thread_priority();
        let chitchat = match runtime.block_on(spawn_chitchat(config, Vec::new(), &transport)) {
            Ok(chitchat) => chitchat,
            Err(error) => return drop(startup_sender.send(Err(format!("{error:#}")))),
        };
        let tracker = MembershipViewTracker::new(
            id,
            options.rejoin_hold_down,
            transport.last_reply_by_peer(),
        );
        if startup_sender.send(Ok(())).is_ok() {
            runtime.block_on(run_gossip_loop(channels, tracker, chitchat));
        }
    })?;
    let thread_ended = || Err("its thread has ended".to_owned());
    match startup_result.recv().unwrap_or_else(|_| thread_ended()) {
        Ok(()) => Ok(thread),
        Err(reason) => Err(MembershipError::Socket { address, reason }),
    }
}

/// Returns a failure detector configuration with a nearly constant timeout.
///
/// The detector's timeout is `threshold × mean interval`. These settings make it
/// `12 × (5 × 50 ms + the last interval) / 6`: 600 ms if heartbeats arrive back to back, and at
/// most 800 ms. A mean over many intervals would depend on how many members relay heartbeats, and
/// on how busy the node was minutes ago.
fn failure_detector_config() -> FailureDetectorConfig {
    FailureDetectorConfig {
        phi_threshold: FAILURE_TIMEOUT.as_secs_f64() / GOSSIP_INTERVAL.as_secs_f64() * 1.2,
        sampling_window_size: 1,
        max_interval: 2 * GOSSIP_INTERVAL,
        initial_interval: GOSSIP_INTERVAL,
        dead_node_grace_period: DEAD_MEMBER_GRACE_PERIOD,
    }
}

/// Computes and saves the generation number for this start. The number is stored on disk because
/// the clock alone can go backwards.
fn next_gossip_generation_id(state_dir: &Path) -> Result<u64, MembershipError> {
    let path = state_dir.join(GENERATION_FILE);
    let generation_error = |source| MembershipError::Generation {
        path: path.clone(),
        source,
    };
    let last = match fs::read_to_string(&path) {
        Ok(text) => text.trim().parse().unwrap_or(0),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => 0,
        Err(error) => return Err(generation_error(error)),
    };
    // Use the clock as a lower bound, so that losing the state directory does not reuse an old
    // number.
    let clock = clock_gettime(ClockId::CLOCK_REALTIME).map_or(0, |time| time.tv_sec() as u64);
    let next = clock.max(last + 1);
    fs::create_dir_all(state_dir).map_err(generation_error)?;
    fs::write(&path, format!("{next}\n")).map_err(generation_error)?;
    Ok(next)
}

async fn run_gossip_loop(
    mut channels: GossipChannels,
    mut tracker: MembershipViewTracker,
    chitchat: ChitchatHandle,
) {
    let mut tick = interval(POLL_INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut contact_seeds_at = Instant::now();
    let mut ended = std::pin::pin!(chitchat.termination_watcher());
    loop {
        tokio::select! {
            _ = tick.tick() => {}
            Ok(()) = channels.local_state.changed() => {}
            Ok(()) = channels.seeds.changed() => contact_seeds_at = Instant::now(),
            result = &mut ended => {
                tracing::error!("gossip has ended ({result:?}): this node announces no address any \
                                 more");
                return;
            }
        }
        let signals = *channels.agent_signals.borrow();
        if signals.stop {
            break;
        }
        tracker.rediscover_peers_if_suspended();
        tracker.rediscover_peers_if_requested(signals);
        let mut state = channels.local_state.borrow_and_update().clone();
        state.vip_election_state.in_rejoin_hold_down = tracker.is_in_rejoin_hold_down();
        // Appear as starting and without claims while listening or after the lease has expired, so
        // that peers neither hand VIPs to this node nor wait for it.
        if !tracker.is_converged() || tracker.is_arp_ndp_lease_expired() {
            state.vip_election_state.starting = true;
            state.vip_election_state.announced_vips.clear();
        }
        // An isolated node will start a listening period once it finds peers, because they went on
        // without it. They must not hand it VIPs before then.
        state.vip_election_state.starting |=
            tracker.is_only_member || tracker.has_just_rejoined(signals);
        let write =
            |chitchat: &mut Chitchat| state.write_to_gossip_state(chitchat.self_node_state());
        let state_changed = chitchat.with_chitchat(write).await;
        let poll_view = |chitchat: &mut Chitchat| tracker.build_view_if_changed(chitchat, &state);
        if let Some(view) = chitchat.with_chitchat(poll_view).await {
            channels.view.send_replace(view);
        }
        if state_changed {
            gossip_with(&chitchat, tracker.peer_addresses());
        }
        gossip_with(&chitchat, tracker.addresses_awaiting_reply());
        if contact_seeds_at <= Instant::now() {
            contact_seeds_at = Instant::now() + SEED_RETRY_INTERVAL;
            let missing = channels.seeds.borrow().clone();
            let peers: BTreeSet<_> = tracker.peer_addresses().collect();
            let missing = missing.difference(&peers).copied();
            gossip_with(
                &chitchat,
                missing.filter(|address| *address != tracker.local_id.gossip_advertise_addr),
            );
        }
        if tracker.may_renew_arp_ndp_lease(signals) {
            (channels.renew_arp_ndp_lease)();
            tracker.arp_ndp_lease_renewed_at = Some(Instant::now());
        }
    }
    let state = channels.local_state.borrow().clone();
    let write = |chitchat: &mut Chitchat| state.write_to_gossip_state(chitchat.self_node_state());
    if chitchat.with_chitchat(write).await {
        gossip_with(&chitchat, tracker.peer_addresses());
    }
    // Wait so that the next gossip round carries the final state.
    sleep(2 * GOSSIP_INTERVAL).await;
    if let Err(error) = chitchat.shutdown().await {
        tracing::warn!("ending gossip: {error:#}");
    }
}

/// Starts a gossip exchange with each of the addresses immediately.
fn gossip_with(chitchat: &ChitchatHandle, addresses: impl Iterator<Item = SocketAddr>) {
    for address in addresses {
        if let Err(error) = chitchat.gossip(address) {
            tracing::warn!("gossip with {address}: {error:#}");
        }
    }
}

fn boottime() -> Duration {
    clock_gettime(ClockId::CLOCK_BOOTTIME).map_or(Duration::ZERO, Duration::from)
}

// === impl ViewTracker ===

impl MembershipViewTracker {
    fn new(local_id: ChitchatId, hold_down: Duration, reply_times: LastReplyByPeer) -> Self {
        let now = Instant::now();
        Self {
            local_id,
            member_state_versions: BTreeMap::new(),
            failed_members: BTreeSet::new(),
            last_view_sequence_and_time: (0, now),
            is_discovering_peers: true,
            discovery_started_at: now,
            discovery_duration: STARTUP_LISTEN_PERIOD,
            last_tick_boottime: boottime(),
            last_agent_heartbeat: (0, now),
            rejoin_hold_down: hold_down,
            rejoin_hold_down_until: None,
            is_only_member: true,
            first_view_after_rejoin: (0, now),
            peer_with_same_node_name: None,
            arp_ndp_lease_renewed_at: None,
            dead_since: BTreeMap::new(),
            unconfirmed_members_since: BTreeMap::new(),
            last_reply_at: reply_times,
            rediscovery_request_counts: [0; 2],
        }
    }

    /// Starts to rediscover the peers if the process was suspended for longer than
    /// [`ANNOUNCE_LEASE`], because its view of them is then stale.
    fn rediscover_peers_if_suspended(&mut self) {
        let now = boottime();
        let gap = now.saturating_sub(self.last_tick_boottime);
        self.last_tick_boottime = now;
        if gap > ANNOUNCE_LEASE {
            let gap = gap.as_millis();
            tracing::warn!(
                "this process was suspended for {gap} ms; listening before answering \
                            for addresses"
            );
            self.start_peer_discovery(STARTUP_LISTEN_PERIOD);
        }
    }

    /// Starts to rediscover the peers, by listening to gossip for a while, if the agent has
    /// requested it.
    fn rediscover_peers_if_requested(&mut self, signals: AgentToGossipSignals) {
        if signals.rediscovery_requests != self.rediscovery_request_counts[0] {
            self.rediscovery_request_counts[0] = signals.rediscovery_requests;
            self.start_peer_discovery(REJOIN_LISTEN_PERIOD);
        }
    }

    fn start_peer_discovery(&mut self, period: Duration) {
        self.is_discovering_peers = true;
        self.discovery_started_at = Instant::now();
        self.discovery_duration = period;
        self.is_only_member = true;
    }

    fn is_converged(&self) -> bool {
        !self.is_discovering_peers
    }

    /// Checks whether this node has listened to gossip long enough to know its peers. The wait is
    /// extended while live members have not replied, because this node could otherwise take VIPs
    /// that they own.
    fn is_peer_discovery_complete(&self) -> bool {
        let elapsed = self.discovery_started_at.elapsed();
        let awaits_replies =
            elapsed < DIRECT_REPLY_TIMEOUT && self.addresses_awaiting_reply().next().is_some();
        elapsed >= self.discovery_duration && !awaits_replies
    }

    /// Checks whether the kernel's time-limited permission to answer ARP and NDP for VIPs has
    /// expired. Returns false before the first renewal.
    fn is_arp_ndp_lease_expired(&self) -> bool {
        self.arp_ndp_lease_renewed_at
            .is_some_and(|renewed_at| renewed_at.elapsed() > ANNOUNCE_LEASE)
    }

    /// Checks whether this node has just found peers after being alone, and the agent has not
    /// acknowledged that membership view yet. The agent may then still ask to rediscover the peers.
    fn has_just_rejoined(&self, signals: AgentToGossipSignals) -> bool {
        let (view, since) = self.first_view_after_rejoin;
        signals.acked_view_sequence < view && since.elapsed() < VIEW_ACK_TIMEOUT
    }

    /// Checks whether this node is in the hold-down period that follows rejoining its peers.
    fn is_in_rejoin_hold_down(&self) -> bool {
        self.rejoin_hold_down_until
            .is_some_and(|until| Instant::now() < until)
    }

    /// Returns the gossip addresses of the other members of the view.
    fn peer_addresses(&self) -> impl Iterator<Item = SocketAddr> {
        let peers = self
            .member_state_versions
            .keys()
            .filter(|id| **id != self.local_id);
        peers.map(|id| id.gossip_advertise_addr)
    }

    /// Returns the gossip addresses of the live members that are kept out of the membership view
    /// until they reply directly.
    fn addresses_awaiting_reply(&self) -> impl Iterator<Item = SocketAddr> {
        let pending = self.unconfirmed_members_since.iter();
        let unconfirmed = pending.filter(|(id, since)| !self.has_replied_or_timed_out(id, **since));
        unconfirmed.map(|(id, _)| id.gossip_advertise_addr)
    }

    /// Checks whether a newly seen member may enter the membership view: it has replied directly
    /// since `since`, or the wait has timed out.
    fn has_replied_or_timed_out(&self, id: &ChitchatId, since: Instant) -> bool {
        let last_reply = self.last_reply_at.last_reply_from(id.gossip_advertise_addr);
        last_reply.is_some_and(|replied_at| replied_at >= since)
            || since.elapsed() >= DIRECT_REPLY_TIMEOUT
    }

    /// Updates the pending members, and returns the live peers that are in the view or confirmed.
    ///
    /// A direct reply is required because, after a partition, a member's heartbeat arrives before
    /// its current state. This node would otherwise act on the member's stale state.
    fn confirmed_live_peers(&mut self, chitchat: &Chitchat) -> Vec<ChitchatId> {
        let peers = chitchat.live_nodes().filter(|id| **id != self.local_id);
        let live: BTreeSet<&ChitchatId> = peers.collect();
        let now = Instant::now();
        self.unconfirmed_members_since
            .retain(|id, _| live.contains(id));
        for id in live
            .iter()
            .filter(|id| !self.member_state_versions.contains_key(**id))
        {
            self.unconfirmed_members_since
                .entry((*id).clone())
                .or_insert(now);
        }
        let addresses: BTreeSet<_> = live.iter().map(|id| id.gossip_advertise_addr).collect();
        self.last_reply_at.retain(|from| addresses.contains(&from));
        let confirmed =
            live.into_iter()
                .filter(|id| match self.unconfirmed_members_since.get(*id) {
                    Some(since) => self.has_replied_or_timed_out(id, *since),
                    None => true,
                });
        confirmed.cloned().collect()
    }

    /// Returns a new membership view if anything has changed since the last one. Returns `None`
    /// while this node is still discovering its peers; the agent then keeps the last view, and the
    /// kernel's permission to answer ARP and NDP is not renewed.
    fn build_view_if_changed(
        &mut self,
        chitchat: &mut Chitchat,
        local_state: &MemberState,
    ) -> Option<MembershipView> {
        let local_id = self.local_id.clone();
        let mut live: BTreeMap<&str, &ChitchatId> =
            BTreeMap::from([(&*local_id.node_id, &local_id)]);
        let mut name_conflict = None;
        let peers = self.confirmed_live_peers(chitchat);
        for id in &peers {
            if id.node_id == self.local_id.node_id {
                // Either this node's previous generation, which soon expires, or another node with
                // the same name.
                name_conflict = Some(id.gossip_advertise_addr)
                    .filter(|address| *address != self.local_id.gossip_advertise_addr);
                continue;
            }
            let newest = live.entry(&id.node_id).or_insert(id);
            if newest.generation_id < id.generation_id {
                *newest = id;
            }
        }
        if let Some(address) =
            name_conflict.filter(|_| name_conflict != self.peer_with_same_node_name)
        {
            let name = &self.local_id.node_id;
            tracing::error!(
                "{address} also uses the name {name}; start one of the two with \
                             --node-name"
            );
        }
        self.peer_with_same_node_name = name_conflict;
        if self.is_discovering_peers && !self.is_peer_discovery_complete() {
            return None;
        }
        self.is_discovering_peers = false;
        let alone = live.len() == 1;
        if self.is_only_member && !alone && !self.rejoin_hold_down.is_zero() {
            self.rejoin_hold_down_until = Some(Instant::now() + self.rejoin_hold_down);
        }
        let was_alone = std::mem::replace(&mut self.is_only_member, alone);
        let version = |id: &ChitchatId| {
            chitchat
                .node_state(id)
                .map_or(0, |state| state.max_version())
        };
        let member_versions = live.values().map(|&id| (id.clone(), version(id)));
        let member_versions: BTreeMap<ChitchatId, u64> = member_versions.collect();
        let lost = self.find_failed_members(chitchat, &live);
        let [listen_requests, listen_requests_handled] = self.rediscovery_request_counts;
        if member_versions == self.member_state_versions
            && lost == self.failed_members
            && listen_requests == listen_requests_handled
        {
            return None;
        }
        self.rediscovery_request_counts[1] = listen_requests;
        self.member_state_versions = member_versions;
        self.unconfirmed_members_since
            .retain(|id, _| !self.member_state_versions.contains_key(id));
        self.failed_members = lost;
        self.last_view_sequence_and_time = (self.last_view_sequence_and_time.0 + 1, Instant::now());
        if was_alone && !alone {
            self.first_view_after_rejoin = self.last_view_sequence_and_time;
        }
        let members = self.member_state_versions.keys().map(|id| {
            let state = match chitchat.node_state(id) {
                _ if *id == self.local_id => local_state.clone(),
                Some(node_state) => MemberState::from_key_values(node_state.key_values()),
                None => MemberState::from_key_values(std::iter::empty()),
            };
            let address = id.gossip_advertise_addr;
            (id.node_id.to_string(), Member { address, state })
        });
        Some(MembershipView {
            sequence: self.last_view_sequence_and_time.0,
            converged: true,
            members: members.collect(),
            failed_members: self.failed_members.clone(),
            rediscovery_requests_handled: listen_requests,
        })
    }

    /// Returns the members that died without announcing a shutdown, including members known only
    /// through other nodes.
    fn find_failed_members(
        &mut self,
        chitchat: &Chitchat,
        live: &BTreeMap<&str, &ChitchatId>,
    ) -> BTreeSet<String> {
        let mut lost = self.failed_members.clone();
        let mut dead_since = BTreeMap::new();
        let mut newest: BTreeMap<&str, &ChitchatId> = BTreeMap::new();
        for id in chitchat.dead_nodes() {
            let entry = newest.entry(&id.node_id).or_insert(id);
            if entry.generation_id < id.generation_id {
                *entry = id;
            }
        }
        for (name, id) in newest {
            let state = chitchat
                .node_state(id)
                .map(|node_state| MemberState::from_key_values(node_state.key_values()));
            if state.is_some_and(|state| state.vip_election_state.leaving) {
                lost.remove(name);
                continue;
            }
            // chitchat also lists a starting member as dead until its second heartbeat, so wait
            // before counting it as lost.
            let since = self
                .dead_since
                .get(name)
                .copied()
                .unwrap_or_else(Instant::now);
            dead_since.insert(name.to_owned(), since);
            let was_live = self
                .member_state_versions
                .keys()
                .any(|id| *id.node_id == *name);
            if was_live || since.elapsed() > 2 * FAILURE_TIMEOUT {
                lost.insert(name.to_owned());
            }
        }
        self.dead_since = dead_since;
        lost.retain(|name| !live.contains_key(name.as_str()));
        lost
    }

    /// Checks whether the kernel's permission to answer ARP and NDP for VIPs may be renewed: the
    /// membership view has converged, the agent has acknowledged it in time, and the agent's main
    /// loop is making progress.
    fn may_renew_arp_ndp_lease(&mut self, signals: AgentToGossipSignals) -> bool {
        let now = Instant::now();
        if signals.main_loop_heartbeat != self.last_agent_heartbeat.0 {
            self.last_agent_heartbeat = (signals.main_loop_heartbeat, now);
        }
        let (view, since) = self.last_view_sequence_and_time;
        let acknowledged = signals.acked_view_sequence == view || now - since < VIEW_ACK_TIMEOUT;
        self.is_converged()
            && acknowledged
            && now - self.last_agent_heartbeat.1 < AGENT_HEARTBEAT_TIMEOUT
    }
}
