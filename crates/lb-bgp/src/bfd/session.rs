//! The BFD session state machine (RFC 5880, asynchronous mode). It takes received packets and the
//! current time, and returns the packets to send. It does no I/O.

use std::time::{Duration, Instant};

use lb_model::BfdConfig;

use super::packet::{ControlPacket, SessionState};

/// Minimum transmit interval while the session is not Up (section 6.8.3).
const SLOW_TX_INTERVAL: Duration = Duration::from_secs(1);

/// The diagnostic code that gives the reason for the last state change (section 4.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Diagnostic {
    None = 0,
    DetectionTimeExpired = 1,
    NeighborSignaledDown = 3,
    AdministrativelyDown = 7,
}

/// The state machine of one BFD session.
#[derive(Debug)]
pub(super) struct Session {
    profile: BfdConfig,
    state: SessionState,
    diagnostic: Diagnostic,
    local_discriminator: u32,
    /// The peer's last packet, and the time at which it expires unless another one arrives.
    last_rx_packet_and_expiry: Option<(ControlPacket, Instant)>,
    /// The time of the last periodic packet, and the percentage of the transmit interval after which
    /// the next one is due. `None` if a packet is due now.
    last_tx_time_and_interval_percent: Option<(Instant, u32)>,
    /// Whether a Poll Sequence is in progress, in which the peer confirms the new transmit
    /// interval.
    poll_pending: bool,
    unreported_failure_count: u64,
}

impl Session {
    /// Creates a session in the Down state. `local_discriminator` must be nonzero and unique on
    /// this node.
    pub(super) fn new(profile: BfdConfig, local_discriminator: u32) -> Self {
        Self {
            profile,
            state: SessionState::Down,
            diagnostic: Diagnostic::None,
            local_discriminator,
            last_rx_packet_and_expiry: None,
            last_tx_time_and_interval_percent: None,
            poll_pending: false,
            unreported_failure_count: 0,
        }
    }

    pub(super) fn is_up(&self) -> bool {
        self.state == SessionState::Up
    }

    /// Returns the peer's state, or `None` if it has been silent for the detection time.
    pub(super) fn remote_state(&self) -> Option<SessionState> {
        self.last_rx_packet_and_expiry
            .map(|(packet, _)| packet.state)
    }

    /// Returns how often the session has left the Up state since the last call. A peer's AdminDown
    /// does not count, because it says nothing about the path (RFC 5882 section 3.2).
    pub(super) fn take_failure_count(&mut self) -> u64 {
        std::mem::take(&mut self.unreported_failure_count)
    }

    /// Whether a packet belongs to another session, by its Your Discriminator field.
    pub(super) fn is_for_other_session(&self, packet: &ControlPacket) -> bool {
        ![0, self.local_discriminator].contains(&packet.your_discriminator)
    }

    /// Returns the AdminDown packet that tells the peer that the session is being shut down
    /// deliberately.
    pub(super) fn admin_down_packet(&self) -> ControlPacket {
        ControlPacket {
            state: SessionState::AdminDown,
            diagnostic: Diagnostic::AdministrativelyDown as u8,
            ..self.build_packet()
        }
    }

    /// Returns the time of the next timer event: a periodic transmission or the detection timeout.
    pub(super) fn next_deadline(&self, now: Instant) -> Option<Instant> {
        let detection_deadline = self
            .last_rx_packet_and_expiry
            .map(|(_, expires_at)| expires_at);
        self.next_tx_at(now)
            .into_iter()
            .chain(detection_deadline)
            .min()
    }

    /// Processes a received packet. Returns a reply with the Final bit if the packet has the Poll
    /// bit.
    pub(super) fn handle_packet(
        &mut self,
        packet: &ControlPacket,
        now: Instant,
    ) -> Option<ControlPacket> {
        if self.is_for_other_session(packet) {
            return None;
        }
        self.poll_pending &= !packet.is_final;
        let interval = packet.desired_min_tx_interval;
        let detection_time = interval.max(self.profile.min_rx_interval) * packet.detect_mult.into();
        self.last_rx_packet_and_expiry = Some((*packet, now + detection_time));
        match (self.state, packet.state) {
            (SessionState::Init | SessionState::Up, SessionState::AdminDown) => {
                self.change_state(SessionState::Down, Diagnostic::NeighborSignaledDown);
            }
            (SessionState::Up, SessionState::Down) => {
                self.unreported_failure_count += 1;
                self.change_state(SessionState::Down, Diagnostic::NeighborSignaledDown);
            }
            (SessionState::Down, SessionState::Down) => {
                self.change_state(SessionState::Init, self.diagnostic);
            }
            (SessionState::Down, SessionState::Init)
            | (SessionState::Init, SessionState::Init | SessionState::Up) => {
                self.change_state(SessionState::Up, Diagnostic::None);
            }
            _ => {}
        }
        packet.poll.then(|| ControlPacket {
            poll: false,
            is_final: true,
            ..self.build_packet()
        })
    }

    /// Runs the session's timers, and returns a packet if one is due. `jitter` is a random number
    /// that shortens the next interval, so that systems do not synchronize (section 6.8.7).
    pub(super) fn run_timers(&mut self, now: Instant, jitter: u32) -> Option<ControlPacket> {
        let expired = self
            .last_rx_packet_and_expiry
            .take_if(|(_, expires_at)| *expires_at <= now);
        if expired.is_some() && self.state != SessionState::Down {
            self.unreported_failure_count += u64::from(self.is_up());
            self.change_state(SessionState::Down, Diagnostic::DetectionTimeExpired);
        }
        self.next_tx_at(now).filter(|due| *due <= now)?;
        let max_percent = match self.profile.detect_multiplier {
            1 => 90,
            _ => 100,
        };
        self.last_tx_time_and_interval_percent = Some((now, 75 + jitter % (max_percent - 74)));
        Some(self.build_packet())
    }

    /// Returns the time of the next periodic packet, or `None` while none may be sent (section
    /// 6.8.7).
    fn next_tx_at(&self, now: Instant) -> Option<Instant> {
        let mut interval = self.desired_tx_interval();
        match self.last_rx_packet_and_expiry {
            None if self.profile.passive => return None,
            None => {}
            Some((remote, _)) => {
                let both_up = self.is_up() && remote.state == SessionState::Up;
                let is_on_demand = remote.demand && both_up && !self.poll_pending;
                if is_on_demand || remote.required_min_rx_interval.is_zero() {
                    return None;
                }
                interval = interval.max(remote.required_min_rx_interval);
            }
        }
        let after_last = |(sent_at, percent)| sent_at + interval * percent / 100;
        Some(
            self.last_tx_time_and_interval_percent
                .map_or(now, after_last),
        )
    }

    /// Enters a state, and makes a packet due that tells the peer.
    fn change_state(&mut self, state: SessionState, diagnostic: Diagnostic) {
        // The Up state has its own transmit interval, and each change of that interval needs a Poll
        // Sequence (section 6.8.3).
        self.poll_pending |= self.is_up() != (state == SessionState::Up);
        (
            self.state,
            self.diagnostic,
            self.last_tx_time_and_interval_percent,
        ) = (state, diagnostic, None);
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
            demand: false,
            detect_mult: self.profile.detect_multiplier,
            my_discriminator: self.local_discriminator,
            your_discriminator: self
                .last_rx_packet_and_expiry
                .map_or(0, |(packet, _)| packet.my_discriminator),
            desired_min_tx_interval: self.desired_tx_interval(),
            required_min_rx_interval: self.profile.min_rx_interval,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, test_runner::RngSeed};

    use super::*;

    const PROFILE: BfdConfig = BfdConfig {
        min_tx_interval: Duration::from_millis(100),
        min_rx_interval: Duration::from_millis(100),
        detect_multiplier: 3,
        passive: false,
        minimum_ttl: 254,
    };

    /// Two sessions and the link between them, in simulated time.
    struct Simulation {
        sides: [Session; 2],
        now: Instant,
        /// The last periodic packet of each side, with its time.
        last_periodic: [Option<(ControlPacket, Instant)>; 2],
        jitter: u32,
    }

    impl Simulation {
        fn new(profiles: [BfdConfig; 2]) -> Self {
            Self {
                sides: [Session::new(profiles[0], 1), Session::new(profiles[1], 2)],
                now: Instant::now(),
                last_periodic: [None; 2],
                jitter: 0,
            }
        }

        /// Runs both sessions, and checks every packet. `delivers` says whether the packets of each
        /// side arrive.
        fn run_sessions(&mut self, duration: Duration, delivers: [bool; 2]) {
            let end = self.now + duration;
            loop {
                let deadlines = self.sides.iter().map(|side| side.next_deadline(self.now));
                let Some(due) = deadlines.flatten().min().filter(|due| *due <= end) else {
                    self.now = end;
                    return;
                };
                self.now = self.now.max(due);
                for side in 0..2 {
                    self.jitter += 7;
                    let mut packet = self.sides[side].run_timers(self.now, self.jitter);
                    if let Some(periodic) = packet {
                        self.check_periodic_packet(side, periodic);
                    }
                    if !self.sides[side].is_up() {
                        self.last_periodic[side] = None;
                    }
                    let mut from = side;
                    while let Some(sent) = packet.filter(|_| delivers[from]) {
                        assert!(!(sent.poll && sent.is_final));
                        assert_eq!(ControlPacket::parse(&sent.to_bytes()), Some(sent));
                        from = 1 - from;
                        packet = self.sides[from].handle_packet(&sent, self.now);
                        assert_eq!(packet.is_some_and(|reply| reply.is_final), sent.poll);
                    }
                }
            }
        }

        fn check_periodic_packet(&mut self, side: usize, packet: ControlPacket) {
            let (own, other) = (self.sides[side].profile, self.sides[1 - side].profile);
            assert!(!own.passive || packet.your_discriminator != 0);
            let is_up = packet.state == SessionState::Up;
            assert!(is_up || packet.desired_min_tx_interval >= SLOW_TX_INTERVAL);
            let previous = self.last_periodic[side].replace((packet, self.now));
            if let Some((_, sent_at)) = previous.filter(|(old, _)| is_up && *old == packet) {
                let interval = own.min_tx_interval.max(other.min_rx_interval);
                let gap = self.now - sent_at;
                assert!((interval * 3 / 4..=interval).contains(&gap), "{gap:?}");
            }
        }

        /// Returns the time for which `side` tolerates silence while the session is up.
        fn detection_time(&self, side: usize) -> Duration {
            let (own, other) = (self.sides[side].profile, self.sides[1 - side].profile);
            own.min_rx_interval.max(other.min_tx_interval) * other.detect_multiplier.into()
        }

        fn up_sides(&self) -> [bool; 2] {
            self.sides.each_ref().map(Session::is_up)
        }
    }

    fn any_profile() -> impl Strategy<Value = BfdConfig> {
        (50_u64..1500, 50_u64..1500, 2_u8..6).prop_map(|(tx, rx, detect_multiplier)| BfdConfig {
            min_tx_interval: Duration::from_millis(tx),
            min_rx_interval: Duration::from_millis(rx),
            detect_multiplier,
            ..PROFILE
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 200, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn sessions_recover_from_any_outages_and_then_detect_a_failure_in_time(
            mut profiles in [any_profile(), any_profile()],
            is_passive in any::<bool>(),
            outages in vec((0_u64..5000, any::<[bool; 2]>()), 0..8),
            deaf_side in 0_usize..2,
        ) {
            profiles[0].passive = is_passive;
            let mut simulation = Simulation::new(profiles);
            for (millis, delivers) in outages {
                simulation.run_sessions(Duration::from_millis(millis), delivers);
            }
            simulation.run_sessions(Duration::from_secs(15), [true; 2]);
            prop_assert_eq!(simulation.up_sides(), [true; 2]);
            for side in &mut simulation.sides {
                side.take_failure_count();
            }
            simulation.run_sessions(Duration::from_secs(10), [true; 2]);

            // One direction fails. The side that still receives learns of it from the other one.
            let delivers = [deaf_side == 0, deaf_side == 1];
            let (_, last_heard) = simulation.last_periodic[1 - deaf_side].unwrap();
            let remaining = last_heard + simulation.detection_time(deaf_side) - simulation.now;
            simulation.run_sessions(remaining - Duration::from_nanos(1), delivers);
            prop_assert_eq!(simulation.up_sides(), [true; 2]);
            simulation.run_sessions(Duration::from_nanos(1), delivers);
            prop_assert!(!simulation.sides[deaf_side].is_up());
            simulation.run_sessions(simulation.detection_time(1 - deaf_side), delivers);
            prop_assert_eq!(simulation.up_sides(), [false; 2]);
            prop_assert_eq!(simulation.sides.each_mut().map(Session::take_failure_count), [1; 2]);
        }
    }

    /// Returns a session that is up, a packet of its peer, and the current time.
    fn session_that_is_up() -> (Session, ControlPacket, Instant) {
        let mut simulation = Simulation::new([PROFILE; 2]);
        simulation.run_sessions(Duration::from_secs(3), [true; 2]);
        let [session, peer] = simulation.sides;
        assert!(session.is_up());
        (session, peer.build_packet(), simulation.now)
    }

    #[test]
    fn disabling_and_enabling_bfd_at_the_peer_is_no_failure() {
        let (mut session, packet, now) = session_that_is_up();
        for state in [SessionState::AdminDown, SessionState::Down] {
            session.handle_packet(&ControlPacket { state, ..packet }, now);
            assert!(!session.is_up());
        }
        session.run_timers(now + Duration::from_secs(10), 0);
        assert_eq!(session.take_failure_count(), 0);
    }

    #[test]
    fn a_peer_can_stop_or_slow_down_periodic_packets() {
        let changes: [fn(&mut ControlPacket); 3] = [
            |packet| packet.demand = true,
            |packet| packet.required_min_rx_interval = Duration::ZERO,
            |packet| packet.required_min_rx_interval = Duration::from_secs(1),
        ];
        for change in changes {
            let (mut session, mut packet, now) = session_that_is_up();
            change(&mut packet);
            session.handle_packet(&packet, now);
            let later = now + Duration::from_millis(250);
            assert_eq!(session.run_timers(later, 0), None, "{packet:?}");
        }
    }

    #[test]
    fn a_session_that_fails_polls_until_the_peer_confirms_the_slow_interval() {
        let (mut session, mut packet, now) = session_that_is_up();
        let later = now + Duration::from_secs(1);
        let down = session.run_timers(later, 0).unwrap();
        assert_eq!(
            (down.state, down.desired_min_tx_interval),
            (SessionState::Down, SLOW_TX_INTERVAL)
        );
        assert!(down.poll);
        packet.state = SessionState::Down;
        for is_final in [false, true] {
            session.handle_packet(&ControlPacket { is_final, ..packet }, later);
            assert_eq!(session.build_packet().poll, !is_final);
        }
    }

    #[test]
    fn packets_of_other_sessions_are_ignored() {
        let (mut session, packet, now) = session_that_is_up();
        let other_session = ControlPacket {
            your_discriminator: 7,
            state: SessionState::Down,
            poll: true,
            ..packet
        };
        assert_eq!(session.handle_packet(&other_session, now), None);
        assert!(session.is_up());
    }
}
