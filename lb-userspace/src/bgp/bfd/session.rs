//! The BFD session state machine (RFC 5880, asynchronous mode). It takes received packets and the
//! current time, and returns the packets to send. It does no I/O.

use std::time::{Duration, Instant};

use lb_model::BfdConfig;

/// Length of a BFD control packet without authentication, in bytes.
pub(super) const PACKET_LEN: usize = 24;
/// Minimum transmit interval while the session is not Up (RFC 5880 section 6.8.3).
const SLOW_TX_INTERVAL: Duration = Duration::from_secs(1);

/// The state of a BFD session, with its wire value (RFC 5880 section 4.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SessionState {
    /// The session is administratively disabled.
    AdminDown = 0,
    /// The session has just been created or has failed.
    Down = 1,
    /// Packets from the peer arrive, but the peer has not confirmed the other direction.
    Init = 2,
    /// Both systems receive each other's packets.
    Up = 3,
}

/// The diagnostic code that gives the reason for the last state change (RFC 5880 section 4.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Diagnostic {
    None = 0,
    DetectionTimeExpired = 1,
    NeighborSignaledDown = 3,
}

/// A BFD control packet (RFC 5880 section 4.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ControlPacket {
    diagnostic: u8,
    state: SessionState,
    /// The Poll bit, which requests a reply with the Final bit.
    poll: bool,
    /// The Final bit, set in the reply to a packet with the Poll bit.
    is_final: bool,
    detect_mult: u8,
    my_discriminator: u32,
    your_discriminator: u32,
    desired_min_tx_interval: Duration,
    required_min_rx_interval: Duration,
}

/// The state machine of one BFD session.
#[derive(Debug)]
pub(super) struct Session {
    profile: BfdConfig,
    state: SessionState,
    diagnostic: Diagnostic,
    local_discriminator: u32,
    remote_discriminator: u32,
    /// The minimum interval at which the peer accepts packets (`bfd.RemoteMinRxInterval`).
    remote_min_rx_interval: Duration,
    /// The time at which the session goes down unless another packet arrives.
    detection_deadline: Option<Instant>,
    /// The time at which the next periodic packet is due.
    next_tx_at: Instant,
    /// Whether a Poll Sequence is in progress, in which the peer confirms the new transmit
    /// interval.
    poll_pending: bool,
    /// Whether the peer's last packet had the state AdminDown.
    remote_admin_down: bool,
}

impl ControlPacket {
    pub(super) fn parse(bytes: &[u8]) -> Option<Self> {
        let word = |offset: usize| {
            let word = bytes.get(offset..offset + 4)?;
            Some(u32::from_be_bytes(word.try_into().ok()?))
        };
        let [first, second, detect_mult, len] = word(0)?.to_be_bytes();
        let state = match second >> 6 {
            0 => SessionState::AdminDown,
            1 => SessionState::Down,
            2 => SessionState::Init,
            _ => SessionState::Up,
        };
        // Reject packets with the Authentication Present bit (bit 2) or the Multipoint bit (bit 0),
        // which are not supported.
        let supported = first >> 5 == 1 && usize::from(len) == PACKET_LEN && second & 0b101 == 0;
        let micros = |offset| word(offset).map(|value| Duration::from_micros(value.into()));
        let packet = Self {
            diagnostic: first & 0x1f,
            state,
            poll: second & 0x20 != 0,
            is_final: second & 0x10 != 0,
            detect_mult,
            my_discriminator: word(4)?,
            your_discriminator: word(8)?,
            desired_min_tx_interval: micros(12)?,
            required_min_rx_interval: micros(16)?,
        };
        (supported && bytes.len() >= PACKET_LEN && detect_mult != 0 && packet.my_discriminator != 0)
            .then_some(packet)
    }

    pub(super) fn to_bytes(self) -> [u8; PACKET_LEN] {
        let flags = u8::from(self.poll) << 5 | u8::from(self.is_final) << 4;
        let micros = |interval: Duration| u32::try_from(interval.as_micros()).unwrap_or(u32::MAX);
        let first = [
            1 << 5 | self.diagnostic,
            (self.state as u8) << 6 | flags,
            self.detect_mult,
            PACKET_LEN as u8,
        ];
        let words = [
            u32::from_be_bytes(first),
            self.my_discriminator,
            self.your_discriminator,
            micros(self.desired_min_tx_interval),
            micros(self.required_min_rx_interval),
            0,
        ];
        let mut bytes = [0; PACKET_LEN];
        for (chunk, word) in bytes.chunks_exact_mut(4).zip(words) {
            chunk.copy_from_slice(&word.to_be_bytes());
        }
        bytes
    }
}

impl Session {
    /// Creates a session in the Down state. `local_discriminator` must be nonzero and unique on
    /// this node.
    pub(super) fn new(profile: BfdConfig, local_discriminator: u32, now: Instant) -> Self {
        Self {
            profile,
            state: SessionState::Down,
            diagnostic: Diagnostic::None,
            local_discriminator,
            remote_discriminator: 0,
            remote_min_rx_interval: Duration::ZERO,
            detection_deadline: None,
            next_tx_at: now,
            poll_pending: false,
            remote_admin_down: false,
        }
    }

    pub(super) fn is_up(&self) -> bool {
        self.state == SessionState::Up
    }

    /// Checks whether the peer has administratively disabled the session, which does not indicate a
    /// path failure.
    pub(super) fn is_remote_admin_down(&self) -> bool {
        self.remote_admin_down
    }

    /// Returns the AdminDown packet that tells the peer that the session is being shut down
    /// deliberately.
    pub(super) fn admin_down_packet(&self) -> ControlPacket {
        ControlPacket {
            state: SessionState::AdminDown,
            ..self.build_packet()
        }
    }

    /// Returns the time of the next timer event: a periodic transmission or the detection timeout.
    pub(super) fn next_deadline(&self) -> Instant {
        self.detection_deadline
            .map_or(self.next_tx_at, |deadline| deadline.min(self.next_tx_at))
    }

    /// Processes a received packet. Returns a reply with the Final bit if the packet has the Poll
    /// bit.
    pub(super) fn handle_packet(
        &mut self,
        packet: &ControlPacket,
        now: Instant,
    ) -> Option<ControlPacket> {
        let matches_discriminator = packet.your_discriminator == self.local_discriminator;
        let is_initial_packet = packet.your_discriminator == 0
            && matches!(packet.state, SessionState::Down | SessionState::AdminDown);
        if !(matches_discriminator || is_initial_packet) {
            return None;
        }
        (self.remote_discriminator, self.remote_min_rx_interval) =
            (packet.my_discriminator, packet.required_min_rx_interval);
        if packet.is_final {
            self.poll_pending = false;
        }
        self.remote_admin_down = packet.state == SessionState::AdminDown;
        let interval = self
            .profile
            .min_rx_interval
            .max(packet.desired_min_tx_interval);
        self.detection_deadline = Some(now + interval * packet.detect_mult.into());
        match (self.state, packet.state) {
            (SessionState::Init | SessionState::Up, SessionState::AdminDown)
            | (SessionState::Up, SessionState::Down) => {
                self.go_down(Diagnostic::NeighborSignaledDown);
            }
            (SessionState::Down, SessionState::Down) => self.state = SessionState::Init,
            (SessionState::Down, SessionState::Init)
            | (SessionState::Init, SessionState::Init | SessionState::Up) => {
                (self.state, self.diagnostic) = (SessionState::Up, Diagnostic::None);
                // Start a Poll Sequence, because the transmit interval is shorter in the Up state.
                (self.poll_pending, self.next_tx_at) = (true, now);
            }
            _ => {}
        }
        // The peer may apply the shorter interval immediately, so bring the next transmission
        // forward.
        self.next_tx_at = self
            .next_tx_at
            .min(now + self.desired_tx_interval().max(self.remote_min_rx_interval));
        packet.poll.then(|| ControlPacket {
            poll: false,
            is_final: true,
            ..self.build_packet()
        })
    }

    /// Runs the session's timers, and returns a packet if one is due. `jitter` is a random number
    /// that shortens the next interval, so that systems do not synchronize (RFC 5880 section
    /// 6.8.7).
    pub(super) fn run_timers(&mut self, now: Instant, jitter: u32) -> Option<ControlPacket> {
        if self
            .detection_deadline
            .is_some_and(|deadline| deadline <= now)
        {
            (self.detection_deadline, self.remote_discriminator) = (None, 0);
            if self.state != SessionState::Down {
                self.go_down(Diagnostic::DetectionTimeExpired);
            }
        }
        if now < self.next_tx_at {
            return None;
        }
        let interval = self.desired_tx_interval().max(self.remote_min_rx_interval);
        let min_percent = 75;
        let max_percent = if self.profile.detect_multiplier == 1 {
            90
        } else {
            100
        };
        self.next_tx_at =
            now + interval * (min_percent + jitter % (max_percent - min_percent + 1)) / 100;
        // Send nothing while a passive session waits for its peer, or if the peer has asked for no
        // periodic packets.
        let silent = self.remote_discriminator == 0 && self.profile.passive
            || self.is_up() && self.remote_min_rx_interval.is_zero();
        (!silent).then(|| self.build_packet())
    }

    fn go_down(&mut self, diagnostic: Diagnostic) {
        (self.state, self.diagnostic, self.poll_pending) = (SessionState::Down, diagnostic, false);
    }

    fn desired_tx_interval(&self) -> Duration {
        match self.is_up() {
            true => self.profile.min_tx_interval,
            false => self.profile.min_tx_interval.max(SLOW_TX_INTERVAL),
        }
    }

    fn build_packet(&self) -> ControlPacket {
        ControlPacket {
            diagnostic: self.diagnostic as u8,
            state: self.state,
            poll: self.poll_pending,
            is_final: false,
            detect_mult: self.profile.detect_multiplier,
            my_discriminator: self.local_discriminator,
            your_discriminator: self.remote_discriminator,
            desired_min_tx_interval: self.desired_tx_interval(),
            required_min_rx_interval: self.profile.min_rx_interval,
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const PROFILE: BfdConfig = BfdConfig {
        min_tx_interval: Duration::from_millis(100),
        min_rx_interval: Duration::from_millis(100),
        detect_multiplier: 3,
        passive: false,
        minimum_ttl: 254,
    };

    /// Runs both sessions for `millis` simulated milliseconds, and returns the end time. Packets
    /// are delivered only if `link_up` is set.
    fn simulate(sides: &mut [Session; 2], from: Instant, millis: u64, link_up: bool) -> Instant {
        let mut now = from;
        for _ in 0..millis {
            now += Duration::from_millis(1);
            for side in 0..2 {
                let mut packet = sides[side].run_timers(now, 7);
                let mut to = 1 - side;
                while let Some(sent) = packet.filter(|_| link_up) {
                    let parsed = ControlPacket::parse(&sent.to_bytes()).unwrap();
                    assert_eq!(parsed, sent);
                    packet = sides[to].handle_packet(&parsed, now);
                    to = 1 - to;
                }
            }
        }
        now
    }

    #[test]
    fn bfd_sessions_come_up_and_then_go_down_after_three_missed_packets() {
        let start = Instant::now();
        let mut sides = [1, 2].map(|discriminator| Session::new(PROFILE, discriminator, start));
        let up = simulate(&mut sides, start, 3_000, true);
        assert!(sides.iter().all(Session::is_up));
        let later = simulate(&mut sides, up, 200, false);
        assert!(
            sides.iter().all(Session::is_up),
            "went down before the detection time"
        );
        let later = simulate(&mut sides, later, 110, false);
        assert!(
            !sides.iter().any(Session::is_up),
            "still up after the detection time"
        );
        simulate(&mut sides, later, 4_000, true);
        assert!(sides.iter().all(Session::is_up), "did not come up again");
    }

    #[test]
    fn malformed_packets_and_packets_of_other_sessions_are_ignored() {
        let now = Instant::now();
        let mut session = Session::new(PROFILE, 5, now);
        let good = Session::new(PROFILE, 6, now).build_packet();
        for len in 0..PACKET_LEN {
            assert_eq!(ControlPacket::parse(&good.to_bytes()[..len]), None);
        }
        let mut signed = good.to_bytes();
        signed[1] |= 0b100;
        assert_eq!(ControlPacket::parse(&signed), None);
        let other_session = ControlPacket {
            your_discriminator: 7,
            ..good
        };
        assert_eq!(session.handle_packet(&other_session, now), None);
        assert_eq!(session.state, SessionState::Down);
    }
}
