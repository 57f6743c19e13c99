//! A cache that lets the busy connections of the host itself and of its pods pass TC without any hash
//! map lookup.
//!
//! The host's address is also Naru's source for SNAT, so its packets get past the address filter. An
//! entry says that the slow path has passed a packet of the connection in this tick, and changed
//! nothing. The next such packet would change nothing either. Whatever changes the connection's entry
//! in `HOST_FLOWS` removes the cache entry, and the agent invalidates all entries when it changes
//! frontends or addresses.
//!
//! On a pod's veth, an entry says that no flow has the tuple. A new flow of an internal client removes
//! the entries of its tuples.

use lb_common::{Protocol, Setting, Tuple, Verdict, config::HOST_CACHE_LEN, flow::tcp_flag, hash};

use crate::{
    conntrack::table,
    maps::{FAST, HOST_CACHE, read_setting},
    support::block,
};

/// The kinds of packet that an entry lets pass. They are its lowest bits, below the key.
#[derive(Clone, Copy)]
pub enum Passage {
    /// Outgoing packets.
    Outbound = 1,
    /// Incoming packets, with the verdict `not_ours`.
    Inbound = 2,
    /// Incoming packets to an address that also has frontends, with the verdict `host_port`.
    InboundBesideFrontends = 4,
    /// Packets with this tuple that a pod sends.
    FromPod = 8,
    /// Packets with this tuple that enter a pod.
    ToPod = 16,
}

const PASSAGE_BITS: u64 = 31;

/// The place of one connection in the cache.
pub struct CacheSlot {
    entry: *mut u64,
    /// The hash of the connection, the tick and the agent's epoch, without [`PASSAGE_BITS`].
    key: u64,
}

/// Returns whether a packet is of the one kind that the cache covers: any UDP datagram, or a TCP
/// segment with ACK that neither opens nor closes its connection.
#[inline(always)]
pub const fn covers_packet(protocol: u8, tcp_flags: u8) -> bool {
    protocol == Protocol::Udp as u8
        || tcp_flags & tcp_flag::ACK != 0 && !tcp_flag::changes_tcp_state(tcp_flags)
}

impl CacheSlot {
    /// Returns the slot of the connection that receives on the tuple `inbound`, at tick `now`.
    #[inline(always)]
    pub fn locate(inbound: &Tuple, now: u32) -> Option<Self> {
        if FAST.load() == 0 {
            return None;
        }
        let hash = hash::tuple_hash(inbound, table::hash_secret());
        let entry = block::element_ptr(
            &HOST_CACHE,
            hash::reduce_to_range(hash, HOST_CACHE_LEN as u32),
        )?;
        let generation = read_setting(Setting::NextHopEpoch) << 32 | u64::from(now);
        let key = hash::hash_with_word(hash, generation) & !PASSAGE_BITS;
        Some(Self { entry, key })
    }

    /// Returns whether the connection's packets of this kind may pass.
    #[inline(always)]
    pub fn allows(&self, passage: Passage) -> bool {
        self.read_passages() & passage as u64 != 0
    }

    /// Returns the verdict with which the connection's incoming packets may pass, if they may.
    #[inline(always)]
    pub fn find_inbound_verdict(&self) -> Option<Verdict> {
        let passages = self.read_passages();
        if passages & Passage::Inbound as u64 != 0 {
            return Some(Verdict::NotOurs);
        }
        (passages & Passage::InboundBesideFrontends as u64 != 0).then_some(Verdict::HostPort)
    }

    /// Adds a passage for the connection, and evicts any other connection.
    #[inline(always)]
    pub fn allow(&self, passage: Passage) {
        self.write(self.key | self.read_passages() | passage as u64);
    }

    /// Sends the connection's next packets to the slow path.
    #[inline(always)]
    pub fn clear(&self) {
        if self.read_passages() != 0 {
            self.write(0);
        }
    }

    #[inline(always)]
    fn read_passages(&self) -> u64 {
        // SAFETY: the pointer is to one word of a map value.
        let difference = unsafe { self.entry.read_volatile() } ^ self.key;
        if difference <= PASSAGE_BITS {
            difference
        } else {
            0
        }
    }

    #[inline(always)]
    fn write(&self, word: u64) {
        // SAFETY: the word is stored atomically. If two CPUs race, an entry is lost, or outlives a
        // change until the tick ends.
        unsafe { self.entry.write_volatile(word) };
    }
}

/// Records what the slow path has done with a packet of the connection that receives on `inbound`:
/// `passage` if the next such packet needs nothing, or `None` if this one has changed something.
#[inline(always)]
pub fn record_packet(inbound: &Tuple, now: u32, passage: Option<Passage>) {
    match (CacheSlot::locate(inbound, now), passage) {
        (Some(slot), Some(passage)) => slot.allow(passage),
        (Some(slot), None) => slot.clear(),
        (None, _) => {}
    }
}
