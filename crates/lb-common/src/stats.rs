//! Per-CPU traffic counters. The reader sums the copies of all CPUs.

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
