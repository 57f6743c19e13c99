//! The tables of fixed size that last as long as one agent. They share one map, because a program may use only 64.

use core::mem::offset_of;

use crate::{
    ClientNextHop, DryRunTrace, Setting, StackBypassEntry,
    attempt::{BackendAttemptSamples, SAMPLE_ROW_COUNT, SampleRowSummary},
    config::HOST_CACHE_LEN,
    eviction::PORT_HOLDS,
    firewall::RefusedContainer,
    hook_probe::{MAX_PENDING_PROBES, PendingProbe},
    next_hop, offload,
    retry::RecentFailures,
    syn_flood::{HALF_OPEN_COUNTERS, HalfOpenFlowGrowth, RefusedSyns},
};

const CACHE_LINE_BYTES: usize = 64;
/// The length of [`AgentBlock::refusing_services`]. Services with equal indices modulo this number share a word.
pub const REFUSING_SERVICES_LEN: usize = 64;

/// The only value of the map `AGENT_BLOCK`, which the agent maps into its memory. It starts as zeros.
///
/// The tables that packets write start at a cache line, so that they do not evict the settings from other CPUs.
#[repr(C)]
pub struct AgentBlock {
    /// One word for each [`Setting`].
    pub settings: [u64; Setting::COUNT.next_multiple_of(CACHE_LINE_BYTES / size_of::<u64>())],
    /// A summary of each row of `attempts`. It limits the sampling rate, and keeps other packets from reading the
    /// samples.
    pub sample_summaries: [SampleRowSummary; SAMPLE_ROW_COUNT],
    /// The connections of the host and its pods whose packets may pass TC unchanged, without any hash map lookup.
    pub host_cache: [u64; HOST_CACHE_LEN],
    /// The growth of each service's half-open flows in the current tick.
    pub half_open: [HalfOpenFlowGrowth; HALF_OPEN_COUNTERS],
    /// Sampled connection attempts of each backend's clients, with their retransmissions. They show the agent which
    /// clients get no answer.
    pub attempts: [BackendAttemptSamples; SAMPLE_ROW_COUNT],
    /// Cached next hops towards clients, indexed by a hash of the reply's tuple without the client port. It also
    /// holds those from a pod's veth to local backends.
    pub client_next_hops: [ClientNextHop; next_hop::CLIENT_CACHE_LEN],
    /// Cached next hops of local backends' flows that may bypass the host stack, one entry per direction.
    pub bypass_entries: [StackBypassEntry; offload::LEN],
    /// The agent's probes of its own TC hooks and of the DSR path to other nodes.
    pub pending_probes: [PendingProbe; MAX_PENDING_PROBES],
    /// The backends that have recently refused a flow, and the TCP connections that have got another backend.
    pub recent_failures: RecentFailures,
    /// The last tick in which a SNAT port is held for the answer to a UDP flow that has lost its entry, by
    /// [`crate::eviction::locate_port_hold`].
    pub port_holds: [u32; PORT_HOLDS],
    /// The SYNs that the host's firewall has recently refused.
    pub refused_syns: RefusedSyns,
    /// The services that have refused a client because they have no backend, each as its index plus one. The
    /// agent takes them every second.
    pub refusing_services: [u64; REFUSING_SERVICES_LEN],
    /// A container that the host's firewall has refused. The agent takes it every second.
    pub refused_container: RefusedContainer,
    /// The result of the last dry run.
    pub trace: DryRunTrace,
}

const _: () = assert!(offset_of!(AgentBlock, recent_failures).is_multiple_of(CACHE_LINE_BYTES));
const _: () = assert!(offset_of!(AgentBlock, attempts).is_multiple_of(CACHE_LINE_BYTES));
