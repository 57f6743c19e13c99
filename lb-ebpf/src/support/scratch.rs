//! Per-CPU scratch memory for one program run. Holds the state that would not fit on BPF's 512-byte
//! stack.
//!
//! Linux 6.1 adds up the frames of a call chain, each rounded up to 32 bytes. Closures compile to
//! functions, so the main path has none. Scratch memory also shortens verification: the verifier
//! does not track values in a map, so paths that differ only in those are verified once.

use core::mem::offset_of;

use aya_ebpf::bindings::{bpf_fib_lookup, bpf_redir_neigh};
use lb_common::{
    Addr, AddressRoles, ArpNdpResponderKey, Backend, BackendId, Flow, ForwardingMode, Frontend,
    FrontendMapValue, NodePortState, Port, SnatSource, Tuple,
    device::DeviceFlags,
    firewall::Questions,
    hash,
    neighbour::{MAX_NEXT_HOP_REPORTS_PER_TICK, NeighbourReport},
};

use crate::{
    maps::SEED,
    packet::{headers::Headers, view},
    permit::WritePermit,
    support::counters,
};

/// The per-packet state that the stages pass to each other.
///
/// Values that differ between code paths are stored here as integers, so that the verifier checks
/// the following code once instead of once per path. Packet offsets do not belong here, because the
/// verifier forgets the bounds of values stored in a map.
#[repr(C)]
pub struct Scratch {
    /// The argument of the next stage, if that is a program and so cannot get it in a register.
    pub stage_argument: u32,
    /// The result of ingress classification, which all later stages read.
    pub classification: IngressClassification,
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
    pub pending_stats: PacketStatsAttribution,
    /// The 5-tuple of the flow's replies, kept here for use as a map key.
    pub reply_tuple: Tuple,
    /// The 5-tuple that the packet quoted in an ICMP error is rewritten to.
    pub translated_icmp_quote: Tuple,
    /// The state of the search for a free SNAT port.
    pub port_search: SnatPortSearch,
    /// The number of times that the packet has been passed on to an earlier owner of its VIP. The
    /// GUE source port carries this count to the next node.
    pub times_forwarded_to_previous_owner: u32,
    /// The size of the IPv4 fragments into which the packet must be cut, or 0 if it is sent whole. The
    /// stage that resolves the next hop sets it.
    pub fragment_mtu: u32,
    /// 1 if TC egress has applied reverse NAT to the packet.
    pub rev_nat_applied: u32,
    /// 1 if the packet parsed at TC egress may belong to one of the host's own connections, which
    /// must then be tracked.
    pub may_be_hosts_own_connection: u32,
    /// The target address of an ARP request or neighbour solicitation, and the interface on which
    /// it arrived. Used as the key into `CLAIMS`.
    pub arp_ndp_target: ArpNdpResponderKey,
    /// The destination and source MAC addresses for a redirected frame or an ARP or NDP response.
    /// They are kept here to save stack space.
    pub dst_and_src_macs: [[u8; 6]; 2],
    /// The parameters and result of `bpf_fib_lookup`.
    pub fib: bpf_fib_lookup,
    /// The parameters of `bpf_redirect_neigh`.
    pub neighbour: bpf_redir_neigh,
    /// The state of the stages for pods and the node's own processes.
    pub internal_client: InternalClientPacketState,
    /// The questions to the host's firewall about the packet's client.
    pub client_questions: ClientQuestions,
    /// The record for `NEIGHBOUR_REPORTS`, kept here to save stack space.
    pub neighbour_report: NeighbourReport,
    /// The low byte of the tick in which a next hop was last reported, by a hash of that next hop. It is
    /// the only field that is meant to outlast a packet.
    pub next_hops_reported_at_tick: [u8; MAX_NEXT_HOP_REPORTS_PER_TICK],
}

/// The questions about one client. The tuple of its forward question is in [`Scratch::translated`].
pub struct ClientQuestions {
    pub kinds: Questions,
    /// The `skb->mark` of the forward question.
    pub mark: u32,
    /// The index of the client's bridge or veth if it is a container, and otherwise 0.
    pub container_ifindex: u32,
}

/// The facts about a packet that a pod or one of the node's own processes has sent.
pub struct InternalClientPacketState {
    /// Whether the packet comes from a pod or from the node itself: a [`lb_common::FlowOrigin`] as its
    /// discriminant.
    pub origin: u32,
    /// 1 if the packet's flow needs a new source port, because another connection already uses its
    /// tuple after DNAT.
    pub needs_source_port_translation: u32,
    /// The frontend that the client has asked for. It is the packet's destination, unless a socket
    /// program has replaced that with an alias or a backend.
    pub frontend: Frontend,
    /// The SNAT address and port range for a new flow whose source must be translated.
    pub snat_source: SnatSource,
    /// 1 if `snat_source` has the port range below the ephemeral ports, from which a replacement for a
    /// client's source port is taken. 0 if it has the configured SNAT port range.
    pub uses_ports_below_ephemeral_range: u32,
}

/// The facts that ingress classification has gathered about a packet to one of Naru's addresses.
#[derive(Clone, Copy)]
pub struct IngressClassification {
    /// The service index and flags of the matching frontend, if the packet is from a client to a
    /// service.
    pub frontend: FrontendMapValue,
    /// The roles of the packet's destination address, such as VIP or SNAT source.
    pub dst_address_roles: AddressRoles,
    /// Whether the packet's destination is a Kubernetes NodePort, and whether that NodePort is
    /// draining.
    pub node_port: NodePortState,
    /// The flow clock's tick (about 1.07 s each) when the packet arrived.
    pub arrival_time_ticks: u32,
    /// The generation of the next-hop cache when the packet arrived.
    pub next_hop_cache_generation: u32,
    /// 1 if a peer forwarded the packet to this node by DSR.
    pub is_dsr_from_peer_node: u32,
    /// The flags of the ingress interface, if it may lead to a side network.
    pub ingress_flags: DeviceFlags,
}

impl IngressClassification {
    /// Returns whether the packet comes from a network, such as a VPN, in which only this node may reach the
    /// client. The replies must then return here, whichever node announces the address.
    #[inline(always)]
    pub fn is_from_side_network(&self) -> bool {
        self.ingress_flags.contains(DeviceFlags::SIDE)
    }

    /// Returns the forwarding mode for a new flow from this packet's client to `backend`. It is the
    /// backend's own mode, or `nat` if the replies would otherwise not return to a client behind a side
    /// interface such as a VPN, or would reach it without passing this host.
    #[inline(always)]
    pub fn select_forwarding_mode(&self, backend: &Backend) -> ForwardingMode {
        let mode = backend.mode();
        // In mode `dnat`, a server's default route leads through this node to the node's own.
        let has_default_route = self.ingress_flags.contains(DeviceFlags::DEFAULT_ROUTE);
        match self.is_from_side_network()
            && (mode == ForwardingMode::Dsr
                || self.ingress_flags.contains(DeviceFlags::HAIRPIN)
                || backend.is_external_server_without_snat() && !has_default_route)
        {
            true => ForwardingMode::Nat,
            false => mode,
        }
    }
}

/// The choice of backend for a new flow: an entry (slot) of the service's Maglev or round-robin
/// table, or a backend that overrides it.
pub struct BackendSelection {
    /// The backend that the flow must stick to, for example by session affinity. If it is `NONE`,
    /// the backend comes from the selected Maglev or round-robin slot.
    pub sticky_backend_override: BackendId,
    /// Index in `SERVICES` of the Maglev or round-robin table from which the new flow's backend is
    /// chosen.
    pub slot_table_index: u32,
    /// Index of the chosen entry (slot) within the service's Maglev or round-robin table.
    pub slot_index: u32,
    /// 1 if the flow needs an entry in the flow table.
    pub needs_flow_entry: u32,
}

/// A flow that is about to be inserted into the flow table.
pub struct NewFlow {
    pub flow: Flow,
    /// The directions in which the flow is tracked: a [`TrackedDirections`] as its discriminant.
    pub tracked_directions: u32,
    /// Index of the service that the flow belongs to, tagged with its [`lb_common::FlowOrigin`].
    pub service_index: u32,
    /// Index in `FLOWS` of an older flow that has the same reply tuple and must be evicted, or
    /// `u32::MAX` if there is none.
    pub flow_index_to_evict: u32,
    /// Index in `REPLIES` of the reply entry of the older flow that must be evicted.
    pub reply_index_to_evict: u32,
}

/// The state of a search for a free source port within an SNAT port range.
pub struct SnatPortSearch {
    pub first_port: u32,
    /// Number of ports in the range, or 0 if the flow needs no port allocation.
    pub port_count: u32,
    /// The port that is tried first, and again when the search begins to evict. It need not be in the range. A search
    /// for UDP replaces it by the port whose flow has `best_rank`.
    pub port_to_try_first: u32,
    /// The current position of the search, as an offset from the first port of the range.
    pub offset_in_port_range: u32,
    /// The distance between two consecutive ports that the search tries.
    pub stride: u32,
    /// The offset at which the search has gone full circle with its stride.
    pub offset_at_end_of_cycle: u32,
    /// Number of ports tried so far that a closed TCP connection holds.
    pub closed_flow_collision_count: u32,
    /// The highest [`lb_common::eviction::rank_port_for_reuse`] among the UDP flows on the ports tried so far.
    pub best_rank: u32,
    /// 1 if the unanswered UDP flows on the ports count as waiting.
    pub backend_answers: u32,
    /// 1 if the search is for one of the host's own connections.
    pub is_for_host: u32,
    /// 1 if the search may continue in the range of the same size directly above, when it finds no free
    /// port in its own range.
    pub may_overflow_to_next_port_range: u32,
    /// 1 if the flow's backend is on this node. The allocated source port must then also avoid the
    /// ports of connections made directly to that backend's pod IP.
    pub backend_is_local: u32,
}

/// The service and backend counters to which the current packet will be added.
pub struct PacketStatsAttribution {
    /// Whether the packet counts as a request, as a reply or not at all: a [`StatsDirection`] as
    /// its discriminant.
    pub direction: u32,
    pub service_index: u32,
    pub backend: BackendId,
}

/// The directions of a flow that get hash table entries.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum TrackedDirections {
    /// The flow is not inserted into any connection tracking table.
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

impl Scratch {
    /// Stores two MAC addresses, each packed by [`lb_common::device::pack_mac`], in
    /// [`Self::dst_and_src_macs`].
    #[inline(always)]
    pub fn set_macs(&mut self, dst_mac: u64, src_mac: u64) {
        const { assert!(offset_of!(Self, dst_and_src_macs) % align_of::<u32>() == 0) };
        let words = [dst_mac, dst_mac >> 32 | src_mac << 16, src_mac >> 16];
        let macs = (&raw mut self.dst_and_src_macs).cast::<[u32; 3]>();
        // SAFETY: the field has this size, and is aligned as asserted. Storing it as bytes would
        // take four times as many instructions.
        unsafe { macs.write(words.map(|word| (word as u32).to_le())) };
    }

    /// Returns `self` through a compiler barrier, so that the compiler reloads the fields and
    /// assumes no more about them than the verifier does.
    #[inline(always)]
    pub fn with_compiler_barrier(&mut self) -> &mut Self {
        view::compiler_barrier(self)
    }
}

impl SnatPortSearch {
    /// Starts a search of the `count` ports beginning at `first`, in an order derived from the hash
    /// of `tuple`.
    #[inline(always)]
    pub fn start_search(&mut self, tuple: &Tuple, first: u16, count: u16) {
        let hash = hash::tuple_hash(tuple, SEED.load());
        self.first_port = first.into();
        self.port_count = count.into();
        self.closed_flow_collision_count = 0;
        self.may_overflow_to_next_port_range = 0;
        self.best_rank = 0;
        self.is_for_host = 0;
        self.offset_in_port_range = hash::reduce_to_range(hash, self.port_count);
        self.offset_at_end_of_cycle = self.offset_in_port_range;
        self.port_to_try_first = self.first_port + self.offset_in_port_range;
        // The stride is up to half the range, so that the searches of two flows diverge after a
        // collision.
        self.stride = hash::reduce_to_range(hash << 32, self.port_count >> 1) | 1;
    }

    /// Advances the search, and returns the port to try. No port repeats until all have been tried.
    #[inline(always)]
    pub fn next_port(&mut self) -> Port {
        self.advance_offset(self.stride);
        let port = Port::new((self.first_port + self.offset_in_port_range) as u16);
        // A stride that shares a factor with the range's size reaches only one residue class, so the
        // search continues in the next one.
        if self.offset_in_port_range == self.offset_at_end_of_cycle {
            self.advance_offset(1);
            self.offset_at_end_of_cycle = self.offset_in_port_range;
        }
        port
    }

    #[inline(always)]
    const fn advance_offset(&mut self, distance: u32) {
        self.offset_in_port_range += distance;
        if self.offset_in_port_range >= self.port_count {
            self.offset_in_port_range -= self.port_count;
        }
    }
}

impl NewFlow {
    /// Sets the directions in which the flow will be tracked, and the service that it belongs to.
    #[inline(always)]
    pub fn mark_for_flow_table_insertion(&mut self, directions: TrackedDirections, service: u32) {
        self.tracked_directions = directions as u32;
        self.service_index = service;
    }
}

impl PacketStatsAttribution {
    /// Selects the direction, service and backend under which the packet will be counted.
    #[inline(always)]
    pub fn set_service_and_backend(
        &mut self,
        direction: StatsDirection,
        service: u32,
        backend: BackendId,
    ) {
        *self = Self {
            direction: direction as u32,
            service_index: service,
            backend,
        };
    }

    /// Adds the packet to the selected service and backend counters.
    #[inline(always)]
    pub fn add_to_counters(&self, permit: WritePermit, headers: &Headers) {
        if self.direction == StatsDirection::Request as u32 {
            counters::count_packet_from_client(
                permit,
                self.service_index,
                self.backend,
                headers.frame_len(),
            );
        } else if self.direction == StatsDirection::Reply as u32 {
            counters::count_packet_to_client(
                permit,
                self.service_index,
                self.backend,
                headers.frame_len(),
            );
        }
    }
}
