//! Avoidance: new flows skip a backend that keeps refusing, while their slot table has another.
//!
//! A [retry](crate::retry) helps only a client that sends again on the same connection. A resolver takes a new
//! socket for each query, and a socket of the host is connected straight to its backend. For them, a refusal
//! must be a fact about the backend.
//!
//! Only a flow can show that a backend works again, so a refusal *holds* the backend off for a time that depends on
//! the cost of the next try ([`FlowKind`]). Two rules keep that from making a restart or an overload worse:
//!
//! - A backend that accepts flows between its refusals is busy, or has banned some clients. It is held off only after
//!   a long series of refusals ([`Refusals`]).
//! - The holds are lifted when their backends may be needed: when another one fails, and while all refuse
//!   ([`TableState`]).

use crate::{Addr, BackendId, bits::BitField, flow::TICK_SHIFT, hash};

/// The right shift from nanoseconds to the unit of this module's times, 8.4 ms.
const TIME_UNIT_BITS: u32 = 23;
/// The number of low bits of a time that are stored. They wrap after ten hours, so an old record can cost a backend
/// one more hold.
const TIME_BITS: u32 = 22;
const CLIENT_HASH_BITS: u32 = 14;

/// The first hold of a backend, which doubles as it refuses further tries.
const FIRST_HOLD: u32 = millis_to_units(101);
const LONGEST_HOLD: u32 = millis_to_units(7_500);
/// The number of doublings after which a hold is the longest.
const MAX_DOUBLINGS: u32 = 6;
/// The number of refused tries that double the hold for retried flows. Any other try counts as that many.
const STEPS_PER_DOUBLING: u32 = 4;
/// The doublings with which the hold for sockets starts. It then costs five connections in the first 9 s.
const FIRST_DOUBLINGS_FOR_SOCKETS: u32 = 2;
/// The time for which a backend counts as refusing if it gets no flow.
const REFUSAL_MEMORY: u32 = millis_to_units(17_000);
/// The time without a refusal after which a backend that accepts flows no longer counts as busy.
const RECOVERY_MEMORY: u32 = millis_to_units(4_000);
/// The time for which backends take plain turns after all have refused. Those that return within it share the
/// returning clients.
const SUSPENSION: u32 = millis_to_units(1_000);

/// The number of ticks after that of a refusal in which it may hold a backend off.
pub const MAX_AVOIDANCE_TICKS: u32 = 8;

/// The number of ticks for which the open UDP flows of a backend are too few after a refusal. The flows that others got
/// in its place count for two minutes, and then until the agent's next scan.
pub const UNDERCOUNT_TICKS: u32 = 160;

const fn millis_to_units(millis: u64) -> u32 {
    ((millis * 1_000_000) >> TIME_UNIT_BITS) as u32
}

/// Returns the time from `earlier` until `now`, or 0 if `earlier` is in the near future. Another CPU may have read
/// a later clock, and a suspension ends in the future.
#[inline(always)]
const fn measure_time_since(earlier: u64, now: u32) -> u32 {
    const FUTURE: u32 = 2 * SUSPENSION;
    let shifted = now.wrapping_sub(earlier as u32).wrapping_add(FUTURE);
    (shifted & ((1 << TIME_BITS) - 1)).saturating_sub(FUTURE)
}

/// The kinds of new flow, by what it costs them to try a refusing backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlowKind {
    /// A TCP connection, which a retry protects. A try only delays it, so its hold grows slowly.
    Retried = 0,
    /// A UDP flow, which loses a datagram.
    Datagram = 1,
    /// A TCP socket of this node, whose `connect()` fails.
    Socket = 2,
}

/// The kind and the client of a new flow and the time of its arrival, in one word, which a global BPF function can
/// take.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Arrival(pub u64);

impl Arrival {
    const TIME: BitField = BitField::from_low_bits(TIME_BITS);
    const CLIENT_HASH: BitField = Self::TIME.next_field(CLIENT_HASH_BITS);
    const KIND: BitField = Self::CLIENT_HASH.next_field(2);

    /// Describes a flow of `client` at the monotonic time `now_ns`.
    #[inline(always)]
    pub const fn new(kind: FlowKind, client: &Addr, now_ns: u64) -> Self {
        let client_hash = hash::addr_hash(client) >> (u64::BITS - CLIENT_HASH_BITS);
        let word = Self::TIME.with_value(0, now_ns >> TIME_UNIT_BITS);
        let word = Self::CLIENT_HASH.with_value(word, client_hash);
        Self(Self::KIND.with_value(word, kind as u64))
    }

    /// Returns which of a backend's two [`Refusals`] concerns this flow. The cheap tries of retried flows have a
    /// record of their own, because two banned clients would otherwise renew the hold of the others for ever.
    #[inline(always)]
    pub const fn select_record(self) -> usize {
        Self::KIND.is_nonzero(self.0) as usize
    }

    #[inline(always)]
    const fn time(self) -> u32 {
        Self::TIME.get(self.0) as u32
    }

    #[inline(always)]
    const fn is_of_kind(self, kind: FlowKind) -> bool {
        Self::KIND.get(self.0) == kind as u64
    }
}

/// The backends that a search of a slot table leaves out for an [`Arrival`], whose word it extends.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Exclusion(pub u64);

impl Exclusion {
    /// The exclusion of no backend.
    pub const NONE: Self = Self(0);

    /// Only refusals that are younger than this count.
    const AGE_LIMIT: BitField = Arrival::KIND.next_field(TIME_BITS);
    const OUTLASTS_HOLD: BitField = Self::AGE_LIMIT.next_field(1);
    const COVERS_ANY_REFUSAL: BitField = Self::OUTLASTS_HOLD.next_field(1);

    /// Excludes the backends that keep refusing the client, also those that are due for another try.
    #[inline(always)]
    pub const fn of_refusing(arrival: Arrival) -> Self {
        let word = Self::AGE_LIMIT.with_value(arrival.0, REFUSAL_MEMORY as u64);
        Self(Self::OUTLASTS_HOLD.with_value(word, 1))
    }

    /// Excludes the backends that are held off for the client, in the slot table with this `state`.
    #[inline(always)]
    pub const fn of_held(arrival: Arrival, state: TableState) -> Self {
        let limit = state.measure_time_since_lifting(arrival);
        Self(Self::AGE_LIMIT.with_value(arrival.0, limit as u64))
    }

    /// Excludes the backends that have refused any flow within [`UNDERCOUNT_TICKS`].
    #[inline(always)]
    pub const fn of_undercounted(arrival: Arrival) -> Self {
        let limit = (UNDERCOUNT_TICKS as u64) << (TICK_SHIFT - TIME_UNIT_BITS);
        Self(Self::COVERS_ANY_REFUSAL.with_value(Self::AGE_LIMIT.with_value(arrival.0, limit), 1))
    }

    /// Returns whether no backend can be excluded.
    #[inline(always)]
    pub const fn is_none(self) -> bool {
        !Self::AGE_LIMIT.is_nonzero(self.0)
    }

    /// Returns the flow for which backends are excluded.
    #[inline(always)]
    pub const fn arrival(self) -> Arrival {
        Arrival(self.0)
    }

    /// Returns whether the backend with these `refusals` is excluded.
    ///
    /// The client that was refused last waits an eighth longer than the others. It may be banned, and another
    /// client's try then shows that the backend works.
    #[inline(always)]
    pub const fn covers(self, refusals: Refusals) -> bool {
        let age = refusals.measure_age(self.arrival().time());
        let (is_same_client, hold) = (refusals.has_client(self.arrival()), refusals.hold());
        let waits_longer = is_same_client & refusals.applies_to_all();
        let is_held = age < hold + waits_longer as u32 * (hold / 8);
        let repels = refusals.keeps_refusing()
            & (is_same_client | refusals.applies_to_all())
            & (is_held | Self::OUTLASTS_HOLD.is_nonzero(self.0));
        (age < Self::AGE_LIMIT.get(self.0) as u32)
            & (repels | Self::COVERS_ANY_REFUSAL.is_nonzero(self.0) & (refusals.0 != 0))
    }
}

/// The way in which this node has learned of a refusal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Evidence {
    /// The backend's reset or ICMP error has reached this node.
    Backend,
    /// With DSR, the client has answered the ACK into which another node has turned the reset. Anybody can
    /// forge that, so it affects only this client.
    Client,
}

/// The clients whose new flows avoid a backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AvoidedBy {
    /// Only the refused client, which the backend may have banned.
    OneClient,
    /// All clients, because the backend has refused two addresses and accepted no flow in between.
    AllClients,
}

/// The recent refusals of a backend. They are one word, so that they cannot be torn.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Refusals(pub u64);

impl Refusals {
    /// The time and the client of the last refusal.
    const TIME: BitField = Arrival::TIME;
    const CLIENT_HASH: BitField = Arrival::CLIENT_HASH;
    /// The refusals since the last accepted flow. Beyond the threshold, it counts the steps of the hold's growth.
    const COUNT: BitField = Self::CLIENT_HASH.next_field(7);
    /// The number of times that an accepted flow has ended a series of refusals.
    const RECOVERIES: BitField = Self::COUNT.next_field(2);
    const APPLIES_TO_ALL: BitField = Self::RECOVERIES.next_field(1);
    const BACKEND: BitField = Self::APPLIES_TO_ALL.next_field(BackendId::RECORD_TAG_BITS);

    /// Returns these refusals if they are of `backend`, and otherwise none.
    #[inline(always)]
    #[must_use]
    pub const fn filter_by_backend(self, backend: BackendId) -> Self {
        Self(self.0 * (Self::BACKEND.get(self.0) == backend.record_tag()) as u64)
    }

    /// Returns whether the backend has refused a flow since it has last accepted one.
    #[inline(always)]
    pub const fn awaits_acceptance(self) -> bool {
        Self::COUNT.is_nonzero(self.0)
    }

    /// Returns whether the backend has refused so many flows in a row that it is held off between tries.
    #[inline(always)]
    pub const fn keeps_refusing(self) -> bool {
        self.count() >= self.threshold()
    }

    /// Returns the clients for which the backend is held off at the monotonic time `now_ns`.
    pub const fn find_avoiding_clients(self, now_ns: u64) -> Option<AvoidedBy> {
        let age = self.measure_age((now_ns >> TIME_UNIT_BITS) as u32);
        match self.applies_to_all() {
            _ if !self.keeps_refusing() || age >= self.hold() => None,
            true => Some(AvoidedBy::AllClients),
            false => Some(AvoidedBy::OneClient),
        }
    }

    /// Returns these refusals, or none if they are too old to say anything about `arrival`.
    #[inline(always)]
    #[must_use]
    pub const fn forget_if_old(self, arrival: Arrival) -> Self {
        let memory = match self.awaits_acceptance() {
            true => REFUSAL_MEMORY,
            false => RECOVERY_MEMORY,
        };
        Self(self.0 * (self.measure_age(arrival.time()) < memory) as u64)
    }

    /// Returns the record after `backend` has refused `arrival`.
    #[inline(always)]
    #[must_use]
    pub const fn after_refusal(
        self,
        backend: BackendId,
        arrival: Arrival,
        evidence: Evidence,
    ) -> Self {
        if matches!(evidence, Evidence::Client) && self.applies_to_all() {
            return self;
        }
        let (count, threshold) = (self.count(), self.threshold());
        let steps = if count < threshold {
            let skips_short_holds = arrival.is_of_kind(FlowKind::Socket) & (count + 1 == threshold);
            1 + skips_short_holds as u32 * FIRST_DOUBLINGS_FOR_SOCKETS * STEPS_PER_DOUBLING
        } else if self.measure_age(arrival.time()) < self.hold() || self.hold() == LONGEST_HOLD {
            // A flow that meets a hold was under way, or the hold was lifted. It only restarts the hold.
            0
        } else if arrival.is_of_kind(FlowKind::Retried) {
            1
        } else {
            STEPS_PER_DOUBLING
        };
        let is_second_client = self.awaits_acceptance()
            & !self.has_client(arrival)
            & matches!(evidence, Evidence::Backend);

        let word = Self::TIME.with_value(self.0, arrival.time() as u64);
        let word = Self::CLIENT_HASH.with_value(word, Self::CLIENT_HASH.get(arrival.0));
        let word = Self::COUNT.with_value(word, (count + steps) as u64);
        let applies_to_all = self.applies_to_all() | is_second_client;
        let word = Self::APPLIES_TO_ALL.with_value(word, applies_to_all as u64);
        Self(Self::BACKEND.with_value(word, backend.record_tag()))
    }

    /// Returns the record after an accepted flow has ended a series of refusals.
    #[inline(always)]
    #[must_use]
    pub const fn after_acceptance(self) -> Self {
        let recoveries = Self::RECOVERIES.get(self.0);
        let is_counted = recoveries < Self::RECOVERIES.max_value();
        let word = Self::RECOVERIES.with_value(self.0, recoveries + is_counted as u64);
        Self(Self::APPLIES_TO_ALL.with_value(Self::COUNT.with_value(word, 0), 0))
    }

    /// Returns the number of refusals in a row from which the backend is held off: 1, 1, 8 or 64, by its recoveries.
    /// The first recovery changes nothing, because a restart causes one too.
    #[inline(always)]
    const fn threshold(self) -> u32 {
        1 << (3 * Self::RECOVERIES.get(self.0).saturating_sub(1))
    }

    #[inline(always)]
    const fn hold(self) -> u32 {
        match self.count().saturating_sub(self.threshold()) / STEPS_PER_DOUBLING {
            doublings @ ..MAX_DOUBLINGS => FIRST_HOLD << doublings,
            _ => LONGEST_HOLD,
        }
    }

    #[inline(always)]
    const fn count(self) -> u32 {
        Self::COUNT.get(self.0) as u32
    }

    #[inline(always)]
    const fn measure_age(self, now: u32) -> u32 {
        measure_time_since(Self::TIME.get(self.0), now)
    }

    #[inline(always)]
    const fn applies_to_all(self) -> bool {
        Self::APPLIES_TO_ALL.is_nonzero(self.0)
    }

    #[inline(always)]
    const fn has_client(self, arrival: Arrival) -> bool {
        !Self::CLIENT_HASH.is_nonzero(self.0 ^ arrival.0)
    }
}

/// The number of [`TableState`]s that are kept. Slot tables whose indices are equal modulo this number share one,
/// which belongs to the last that has had a failure. It is a prime, so that the two tables of one service share none.
pub const TABLE_STATES: usize = 1021;

/// The facts about all backends of a slot table together, in one word.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TableState(pub u64);

impl TableState {
    /// The refusals up to this time hold no backend off.
    const LIFTED_UNTIL: BitField = BitField::from_low_bits(TIME_BITS);
    /// The time since which all backends refuse, if `IS_OUTAGE` is set.
    const OUTAGE_START: BitField = Self::LIFTED_UNTIL.next_field(TIME_BITS);
    const IS_OUTAGE: BitField = Self::OUTAGE_START.next_field(1);
    /// The bits of the table's index above those that select the record, plus one.
    const TABLE: BitField = Self::IS_OUTAGE.next_field(10);

    /// Returns this state if it is that of the table at `table_index`, and otherwise one without any event.
    #[inline(always)]
    #[must_use]
    pub const fn filter_by_table(self, table_index: u32, arrival: Arrival) -> Self {
        let tag = table_index as u64 / TABLE_STATES as u64 + 1;
        if Self::TABLE.get(self.0) == tag {
            return self;
        }
        let long_ago = arrival.time().wrapping_sub(REFUSAL_MEMORY);
        Self(Self::LIFTED_UNTIL.with_value(Self::TABLE.with_value(0, tag), long_ago as u64))
    }

    /// Returns the state after a search for `arrival` has found that all backends refuse it, or that one does not.
    ///
    /// If all refuse, their records say nothing about which returns first. That one would get all clients, and the
    /// others no flow to end their holds.
    #[inline(always)]
    #[must_use]
    pub const fn after_search(self, arrival: Arrival, do_all_refuse: bool) -> Self {
        let (mut word, now) = (self.0, arrival.time() as u64);
        if do_all_refuse {
            word = Self::LIFTED_UNTIL.with_value(word, now + SUSPENSION as u64);
            // A backend may have returned unnoticed in a longer pause than that between two SYNs of a client.
            let is_continued = self.measure_time_since_lifting(arrival) <= 2 * SUSPENSION;
            if !(Self::IS_OUTAGE.is_nonzero(word) & is_continued) {
                word = Self::OUTAGE_START.with_value(word, now);
            }
        }
        Self(Self::IS_OUTAGE.with_value(word, do_all_refuse as u64))
    }

    /// Returns the state after a backend has begun to refuse, with `arrival`. The others are then due for a try,
    /// because in a rolling restart the previous one has just returned. Backends that fail together keep their holds.
    #[inline(always)]
    #[must_use]
    pub const fn after_new_failure(self, arrival: Arrival) -> Self {
        let until = arrival.time().wrapping_sub(FIRST_HOLD);
        match self.measure_time_since_lifting(arrival) > FIRST_HOLD {
            true => Self(Self::LIFTED_UNTIL.with_value(self.0, until as u64)),
            false => self,
        }
    }

    /// Returns whether all backends have refused for longer than a quick restart takes.
    #[inline(always)]
    pub const fn is_lasting_outage(self, arrival: Arrival) -> bool {
        Self::IS_OUTAGE.is_nonzero(self.0)
            & (measure_time_since(Self::OUTAGE_START.get(self.0), arrival.time()) > SUSPENSION)
    }

    #[inline(always)]
    const fn measure_time_since_lifting(self, arrival: Arrival) -> u32 {
        measure_time_since(Self::LIFTED_UNTIL.get(self.0), arrival.time())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BACKEND: BackendId = BackendId::new(5000, 3);
    const WRAP_MS: u64 = (1 << (TIME_BITS + TIME_UNIT_BITS)) / 1_000_000;

    fn arrive(kind: FlowKind, client: u32, millis: u64) -> Arrival {
        Arrival::new(
            kind,
            &Addr::from_v4_word(client.to_be()),
            millis * 1_000_000,
        )
    }

    fn is_held(refusals: Refusals, arrival: Arrival) -> bool {
        let state = TableState::default().filter_by_table(0, arrival);
        Exclusion::of_held(arrival, state).covers(refusals)
    }

    fn refuse(refusals: Refusals, arrival: Arrival) -> Refusals {
        (refusals.forget_if_old(arrival)).after_refusal(BACKEND, arrival, Evidence::Backend)
    }

    /// Sends a flow every `gap` milliseconds for a minute, from `client_count` clients in turn, to a backend that
    /// accepts those for which `accepts` holds. Returns the times of the flows that reach it.
    fn list_tries(
        (kind, client_count): (FlowKind, u32),
        (start, gap): (u64, usize),
        mut accepts: impl FnMut(u32, u64) -> bool,
    ) -> Vec<u64> {
        let (mut refusals, mut times) = (Refusals::default(), Vec::new());
        for (client, time) in (0..client_count).cycle().zip((0..60_000).step_by(gap)) {
            let arrival = arrive(kind, client, start + time);
            if is_held(refusals, arrival) {
                continue;
            }
            times.push(time);
            if !accepts(client, time) {
                refusals = refuse(refusals, arrival);
            } else if refusals.awaits_acceptance() {
                refusals = refusals.after_acceptance();
            }
        }
        times
    }

    #[test]
    fn a_stopped_backend_costs_eight_queries_or_five_sockets_in_nine_seconds_and_then_one_in_seven_to_nine()
     {
        let clients = [1, 2, 3, 50].map(|count| ((FlowKind::Datagram, count), 8));
        for (clients, limit) in clients.into_iter().chain([((FlowKind::Socket, 1), 5)]) {
            for pace in [1_000, 1_004, WRAP_MS - 4_000]
                .map(|start| [1, 100, 300].map(|gap| (start, gap)))
                .concat()
            {
                let times = list_tries(clients, pace, |_, _| false);
                let (early, late) = times.split_at(times.partition_point(|time| *time < 9_000));
                let is_spaced = |pair: &[u64]| (7_000..9_000).contains(&(pair[1] - pair[0]));
                assert!(
                    early.len() <= limit && late.len() > 5 && late.windows(2).all(is_spaced),
                    "{clients:?} at {pace:?}: {times:?}"
                );
            }
        }
    }

    #[test]
    fn retried_flows_try_a_stopped_backend_as_rarely_after_half_a_minute() {
        let times = list_tries((FlowKind::Retried, 3), (1_000, 10), |_, _| false);
        for pair in times.windows(2) {
            let hold = pair[1] - pair[0];
            assert!(
                hold <= 130 + pair[0] / 3 && (pair[0] < 30_000 || hold > 7_000),
                "{times:?}"
            );
        }
    }

    #[test]
    fn a_backend_that_was_away_for_under_a_second_is_tried_within_a_second() {
        for kind in [FlowKind::Retried, FlowKind::Datagram, FlowKind::Socket] {
            for (client_count, end) in (10..1_000).step_by(10).flat_map(|end| [(1, end), (3, end)])
            {
                let times = list_tries((kind, client_count), (1_000, 10), |_, time| time >= end);
                let first_accepted = times.iter().find(|time| **time >= end).unwrap();
                assert!(
                    first_accepted - end < 1_000,
                    "{kind:?} {end}: {first_accepted}"
                );
            }
        }
    }

    #[test]
    fn a_backend_that_accepts_some_flows_keeps_its_share() {
        for kind in [FlowKind::Retried, FlowKind::Datagram, FlowKind::Socket] {
            for (client_count, period, refused) in [(1, 30, 1), (1, 3, 2), (20, 2, 1), (20, 4, 3)] {
                let mut number = 0;
                let times = list_tries((kind, client_count), (1_000, 10), |_, _| {
                    number += 1;
                    number % period >= refused
                });
                let late = times.iter().filter(|time| **time >= 10_000).count();
                assert_eq!(late, 5_000, "{kind:?} refuses {refused} of {period}");
            }
        }
    }

    #[test]
    fn a_restart_does_not_raise_the_cost_of_a_stop() {
        let times = list_tries((FlowKind::Socket, 1), (1_000, 10), |_, time| {
            (300..1_000).contains(&time)
        });
        let in_first_seconds = times.iter().filter(|time| (1_000..10_000).contains(*time));
        assert_eq!(in_first_seconds.count(), 5);
    }

    #[test]
    fn after_an_outage_another_client_tries_before_a_banned_one() {
        let query = |client, time| arrive(FlowKind::Datagram, client, time);
        let refusals = refuse(
            refuse(Refusals::default(), query(2, 1_000)),
            query(1, 1_000),
        );
        let find_first_try =
            |client| (1_000..).find(|time| !is_held(refusals, query(client, *time)));
        assert!(find_first_try(2) < find_first_try(1));
    }

    #[test]
    fn the_resets_of_many_clients_hold_a_backend_off_for_no_other() {
        let mut refusals = Refusals::default();
        for client in 1..200 {
            let [own, other] = [client, 0].map(|source| arrive(FlowKind::Retried, source, 1_000));
            refusals = refusals.after_refusal(BACKEND, own, Evidence::Client);
            assert!(is_held(refusals, own) && !is_held(refusals, other));
        }
        let [first, second, later] = [(1, 1_000), (2, 1_000), (3, 1_050)]
            .map(|(client, time)| arrive(FlowKind::Retried, client, time));
        let of_all = refuse(refuse(Refusals::default(), first), second);
        assert_eq!(
            of_all.after_refusal(BACKEND, later, Evidence::Client),
            of_all
        );
    }

    #[test]
    fn records_name_their_backend_or_table_and_hold_on_a_cpu_whose_clock_lags() {
        let [earlier, arrival] = [990, 1_000].map(|time| arrive(FlowKind::Socket, 1, time));
        let refusals = refuse(Refusals::default(), arrival);
        assert!(is_held(refusals.filter_by_backend(BACKEND), earlier));
        for other in [BackendId::new(5000 - 4096, 3), BackendId::new(5000, 4)] {
            assert_eq!(other.record_index(), BACKEND.record_index());
            assert_eq!(refusals.filter_by_backend(other), Refusals::default());
        }
        let state = TableState::default().filter_by_table(7, arrival);
        let state = state.after_search(arrival, true);
        let is_suspended =
            |index| Exclusion::of_held(earlier, state.filter_by_table(index, earlier)).is_none();
        assert!(is_suspended(7) && !is_suspended(7 + TABLE_STATES as u32));
    }
}
