//! Frontends and slot tables: the map types that lead from a VIP and port to a service's backends.

use crate::{Addr, BackendId, Port, bits::BitField, config::MAX_SERVICES};

/// The address, port and protocol that clients connect to: the key of the `FRONTENDS` and
/// `SOCKET_FRONTENDS` maps, 20 bytes.
///
/// `FRONTENDS` serves incoming packets and holds a [`FrontendMapValue`]. `SOCKET_FRONTENDS` serves
/// the node's own sockets and holds only the service's index.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Frontend {
    /// The virtual IP.
    pub addr: Addr,
    /// The port that clients connect to.
    pub port: Port,
    /// IANA protocol number, see [`crate::Protocol`].
    pub protocol: u8,
    /// 1 if `port` is the first port of a range, see [`crate::port_range`].
    is_range: u8,
}

impl Frontend {
    /// Returns the port, the protocol and the last 32 bits of the address as one word.
    #[inline(always)]
    pub const fn pack_for_sample(addr: &Addr, port: Port, protocol: u8) -> u64 {
        (addr.words()[3] as u64) << 32 | (protocol as u64) << 16 | port.get() as u64
    }

    /// Creates the key of a frontend with a single port.
    #[inline(always)]
    pub const fn new(addr: Addr, port: Port, protocol: u8) -> Self {
        Self {
            addr,
            port,
            protocol,
            is_range: 0,
        }
    }

    /// Makes this the key of the port range that starts at `first`, on the same address and protocol.
    #[inline(always)]
    pub const fn set_port_range_start(&mut self, first: u16) {
        (self.port, self.is_range) = (Port::new(first), 1);
    }

    /// Returns whether this is the key of a port range.
    #[inline(always)]
    pub const fn is_range(&self) -> bool {
        self.is_range != 0
    }
}

/// Value of the `FRONTENDS` map, one word: the frontend's flags and its service's index in the
/// `SERVICES` map. The index does not change while the frontend exists.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FrontendMapValue(pub u32);

impl FrontendMapValue {
    const SERVICE: BitField = BitField::from_low_bits(29);
    /// Flag: the frontend's address is also the source address of SNAT flows or of the host's own
    /// connections.
    const RECEIVES_REPLIES: BitField = Self::SERVICE.next_field(1);
    /// Flag: the host's firewall judges the first packet of each flow, see [`crate::firewall`].
    const ASKS_FIREWALL: BitField = Self::RECEIVES_REPLIES.next_field(1);
    /// Flag: only clients within the service's source ranges (map `SOURCE_RANGES`) may use this
    /// frontend.
    const HAS_SOURCE_RANGES: BitField = Self::ASKS_FIREWALL.next_field(1);

    /// The value that stands for "no frontend", for connections that a client opens directly to a
    /// backend's own IP address. Such flows always have flow entries, and are not counted for any
    /// service.
    pub const NONE: Self = Self(Self::SERVICE.max_value() as u32);

    /// Creates the value for a frontend of the service with index `service`.
    #[inline(always)]
    pub const fn new(service: u32, has_source_ranges: bool) -> Self {
        Self(service).with_flag(Self::HAS_SOURCE_RANGES, has_source_ranges)
    }

    #[inline(always)]
    const fn with_flag(self, flag: BitField, set: bool) -> Self {
        Self(flag.with_value(self.0 as u64, set as u64) as u32)
    }

    /// Returns the index of the frontend's service.
    #[inline(always)]
    pub const fn service_index(self) -> u32 {
        Self::SERVICE.get(self.0 as u64) as u32
    }

    /// Returns a copy with the `RECEIVES_REPLIES` flag set to `receives_replies`. The flag says that a
    /// packet to this frontend may be a reply, either to a SNAT flow or to one of the host's own
    /// connections.
    #[inline(always)]
    #[must_use]
    pub const fn with_may_receive_replies_flag(self, receives_replies: bool) -> Self {
        self.with_flag(Self::RECEIVES_REPLIES, receives_replies)
    }

    /// Returns a copy for which [`Self::asks_firewall`] returns `asks`.
    #[must_use]
    pub const fn with_asks_firewall_flag(self, asks: bool) -> Self {
        self.with_flag(Self::ASKS_FIREWALL, asks)
    }

    /// Returns whether the host's firewall judges the first packet of each flow.
    #[inline(always)]
    pub const fn asks_firewall(self) -> bool {
        Self::ASKS_FIREWALL.is_nonzero(self.0 as u64)
    }

    /// Returns whether the frontend has no source ranges and receives no replies, so that packets
    /// to it can go to the service without further checks.
    #[inline(always)]
    pub const fn skips_source_range_and_reply_checks(self) -> bool {
        !self.has_source_ranges() && !Self::RECEIVES_REPLIES.is_nonzero(self.0 as u64)
    }

    /// Returns whether access is restricted by `loadBalancerSourceRanges`.
    #[inline(always)]
    pub const fn has_source_ranges(self) -> bool {
        Self::HAS_SOURCE_RANGES.is_nonzero(self.0 as u64)
    }
}

/// A service index and a client address, 20 bytes. It is the key of the `AFFINITY` map. It is also
/// the key data of the LPM trie `SOURCE_RANGES`, where a prefix covers the 32 bits of the service
/// index followed by the client network.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ServiceClient {
    /// The service's index.
    pub service_index: u32,
    /// The client's address.
    pub addr: Addr,
}

impl ServiceClient {
    /// Prefix length of a key in the source range trie (`SOURCE_RANGES`) that matches exactly one
    /// client of one service.
    pub const FULL_PREFIX_LEN: u32 = 32 + 128;
    /// Number of key bits that precede an IPv4 prefix in the source range trie: the service index
    /// and the IPv4-mapped prefix.
    pub const V4_PREFIX_OFFSET: u32 = 32 + 96;
    /// Number of key bits that precede an IPv6 prefix in the source range trie: the service index.
    pub const V6_PREFIX_OFFSET: u32 = 32;
}

/// A client's session affinity: the backend for its next flow and an expiry time. It is the value
/// of the `AFFINITY` map, one word.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SessionAffinityEntry(pub u64);

impl SessionAffinityEntry {
    const BACKEND: BitField = BitField::from_low_bits(32);
    /// The last tick in which the affinity is valid, see [`crate::flow::ns_to_ticks`].
    const EXPIRES: BitField = Self::BACKEND.next_field(32);

    /// Creates an affinity to `backend` that is valid up to and including tick `expires`.
    #[inline(always)]
    pub const fn new(backend: BackendId, expires: u32) -> Self {
        Self(Self::EXPIRES.with_value(backend.0 as u64, expires as u64))
    }

    /// Returns the backend that the client's new flows should go to.
    #[inline(always)]
    pub const fn backend(self) -> BackendId {
        BackendId(Self::BACKEND.get(self.0) as u32)
    }

    /// Returns the last tick in which the affinity is valid.
    pub const fn expires_at_tick(self) -> u32 {
        Self::EXPIRES.get(self.0) as u32
    }

    /// Returns the number of ticks from `now` until the affinity expires, or 0 if it has.
    pub const fn ticks_left(self, now: u32) -> u32 {
        match self.is_expired(now) {
            true => 0,
            false => self.expires_at_tick().wrapping_sub(now),
        }
    }

    /// Returns whether the affinity has expired at tick `now`.
    #[inline(always)]
    pub const fn is_expired(self, now: u32) -> bool {
        (Self::EXPIRES.get(self.0) as u32).wrapping_sub(now) > u32::MAX / 2
    }
}

/// Flags for the roles that an IP address has in the datapath: the value of the `ADDRESSES` map
/// (key: [`Addr`]).
///
/// Unrelated host traffic causes a lookup in this map only on a false positive of the address
/// filter (map `ADDRESS_FILTER`).
#[repr(transparent)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AddressRoles(pub u32);

impl AddressRoles {
    /// The address of at least one frontend.
    pub const VIP: Self = Self(1);
    /// An address of the host itself. Naru intercepts only the ports of services on it.
    pub const HOST: Self = Self(1 << 1);
    /// A SNAT source address, to which the replies of `nat` flows return.
    pub const SNAT: Self = Self(1 << 2);
    /// The address of a backend in `local` mode, which is the source of that backend's replies.
    pub const LOCAL_BACKEND: Self = Self(1 << 3);
    /// An address of this node that receives GUE packets from nodes on other subnets, see
    /// [`crate::tunnel`].
    pub const TUNNEL: Self = Self(1 << 5);
    /// A VIP that is the source address of its own new `nat` flows, so that their replies follow
    /// the VIP to another node.
    pub const VIP_SNAT: Self = Self(1 << 6);
    /// A VIP that is, or recently was, the SNAT address of `nat` flows ([`Self::VIP_SNAT`]). A packet
    /// to it may therefore be a backend's reply.
    pub const VIP_SNAT_REPLIES: Self = Self(1 << 7);
    /// A VIP that a Service lists only as an external IP, and not as a load balancer address. It may
    /// belong to a pod or another machine, so Naru intercepts only the ports of services on it. A VIP in
    /// mode `announce` has this flag too, because kube-proxy needs its fragments and ICMP errors.
    pub const EXTERNAL_IP: Self = Self(1 << 8);
    /// A cluster IP that is served for packets that a router sends to this node. It also has
    /// [`Self::VIP`] and [`Self::EXTERNAL_IP`], so Naru intercepts only the ports of services on it.
    pub const CLUSTER_IP: Self = Self(1 << 9);
    /// A floating address, which one node at a time has on an interface. It also has [`Self::HOST`],
    /// but its connections may have started on another node.
    pub const FLOATING: Self = Self(1 << 10);
    /// A VIP that was an address of the host. It may return at any moment, as after `ifup`, and its other ports must then
    /// work before the agent has noticed.
    pub const FORMER_HOST: Self = Self(1 << 11);
    /// The agent announces the address on the LAN by ARP or NDP. The BPF program ignores this flag.
    /// It is stored for the next agent process, which may have to start without a valid
    /// configuration.
    pub const ANNOUNCED: Self = Self(1 << 16);

    /// A VIP that answers ICMP echo requests, because at least one of its services has a usable
    /// backend, or keeps its addresses without one.
    pub const ANSWERS_PING: Self = Self(1 << 4);

    /// Returns whether all flags of `other` are set.
    #[inline(always)]
    pub const fn contains(self, other: Self) -> bool {
        self.0 & other.0 == other.0
    }

    /// Returns whether a packet to the address may be the reply of a `nat` flow.
    #[inline(always)]
    pub const fn receives_snat_replies(self) -> bool {
        self.0 & (Self::SNAT.0 | Self::VIP_SNAT_REPLIES.0) != 0
    }

    /// Returns whether any flag of `other` is set.
    #[inline(always)]
    pub const fn intersects(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }

    /// Returns these flags with those of `other` added.
    #[inline(always)]
    #[must_use]
    pub const fn with(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// Returns these flags with those of `other` removed.
    #[inline(always)]
    #[must_use]
    pub const fn without(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }
}

/// The load-balancing algorithm by which a service picks a slot for a new flow. Hash-based
/// algorithms have odd discriminants.
#[repr(u8)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Algorithm {
    /// Picks slots in exact rotation, using a counter that all CPUs share.
    #[default]
    RoundRobin = 0,
    /// Picks a slot by the hash of the 5-tuple, from a Maglev consistent-hashing table (NSDI'16).
    Maglev = 1,
    /// Picks the backend with the fewest open flows relative to its weight. Only the backends in the
    /// next slots of the service's round-robin table are compared.
    LeastConnections = 2,
}

impl Algorithm {
    /// All algorithms, indexed by their discriminants.
    pub const ALL: [Self; 3] = [Self::RoundRobin, Self::Maglev, Self::LeastConnections];

    /// The hint shown to a user who has given an unknown algorithm name.
    pub const UNKNOWN_NAME_HINT: &str = "write round-robin, maglev or least-connections";

    /// Returns the name used in flags, annotations and CLI tables.
    pub const fn name(self) -> &'static str {
        match self {
            Self::RoundRobin => "round-robin",
            Self::Maglev => "maglev",
            Self::LeastConnections => "least-connections",
        }
    }

    /// Returns the algorithm with this name, or `None` if the name is unknown.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL
            .into_iter()
            .find(|algorithm| algorithm.name() == name)
    }

    /// Returns whether the slot is computed from a hash of each packet, so that flows can be
    /// forwarded without a flow entry.
    #[inline(always)]
    pub const fn is_hash_based(self) -> bool {
        self as u8 & 1 != 0
    }
}

impl core::fmt::Display for Algorithm {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.write_str(self.name())
    }
}

/// Returns the index in the `SERVICES` map of a service's slot table for packets that another node
/// has forwarded here by DSR. That table contains only local backends. All other packets use the
/// table at index `service`.
#[inline(always)]
pub const fn dsr_lookup_table_index(service: u32) -> u32 {
    service + MAX_SERVICES as u32
}

/// Returns the index in `RR_COUNTERS` for the table at `table_index` in `SERVICES`. A service's two counters are adjacent,
/// so that few services need only the start of the map.
#[inline(always)]
pub const fn round_robin_counter_index(table_index: u32) -> u32 {
    table_index % MAX_SERVICES as u32 * 2 + table_index / MAX_SERVICES as u32
}

/// Returns the index in the `SERVICES` map of a service's previous Maglev table. That table is kept
/// while stateless flows that started under it may still exist.
#[inline(always)]
pub const fn previous_maglev_table_index(service: u32) -> u32 {
    service + 2 * MAX_SERVICES as u32
}

/// Describes a service's backend lookup table: its range in the `SLOTS` map and its algorithm. It
/// is an entry of the `SERVICES` map (index: the service's index, or its [`dsr_lookup_table_index`]).
///
/// The descriptor is one word, so a single store switches a service to another table atomically. A
/// length of zero means that no backend is usable.
#[repr(transparent)]
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SlotTable(pub u64);

impl SlotTable {
    const OFFSET: BitField = BitField::from_low_bits(32);
    const LEN: BitField = Self::OFFSET.next_field(24);
    /// Flag: the service's load-balancing algorithm picks the backend by hashing the packet. It is
    /// the lowest bit of the [`Algorithm`] discriminant.
    const HASH_BASED: BitField = Self::LEN.next_field(1);
    /// Flag: the service has session affinity (map `AFFINITY`).
    const AFFINITY: BitField = Self::HASH_BASED.next_field(1);
    /// The bits of the service's [`Algorithm`] discriminant other than the lowest, which is stored
    /// in `HASH_BASED`.
    const ALGORITHM: BitField = Self::AFFINITY.next_field(5);
    /// Flag: the user has turned [retries](crate::retry) off.
    const NO_RETRY: BitField = Self::ALGORITHM.next_field(1);

    /// The maximum number of slots in one table.
    pub const MAX_LEN: u32 = Self::LEN.max_value() as u32;

    /// Creates the descriptor of a table of `len` slots (at most [`Self::MAX_LEN`]) that starts at
    /// `offset` in the `SLOTS` map.
    #[inline(always)]
    pub const fn new(offset: u32, len: u32, algorithm: Algorithm) -> Self {
        debug_assert!(len <= Self::MAX_LEN);
        let number = algorithm as u64;
        let word = Self::LEN.with_value(offset as u64, len as u64);
        let word = Self::HASH_BASED.with_value(word, number);
        Self(Self::ALGORITHM.with_value(word, number >> 1))
    }

    /// Returns a copy with session affinity enabled or disabled.
    #[inline(always)]
    #[must_use]
    pub const fn with_affinity(self, enabled: bool) -> Self {
        Self(Self::AFFINITY.with_value(self.0, enabled as u64))
    }

    /// Returns whether the service has session affinity, so that a client's new flows go to the
    /// backend of its previous flow.
    #[inline(always)]
    pub const fn has_affinity(self) -> bool {
        Self::AFFINITY.is_nonzero(self.0)
    }

    /// Returns a copy with retries turned on or off.
    #[inline(always)]
    #[must_use]
    pub const fn with_retries(self, enabled: bool) -> Self {
        Self(Self::NO_RETRY.with_value(self.0, !enabled as u64))
    }

    /// Returns whether a flow may get another backend if its own fails. A hash must give the same backend on
    /// every node, and an affinity binds the client.
    #[inline(always)]
    pub const fn allows_retries(self) -> bool {
        !(Self::NO_RETRY.is_nonzero(self.0) | self.is_hash_based() | self.has_affinity())
            & (self.len() > 1)
    }

    /// Returns the index of the table's first slot in the `SLOTS` map.
    #[inline(always)]
    pub const fn first_slot_index(self) -> u32 {
        Self::OFFSET.get(self.0) as u32
    }

    /// Returns the number of slots in the table.
    #[inline(always)]
    pub const fn len(self) -> u32 {
        Self::LEN.get(self.0) as u32
    }

    /// Returns whether the table has no slots, which means that no backend is usable.
    #[inline(always)]
    pub const fn is_empty(self) -> bool {
        self.len() == 0
    }

    /// Creates an empty table for a service that has backends only on other nodes and may not
    /// forward to them. New flows are dropped instead of rejected, because a retry may reach
    /// another node.
    #[inline(always)]
    #[must_use]
    pub const fn empty_because_all_backends_are_remote(algorithm: Algorithm) -> Self {
        Self::new(1, 0, algorithm)
    }

    /// Returns whether the table is empty because the service has backends only on other nodes and
    /// may not forward to them.
    #[inline(always)]
    pub const fn has_only_remote_backends(self) -> bool {
        self.is_empty() && self.first_slot_index() != 0
    }

    /// Returns whether the slot is computed from a hash of each packet, see
    /// [`Algorithm::is_hash_based`].
    #[inline(always)]
    pub const fn is_hash_based(self) -> bool {
        Self::HASH_BASED.is_nonzero(self.0)
    }

    /// Returns whether the service picks the backend with the fewest open flows
    /// ([`Algorithm::LeastConnections`]).
    #[inline(always)]
    pub const fn uses_least_connections(self) -> bool {
        Self::ALGORITHM.get(self.0) == Algorithm::LeastConnections as u64 >> 1
    }

    /// Returns the table's load-balancing algorithm. An unknown algorithm, written by a newer
    /// version, is treated as round robin.
    #[inline(always)]
    pub const fn algorithm(self) -> Algorithm {
        let number = (Self::ALGORITHM.get(self.0) << 1 | self.is_hash_based() as u64) as usize;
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
            self.first_slot_index(),
            self.len()
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packed_lookup_table_descriptor_round_trips_for_every_balancing_algorithm() {
        for (number, algorithm) in Algorithm::ALL.into_iter().enumerate() {
            assert_eq!(
                (algorithm as usize, Algorithm::from_name(algorithm.name())),
                (number, Some(algorithm))
            );
            for affinity in [false, true] {
                let table =
                    SlotTable::new(u32::MAX, SlotTable::MAX_LEN, algorithm).with_affinity(affinity);
                assert_eq!(
                    (table.first_slot_index(), table.len()),
                    (u32::MAX, SlotTable::MAX_LEN)
                );
                assert_eq!(
                    (table.algorithm(), table.has_affinity()),
                    (algorithm, affinity)
                );
                assert_eq!(table.is_hash_based(), algorithm.is_hash_based());
            }
        }
        // This bit layout is stored in pinned maps of ABI version 10 and must not change.
        let maglev = SlotTable::new(7, 5, Algorithm::Maglev).with_affinity(true);
        assert_eq!(maglev.0, 3 << 56 | 5 << 32 | 7);
    }

    #[test]
    fn service_index_and_flags_round_trip_through_the_packed_frontend_map_value() {
        let entry = FrontendMapValue::new(MAX_SERVICES as u32, true);
        let entry = entry.with_may_receive_replies_flag(true);
        assert_eq!(entry.0, 5 << 29 | MAX_SERVICES as u32);
        assert!(entry.has_source_ranges() && entry.service_index() == MAX_SERVICES as u32);
        let plain = FrontendMapValue::new(1, false);
        assert!(
            !plain
                .with_may_receive_replies_flag(true)
                .skips_source_range_and_reply_checks()
        );
        let of_release = FrontendMapValue(plain.0 | 1 << 30);
        assert!(
            of_release.skips_source_range_and_reply_checks() && of_release.service_index() == 1
        );
    }
}
