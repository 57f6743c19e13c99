//! Map capacities, defaults, and the names of the read-only globals that the agent sets when it
//! loads the BPF programs. The verifier treats those globals as constants, so a disabled feature
//! costs nothing at run time.

use crate::flow_table;

/// Name of the `u8` global that enables the fast path. It is 0 when every packet is logged.
pub const FAST_PATH: &str = "FAST";
/// Name of the `u8` global that lets flows of local pods bypass the host's network stack, see
/// [`crate::offload`].
pub const OFFLOAD: &str = "OFFLOAD";
/// Name of the `u8` global that is 1 if Naru also load-balances the connections that pods and the
/// node's own processes open to services, see [`crate::internal`].
pub const SERVES_INTERNAL_CLIENTS: &str = "INTERNAL_CLIENTS";
/// Name of the `u8` global that is 1 if this copy of the BPF programs serves the VIP of a Kubernetes
/// API server. Such a copy runs only at TC, next to the programs that serve the node's Services.
pub const SERVES_API_SERVER: &str = "SERVES_API_SERVER";
/// Name of the `u8` global that is 1 if TCP flows keep being forwarded to a removed backend instead
/// of being reset.
pub const FORWARD_TO_REMOVED_BACKENDS: &str = "LEAVE_GONE";
/// Name of the `u8` global that is 1 if the programs read [`crate::Setting::SimulatedTime`] in place of the
/// kernel's clocks.
pub const SIMULATED_CLOCK: &str = "SIMULATED_CLOCK";
/// Name of the `u32` global that holds the number of buckets in the `FLOWS` table.
pub const BUCKETS: &str = "BUCKETS";
/// Name of the `u64` global that holds the number of slots in the `SLOTS` map.
pub const SLOT_COUNT: &str = "SLOT_COUNT";
/// Name of the `u64` global that holds the number of elements in `BACKEND_NEXT_HOPS`.
pub const NEXT_HOP_COUNT: &str = "NEXT_HOP_COUNT";
/// Name of the `u32` global that holds the number of buckets in `DROPPED_SYNS`.
pub const SYN_BUCKETS: &str = "SYN_BUCKETS";
/// Name of the `u32` global that holds the threshold of the SYN flood defence. Once a service's
/// half-open connections have grown by this number within about a second, the service accepts only
/// retransmitted SYNs.
pub const HALF_OPEN_LIMIT: &str = "HALF_OPEN_LIMIT";
/// Name of the `u64` global that holds the seed of the flow hash.
pub const SEED: &str = "SEED";
/// Name of the `u64` global that holds the cookie of the node's network namespace. Only sockets in
/// that namespace can reach node ports through a loopback address.
pub const NODE_NETNS_COOKIE: &str = "NODE";
/// Name of the `u8` global that is 1 if the CPU may reorder memory reads, as arm64 does and x86
/// does not.
pub const WEAK_MEMORY_ORDER: &str = "WEAK_ORDER";

/// The default hash seed. It is fixed, so that all nodes compute the same hashes and Maglev tables
/// without configuration.
pub const DEFAULT_SEED: u64 = 0x6e61_7275_0000_0001;
/// The default SNAT port range: all unprivileged ports, as with netfilter's masquerading. See
/// [`crate::host_flow`] for how they are shared with the host's own connections.
pub const DEFAULT_SNAT_PORTS: core::ops::RangeInclusive<u16> = 1_024..=65_535;

/// The default threshold of the SYN flood defence. Once a service's half-open connections have grown by
/// this number within a tick (about a second), only retransmitted SYNs are accepted. Real clients reach
/// it only if that many connect within one round-trip time, or if the backends do not answer.
pub const DEFAULT_HALF_OPEN_LIMIT: u32 = 8_192;

/// Rate limit for the TCP RSTs and ICMP unreachable errors that reject packets, per CPU and second.
pub const REFUSALS_PER_SECOND: u32 = 10_000;

/// Capacity of the `ADDRESSES` map, which holds VIPs, SNAT addresses and the addresses of local
/// backends.
pub const MAX_ADDRESSES: usize = 1 << 17;
/// Maximum number of frontends (address, port and protocol): the capacity of the `FRONTENDS` map.
pub const MAX_FRONTENDS: usize = 1 << 16;
/// Capacity of the `PORT_RANGES` map: the number of (address, protocol) pairs with port ranges.
pub const MAX_ADDRESSES_WITH_RANGES: usize = 1 << 12;
/// Capacity of the `AFFINITY_LINKS` map. It has one entry for each backend of each service port that
/// shares its session affinity with other ports.
pub const MAX_AFFINITY_LINKS: usize = 1 << 14;
/// Maximum number of services.
pub const MAX_SERVICES: usize = 1 << 16;
/// Capacity of the `SERVICES` map, in backend lookup tables. Each service has up to three: its main
/// table, one for packets that other nodes forward here by DSR
/// ([`crate::service::dsr_lookup_table_index`]), and the table it used before its last change
/// ([`crate::service::previous_maglev_table_index`]).
pub const MAX_TABLES: usize = 3 * MAX_SERVICES;
/// Capacity of the `RR_COUNTERS` map. Each service has two counters: one for packets from clients and one for packets that
/// other nodes forward here by DSR. The map grows with `TRAFFIC`, and has room for as many services at each size.
pub const MAX_ROUND_ROBIN_COUNTERS: usize = 2 * MAX_BACKENDS;
/// Total number of slots in the backend lookup tables of all services: the capacity of the `SLOTS`
/// map.
pub const MAX_SLOTS: usize = 1 << 21;
/// Maximum number of backends: the capacity of the `BACKENDS` map.
pub const MAX_BACKENDS: usize = 1 << 17;
/// Capacity of the `LOCAL_BACKENDS` map. It has one entry per local backend,
/// including removed backends that still have connections.
pub const MAX_LOCAL_BACKEND_ENTRIES: usize = 1 << 16;
/// Maximum number of tracked connections that go to a local backend's own IP address instead of a
/// VIP: the capacity of the `POD_IP_FLOWS` map.
pub const MAX_POD_IP_CONNECTIONS: usize = 1 << 16;
/// Capacity of the `HOST_FLOWS` and `HOST_PORTS` maps, which track the host's own connections. It
/// equals the smallest conntrack table size that kube-proxy configures.
pub const MAX_HOST_FLOWS: usize = 1 << 17;
/// Number of entries in [`crate::AgentBlock::host_cache`], which remembers the connections that TC may pass
/// unchanged. It takes 32 KiB.
pub const HOST_CACHE_LEN: usize = 1 << 12;
/// Maximum number of interfaces that Naru can attach to: the capacity of the `DEVICES` map.
pub const MAX_DEVICES: usize = 256;
/// Capacity of the `LINK_PROPERTIES` map: 4,096 bridge ports, as many VLANs, and the routing of each attached and side
/// interface in both families.
pub const MAX_LINK_PROPERTIES: usize = 2 * (1 << 12) + 4 * MAX_DEVICES;
/// Default limit of the flow table, in flows.
pub const DEFAULT_MAX_FLOWS: usize = 1 << 18;
/// The initial capacity, in flows, of a flow table that grows on demand.
pub const INITIAL_FLOWS: usize = 20_000;
/// Number of buckets in the `FLOWS` table at the default flow capacity.
pub const DEFAULT_BUCKETS: usize = flow_table::flow_bucket_count(DEFAULT_MAX_FLOWS as u32) as usize;
/// Number of flow entries in all buckets at the default flow capacity. This is the default size of
/// the `FLOW_TUPLES` map.
pub const DEFAULT_FLOW_ENTRIES: usize = DEFAULT_BUCKETS * flow_table::WAYS as usize;
/// Maximum number of fragmented packets whose ports are remembered for their later fragments.
pub const MAX_FRAGMENTED_PACKETS: usize = 1 << 14;
/// Maximum number of `loadBalancerSourceRanges` prefixes across all services: the capacity of the
/// `SOURCE_RANGES` map.
pub const MAX_SOURCE_RANGES: usize = 1 << 16;
/// Maximum number of clients whose backend is remembered for session affinity.
pub const MAX_AFFINITY_CLIENTS: usize = 1 << 16;
/// Size in bytes of the ring buffer `BYPASS_REQUESTS`, through which the program asks the agent to let a
/// flow bypass the host's stack. Each request takes 48 bytes.
pub const OFFLOAD_REQUEST_RING_BYTES: usize = 1 << 16;
/// Number of a CPU's insertions into growing maps after which the program wakes the agent through `INSERTION_ALARMS`.
pub const INSERTIONS_PER_ALARM: u64 = 128;
/// Capacity of the `SOCKET_FRONTENDS` map, which holds the frontends that are translated at the
/// socket level: all external frontends plus the cluster IPs.
pub const MAX_SOCKET_FRONTENDS: usize = 1 << 17;
/// Capacity of the LRU map `BRIDGE_SHORTCUTS`, which holds the flows that are redirected straight from
/// one bridge port to another. It can be small, because the client's next packet restores an evicted
/// entry.
pub const MAX_BRIDGED_FLOWS: usize = 1 << 12;
/// Capacity of the LRU map `UNKNOWN_SEGMENTS`, which remembers TCP segments to a frontend that match no
/// flow, in order to answer their retransmission with a reset. It can be small, because an entry is
/// needed only until then.
pub const MAX_UNKNOWN_SEGMENTS: usize = 1 << 10;
/// Capacity of the `ALIASES` map: the number of frontend addresses that can have an alias, the
/// substitute address through which the node's own sockets reach them.
pub const MAX_ALIASES: usize = 1 << 14;
/// Capacity of the `POD_VETHS` and `POD_NETNS` maps, which have an entry for each pod of the node.
pub const MAX_PODS: usize = 1 << 12;
/// Capacity of the `PREVIOUS_OWNERS` map. For each VIP that has moved to this node, it holds the
/// address of the node that announced the VIP before.
pub const MAX_PREVIOUS_OWNERS: usize = MAX_ADDRESSES;
/// Capacity of the `RESET_HOLDS` map, which holds the VIPs that may be moving between nodes. A TCP
/// segment to such a VIP that matches no flow is dropped instead of being answered with a reset.
pub const MAX_RESET_HOLDS: usize = MAX_ADDRESSES;
/// Capacity of the `PEERS` map, which holds the addresses of other nodes that may send GUE packets.
pub const MAX_PEERS: usize = 1 << 14;
/// Capacity of the `CLAIMS` map: the number of (address, interface) pairs for which ARP or NDP can
/// be answered.
pub const MAX_CLAIMS: usize = 1 << 17;
