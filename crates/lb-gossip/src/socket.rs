//! The UDP sockets on the gossip port. They authenticate every datagram, and drop those that fail the
//! replay check.
//!
//! The kernel steers the answers to pings into a second socket. The answer to a regular heartbeat then wakes no thread,
//! and is read when the next one is due.

use std::{
    collections::BTreeMap,
    io,
    net::{SocketAddr, UdpSocket},
    os::fd::{AsFd, AsRawFd},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use nix::{
    libc::sock_fprog,
    sys::socket::{
        self, AddressFamily, SockFlag, SockType, SockaddrStorage, setsockopt,
        sockopt::{AttachReusePortCbpf, RcvBuf, RcvBufForce, ReusePort, SndBuf, SndBufForce},
    },
};
use tokio::io::{Interest, unix::AsyncFd};

use super::{
    key::{GossipKeys, TAG_LEN},
    replay::ReplayGuard,
    segments::{self, MAX_BODY_LEN, Reassembly},
    wire::{self, AntiReplayTrailer, Envelope, FailureDetectorMessage, MAX_DATAGRAM_LEN, Message},
};

/// Size of the socket's send buffer. Datagrams for a powered-off node stay in the buffer until ARP
/// times out after three seconds. Twenty such nodes would fill a default-sized buffer and block
/// gossip to all other nodes.
const SEND_BUFFER_BYTES: usize = 32 << 20;
/// Size of the socket's receive buffer, which must hold the answers of all members at once.
const RECEIVE_BUFFER_BYTES: usize = 2 << 20;

/// Counters of received, sent and dropped gossip messages.
#[derive(Debug, Default)]
pub struct GossipCounters {
    received: AtomicU64,
    sent: AtomicU64,
    sent_bytes: AtomicU64,
    rejected: AtomicU64,
    oversized: AtomicU64,
}

/// A received gossip message whose HMAC tag has been verified, with its sender.
pub(super) struct AuthenticatedMessage {
    /// The sender's gossip address.
    pub(super) sender: SocketAddr,
    pub(super) message: Message,
    /// The age of this agent's timestamp that the message echoes. The message cannot be older.
    pub(super) echo_age: Duration,
}

/// The two sockets that share the gossip port.
pub(super) struct BoundSockets {
    main: UdpSocket,
    answers: UdpSocket,
}

/// The receive queue of one of the [`BoundSockets`].
#[derive(Clone, Copy)]
pub(super) enum Queue {
    Main,
    Answers,
}

/// The gossip UDP sockets, with the state for authentication, replay protection and reassembly.
pub(super) struct GossipSocket {
    socket: AsyncFd<UdpSocket>,
    answers: UdpSocket,
    pub(super) keys: GossipKeys,
    replay_guard: ReplayGuard,
    counters: Arc<GossipCounters>,
    reassembly: Reassembly,
    /// The last failure detector message that was sent to each peer. It is sent again if the peer
    /// rejects it as a possible replay and replies with a timestamp to echo (a challenge). Sending
    /// gossip to a peer removes its entry.
    last_failure_detector_message_by_peer: BTreeMap<SocketAddr, FailureDetectorMessage>,
    buffer: Box<[u8]>,
}

// === impl GossipCounters ===

impl GossipCounters {
    /// Returns the number of valid messages received.
    pub fn received_messages(&self) -> u64 {
        self.received.load(Ordering::Relaxed)
    }

    /// Returns the number of messages sent.
    pub fn sent_messages(&self) -> u64 {
        self.sent.load(Ordering::Relaxed)
    }

    /// Returns the number of bytes sent, without UDP and IP headers.
    pub fn sent_bytes(&self) -> u64 {
        self.sent_bytes.load(Ordering::Relaxed)
    }

    /// Returns the number of datagrams that were dropped because their HMAC tag was invalid or
    /// their message was malformed.
    pub fn rejected_datagrams(&self) -> u64 {
        self.rejected.load(Ordering::Relaxed)
    }

    /// Returns the number of messages that were not sent because they do not fit into a datagram.
    pub fn oversized_messages(&self) -> u64 {
        self.oversized.load(Ordering::Relaxed)
    }

    fn increment_counter(counter: &AtomicU64) {
        counter.fetch_add(1, Ordering::Relaxed);
    }
}

/// Binds two non-blocking UDP sockets with buffers that suit gossip.
pub(super) fn bind_udp_sockets(address: SocketAddr) -> io::Result<BoundSockets> {
    // The first socket binds without `SO_REUSEPORT`, so that the call fails if another agent has the port.
    let main = UdpSocket::bind(address)?;
    main.set_nonblocking(true)?;
    // Without CAP_NET_ADMIN, `net.core.wmem_max` and `rmem_max` are the limits.
    setsockopt(&main, SndBufForce, &SEND_BUFFER_BYTES)
        .or_else(|_| setsockopt(&main, SndBuf, &SEND_BUFFER_BYTES))?;
    let family = match address {
        SocketAddr::V4(_) => AddressFamily::Inet,
        SocketAddr::V6(_) => AddressFamily::Inet6,
    };
    let flags = SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC;
    let answers = UdpSocket::from(socket::socket(family, SockType::Datagram, flags, None)?);
    for socket in [&main, &answers] {
        setsockopt(socket, RcvBufForce, &RECEIVE_BUFFER_BYTES)
            .or_else(|_| setsockopt(socket, RcvBuf, &RECEIVE_BUFFER_BYTES))?;
        setsockopt(socket, ReusePort, &true)?;
    }
    socket::bind(
        answers.as_raw_fd(),
        &SockaddrStorage::from(main.local_addr()?),
    )?;
    let mut filter = wire::assemble_answer_filter();
    let filter = sock_fprog {
        len: filter.len() as u16,
        filter: filter.as_mut_ptr(),
    };
    setsockopt(&main, AttachReusePortCbpf, &filter)?;
    Ok(BoundSockets { main, answers })
}

// === impl GossipSocket ===

impl GossipSocket {
    /// Wraps the sockets from [`bind_udp_sockets`]. Must be called inside a tokio runtime.
    pub(super) fn new(
        BoundSockets { main, answers }: BoundSockets,
        local_address: SocketAddr,
        keys: GossipKeys,
        counters: Arc<GossipCounters>,
    ) -> io::Result<Self> {
        #[allow(deprecated, reason = "its successor is an unsafe function")]
        let socket = AsyncFd::with_interest(main, Interest::READABLE)?;
        Ok(Self {
            socket,
            answers,
            replay_guard: ReplayGuard::new(local_address),
            keys,
            counters,
            reassembly: Reassembly::default(),
            last_failure_detector_message_by_peer: BTreeMap::new(),
            buffer: vec![0; MAX_DATAGRAM_LEN].into(),
        })
    }

    /// Sends a message of the failure detector.
    pub(super) fn send_failure_detector_message(
        &mut self,
        peer: SocketAddr,
        control: FailureDetectorMessage,
    ) {
        self.send_message(peer, &Message::Control(control));
    }

    /// Sends a message without waiting. The message may be lost.
    pub(super) fn send_message(&mut self, peer: SocketAddr, message: &Message) {
        match message {
            Message::Control(control) => drop(
                self.last_failure_detector_message_by_peer
                    .insert(peer, *control),
            ),
            Message::Gossip(_) => drop(self.last_failure_detector_message_by_peer.remove(&peer)),
            Message::Challenge | Message::Payload(_) | Message::Segment(_) => {}
        }
        let trailer = self.replay_guard.make_trailer(peer);
        self.send_with_trailer(peer, message, trailer);
    }

    /// Sends the last failure detector message to `peer` again. Returns false, and sends nothing, if
    /// there is none or if gossip has been sent to `peer` since.
    pub(super) fn resend_last_failure_detector_message(&mut self, peer: SocketAddr) -> bool {
        let control = self
            .last_failure_detector_message_by_peer
            .get(&peer)
            .copied();
        control
            .inspect(|control| self.send_failure_detector_message(peer, *control))
            .is_some()
    }

    fn send_with_trailer(
        &mut self,
        peer: SocketAddr,
        message: &Message,
        trailer: AntiReplayTrailer,
    ) {
        let mut datagram = vec![0; TAG_LEN];
        let kind = wire::encode_body(message, &mut datagram);
        let body = &datagram[TAG_LEN..];
        if matches!(message, Message::Gossip(_)) && body.len() > MAX_BODY_LEN {
            for segment in segments::split_body(trailer.sent_at, kind, body) {
                self.send_message(peer, &Message::Segment(segment));
            }
            return;
        }
        wire::encode_trailer(kind, trailer, &mut datagram);
        if datagram.len() > MAX_DATAGRAM_LEN {
            return GossipCounters::increment_counter(&self.counters.oversized);
        }
        let tag = self.keys.compute_tag(&datagram[TAG_LEN..]);
        datagram[..TAG_LEN].copy_from_slice(&tag);
        match self.socket.get_ref().send_to(&datagram, peer) {
            Ok(length) => {
                GossipCounters::increment_counter(&self.counters.sent);
                let sent_bytes = &self.counters.sent_bytes;
                sent_bytes.fetch_add(length as u64, Ordering::Relaxed);
            }
            // The link or the peer may be down, or the queue full. The next round sends again, and
            // the failure detector handles a lasting outage.
            Err(error) => tracing::debug!(%peer, %error, "gossip not sent"),
        }
    }

    /// Waits until a datagram has arrived since the last call. Cancel safe.
    pub(super) async fn wait_for_datagram(&self) -> io::Result<()> {
        self.socket.readable().await?.clear_ready();
        Ok(())
    }

    /// Waits until the answer to a ping is queued. Cancel safe.
    pub(super) async fn wait_for_answer(&self) -> io::Result<()> {
        // A socket that stayed registered would wake the thread for each answer.
        #[allow(deprecated, reason = "its successor is an unsafe function")]
        let answers = AsyncFd::with_interest(self.answers.as_fd(), Interest::READABLE)?;
        answers.readable().await.map(drop)
    }

    /// Reads one datagram from `queue` without waiting. Returns `None` if it had to be dropped, and fails with
    /// `WouldBlock` if none is queued.
    pub(super) fn receive_message(
        &mut self,
        queue: Queue,
    ) -> io::Result<Option<AuthenticatedMessage>> {
        let socket = match queue {
            Queue::Main => self.socket.get_ref(),
            Queue::Answers => &self.answers,
        };
        let (length, source) = socket.recv_from(&mut self.buffer)?;
        let buffer = std::mem::take(&mut self.buffer);
        let opened = self.verify_and_decode_datagram(&buffer[..length]);
        self.buffer = buffer;
        Ok(opened.unwrap_or_else(|error| {
            tracing::debug!(%source, "ignoring a datagram: {error:#}");
            GossipCounters::increment_counter(&self.counters.rejected);
            None
        }))
    }

    fn verify_and_decode_datagram(
        &mut self,
        datagram: &[u8],
    ) -> anyhow::Result<Option<AuthenticatedMessage>> {
        let authentic = self.keys.verify_datagram(datagram);
        let envelope =
            Envelope::split_datagram(authentic.ok_or_else(|| anyhow::anyhow!("wrong tag"))?)?;
        let sender = envelope.trailer.sender;
        let Some(echo_age) = self.replay_guard.accept_trailer(envelope.trailer) else {
            if !envelope.is_anti_replay_challenge() {
                self.send_anti_replay_challenge(envelope.trailer);
            }
            return Ok(None);
        };
        let message = match envelope.decode_message()? {
            // The agents rely on the order of their messages.
            Some(Message::Payload(_)) if !self.replay_guard.accept_in_order(envelope.trailer) => {
                None
            }
            Some(Message::Segment(segment)) => {
                let kind = segment.kind;
                match self.reassembly.add_segment(sender, segment) {
                    Some(body) => envelope.with_body(kind, &body).decode_message()?,
                    None => None,
                }
            }
            message => message,
        };
        let Some(message) = message else {
            return Ok(None);
        };
        GossipCounters::increment_counter(&self.counters.received);
        Ok(Some(AuthenticatedMessage {
            sender,
            message,
            echo_age,
        }))
    }

    /// Replies to a datagram that has failed the replay check. The reply (a challenge) carries this
    /// agent's current timestamp, which the sender can echo in a retry. If the datagram really was a
    /// replay, its original sender drops the challenge as stale.
    fn send_anti_replay_challenge(&mut self, refused: AntiReplayTrailer) {
        let trailer = AntiReplayTrailer {
            echoed_timestamp: refused.sent_at,
            ..self.replay_guard.make_trailer(refused.sender)
        };
        self.send_with_trailer(refused.sender, &Message::Challenge, trailer);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{IncarnationHash, PingResponder};

    #[test]
    fn only_direct_answers_reach_the_second_socket_and_no_other_agent_can_bind() {
        let sockets = bind_udp_sockets("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = sockets.main.local_addr().unwrap();
        assert!(bind_udp_sockets(address).is_err());
        let responder = PingResponder {
            incarnation_hash: IncarnationHash(5),
            state_version: 6,
        };
        let answer = |requester| {
            Message::Control(FailureDetectorMessage::Ack {
                responder,
                requester,
            })
        };
        let ping = Message::Control(FailureDetectorMessage::Ping { requester: None });
        let sender = UdpSocket::bind("127.0.0.1:0").unwrap();
        for named_sender in ["192.0.2.1:7947", "[2001:db8::1]:7947"] {
            for (message, receiver) in [
                (&answer(None), &sockets.answers),
                (&answer(Some(address)), &sockets.main),
                (&ping, &sockets.main),
                (&Message::Challenge, &sockets.main),
            ] {
                let trailer = AntiReplayTrailer {
                    sender: named_sender.parse().unwrap(),
                    sent_at: 1,
                    echoed_timestamp: 2,
                };
                let mut datagram = vec![0; TAG_LEN];
                wire::encode_message(message, trailer, &mut datagram);
                sender.send_to(&datagram, address).unwrap();
                receiver.set_nonblocking(false).unwrap();
                let timeout = Some(Duration::from_secs(5));
                receiver.set_read_timeout(timeout).unwrap();
                assert_eq!(receiver.recv(&mut [0; 256]).unwrap(), datagram.len());
            }
        }
    }
}
