//! The BFD control packet (RFC 5880 section 4.1).

use std::time::Duration;

/// Length of a BFD control packet without authentication, in bytes.
const PACKET_LEN: usize = 24;
const VERSION: u8 = 1;
const POLL: u8 = 0x20;
const FINAL: u8 = 0x10;
const AUTHENTICATION_PRESENT: u8 = 0x04;
const DEMAND: u8 = 0x02;
const MULTIPOINT: u8 = 0x01;

/// The state of a BFD session, with its wire value.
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

/// A BFD control packet without authentication.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ControlPacket {
    pub(super) diagnostic: u8,
    pub(super) state: SessionState,
    /// The Poll bit, which requests a reply with the Final bit.
    pub(super) poll: bool,
    /// The Final bit, set in the reply to a packet with the Poll bit.
    pub(super) is_final: bool,
    /// The Demand bit, with which the sender asks for no periodic packets.
    pub(super) demand: bool,
    pub(super) detect_mult: u8,
    pub(super) my_discriminator: u32,
    pub(super) your_discriminator: u32,
    pub(super) desired_min_tx_interval: Duration,
    pub(super) required_min_rx_interval: Duration,
}

impl ControlPacket {
    /// Parses a UDP payload. Returns `None` for a packet that section 6.8.6 says to discard whatever
    /// the session's state is.
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let (words, _) = bytes.as_chunks::<4>();
        let &[
            [first, flags, detect_mult, len],
            mine,
            yours,
            tx,
            rx,
            _echo_rx,
        ] = words.first_chunk()?;
        let micros = |word| Duration::from_micros(u32::from_be_bytes(word).into());
        let packet = Self {
            diagnostic: first & 0x1f,
            state: match flags >> 6 {
                0 => SessionState::AdminDown,
                1 => SessionState::Down,
                2 => SessionState::Init,
                _ => SessionState::Up,
            },
            poll: flags & POLL != 0,
            is_final: flags & FINAL != 0,
            demand: flags & DEMAND != 0,
            detect_mult,
            my_discriminator: u32::from_be_bytes(mine),
            your_discriminator: u32::from_be_bytes(yours),
            desired_min_tx_interval: micros(tx),
            required_min_rx_interval: micros(rx),
        };
        let is_down = matches!(packet.state, SessionState::Down | SessionState::AdminDown);
        let is_valid = first >> 5 == VERSION
            && (PACKET_LEN..=bytes.len()).contains(&len.into())
            && flags & (AUTHENTICATION_PRESENT | MULTIPOINT) == 0
            && detect_mult != 0
            && packet.my_discriminator != 0
            && (packet.your_discriminator != 0 || is_down);
        is_valid.then_some(packet)
    }

    /// Encodes the packet. Its Required Min Echo RX Interval is zero, which refuses echo packets.
    pub fn to_bytes(self) -> Vec<u8> {
        let bit = |is_set: bool, flag: u8| u8::from(is_set) * flag;
        let flags = bit(self.poll, POLL) | bit(self.is_final, FINAL) | bit(self.demand, DEMAND);
        let micros = |interval: Duration| u32::try_from(interval.as_micros()).unwrap_or(u32::MAX);
        let first = [
            VERSION << 5 | self.diagnostic,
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
        words.map(u32::to_be_bytes).concat()
    }
}
