//! A direct-mapped cache of the `FRONTENDS` map, which finds most frontends with a single array
//! access.
//!
//! Hash map lookups would take about a third of a packet's time. On some CPUs each return in a
//! helper goes through a thunk that costs several nanoseconds, and a lookup returns four times.

use crate::{Frontend, FrontendMapValue, hash::addr_and_number_hash};

/// A frontend and its value from the `FRONTENDS` map: an entry of the frontend cache
/// `FRONTEND_CACHE` (index: [`FrontendCacheKey::cache_index`]), four words. If several frontends
/// hash to one index, the first is cached and the others are only in `FRONTENDS`.
///
/// Word 0 holds the [`FrontendMapValue`] (bits 0–31), the frontend's fingerprint (bits 32–62) and a
/// collision flag (bit 63). It is 0 in an empty entry. Words 1–3 hold
/// [`FrontendCacheKey::packed_frontend`].
#[repr(transparent)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CachedFrontend(pub [u64; 4]);

/// A frontend prepared for a lookup in the frontend cache: its index, and the values that a
/// matching entry contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FrontendCacheKey {
    /// The frontend's index in the frontend cache, the `FRONTEND_CACHE` map.
    pub cache_index: u32,
    /// A non-zero hash of the frontend, stored in the same word as its value. While an entry is
    /// being replaced, its key words and its value may belong to different frontends; the
    /// fingerprint detects this.
    fingerprint: u32,
    /// The frontend in packed form. The first two words hold its address; the last holds its port
    /// in bits 0–15 and its protocol in bits 16–23.
    packed_frontend: [u64; 3],
}

/// The result of a lookup in the frontend cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FrontendCacheLookup {
    /// The frontend is cached, with this value.
    Hit(FrontendMapValue),
    /// The frontend is not cached, but several frontends hash to its index. It must be looked up in
    /// the `FRONTENDS` map.
    Collision,
    /// The frontend does not exist, so no further lookup is needed.
    Absent,
}

const COLLISION_FLAG: u64 = 1 << 63;

impl FrontendCacheKey {
    /// Computes the cache index and fingerprint of `frontend`.
    #[inline(always)]
    pub const fn new(frontend: &Frontend) -> Self {
        let [a, b, c, d] = frontend.addr.words();
        let port_and_protocol =
            frontend.port.network_order() as u64 | (frontend.protocol as u64) << 16;
        let hash = addr_and_number_hash(&frontend.addr, port_and_protocol);
        Self {
            cache_index: (hash >> 50) as u32,
            fingerprint: (hash >> 18) as u32 >> 1 | 1,
            packed_frontend: [
                a as u64 | (b as u64) << 32,
                c as u64 | (d as u64) << 32,
                port_and_protocol,
            ],
        }
    }
}

impl CachedFrontend {
    /// Number of entries in the frontend cache.
    pub const LEN: usize = 1 << 14;
    /// Total size of the frontend cache in 64-bit words.
    pub const WORDS: usize = Self::LEN * size_of::<Self>() / size_of::<u64>();

    /// Checks whether this cache entry holds the frontend identified by `cache_key`.
    #[inline(always)]
    pub const fn lookup(self, cache_key: &FrontendCacheKey) -> FrontendCacheLookup {
        let Self([word0, a, b, c]) = self;
        let key = cache_key.packed_frontend;
        if (word0 & !COLLISION_FLAG) >> 32 == cache_key.fingerprint as u64
            && a == key[0]
            && b == key[1]
            && c == key[2]
        {
            FrontendCacheLookup::Hit(FrontendMapValue(word0 as u32))
        } else if word0 & COLLISION_FLAG != 0 {
            FrontendCacheLookup::Collision
        } else {
            FrontendCacheLookup::Absent
        }
    }

    /// Stores a frontend in this cache entry. If the entry is already occupied, only sets its
    /// collision flag.
    pub const fn insert(&mut self, cache_key: &FrontendCacheKey, value: FrontendMapValue) {
        if self.0[0] == 0 {
            let [a, b, c] = cache_key.packed_frontend;
            self.0 = [
                (cache_key.fingerprint as u64) << 32 | value.0 as u64,
                a,
                b,
                c,
            ];
        } else {
            self.0[0] |= COLLISION_FLAG;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        collections::BTreeSet,
        net::{Ipv4Addr, Ipv6Addr},
    };

    use super::*;
    use crate::Port;

    fn frontend(host: u32, port: u16) -> Frontend {
        let addr = Ipv4Addr::from(0xc0a8_3800 + host).into();
        Frontend::new(addr, Port::new(port), 6)
    }

    fn frontend6(network: u16, host: u16, port: u16) -> Frontend {
        let addr = Ipv6Addr::new(0x2001, 0xdb8, 0, network, 0, 0, 0, host).into();
        Frontend::new(addr, Port::new(port), 6)
    }

    #[test]
    fn frontends_with_consecutive_addresses_rarely_collide_in_the_cache() {
        let mut table = vec![CachedFrontend::default(); CachedFrontend::LEN];
        let ports = [80, 443, 8080, 8443];
        let v4 = (0..100).flat_map(|host| ports.map(|port| frontend(host, port)));
        let v6 = (0..100).flat_map(|host| [1, 2, 0x100].map(|net| frontend6(net, host, 443)));
        let all: Vec<_> = v4.chain(v6).collect();
        for (service, frontend) in all.iter().enumerate() {
            let cache_key = FrontendCacheKey::new(frontend);
            table[cache_key.cache_index as usize]
                .insert(&cache_key, FrontendMapValue::new(service as u32, false));
        }
        let fingerprints: BTreeSet<_> = all
            .iter()
            .map(FrontendCacheKey::new)
            .map(|cache_key| (cache_key.cache_index, cache_key.fingerprint))
            .collect();
        assert_eq!(
            fingerprints.len(),
            700,
            "colliding frontends have different fingerprints"
        );
        let mut collisions = 0;
        for (service, frontend) in all.iter().enumerate() {
            let cache_key = FrontendCacheKey::new(frontend);
            match table[cache_key.cache_index as usize].lookup(&cache_key) {
                FrontendCacheLookup::Hit(entry) => {
                    assert_eq!(entry.service_index(), service as u32);
                }
                FrontendCacheLookup::Collision => collisions += 1,
                FrontendCacheLookup::Absent => panic!("{frontend:?} was not found"),
            }
        }
        // About 15 collisions are expected for 700 frontends in 16,384 entries.
        assert!(collisions < 35, "{collisions} of 700 collide");
    }

    #[test]
    fn cache_lookup_distinguishes_hit_collision_and_absent_frontend() {
        let (cached_frontend, cache_key) =
            (frontend(1, 80), FrontendCacheKey::new(&frontend(1, 80)));
        let mut cache_entry = CachedFrontend::default();
        assert_eq!(cache_entry.lookup(&cache_key), FrontendCacheLookup::Absent);
        cache_entry.insert(&cache_key, FrontendMapValue::new(7, false));
        assert_eq!(
            cache_entry.lookup(&cache_key),
            FrontendCacheLookup::Hit(FrontendMapValue::new(7, false))
        );
        let colliding_key = FrontendCacheKey {
            cache_index: cache_key.cache_index,
            ..FrontendCacheKey::new(&frontend(1, 81))
        };
        assert_eq!(
            cache_entry.lookup(&colliding_key),
            FrontendCacheLookup::Absent
        );
        let mut same_fingerprint = cache_key;
        same_fingerprint.packed_frontend[2] += 1;
        assert_eq!(
            cache_entry.lookup(&same_fingerprint),
            FrontendCacheLookup::Absent,
            "{cached_frontend:?}"
        );
        cache_entry.insert(&colliding_key, FrontendMapValue::new(8, false));
        assert_eq!(
            cache_entry.lookup(&colliding_key),
            FrontendCacheLookup::Collision
        );
        let first_lookup = cache_entry.lookup(&cache_key);
        assert_eq!(
            first_lookup,
            FrontendCacheLookup::Hit(FrontendMapValue::new(7, false))
        );
    }

    #[test]
    fn half_replaced_cache_entry_matches_neither_frontend() {
        let (old, new) = (
            FrontendCacheKey::new(&frontend(1, 80)),
            FrontendCacheKey::new(&frontend(2, 80)),
        );
        let [mut before, mut after] = [CachedFrontend::default(); 2];
        before.insert(&old, FrontendMapValue::new(1, false));
        after.insert(&new, FrontendMapValue::new(2, false));
        // Simulate a torn read: word 0 of the new entry with the key words of the old one.
        let mixed = CachedFrontend([after.0[0], before.0[1], before.0[2], before.0[3]]);
        assert_eq!(mixed.lookup(&old), FrontendCacheLookup::Absent);
        assert_eq!(mixed.lookup(&new), FrontendCacheLookup::Absent);
    }
}
