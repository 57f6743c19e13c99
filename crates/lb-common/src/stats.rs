//! Packet, byte and flow counters.
//!
//! A per-CPU map with an entry for every possible service and backend would be too large, because the
//! kernel allocates it for every possible CPU. Each service and backend has an entry in the shared map
//! `TRAFFIC` instead, which needs atomic operations. Its [`CounterId`] also selects an entry in the
//! small per-CPU map `CPU_TRAFFIC`, for which several counters compete. The BPF programs use that entry
//! only for the counter that `TRAFFIC_OWNERS` names as the entry's [`PerCpuCounterEntryOwner`]. A counter's
//! value is the sum of its shared entry and, if it owns one, its per-CPU entry.
//!
//! Initially, the counters with the lowest IDs own the per-CPU entries. The agent reassigns an entry
//! when a competing counter is much busier than its owner.
//!
//! The programs never reassign an entry, because a reader could then see a count twice or not at
//! all. Two busy counters that select the same entry leave one of them in the shared map.

use crate::{FlowState, config};

/// Traffic counters of a service or backend, 40 bytes: the value of the maps `TRAFFIC` and
/// `CPU_TRAFFIC`. Byte counts include the link-layer header.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TrafficCounters {
    /// Packets from clients.
    pub packets_from_clients: u64,
    /// Bytes from clients.
    pub bytes_from_clients: u64,
    /// Packets to clients.
    pub packets_to_clients: u64,
    /// Bytes to clients.
    pub bytes_to_clients: u64,
    /// Number of new flows.
    pub flows_started: u64,
}

impl TrafficCounters {
    /// The size of the counters in 64-bit words.
    pub const WORDS: usize = size_of::<Self>() / size_of::<u64>();

    /// Returns the fields in memory order.
    pub const fn to_words(self) -> [u64; Self::WORDS] {
        [
            self.packets_from_clients,
            self.bytes_from_clients,
            self.packets_to_clients,
            self.bytes_to_clients,
            self.flows_started,
        ]
    }

    /// Creates the counters from their fields in memory order.
    pub const fn from_words(words: [u64; Self::WORDS]) -> Self {
        Self {
            packets_from_clients: words[0],
            bytes_from_clients: words[1],
            packets_to_clients: words[2],
            bytes_to_clients: words[3],
            flows_started: words[4],
        }
    }

    /// Returns how often the programs have updated the counters: once per packet and new flow.
    pub const fn packet_and_flow_count(self) -> u64 {
        self.packets_from_clients
            .wrapping_add(self.packets_to_clients)
            .wrapping_add(self.flows_started)
    }
}

impl core::ops::AddAssign for TrafficCounters {
    fn add_assign(&mut self, other: Self) {
        self.packets_from_clients = self
            .packets_from_clients
            .wrapping_add(other.packets_from_clients);
        self.bytes_from_clients = self
            .bytes_from_clients
            .wrapping_add(other.bytes_from_clients);
        self.packets_to_clients = self
            .packets_to_clients
            .wrapping_add(other.packets_to_clients);
        self.bytes_to_clients = self.bytes_to_clients.wrapping_add(other.bytes_to_clients);
        self.flows_started = self.flows_started.wrapping_add(other.flows_started);
    }
}

/// Identifies the traffic counters of a service or backend: the key of the `TRAFFIC` map. Services
/// have the even IDs and backends the odd ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CounterId(pub u32);

impl CounterId {
    /// Number of entries in the `TRAFFIC` map.
    pub const SHARED_LEN: usize = 2 * config::MAX_BACKENDS;
    /// Number of entries in the `CPU_TRAFFIC` and `TRAFFIC_OWNERS` maps. They take 320 KiB for each
    /// possible CPU.
    pub const PER_CPU_LEN: usize = 1 << 13;

    /// Returns the ID of the traffic counters of the service at `index`.
    #[inline(always)]
    pub const fn of_service(index: u32) -> Self {
        Self(index << 1)
    }

    /// Returns the ID of the traffic counters of the backend at `index`, see
    /// [`crate::BackendId::index`].
    #[inline(always)]
    pub const fn of_backend(index: u32) -> Self {
        Self(index << 1 | 1)
    }

    /// Returns whether the ID belongs to a backend and not to a service.
    pub const fn is_backend(self) -> bool {
        self.0 & 1 != 0
    }

    /// Returns the index of the service or backend.
    pub const fn index(self) -> u32 {
        self.0 >> 1
    }

    /// Returns the index of the one entry in the per-CPU map `CPU_TRAFFIC` that this counter may be
    /// assigned. Several counters compete for each entry.
    #[inline(always)]
    pub const fn per_cpu_map_index(self) -> u32 {
        self.0 % Self::PER_CPU_LEN as u32
    }

    /// Returns the value that the `TRAFFIC_OWNERS` map must hold for this service or backend to be
    /// counted in the per-CPU map `CPU_TRAFFIC`, instead of the shared map `TRAFFIC`.
    #[inline(always)]
    pub const fn to_per_cpu_entry_owner(self) -> PerCpuCounterEntryOwner {
        PerCpuCounterEntryOwner((self.0 / Self::PER_CPU_LEN as u32) as u64)
    }
}

const _: () = assert!(config::MAX_SERVICES <= config::MAX_BACKENDS);

/// Identifies the service or backend that currently counts its traffic in an entry of the per-CPU map
/// `CPU_TRAFFIC`: an element of `TRAFFIC_OWNERS`.
///
/// Bits 0–31 hold the owner's ID divided by [`CounterId::PER_CPU_LEN`]. Bit 63 is set while the
/// entry is closed for a handover, and bits 32–62 then name the successor in the same way. A closed
/// entry matches no [`CounterId::to_per_cpu_entry_owner`], so the programs leave it alone.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PerCpuCounterEntryOwner(pub u64);

impl PerCpuCounterEntryOwner {
    const CLOSED: u64 = 1 << 63;

    /// Returns the ID of the service or backend whose counts the `CPU_TRAFFIC` entry at `per_cpu_map_index`
    /// holds, even while the entry is being handed over to another.
    pub const fn counter_id(self, per_cpu_map_index: u32) -> CounterId {
        let first_id = (self.0 as u32).wrapping_mul(CounterId::PER_CPU_LEN as u32);
        CounterId(first_id | per_cpu_map_index)
    }

    /// Returns the `TRAFFIC_OWNERS` value that begins to reassign an entry of the per-CPU map
    /// `CPU_TRAFFIC` to the service or backend `successor`. The programs count nothing in the entry
    /// while it has this value.
    #[must_use]
    pub const fn locked_for_reassignment_to(self, successor: CounterId) -> Self {
        Self(Self::CLOSED | successor.to_per_cpu_entry_owner().0 << 32 | self.0 as u32 as u64)
    }

    /// Returns the `TRAFFIC_OWNERS` value that completes the reassignment of a `CPU_TRAFFIC` entry, so
    /// that the programs count the next service or backend in it. Returns `None` if the entry is not
    /// being reassigned.
    pub const fn pending_new_owner(self) -> Option<Self> {
        match self.0 & Self::CLOSED {
            0 => None,
            _ => Some(Self((self.0 & !Self::CLOSED) >> 32)),
        }
    }
}

/// Packet and byte counters of one verdict at one hook: the value of the `VERDICTS` map (key:
/// [`crate::Verdict::counter_index`]), 16 bytes.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VerdictCount {
    /// Number of packets that received this verdict.
    pub packets: u64,
    /// Total size of the packets that received this verdict, measured on arrival.
    pub bytes: u64,
}

impl core::ops::AddAssign for VerdictCount {
    fn add_assign(&mut self, other: Self) {
        self.packets = self.packets.wrapping_add(other.packets);
        self.bytes = self.bytes.wrapping_add(other.bytes);
    }
}

/// The per-CPU state of the programs: the first value of the `CPU_STATE` map.
#[repr(C)]
#[derive(Clone, Copy, Debug)]
pub struct CpuState {
    /// The cached clock for flow timeouts. Bits 0–31 hold the time in ticks of about one second, and
    /// bits 32–63 the low half of the jiffies counter when it was read.
    pub cached_tick_and_jiffies: u64,
    /// The two rate limiters: for TCP resets and ICMP port unreachable errors, and for "packet too big"
    /// errors. Bits 32–63 hold the current tick (about a second), and bits 0–31 the number of responses
    /// sent in it.
    pub rst_and_icmp_rate_limiters: [u64; 2],
    /// The number of flows that this CPU has given another backend.
    pub retries: u64,
    /// The number of entries that this CPU has inserted into maps that grow with the traffic.
    pub insertions: u64,
    /// The flows that this CPU has evicted.
    pub evictions: EvictionCounters,
}

/// The numbers of unexpired flows that were evicted from the full flow table, by protocol and
/// state.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EvictionCounters([u64; 1 << u8::BITS]);

impl EvictionCounters {
    /// The bit of a counter's index that is set for TCP. The other bits hold the [`FlowState`].
    const TCP: u8 = 1 << 7;

    /// Counts one evicted flow.
    #[inline(always)]
    pub fn record_eviction(&mut self, state: FlowState, tcp: bool) {
        let index = state.0 & !Self::TCP | (u8::from(tcp) * Self::TCP);
        if let Some(count) = self.0.get_mut(usize::from(index)) {
            *count += 1;
        }
    }

    /// Iterates over the counters, each with the name of its state, see [`FlowState::name`]. Several
    /// counters have the same name.
    pub fn by_state_name(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let name = |index: u8| FlowState(index & !Self::TCP).name(index & Self::TCP != 0);
        (0..=u8::MAX).map(name).zip(self.0)
    }
}
