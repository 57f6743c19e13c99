//! Map values that configure the benchmark's frame generator and hold the frames captured by its
//! sink.

/// Number of frames in circulation. One UDP GSO send can carry this many segments of any length.
pub const FRAMES_IN_FLIGHT: u32 = 32;
/// Number of frames in circulation during a flood. With more, the kernel would flush its bulk queue
/// in the middle of a lap, and the same NAPI poll would go on with the next lap.
pub const FLOOD_FRAMES_IN_FLIGHT: u32 = 16;
/// Capacity of the `TIMES` map, which gets the time of each lap of the circulating frames. Must
/// be a power of two.
pub const MAX_TIMED_LAPS: usize = 1 << 9;
/// A factor that scatters consecutive numbers. Being odd, it permutes them modulo any power of two.
const ODD_MULTIPLIER: u32 = 0x9e37_79b1;

/// Configuration of the benchmark's frame generator: the value of the `PLAN` map, 136 bytes.
///
/// Each frame is the template with different addresses and client port. Flow `n` uses the first
/// address and port plus `n`, with 32,768 ports per address. A reply uses the addresses of a
/// [`CapturedFrame`], swapped.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GeneratorConfig {
    /// The number of flows minus one. The number of flows is a power of two.
    pub flow_mask: u32,
    /// The order in which flows are generated: [`Self::RANDOM`], [`Self::SEQUENTIAL`],
    /// [`Self::REPLIES`] or [`Self::SCATTERED`].
    pub flow_order: u32,
    /// Number of frames generated so far. Not counted if the flow order is random.
    pub frames_generated: u32,
    /// Length of the used part of the template in bytes, a multiple of four.
    pub template_len: u32,
    /// Offset in the frame of the last four bytes of the source address.
    pub source_offset: u32,
    /// Offset in the frame of the last four bytes of the destination address.
    pub destination_offset: u32,
    /// Offset in the frame of the client's port: the source port in requests, the destination port
    /// in replies.
    pub port_offset: u32,
    /// Offset in the frame of the IPv4 header checksum, or 0 for IPv6.
    pub ip_checksum_offset: u32,
    /// Partial checksum of the IPv4 header: the sum of its 16-bit words in network byte order,
    /// excluding the addresses.
    pub ip_partial_sum: u32,
    /// Offset in the frame of the TCP checksum.
    pub tcp_checksum_offset: u32,
    /// Partial TCP checksum, excluding the client's port and the last four bytes of both addresses.
    pub tcp_partial_sum: u32,
    /// The last four bytes of the first flow's source address, in host byte order.
    pub first_source: u32,
    /// The first flow's source port, in host byte order.
    pub first_port: u32,
    /// The last four bytes of the first flow's destination address, in host byte order.
    pub first_destination: u32,
    /// Number of destination addresses that flows are spread over, at least 1.
    pub destination_count: u32,
    /// The Ethernet, IP and TCP headers that every generated frame starts from, in network byte
    /// order.
    pub template: [u32; GeneratorConfig::TEMPLATE_WORDS],
}

impl GeneratorConfig {
    /// Size of the template in 32-bit words, enough for Ethernet, IPv6 and TCP headers.
    pub const TEMPLATE_WORDS: usize = 19;
    /// Number of flows that share one source address and differ only by source port.
    pub const PORTS_PER_ADDRESS: u32 = 1 << 15;
    /// Value of [`Self::flow_order`]: each frame belongs to a randomly chosen flow.
    pub const RANDOM: u32 = 0;
    /// Value of [`Self::flow_order`]: frames cycle through the flows in order.
    pub const SEQUENTIAL: u32 = 1;
    /// Value of [`Self::flow_order`]: frames are replies to the captured frames, in the order of
    /// the `SEEN` map.
    pub const REPLIES: u32 = 2;
    /// Value of [`Self::flow_order`]: flows are in order, but their sources are scattered over the
    /// addresses of a /10 and 1,024 ports. No source repeats within 2³² flows.
    pub const SCATTERED: u32 = 3;

    /// Returns the source address, destination address and source port of flow `n`, in host byte
    /// order. Each address is represented by its last four bytes.
    #[inline(always)]
    pub const fn flow_endpoints(&self, n: u32) -> (u32, u32, u16) {
        let destination = match self.destination_count {
            0 | 1 => self.first_destination,
            count => self.first_destination + n % count,
        };
        let (host, port) = if self.flow_order == Self::SCATTERED {
            let scattered = n.wrapping_mul(ODD_MULTIPLIER);
            (scattered >> 10, scattered % (1 << 10))
        } else {
            (n / Self::PORTS_PER_ADDRESS, n % Self::PORTS_PER_ADDRESS)
        };
        let port = (self.first_port + port) as u16;
        (self.first_source + host, destination, port)
    }
}

/// The addresses and client port of a frame that arrived at the benchmark's sink: a value of the
/// `SEEN` map, 12 bytes.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CapturedFrame {
    /// The last four bytes of the source address, in network byte order.
    pub source: u32,
    /// The last four bytes of the destination address, in network byte order.
    pub destination: u32,
    /// The client's port, in network byte order.
    pub port: u16,
    /// 1 if this map entry holds a captured frame, 0 if it is empty.
    pub valid: u16,
}

/// Selects the frames that the benchmark's sink captures in addition to counting them: the value of
/// the `WATCH` map, 20 bytes.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CaptureConfig {
    /// The capture mode: [`Self::COUNT_ONLY`], [`Self::ALL_FRAMES`] or [`Self::LAST_FRAME`].
    pub mode: u32,
    /// Number of frames captured so far.
    pub frames_captured: u32,
    /// The number of flows minus one. The number of flows is a power of two.
    pub flow_mask: u32,
    /// 1 if the arriving frames are replies, in which the client's port is the destination port.
    pub frames_are_replies: u32,
    /// The first index of the part of the `SEEN` map that this CPU fills.
    pub first_index: u32,
}

impl CaptureConfig {
    /// Value of [`Self::mode`]: count frames without capturing any.
    pub const COUNT_ONLY: u32 = 0;
    /// Value of [`Self::mode`]: capture every frame, at scattered indices of the `SEEN` map.
    pub const ALL_FRAMES: u32 = 1;
    /// Value of [`Self::mode`]: capture only the most recent frame, in the `LAST` map.
    pub const LAST_FRAME: u32 = 2;

    /// Returns the index in the `SEEN` map for the next captured frame. Consecutive frames are
    /// stored far apart, so that replies generated in map order access the flow table in random
    /// order.
    #[inline(always)]
    pub const fn next_capture_index(&self) -> u32 {
        self.first_index + (self.frames_captured.wrapping_mul(ODD_MULTIPLIER) & self.flow_mask)
    }
}
