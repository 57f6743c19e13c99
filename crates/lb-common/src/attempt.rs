//! Samples of clients' attempts to connect, from which the agent learns that clients get no answer.
//!
//! A client that repeats its SYN or its first data has not been answered, whatever the mode, the source
//! address and the way back. The program keeps a few attempts for each backend, and counts their
//! repeats. At a high rate, most attempts only read the time of their backend's last sample.

use crate::{BackendId, FlowState, Port, Tuple};

/// Number of entries in the maps `ATTEMPTS` and `SAMPLE_TIMES`. Backends whose indices are equal modulo
/// this number share a row.
pub const ROW_COUNT: usize = 64;
const SLOTS_PER_ROW: u32 = 32;
/// The least time between two samples of a row. Without it, a busy backend would fill its row at once,
/// and then go unwatched until the samples expire.
pub const SAMPLE_INTERVAL: u32 = HOLD_TIME / SLOTS_PER_ROW;
/// The time for which a sample holds its slot. It covers two retransmissions of a SYN.
const HOLD_TIME: u32 = 6000;
/// A sample's times are in units of 2²⁰ ns, about a millisecond.
pub const TIME_UNIT_BITS: u32 = 20;
/// The time after a sample's last packet from which a packet counts as a repeat. The first data
/// follows the SYN after one round trip.
const MIN_REPEAT_INTERVAL: u32 = 500;

/// The slots for a backend's samples: an entry of the `ATTEMPTS` map.
pub type SampleRow = [AttemptSample; SLOTS_PER_ROW as usize];

/// The start of a TCP connection or UDP flow.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AttemptSample {
    /// The tuple as the client has sent it.
    pub tuple: Tuple,
    /// The index of the service.
    pub service: u32,
    /// The backend that the attempt was sent to.
    pub backend: BackendId,
    /// The sequence number of the first byte of data.
    pub first_data_sequence_number: u32,
    /// The time of the first packet, see [`TIME_UNIT_BITS`].
    pub started_at: u32,
    /// The time of the last repeat, or of the first packet.
    pub last_sent_at: u32,
    /// The number of times that the SYN was repeated.
    pub syn_repeats: u8,
    /// The number of times that the first data has come late. The first time need not be a repeat.
    pub data_repeats: u8,
    /// The outcome of the handshake, for connections that have no flow entry.
    pub state: FlowState,
    /// Nonzero if the client is a socket of the node that is connected straight to the backend.
    pub is_from_socket: u8,
}

const _: () = assert!(
    size_of::<AttemptSample>() == 64,
    "must fill exactly one cache line"
);

/// Returns the row of a backend's samples.
#[inline(always)]
pub const fn select_row(backend: BackendId) -> u32 {
    backend.index() % ROW_COUNT as u32
}

/// Returns the slot for a client's attempt. The lowest bit of the port is left out, because Linux
/// gives `connect()` even ports.
#[inline(always)]
pub const fn select_slot(client_port: Port) -> usize {
    (client_port.get() as usize >> 1) % SLOTS_PER_ROW as usize
}

impl AttemptSample {
    /// Returns whether another attempt may take the slot at time `now`.
    #[inline(always)]
    pub const fn has_expired(&self, now: u32) -> bool {
        now.wrapping_sub(self.started_at) >= HOLD_TIME
    }

    /// Counts a SYN or the first data at time `now` as a repeat, unless it follows the last packet
    /// too closely.
    #[inline(always)]
    pub const fn count_repeat(&mut self, is_syn: bool, now: u32) {
        if now.wrapping_sub(self.last_sent_at) >= MIN_REPEAT_INTERVAL {
            self.last_sent_at = now;
            self.syn_repeats = self.syn_repeats.wrapping_add(is_syn as u8);
            self.data_repeats = self.data_repeats.wrapping_add(!is_syn as u8);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sample_holds_its_slot_for_some_seconds_also_when_its_clock_wraps() {
        for started_at in [7000, u32::MAX] {
            let sample = AttemptSample {
                started_at,
                ..AttemptSample::default()
            };
            let has_expired_after = |time| sample.has_expired(started_at.wrapping_add(time));
            assert_eq!(
                [0, HOLD_TIME - 1, HOLD_TIME].map(has_expired_after),
                [false, false, true]
            );
        }
    }
}
