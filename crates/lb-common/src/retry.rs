//! Retries: a flow that its backend refuses or does not answer gets another backend.
//!
//! The program keeps no packets, so it is the client that repeats the SYN. A refusal becomes an unacceptable
//! ACK, which the client answers with a reset and its SYN (RFC 9293 section 3.10.7.3), Linux within
//! milliseconds. An unanswered SYN is repeated after a second.
//!
//! A connection tries one other backend. If that fails too, it fares as it would have without the retry: the
//! client gets the refusal, or returns to the first backend, which may only be slow. [`crate::avoidance`] alone
//! could not set that limit: with many refusing backends, the first is due again before the last has refused.

use crate::{
    BackendId, Tuple,
    avoidance::{MAX_AVOIDANCE_TICKS, Refusals, TABLE_STATES, TableState},
    bits::BitField,
    flow::count_ticks_since,
    hash,
    time_wait::PortTrials,
};

/// The number of [`RetryRecord`]s, which are direct-mapped. A connection whose record is overwritten tries
/// one more backend.
pub const RETRY_RECORDS: usize = 1 << 13;

/// The time in ticks for which a record holds. Linux gives up a connection after 127 s.
const RECORD_LIFETIME_TICKS: u32 = 127;

/// The recent failures of backends and connections.
#[repr(C)]
pub struct RecentFailures {
    /// The last tick in which a refusal may affect a new flow. After it, new flows read only this word.
    pub last_affected_tick: u64,
    /// The records of the backends, by [`BackendId::record_index`].
    pub backends: [BackendFailures; BackendId::RECORD_COUNT],
    /// The states of the slot tables.
    pub tables: [TableState; TABLE_STATES],
    /// The TCP connections whose first backend has failed.
    pub retries: [RetryRecord; RETRY_RECORDS],
}

/// The recent failures of one backend. The first reply of each flow reads them, so they share a cache line.
#[repr(C, align(32))]
#[derive(Clone, Copy)]
pub struct BackendFailures {
    /// The refusals, by [`crate::avoidance::Arrival::select_record`].
    pub refusals: [Refusals; 2],
    /// The flows that have met a socket in TIME_WAIT.
    pub port_trials: PortTrials,
    /// The last tick in which the backend counts as one that answers datagrams. The field names no backend, so that
    /// another with the same record cannot take the protection of waiting flows away.
    pub answers_until_tick: u32,
}

/// The progress of a TCP connection whose first backend has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetryStage {
    /// The first backend has refused, and another gets the SYN.
    AfterRefusal = 1,
    /// The first backend has not answered, and another gets the SYN.
    AfterSilence = 2,
    /// The other backend has failed too, or there is none. The first gets the SYN.
    Exhausted = 3,
    /// On the node of a DSR backend: the client has reacted to the refusal, so the owner has had the chance to select
    /// another backend. Until then, a SYN with the same sequence number is of another connection.
    AfterReaction = 4,
}

/// The identity of a TCP connection: a hash of its addresses, its destination port and its initial sequence
/// number. The source port is left out, because the client's reset ends its entry in a NAT, which may give
/// the repeated SYN another port.
#[derive(Clone, Copy, Debug)]
pub struct RetryKey(u64);

impl RetryKey {
    /// Hashes the client's `tuple` and `initial_sequence_number`.
    #[inline(always)]
    pub fn new(tuple: &Tuple, initial_sequence_number: u32, secret: u64) -> Self {
        let numbers = u64::from(initial_sequence_number) << 16 | u64::from(tuple.dst_port.get());
        let client = hash::addr_and_number_hash(&tuple.src, secret);
        let addresses = hash::addr_and_number_hash(&tuple.dst, client);
        Self(hash::mix_word_and_finalize_hash(addresses, numbers))
    }

    /// Returns the key of the next connection from the client's address to its frontend. Behind a firewall that
    /// changes sequence numbers, that is all that the repeated SYN has in common with the first.
    #[inline(always)]
    pub fn of_next_connection(tuple: &Tuple, secret: u64) -> Self {
        Self::new(tuple, 0, !secret)
    }

    /// Returns the index of the connection's record.
    #[inline(always)]
    pub const fn record_index(self) -> usize {
        self.0 as usize % RETRY_RECORDS
    }
}

/// The contents of a connection's [`RetryRecord`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retry {
    /// The progress of the connection.
    pub stage: RetryStage,
    /// The backend that the connection has tried first.
    pub first_backend: BackendId,
    /// Whether the record is young enough to select the backend of a new flow. An older one only limits the
    /// retries, because a small TCP stack may use one sequence number for many connections.
    pub is_recent: bool,
}

/// A [`Retry`] in one word, so that it cannot be torn.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, Default)]
pub struct RetryRecord(u64);

impl RetryRecord {
    const TICK_BITS: u32 = 12;
    const FIRST_BACKEND: BitField = BitField::from_low_bits(30);
    const STAGE: BitField = Self::FIRST_BACKEND.next_field(3);
    const TICK: BitField = Self::STAGE.next_field(Self::TICK_BITS);
    const FINGERPRINT: BitField = Self::TICK.next_field(19);

    /// Creates the record of the connection `key` at tick `now`.
    #[inline(always)]
    pub const fn new(key: RetryKey, stage: RetryStage, first_backend: BackendId, now: u32) -> Self {
        let word = Self::FIRST_BACKEND.with_value(key.0, first_backend.0 as u64);
        let word = Self::STAGE.with_value(word, stage as u64);
        Self(Self::TICK.with_value(word, now as u64))
    }

    /// Returns the retry of the connection `key` at tick `now`, or `None` if this is not its record.
    #[inline(always)]
    pub const fn find_retry(self, key: RetryKey, now: u32) -> Option<Retry> {
        let age = count_ticks_since(Self::TICK.get(self.0) as u32, now, Self::TICK_BITS);
        if Self::FINGERPRINT.is_nonzero(self.0 ^ key.0) || age > RECORD_LIFETIME_TICKS {
            return None;
        }
        let stage = match Self::STAGE.get(self.0) {
            1 => RetryStage::AfterRefusal,
            2 => RetryStage::AfterSilence,
            3 => RetryStage::Exhausted,
            4 => RetryStage::AfterReaction,
            _ => return None,
        };
        Some(Retry {
            stage,
            first_backend: BackendId(Self::FIRST_BACKEND.get(self.0) as u32),
            is_recent: age <= MAX_AVOIDANCE_TICKS,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Addr, Port};

    fn build_key(client: u32, port: u16, sequence_number: u32) -> RetryKey {
        let (client, vip) = (Addr::from_v4_word(client), Addr::from_v4_word(9));
        let tuple = Tuple::new(client, Port::new(port), vip, Port::new(80), 6);
        RetryKey::new(&tuple, sequence_number, 0x1234_5678)
    }

    #[test]
    fn a_record_follows_its_connection_to_another_port_until_the_client_has_given_up() {
        let (backend, now) = (BackendId::new(0xf_ffff, 1023), 4090);
        let record = RetryRecord::new(build_key(1, 1000, 7), RetryStage::Exhausted, backend, now);
        let find = |key, age| {
            let retry = record.find_retry(key, now + age)?;
            Some((retry.first_backend, retry.is_recent))
        };
        assert_eq!(
            [8, 9, 127, 128].map(|age| find(build_key(1, 2000, 7), age)),
            [
                Some((backend, true)),
                Some((backend, false)),
                Some((backend, false)),
                None
            ]
        );
        assert_eq!(find(build_key(1, 1000, 8), 0), None);
        assert_eq!(find(build_key(2, 1000, 7), 0), None);
    }
}
