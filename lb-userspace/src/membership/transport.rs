//! Authenticated UDP transport for gossip. Each datagram is an HMAC tag followed by the message.
//! Datagrams with an invalid tag are counted and dropped.

use std::{
    collections::BTreeMap,
    io,
    net::SocketAddr,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
};

use async_trait::async_trait;
use chitchat::{
    ChitchatMessage, Deserializable, Serializable,
    transport::{Socket, Transport},
};
use nix::sys::socket::{
    setsockopt,
    sockopt::{SndBuf, SndBufForce},
};
use socket2::SockRef;
use tokio::{net::UdpSocket, time::Instant};

use super::key::{GossipKey, TAG_LEN};

/// Maximum payload of a UDP datagram over IPv4, in bytes.
const MAX_DATAGRAM_LEN: usize = 65_507;
/// Size of the socket's send buffer. Datagrams for a powered-off node stay in the buffer until ARP
/// times out after three seconds. Twenty such nodes would fill a default-sized buffer and block
/// gossip to all other nodes.
const SEND_BUFFER_BYTES: usize = 32 << 20;

/// A chitchat transport over UDP that authenticates every message with an HMAC.
pub(super) struct AuthenticatedTransport {
    key: GossipKey,
    counters: Arc<GossipCounters>,
    last_reply_at: LastReplyByPeer,
}

/// The time of each member's last direct reply, by gossip address. A direct reply carries the
/// member's current state, whereas its heartbeat can also be relayed by other nodes.
#[derive(Clone, Debug, Default)]
pub(super) struct LastReplyByPeer(Arc<Mutex<BTreeMap<SocketAddr, Instant>>>);

/// Counters of received, sent and dropped gossip messages.
#[derive(Debug, Default)]
pub struct GossipCounters {
    received: AtomicU64,
    sent: AtomicU64,
    rejected: AtomicU64,
    oversized: AtomicU64,
}

struct AuthenticatedSocket {
    socket: UdpSocket,
    key: GossipKey,
    counters: Arc<GossipCounters>,
    last_reply_at: LastReplyByPeer,
    buffer: Box<[u8]>,
}

// === impl GossipCounters ===

impl GossipCounters {
    /// Returns the number of valid messages received.
    pub fn received(&self) -> u64 {
        self.received.load(Ordering::Relaxed)
    }

    /// Returns the number of messages sent.
    pub fn sent(&self) -> u64 {
        self.sent.load(Ordering::Relaxed)
    }

    /// Returns the number of datagrams that were dropped because their HMAC tag was invalid or
    /// their message was malformed.
    pub fn rejected(&self) -> u64 {
        self.rejected.load(Ordering::Relaxed)
    }

    /// Returns the number of messages that were not sent because they do not fit into a datagram.
    pub fn oversized(&self) -> u64 {
        self.oversized.load(Ordering::Relaxed)
    }

    fn increment(counter: &AtomicU64) {
        counter.fetch_add(1, Ordering::Relaxed);
    }
}

// === impl ReplyTimes ===

impl LastReplyByPeer {
    /// Returns the time of the last direct reply from the address `from`.
    pub(super) fn last_reply_from(&self, from: SocketAddr) -> Option<Instant> {
        self.lock().get(&from).copied()
    }

    /// Removes the entries of all addresses for which `is_member` returns false.
    pub(super) fn retain(&self, is_member: impl Fn(SocketAddr) -> bool) {
        self.lock().retain(|from, _| is_member(*from));
    }

    fn record_reply(&self, from: SocketAddr) {
        self.lock().insert(from, Instant::now());
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<SocketAddr, Instant>> {
        // Poisoning is harmless, because an entry is never left half written.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

// === impl AuthenticatedTransport ===

impl AuthenticatedTransport {
    pub(super) fn new(key: GossipKey, counters: Arc<GossipCounters>) -> Self {
        Self {
            key,
            counters,
            last_reply_at: LastReplyByPeer::default(),
        }
    }

    /// Returns a shared handle to the time of each peer's last direct reply, which this transport's
    /// sockets record.
    pub(super) fn last_reply_by_peer(&self) -> LastReplyByPeer {
        self.last_reply_at.clone()
    }
}

#[async_trait]
impl Transport for AuthenticatedTransport {
    async fn open(&self, listen_addr: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        let socket = UdpSocket::bind(listen_addr).await?;
        // Without CAP_NET_ADMIN, `net.core.wmem_max` is the limit.
        setsockopt(&socket, SndBufForce, &SEND_BUFFER_BYTES)
            .or_else(|_| setsockopt(&socket, SndBuf, &SEND_BUFFER_BYTES))?;
        Ok(Box::new(AuthenticatedSocket {
            socket,
            key: self.key.clone(),
            counters: Arc::clone(&self.counters),
            last_reply_at: self.last_reply_at.clone(),
            buffer: vec![0; MAX_DATAGRAM_LEN].into(),
        }))
    }
}

// === impl AuthenticatedSocket ===

#[async_trait]
impl Socket for AuthenticatedSocket {
    async fn send(&mut self, to: SocketAddr, message: ChitchatMessage) -> anyhow::Result<()> {
        let mut datagram = vec![0; TAG_LEN];
        message.serialize(&mut datagram);
        if datagram.len() > MAX_DATAGRAM_LEN {
            GossipCounters::increment(&self.counters.oversized);
            return Ok(());
        }
        let tag = self.key.compute_tag(&datagram[TAG_LEN..]);
        datagram[..TAG_LEN].copy_from_slice(&tag);
        // Never wait for buffer space, because the same task also receives.
        match SockRef::from(&self.socket).send_to(&datagram, &to.into()) {
            Ok(_) => GossipCounters::increment(&self.counters.sent),
            // The link or the peer may be down, or the queue full. The next round sends again, and
            // the peers' failure detectors handle a lasting outage.
            Err(error) => tracing::debug!(%to, %error, "gossip not sent"),
        }
        Ok(())
    }

    /// Receives the next message with a valid HMAC tag. Cancel safe.
    async fn recv(&mut self) -> anyhow::Result<(SocketAddr, ChitchatMessage)> {
        loop {
            let (length, from) = match self.socket.recv_from(&mut self.buffer).await {
                Ok(received) => received,
                Err(error) if is_transient_error(&error) => continue,
                Err(error) => return Err(error.into()),
            };
            let message = self.key.verify_datagram(&self.buffer[..length]);
            let message = message.map(|mut bytes| ChitchatMessage::deserialize(&mut bytes));
            match message {
                Some(Ok(message)) => {
                    GossipCounters::increment(&self.counters.received);
                    if matches!(
                        message,
                        ChitchatMessage::SynAck { .. } | ChitchatMessage::Ack { .. }
                    ) {
                        self.last_reply_at.record_reply(from);
                    }
                    return Ok((from, message));
                }
                Some(Err(_)) | None => GossipCounters::increment(&self.counters.rejected),
            }
        }
    }
}

/// Checks whether a receive error is transient or refers to an earlier datagram, so that the socket
/// is still usable.
fn is_transient_error(error: &io::Error) -> bool {
    let no_buffers = error.raw_os_error() == Some(nix::errno::Errno::ENOBUFS as i32);
    no_buffers
        || matches!(
            error.kind(),
            io::ErrorKind::ConnectionRefused
                | io::ErrorKind::ConnectionReset
                | io::ErrorKind::HostUnreachable
                | io::ErrorKind::NetworkUnreachable
                | io::ErrorKind::NetworkDown
                | io::ErrorKind::OutOfMemory
                | io::ErrorKind::Interrupted
        )
}
