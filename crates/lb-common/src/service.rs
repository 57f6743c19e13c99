//! Frontends, slot tables and slots: how a VIP:port finds its backends.

use crate::{Addr, BackendId, Port, bits::Bits, config::MAX_SERVICES};

/// Key of maps `FRONTENDS` and `INTERNAL`: the address, port and protocol that clients
/// speak to, 20 bytes.
///
/// The value in `FRONTENDS`, for packets that come in, is an [`Entry`]; in `INTERNAL`, for
/// the node's own sockets, the service's index alone.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Frontend {
    /// The virtual IP.
    pub addr: Addr,
    /// The port.
    pub port: Port,
    /// IANA protocol number, see [`crate::Protocol`].
    pub protocol: u8,
    pad: u8,
}

impl Frontend {
    /// A frontend with its padding zeroed, as a map key needs it.
    #[inline(always)]
    pub const fn new(addr: Addr, port: Port, protocol: u8) -> Self {
        Self {
            addr,
            port,
            protocol,
            pad: 0,
        }
    }
}

/// Value of map `FRONTENDS`, one word: the index of a service in `SERVICES`, fixed while the
/// frontend exists, and what is to be known of the frontend.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Entry(pub u32);

impl Entry {
    const SERVICE: Bits = Bits::first(29);
    /// Its address is also the source of `nat` flows or of the host's connections.
    const SOURCE: Bits = Self::SERVICE.next(1);
    /// Each of its flows is recorded, since it is not what replies are restored to.
    const RECORDED: Bits = Self::SOURCE.next(1);
    /// Only clients in map `SOURCES` may use it.
    const GUARDED: Bits = Self::RECORDED.next(1);

    /// The way of who came by no frontend: flows by it have records, and count for no service.
    pub const NONE: Self = Self(Self::SERVICE.max() as u32).recorded(true);

    /// The way to the service with this index.
    #[inline(always)]
    pub const fn new(service: u32, guarded: bool) -> Self {
        Self(service).with(Self::GUARDED, guarded)
    }

    #[inline(always)]
    const fn with(self, part: Bits, set: bool) -> Self {
        Self(part.put(self.0 as u64, set as u64) as u32)
    }

    /// The same, with or without a record of each flow.
    #[inline(always)]
    #[must_use]
    pub const fn recorded(self, recorded: bool) -> Self {
        self.with(Self::RECORDED, recorded)
    }

    /// Index of the service.
    #[inline(always)]
    pub const fn service(self) -> u32 {
        Self::SERVICE.get(self.0 as u64) as u32
    }

    /// Whether each of its flows is recorded, with its reply.
    #[inline(always)]
    pub const fn is_recorded(self) -> bool {
        Self::RECORDED.any(self.0 as u64)
    }

    /// Sets whether packets to the frontend may be replies, to a `nat` flow or to the host.
    #[inline(always)]
    #[must_use]
    pub const fn source(self, source: bool) -> Self {
        self.with(Self::SOURCE, source)
    }

    /// Whether all clients may use it, and no packets to it are replies: the service is all that
    /// needs to be known.
    #[inline(always)]
    pub const fn is_plain(self) -> bool {
        !self.is_guarded() && !Self::SOURCE.any(self.0 as u64)
    }

    /// Whether only certain clients may use it.
    #[inline(always)]
    pub const fn is_guarded(self) -> bool {
        Self::GUARDED.any(self.0 as u64)
    }
}

/// A client of a service, 20 bytes: key of map `AFFINITY`, and behind a prefix length of
/// map `SOURCES`, where the prefix is the service's 32 bits and those of the network.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Client {
    /// The service's index.
    pub service: u32,
    /// The client's address.
    pub addr: Addr,
}

impl Client {
    /// Bits of a key of map `SOURCES` that names one client of one service.
    pub const BITS: u32 = 32 + 128;
    /// Bits before those of an IPv4 network: the service's, and the mapped prefix.
    pub const V4_BITS: u32 = 32 + 96;
    /// Bits before those of an IPv6 network.
    pub const V6_BITS: u32 = 32;
}

/// Value of map `AFFINITY`: where a client's next flow goes, one word.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Affinity(pub u64);

impl Affinity {
    const BACKEND: Bits = Bits::first(32);
    /// The last [`crate::flow::tick`] that counts.
    const EXPIRES: Bits = Self::BACKEND.next(32);

    /// To `backend` until `expires`.
    #[inline(always)]
    pub const fn new(backend: BackendId, expires: u32) -> Self {
        Self(Self::EXPIRES.put(backend.0 as u64, expires as u64))
    }

    /// The backend.
    #[inline(always)]
    pub const fn backend(self) -> BackendId {
        BackendId(Self::BACKEND.get(self.0) as u32)
    }

    /// Whether it counts no more in tick `now`.
    #[inline(always)]
    pub const fn is_expired(self, now: u32) -> bool {
        (Self::EXPIRES.get(self.0) as u32).wrapping_sub(now) > u32::MAX / 2
    }
}

/// Value of map `ADDRESSES` (key: [`Addr`]): what an address means to the program, a bit set.
///
/// A packet of the host's other traffic gets here only where `FILTER` does not know its address.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AddressUse(pub u32);

impl AddressUse {
    /// The address of at least one frontend.
    pub const VIP: Self = Self(1);
    /// An address of the host itself: only the services' ports of it are taken.
    pub const HOST: Self = Self(1 << 1);
    /// The source of `nat` flows: replies come back to it.
    pub const SNAT: Self = Self(1 << 2);
    /// Backends in `local` mode have it: replies leave from it.
    pub const LOCAL_BACKEND: Self = Self(1 << 3);
    /// An address of this node that nodes behind routers send packets to, see [`crate::tunnel`].
    pub const TUNNEL: Self = Self(1 << 5);
    /// The agent claims it on the LAN. The program does not read this: it is kept for
    /// the next agent, which may have to go on without a valid source.
    pub const ANNOUNCED: Self = Self(1 << 16);

    /// A VIP that answers pings: one of its services has a usable backend.
    pub const PINGED: Self = Self(1 << 4);

    /// Whether all bits of `other` are set.
    #[inline(always)]
    pub const fn contains(self, other: Self) -> bool {
        self.0 & other.0 == other.0
    }

    /// The union of both.
    #[inline(always)]
    #[must_use]
    pub const fn with(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// What is left without any of the bits of `other`.
    #[inline(always)]
    #[must_use]
    pub const fn without(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }
}

/// How a service picks a slot for a new flow. The numbers of those that go by a hash are odd.
#[repr(u8)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Algorithm {
    /// Slots in turn, by a counter that all CPUs share: exact order.
    #[default]
    RoundRobin = 0,
    /// Slots by a hash of the 5-tuple; the table is a Maglev table (NSDI'16).
    Maglev = 1,
}

impl Algorithm {
    /// All of them, each at the place of its number.
    pub const ALL: [Self; 2] = [Self::RoundRobin, Self::Maglev];

    /// What to write where a name is none of theirs.
    pub const REMEDY: &str = "write round-robin or maglev";

    /// The name in flags, annotations and tables: `round-robin`, `maglev`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::RoundRobin => "round-robin",
            Self::Maglev => "maglev",
        }
    }

    /// The one with this name.
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|it| it.name() == name)
    }

    /// Whether each packet says which slot its flow is of: no flow needs a record then.
    #[inline(always)]
    pub const fn hashes(self) -> bool {
        self as u8 & 1 != 0
    }
}

impl core::fmt::Display for Algorithm {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.write_str(self.name())
    }
}

/// Index in map `SERVICES` of the table for what a peer handed over to this node: only the
/// backends on it are in there. What comes otherwise takes the table at `service` itself.
#[inline(always)]
pub const fn handover_table(service: u32) -> u32 {
    service + MAX_SERVICES as u32
}

/// Index in map `SERVICES` of the Maglev table that a service had before, for as long as flows
/// without a record may be of that time.
#[inline(always)]
pub const fn former_table(service: u32) -> u32 {
    service + 2 * MAX_SERVICES as u32
}

/// Entry of map `SERVICES` (index: the service's, or [`handover_table`] of it): where a
/// service's slots are.
///
/// One word, so that one store switches a service to another table as a whole.
/// A length of zero means that no backend is usable.
#[repr(transparent)]
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SlotTable(pub u64);

impl SlotTable {
    const OFFSET: Bits = Bits::first(32);
    const LEN: Bits = Self::OFFSET.next(24);
    /// The lowest bit of the algorithm's number: [`Algorithm::hashes`].
    const HASHES: Bits = Self::LEN.next(1);
    /// Clients come back to their backend (map `AFFINITY`).
    const AFFINE: Bits = Self::HASHES.next(1);
    /// The other bits of the algorithm's number.
    const ALGORITHM: Bits = Self::AFFINE.next(6);

    /// The most slots that a table may have.
    pub const MAX_LEN: u32 = Self::LEN.max() as u32;

    /// A table of `len` slots (at most [`Self::MAX_LEN`]) from slot `offset` on.
    #[inline(always)]
    pub const fn new(offset: u32, len: u32, algorithm: Algorithm) -> Self {
        debug_assert!(len <= Self::MAX_LEN);
        let number = algorithm as u64;
        let word = Self::LEN.put(offset as u64, len as u64);
        let word = Self::HASHES.put(word, number);
        Self(Self::ALGORITHM.put(word, number >> 1))
    }

    /// The same, with or without session affinity.
    #[inline(always)]
    #[must_use]
    pub const fn affine(self, affine: bool) -> Self {
        Self(Self::AFFINE.put(self.0, affine as u64))
    }

    /// Whether a client's next flow goes where its last one went.
    #[inline(always)]
    pub const fn is_affine(self) -> bool {
        Self::AFFINE.any(self.0)
    }

    /// Index of the first slot in map `SLOTS`.
    #[inline(always)]
    pub const fn offset(self) -> u32 {
        Self::OFFSET.get(self.0) as u32
    }

    /// Number of slots.
    #[inline(always)]
    pub const fn len(self) -> u32 {
        Self::LEN.get(self.0) as u32
    }

    /// Whether no backend is usable.
    #[inline(always)]
    pub const fn is_empty(self) -> bool {
        self.len() == 0
    }

    /// An empty table of a service whose backends are all elsewhere, though flows may not go there:
    /// who tries again may reach another node.
    #[inline(always)]
    #[must_use]
    pub const fn elsewhere(algorithm: Algorithm) -> Self {
        Self::new(1, 0, algorithm)
    }

    /// Whether it is one.
    #[inline(always)]
    pub const fn is_elsewhere(self) -> bool {
        self.is_empty() && self.offset() != 0
    }

    /// Whether each packet says which slot its flow is of, see [`Algorithm::hashes`].
    #[inline(always)]
    pub const fn hashes(self) -> bool {
        Self::HASHES.any(self.0)
    }

    /// How a slot is picked; of a later version's algorithm, in turn.
    #[inline(always)]
    pub const fn algorithm(self) -> Algorithm {
        let number = (Self::ALGORITHM.get(self.0) << 1 | self.hashes() as u64) as usize;
        if number < Algorithm::ALL.len() {
            Algorithm::ALL[number]
        } else {
            Algorithm::RoundRobin
        }
    }
}

impl core::fmt::Debug for SlotTable {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        write!(
            f,
            "{}[{}..+{}]",
            self.algorithm(),
            self.offset(),
            self.len()
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_table_says_reads_back_whatever_the_algorithm() {
        for (number, algorithm) in Algorithm::ALL.into_iter().enumerate() {
            assert_eq!(
                (algorithm as usize, Algorithm::named(algorithm.name())),
                (number, Some(algorithm))
            );
            for affine in [false, true] {
                let table = SlotTable::new(u32::MAX, SlotTable::MAX_LEN, algorithm).affine(affine);
                assert_eq!(
                    (table.offset(), table.len()),
                    (u32::MAX, SlotTable::MAX_LEN)
                );
                assert_eq!((table.algorithm(), table.is_affine()), (algorithm, affine));
                assert_eq!(table.hashes(), algorithm.hashes());
            }
        }
        // As pinned maps have them since their format 10.
        let maglev = SlotTable::new(7, 5, Algorithm::Maglev).affine(true);
        assert_eq!(maglev.0, 3 << 56 | 5 << 32 | 7);
    }

    #[test]
    fn what_an_entry_says_reads_back() {
        let entry = Entry::new(MAX_SERVICES as u32, true);
        assert_eq!(
            (entry.service(), entry.is_guarded(), entry.is_recorded()),
            (MAX_SERVICES as u32, true, false)
        );
        let entry = entry.recorded(true).source(true);
        assert_eq!(entry.0, 7 << 29 | MAX_SERVICES as u32);
        assert!(
            !Entry::new(1, false).source(true).is_plain()
                && Entry::new(1, false).recorded(true).is_plain()
        );
    }
}
