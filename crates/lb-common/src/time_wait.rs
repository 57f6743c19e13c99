//! Gets a SYN past a backend's socket in TIME_WAIT, which it meets when SNAT ports are reused within a minute.
//!
//! That socket rejects a SYN with an older timestamp than the last connection's by an ACK (RFC 7323 section 5.3).
//! The client answers with a reset and repeats its SYN, Linux within milliseconds but only once. The reset ends
//! TIME_WAIT, so the repeat succeeds if it keeps its port, and may meet another such socket if it does not.
//!
//! A backend with `tcp_rfc1337=1` ignores the reset, and there a kept port would waste the quick repeat. So one flow at
//! a time keeps its port as a *trial*, and all do while such trials are answered.

use crate::{BackendId, FlowState, Port, bits::BitField, flow::count_ticks_since};

/// The state of a flow with SNAT whose client has reset the backend's answer to its SYN.
pub const REJECTED_HANDSHAKE: FlowState =
    FlowState(FlowState::NAT.0 | FlowState::REPLIED.0 | FlowState::CLIENT_RST.0);

const TICK_BITS: u32 = 14;
/// The ticks within which the answer to a trial counts. Later, another flow may have its port.
const ANSWER_TICKS: u32 = 1;
/// The ticks for which an answered trial lets all flows keep their ports. They outlast one lost trial.
const TRUST_TICKS: u32 = 4;
/// The ticks between the trials of a backend that answers none.
const RETRIAL_TICKS: u32 = 8;

/// The outcome of a backend's latest trials, in one word.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PortTrials(pub u64);

impl PortTrials {
    /// The SNAT port on which the last trial awaits its answer, or 0.
    const PORT: BitField = BitField::from_low_bits(16);
    const IS_UNANSWERED: BitField = Self::PORT.next_field(1);
    const STARTED_AT: BitField = Self::IS_UNANSWERED.next_field(TICK_BITS);
    /// The tick of the last answer, if `WAS_ANSWERED` is set.
    const ANSWERED_AT: BitField = Self::STARTED_AT.next_field(TICK_BITS);
    const WAS_ANSWERED: BitField = Self::ANSWERED_AT.next_field(1);
    const BACKEND: BitField = Self::WAS_ANSWERED.next_field(BackendId::RECORD_TAG_BITS);

    /// Returns these trials if they are of `backend`, and otherwise none.
    #[inline(always)]
    #[must_use]
    pub const fn filter_by_backend(self, backend: BackendId) -> Self {
        Self(self.0 * (Self::BACKEND.get(self.0) == backend.record_tag()) as u64)
    }

    /// Returns whether a SYN that is repeated at tick `now` keeps its port.
    #[inline(always)]
    pub const fn may_keep_port(self, now: u32) -> bool {
        self.is_trusted(now) | self.is_trial_due(now)
    }

    /// Returns the record after a SYN for `backend` has kept `port` at tick `now`.
    #[inline(always)]
    #[must_use]
    pub const fn after_keeping_port(self, backend: BackendId, port: Port, now: u32) -> Self {
        if !self.is_trial_due(now) {
            return self;
        }
        let word = Self::PORT.with_value(self.0, port.network_order() as u64);
        let word = Self::STARTED_AT.with_value(Self::IS_UNANSWERED.with_value(word, 1), now as u64);
        let word = Self::WAS_ANSWERED.with_value(word, self.is_trusted(now) as u64);
        Self(Self::BACKEND.with_value(word, backend.record_tag()))
    }

    /// Returns whether the flow with this SNAT `port` is the unanswered trial.
    #[inline(always)]
    pub const fn awaits_answer_at(self, port: Port) -> bool {
        Self::PORT.is_nonzero(self.0) & (Self::PORT.get(self.0) == port.network_order() as u64)
    }

    /// Returns the record after a SYN-ACK to the trial's port at tick `now`.
    #[inline(always)]
    #[must_use]
    pub const fn after_answer(self, now: u32) -> Self {
        if self.count_ticks_since(Self::STARTED_AT, now) > ANSWER_TICKS {
            return self;
        }
        let word = Self::ANSWERED_AT.with_value(
            Self::IS_UNANSWERED.with_value(self.without_port().0, 0),
            now as u64,
        );
        Self(Self::WAS_ANSWERED.with_value(word, 1))
    }

    /// Returns the record after the trial has left its port. A SYN-ACK there is then for another flow.
    #[inline(always)]
    #[must_use]
    pub const fn without_port(self) -> Self {
        Self(Self::PORT.with_value(self.0, 0))
    }

    #[inline(always)]
    const fn is_trusted(self, now: u32) -> bool {
        Self::WAS_ANSWERED.is_nonzero(self.0)
            & (self.count_ticks_since(Self::ANSWERED_AT, now) <= TRUST_TICKS)
    }

    #[inline(always)]
    const fn is_trial_due(self, now: u32) -> bool {
        let interval = match self.is_trusted(now) {
            true => ANSWER_TICKS + 1,
            false => RETRIAL_TICKS * Self::IS_UNANSWERED.is_nonzero(self.0) as u32,
        };
        self.count_ticks_since(Self::STARTED_AT, now) >= interval
    }

    #[inline(always)]
    const fn count_ticks_since(self, field: BitField, now: u32) -> u32 {
        count_ticks_since(field.get(self.0) as u32, now, TICK_BITS)
    }
}
