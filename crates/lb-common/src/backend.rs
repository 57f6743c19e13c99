//! Backend ids, forwarding modes and the values of the `BACKENDS` map.
//!
//! An id has 30 bits, so that a slot holds two backends and is read and written as one word.

use crate::{Addr, Port, bits::BitField, internal};

/// Identifies a backend by its index in the `BACKENDS` map and a generation number.
///
/// The generation is incremented whenever the index is reused for another backend, so a flow entry
/// of the old backend never matches the new one. Index 0 is never used, and the id 0 means "no
/// backend".
#[repr(transparent)]
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BackendId(pub u32);

impl BackendId {
    /// The id that means "no backend".
    pub const NONE: Self = Self(0);
    /// Pseudo backend id for flows that started on the node that held the VIP before this one, and are
    /// forwarded back to that node. No entry of the `BACKENDS` map has this id. Such a flow's
    /// translated tuple has either the VIP or that node's address as its destination.
    pub const PREVIOUS_OWNER: Self = Self(1 << Self::INDEX_BITS);
    /// Pseudo id for flows that a client opened to a backend's own IP address instead of to a VIP.
    pub const POD_IP: Self = Self(2 << Self::INDEX_BITS);

    /// The number of backends whose recent failures are kept. Backends whose indices are equal modulo this number
    /// share a record, which belongs to the last that has failed.
    pub const RECORD_COUNT: usize = 1 << 12;
    /// The number of bits in [`Self::record_tag`].
    pub(crate) const RECORD_TAG_BITS: u32 = 18;

    /// Returns the index of the record of this backend's recent failures.
    #[inline(always)]
    pub const fn record_index(self) -> usize {
        self.0 as usize % Self::RECORD_COUNT
    }

    /// Returns the bits that distinguish this backend from the others with the same record.
    #[inline(always)]
    pub(crate) const fn record_tag(self) -> u64 {
        self.0 as u64 / Self::RECORD_COUNT as u64
    }
    /// Number of low bits of an id that hold the index into the `BACKENDS` map.
    pub const INDEX_BITS: u32 = 20;
    const INDEX: BitField = BitField::from_low_bits(Self::INDEX_BITS);
    const GENERATION: BitField = Self::INDEX.next_field(10);
    /// Number of distinct values of a backend id's generation, which counts how often its index has
    /// been reused. The counter wraps around at this value.
    pub const GENERATIONS: u32 = Self::GENERATION.max_value() as u32 + 1;

    /// Creates an id from an index and a generation. The generation is taken modulo
    /// [`Self::GENERATIONS`].
    #[inline(always)]
    pub const fn new(index: u32, generation: u32) -> Self {
        let word = Self::INDEX.with_value(0, index as u64);
        Self(Self::GENERATION.with_value(word, generation as u64) as u32)
    }

    /// Returns whether this is the id 0, which means "no backend".
    #[inline(always)]
    pub const fn is_none(self) -> bool {
        self.0 == 0
    }

    /// Returns the backend's index in the `BACKENDS` map.
    #[inline(always)]
    pub const fn index(self) -> u32 {
        Self::INDEX.get(self.0 as u64) as u32
    }

    /// Returns how many times the index has been reused, modulo [`Self::GENERATIONS`].
    #[inline(always)]
    pub const fn index_reuse_count(self) -> u32 {
        Self::GENERATION.get(self.0 as u64) as u32
    }
}

impl core::fmt::Debug for BackendId {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        core::fmt::Display::fmt(self, f)
    }
}

/// Formats the id as `index.generation`, as the CLI shows it.
impl core::fmt::Display for BackendId {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        write!(f, "{}.{}", self.index(), self.index_reuse_count())
    }
}

/// The forwarding mode by which packets reach a backend.
#[repr(u8)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ForwardingMode {
    /// The backend is on this node. The destination is rewritten (DNAT), the kernel's stack
    /// delivers the packet, and TC egress applies reverse NAT to replies.
    #[default]
    Local = 0,
    /// Full NAT, for a backend anywhere. Both destination and source are rewritten, so replies
    /// return through this node.
    Nat = 1,
    /// Direct server return, for a backend on another Naru node. The IP packet is forwarded to that
    /// node unchanged, and replies go straight to the client.
    Dsr = 2,
}

impl ForwardingMode {
    /// Returns the name shown in CLI tables: `local`, `nat` or `dsr`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Local => "local",
            Self::Nat => "nat",
            Self::Dsr => "dsr",
        }
    }
}

impl core::fmt::Display for ForwardingMode {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.write_str(self.name())
    }
}

/// Value of the `BACKENDS` map (key: [`BackendId::index`]), 64 bytes.
///
/// Writing the value is not atomic, so the agent changes it only while no slot refers to it. The
/// exceptions are `liveness`, `accepts_new_flows`, `is_draining_with_affinity` and `least_connections_weight`,
/// which are one word each, and `dsr_node_addr`, where a torn read loses one packet. The index of a
/// removed backend is reused only after a grace period.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Backend {
    /// The endpoint's address.
    pub addr: Addr,
    /// The endpoint's port, or 0 if the backend gets the port that the client has asked for.
    pub port: Port,
    /// IANA protocol number, see [`crate::Protocol`].
    pub protocol: u8,
    /// The [`ForwardingMode`] by which packets reach the backend, stored as its discriminant.
    pub mode: u8,
    /// The full id, including the generation. A flow entry compares it with its own backend id to
    /// detect that the index has been reused.
    pub id: BackendId,
    /// Health of the backend: [`Self::ALIVE`], [`Self::FAILED`], or 0 after it has been removed.
    pub liveness: u32,
    /// 1 while the backend appears in a service's backend lookup table, so that it receives new
    /// flows; otherwise 0.
    pub accepts_new_flows: u32,
    /// Unused. It keeps the layout of the pinned map.
    reserved: u32,
    /// In `dsr` mode, the IP address to which packets are forwarded: that of the node that hosts the
    /// backend, or the backend's own if it is a server that runs no Naru. In the other modes, it is
    /// unspecified or holds [`Self::own_snat_addr`].
    pub dsr_node_addr: Addr,
    /// 1 if the backend is another machine that runs no Naru and sees the client's address. In mode
    /// `dsr`, that machine has the VIP configured on an interface. In mode `local`, it uses this node
    /// as its gateway.
    is_external_server_without_snat: u32,
    /// 1 while the backend is drained in a service with session affinity; otherwise 0. It then gets new
    /// flows only from the clients that already have an affinity to it.
    pub is_draining_with_affinity: u32,
    /// The backend's weight for the `least-connections` algorithm, which compares backends by open
    /// flows divided by weight. It is 0 if no service uses that algorithm for this backend; the
    /// backend's open flows are then not counted.
    pub least_connections_weight: u32,
}

const _: () = assert!(
    size_of::<Backend>() == 64,
    "must fill exactly one cache line"
);

impl Backend {
    /// Value of [`Self::liveness`] for a backend that exists and is not known to have failed.
    pub const ALIVE: u32 = 1;
    /// Value of [`Self::liveness`] for a backend that exists but appears not to respond.
    /// Established connections stay on it; traffic that can move goes to other backends.
    pub const FAILED: u32 = 2;

    /// Creates a backend that is marked as alive, but does not receive new flows yet.
    pub const fn new(
        id: BackendId,
        addr: Addr,
        port: Port,
        protocol: u8,
        mode: ForwardingMode,
    ) -> Self {
        Self {
            addr,
            port,
            protocol,
            mode: mode as u8,
            id,
            liveness: Self::ALIVE,
            accepts_new_flows: 0,
            reserved: 0,
            dsr_node_addr: Addr::UNSPECIFIED,
            is_external_server_without_snat: 0,
            is_draining_with_affinity: 0,
            least_connections_weight: 0,
        }
    }

    /// Returns a copy that is marked as a plain server: another machine that runs no Naru and sees the
    /// client's address.
    #[must_use]
    pub const fn marked_as_external_server_without_snat(self) -> Self {
        Self {
            is_external_server_without_snat: 1,
            ..self
        }
    }

    /// Returns whether the backend is another machine that runs no Naru and sees the client's
    /// address.
    #[inline(always)]
    pub const fn is_external_server_without_snat(&self) -> bool {
        self.is_external_server_without_snat != 0
    }

    /// Returns whether the backend is on another machine, and packets are routed to the backend's own
    /// address rather than to the address of a Naru node that hosts it.
    pub const fn is_remote_and_routed_by_backend_addr(&self) -> bool {
        self.is_external_server_without_snat() || matches!(self.mode(), ForwardingMode::Nat)
    }

    /// Returns the name of the mode as the user knows it: `local`, `nat`, `dsr`, `direct` or `dnat`.
    pub const fn mode_name(&self) -> &'static str {
        match (self.is_external_server_without_snat(), self.mode()) {
            (true, ForwardingMode::Dsr) => "direct",
            (true, ForwardingMode::Local) => "dnat",
            (_, mode) => mode.name(),
        }
    }

    /// Returns whether the backend gets the port that the client has asked for, as in a port range.
    #[inline(always)]
    pub const fn keeps_requested_port(&self) -> bool {
        self.port.network_order() == 0
    }

    /// Returns the port on which the backend receives a packet that the client sent to `requested`.
    #[inline(always)]
    pub const fn target_port_for(&self, requested: Port) -> Port {
        match self.keeps_requested_port() {
            true => requested,
            false => self.port,
        }
    }

    /// Returns a copy whose DSR target is the node with the address `peer_addr`.
    #[must_use]
    pub const fn with_dsr_node_addr(self, peer_addr: Addr) -> Self {
        Self {
            dsr_node_addr: peer_addr,
            ..self
        }
    }

    /// Returns a copy with this [`Self::own_snat_addr`].
    #[must_use]
    pub const fn with_own_snat_addr(self, addr: Addr) -> Self {
        self.with_dsr_node_addr(addr)
    }

    /// Returns the SNAT address of a backend that does not take that of an attached interface. For a guest
    /// on a side bridge, it is the host's address there, and applies to the clients on that bridge. For a
    /// server on localhost, it is the loopback address if the service asks for that. For any other backend in
    /// mode `nat`, it is the `src` of its route.
    #[inline(always)]
    pub const fn own_snat_addr(&self) -> Option<&Addr> {
        match matches!(self.mode(), ForwardingMode::Dsr) || self.dsr_node_addr.is_unspecified() {
            true => None,
            false => Some(&self.dsr_node_addr),
        }
    }

    /// Returns [`Self::own_snat_addr`] if it is the `src` of the backend's route.
    pub fn find_route_source(&self) -> Option<Addr> {
        let is_routed = self.mode() == ForwardingMode::Nat
            && self.dsr_node_addr != Addr::loopback(self.addr.family());
        self.own_snat_addr().copied().filter(|_| is_routed)
    }

    /// Returns the source that a backend on a loopback address sees.
    #[inline(always)]
    pub const fn select_snat_addr_on_loopback(&self) -> Addr {
        match self.own_snat_addr() {
            Some(addr) => addr.copy_by_words(),
            None => internal::snat_addr_for_loopback_backends(self.addr.family()),
        }
    }

    /// Returns a copy marked as removed. The id is kept, so that the map entry still records the
    /// generation.
    #[must_use]
    pub const fn marked_as_removed(&self) -> Self {
        Self {
            liveness: 0,
            accepts_new_flows: 0,
            is_draining_with_affinity: 0,
            ..*self
        }
    }

    /// Returns whether a client with a session affinity to this backend may open new flows to it: the
    /// backend accepts new flows, or is only drained.
    #[inline(always)]
    pub const fn accepts_clients_with_session_affinity(&self) -> bool {
        self.accepts_new_flows | self.is_draining_with_affinity != 0
    }

    /// Returns the forwarding mode by which packets reach this backend.
    #[inline(always)]
    pub const fn mode(&self) -> ForwardingMode {
        if self.mode == ForwardingMode::Nat as u8 {
            ForwardingMode::Nat
        } else if self.mode == ForwardingMode::Dsr as u8 {
            ForwardingMode::Dsr
        } else {
            ForwardingMode::Local
        }
    }

    /// Returns whether this is backend `id` and has not been removed, so that its existing flows
    /// can still be sent to it.
    #[inline(always)]
    pub const fn exists_with_id(&self, id: BackendId) -> bool {
        self.liveness != 0 && self.has_id(id)
    }

    /// Returns whether this is backend `id` and is neither removed nor failed. Flows that could
    /// move to another backend stay only while this holds.
    #[inline(always)]
    pub const fn is_healthy_with_id(&self, id: BackendId) -> bool {
        self.liveness == Self::ALIVE && self.has_id(id)
    }

    /// Returns whether this is backend `id`, even if it has been removed. False once its index has
    /// been reused for another backend.
    #[inline(always)]
    pub const fn has_id(&self, id: BackendId) -> bool {
        self.id.0 == id.0
    }
}
