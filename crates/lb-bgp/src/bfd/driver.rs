//! Connects a BFD state machine to its sockets, and explains why a session is down.

use std::{
    hash::{BuildHasher, RandomState},
    io,
    os::fd::AsFd,
    thread,
    time::{Duration, Instant},
};

use lb_model::BfdConfig;
use nix::{
    errno::Errno,
    poll::{PollFd, PollFlags, PollTimeout, poll},
};

use super::{
    packet::{ControlPacket, SessionState},
    session::Session,
    socket::{BfdHopMode, BfdPeer, ControlSockets, TTL},
};

/// The delay before sockets that have failed are opened again.
const REOPEN_DELAY: Duration = Duration::from_secs(1);
/// The time for which a session only receives, without sending, if another program has also bound the
/// BFD port. A router has only one session per address, so Naru's packets would break the session of
/// another BFD daemon on this node.
const SHARED_PORT_LISTEN_TIME: Duration = Duration::from_secs(3);
/// The delay before the sockets are reopened after finding that another daemon on this node has a BFD
/// session with the router. Each reopening intercepts one packet that was meant for that daemon.
const OTHER_DAEMON_RETRY_DELAY: Duration = Duration::from_secs(10);
/// The maximum number of datagrams that are read from a socket before the timers run again.
const MAX_DATAGRAMS_PER_STEP: usize = 64;

/// The configured parameters of a BFD session. Changing them restarts the session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SessionSettings {
    pub(super) profile: BfdConfig,
    /// The hop modes (single-hop, multihop) that the peer may use. The session tries all until the peer
    /// answers.
    pub(super) hop_modes: Vec<BfdHopMode>,
}

/// The numbers of a BFD session's packets and failures since they were last added to its status.
#[derive(Default)]
pub(super) struct SessionEventCounts {
    pub(super) packets_received: u64,
    pub(super) packets_sent: u64,
    pub(super) failures: u64,
}

/// A running BFD session.
pub(super) struct SessionDriver {
    peer: BfdPeer,
    pub(super) settings: SessionSettings,
    session: Session,
    ports: Vec<ControlPort>,
    /// Whether the peer uses single-hop or multihop BFD. `None` while the peer is silent.
    peer_hop_mode: Option<BfdHopMode>,
    events: SessionEventCounts,
}

/// The sockets and error state of a BFD session on one UDP port: 3784 (single-hop) or 4784 (multihop).
struct ControlPort {
    hop_mode: BfdHopMode,
    sockets: Option<ControlSockets>,
    /// The source port of the sockets that were opened last.
    source_port: Option<u16>,
    /// The earliest time for the next step on this UDP port: opening the sockets if they are closed, or
    /// sending on them if they are open.
    next_open_or_send_allowed_at: Instant,
    /// The message about the last error on this UDP port, which also tells the operator how to fix it.
    problem: Option<String>,
}

impl SessionDriver {
    pub(super) fn new(peer: BfdPeer, settings: SessionSettings, discriminator: u32) -> Self {
        let ports = settings.hop_modes.iter().map(|&hop_mode| ControlPort {
            hop_mode,
            sockets: None,
            source_port: None,
            next_open_or_send_allowed_at: Instant::now(),
            problem: None,
        });
        Self {
            peer,
            session: Session::new(settings.profile, discriminator),
            ports: ports.collect(),
            settings,
            peer_hop_mode: None,
            events: SessionEventCounts::default(),
        }
    }

    pub(super) fn is_up(&self) -> bool {
        self.session.is_up()
    }

    /// Handles the queued packets, and then the timers. In this order, a thread that was delayed does
    /// not take the peer for dead.
    pub(super) fn handle_packets_and_timers(&mut self) -> SessionEventCounts {
        let now = Instant::now();
        for index in 0..self.ports.len() {
            if !self.session.is_up() {
                self.ports[index].open_if_due(&self.peer, now);
            }
            self.receive_packets(index, now);
        }
        let jitter = RandomState::new().hash_one(()) as u32;
        if let Some(packet) = self.session.run_timers(now, jitter) {
            self.send_packet(&packet);
        }
        if self.session.remote_state().is_none() {
            self.peer_hop_mode = None;
        }
        self.events.failures = self.session.take_failure_count();
        std::mem::take(&mut self.events)
    }

    /// Waits until a packet arrives or a timer is due, but no longer than `max_wait`.
    pub(super) fn wait_for_work(&self, max_wait: Duration) {
        let now = Instant::now();
        let deadline = self.session.next_deadline(now);
        let wait = deadline.map_or(max_wait, |due| due.duration_since(now).min(max_wait));
        let sockets = self.ports.iter().filter_map(|port| port.sockets.as_ref());
        let mut fds: Vec<PollFd<'_>> = sockets
            .map(|sockets| PollFd::new(sockets.as_fd(), PollFlags::POLLIN))
            .collect();
        // Round up to the next millisecond, so that poll() does not return before the deadline.
        let millis = PollTimeout::try_from(wait + Duration::from_nanos(999_999));
        let polled = poll(&mut fds, millis.unwrap_or(PollTimeout::ZERO));
        if polled.is_err_and(|errno| errno != Errno::EINTR) {
            thread::sleep(wait);
        }
    }

    /// Tells the peer that the session ends deliberately, and closes the sockets.
    pub(super) fn shut_down(&mut self) {
        if self.peer_hop_mode.is_some() {
            self.send_packet(&self.session.admin_down_packet());
        }
        self.ports.clear();
    }

    /// Returns the reason why the session is not up, with its remedy.
    pub(super) fn explain_why_down(&self) -> String {
        let ports = self.ports.iter();
        let mut candidates =
            ports.filter(|port| self.peer_hop_mode.is_none_or(|mode| mode == port.hop_mode));
        if let Some(problem) = candidates.find_map(|port| port.problem.clone()) {
            return problem;
        }
        let hop_modes = self.settings.hop_modes.iter();
        let numbers: Vec<String> = hop_modes.map(|mode| (*mode as u16).to_string()).collect();
        let numbers = numbers.join(" or ");
        match self.session.remote_state() {
            None => format!(
                "the router sends no BFD packets to UDP port {numbers}; enable BFD there, and open \
                 the port in firewalls"
            ),
            Some(SessionState::AdminDown) => {
                "BFD is administratively down at the router; enable it there".to_owned()
            }
            Some(_) => format!(
                "the router does not confirm this node's BFD packets; open UDP port {numbers} in \
                 firewalls, and check the router's minimum TTL"
            ),
        }
    }

    fn receive_packets(&mut self, port_index: usize, now: Instant) {
        for _ in 0..MAX_DATAGRAMS_PER_STEP {
            let port = &mut self.ports[port_index];
            let Some((ttl, packet)) = port
                .sockets
                .as_ref()
                .and_then(ControlSockets::receive_packet)
            else {
                return;
            };
            if self.peer_hop_mode.is_some_and(|mode| mode != port.hop_mode) {
                continue;
            }
            let minimum_ttl = self.settings.profile.minimum_ttl;
            let Some(packet) = port.check_packet(ttl, minimum_ttl, packet) else {
                continue;
            };
            if self.session.is_for_other_session(&packet) {
                if now < port.next_open_or_send_allowed_at && packet.state == SessionState::Up {
                    let problem = "another program on this node has a BFD session with the router; \
                                   stop it, or give Naru another sourceAddress";
                    port.close_sockets(problem.to_owned(), now + OTHER_DAEMON_RETRY_DELAY);
                }
                continue;
            }
            (port.next_open_or_send_allowed_at, self.peer_hop_mode) = (now, Some(port.hop_mode));
            self.events.packets_received += 1;
            if let Some(reply) = self.session.handle_packet(&packet, now) {
                self.send_packet(&reply);
            }
        }
    }

    fn send_packet(&mut self, packet: &ControlPacket) {
        let now = Instant::now();
        // Another daemon may have a session on a port that is not ready. A router that finds
        // sessions by address alone would take packets on the other port for part of that session.
        let is_ready =
            |port: &ControlPort| port.sockets.is_some() && port.next_open_or_send_allowed_at <= now;
        if self.peer_hop_mode.is_none() && !self.ports.iter().all(is_ready) {
            return;
        }
        for port in &mut self.ports {
            let is_candidate = self.peer_hop_mode.is_none_or(|mode| mode == port.hop_mode);
            let sockets = port.sockets.as_ref();
            let sockets = sockets.filter(|_| is_candidate);
            match sockets.map(|sockets| sockets.send_packet(packet)) {
                Some(Ok(())) => self.events.packets_sent += 1,
                // The sockets may be bound to a device that has been deleted and created again.
                Some(Err(error)) if !self.session.is_up() => {
                    let problem = format!("cannot send BFD packets: {error}; check the route");
                    port.close_sockets(problem, now + REOPEN_DELAY);
                }
                // While the session is up, an error is like the loss of a packet.
                Some(Err(_)) | None => {}
            }
        }
    }
}

impl ControlPort {
    fn open_if_due(&mut self, peer: &BfdPeer, now: Instant) {
        if self.sockets.is_some() || now < self.next_open_or_send_allowed_at {
            return;
        }
        match ControlSockets::open_for_peer(peer, self.hop_mode, self.source_port) {
            Ok(sockets) => {
                self.source_port = Some(sockets.source_port);
                if sockets.is_port_shared {
                    self.next_open_or_send_allowed_at = now + SHARED_PORT_LISTEN_TIME;
                }
                (self.sockets, self.problem) = (Some(sockets), None);
            }
            Err(error) => {
                let port = self.hop_mode as u16;
                let problem = match error.kind() {
                    io::ErrorKind::AddrInUse => format!(
                        "another program holds UDP port {port}; stop it (`ss -uapn sport = :{port}` \
                         names it)"
                    ),
                    _ => format!("cannot open UDP port {port} on {}: {error}", peer.local_ip),
                };
                self.close_sockets(problem, now + REOPEN_DELAY);
            }
        }
    }

    fn close_sockets(&mut self, problem: String, reopen_at: Instant) {
        (
            self.sockets,
            self.problem,
            self.next_open_or_send_allowed_at,
        ) = (None, Some(problem), reopen_at);
    }

    /// Returns a received BFD packet if it is well-formed and its TTL is high enough for the hop mode.
    /// Otherwise records the reason in `problem`.
    fn check_packet(
        &mut self,
        ttl: u8,
        minimum_multihop_ttl: u8,
        packet: Option<ControlPacket>,
    ) -> Option<ControlPacket> {
        self.problem = match self.hop_mode {
            BfdHopMode::SingleHop if ttl < TTL => Some(format!(
                "the router's single-hop BFD packets arrive with TTL {ttl}, not {TTL}; configure \
                 multihop BFD there"
            )),
            BfdHopMode::Multihop if ttl < minimum_multihop_ttl => Some(format!(
                "the router's BFD packets arrive with TTL {ttl}; set spec.ebgpMultiHop for an eBGP \
                 router, or lower spec.minimumTtl of the BFDProfile"
            )),
            _ if packet.is_none() => Some(
                "the router's BFD packets are invalid or authenticated; turn off BFD authentication \
                 there"
                    .to_owned(),
            ),
            _ => None,
        };
        packet.filter(|_| self.problem.is_none())
    }
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use super::*;

    #[test]
    fn a_session_keeps_its_source_port_when_its_sockets_are_opened_again() {
        let peer = BfdPeer {
            device: None,
            ip: [127, 58, 81, 1].into(),
            local_ip: [127, 58, 81, 2].into(),
        };
        let router = UdpSocket::bind((peer.ip, BfdHopMode::SingleHop as u16)).unwrap();
        router
            .set_read_timeout(Some(Duration::from_secs(10)))
            .unwrap();
        let profile = BfdConfig {
            min_tx_interval: Duration::from_millis(100),
            min_rx_interval: Duration::from_millis(100),
            detect_multiplier: 3,
            passive: false,
            minimum_ttl: 1,
        };
        let hop_modes = vec![BfdHopMode::SingleHop];
        let mut driver =
            SessionDriver::new(peer.clone(), SessionSettings { profile, hop_modes }, 1);
        let mut reopen_and_read_source = || {
            driver.ports[0].close_sockets(String::new(), Instant::now());
            driver.ports[0].open_if_due(&peer, Instant::now());
            driver.send_packet(&driver.session.admin_down_packet());
            router.recv_from(&mut [0; 64]).unwrap().1
        };
        // Another session holds the first free source port, and ends.
        let other_session =
            ControlSockets::open_for_peer(&peer, BfdHopMode::Multihop, None).unwrap();
        let source = reopen_and_read_source();
        drop(other_session);
        assert_eq!(reopen_and_read_source(), source);
    }
}
