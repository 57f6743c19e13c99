//! Gossip-based membership of the nodes that share VIPs.
//!
//! The chitchat crate discovers the members and replicates their state (`replica`). It gossips
//! quickly only while there is news (`pace`), so liveness comes from pings and from probes of the
//! peers' kernels (`detector`). All datagrams are authenticated (`key`) and accepted once (`replay`).
//!
//! Gossip runs in its own thread, which also renews the announce lease: the deadline until which
//! the kernel program answers ARP and NDP requests (`readiness`). A briefly busy agent is therefore
//! not given up, while a hung agent loses its lease.
//!
//! ```text
//! agent ── MemberState, heartbeat ─► gossip_loop ◄─► protocol ◄── datagrams ──► other nodes
//!       ◄── MembershipView ─────────   │
//!                                      └─► announce lease, renewed while the agent is responsive
//! ```
//!
//! A peer is *live*, *silent* (only its kernel answers) or *down*. Only live members are elected, and only nodes that
//! are down lose their endpoints. A node reaches each verdict from its own probes: reports of others only trigger
//! probes. This crate must not know services or the maps.
#![forbid(unsafe_code)]

mod detector;
mod exclusion;
mod gossip_loop;
mod key;
mod options;
mod pace;
mod protocol;
mod readiness;
mod replay;
mod replica;
mod roster;
mod segments;
mod socket;
pub mod wire;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    thread::{self, JoinHandle},
};

use lb_group::{
    election::MemberElectionState,
    member::{MemberState, MembershipView},
};
use lb_linux::timer::Timer;
use tokio::{
    runtime,
    sync::{mpsc, watch},
};

pub use self::{
    exclusion::ExcludedNodes,
    key::{GossipKey, GossipKeys, KeyError},
    options::{DEFAULT_PORT, LiveSettings, MAX_MEMBERS, MembershipError, Options},
    protocol::{MAX_PEER_PAYLOAD_LEN, PeerMessage},
    socket::GossipCounters,
};
use self::{
    gossip_loop::GossipLoop, protocol::BoundSocketAndMemberId, readiness::AgentHeartbeatAndRequests,
};

/// Number of [`PeerMessage`]s that can wait in each direction.
const PEER_QUEUE_LEN: usize = 256;

/// The sending end of the queue of messages that the gossip thread delivers to the agents of other nodes.
pub type PeerSender = mpsc::Sender<PeerMessage>;

/// A handle to the gossip thread. This node stays a member until the handle is dropped.
pub struct Membership {
    view: watch::Receiver<MembershipView>,
    local_state: watch::Sender<MemberState>,
    settings: watch::Sender<LiveSettings>,
    agent_heartbeat_and_requests: watch::Sender<AgentHeartbeatAndRequests>,
    peer_channel: Option<(PeerSender, mpsc::Receiver<PeerMessage>)>,
    counters: Arc<GossipCounters>,
    thread: Option<JoinHandle<Result<(), MembershipError>>>,
}

// === impl Membership ===

impl Membership {
    /// Starts the gossip thread. While the agent is responsive, the thread calls `renew_lease`
    /// several times per [`lb_model::timers::ANNOUNCE_LEASE`], to extend the time for which the kernel answers ARP
    /// and NDP for VIPs.
    ///
    /// # Errors
    ///
    /// Fails if the address is not local or is in use.
    pub fn start_thread(
        options: Options,
        renew_lease: impl FnMut() + Send + 'static,
    ) -> Result<Self, MembershipError> {
        let identity = BoundSocketAndMemberId::bind_address(&options, options.gossip_address)?;
        let (mut membership, gossip_loop) = Self::new_handle_and_loop(options, renew_lease);
        let runtime = runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let thread = thread::Builder::new().name("gossip".to_owned());
        membership.thread = Some(thread.spawn(move || {
            lb_linux::thread_priority::raise_thread_priority();
            runtime.block_on(async {
                let mut timer = Timer::new()?;
                let sleep_until = async |deadline| timer.sleep_until(deadline).await;
                gossip_loop.run_until_stopped(identity, sleep_until).await
            })
        })?);
        Ok(membership)
    }

    /// Creates a handle, and a task that gossips by the runtime's clock. A simulation can run many such tasks
    /// in one thread, with paused time.
    ///
    /// # Errors
    ///
    /// Fails if the address is not local or is in use.
    pub fn new_handle_and_gossip_task(
        options: Options,
        renew_lease: impl FnMut() + Send + 'static,
    ) -> Result<(Self, impl Future<Output = Result<(), MembershipError>>), MembershipError> {
        let identity = BoundSocketAndMemberId::bind_address(&options, options.gossip_address)?;
        let (membership, gossip_loop) = Self::new_handle_and_loop(options, renew_lease);
        let sleep_until = async |deadline| {
            tokio::time::sleep_until(deadline).await;
            Ok(())
        };
        Ok((
            membership,
            gossip_loop.run_until_stopped(identity, sleep_until),
        ))
    }

    fn new_handle_and_loop(
        options: Options,
        renew_lease: impl FnMut() + Send + 'static,
    ) -> (Self, GossipLoop) {
        let (view_sender, view) = watch::channel(MembershipView::default());
        let (peer_sender, messages_to_peers) = mpsc::channel(PEER_QUEUE_LEN);
        let (messages_from_peers, peer_receiver) = mpsc::channel(PEER_QUEUE_LEN);
        let membership = Self {
            view,
            local_state: watch::Sender::new(MemberState {
                // Only the agent knows which addresses this host has kept. Peers would take them from
                // a ready member that claims none.
                vip_election_state: MemberElectionState {
                    starting: true,
                    ..MemberElectionState::default()
                },
                // Peers decide by the version whether they can work with this node.
                version: Some(options.version.clone()),
                ..MemberState::default()
            }),
            settings: watch::Sender::new(LiveSettings {
                gossip_address: options.gossip_address,
                keys: options.keys.clone(),
                seeds: BTreeSet::new(),
                known_peers: BTreeMap::new(),
                vip_owners_to_ping: BTreeSet::new(),
                local_subnets: Vec::new(),
            }),
            agent_heartbeat_and_requests: watch::Sender::default(),
            peer_channel: Some((peer_sender, peer_receiver)),
            counters: Arc::default(),
            thread: None,
        };
        let gossip_loop = GossipLoop {
            options,
            counters: Arc::clone(&membership.counters),
            view: view_sender,
            local_state: membership.local_state.subscribe(),
            settings: membership.settings.subscribe(),
            agent_heartbeat_and_requests: membership.agent_heartbeat_and_requests.subscribe(),
            messages_from_peers,
            messages_to_peers,
            renew_arp_ndp_lease: Box::new(renew_lease),
        };
        (membership, gossip_loop)
    }

    /// Returns the sender and the receiver for messages to and from the agents of other nodes, or
    /// `None` after the first call. Messages are authenticated and never duplicated or reordered, but
    /// they can be lost. They reach only live members.
    pub fn take_peer_message_channel(
        &mut self,
    ) -> Option<(PeerSender, mpsc::Receiver<PeerMessage>)> {
        self.peer_channel.take()
    }

    /// Returns the current membership view.
    pub fn current_view(&self) -> MembershipView {
        let mut view = self.view.borrow().clone();
        view.converged &= view.handled_peer_rediscovery_request_count
            == self
                .agent_heartbeat_and_requests
                .borrow()
                .peer_rediscovery_request_count;
        view
    }

    /// Returns the sequence number of the current view.
    pub fn view_sequence(&self) -> u64 {
        self.view.borrow().sequence
    }

    /// Makes this node rediscover its peers by listening to gossip for half as long as at startup.
    /// The membership view counts as not converged until that period ends.
    pub fn request_peer_rediscovery(&self) {
        self.agent_heartbeat_and_requests
            .send_modify(|signals| signals.peer_rediscovery_request_count += 1);
    }

    /// Waits until a member joins, leaves or changes its state. Cancel safe. Never returns once the
    /// gossip thread has ended; see [`Self::is_running`].
    pub async fn wait_for_change(&mut self) {
        if self.view.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Publishes this node's state to the other members. Does nothing if the state is unchanged.
    pub fn publish_state(&self, state: MemberState) {
        self.local_state.send_if_modified(|current| {
            let modified = *current != state;
            *current = state;
            modified
        });
    }

    /// Returns the settings that can change while gossip runs.
    pub fn live_settings(&self) -> watch::Ref<'_, LiveSettings> {
        self.settings.borrow()
    }

    /// Sets the field of `LiveSettings` that `select` returns to `value`, and notifies the gossip thread.
    /// Does nothing if the value is unchanged.
    pub fn update_setting<T: PartialEq>(
        &self,
        select: impl FnOnce(&mut LiveSettings) -> &mut T,
        value: T,
    ) {
        self.settings.send_if_modified(|settings| {
            let current = select(settings);
            let modified = *current != value;
            *current = value;
            modified
        });
    }

    /// Tells the gossip thread that the agent has updated its announced VIPs to match the membership
    /// view numbered `sequence`. Without this acknowledgement, the kernel program soon stops answering
    /// ARP and NDP for this node's VIPs.
    pub fn acknowledge_view(&self, sequence: u64) {
        // A mere heartbeat does not wake the gossip thread, which reads it in its next iteration.
        self.agent_heartbeat_and_requests
            .send_if_modified(|signals| {
                signals.main_loop_heartbeat += 1;
                std::mem::replace(&mut signals.acked_view_sequence, sequence) != sequence
            });
    }

    /// Returns the gossip message counters shown by `naru status`.
    pub fn gossip_counters(&self) -> &GossipCounters {
        &self.counters
    }

    /// Checks whether the gossip thread is still running.
    pub fn is_running(&self) -> bool {
        self.thread
            .as_ref()
            .is_some_and(|thread| !thread.is_finished())
    }

    /// Stops the gossip thread, and returns the error with which it has ended, if any. The caller
    /// should first announce the shutdown through its [`MemberState`].
    pub fn stop_gossip(mut self) -> Result<(), MembershipError> {
        self.stop_thread()
    }

    fn stop_thread(&mut self) -> Result<(), MembershipError> {
        self.agent_heartbeat_and_requests
            .send_modify(|signals| signals.stop = true);
        let thread = self.thread.take();
        thread.map_or(Ok(()), |thread| {
            thread.join().unwrap_or(Err(MembershipError::Ended))
        })
    }
}

impl Drop for Membership {
    fn drop(&mut self) {
        if let Err(error) = self.stop_thread() {
            tracing::error!("{error}");
        }
    }
}

#[cfg(test)]
mod tests;
