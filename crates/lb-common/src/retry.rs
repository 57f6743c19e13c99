//! Retries: a flow that its backend refuses or does not answer gets another backend.
//!
//! The program keeps no packets, so it is the client that repeats the SYN. A refusal becomes an unacceptable
//! ACK, which the client answers with a reset and its SYN (RFC 9293 section 3.10.7.3), Linux within
//! milliseconds. An unanswered SYN is repeated after a second.
//!
//! A connection tries one other backend. If that fails too, it returns to the first, and fares as it would
//! have without the retry: the first may only be slow, or may tell the client that it refuses.

use crate::{BackendId, Tuple, bits::BitField, hash};

/// The number of records in the direct-mapped map `RETRIES`. A connection whose record is overwritten tries
/// one more backend.
pub const RETRY_RECORDS: usize = 1 << 13;

/// The progress of a TCP connection whose first backend has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetryStage {
    /// The first backend has refused, and another has the SYN.
    AfterRefusal = 1,
    /// The first backend has not answered, and another has the SYN.
    AfterSilence = 2,
    /// The connection gets no further backend.
    Exhausted = 3,
}

/// The identity of a TCP connection in `RETRIES`: a hash of its tuple and its initial sequence number.
#[derive(Clone, Copy, Debug)]
pub struct RetryKey(u64);

impl RetryKey {
    /// Hashes the client's `tuple` and `initial_sequence_number`.
    #[inline(always)]
    pub fn new(tuple: &Tuple, initial_sequence_number: u32, secret: u64) -> Self {
        Self(hash::tuple_hash(
            tuple,
            secret ^ u64::from(initial_sequence_number),
        ))
    }

    /// Returns the index of the connection's record.
    #[inline(always)]
    pub const fn record_index(self) -> u32 {
        self.0 as u32 % RETRY_RECORDS as u32
    }
}

/// An entry of `RETRIES`. It is one word, so that it cannot be torn.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, Default)]
pub struct RetryRecord(u64);

impl RetryRecord {
    const FIRST_BACKEND: BitField = BitField::from_low_bits(32);
    const STAGE: BitField = Self::FIRST_BACKEND.next_field(2);
    const FINGERPRINT: BitField = Self::STAGE.next_field(30);

    /// Creates the record of the connection `key`.
    #[inline(always)]
    pub const fn new(key: RetryKey, stage: RetryStage, first_backend: BackendId) -> Self {
        let word = Self::FIRST_BACKEND.with_value(key.0, first_backend.0 as u64);
        Self(Self::STAGE.with_value(word, stage as u64))
    }

    /// Returns the stage of the connection `key`, or `None` if this is not its record.
    #[inline(always)]
    pub const fn find_stage(self, key: RetryKey) -> Option<RetryStage> {
        match (
            Self::FINGERPRINT.get(self.0 ^ key.0),
            Self::STAGE.get(self.0),
        ) {
            (0, 1) => Some(RetryStage::AfterRefusal),
            (0, 2) => Some(RetryStage::AfterSilence),
            (0, 3) => Some(RetryStage::Exhausted),
            _ => None,
        }
    }

    /// Returns the backend that the connection has tried first.
    #[inline(always)]
    pub const fn first_backend(self) -> BackendId {
        BackendId(Self::FIRST_BACKEND.get(self.0) as u32)
    }
}
