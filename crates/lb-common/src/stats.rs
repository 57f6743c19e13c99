//! Per-CPU traffic counters. The reader sums the copies of all CPUs.

/// Traffic counters of a service or backend, 40 bytes: the value of the maps `SERVICE_STATS` (key:
/// service index) and `BACKEND_STATS` (key: [`crate::BackendId::index`]). Byte counts include the
/// link-layer header.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Packets from clients.
    pub packets_in: u64,
    /// Bytes from clients.
    pub bytes_in: u64,
    /// Packets to clients.
    pub packets_out: u64,
    /// Bytes to clients.
    pub bytes_out: u64,
    /// Number of new flows.
    pub flows: u64,
}

impl core::ops::AddAssign for Stats {
    fn add_assign(&mut self, other: Self) {
        self.packets_in = self.packets_in.wrapping_add(other.packets_in);
        self.bytes_in = self.bytes_in.wrapping_add(other.bytes_in);
        self.packets_out = self.packets_out.wrapping_add(other.packets_out);
        self.bytes_out = self.bytes_out.wrapping_add(other.bytes_out);
        self.flows = self.flows.wrapping_add(other.flows);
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
