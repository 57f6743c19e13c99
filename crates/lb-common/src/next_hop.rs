//! Entries of the next-hop caches, which hold the results of recent FIB lookups.

use crate::{Port, Tuple, bits::BitField, hash};

/// A cached FIB lookup, packed into two words: the next hop's MAC address, the ingress and egress
/// interfaces, and the MTU. It is the entry of the `BACKEND_NEXT_HOPS` map (index:
/// [`crate::BackendId::index`]).
///
/// The second word includes a checksum of the first word and the cache generation, so a reader detects
/// a half-written or outdated entry by the mismatch.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CachedNextHop(pub [u64; 2]);

/// The link-layer destination of a forwarded packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NextHop {
    /// The next hop's MAC address, packed by [`crate::device::pack_mac`].
    pub mac: u64,
    /// The index of the egress interface.
    pub egress_ifindex: u32,
}

/// Flag in a cached next-hop MAC address which means that packets must be GUE-encapsulated, because
/// the next hop is a router. It reuses the multicast bit, which is never set in a real next hop's
/// address.
pub const NEEDS_ENCAP: u64 = 1;

/// Returns the current cache generation. A [`CachedNextHop`] is valid only in the generation in
/// which it was stored. The generation changes with each tick `now` (about a second) and with
/// `epoch`, which the agent increments when the network changes.
#[inline(always)]
pub const fn next_hop_cache_generation(now: u32, epoch: u64) -> u32 {
    now.wrapping_add((epoch as u32).wrapping_mul(0x9e37_79b1))
}

impl CachedNextHop {
    // Fields of word 0.
    const MAC: BitField = BitField::from_low_bits(48);
    const INGRESS: BitField = Self::MAC.next_field(16);
    // Fields of word 1.
    const EGRESS: BitField = BitField::from_low_bits(16);
    const MTU: BitField = Self::EGRESS.next_field(16);
    const CHECK: BitField = Self::MTU.next_field(32);

    /// Creates an entry for packets of up to `mtu` bytes that arrive on interface `ingress`. Returns
    /// `None` if an interface index does not fit into 16 bits.
    #[inline(always)]
    pub const fn new(next_hop: NextHop, ingress: u32, mtu: u32, generation: u32) -> Option<Self> {
        if (ingress | next_hop.egress_ifindex) as u64 > Self::INGRESS.max_value() {
            return None;
        }
        let mtu = if mtu as u64 > Self::MTU.max_value() {
            Self::MTU.max_value()
        } else {
            mtu as u64
        };
        let word0 = Self::INGRESS.with_value(next_hop.mac, ingress as u64);
        let word1 = Self::MTU.with_value(next_hop.egress_ifindex as u64, mtu);
        let check = Self::compute_checksum(word0, generation);
        Some(Self([word0, Self::CHECK.with_value(word1, check)]))
    }

    #[inline(always)]
    const fn compute_checksum(word0: u64, generation: u32) -> u64 {
        // Without the multiplication, a MAC address and a generation that both differ in their low
        // bits could cancel out.
        word0.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32 ^ generation as u64
    }

    /// Returns the next hop if the entry was stored in this `generation`, is for packets from
    /// interface `ingress`, and a packet of `len` bytes fits its MTU.
    #[inline(always)]
    pub const fn get_if_valid(self, generation: u32, ingress: u32, len: u32) -> Option<NextHop> {
        let [word0, word1] = self.0;
        let is_current = Self::CHECK.get(word1) == Self::compute_checksum(word0, generation);
        let fits = len as u64 <= Self::MTU.get(word1);
        if is_current && fits && Self::INGRESS.get(word0) as u32 == ingress && ingress != 0 {
            Some(NextHop {
                mac: Self::MAC.get(word0),
                egress_ifindex: Self::EGRESS.get(word1) as u32,
            })
        } else {
            None
        }
    }
}

/// The cached next hop towards a client: an entry of [`crate::AgentBlock::client_next_hops`], three words.
///
/// All CPUs write the map without locking, one word at a time. The third word is a checksum over
/// the client's key and the other two words. It identifies the client and detects a mix of two
/// writes.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClientNextHop {
    next_hop: CachedNextHop,
    torn_write_checksum: u64,
}

/// Number of entries in the cache of next hops towards clients. At 96 kB
/// it is small enough to stay in the CPU cache.
pub const CLIENT_CACHE_LEN: usize = 1 << 12;

impl ClientNextHop {
    /// Creates the cache entry for the client identified by `key`, see
    /// [`client_next_hop_cache_key`].
    #[inline(always)]
    pub const fn new(key: u64, hop: CachedNextHop) -> Self {
        let [word0, word1] = hop.0;
        let checksum = key ^ word0 ^ word1.rotate_left(32);
        Self {
            next_hop: hop,
            torn_write_checksum: checksum,
        }
    }

    /// Returns the next hop if the entry belongs to the client identified by `key` and is valid
    /// according to [`CachedNextHop::get_if_valid`].
    #[inline(always)]
    pub const fn get_if_valid(
        self,
        key: u64,
        generation: u32,
        ingress: u32,
        len: u32,
    ) -> Option<NextHop> {
        if Self::new(key, self.next_hop).torn_write_checksum != self.torn_write_checksum {
            return None;
        }
        self.next_hop.get_if_valid(generation, ingress, len)
    }
}

/// Returns the next-hop cache key for a packet to a client. It covers all fields that routing rules
/// can match, except the client's port. The hash is keyed with the node's `secret`, so that clients
/// cannot predict collisions.
#[inline(always)]
pub const fn client_next_hop_cache_key(packet: &Tuple, tos: u8, secret: u64) -> u64 {
    let tos = Port::from_network_order(tos as u16);
    let route_fields = Tuple::new(
        packet.src,
        packet.src_port,
        packet.dst,
        tos,
        packet.protocol,
    );
    hash::tuple_hash(&route_fields, secret)
}

#[cfg(test)]
mod tests {
    use core::net::Ipv4Addr;

    use super::*;
    use crate::Addr;

    const HOP: NextHop = NextHop {
        mac: 0x0201_0000_0065,
        egress_ifindex: 9,
    };
    const OTHER_HOP: NextHop = NextHop {
        mac: HOP.mac + 1,
        ..HOP
    };

    #[test]
    fn cached_next_hop_expires_at_the_next_clock_tick_or_when_the_network_changes() {
        let hop = CachedNextHop::new(HOP, 7, 1500, next_hop_cache_generation(100, 3))
            .expect("the ifindex fits");
        assert_eq!(
            hop.get_if_valid(next_hop_cache_generation(100, 3), 7, 1500),
            Some(HOP)
        );
        assert_eq!(
            hop.get_if_valid(next_hop_cache_generation(101, 3), 7, 40),
            None,
            "a tick later"
        );
        assert_eq!(
            hop.get_if_valid(next_hop_cache_generation(100, 4), 7, 40),
            None,
            "after a change"
        );
        assert_eq!(
            hop.get_if_valid(next_hop_cache_generation(100, 3), 7, 1501),
            None,
            "too long"
        );
        assert_eq!(
            hop.get_if_valid(next_hop_cache_generation(100, 3), 8, 40),
            None,
            "another interface"
        );
        assert_eq!(
            CachedNextHop::default().get_if_valid(next_hop_cache_generation(0, 0), 0, 0),
            None,
            "empty entry"
        );
        assert_eq!(CachedNextHop::new(HOP, 1 << 16, 1500, 1), None);
    }

    #[test]
    fn client_next_hop_matches_only_its_own_client_and_torn_entries_match_none() {
        let hop = |next_hop| {
            CachedNextHop::new(next_hop, 7, 1500, next_hop_cache_generation(100, 3))
                .expect("the ifindex fits")
        };
        let key = |client: Ipv4Addr| {
            let [vip, client] = [Ipv4Addr::new(192, 168, 56, 11), client].map(Addr::from);
            client_next_hop_cache_key(
                &Tuple::new(vip, Port::new(80), client, Port::new(9), 6),
                0,
                7,
            )
        };
        let [first, second] = [1, 2].map(|last| key(Ipv4Addr::new(192, 168, 56, last)));
        let (first_entry, second_entry) = (
            ClientNextHop::new(first, hop(HOP)),
            ClientNextHop::new(second, hop(OTHER_HOP)),
        );
        let lookup = |entry: ClientNextHop, key| {
            entry.get_if_valid(key, next_hop_cache_generation(100, 3), 7, 1500)
        };
        assert_eq!(
            (lookup(first_entry, first), lookup(first_entry, second)),
            (Some(HOP), None)
        );
        assert_eq!(lookup(ClientNextHop::default(), first), None);
        let [mac, _] = second_entry.next_hop.0;
        let [_, word1] = first_entry.next_hop.0;
        let mixed = [
            ClientNextHop {
                torn_write_checksum: second_entry.torn_write_checksum,
                ..first_entry
            },
            ClientNextHop {
                next_hop: CachedNextHop([mac, word1]),
                ..first_entry
            },
        ];
        for mixed in mixed {
            assert_eq!((lookup(mixed, first), lookup(mixed, second)), (None, None));
        }
    }

    #[test]
    fn half_written_next_hop_entry_is_rejected() {
        let old = CachedNextHop::new(HOP, 7, 1500, next_hop_cache_generation(100, 3))
            .expect("the ifindex fits");
        for (now, epoch) in [(101, 3), (100, 4), (160, 3), (99, 5)] {
            let new = CachedNextHop::new(OTHER_HOP, 7, 1500, next_hop_cache_generation(now, epoch))
                .expect("the ifindex fits");
            let mixed = [
                CachedNextHop([old.0[0], new.0[1]]),
                CachedNextHop([new.0[0], old.0[1]]),
            ];
            for mixed in mixed {
                assert_eq!(
                    mixed.get_if_valid(next_hop_cache_generation(now, epoch), 7, 40),
                    None
                );
                assert_eq!(
                    mixed.get_if_valid(next_hop_cache_generation(100, 3), 7, 40),
                    None
                );
            }
        }
    }
}
