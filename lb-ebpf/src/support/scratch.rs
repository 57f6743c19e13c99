//! Per-CPU scratch memory for one program run. Holds the state that would not fit on BPF's 512-byte
//! stack.

use aya_ebpf::{bindings::bpf_fib_lookup, btf_maps::PerCpuArray, macros::btf_map};
use lb_common::{
    Addr, AddressRoles, BackendId, Claim, Flow, FrontendValue, Hook, NodePortState, Port, Tuple,
    Verdict, hash,
};

use crate::{
    maps::SEED,
    packet::{headers::Headers, view},
    support::counters,
};

/// The per-packet state that the stages pass to each other. There is one instance per hook and CPU.
/// Programs of one hook do not nest on a CPU, because they run with softirqs disabled.
///
/// Values that differ between code paths are stored here as integers, so that the verifier checks
/// the following code once instead of once per path. Packet offsets do not belong here, because the
/// verifier forgets the bounds of values stored in a map.
#[repr(C)]
pub struct Scratch {
    /// The result of ingress classification, which all later stages read.
    pub classification: Classification,
    /// The packet's 5-tuple after NAT.
    pub translated: Tuple,
    /// The address to look up in the FIB: the packet's translated destination, or the peer node
    /// that it is forwarded to.
    pub route_dst: Addr,
    /// The flow's forwarding mode (`local`, `nat` or `dsr`), as its discriminant.
    pub forwarding_mode: u32,
    /// The slot or backend selected for a new flow, which the flow creation stages read.
    pub selection: BackendSelection,
    /// The flow entry to insert, prepared by the stage that chose the backend.
    pub new_flow: NewFlow,
    /// The service and backend counters to update once the packet's route is known.
    pub pending_stats: PendingStats,
    /// The 5-tuple of the flow's replies, kept here for use as a map key.
    pub reply_tuple: Tuple,
    /// The 5-tuple that the packet quoted in an ICMP error is rewritten to.
    pub translated_quote: Tuple,
    /// The state of the search for a free SNAT port.
    pub port_search: PortSearch,
    /// The number of times that the packet has been forwarded to a previous VIP owner, for encoding
    /// in the GUE source port.
    pub previous_owner_hops: u32,
    /// 1 if TC egress has applied reverse NAT to the packet.
    pub rev_nat_applied: u32,
    /// 1 if TC egress has parsed a packet that may belong to a host flow.
    pub may_be_host_flow: u32,
    /// The `CLAIMS` key (target address and interface) of an ARP request or neighbour solicitation.
    pub requested_claim: Claim,
    /// The destination and source MAC addresses for a redirected frame or an ARP or NDP response.
    /// They are kept here to save stack space.
    pub macs: [[u8; 6]; 2],
    /// The parameters and result of `bpf_fib_lookup`.
    pub fib: bpf_fib_lookup,
}

/// The facts that ingress classification has gathered about a packet to one of Naru's addresses.
#[derive(Clone, Copy)]
pub struct Classification {
    /// The service index and flags of the matching frontend, if the packet is from a client to a
    /// service.
    pub frontend: FrontendValue,
    /// The roles of the packet's destination address, such as VIP or SNAT source.
    pub dst_roles: AddressRoles,
    /// Whether the frontend is a node port, and whether that node port is draining.
    pub node_port: NodePortState,
    /// The flow clock's tick (about 1.07 s each) when the packet arrived.
    pub now: u32,
    /// The generation of the next-hop cache when the packet arrived.
    pub next_hop_generation: u32,
    /// 1 if a peer forwarded the packet to this node by DSR.
    pub from_peer: u32,
}

/// The slot or preferred backend that has been selected for a new flow.
pub struct BackendSelection {
    /// The preferred backend, for example from session affinity. `NONE` means that the slot's
    /// backend is used.
    pub preferred_backend: BackendId,
    /// Index of the selected slot table in `SERVICES`.
    pub table_index: u32,
    /// Index of the selected slot within its slot table.
    pub slot_index: u32,
    /// 1 if the flow needs an entry in the flow table.
    pub needs_flow_entry: u32,
}

/// A flow that is about to be inserted into the flow table.
pub struct NewFlow {
    pub flow: Flow,
    /// The directions in which the flow is tracked: a [`TrackedDirections`] as its discriminant.
    pub directions: u32,
    /// Index of the service that the flow belongs to.
    pub service_index: u32,
    /// Index in `FLOWS` of an older flow that has the same reply tuple and must be evicted, or
    /// `u32::MAX` if there is none.
    pub conflicting_flow_index: u32,
    /// Index in `REPLIES` of the reply entry of the older flow that must be evicted.
    pub conflicting_reply_index: u32,
}

/// The state of a search for a free source port within an SNAT port range.
pub struct PortSearch {
    pub first_port: u32,
    /// Number of ports in the range, or 0 if the flow needs no port allocation.
    pub port_count: u32,
    /// The port that is tried first. It need not be in the range.
    pub preferred_port: u32,
    /// The current position of the search, as an offset from the first port of the range.
    pub current_offset: u32,
    /// The distance between two consecutive ports that the search tries.
    pub stride: u32,
    /// 1 if the backend is on this node, so the port must not collide with a direct connection to
    /// its pod IP either.
    pub backend_is_local: u32,
}

/// The service and backend counters to which the current packet will be added.
pub struct PendingStats {
    /// Whether the packet counts as a request, as a reply or not at all: a [`StatsDirection`] as
    /// its discriminant.
    pub direction: u32,
    pub service_index: u32,
    pub backend: BackendId,
}

/// The directions of a flow that get hash table entries.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum TrackedDirections {
    /// The flow gets no entry.
    Untracked = 0,
    /// The flow gets an entry in `FLOWS` only, for the client's packets.
    RequestsOnly = 1,
    /// The flow gets entries in both `FLOWS` and `REPLIES`.
    RequestsAndReplies = 2,
}

/// The direction under which a packet is added to the service and backend counters.
#[derive(Clone, Copy)]
pub enum StatsDirection {
    /// The packet is not counted for any service.
    Uncounted = 0,
    /// The packet travels from a client to a backend.
    Request = 1,
    /// The packet travels from a backend to a client.
    Reply = 2,
}

#[btf_map]
static SCRATCH: PerCpuArray<Scratch, { Hook::ALL.len() }> = PerCpuArray::new();

impl Scratch {
    /// Returns this CPU's scratch memory for `hook`. Fields hold values from an earlier packet
    /// until they are written.
    #[inline(always)]
    pub fn for_hook(hook: Hook) -> Result<&'static mut Self, Verdict> {
        let scratch = SCRATCH
            .get_ptr_mut(hook as u32)
            .ok_or(Verdict::EmitFailed)?;
        // SAFETY: the value is per-CPU and borrowed once at a time, and programs of one hook do not
        // nest. All fields consist of integers, so any contents are valid.
        Ok(unsafe { &mut *scratch })
    }

    /// Returns `self` through a compiler barrier, so that the compiler reloads the fields and
    /// assumes no more about them than the verifier does.
    #[inline(always)]
    pub fn with_barrier(&mut self) -> &mut Self {
        view::compiler_barrier(self)
    }
}

impl PortSearch {
    /// Starts a search of the `count` ports beginning at `first`, in an order derived from the hash
    /// of `tuple`.
    #[inline(always)]
    pub fn start_search(&mut self, tuple: &Tuple, first: u16, count: u16) {
        let hash = hash::tuple_hash(tuple, SEED.load());
        self.first_port = first.into();
        self.port_count = count.into();
        self.current_offset = hash::reduce_to_range(hash, self.port_count);
        self.preferred_port = self.first_port + self.current_offset;
        // The stride is up to half the range, so that the searches of two flows diverge after a
        // collision.
        self.stride = hash::reduce_to_range(hash << 32, self.port_count >> 1) | 1;
    }

    /// Advances the search, and returns the port to try.
    #[inline(always)]
    pub fn next_port(&mut self) -> Port {
        self.current_offset += self.stride;
        if self.current_offset >= self.port_count {
            self.current_offset -= self.port_count;
        }
        Port::new((self.first_port + self.current_offset) as u16)
    }
}

impl NewFlow {
    /// Sets the directions in which the flow will be tracked, and the service that it belongs to.
    #[inline(always)]
    pub fn request_tracking(&mut self, directions: TrackedDirections, service: u32) {
        self.directions = directions as u32;
        self.service_index = service;
    }
}

impl PendingStats {
    /// Selects the direction, service and backend under which the packet will be counted.
    #[inline(always)]
    pub fn set_target(&mut self, direction: StatsDirection, service: u32, backend: BackendId) {
        *self = Self {
            direction: direction as u32,
            service_index: service,
            backend,
        };
    }

    /// Adds the packet to the selected service and backend counters.
    #[inline(always)]
    pub fn add_to_counters(&self, headers: &Headers) {
        if self.direction == StatsDirection::Request as u32 {
            counters::add_request_packet(self.service_index, self.backend, headers.frame_len());
        } else if self.direction == StatsDirection::Reply as u32 {
            counters::add_reply_packet(self.service_index, self.backend, headers.frame_len());
        }
    }
}
