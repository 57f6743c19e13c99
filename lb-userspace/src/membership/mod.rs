//! Gossip-based membership of the nodes that share VIPs.
//!
//! The chitchat crate provides the Scuttlebutt protocol and a failure detector. This module adds
//! datagram authentication. A member is declared dead when none of its heartbeats has arrived,
//! directly or through other members, for [`FAILURE_TIMEOUT`].
//!
//! Gossip runs in its own thread, which also renews the announce lease: the deadline until which
//! the kernel program answers ARP and NDP requests. A briefly busy agent is therefore not declared
//! dead, while a hung agent loses its lease.
//!
//! ```text
//! agent ── MemberState, heartbeat ─► gossip thread ◄── datagrams ──► other nodes
//!       ◄── MembershipView ─────────   │
//!                                      └─► announce lease, renewed while the agent is responsive
//! ```

mod features;
mod gossip_loop;
mod key;
mod member_state;
mod transport;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    net::{SocketAddr, UdpSocket},
    path::PathBuf,
    sync::Arc,
    thread::JoinHandle,
    time::Duration,
};

use nix::unistd::{AccessFlags, access};
use tokio::sync::watch;

use self::gossip_loop::GossipChannels;
pub use self::{
    features::{ForwardingFeature, ForwardingFeatures},
    key::{GossipKey, KeyError},
    member_state::MemberState,
    transport::GossipCounters,
};

/// Default UDP port for gossip.
pub const DEFAULT_PORT: u16 = 7947;
/// Time without a heartbeat after which a member is declared dead. Detection can take up to about a
/// quarter longer.
pub const FAILURE_TIMEOUT: Duration = Duration::from_millis(600);
/// Duration of the announce lease: the kernel program answers ARP and NDP for this long after the
/// last renewal. It is shorter than [`FAILURE_TIMEOUT`], so a node stops answering before its peers
/// declare it dead.
pub const ANNOUNCE_LEASE: Duration = Duration::from_millis(500);

/// The settings with which this node joins the gossip group.
#[derive(Clone, Debug)]
pub struct Options {
    /// This node's name, which must be unique among the members.
    pub node_name: String,
    /// The address that this node listens on and advertises to its peers.
    pub gossip_address: SocketAddr,
    /// The shared key that authenticates gossip messages.
    pub key: GossipKey,
    /// The period after rejoining during which this node takes only VIPs that no other node can
    /// announce.
    pub rejoin_hold_down: Duration,
    /// The directory that stores this node's generation number across restarts.
    pub state_dir: PathBuf,
}

impl Options {
    /// Checks that [`Membership::start`] can succeed: the address can be bound and the state
    /// directory is writable.
    pub fn validate(&self) -> Result<(), MembershipError> {
        let address = self.gossip_address;
        if let Err(error) = UdpSocket::bind(address) {
            let reason = error.to_string();
            return Err(MembershipError::Socket { address, reason });
        }
        let dir = &self.state_dir;
        fs::create_dir_all(dir)
            .and_then(|()| Ok(access(dir, AccessFlags::W_OK)?))
            .map_err(|source| MembershipError::Generation {
                path: dir.clone(),
                source,
            })
    }
}

/// An error that prevents gossip from starting.
#[derive(Debug, thiserror::Error)]
pub enum MembershipError {
    /// The gossip socket cannot be opened.
    #[error(
        "gossip on {address}: {reason}; choose an address of this host and a free port with \
         --gossip-address IP[:PORT]"
    )]
    Socket {
        /// The address that could not be bound.
        address: SocketAddr,
        /// The text of the underlying error.
        reason: String,
    },
    /// The generation number, which increases with each restart, cannot be read or saved.
    #[error(
        "{path}: {source}; after a restart, other nodes would not accept this node's messages \
         without it: give a writable directory with --state-dir"
    )]
    Generation {
        /// The generation file or its directory.
        path: PathBuf,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// The gossip thread or its runtime cannot be created.
    #[error("starting the gossip thread: {0}")]
    Thread(#[from] std::io::Error),
}

/// A snapshot of the gossip membership, as this node sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MembershipView {
    /// The view's sequence number, with which the agent acknowledges the view.
    pub sequence: u64,
    /// Whether this node has listened to gossip long enough to know the live members. Until then it
    /// announces no VIP.
    pub converged: bool,
    /// The live members, including this node, by name.
    pub members: BTreeMap<String, Member>,
    /// The names of members that stopped responding without announcing a shutdown.
    pub failed_members: BTreeSet<String>,
    /// The number of the agent's requests to rediscover the peers that the gossip thread had
    /// processed when it built this view.
    rediscovery_requests_handled: u64,
}

impl MembershipView {
    /// Checks whether the view has converged and contains no member other than this node.
    pub fn is_isolated(&self) -> bool {
        self.converged && self.members.len() <= 1
    }
}

/// A live member of the gossip group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The member's gossip address.
    pub address: SocketAddr,
    /// The state that the member publishes by gossip.
    pub state: MemberState,
}

/// A handle to the gossip thread. This node stays a member until the handle is dropped.
pub struct Membership {
    view: watch::Receiver<MembershipView>,
    local_state: watch::Sender<MemberState>,
    seeds: watch::Sender<BTreeSet<SocketAddr>>,
    agent_signals: watch::Sender<AgentToGossipSignals>,
    counters: Arc<GossipCounters>,
    thread: Option<JoinHandle<()>>,
}

/// The heartbeat and requests that the agent's main loop sends to the gossip thread. That thread
/// lets the kernel keep answering ARP and NDP for VIPs only while these show that the agent is
/// responsive.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct AgentToGossipSignals {
    /// The sequence number of the last membership view for which the agent has updated the set of
    /// VIPs that it announces.
    acked_view_sequence: u64,
    /// A counter that increases with every iteration of the agent's main loop.
    main_loop_heartbeat: u64,
    /// The number of times that the agent has asked the gossip thread to rediscover the peers, that
    /// is, to listen to gossip for a while before it publishes the next view.
    rediscovery_requests: u64,
    /// Whether the gossip thread should shut down.
    stop: bool,
}

// === impl Membership ===

impl Membership {
    /// Starts the gossip thread. While the agent is responsive, the thread calls `renew_lease`
    /// several times per [`ANNOUNCE_LEASE`], to extend the time for which the kernel answers ARP
    /// and NDP for VIPs.
    ///
    /// # Errors
    ///
    /// Fails if the address is not local or is in use, or if the state directory is not writable.
    pub fn start(
        options: Options,
        renew_lease: impl FnMut() + Send + 'static,
    ) -> Result<Self, MembershipError> {
        let counters = Arc::<GossipCounters>::default();
        let (view, view_receiver) = watch::channel(MembershipView::default());
        let (local_state, state_receiver) = watch::channel(MemberState {
            // Advertise the features in the very first datagram, so that no peer mistakes this node
            // for an older release.
            forwarding_features: ForwardingFeatures::supported_by_this_release(),
            ..MemberState::default()
        });
        let (seeds, seeds_receiver) = watch::channel(BTreeSet::new());
        let (signals, signal_receiver) = watch::channel(AgentToGossipSignals::default());
        let channels = GossipChannels {
            view,
            local_state: state_receiver,
            seeds: seeds_receiver,
            agent_signals: signal_receiver,
            renew_arp_ndp_lease: Box::new(renew_lease),
        };
        let thread = gossip_loop::spawn_gossip_thread(channels, options, Arc::clone(&counters))?;
        Ok(Self {
            view: view_receiver,
            local_state,
            seeds,
            agent_signals: signals,
            counters,
            thread: Some(thread),
        })
    }

    /// Returns the current membership view.
    pub fn view(&self) -> MembershipView {
        let mut view = self.view.borrow().clone();
        view.converged &=
            view.rediscovery_requests_handled == self.agent_signals.borrow().rediscovery_requests;
        view
    }

    /// Makes this node rediscover its peers by listening to gossip for half as long as at startup.
    /// The membership view counts as not converged until that period ends.
    pub fn request_peer_rediscovery(&self) {
        self.agent_signals
            .send_modify(|signals| signals.rediscovery_requests += 1);
    }

    /// Waits until a member joins, leaves or changes its state. Cancel safe. Never returns once the
    /// gossip thread has ended; see [`Self::is_running`].
    pub async fn changed(&mut self) {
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

    /// Sets the seed addresses, which are contacted to discover members that are not yet known.
    pub fn set_seeds(&self, addresses: BTreeSet<SocketAddr>) {
        self.seeds.send_if_modified(|current| {
            let modified = *current != addresses;
            *current = addresses;
            modified
        });
    }

    /// Reports that the agent has updated the VIPs that it announces for the membership view with
    /// this sequence number. Without this acknowledgement, the kernel soon stops answering ARP and
    /// NDP for them.
    pub fn acknowledge_view(&self, sequence: u64) {
        self.agent_signals.send_modify(|signals| {
            signals.acked_view_sequence = sequence;
            signals.main_loop_heartbeat += 1;
        });
    }

    /// Returns the gossip message counters shown by `naru status`.
    pub fn counters(&self) -> &GossipCounters {
        &self.counters
    }

    /// Checks whether the gossip thread is still running.
    pub fn is_running(&self) -> bool {
        self.thread
            .as_ref()
            .is_some_and(|thread| !thread.is_finished())
    }

    /// Stops the gossip thread. The caller should first announce the shutdown through its
    /// [`MemberState`].
    pub fn stop(mut self) {
        self.stop_thread();
    }

    fn stop_thread(&mut self) {
        self.agent_signals
            .send_modify(|signals| signals.stop = true);
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("the gossip thread panicked");
        }
    }
}

impl Drop for Membership {
    fn drop(&mut self) {
        self.stop_thread();
    }
}

#[cfg(test)]
mod tests;
