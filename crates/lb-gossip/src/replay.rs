//! Protection against replayed datagrams, without synchronised clocks or stored state.
//!
//! Each agent has a private clock that starts at a random value. A datagram carries the sender's
//! time, and echoes the latest time that the sender has received from the receiver, as TCP
//! timestamps do (RFC 7323). The echo proves that the datagram was made for this run of this agent.
//! The pair of both times increases with every datagram of a sender, also across the sender's
//! restarts, so each datagram is accepted only once. A window remembers the latest pairs, because the
//! network may reorder them.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    time::Duration,
};

use tokio::time::Instant;

use super::wire::AntiReplayTrailer;

/// Maximum age of the timestamp of this agent that a received datagram echoes. A datagram with an older
/// echo is rejected, so the anti-replay window of a peer that has been quiet for this long can be
/// dropped.
const MAX_ECHO_AGE: Duration = Duration::from_secs(60 * 60);

/// Size of each sender's anti-replay window: the number of its latest datagrams that are remembered. An
/// older datagram is dropped.
const WINDOW_LEN: usize = 128;
/// Maximum difference, in microseconds, between the send time of an out-of-order datagram and that of
/// its sender's latest datagram. The limit also rejects datagrams from before the sender's restart,
/// because each start gives the sender's clock a new random origin.
const MAX_REORDERING_MICROS: u64 = 1_000_000;

/// The echoed timestamp and the send time of a datagram.
type TimePair = (u64, u64);

/// The anti-replay window of one sender.
#[derive(Default)]
struct AntiReplayWindow {
    /// The sender's latest accepted datagrams. Never empty.
    pairs: BTreeSet<TimePair>,
    /// The latest of the datagrams that must keep their order.
    latest_ordered: TimePair,
}

impl AntiReplayWindow {
    fn latest_echo_and_send_time(&self) -> TimePair {
        self.pairs.last().copied().unwrap_or_default()
    }

    /// Adds a datagram to the window. Returns `None` if it may be a replay.
    fn insert_if_new(&mut self, pair @ (_, sent_at): TimePair) -> Option<()> {
        let (is_out_of_order, (_, latest_sent_at)) = (
            pair <= self.latest_echo_and_send_time(),
            self.latest_echo_and_send_time(),
        );
        let is_forgotten = self.pairs.len() == WINDOW_LEN && self.pairs.first() > Some(&pair);
        if is_forgotten
            || is_out_of_order && sent_at.abs_diff(latest_sent_at) > MAX_REORDERING_MICROS
            || !self.pairs.insert(pair)
        {
            return None;
        }
        if self.pairs.len() > WINDOW_LEN {
            self.pairs.pop_first();
        }
        Some(())
    }
}

/// Puts timestamps on outgoing gossip datagrams, and rejects incoming ones that may be replays.
pub(super) struct ReplayGuard {
    local_address: SocketAddr,
    started_at: Instant,
    /// The value of the private clock at `started_at`. The clock counts microseconds.
    initial_clock_micros: u64,
    last_sent_at: u64,
    windows: BTreeMap<SocketAddr, AntiReplayWindow>,
}

impl ReplayGuard {
    pub(super) fn new(local_address: SocketAddr) -> Self {
        let initial_clock_micros = rand::random_range(1..1 << 62);
        Self {
            local_address,
            started_at: Instant::now(),
            initial_clock_micros,
            last_sent_at: initial_clock_micros,
            windows: BTreeMap::new(),
        }
    }

    /// Returns the anti-replay trailer for the next datagram to `peer`: this node's address, a new
    /// timestamp, and an echo of the peer's latest timestamp.
    pub(super) fn make_trailer(&mut self, peer: SocketAddr) -> AntiReplayTrailer {
        self.last_sent_at = self.read_clock() + 1;
        let window = self.windows.get(&peer);
        AntiReplayTrailer {
            sender: self.local_address,
            sent_at: self.last_sent_at,
            echoed_timestamp: window.map_or(0, |window| window.latest_echo_and_send_time().1),
        }
    }

    /// Runs the replay check on a datagram's trailer, and remembers the datagram if it passes. Returns the age of this
    /// agent's timestamp that it echoes, or `None` for a replay, and if that timestamp is not recent.
    pub(super) fn accept_trailer(&mut self, trailer: AntiReplayTrailer) -> Option<Duration> {
        let now = self.read_clock();
        let age_of = |echo: u64| Some(Duration::from_micros(now.checked_sub(echo)?));
        let is_recent = |echo: u64| age_of(echo).is_some_and(|age| age < MAX_ECHO_AGE);
        if trailer.echoed_timestamp <= self.initial_clock_micros
            || !is_recent(trailer.echoed_timestamp)
        {
            return None;
        }
        if !self.windows.contains_key(&trailer.sender) {
            self.windows
                .retain(|_, window| is_recent(window.latest_echo_and_send_time().0));
        }
        let window = self.windows.entry(trailer.sender).or_default();
        window.insert_if_new((trailer.echoed_timestamp, trailer.sent_at))?;
        age_of(trailer.echoed_timestamp)
    }

    /// Returns whether an accepted datagram was sent after all those for which this has been called before.
    pub(super) fn accept_in_order(&mut self, trailer: AntiReplayTrailer) -> bool {
        let pair = (trailer.echoed_timestamp, trailer.sent_at);
        self.windows.get_mut(&trailer.sender).is_some_and(|window| {
            window.latest_ordered = window.latest_ordered.max(pair);
            window.latest_ordered == pair
        })
    }

    fn read_clock(&self) -> u64 {
        let elapsed = self.started_at.elapsed().as_micros() as u64;
        self.last_sent_at.max(self.initial_clock_micros + elapsed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn guard_on_port(port: u16) -> ReplayGuard {
        ReplayGuard::new(([192, 0, 2, 1], port).into())
    }

    /// Lets `sender` learn the clock of `receiver` through a refused datagram and a challenge.
    fn shake_hands(sender: &mut ReplayGuard, receiver: &mut ReplayGuard) {
        let refused = sender.make_trailer(receiver.local_address);
        assert_eq!(receiver.accept_trailer(refused), None);
        let challenge = AntiReplayTrailer {
            echoed_timestamp: refused.sent_at,
            ..receiver.make_trailer(sender.local_address)
        };
        assert!(sender.accept_trailer(challenge).is_some());
    }

    #[test]
    fn a_datagram_is_accepted_once_and_only_by_the_agent_that_it_was_made_for() {
        let (mut a, mut b, mut c) = (guard_on_port(1), guard_on_port(2), guard_on_port(3));
        shake_hands(&mut a, &mut b);
        let recorded = a.make_trailer(b.local_address);
        assert!(b.accept_trailer(recorded).is_some());
        assert_eq!(b.accept_trailer(recorded), None);
        assert_eq!(c.accept_trailer(recorded), None);
        let mut restarted_b = guard_on_port(2);
        assert_eq!(restarted_b.accept_trailer(recorded), None);
    }

    #[test]
    fn reordered_datagrams_are_accepted_once_within_the_window() {
        let (mut a, mut b) = (guard_on_port(1), guard_on_port(2));
        shake_hands(&mut a, &mut b);
        let sent: Vec<_> = (0..=WINDOW_LEN)
            .map(|_| a.make_trailer(b.local_address))
            .collect();
        for (position, trailer) in sent[1..].iter().rev().enumerate() {
            assert!(b.accept_trailer(*trailer).is_some());
            // The first one is an answer to a ping, which may overtake the agent's messages.
            if position > 0 {
                assert_eq!(b.accept_in_order(*trailer), position == 1);
            }
        }
        for trailer in sent {
            assert_eq!(b.accept_trailer(trailer), None);
        }
    }

    #[test]
    fn a_restarted_sender_is_accepted_and_its_earlier_run_is_not() {
        let mut b = guard_on_port(2);
        let mut withheld = Vec::new();
        // The clock of each run starts at random, so some runs start below the previous one.
        for _ in 0..20 {
            let mut a = guard_on_port(1);
            shake_hands(&mut a, &mut b);
            assert!(b.accept_trailer(a.make_trailer(b.local_address)).is_some());
            for &trailer in &withheld {
                assert_eq!(b.accept_trailer(trailer), None);
            }
            withheld.push(a.make_trailer(b.local_address));
        }
    }
}
