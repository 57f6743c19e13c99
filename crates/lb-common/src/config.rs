//! Constants that the agent sets when it loads the program, by the names of the
//! program's read-only globals. The verifier folds them, so a switch that is off
//! costs nothing.

use crate::flow_table;

/// `u8`, 1 in the twin that `naru explain` runs: nothing is counted, advanced or recorded.
pub const DRY_RUN: &str = "DRY_RUN";
/// `u8`, 1 where packets that need nothing else take the short way: not in that twin, nor where
/// every packet is logged.
pub const FAST: &str = "FAST";
/// `u8`, 1 where flows of this node's pods may go past its stack, see [`crate::offload`].
pub const OFFLOAD: &str = "OFFLOAD";
/// `u8`, 1 where TCP flows are left to backends that are gone.
pub const LEAVE_GONE: &str = "LEAVE_GONE";
/// `u32`, entries of map `FLOWS`.
pub const BUCKETS: &str = "BUCKETS";
/// `u64`, the seed of the flow hash.
pub const SEED: &str = "SEED";
/// `u64`, the cookie of the node's network namespace: of all sockets only those there reach node ports
/// by the loopback.
pub const NODE: &str = "NODE";
/// `u8`: 1 where the processor may reorder reads from memory, as arm64 does and x86 does not.
pub const WEAK_ORDER: &str = "WEAK_ORDER";

/// The default seed: every node computes the same tables and hashes without being told.
pub const DEFAULT_SEED: u64 = 0x6e61_7275_0000_0001;
/// Default SNAT ports: all but the privileged ones, as with netfilter's masquerading. See
/// [`crate::host_flow`] for how they are shared with the stack.
pub const DEFAULT_SNAT_PORTS: core::ops::RangeInclusive<u16> = 1_024..=65_535;

/// Refusals (RST, ICMP unreachable) that a CPU sends per second at most.
pub const REFUSALS_PER_SECOND: u32 = 10_000;

/// Entries of map `ADDRESSES`.
pub const MAX_ADDRESSES: usize = 1 << 17;
/// Entries of map `FRONTENDS`.
pub const MAX_FRONTENDS: usize = 1 << 16;
/// Entries of map `SERVICE_STATS`.
pub const MAX_SERVICES: usize = 1 << 16;
/// Entries of map `SERVICES`: three tables for every service, see
/// [`crate::service::handover_table`] and [`crate::service::former_table`].
pub const MAX_TABLES: usize = 3 * MAX_SERVICES;
/// Entries of map `TURNS`: the tables that flows begin in.
pub const MAX_TURNS: usize = 2 * MAX_SERVICES;
/// Entries of map `SLOTS`.
pub const MAX_SLOTS: usize = 1 << 21;
/// Entries of maps `BACKENDS` and `BACKEND_STATS`.
pub const MAX_BACKENDS: usize = 1 << 17;
/// Entries of map `PRIMARIES`: local backends, in service or left to their connections.
pub const MAX_PRIMARIES: usize = 1 << 16;
/// Entries of map `DIRECT`: connections to local backends that came by no frontend.
pub const MAX_DIRECT: usize = 1 << 16;
/// Entries of maps `HOST_FLOWS` and `HOST_PORTS`: the smallest conntrack table that kube-proxy sets.
pub const MAX_HOST_FLOWS: usize = 1 << 17;
/// Entries of map `VISITORS`: clients that have come by a frontend to a local backend.
pub const MAX_VISITORS: usize = 1 << 16;
/// Entries of map `DEVICES`.
pub const MAX_DEVICES: usize = 256;
/// Flows that are recorded at a time, unless the agent is told otherwise.
pub const DEFAULT_MAX_FLOWS: usize = 1 << 18;
/// Entries of map `FLOWS` then.
pub const DEFAULT_BUCKETS: usize = flow_table::buckets(DEFAULT_MAX_FLOWS as u32) as usize;
/// Entries of map `ENDS` then.
pub const DEFAULT_CELLS: usize = DEFAULT_BUCKETS * flow_table::WAYS as usize;
/// Fragmented packets whose ports are remembered at a time.
pub const MAX_FRAGMENTED: usize = 1 << 14;
/// Entries of map `SOURCES`: networks that may use a service, of all services.
pub const MAX_SOURCES: usize = 1 << 16;
/// Clients of services with session affinity that are remembered at a time.
pub const MAX_AFFINE_CLIENTS: usize = 1 << 16;
/// Bytes of map `ADMISSIONS`: flows that wait for the agent, at 48 bytes each.
pub const ADMISSIONS_BYTES: usize = 1 << 16;
/// Entries of map `INTERNAL`: all frontends of packets, and cluster IPs beside them.
pub const MAX_INTERNAL: usize = 1 << 17;
/// Sockets of this node that are remembered at a time.
pub const MAX_SOCKETS: usize = 1 << 16;
/// Entries of map `FORMERS`: VIPs that have moved to this node.
pub const MAX_FORMERS: usize = MAX_ADDRESSES;
/// Entries of map `PEERS`: addresses of other nodes.
pub const MAX_PEERS: usize = 1 << 14;
/// Entries of map `CLAIMS`: addresses times the interfaces that they are claimed on.
pub const MAX_CLAIMS: usize = 1 << 17;
