//! Samples of clients' attempts to connect, from which the agent learns that clients get no answer.
//!
//! A client that retransmits its SYN or its first data segment has received no answer. This holds for
//! any forwarding mode, source address and return path. The BPF program samples a few attempts for each
//! backend, and counts their retransmissions. At a high connection rate most attempts are not sampled,
//! and cost only a read of their backend's [`SampleRowSummary`].

use crate::{BackendId, FlowState, Port, Tuple};

/// Number of rows in [`crate::AgentBlock::attempts`]. Backends whose indices are equal modulo
/// this number share a row.
pub const SAMPLE_ROW_COUNT: usize = 64;
const SAMPLES_PER_ROW: u32 = 32;
/// The minimum time between two connection attempts that are sampled for one backend (one row).
/// Without it, a busy backend would fill its row at once, and then go unwatched until the
/// samples expire.
const SAMPLE_INTERVAL: u32 = SAMPLE_LIFETIME / SAMPLES_PER_ROW;
/// The time for which a sampled connection attempt cannot be replaced by another, in units of about a
/// millisecond. It is long enough to see two retransmissions of a SYN.
const SAMPLE_LIFETIME: u32 = 6000;
/// The binary logarithm of the time unit of sampled connection attempts. The unit is 2²⁰ ns, about a
/// millisecond.
pub const TIME_UNIT_BITS: u32 = 20;
/// The minimum delay after a sampled connection's last recorded packet for the next packet to count as
/// a retransmission, in units of about a millisecond. The delay keeps the original first data segment,
/// which follows the SYN after one round trip, from being counted.
const MIN_RETRANSMISSION_INTERVAL: u32 = 500;

/// The sampled connection attempts of one backend: a row of [`crate::AgentBlock::attempts`].
pub type BackendAttemptSamples = [ConnectionAttemptSample; SAMPLES_PER_ROW as usize];

/// The time and the tags of the samples in one row.
/// It spares most packets a read of the samples, which take 2,048 cache lines where all summaries take 36.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default)]
pub struct SampleRowSummary {
    /// The time of the row's latest sample.
    pub last_sampled_at: u32,
    /// The [`hash_segment_to_tag`] of each sample's first data.
    pub tags: [u8; SAMPLES_PER_ROW as usize],
}

impl SampleRowSummary {
    /// Returns whether the row may take another sample at time `now`.
    #[inline(always)]
    pub const fn is_sample_due(&self, now: u32) -> bool {
        now.wrapping_sub(self.last_sampled_at) >= SAMPLE_INTERVAL
    }

    /// Returns whether all samples of the row have expired at time `now`.
    pub const fn have_samples_expired(&self, now: u32) -> bool {
        now.wrapping_sub(self.last_sampled_at) >= SAMPLE_LIFETIME
    }
}

/// Hashes the fields that [`ConnectionAttemptSample::matches_segment`] compares into one byte.
#[inline(always)]
pub const fn hash_segment_to_tag(tuple: &Tuple, sequence_number: u32) -> u8 {
    // 2³² divided by the golden ratio, which carries every bit of the input into the top byte.
    const MULTIPLIER: u32 = 0x9e37_79b1;
    let [.., source] = tuple.src.words();
    let fields = sequence_number ^ source ^ tuple.src_port.get() as u32;
    (fields.wrapping_mul(MULTIPLIER) >> 24) as u8
}

/// A sampled attempt of a client to open a TCP connection or UDP flow, with the counts of its
/// retransmissions.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ConnectionAttemptSample {
    /// The tuple as the client has sent it.
    pub tuple: Tuple,
    /// The index of the service.
    pub service_index: u32,
    /// The backend that the attempt was sent to.
    pub backend: BackendId,
    /// The sequence number of the first byte of data.
    pub first_data_sequence_number: u32,
    /// The time of the attempt's first packet, on the monotonic clock in units of about a millisecond
    /// ([`TIME_UNIT_BITS`]).
    pub started_at: u32,
    /// The time of the last counted retransmission, or of the first packet if there was none.
    pub last_sent_at: u32,
    /// The number of times that the SYN was repeated.
    pub syn_retransmissions: u8,
    /// The number of times that the client's first data segment arrived about 0.5 s or more after
    /// `last_sent_at`. These are retransmissions, except perhaps the first: the client may just have
    /// waited before sending its data.
    pub delayed_or_resent_first_data_count: u8,
    /// The outcome of the TCP handshake, as state flags. It is needed for connections that have no flow
    /// entry to read it from.
    pub state: FlowState,
    /// Nonzero if the client is a socket on this node whose `connect()` was rewritten to the backend's
    /// address.
    pub is_from_socket_lb: u8,
}

const _: () = assert!(
    size_of::<ConnectionAttemptSample>() == 64,
    "must fill exactly one cache line"
);

/// Returns the index of the row that holds a backend's sampled connection
/// attempts.
#[inline(always)]
pub const fn attempts_map_index(backend: BackendId) -> u32 {
    backend.index() % SAMPLE_ROW_COUNT as u32
}

/// Returns the position of a client's connection attempt within its backend's [`BackendAttemptSamples`], derived
/// from the client's port. The port's lowest bit is ignored, because Linux prefers even source ports
/// for `connect()`.
#[inline(always)]
pub const fn sample_index_for_client_port(client_port: Port) -> usize {
    (client_port.get() as usize >> 1) % SAMPLES_PER_ROW as usize
}

impl ConnectionAttemptSample {
    /// The flag in [`Self::state`] of an attempt that has gone on to another backend. No such flow has it.
    const RETRIED: FlowState = FlowState::INFERRED;

    /// Records the `state` in which the attempt has left its backend at time `now`.
    #[inline(always)]
    pub const fn record_retry(&mut self, state: FlowState, now: u32) {
        self.state = FlowState(state.0 | Self::RETRIED.0);
        self.count_retransmission_if_late(true, now);
    }

    /// Returns whether the attempt has left its backend for another.
    pub const fn was_retried(&self) -> bool {
        self.state.contains(Self::RETRIED)
    }

    /// Returns whether the sample is old enough at time `now` to be replaced by that of another
    /// connection attempt.
    #[inline(always)]
    pub const fn has_expired(&self, now: u32) -> bool {
        now.wrapping_sub(self.started_at) >= SAMPLE_LIFETIME
    }

    /// Returns whether a TCP segment of `tuple`, whose data starts at `sequence_number`, may be the SYN or
    /// the first data of this attempt. The sequence number alone would match every connection of a client
    /// that always starts with the same one, as packet generators and some floods do.
    #[inline(always)]
    pub const fn matches_segment(&self, tuple: &Tuple, sequence_number: u32) -> bool {
        let ([.., sampled_source], [.., source]) = (self.tuple.src.words(), tuple.src.words());
        self.first_data_sequence_number == sequence_number
            && self.tuple.src_port.get() == tuple.src_port.get()
            && sampled_source == source
    }

    /// Counts a SYN or the first data segment at time `now` as a retransmission, unless the last
    /// recorded packet was less than about 0.5 s ago.
    #[inline(always)]
    pub const fn count_retransmission_if_late(&mut self, is_syn: bool, now: u32) {
        if now.wrapping_sub(self.last_sent_at) >= MIN_RETRANSMISSION_INTERVAL {
            self.last_sent_at = now;
            self.syn_retransmissions = self.syn_retransmissions.wrapping_add(is_syn as u8);
            self.delayed_or_resent_first_data_count = self
                .delayed_or_resent_first_data_count
                .wrapping_add(!is_syn as u8);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Addr;

    #[test]
    fn other_connections_with_the_same_sequence_number_do_not_match_a_sample() {
        let build_tuple = |host, port| {
            let (client, vip) = (Addr::from_v4_word(host), Addr::from_v4_word(9));
            Tuple::new(client, Port::new(port), vip, Port::new(80), 6)
        };
        let sample = ConnectionAttemptSample {
            tuple: build_tuple(1, 40_000),
            first_data_sequence_number: 1,
            ..ConnectionAttemptSample::default()
        };
        let segments = [
            (1, 40_000, 1),
            (1, 40_000, 2),
            (1, 40_064, 1),
            (2, 40_000, 1),
        ];
        let matches = segments.map(|(host, port, sequence_number)| {
            sample.matches_segment(&build_tuple(host, port), sequence_number)
        });
        assert_eq!(matches, [true, false, false, false]);
    }

    #[test]
    fn few_connections_of_a_client_with_one_sequence_number_share_a_tag() {
        let tag_of_port = |port| {
            let (client, vip) = (Addr::from_v4_word(1), Addr::from_v4_word(9));
            hash_segment_to_tag(
                &Tuple::new(client, Port::new(port), vip, Port::new(80), 6),
                1,
            )
        };
        let ports_of_one_sample = (32_768..=u16::MAX).step_by(2 * SAMPLES_PER_ROW as usize);
        let sharing = ports_of_one_sample.filter(|port| tag_of_port(*port) == tag_of_port(32_768));
        assert!(sharing.count() <= 4);
    }

    #[test]
    fn a_sample_holds_its_slot_for_some_seconds_also_when_its_clock_wraps() {
        for started_at in [7000, u32::MAX] {
            let sample = ConnectionAttemptSample {
                started_at,
                ..ConnectionAttemptSample::default()
            };
            let has_expired_after = |time| sample.has_expired(started_at.wrapping_add(time));
            assert_eq!(
                [0, SAMPLE_LIFETIME - 1, SAMPLE_LIFETIME].map(has_expired_after),
                [false, false, true]
            );
        }
    }
}
