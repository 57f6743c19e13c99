//! The BPF maps and load-time constants of the program. `lb-common` defines their keys and values,
//! and `maps/table.rs` in `lb-datapath` says which maps are pinned and which grow.
//!
//! A declaration gives a map's largest capacity. The agent creates the large maps smaller, and
//! replaces them when they fill up.

use aya_ebpf::{
    Global,
    btf_maps::{
        Array, ArrayOfMaps, DevMap, HashMap, LpmTrie, LruHashMap, PerCpuArray, ProgramArray,
        RingBuf,
    },
    macros::btf_map,
};
use lb_common::{
    Addr, AddressRoles, AgentBlock, ArpNdpCounters, ArpNdpResponderKey, Backend, BridgePort,
    CachedDevice, CachedFrontend, CachedNextHop, CpuState, Device, DirectToPodConnection,
    FlowBucket, FlowTuples, Frontend, FrontendMapValue, Hook, HostStackConnection, LinkProperty,
    LocalBackend, NodePortState, PacketTooBigRelayTargets, PodVeth, ReplyBucket, ServiceClient,
    SessionAffinityEntry, Setting, Slot, SlotTable, TrafficCounters, Tuple, Verdict, VerdictCount,
    affinity_link::ServiceBackend,
    config::{
        DEFAULT_BUCKETS, DEFAULT_FLOW_ENTRIES, DEFAULT_HALF_OPEN_LIMIT, DEFAULT_SEED,
        MAX_ADDRESSES, MAX_ADDRESSES_WITH_RANGES, MAX_AFFINITY_CLIENTS, MAX_AFFINITY_LINKS,
        MAX_ALIASES, MAX_BACKENDS, MAX_BRIDGED_FLOWS, MAX_CLAIMS, MAX_DEVICES,
        MAX_FRAGMENTED_PACKETS, MAX_FRONTENDS, MAX_HOST_FLOWS, MAX_LINK_PROPERTIES,
        MAX_LOCAL_BACKEND_ENTRIES, MAX_PEERS, MAX_POD_IP_CONNECTIONS, MAX_PODS,
        MAX_PREVIOUS_OWNERS, MAX_RESET_HOLDS, MAX_ROUND_ROBIN_COUNTERS, MAX_SERVICES, MAX_SLOTS,
        MAX_SOCKET_FRONTENDS, MAX_SOURCE_RANGES, MAX_TABLES, MAX_UNKNOWN_SEGMENTS,
        OFFLOAD_REQUEST_RING_BYTES,
    },
    filter,
    firewall::{
        Entrance, MAX_QUESTION_ENTRIES, MAX_TICKETS, QuestionPlan, Questions, Ticket, TicketKey,
    },
    flow,
    internal::MAX_NODE_ADDRESSES,
    neighbour::{self, NeighbourReport},
    port_range::PortRanges,
    stage,
    stats::{CounterId, PerCpuCounterEntryOwner},
    syn_flood::{DROPPED_SYN_BUCKETS, DroppedSyns},
};

use crate::permit::Guarded;

/// `BPF_F_NO_PREALLOC`: allocate memory only for entries that exist.
const NO_PREALLOC: usize = 1;
/// `BPF_F_MMAPABLE`: lets the agent mmap the map and update single words in place.
const MMAPABLE: usize = 1 << 10;

/// An array of `N` elements stored in a single map value, which makes indexing cheaper than a map
/// lookup.
pub type SingleValueArray<T, const N: usize> = Array<[T; N], 1, MMAPABLE>;
/// A two-choice hash table for flows or replies, stored as a BPF array of buckets of type `B`.
pub type BucketTable<B> = Array<B, DEFAULT_BUCKETS, MMAPABLE>;

/// Declares each map within a constant of the same name, so that other code reaches it only through [`Guarded`].
macro_rules! guarded_maps {
    ($($(#[$doc:meta])* $name:ident: $type:ty;)*) => {$(
        $(#[$doc])*
        pub const $name: Guarded<$type> = {
            #[btf_map]
            static $name: $type = <$type>::new();
            Guarded::new(&$name)
        };
    )*};
}

guarded_maps! {
    /// The roles of each IP address that Naru handles: VIP, host address, SNAT source or local backend.
    ADDRESSES: HashMap<Addr, AddressRoles, MAX_ADDRESSES, NO_PREALLOC>;
    /// Maps a frontend (address, port and protocol) to its service index and flags.
    FRONTENDS: HashMap<Frontend, FrontendMapValue, MAX_FRONTENDS, NO_PREALLOC>;
    /// A direct-mapped cache of `FRONTENDS` that saves the fast path a hash map lookup.
    FRONTEND_CACHE: SingleValueArray<CachedFrontend, { CachedFrontend::LEN }>;
    /// The port ranges of each address and protocol.
    PORT_RANGES: HashMap<Frontend, PortRanges, MAX_ADDRESSES_WITH_RANGES, NO_PREALLOC>;
    /// The frontends that are node ports.
    NODE_PORTS: HashMap<Frontend, NodePortState, MAX_FRONTENDS, NO_PREALLOC>;
    /// Maps a frontend to its service index for pods and the node's own processes. Contains cluster IPs
    /// as well as all external frontends.
    SOCKET_FRONTENDS: HashMap<Frontend, u32, MAX_SOCKET_FRONTENDS, NO_PREALLOC>;
    /// The cluster IPs among the addresses in `SOCKET_FRONTENDS`. The value is unused.
    CLUSTER_IPS: HashMap<Addr, u8, MAX_SOCKET_FRONTENDS, NO_PREALLOC>;
    /// Maps an alias, the substitute address that the socket programs give to a socket, to the frontend
    /// address that it stands for.
    ALIASES: HashMap<Addr, Addr, MAX_ALIASES, NO_PREALLOC>;
    /// The interface indices of the veth pair on which the node's own packets are translated, as a
    /// [`lb_common::internal::HostTrafficVethPair`].
    NODE_VETH: Array<u64, 1, MMAPABLE>;
    /// The pod veths that have Naru's programs, and their bridges, keyed by interface index.
    POD_VETHS: HashMap<u32, PodVeth, MAX_PODS, NO_PREALLOC>;
    /// The interfaces whose forwarded packets may reach cluster IPs, keyed by interface index. Any other
    /// interface may lead to a pod, or `--interface` leaves it out. The value is unused.
    PODLESS_DEVICES: HashMap<u32, u8, MAX_DEVICES, NO_PREALLOC>;
    /// The node's own addresses. The value is the source address to use in packets to a pod: the address
    /// itself or, for the loopback address, that of the uplink.
    NODE_ADDRESSES: HashMap<Addr, Addr, MAX_NODE_ADDRESSES, NO_PREALLOC>;
    /// The sequence and acknowledgment numbers of the latest untranslated segment of each TCP connection to
    /// a frontend. A segment is untranslated if neither Naru nor netfilter has applied NAT to it. Its
    /// retransmission is recognised by these numbers, and answered with a reset.
    UNKNOWN_SEGMENTS: LruHashMap<Tuple, [u32; 2], MAX_UNKNOWN_SEGMENTS>;
    /// The time of the first socket call in each pod's network namespace, in nanoseconds of
    /// `CLOCK_MONOTONIC`, keyed by the namespace's cookie. The socket programs infer from it whether the
    /// agent has already attached the TC programs to the pod's veth.
    POD_NETNS: LruHashMap<u64, u64, MAX_PODS>;
    /// The location within `SLOTS` of each service's backend selection table (Maglev or round-robin).
    SERVICES: SingleValueArray<SlotTable, MAX_TABLES>;
    /// The entries (slots) of all services' Maglev and round-robin tables. Each slot names a backend.
    /// The value holds only [`SLOT_COUNT`] elements.
    SLOTS: SingleValueArray<Slot, MAX_SLOTS>;
    /// The number of flows that each round-robin table has started, which determines its next slot.
    RR_COUNTERS: Array<u64, MAX_ROUND_ROBIN_COUNTERS>;
    /// Lets session affinity span several service ports, so that a client reaches the same server on all of
    /// them. A server has one backend per port. Each entry maps one of these backends to that of the next
    /// port, so that they form a ring.
    AFFINITY_LINKS: HashMap<ServiceBackend, ServiceBackend, MAX_AFFINITY_LINKS, NO_PREALLOC>;
    /// The session affinity timeout of each service, in ticks of about one second, and the flag
    /// [`lb_common::affinity_link::SHARES_AFFINITY_FLAG`].
    AFFINITY_TICKS: Array<u32, MAX_SERVICES>;
    /// The backend of each client of a service with session affinity.
    AFFINITY: LruHashMap<ServiceClient, SessionAffinityEntry, MAX_AFFINITY_CLIENTS>;
    /// The allowed client networks of services that have source ranges. The value is unused.
    SOURCE_RANGES: LpmTrie<ServiceClient, u32, MAX_SOURCE_RANGES>;
    /// All backends, by index. The map is mmapable only because that aligns each entry to a cache line.
    BACKENDS: Array<Backend, MAX_BACKENDS, MMAPABLE>;
    /// The backends on this node that packets from outside can reach, keyed by address, port and
    /// protocol. Only their packets may need reverse NAT at TC egress.
    LOCAL_BACKENDS: HashMap<Frontend, LocalBackend, MAX_LOCAL_BACKEND_ENTRIES, NO_PREALLOC>;
    /// TCP connections made directly to a local backend's pod IP, keyed by the reply tuple.
    POD_IP_FLOWS: LruHashMap<Tuple, DirectToPodConnection, MAX_POD_IP_CONNECTIONS>;
    /// The host's own connections on addresses that Naru also uses, keyed by the inbound tuple.
    HOST_FLOWS: LruHashMap<Tuple, HostStackConnection, MAX_HOST_FLOWS>;
    /// The on-wire source port of each translated host flow, keyed by the tuple that the host sends.
    HOST_PORTS: HashMap<Tuple, u16, MAX_HOST_FLOWS, NO_PREALLOC>;
    /// A flag that is non-zero while `HOST_FLOWS` may hold connections imported from netfilter's
    /// conntrack, which were opened to a VIP before Naru began to serve it.
    ADOPTIONS: Array<u64, 1, MMAPABLE>;
    /// A counter per backend of the TCP SNAT ports allocated so far. It determines the next port to
    /// try, so that ports are reused as late as possible.
    PORT_CURSORS: Array<u64, MAX_BACKENDS>;
    /// The number of open flows of each backend, as an [`lb_common::OpenFlowCounters`]. It is counted only for
    /// services with the algorithm `least-connections`.
    OPEN_FLOWS: Array<u64, MAX_BACKENDS, MMAPABLE>;
    /// The interfaces that the programs are attached to, keyed by interface index.
    DEVICES: HashMap<u32, Device, MAX_DEVICES>;
    /// The ports of attached bridges, the VLANs that lead to attached interfaces, and the interfaces with routing of
    /// their own.
    LINK_PROPERTIES: HashMap<LinkProperty, BridgePort, MAX_LINK_PROPERTIES, NO_PREALLOC>;
    /// The flows whose packets are redirected straight from one bridge port to another, so that conntrack
    /// does not see them. Maps the tuple to the ifindex of the egress port.
    BRIDGE_SHORTCUTS: LruHashMap<Tuple, u32, MAX_BRIDGED_FLOWS>;
    /// A Bloom filter per hook that lets packets with unrelated addresses skip all hash map lookups.
    ADDRESS_FILTER: SingleValueArray<u64, { filter::LEN }>;
    /// A direct-mapped cache of `DEVICES`, indexed by the low byte of the interface index.
    DEVICE_CACHE: SingleValueArray<CachedDevice, { CachedDevice::LEN }>;
    /// This node's SNAT source addresses. A flow entry refers to one by an 8-bit index.
    SNAT_ADDRS: SingleValueArray<Addr, { flow::SNAT_ADDR_CACHE_LEN }>;
    /// Cached next hops towards remote backends, by backend index. The value holds only
    /// [`NEXT_HOP_COUNT`] elements.
    BACKEND_NEXT_HOPS: SingleValueArray<CachedNextHop, MAX_BACKENDS>;
    /// A ring buffer in which the program asks the agent to approve that a TCP flow's packets skip the
    /// host's network stack. Each record is the client-to-backend tuple.
    BYPASS_REQUESTS: RingBuf<Tuple, OFFLOAD_REQUEST_RING_BYTES>;
    /// A ring buffer in which the program reports its next hops, and the senders of the ARP requests and
    /// neighbour solicitations that it answers.
    NEIGHBOUR_REPORTS: RingBuf<NeighbourReport, { neighbour::RING_BYTES }>;
    /// A ring buffer by which the program tells the agent that a map may be filling up. The records have no meaning.
    INSERTION_ALARMS: RingBuf<u64, 4096>;
    /// The addresses for which the program answers ARP and NDP, per interface, with request and
    /// response counters.
    CLAIMS: HashMap<ArpNdpResponderKey, ArpNdpCounters, MAX_CLAIMS, NO_PREALLOC>;
    /// Maps a VIP that has moved here to the LAN address of the node that announced it before. Packets of
    /// unknown connections are forwarded to that node.
    PREVIOUS_OWNERS: HashMap<Addr, Addr, MAX_PREVIOUS_OWNERS, NO_PREALLOC>;
    /// Maps a VIP that may be moving between nodes to a deadline, in ticks of about a second. Until then, a
    /// TCP segment to the VIP that matches no flow is dropped instead of being answered with a reset.
    RESET_HOLDS: HashMap<Addr, u32, MAX_RESET_HOLDS, NO_PREALLOC>;
    /// Maps a VIP that several nodes serve with their own backends to the nodes that get its "packet too
    /// big" errors about unknown connections.
    PATH_MTU_RELAYS: HashMap<Addr, PacketTooBigRelayTargets, MAX_ADDRESSES, NO_PREALLOC>;
    /// The GUE tunnel peers. Maps another Naru node's address to the address by which that node knows
    /// this one.
    PEERS: HashMap<Addr, Addr, MAX_PEERS, NO_PREALLOC>;
    /// The time at which the program stops answering ARP and NDP, in nanoseconds of `CLOCK_BOOTTIME`.
    /// The agent keeps renewing it.
    ARP_DEADLINE: Array<u64, 1, MMAPABLE>;
    /// Lets the programs detect that the node has left its Kubernetes cluster, if the agent runs in a pod.
    /// The inner map holds one network device. When the node is reset, the kernel removes that device,
    /// which empties the map. The map is nested because a device map that programs use directly is bound to
    /// one program type.
    TETHER: ArrayOfMaps<DevMap<1>, 1>;
    /// The flow table, keyed by the tuple of the client's packets.
    FLOWS: BucketTable<FlowBucket>;
    /// The original and translated tuples of each flow, at the same index as its entry in `FLOWS`.
    FLOW_TUPLES: Array<FlowTuples, DEFAULT_FLOW_ENTRIES, MMAPABLE>;
    /// The reverse-NAT entries of flows whose replies are tracked, keyed by the tuple of the backend's
    /// packets.
    REPLIES: BucketTable<ReplyBucket>;
    /// The random hash key of `FLOWS` and `REPLIES`, generated when the maps are created.
    HASH_SECRET: Array<u64, 1, MMAPABLE>;
    /// The ports of fragmented packets, keyed by addresses, protocol and IP identification. Bits 0–15
    /// hold the source port, bits 16–31 the destination port, and bits 32–63 the expiry tick.
    FRAGMENTS: LruHashMap<Tuple, u64, MAX_FRAGMENTED_PACKETS>;
    /// The recent questions to the host's firewall, and their answers.
    TICKETS: LruHashMap<TicketKey, Ticket, MAX_TICKETS>;
    /// The frontends and interfaces whose clients do not all get the ordinary question.
    QUESTION_PLANS: LpmTrie<Entrance, QuestionPlan, MAX_QUESTION_ENTRIES>;
    /// The lists of client networks that those plans name. A list's number stands in place of the service's index.
    QUESTION_CLIENTS: LpmTrie<ServiceClient, Questions, MAX_QUESTION_ENTRIES>;
    /// The per-CPU counters for each hook and verdict.
    VERDICTS: PerCpuArray<VerdictCount, { Verdict::COUNTERS }>;
    /// The packet, byte and flow counters that all CPUs share, by [`CounterId`]. They are used for the
    /// services and backends that have no entry in the per-CPU map `CPU_TRAFFIC`.
    TRAFFIC: Array<TrafficCounters, { CounterId::SHARED_LEN }, MMAPABLE>;
    /// Per-CPU traffic counters, which need no atomic operations. `TRAFFIC_OWNERS` assigns each entry to a
    /// service or backend.
    CPU_TRAFFIC: PerCpuArray<TrafficCounters, { CounterId::PER_CPU_LEN }>;
    /// The service or backend to which each entry of the per-CPU counters `CPU_TRAFFIC` is assigned.
    TRAFFIC_OWNERS: SingleValueArray<PerCpuCounterEntryOwner, { CounterId::PER_CPU_LEN }>;
    /// The first entry has the clock, the rate limiters and the eviction counters of each CPU. The others are only
    /// memory, for the [`crate::support::workspace::Workspace`] of each hook and of dry runs.
    CPU_STATE: PerCpuArray<CpuState, { Hook::ALL.len() + 2 }>;
    /// The settings, and the caches and samples of fixed size.
    AGENT_BLOCK: Array<AgentBlock, 1, MMAPABLE>;
    /// The fingerprints of the SYNs that the flood defence has dropped most recently.
    DROPPED_SYNS: Array<DroppedSyns, DROPPED_SYN_BUCKETS>;
    /// The programs of the stages at XDP, by their position in [`stage::PROGRAMS`].
    XDP_STAGES: ProgramArray<{ stage::PROGRAMS.len() }>;
    /// The programs of the stages at TC, by their position in [`stage::PROGRAMS`].
    TC_STAGES: ProgramArray<{ stage::PROGRAMS.len() }>;
}

/// 1 if the fast path is enabled. It is off when every packet is logged.
#[unsafe(no_mangle)]
pub static FAST: Global<u8> = Global::new(0);
/// 1 if flows of local pods may bypass the host stack.
#[unsafe(no_mangle)]
pub static OFFLOAD: Global<u8> = Global::new(0);
/// 1 if Naru also load-balances the connections that pods and the node's own processes open to
/// services.
#[unsafe(no_mangle)]
pub static INTERNAL_CLIENTS: Global<u8> = Global::new(0);
/// 1 if this copy of the programs serves the VIP of a Kubernetes API server. Such a copy runs only at
/// TC, next to the programs that serve the node's Services.
#[unsafe(no_mangle)]
pub static SERVES_API_SERVER: Global<u8> = Global::new(0);
/// 1 if established TCP flows keep using a backend after it has been removed.
#[unsafe(no_mangle)]
pub static LEAVE_GONE: Global<u8> = Global::new(0);
/// 1 if the CPU may reorder memory reads, as arm64 does and x86 does not.
#[unsafe(no_mangle)]
pub static WEAK_ORDER: Global<u8> = Global::new(1);
/// 1 in a test whose clock is [`Setting::SimulatedTime`].
#[unsafe(no_mangle)]
pub static SIMULATED_CLOCK: Global<u8> = Global::new(0);
/// The threshold of the SYN flood defence. Once a service's half-open flows have grown by this number
/// within a tick (about a second), only retransmitted SYNs are accepted. 0 disables the defence.
#[unsafe(no_mangle)]
pub static HALF_OPEN_LIMIT: Global<u32> = Global::new(DEFAULT_HALF_OPEN_LIMIT);
/// The seed of the flow hash that selects Maglev slots. It must be the same on all nodes.
#[unsafe(no_mangle)]
pub static SEED: Global<u64> = Global::new(DEFAULT_SEED);
/// The cookie of the host's network namespace. Only sockets in that namespace reach node ports
/// through the loopback address.
#[unsafe(no_mangle)]
pub static NODE: Global<u64> = Global::new(0);

/// The number of buckets in `FLOWS`.
#[unsafe(no_mangle)]
pub static BUCKETS: Global<u32> = Global::new(DEFAULT_BUCKETS as u32);
/// The number of buckets in `DROPPED_SYNS`.
#[unsafe(no_mangle)]
pub static SYN_BUCKETS: Global<u32> = Global::new(DROPPED_SYN_BUCKETS as u32);
/// The number of elements in `BACKEND_NEXT_HOPS`.
#[unsafe(no_mangle)]
pub static NEXT_HOP_COUNT: Global<u64> = Global::new(MAX_BACKENDS as u64);
/// The number of slots in `SLOTS`.
#[unsafe(no_mangle)]
pub static SLOT_COUNT: Global<u64> = Global::new(MAX_SLOTS as u64);

/// Evaluates to a `*const` pointer to a field of `AGENT_BLOCK`, or returns `None` from the calling function. Other
/// CPUs and the agent write the block too, and each table says how it copes with races.
macro_rules! agent_block_field {
    ($($field:tt)+) => {{
        let block = $crate::maps::AGENT_BLOCK.get_ptr(0)?;
        // SAFETY: the pointer is to a map value.
        unsafe { &raw const (*block).$($field)+ }
    }};
}
pub(crate) use agent_block_field;

/// Returns the word that the agent has last written for `setting`.
#[inline(always)]
pub fn read_setting(setting: Setting) -> u64 {
    AGENT_BLOCK
        .get(0)
        .map_or(0, |block| block.settings[setting as usize])
}

/// Returns whether the maps describe a cluster that the node has left. The programs must then leave
/// all traffic to the next cluster, which may use the same addresses.
#[inline(always)]
pub fn has_node_left_cluster() -> bool {
    TETHER
        .get(0)
        .is_some_and(|devices| devices.get_ifindex(0).is_none())
}
