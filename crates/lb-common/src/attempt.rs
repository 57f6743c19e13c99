//! Samples of clients' attempts to connect, from which the agent learns that clients get no answer.
//!
//! A client that repeats its SYN or its first data has not been answered, whatever the mode, the source
//! address and the way back. The program keeps a few attempts for each backend, and counts their
//! repeats. A sample holds its slot for some seconds, so at a high rate most attempts only read it.

use crate::{BackendId, FlowState, Port, Tuple};

/// Number of entries in the `ATTEMPTS` map. Backends whose indices are equal modulo 64 share slots.
pub const SAMPLE_COUNT: usize = 1 << 10;
const SLOTS_PER_BACKEND: u32 = 16;
/// The time in ticks for which a sample holds its slot. It covers two retransmissions of a SYN.
pub const HOLD_TICKS: u32 = 6;
/// A sample's times are in units of 2²⁰ ns, about a millisecond. A tick has 2¹⁰ of them.
pub const TIME_UNIT_BITS: u32 = 20;
const UNITS_PER_TICK_BITS: u32 = 30 - TIME_UNIT_BITS;
/// The time after a sample's last packet from which a packet counts as a repeat. The first data
/// follows the SYN after one round trip.
const MIN_REPEAT_INTERVAL: u32 = 500;

/// The start of a TCP connection or UDP flow: an entry of the `ATTEMPTS` map.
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

/// Returns the slot for a client's attempt. The lowest bit of the port is left out, because Linux
/// gives `connect()` even ports.
#[inline(always)]
pub const fn select_slot(backend: BackendId, client_port: Port) -> u32 {
    let way = (client_port.get() as u32 >> 1) % SLOTS_PER_BACKEND;
    (backend.index() * SLOTS_PER_BACKEND + way) % SAMPLE_COUNT as u32
}

impl AttemptSample {
    /// Returns whether another attempt may take the slot in tick `now`.
    #[inline(always)]
    pub const fn has_expired(&self, now: u32) -> bool {
        let ticks = now.wrapping_sub(self.started_at >> UNITS_PER_TICK_BITS);
        ticks << UNITS_PER_TICK_BITS >= HOLD_TICKS << UNITS_PER_TICK_BITS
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
    use crate::flow::ns_to_ticks;

    #[test]
    fn a_sample_holds_its_slot_for_some_ticks_also_when_its_clock_wraps() {
        for start_ns in [7_u64 << 30, (1 << 52) - 1, (1 << 52) + (5 << 30)] {
            let sample = AttemptSample {
                started_at: (start_ns >> TIME_UNIT_BITS) as u32,
                ..AttemptSample::default()
            };
            let start = ns_to_ticks(start_ns);
            assert!(!sample.has_expired(start));
            assert!(!sample.has_expired(start + HOLD_TICKS - 1));
            assert!(sample.has_expired(start + HOLD_TICKS));
        }
    }
}
