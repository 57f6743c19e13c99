//! The BGP state machine from OpenSent to Established (RFC 4271 section 8). It takes received
//! messages and the current time, and does no I/O.

use std::{
    net::Ipv4Addr,
    time::{Duration, Instant},
};

use lb_model::{BgpPeerConfig, PeerAsn};

use super::{
    notification::{self, Notification},
    parse::{PeerMessage, PeerOpen},
};

/// The hold time that applies until the peer's OPEN arrives. It allows for a router that delays its
/// OPEN until BFD is up.
const OPEN_HOLD_TIME: Duration = Duration::from_secs(30);
/// The minimum interval between KEEPALIVE messages (section 4.4).
const MIN_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// The reason why a session ends.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct SessionEnd {
    /// The NOTIFICATION to send before the connection is closed.
    pub(super) notification: Option<Notification>,
    /// The cause, for the operator.
    pub(super) reason: String,
}

impl SessionEnd {
    pub(super) fn with_notification(code: (u8, u8), reason: impl Into<String>) -> Self {
        Self {
            notification: Some(Notification::new(code)),
            reason: reason.into(),
        }
    }

    pub(super) fn without_notification(reason: impl Into<String>) -> Self {
        Self {
            notification: None,
            reason: reason.into(),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    OpenSent,
    OpenConfirm(PeerOpen),
    Established(PeerOpen),
}

/// The state of one connection to a peer.
#[derive(Debug)]
pub(super) struct SessionFsm<'a> {
    peer: &'a BgpPeerConfig,
    router_id: Ipv4Addr,
    state: State,
    /// The negotiated hold time. Zero disables the hold timer and periodic KEEPALIVE messages.
    hold_time: Duration,
    last_received_at: Instant,
    next_keepalive_at: Option<Instant>,
}

impl<'a> SessionFsm<'a> {
    /// Creates the state machine of a connection on which this node has just sent its OPEN.
    pub(super) fn new(peer: &'a BgpPeerConfig, router_id: Ipv4Addr, now: Instant) -> Self {
        Self {
            peer,
            router_id,
            state: State::OpenSent,
            hold_time: Duration::ZERO,
            last_received_at: now,
            next_keepalive_at: None,
        }
    }

    /// Returns the peer's OPEN message if the session is established.
    pub(super) fn peer_open_if_established(&self) -> Option<PeerOpen> {
        match self.state {
            State::Established(open) => Some(open),
            State::OpenSent | State::OpenConfirm(_) => None,
        }
    }

    /// Returns the time at which the hold timer expires or the next KEEPALIVE is due, whichever is
    /// earlier.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        let hold_deadline = self.hold_timeout().map(|time| self.last_received_at + time);
        hold_deadline
            .into_iter()
            .chain(self.next_keepalive_at)
            .min()
    }

    pub(super) fn handle_message(
        &mut self,
        message: &PeerMessage,
        now: Instant,
    ) -> Result<(), SessionEnd> {
        self.state = match (self.state, message) {
            (_, PeerMessage::Notification(notification)) => {
                let reason = format!("the router ended the session: {notification}");
                return Err(SessionEnd::without_notification(reason));
            }
            (State::OpenSent, PeerMessage::Open(open)) => {
                self.check_peer_identity(open)?;
                // Both OPEN messages carry whole seconds.
                let own_secs = self.peer.hold_time.as_secs();
                self.hold_time = Duration::from_secs(own_secs.min(open.hold_time_secs.into()));
                self.next_keepalive_at = Some(now);
                State::OpenConfirm(*open)
            }
            (State::OpenConfirm(open), PeerMessage::KeepAlive) => State::Established(open),
            (State::OpenSent, _) => return Err(unexpected_message_error(1, "before its OPEN")),
            (State::OpenConfirm(_), _) => {
                return Err(unexpected_message_error(
                    2,
                    "in place of its first KEEPALIVE",
                ));
            }
            (State::Established(_), PeerMessage::Open(_)) => {
                return Err(unexpected_message_error(3, "in an established session"));
            }
            (established, _) => established,
        };
        self.last_received_at = now;
        Ok(())
    }

    /// Runs the hold and keepalive timers. Returns whether to send a KEEPALIVE.
    pub(super) fn run_timers(&mut self, now: Instant) -> Result<bool, SessionEnd> {
        if let Some(hold_timeout) = self.hold_timeout()
            && now >= self.last_received_at + hold_timeout
        {
            let reason = match self.state {
                State::Established(_) => format!(
                    "the hold timer expired: no message from the router for {hold_timeout:?}"
                ),
                _ => "the router does not open the session".to_owned(),
            };
            let code = notification::HOLD_TIMER_EXPIRED;
            return Err(SessionEnd::with_notification(code, reason));
        }
        if self.next_keepalive_at.is_none_or(|due| now < due) {
            return Ok(false);
        }
        let interval = (self.hold_time / 3)
            .min(self.peer.keepalive.unwrap_or(Duration::MAX))
            .max(MIN_KEEPALIVE_INTERVAL);
        self.next_keepalive_at = (!self.hold_time.is_zero()).then(|| now + interval);
        Ok(true)
    }

    /// Returns the time for which the peer may be silent in the current state.
    fn hold_timeout(&self) -> Option<Duration> {
        match (self.hold_time.is_zero(), self.state) {
            (false, _) => Some(self.hold_time),
            (true, State::Established(_)) => None,
            (true, _) => Some(OPEN_HOLD_TIME),
        }
    }

    fn check_peer_identity(&self, open: &PeerOpen) -> Result<(), SessionEnd> {
        let is_internal = open.asn == self.peer.local_asn;
        let is_expected = match self.peer.asn {
            PeerAsn::Number(number) => open.asn == number,
            PeerAsn::Internal => is_internal,
            PeerAsn::External => !is_internal,
        };
        // No speaker may use AS 0 (RFC 7607).
        if !is_expected || open.asn == 0 {
            let asn = open.asn;
            let reason = format!("the router is in autonomous system {asn}; correct the BGPPeer");
            return Err(SessionEnd::with_notification(
                notification::BAD_PEER_AS,
                reason,
            ));
        }
        // A BGP identifier has to be unique only within an AS (RFC 6286).
        if is_internal && open.router_id == self.router_id {
            let reason = format!(
                "the router has this node's router ID {}; change one of them (spec.routerID)",
                self.router_id
            );
            let code = notification::BAD_BGP_IDENTIFIER;
            return Err(SessionEnd::with_notification(code, reason));
        }
        Ok(())
    }
}

fn unexpected_message_error(subcode: u8, when: &str) -> SessionEnd {
    let reason = format!("the router sent an unexpected message {when}");
    SessionEnd::with_notification((notification::FSM_ERROR, subcode), reason)
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, sample::select, test_runner::RngSeed};

    use super::*;

    const NODE_ID: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 101);
    const NODE_ASN: u32 = 64_512;

    fn peer_config(asn: PeerAsn, hold_secs: u64, keepalive_secs: Option<u64>) -> BgpPeerConfig {
        BgpPeerConfig {
            address: ([10, 0, 0, 1], 179).into(),
            interface: None,
            asn,
            local_asn: NODE_ASN,
            vrf: None,
            source_address: None,
            router_id: None,
            hold_time: Duration::from_secs(hold_secs),
            keepalive: keepalive_secs.map(Duration::from_secs),
            connect_retry: Duration::from_secs(10),
            password: None,
            multihop: false,
            graceful_restart: None,
            advertise_only_session_family: false,
            bfd: None,
            node_selectors: Vec::new(),
        }
    }

    fn build_peer_open(asn: u32, router_id: Ipv4Addr, hold_time_secs: u16) -> PeerMessage {
        PeerMessage::Open(PeerOpen {
            asn,
            hold_time_secs,
            router_id,
            supports_four_octet_asn: true,
            accepts_unicast_by_family: [true, false],
            accepts_ipv6_next_hop_for_ipv4: false,
            supports_graceful_restart: false,
        })
    }

    fn notification_code(end: SessionEnd) -> Option<(u8, u8)> {
        end.notification.map(|notification| notification.code)
    }

    #[test]
    fn a_peer_with_the_wrong_as_or_this_nodes_identifier_is_refused() {
        let other_id = Ipv4Addr::new(10, 0, 0, 1);
        for (configured, asn, router_id, expected) in [
            (PeerAsn::Number(7), 7, other_id, None),
            (PeerAsn::Number(7), 8, other_id, Some((2, 2))),
            (PeerAsn::Internal, 7, other_id, Some((2, 2))),
            (PeerAsn::External, NODE_ASN, other_id, Some((2, 2))),
            (PeerAsn::External, 0, other_id, Some((2, 2))),
            (PeerAsn::External, 7, NODE_ID, None),
            (PeerAsn::Internal, NODE_ASN, NODE_ID, Some((2, 3))),
        ] {
            let (peer, now) = (peer_config(configured, 90, None), Instant::now());
            let mut fsm = SessionFsm::new(&peer, NODE_ID, now);
            let outcome = fsm.handle_message(&build_peer_open(asn, router_id, 90), now);
            let code = outcome.err().and_then(notification_code);
            assert_eq!(code, expected, "{configured:?} {asn}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 500, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        /// The peer mostly sends the message that is due, after random pauses. The expected
        /// behaviour is derived from the number of messages that it has sent.
        #[test]
        fn a_session_follows_rfc_4271_for_any_order_and_timing_of_messages(
            own_hold in select(vec![0_u16, 3, 10, 90]),
            peer_hold in select(vec![0_u16, 3, 9, 180]),
            extra_millis in select(vec![0_u64, 900]),
            keepalive in proptest::option::of(1_u64..40),
            steps in vec((prop_oneof![9 => 0_u64..2_900, 1 => 0_u64..100_000], 0_u8..40), 1..30),
        ) {
            let mut peer = peer_config(PeerAsn::External, own_hold.into(), keepalive);
            peer.hold_time += Duration::from_millis(extra_millis);
            let hold = Duration::from_secs(own_hold.min(peer_hold).into());
            let mut now = Instant::now();
            let mut fsm = SessionFsm::new(&peer, NODE_ID, now);
            let mut keepalives: Vec<Instant> = Vec::new();
            for (received, (pause_ms, choice)) in steps.into_iter().enumerate() {
                let allowed_silence = match received {
                    0 => OPEN_HOLD_TIME,
                    _ if !hold.is_zero() => hold,
                    1 => OPEN_HOLD_TIME,
                    _ => Duration::MAX,
                };
                let (silent_since, pause) = (now, Duration::from_millis(pause_ms));
                while let Some(due) = fsm.next_deadline().filter(|due| *due <= silent_since + pause) {
                    now = due;
                    match fsm.run_timers(now) {
                        Ok(is_keepalive_due) => prop_assert!(is_keepalive_due, "an idle wake-up"),
                        Err(end) => {
                            prop_assert_eq!(now - silent_since, allowed_silence);
                            prop_assert_eq!(notification_code(end), Some((4, 0)));
                            return Ok(());
                        }
                    }
                    if let Some(previous) = keepalives.last() {
                        prop_assert!((Duration::from_secs(1)..=hold / 3).contains(&(now - *previous)));
                    }
                    keepalives.push(now);
                }
                now = silent_since + pause;
                prop_assert!(pause < allowed_silence, "the hold timer did not expire");
                prop_assert_eq!(keepalives.is_empty(), received == 0);
                if let Some(last) = keepalives.last().filter(|_| !hold.is_zero()) {
                    prop_assert!(now - *last <= hold / 3, "the KEEPALIVE messages stopped");
                }

                let message = match (choice, received) {
                    (0, _) => PeerMessage::Notification(Notification::new((6, 2))),
                    (1, _) | (5.., 0) => build_peer_open(7, NODE_ID, peer_hold),
                    (2, _) | (20.., 2..) => PeerMessage::Update,
                    (3, _) => PeerMessage::RouteRefresh([true, false]),
                    _ => PeerMessage::KeepAlive,
                };
                let expected = match (&message, received) {
                    (PeerMessage::Notification(_), _) => Err(None),
                    (PeerMessage::Open(_), 0) | (PeerMessage::KeepAlive, 1) => Ok(()),
                    (_, 0) => Err(Some((5, 1))),
                    (_, 1) => Err(Some((5, 2))),
                    (PeerMessage::Open(_), _) => Err(Some((5, 3))),
                    _ => Ok(()),
                };
                prop_assert_eq!(fsm.handle_message(&message, now).map_err(notification_code), expected);
                if expected.is_err() {
                    return Ok(());
                }
                prop_assert_eq!(fsm.peer_open_if_established().is_some(), received >= 1);
            }
        }
    }
}
