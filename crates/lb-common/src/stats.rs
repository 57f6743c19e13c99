//! Per-CPU traffic counters. The reader sums the copies of all CPUs.

use crate::FlowState;

/// Traffic counters of a service or backend, 40 bytes: the value of the maps `SERVICE_STATS` (key:
/// service index) and `BACKEND_STATS` (key: [`crate::BackendId::index`]). Byte counts include the
/// link-layer header.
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

/// The numbers of unexpired flows that were evicted from the full flow table, by protocol and
/// state: the only value of the `EVICTIONS` map.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EvictionCounters([u64; 1 << u8::BITS]);

impl EvictionCounters {
    /// The bit of a counter's index that is set for TCP. The other bits hold the [`FlowState`].
    const TCP: u8 = 1 << 7;

    /// Counts one evicted flow.
    #[inline(always)]
    pub fn count(&mut self, state: FlowState, tcp: bool) {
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

impl Default for EvictionCounters {
    fn default() -> Self {
        Self([0; _])
    }
}

impl core::ops::AddAssign for EvictionCounters {
    fn add_assign(&mut self, other: Self) {
        for (count, other) in self.0.iter_mut().zip(other.0) {
            *count = count.wrapping_add(other);
        }
    }
}
