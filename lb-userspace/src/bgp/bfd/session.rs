//! A session of BFD (RFC 5880, asynchronous mode): what comes, what time it is → what to send, and
//! whether the other side is there. No I/O.

use std::time::{Duration, Instant};

use lb_model::Detection;

/// Bytes of a packet without authentication.
pub(super) const LEN: usize = 24;
/// The least pause between packets until both sides know of each other.
const SLOW: Duration = Duration::from_secs(1);

/// What a side says of the session; AdminDown, Down, Init and Up by their numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// It is not to be.
    AdminDown = 0,
    /// Nothing is heard.
    Down = 1,
    /// The other side is heard, and may not hear.
    Init = 2,
    /// Both hear.
    Up = 3,
}

/// Why a session is down (section 4.1): by the number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reason {
    None = 0,
    Silence = 1,
    Other = 3,
}

/// A packet as it is read and written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Packet {
    reason: u8,
    state: State,
    /// It asks for an answer.
    poll: bool,
    /// It is one.
    last: bool,
    multiplier: u8,
    mine: u32,
    yours: u32,
    transmit: Duration,
    receive: Duration,
}

/// One session.
#[derive(Debug)]
pub(super) struct Session {
    terms: Detection,
    state: State,
    reason: Reason,
    mine: u32,
    yours: u32,
    /// How often the other side takes packets.
    takes: Duration,
    /// When it counts as gone, if nothing comes.
    patience: Option<Instant>,
    /// When to send next.
    next: Instant,
    /// Whether the other side is to confirm how often packets come now.
    polls: bool,
    /// Whether the other side wants no session.
    is_off: bool,
}

impl Packet {
    pub(super) fn read(bytes: &[u8]) -> Option<Self> {
        let word = |at: usize| {
            let word = bytes.get(at..at + 4)?;
            Some(u32::from_be_bytes(word.try_into().ok()?))
        };
        let [first, second, multiplier, len] = word(0)?.to_be_bytes();
        let state = match second >> 6 {
            0 => State::AdminDown,
            1 => State::Down,
            2 => State::Init,
            _ => State::Up,
        };
        // Of one with authentication (bit 2) or for many (bit 0) nothing is known here.
        let plain = first >> 5 == 1 && usize::from(len) == LEN && second & 0b101 == 0;
        let micros = |at| word(at).map(|it| Duration::from_micros(it.into()));
        let packet = Self {
            reason: first & 0x1f,
            state,
            poll: second & 0x20 != 0,
            last: second & 0x10 != 0,
            multiplier,
            mine: word(4)?,
            yours: word(8)?,
            transmit: micros(12)?,
            receive: micros(16)?,
        };
        (plain && bytes.len() >= LEN && multiplier != 0 && packet.mine != 0).then_some(packet)
    }

    pub(super) fn bytes(&self) -> [u8; LEN] {
        let flags = u8::from(self.poll) << 5 | u8::from(self.last) << 4;
        let micros = |it: Duration| u32::try_from(it.as_micros()).unwrap_or(u32::MAX);
        let first = [
            1 << 5 | self.reason,
            (self.state as u8) << 6 | flags,
            self.multiplier,
            LEN as u8,
        ];
        let words = [
            u32::from_be_bytes(first),
            self.mine,
            self.yours,
            micros(self.transmit),
            micros(self.receive),
            0,
        ];
        let mut bytes = [0; LEN];
        for (to, word) in bytes.chunks_exact_mut(4).zip(words) {
            to.copy_from_slice(&word.to_be_bytes());
        }
        bytes
    }
}

impl Session {
    /// One that begins; `mine` tells it from all others of this node, and is not 0.
    pub(super) fn new(terms: Detection, mine: u32, now: Instant) -> Self {
        Self {
            terms,
            state: State::Down,
            reason: Reason::None,
            mine,
            yours: 0,
            takes: Duration::ZERO,
            patience: None,
            next: now,
            polls: false,
            is_off: false,
        }
    }

    pub(super) fn is_up(&self) -> bool {
        self.state == State::Up
    }

    /// Whether the other side has switched it off, which says nothing of whether it is there.
    pub(super) fn is_off(&self) -> bool {
        self.is_off
    }

    /// What ends it on purpose.
    pub(super) fn farewell(&self) -> Packet {
        Packet {
            state: State::AdminDown,
            ..self.packet()
        }
    }

    /// When something is to be done though nothing comes.
    pub(super) fn due(&self) -> Instant {
        self.patience.map_or(self.next, |it| it.min(self.next))
    }

    /// Takes in a packet; gives what it asks for.
    pub(super) fn receive(&mut self, packet: &Packet, now: Instant) -> Option<Packet> {
        let known = packet.yours == self.mine;
        let first = packet.yours == 0 && matches!(packet.state, State::Down | State::AdminDown);
        if !(known || first) {
            return None;
        }
        (self.yours, self.takes) = (packet.mine, packet.receive);
        if packet.last {
            self.polls = false;
        }
        self.is_off = packet.state == State::AdminDown;
        let pause = self.terms.receive.max(packet.transmit);
        self.patience = Some(now + pause * packet.multiplier.into());
        match (self.state, packet.state) {
            (State::Init | State::Up, State::AdminDown) | (State::Up, State::Down) => {
                self.fall(Reason::Other);
            }
            (State::Down, State::Down) => self.state = State::Init,
            (State::Down, State::Init) | (State::Init, State::Init | State::Up) => {
                (self.state, self.reason) = (State::Up, Reason::None);
                // From now on packets come oftener.
                (self.polls, self.next) = (true, now);
            }
            _ => {}
        }
        // The other side may count on the shorter pause at once.
        self.next = self.next.min(now + self.transmit().max(self.takes));
        packet.poll.then(|| Packet {
            poll: false,
            last: true,
            ..self.packet()
        })
    }

    /// Sees what time it is; gives what is to be sent. `luck` is any number: two nodes are not to keep
    /// step (section 6.8.7).
    pub(super) fn tick(&mut self, now: Instant, luck: u32) -> Option<Packet> {
        if self.patience.is_some_and(|it| it <= now) {
            (self.patience, self.yours) = (None, 0);
            if self.state != State::Down {
                self.fall(Reason::Silence);
            }
        }
        if now < self.next {
            return None;
        }
        let pause = self.transmit().max(self.takes);
        let least = 75;
        let most = if self.terms.multiplier == 1 { 90 } else { 100 };
        self.next = now + pause * (least + luck % (most - least + 1)) / 100;
        // One that waits for the other side, or that the other side wants nothing from, is silent.
        let silent = self.yours == 0 && self.terms.passive || self.is_up() && self.takes.is_zero();
        (!silent).then(|| self.packet())
    }

    fn fall(&mut self, reason: Reason) {
        (self.state, self.reason, self.polls) = (State::Down, reason, false);
    }

    fn transmit(&self) -> Duration {
        match self.is_up() {
            true => self.terms.transmit,
            false => self.terms.transmit.max(SLOW),
        }
    }

    fn packet(&self) -> Packet {
        Packet {
            reason: self.reason as u8,
            state: self.state,
            poll: self.polls,
            last: false,
            multiplier: self.terms.multiplier,
            mine: self.mine,
            yours: self.yours,
            transmit: self.transmit(),
            receive: self.terms.receive,
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const TERMS: Detection = Detection {
        transmit: Duration::from_millis(100),
        receive: Duration::from_millis(100),
        multiplier: 3,
        passive: false,
        minimum_ttl: 254,
    };

    /// Lets both speak for so long, in steps of a millisecond.
    fn speak(sides: &mut [Session; 2], from: Instant, millis: u64, hears: bool) -> Instant {
        let mut now = from;
        for _ in 0..millis {
            now += Duration::from_millis(1);
            for it in 0..2 {
                let mut packet = sides[it].tick(now, 7);
                let mut to = 1 - it;
                while let Some(said) = packet.filter(|_| hears) {
                    let read = Packet::read(&said.bytes()).unwrap();
                    assert_eq!(read, said);
                    packet = sides[to].receive(&read, now);
                    to = 1 - to;
                }
            }
        }
        now
    }

    #[test]
    fn both_sides_come_up_and_notice_silence_within_three_packets() {
        let began = Instant::now();
        let mut sides = [1, 2].map(|mine| Session::new(TERMS, mine, began));
        let up = speak(&mut sides, began, 3_000, true);
        assert!(sides.iter().all(Session::is_up));
        let later = speak(&mut sides, up, 200, false);
        assert!(sides.iter().all(Session::is_up), "too soon");
        let later = speak(&mut sides, later, 110, false);
        assert!(!sides.iter().any(Session::is_up), "too late");
        speak(&mut sides, later, 4_000, true);
        assert!(sides.iter().all(Session::is_up), "again");
    }

    #[test]
    fn what_is_no_packet_or_of_another_session_changes_nothing() {
        let now = Instant::now();
        let mut session = Session::new(TERMS, 5, now);
        let good = Session::new(TERMS, 6, now).packet();
        for len in 0..LEN {
            assert_eq!(Packet::read(&good.bytes()[..len]), None);
        }
        let mut signed = good.bytes();
        signed[1] |= 0b100;
        assert_eq!(Packet::read(&signed), None);
        let others = Packet { yours: 7, ..good };
        assert_eq!(session.receive(&others, now), None);
        assert_eq!(session.state, State::Down);
    }
}
