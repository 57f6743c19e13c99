//! Avoidance: new flows skip a backend that has just refused one, while their slot table has another.
//!
//! A [retry](crate::retry) helps only a client that sends again on the same connection. A resolver takes a new
//! socket for each query, and a socket of the host is connected straight to its backend. For them, a refusal
//! must be a fact about the backend.
//!
//! No probe ends the avoidance. It expires, and the next flow shows whether the backend works again.

use crate::{Addr, BackendId, bits::BitField, hash};

/// The number of [`Refusal`]s that are kept. Backends whose indices are equal modulo this number share
/// one, and only the latest to refuse is avoided.
pub const REFUSAL_RECORDS: usize = 1 << 12;

/// The longest avoidance, in ticks after that of the refusal: at most 8.6 s.
pub const MAX_AVOIDANCE_TICKS: u32 = 7;
/// The time in ticks within which a further refusal counts as a continuation.
const MEMORY_TICKS: u32 = 16;
const MAX_DOUBLINGS: u64 = 3;

/// The number of low bits of a tick that a [`Refusal`] stores. They wrap after 52 days.
const TICK_BITS: u32 = 22;
const CLIENT_HASH_BITS: u32 = 20;

/// The client of a new flow and the time of its arrival, in one word, which a global BPF function can take.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Arrival(pub u64);

impl Arrival {
    /// The arrival for which no backend is avoided.
    pub const NONE: Self = Self(0);

    const TICK: BitField = BitField::from_low_bits(32);
    const CLIENT_HASH: BitField = Self::TICK.next_field(CLIENT_HASH_BITS);
    const IS_SOME: BitField = Self::CLIENT_HASH.next_field(1);

    /// Describes a flow of `client` at tick `now`.
    #[inline(always)]
    pub const fn new(client: &Addr, now: u32) -> Self {
        let client_hash = hash::addr_hash(client) >> (u64::BITS - CLIENT_HASH_BITS);
        let word = Self::CLIENT_HASH.with_value(now as u64, client_hash);
        Self(Self::IS_SOME.with_value(word, 1))
    }

    /// Returns the tick of the arrival.
    #[inline(always)]
    pub const fn tick(self) -> u32 {
        Self::TICK.get(self.0) as u32
    }
}

/// The way in which this node has learned of a refusal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Evidence {
    /// The backend's reset or ICMP error has matched a flow.
    BackendPacket,
    /// The `connect()` of a socket of this node was refused. Each further try costs a client, so the avoidance
    /// starts at its longest.
    Socket,
    /// With DSR, the client has answered the ACK into which another node has turned the reset. Anybody can
    /// forge that, so it affects only this client.
    ClientReset,
}

impl Evidence {
    /// Returns the evidence with this discriminant, or the weakest.
    #[inline(always)]
    pub const fn from_number(number: u32) -> Self {
        match number {
            0 => Self::BackendPacket,
            1 => Self::Socket,
            _ => Self::ClientReset,
        }
    }
}

/// The clients whose new flows avoid a backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AvoidedBy {
    /// Only the refused client, which the backend may have banned.
    OneClient = 1,
    /// All clients, because the backend has refused two addresses and accepted no flow in between.
    AllClients = 2,
}

/// The latest refusal of a backend that has accepted no flow since. It is one word, so that it cannot be torn.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Refusal(pub u64);

impl Refusal {
    const TICK: BitField = BitField::from_low_bits(TICK_BITS);
    const CLIENT_HASH: BitField = Self::TICK.next_field(CLIENT_HASH_BITS);
    /// The number of times that the avoidance has doubled.
    const DOUBLINGS: BitField = Self::CLIENT_HASH.next_field(2);
    /// An [`AvoidedBy`], or 0 if the record is empty.
    const AVOIDED_BY: BitField = Self::DOUBLINGS.next_field(2);
    /// The bits of the backend's ID above those that select the record.
    const BACKEND: BitField = Self::AVOIDED_BY.next_field(18);

    /// Returns the index of the record of `backend`.
    #[inline(always)]
    pub const fn record_index(backend: BackendId) -> usize {
        backend.0 as usize % REFUSAL_RECORDS
    }

    /// Returns whether this is a refusal by `backend`.
    #[inline(always)]
    pub const fn is_of(self, backend: BackendId) -> bool {
        self.0 != 0 && Self::BACKEND.get(self.0) == backend.0 as u64 / REFUSAL_RECORDS as u64
    }

    /// Returns the clients that avoid the backend at tick `now`.
    pub const fn find_avoiding_clients(self, now: u32) -> Option<AvoidedBy> {
        match (self.count_ticks_until(now), self.applies_to_all()) {
            (age, _) if self.0 == 0 || age > self.count_ticks_for_refused_client() => None,
            (_, true) => Some(AvoidedBy::AllClients),
            (_, false) => Some(AvoidedBy::OneClient),
        }
    }

    /// Returns whether a new flow avoids the backend.
    ///
    /// The refused client waits a tick longer than the others. So another client tries the backend first, and
    /// its outcome shows whether the backend refuses everybody.
    #[inline(always)]
    pub const fn repels(self, arrival: Arrival) -> bool {
        let (age, ticks) = (
            self.count_ticks_until(arrival.tick()),
            self.count_ticks_for_refused_client(),
        );
        match self.has_same_client(arrival) {
            true => self.0 != 0 && age <= ticks,
            false => self.applies_to_all() && age < ticks,
        }
    }

    /// Returns whether the backend has refused again after an avoidance, which a quick restart does not.
    #[inline(always)]
    pub const fn is_persistent(self) -> bool {
        Self::DOUBLINGS.is_nonzero(self.0)
    }

    /// Returns the record after `backend` has refused `arrival`. `self` is its present record, or empty.
    #[inline(always)]
    #[must_use]
    pub const fn after_refusal(
        self,
        backend: BackendId,
        arrival: Arrival,
        evidence: Evidence,
    ) -> Self {
        let age = self.count_ticks_until(arrival.tick());
        let is_running = self.0 != 0 && age <= self.count_ticks_for_refused_client();
        let is_hearsay = matches!(evidence, Evidence::ClientReset);
        // The flow was under way at the last refusal, or all backends are avoided.
        if self.repels(arrival) || is_hearsay && is_running {
            return self;
        }
        let is_other_client = !self.has_same_client(arrival);
        let continues = self.0 != 0 && age <= MEMORY_TICKS && !(is_hearsay && is_other_client);
        let doublings = Self::DOUBLINGS.get(self.0);
        let doublings = match evidence {
            Evidence::Socket => MAX_DOUBLINGS,
            _ if !continues => 0,
            _ if doublings < MAX_DOUBLINGS && age > 1 << doublings => doublings + 1,
            _ => doublings,
        };
        let avoided_by = match continues && is_other_client {
            true => AvoidedBy::AllClients,
            false => AvoidedBy::OneClient,
        };
        let word = Self::TICK.with_value(0, arrival.tick() as u64);
        let word = Self::CLIENT_HASH.with_value(word, Arrival::CLIENT_HASH.get(arrival.0));
        let word = Self::DOUBLINGS.with_value(word, doublings);
        let word = Self::AVOIDED_BY.with_value(word, avoided_by as u64);
        Self(Self::BACKEND.with_value(word, backend.0 as u64 / REFUSAL_RECORDS as u64))
    }

    /// The time doubles, because a fixed second would cost a query each second. It is never below a second,
    /// which is how often Linux sends an ICMP error after a burst of six.
    #[inline(always)]
    const fn count_ticks_for_refused_client(self) -> u32 {
        match (1 << Self::DOUBLINGS.get(self.0)) + self.applies_to_all() as u32 {
            ticks @ ..MAX_AVOIDANCE_TICKS => ticks,
            _ => MAX_AVOIDANCE_TICKS,
        }
    }

    #[inline(always)]
    const fn count_ticks_until(self, now: u32) -> u32 {
        crate::flow::count_ticks_since(Self::TICK.get(self.0) as u32, now, TICK_BITS)
    }

    #[inline(always)]
    const fn applies_to_all(self) -> bool {
        Self::AVOIDED_BY.get(self.0) == AvoidedBy::AllClients as u64
    }

    #[inline(always)]
    const fn has_same_client(self, arrival: Arrival) -> bool {
        Self::CLIENT_HASH.get(self.0) == Arrival::CLIENT_HASH.get(arrival.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flow::ns_to_ticks;

    const BACKEND: BackendId = BackendId::new(5000, 3);

    fn arrive(client: u32, now: u32) -> Arrival {
        Arrival::new(&Addr::from_v4_word(client.to_be()), now)
    }

    /// Sends ten flows a second for a minute from `start_ms` on, from `client_count` clients in turn. Returns
    /// the times in milliseconds at which one reaches the refusing backend.
    fn list_refusal_times(start_ms: u64, client_count: u32, evidence: Evidence) -> Vec<u64> {
        let (mut refusal, mut times) = (Refusal::default(), Vec::new());
        for (number, time) in (0..600).map(|number| (number, u64::from(number) * 100)) {
            let now = ns_to_ticks((start_ms + time) * 1_000_000);
            let arrival = arrive(number % client_count, now);
            if !refusal.repels(arrival) {
                refusal = refusal.after_refusal(BACKEND, arrival, evidence);
                times.push(time);
            }
        }
        times
    }

    #[test]
    fn a_refusing_backend_gets_five_flows_in_eight_seconds_and_then_one_in_five_to_nine() {
        let wrap_ms = (1_u64 << (TICK_BITS + 30)) / 1_000_000;
        let starts = (0..1100).step_by(50).chain([wrap_ms - 4000]);
        for (start_ms, client_count) in starts.flat_map(|ms| [1, 2, 3, 50].map(|count| (ms, count)))
        {
            let times = list_refusal_times(start_ms, client_count, Evidence::BackendPacket);
            let (early, late) = times.split_at(times.partition_point(|time| *time < 8000));
            let is_spaced = |pair: &[u64]| (5000..9000).contains(&(pair[1] - pair[0]));
            assert!(
                early.len() <= 5 && late.len() > 5 && late.windows(2).all(is_spaced),
                "{client_count} clients: {times:?}"
            );
        }
    }

    #[test]
    fn sockets_try_a_refusing_backend_every_seven_to_nine_seconds() {
        let times = list_refusal_times(1000, 1, Evidence::Socket);
        let is_spaced = |pair: &[u64]| (7000..9000).contains(&(pair[1] - pair[0]));
        assert!(times.windows(2).all(is_spaced), "{times:?}");
    }

    #[test]
    fn one_banned_client_repels_nobody_else_even_after_an_outage() {
        let refuse = |refusal: Refusal, client, now| {
            refusal.after_refusal(BACKEND, arrive(client, now), Evidence::BackendPacket)
        };
        let mut refusal = refuse(refuse(Refusal::default(), 2, 100), 1, 100);
        assert_eq!(
            refusal.find_avoiding_clients(100),
            Some(AvoidedBy::AllClients)
        );
        for now in 103..200 {
            refusal = refuse(refusal, 1, now);
            assert!(refusal.repels(arrive(1, now)) && !refusal.repels(arrive(2, now)));
            assert_eq!(
                refusal.find_avoiding_clients(now),
                Some(AvoidedBy::OneClient)
            );
        }
    }

    #[test]
    fn the_resets_of_many_clients_repel_no_other_client() {
        let mut refusal = Refusal::default();
        for (client, now) in (1..).zip((100..200).flat_map(|now| [now; 3])) {
            refusal = refusal.after_refusal(BACKEND, arrive(client, now), Evidence::ClientReset);
            assert!(!refusal.repels(arrive(0, now)) && !refusal.is_persistent());
        }
    }

    #[test]
    fn a_refusal_names_its_backend_and_holds_on_a_cpu_whose_clock_lags() {
        let refusal = Refusal::default().after_refusal(BACKEND, arrive(1, 100), Evidence::Socket);
        assert!(refusal.is_of(BACKEND) && refusal.repels(arrive(1, 99)));
        for other in [BackendId::new(5000 - 4096, 3), BackendId::new(5000, 4)] {
            assert_eq!(Refusal::record_index(other), Refusal::record_index(BACKEND));
            assert!(!refusal.is_of(other));
        }
        assert!(!Refusal::default().is_of(BackendId::new(1, 0)));
    }
}
