//! Bidirectional Forwarding Detection in asynchronous mode (RFC 5880), single-hop (RFC 5881) or
//! multihop (RFC 5883). It lets this node and a BGP peer detect each other's failure within a
//! fraction of a second.
//!
//! All sessions run in one dedicated thread, so other work in the agent cannot delay a BFD packet.

mod session;

use std::{
    collections::{BTreeMap, hash_map::RandomState},
    hash::BuildHasher,
    io::{self, IoSliceMut},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    os::fd::{AsFd, AsRawFd},
    sync::{Arc, Mutex, PoisonError},
    thread,
    time::{Duration, Instant},
};

use lb_model::BfdConfig;
use nix::{
    cmsg_space,
    poll::{PollFd, PollFlags, PollTimeout, poll},
    sys::socket::{
        ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, setsockopt,
        sockopt::{Ipv4RecvTtl, Ipv6RecvHopLimit},
    },
};
use serde::{Deserialize, Serialize};
use socket2::{Domain, Socket, Type};
use tokio::sync::watch;

use self::session::{ControlPacket, PACKET_LEN, Session};

/// UDP destination ports of single-hop and multihop BFD control packets, indexed by [`BfdHopMode`].
const CONTROL_PORTS: [u16; 2] = [3784, 4784];
/// TTL of all sent packets. A received single-hop packet must still have this TTL, which proves
/// that it passed no router (RFC 5881 section 5).
const TTL: u8 = 255;
/// Maximum time between the BFD thread's checks for added and removed peers.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time for which a session keeps running after its last handle was dropped. A new handle can take
/// it over within that time, so the peer sees no failure.
const LINGER: Duration = Duration::from_secs(3);

type SharedPeerRegistry = Arc<Mutex<PeerRegistry>>;

/// The peers with which the BFD thread should run sessions.
#[derive(Default)]
struct PeerRegistry {
    requested_sessions: BTreeMap<BfdPeer, BfdSessionRequest>,
    /// Whether the BFD thread is running.
    bfd_thread_running: bool,
    /// The ID of the most recent request for a BFD session. The next request gets a higher ID.
    last_request_id: u64,
}

/// A request for the BFD thread to run a session with one peer: the session's parameters, and the
/// channels for reporting its state.
#[derive(Clone)]
struct BfdSessionRequest {
    /// A unique ID that distinguishes this request for a BFD session from earlier requests for the
    /// same peer.
    id: u64,
    profile: BfdConfig,
    local_ip: IpAddr,
    hop_mode: BfdHopMode,
    is_up_sender: watch::Sender<bool>,
    status: SharedBfdStatus,
}

impl BfdSessionRequest {
    /// Returns the lookup key (hop mode, IP family and device) of the socket that receives this
    /// peer's BFD packets.
    fn rx_socket_key(&self, peer: &BfdPeer) -> RxSocketKey {
        (self.hop_mode, peer.ip.is_ipv6(), peer.device.clone())
    }
}

/// Selects single-hop or multihop BFD.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum BfdHopMode {
    /// The peer is on a directly connected link (RFC 5881).
    SingleHop = 0,
    /// The peer may be several IP hops away (RFC 5883).
    Multihop = 1,
}

/// Identifies a remote BFD system by its IP address and the device that leads to it.
#[derive(Clone, Debug, Hash, PartialEq, Eq, PartialOrd, Ord)]
pub struct BfdPeer {
    /// The VRF or interface through which the peer is reached. `None` leaves the choice to the
    /// routing table.
    pub device: Option<String>,
    /// The peer's IP address.
    pub ip: IpAddr,
}

/// The state and counters of the BFD session with one peer, accumulated over reconnects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BfdStatus {
    /// Whether the session is in the Up state.
    pub up: bool,
    /// Number of BFD control packets received.
    pub packets_received: u64,
    /// Number of BFD control packets sent.
    pub packets_sent: u64,
    /// Number of times the session came up.
    pub times_up: u64,
    /// Number of times the session went down.
    pub times_down: u64,
}

/// A session's status, written by the BFD thread and read for status reports.
pub type SharedBfdStatus = Arc<Mutex<BfdStatus>>;

/// Runs BFD sessions in a background thread, which exists only while at least one peer is
/// monitored.
#[derive(Clone, Default)]
pub struct BfdMonitor {
    peer_registry: SharedPeerRegistry,
}

/// A handle that reports the failure of one BFD session. The session ends shortly after the handle
/// is dropped.
pub struct SessionHandle {
    peer_registry: SharedPeerRegistry,
    peer: BfdPeer,
    session_request_id: u64,
    is_up_receiver: watch::Receiver<bool>,
    has_been_up: bool,
}

impl std::fmt::Debug for BfdMonitor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("BfdMonitor")
    }
}

impl BfdMonitor {
    /// Starts a BFD session with `peer` from the address `local_ip`. The session's state and
    /// counters are written to `status`.
    ///
    /// # Errors
    /// Fails if the BFD thread cannot be spawned.
    pub fn start_session(
        &self,
        peer: BfdPeer,
        local_ip: IpAddr,
        hop_mode: BfdHopMode,
        profile: BfdConfig,
        status: &SharedBfdStatus,
    ) -> io::Result<SessionHandle> {
        let (up_sender, receiver) = watch::channel(false);
        let id = {
            let mut registry = lock_registry(&self.peer_registry);
            if !registry.bfd_thread_running {
                // The thread waits for the lock, so it finds the registration.
                let shared = Arc::clone(&self.peer_registry);
                thread::Builder::new()
                    .name("bfd".to_owned())
                    .spawn(move || run_bfd_thread(&shared))?;
                registry.bfd_thread_running = true;
            }
            registry.last_request_id += 1;
            let id = registry.last_request_id;
            let registration = BfdSessionRequest {
                id,
                profile,
                local_ip,
                hop_mode,
                is_up_sender: up_sender,
                status: Arc::clone(status),
            };
            registry
                .requested_sessions
                .insert(peer.clone(), registration);
            id
        };
        Ok(SessionHandle {
            peer_registry: Arc::clone(&self.peer_registry),
            peer,
            session_request_id: id,
            is_up_receiver: receiver,
            has_been_up: false,
        })
    }
}

impl SessionHandle {
    /// Waits until the session goes down after having been up.
    pub async fn wait_for_failure(&mut self) {
        // Remember that the session was up, because this future may be cancelled between the two
        // waits.
        if !self.has_been_up {
            self.has_been_up = self.is_up_receiver.wait_for(|up| *up).await.is_ok();
        }
        if !self.has_been_up || self.is_up_receiver.wait_for(|up| !up).await.is_err() {
            // The BFD thread has dropped the session, so the peer's state is unknown.
            std::future::pending::<()>().await;
        }
    }
}

impl Drop for SessionHandle {
    fn drop(&mut self) {
        let mut registry = lock_registry(&self.peer_registry);
        let is_own = |registration: &BfdSessionRequest| registration.id == self.session_request_id;
        if registry
            .requested_sessions
            .get(&self.peer)
            .is_some_and(is_own)
        {
            registry.requested_sessions.remove(&self.peer);
        }
    }
}

fn lock_registry(registry: &SharedPeerRegistry) -> std::sync::MutexGuard<'_, PeerRegistry> {
    registry.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Identifies a receive socket by its hop mode, whether it is IPv6, and the device that it is bound
/// to.
type RxSocketKey = (BfdHopMode, bool, Option<String>);

/// A running BFD session with its transmit socket.
struct ActiveSession {
    session: Session,
    tx_socket: Socket,
    request: BfdSessionRequest,
    /// The time at which the BFD thread found that the session's handle had been dropped. The
    /// session keeps running for `LINGER` after that. `None` while a handle exists.
    handle_dropped_at: Option<Instant>,
}

/// Runs the BFD thread: starts, drives and stops sessions until none is left.
fn run_bfd_thread(registry: &SharedPeerRegistry) {
    crate::thread_priority::raise_thread_priority();
    let mut sessions: BTreeMap<BfdPeer, ActiveSession> = BTreeMap::new();
    let mut rx_sockets: BTreeMap<RxSocketKey, Socket> = BTreeMap::new();
    loop {
        {
            let mut registry = lock_registry(registry);
            sessions.retain(|peer, active| {
                let keep = active.adopt_request_or_expire(registry.requested_sessions.get(peer));
                if !keep {
                    active.send_packet(&active.session.admin_down_packet());
                    active.record_up_or_down(false);
                }
                keep
            });
            // Close unused receive sockets, because their device may be recreated under the same
            // name before they are needed again.
            rx_sockets.retain(|socket_key, _| {
                sessions
                    .iter()
                    .any(|(peer, active)| *socket_key == active.request.rx_socket_key(peer))
            });
            if registry.requested_sessions.is_empty() && sessions.is_empty() {
                registry.bfd_thread_running = false;
                return;
            }
            for (peer, registration) in &registry.requested_sessions {
                if sessions.contains_key(peer) {
                    continue;
                }
                match open_bfd_session(peer, registration, &mut rx_sockets) {
                    Ok(active) => {
                        sessions.insert(peer.clone(), active);
                    }
                    // The next iteration retries, so log only at debug level.
                    Err(error) => tracing::debug!("BFD with {}: {error}", peer.ip),
                }
            }
        }
        let now = Instant::now();
        for (peer, active) in &mut sessions {
            let jitter = RandomState::new().hash_one(peer) as u32;
            if let Some(packet) = active.session.run_timers(now, jitter) {
                active.send_packet(&packet);
            }
            active.report_state_to_handle();
        }
        let deadline = sessions
            .values()
            .map(|active| active.session.next_deadline());
        let deadline = deadline.min().map_or(POLL_INTERVAL, |deadline| {
            deadline.saturating_duration_since(now)
        });
        receive_and_dispatch_packets(&rx_sockets, deadline.min(POLL_INTERVAL), &mut sessions);
    }
}

fn open_bfd_session(
    peer: &BfdPeer,
    request: &BfdSessionRequest,
    rx_sockets: &mut BTreeMap<RxSocketKey, Socket>,
) -> io::Result<ActiveSession> {
    let socket_key = request.rx_socket_key(peer);
    let is_first = rx_sockets.is_empty();
    if let std::collections::btree_map::Entry::Vacant(vacant) = rx_sockets.entry(socket_key) {
        let rx_socket = open_rx_socket(vacant.key(), is_first)?;
        vacant.insert(rx_socket);
    }
    let port = CONTROL_PORTS[request.hop_mode as usize];
    let socket = new_udp_socket(peer.ip.is_ipv6(), peer.device.as_deref())?;
    // RFC 5881 requires a source port in the range 49152 to 65535.
    let mut ports = 49_152..=65_535;
    let bound = ports.find(|port| {
        let from = SocketAddr::new(request.local_ip, *port);
        socket.bind(&from.into()).is_ok()
    });
    bound.ok_or(io::ErrorKind::AddrInUse)?;
    match peer.ip.is_ipv4() {
        true => socket.set_ttl_v4(TTL.into()),
        false => socket.set_unicast_hops_v6(TTL.into()),
    }?;
    socket.connect(&SocketAddr::new(peer.ip, port).into())?;
    let my_discriminator = RandomState::new().hash_one(peer) as u32 | 1;
    Ok(ActiveSession {
        session: Session::new(request.profile, my_discriminator, Instant::now()),
        tx_socket: socket,
        request: request.clone(),
        handle_dropped_at: None,
    })
}

/// Opens the UDP socket that receives the BFD control packets, each with its TTL, of all peers with
/// the given hop mode, IP family and device.
fn open_rx_socket((hop_mode, ipv6, device): &RxSocketKey, is_first: bool) -> io::Result<Socket> {
    let port = CONTROL_PORTS[*hop_mode as usize];
    let any: IpAddr = match ipv6 {
        false => Ipv4Addr::UNSPECIFIED.into(),
        true => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = new_udp_socket(*ipv6, device.as_deref())?;
    // Naru's sockets for different devices share the port. The first one binds without
    // SO_REUSEADDR, so that another BFD daemon causes an error.
    socket.set_reuse_address(!is_first)?;
    if *ipv6 {
        socket.set_only_v6(true)?;
        setsockopt(&socket, Ipv6RecvHopLimit, &true)?;
    } else {
        setsockopt(&socket, Ipv4RecvTtl, &true)?;
    }
    socket.set_nonblocking(true)?;
    socket.bind(&SocketAddr::new(any, port).into())?;
    socket.set_reuse_address(true)?;
    Ok(socket)
}

/// Creates a UDP socket, bound to `device` if one is given.
fn new_udp_socket(ipv6: bool, device: Option<&str>) -> io::Result<Socket> {
    let domain = match ipv6 {
        false => Domain::IPV4,
        true => Domain::IPV6,
    };
    let socket = Socket::new(domain, Type::DGRAM, None)?;
    if let Some(device) = device {
        socket.bind_device(Some(device.as_bytes()))?;
    }
    Ok(socket)
}

/// Waits up to `timeout` for control packets, and passes each one to its session.
fn receive_and_dispatch_packets(
    rx_sockets: &BTreeMap<RxSocketKey, Socket>,
    timeout: Duration,
    sessions: &mut BTreeMap<BfdPeer, ActiveSession>,
) {
    let mut fds: Vec<PollFd<'_>> = rx_sockets
        .values()
        .map(|socket| PollFd::new(socket.as_fd(), PollFlags::POLLIN))
        .collect();
    // Round up to the next millisecond, so that poll() does not return before the deadline.
    let millis = PollTimeout::try_from(timeout + Duration::from_millis(1));
    if poll(&mut fds, millis.unwrap_or(PollTimeout::ZERO)).is_err() {
        return;
    }
    for ((hop_mode, _, device), rx_socket) in rx_sockets {
        while let Some((ip, ttl, packet)) = receive_packet(rx_socket) {
            let device = device.clone();
            let peer = BfdPeer { device, ip };
            let Some(active) = sessions.get_mut(&peer) else {
                continue;
            };
            let min_ttl = match hop_mode {
                BfdHopMode::SingleHop => TTL,
                BfdHopMode::Multihop => active.request.profile.minimum_ttl,
            };
            if active.request.hop_mode != *hop_mode || ttl < min_ttl {
                continue;
            }
            active.lock_status().packets_received += 1;
            if let Some(reply) = active.session.handle_packet(&packet, Instant::now()) {
                active.send_packet(&reply);
            }
            active.report_state_to_handle();
        }
    }
}

/// Returns the next valid control packet with its source address and TTL, or `None` if no packet is
/// queued.
fn receive_packet(rx_socket: &Socket) -> Option<(IpAddr, u8, ControlPacket)> {
    loop {
        // The buffer is larger than any supported packet.
        let mut bytes = [0; 2 * PACKET_LEN];
        let mut parts = [IoSliceMut::new(&mut bytes)];
        let mut control = cmsg_space!(i32, i32);
        let (fd, flags) = (rx_socket.as_raw_fd(), MsgFlags::empty());
        let message = recvmsg::<SockaddrStorage>(fd, &mut parts, Some(&mut control), flags);
        let message = message.ok()?;
        let ttl = message.cmsgs().ok()?.find_map(|cmsg| match cmsg {
            ControlMessageOwned::Ipv4Ttl(ttl) | ControlMessageOwned::Ipv6HopLimit(ttl) => Some(ttl),
            _ => None,
        });
        let from = message.address.and_then(|address| {
            let v4 = address.as_sockaddr_in().map(|v4| IpAddr::V4(v4.ip()));
            v4.or_else(|| address.as_sockaddr_in6().map(|v6| IpAddr::V6(v6.ip())))
        });
        let len = message.bytes;
        if let (Some(packet), Some(from), Some(ttl)) =
            (ControlPacket::parse(bytes.get(..len)?), from, ttl)
        {
            return Some((from, u8::try_from(ttl).unwrap_or(0), packet));
        }
    }
}

impl ActiveSession {
    /// Updates the BFD session from the current request for its peer, and returns whether the
    /// session should keep running.
    ///
    /// Returns false if the requested parameters have changed, or if there has been no request for
    /// `LINGER`.
    fn adopt_request_or_expire(&mut self, request: Option<&BfdSessionRequest>) -> bool {
        let Some(request) = request else {
            return self
                .handle_dropped_at
                .get_or_insert_with(Instant::now)
                .elapsed()
                < LINGER;
        };
        let parameters =
            |request: &BfdSessionRequest| (request.profile, request.local_ip, request.hop_mode);
        if parameters(request) != parameters(&self.request) {
            return false;
        }
        (self.request, self.handle_dropped_at) = (request.clone(), None);
        true
    }

    fn send_packet(&self, packet: &ControlPacket) {
        // Treat a send error like packet loss.
        if self.tx_socket.send(&packet.to_bytes()).is_ok() {
            self.lock_status().packets_sent += 1;
        }
    }

    fn lock_status(&self) -> std::sync::MutexGuard<'_, BfdStatus> {
        let status = self.request.status.lock();
        status.unwrap_or_else(PoisonError::into_inner)
    }

    /// Records whether the session is up, and counts the transition if the state changed.
    fn record_up_or_down(&self, up: bool) {
        let mut status = self.lock_status();
        if status.up != up {
            status.up = up;
            status.times_up += u64::from(up);
            status.times_down += u64::from(!up);
        }
    }

    /// Records the session's state and notifies its handle. A peer's AdminDown is not reported to
    /// the handle as a failure.
    fn report_state_to_handle(&self) {
        self.record_up_or_down(self.session.is_up());
        if self.session.is_remote_admin_down() {
            return;
        }
        let up = self.session.is_up();
        self.request.is_up_sender.send_if_modified(|current| {
            let changed = *current != up;
            *current = up;
            changed
        });
    }
}
