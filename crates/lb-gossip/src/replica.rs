//! This node's replica of the state of all members, which the chitchat crate keeps in step with the
//! other replicas by the Scuttlebutt protocol.
//!
//! chitchat runs as a task on the gossip thread. It has no socket: the gossip loop passes messages
//! to it, sends its replies, and tells it when and with whom to start an exchange.

use std::{
    fs,
    net::SocketAddr,
    path::Path,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
        mpsc::sync_channel,
    },
    thread,
    time::Duration,
};

use anyhow::Context;
use async_trait::async_trait;
use chitchat::{
    Chitchat, ChitchatConfig, ChitchatHandle, ChitchatId, ChitchatMessage, FailureDetectorConfig,
    NodeState, spawn_chitchat,
    transport::{Socket, Transport},
};
use lb_group::member::MemberState;
use lb_linux::atomic_file::{Durability, replace_file};
use nix::time::{ClockId, clock_gettime};
use tokio::sync::{mpsc, oneshot};

/// Name of the file in the state directory that stores this node's generation number.
const GENERATION_FILE: &str = "generation";
/// Maximum time to wait for the file with the generation number to be read and rewritten.
const DISK_TIMEOUT: Duration = Duration::from_millis(300);
/// Time between attempts to write the generation number.
const WRITE_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Interval of chitchat's own rounds, in which it also forgets dead members and tombstones.
const HOUSEKEEPING_INTERVAL: Duration = Duration::from_secs(30);
/// Time for which chitchat remembers a dead member. During the first half of this time, chitchat still
/// gossips about that member. The time is kept short because each agent restart leaves a dead member
/// behind, so a crash loop could fill the gossip datagrams.
const DEAD_MEMBER_GRACE_PERIOD: Duration = Duration::from_secs(10 * 60);
/// Time for which chitchat keeps the tombstones of deleted keys.
const TOMBSTONE_GRACE_PERIOD: Duration = Duration::from_secs(60 * 60);

type AddressedMessage = (SocketAddr, ChitchatMessage);
/// A received gossip message for chitchat, with a oneshot sender that is dropped to signal that chitchat
/// has processed it.
type MessageWithCompletionSignal = (AddressedMessage, oneshot::Sender<()>);

/// A running chitchat instance.
pub(super) struct ChitchatInstance {
    chitchat: ChitchatHandle,
    incoming: mpsc::UnboundedSender<MessageWithCompletionSignal>,
    /// The messages that chitchat wants to send.
    pub(super) outgoing: mpsc::UnboundedReceiver<AddressedMessage>,
}

/// chitchat's ends of the channels to the gossip loop.
struct ChannelSocket {
    incoming: mpsc::UnboundedReceiver<MessageWithCompletionSignal>,
    outgoing: mpsc::UnboundedSender<AddressedMessage>,
    pending_completion_signal: Option<oneshot::Sender<()>>,
}

/// The chitchat transport that returns one prepared [`ChannelSocket`] in place of a UDP socket.
struct ChannelTransport(Mutex<Option<ChannelSocket>>);

/// Computes the generation number, which distinguishes this start of the member from earlier ones, and
/// saves it in `state_dir`. The number is stored on disk because the clock alone can go backwards. If
/// the disk fails or hangs, the number is derived from the clock, so that the node can still join.
/// A failed write is repeated in the background.
pub(super) fn advance_generation(state_dir: &Path) -> u64 {
    static LAST_GENERATION: AtomicU64 = AtomicU64::new(0);
    let (path, (sender, stored)) = (state_dir.join(GENERATION_FILE), sync_channel(1));
    // Use the clock as a lower bound, so that losing the state directory does not reuse an old
    // number.
    let clock = clock_gettime(ClockId::CLOCK_REALTIME).map_or(0, |time| time.tv_sec() as u64);
    let lower_bound = clock.max(LAST_GENERATION.load(Relaxed) + 1);
    let update_file = move || {
        let read = || -> u64 {
            let text = fs::read_to_string(&path).unwrap_or_default();
            text.trim().parse().unwrap_or(0)
        };
        let next = lower_bound.max(read().saturating_add(1));
        let line = format!("{next}\n");
        let write = || replace_file(&path, line.as_bytes(), 0o666, Durability::Unsynced);
        let mut written = write();
        if let Err(error) = &written {
            tracing::warn!(
                "{}: {error}; if the clock goes back, the other nodes will be slow to accept the next \
                 agent: check that disk",
                path.display()
            );
        }
        // The caller may have stopped waiting.
        let _ = sender.send(next);
        while written.is_err() {
            thread::sleep(WRITE_RETRY_INTERVAL);
            // A later join may have saved a higher number meanwhile.
            written = if read() < next { write() } else { Ok(()) };
        }
    };
    if let Err(error) = thread::Builder::new().spawn(update_file) {
        tracing::warn!("starting the thread that saves the generation number: {error}");
    }
    let next = stored.recv_timeout(DISK_TIMEOUT).unwrap_or(lower_bound);
    LAST_GENERATION.store(next, Relaxed);
    next
}

// === impl Replica ===

impl ChitchatInstance {
    /// Starts chitchat as the member `id`.
    pub(super) async fn start_chitchat(id: ChitchatId) -> anyhow::Result<Self> {
        let (incoming, incoming_receiver) = mpsc::unbounded_channel();
        let (outgoing_sender, outgoing) = mpsc::unbounded_channel();
        let transport = ChannelTransport(Mutex::new(Some(ChannelSocket {
            incoming: incoming_receiver,
            outgoing: outgoing_sender,
            pending_completion_signal: None,
        })));
        let config = ChitchatConfig {
            listen_addr: id.gossip_advertise_addr,
            chitchat_id: id,
            cluster_id: "naru".to_owned(),
            gossip_interval: HOUSEKEEPING_INTERVAL,
            seed_nodes: Vec::new(),
            // This detector only decides when a member is forgotten. It waits for about a minute.
            failure_detector_config: FailureDetectorConfig {
                phi_threshold: 2.4,
                sampling_window_size: 1,
                max_interval: 2 * HOUSEKEEPING_INTERVAL,
                initial_interval: HOUSEKEEPING_INTERVAL,
                dead_node_grace_period: DEAD_MEMBER_GRACE_PERIOD,
            },
            marked_for_deletion_grace_period: TOMBSTONE_GRACE_PERIOD,
            catchup_callback: None,
            extra_liveness_predicate: None,
        };
        Ok(Self {
            chitchat: spawn_chitchat(config, Vec::new(), &transport).await?,
            incoming,
            outgoing,
        })
    }

    /// Passes a received message to chitchat, and waits until it has been processed.
    pub(super) async fn process_message(&self, sender: SocketAddr, message: ChitchatMessage) {
        let (processed, completion) = oneshot::channel();
        // If chitchat has ended, the gossip loop learns that from the closed `outgoing` channel.
        if self.incoming.send(((sender, message), processed)).is_ok() {
            let _dropped = completion.await;
        }
    }

    /// Makes chitchat start a gossip handshake with `peer`, in which both exchange the members' states.
    pub(super) fn start_exchange(&self, peer: SocketAddr) {
        if let Err(error) = self.chitchat.gossip(peer) {
            tracing::warn!("gossip with {peer}: {error:#}");
        }
    }

    /// Locks the chitchat instance, which holds the gossiped state of all members, and calls `access` with
    /// it.
    pub(super) async fn with_state<T>(&self, access: impl FnMut(&mut Chitchat) -> T) -> T {
        self.chitchat.with_chitchat(access).await
    }
}

impl Drop for ChitchatInstance {
    fn drop(&mut self) {
        self.chitchat.abort();
    }
}

#[async_trait]
impl Transport for ChannelTransport {
    async fn open(&self, _: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        let socket = self.0.lock().unwrap_or_else(PoisonError::into_inner).take();
        Ok(Box::new(socket.context("the socket is already open")?))
    }
}

#[async_trait]
impl Socket for ChannelSocket {
    async fn send(&mut self, to: SocketAddr, message: ChitchatMessage) -> anyhow::Result<()> {
        let sent = self.outgoing.send((to, message));
        sent.ok().context("the gossip loop has ended")
    }

    async fn recv(&mut self) -> anyhow::Result<AddressedMessage> {
        // chitchat asks for the next message only after it has processed the previous one.
        self.pending_completion_signal = None;
        let delivery = self.incoming.recv().await;
        let (message, processed) = delivery.context("the gossip loop has ended")?;
        self.pending_completion_signal = Some(processed);
        Ok(message)
    }
}

/// Writes `state` into this node's own chitchat node state. Returns whether anything
/// changed.
pub(super) fn write_member_state(state: &MemberState, node_state: &mut NodeState) -> bool {
    let pairs = state.to_key_values();
    let old_version = node_state.max_version();
    let stale_keys: Vec<String> = node_state
        .key_values()
        .map(|(key, _)| key.to_owned())
        .filter(|key| !pairs.contains_key(key))
        .collect();
    for key in stale_keys {
        node_state.delete(&key);
    }
    // chitchat ignores a value that is unchanged.
    for (key, value) in pairs {
        node_state.set(key, value);
    }
    node_state.max_version() != old_version
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;

    #[test]
    fn a_generation_number_that_could_not_be_saved_is_saved_later() {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("state");
        fs::write(&dir, "a file in place of the directory").unwrap();
        let line = format!("{}\n", advance_generation(&dir));
        fs::remove_file(&dir).unwrap();
        let deadline = Instant::now() + 20 * WRITE_RETRY_INTERVAL;
        while !fs::read_to_string(dir.join(GENERATION_FILE)).is_ok_and(|text| text == line) {
            assert!(Instant::now() < deadline);
            thread::sleep(Duration::from_millis(20));
        }
    }
}
