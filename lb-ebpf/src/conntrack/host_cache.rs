//! A cache that lets the busy connections of the host itself and of its pods pass TC without any hash
//! map lookup.
//!
//! Naru also uses the host's address for SNAT, so the address alone does not show that a packet needs
//! no NAT. A cache entry records that the slow path has passed a packet of the connection in the
//! current tick (about a second) without changing the packet or any state. Further such packets can
//! then skip the slow path. Any change to the connection's entry in `HOST_FLOWS` removes the cache
//! entry, and the agent invalidates all entries when it changes frontends or addresses.
//!
//! On a pod's veth, a cache entry records that no flow has the packet's tuple. A new flow from a pod or
//! a process of the node removes the cache entries of its tuples.

use lb_common::{Protocol, Setting, Tuple, Verdict, config::HOST_CACHE_LEN, flow::tcp_flag, hash};

use crate::{
    conntrack::table,
    maps::{FAST, agent_block_field, read_setting},
    permit::WritePermit,
    support::block,
};

/// The direction in which a cache entry lets a connection's packets pass TC unchanged. Each variant is
/// a flag in the entry's lowest bits. The other bits hold a hash that identifies the connection.
#[derive(Clone, Copy)]
pub enum PassThroughDirection {
    /// Outgoing packets.
    Outbound = 1,
    /// Incoming packets, with the verdict `not_ours`.
    Inbound = 2,
    /// Incoming packets to an address that also has frontends, with the verdict `host_port`.
    InboundToFrontendAddress = 4,
    /// Packets with this tuple that a pod sends.
    FromPod = 8,
    /// Packets with this tuple that enter a pod.
    ToPod = 16,
}

const PASS_KIND_BITS: u64 = 31;

/// A connection's slot in the cache of connections whose packets may pass TC unchanged. The slot may
/// currently hold another connection; it holds this one only if its contents match `key`.
pub struct PassThroughCacheSlot {
    entry: *const u64,
    /// A hash of the connection's tuple, the current tick, and a counter that the agent increments to
    /// invalidate the cache. Its lowest bits ([`PASS_KIND_BITS`]) are zero.
    key: u64,
}

/// Returns whether a packet is of a kind that the cache may let pass: any UDP datagram, or a TCP
/// segment with ACK that neither opens nor closes its connection.
#[inline(always)]
pub const fn is_cacheable_packet(protocol: u8, tcp_flags: u8) -> bool {
    protocol == Protocol::Udp as u8
        || tcp_flags & tcp_flag::ACK != 0 && !tcp_flag::changes_tcp_state(tcp_flags)
}

impl PassThroughCacheSlot {
    /// Locates the cache entry to which a connection hashes, and computes its key for tick `now`.
    /// `inbound` is the tuple of the connection's incoming packets. Returns `None` if the fast path is
    /// disabled.
    #[inline(always)]
    pub fn locate(inbound: &Tuple, now: u32) -> Option<Self> {
        if FAST.load() == 0 {
            return None;
        }
        let hash = hash::tuple_hash(inbound, table::hash_secret());
        let entry = block::element_ptr(
            agent_block_field!(host_cache),
            hash::reduce_to_range(hash, HOST_CACHE_LEN as u32),
        )?;
        let generation = read_setting(Setting::NextHopEpoch) << 32 | u64::from(now);
        let key = hash::mix_word_and_finalize_hash(hash, generation) & !PASS_KIND_BITS;
        Some(Self { entry, key })
    }

    /// Returns whether the cache entry lets the connection's packets of this kind pass TC without
    /// further lookups.
    #[inline(always)]
    pub fn is_pass_through_cached(&self, pass_kind: PassThroughDirection) -> bool {
        self.read_pass_through_directions() & pass_kind as u64 != 0
    }

    /// Returns the verdict to count if the cache entry lets the connection's incoming packets pass
    /// unchanged, and otherwise `None`.
    #[inline(always)]
    pub fn find_inbound_verdict(&self) -> Option<Verdict> {
        let pass_kinds = self.read_pass_through_directions();
        if pass_kinds & PassThroughDirection::Inbound as u64 != 0 {
            return Some(Verdict::NotOurs);
        }
        (pass_kinds & PassThroughDirection::InboundToFrontendAddress as u64 != 0)
            .then_some(Verdict::HostPort)
    }

    /// Records that the connection's packets of this kind may pass TC without further lookups. Evicts
    /// any other connection from the cache entry.
    #[inline(always)]
    pub fn cache_pass_through(&self, permit: WritePermit, pass_kind: PassThroughDirection) {
        self.write(
            permit,
            self.key | self.read_pass_through_directions() | pass_kind as u64,
        );
    }

    /// Removes the connection from the cache, so that its next packets take the slow path.
    #[inline(always)]
    pub fn clear(&self, permit: WritePermit) {
        if self.read_pass_through_directions() != 0 {
            self.write(permit, 0);
        }
    }

    #[inline(always)]
    fn read_pass_through_directions(&self) -> u64 {
        // SAFETY: the pointer is to one word of a map value.
        let difference = unsafe { self.entry.read_volatile() } ^ self.key;
        if difference <= PASS_KIND_BITS {
            difference
        } else {
            0
        }
    }

    #[inline(always)]
    fn write(&self, permit: WritePermit, word: u64) {
        // SAFETY: the word is stored atomically. If two CPUs race, an entry is lost, or outlives a
        // change until the tick ends.
        unsafe { permit.unlock(self.entry).write_volatile(word) };
    }
}

/// Updates the cache of connections that may pass TC without lookups, after the slow path has handled a
/// packet. `inbound` is the tuple of the connection's incoming packets. `Some` lets further packets of
/// that kind pass. `None` removes the connection from the cache, because this packet has changed some
/// state.
#[inline(always)]
pub fn update_pass_through_cache(
    permit: WritePermit,
    inbound: &Tuple,
    now: u32,
    pass_kind: Option<PassThroughDirection>,
) {
    match (PassThroughCacheSlot::locate(inbound, now), pass_kind) {
        (Some(slot), Some(pass_kind)) => slot.cache_pass_through(permit, pass_kind),
        (Some(slot), None) => slot.clear(permit),
        (None, _) => {}
    }
}
