//! Configures how the BPF programs route packets, and reads their next-hop caches.

use std::collections::BTreeSet;

use lb_common::{Setting, config::MAX_BACKENDS, next_hop, tunnel};

use crate::datapath::Datapath;

/// Size of an entry of the backend next-hop cache (`BACKEND_NEXT_HOPS`) in 64-bit words. The first
/// word holds the MAC address.
pub(super) const BACKEND_HOP_WORDS: usize = 2;
/// Size of an entry of the client next-hop cache (`CLIENT_NEXT_HOPS`) in 64-bit words. The first
/// word holds the MAC address.
pub(super) const CLIENT_HOP_WORDS: usize = 3;

impl Datapath {
    /// Selects the source address for routing the replies of local pods: the VIP if `by_vip` is
    /// true, otherwise the pod's own address, as the kernel's stack does.
    pub fn set_reply_routing_uses_vip_as_source(&self, by_vip: bool) {
        self.maps
            .write_setting(Setting::PolicyRouting, by_vip.into());
    }

    /// Sets the MSS clamp so that clients' TCP segments still fit into `mtu` bytes after GUE
    /// encapsulation. `None` disables clamping, for when no packets are encapsulated.
    pub fn set_mss_clamp(&self, mtu: Option<u32>) {
        let limits = mtu.map_or(0, tunnel::pack_ipv4_and_ipv6_max_mss);
        self.maps.write_setting(Setting::TunnelMss, limits);
    }

    /// Sets whether frames that are forwarded to a VIP's previous owner node get the interface's own
    /// MAC address as their source.
    pub fn set_own_source_mac_for_forwarding(&self, is_needed: bool) {
        self.maps
            .write_setting(Setting::OwnSourceMac, is_needed.into());
    }

    /// Returns the MAC addresses in the next-hop caches for backends and clients, including expired
    /// entries. The BPF programs bypass the neighbour subsystem, so the kernel does not otherwise
    /// learn that these neighbours are in use.
    pub fn cached_next_hop_macs(&self) -> BTreeSet<[u8; 6]> {
        let backends = (0..MAX_BACKENDS)
            .map(|index| self.maps.backend_next_hops.get(index * BACKEND_HOP_WORDS));
        let clients = (0..next_hop::CLIENT_CACHE_LEN)
            .map(|index| self.maps.client_next_hops.get(index * CLIENT_HOP_WORDS));
        let words = backends.chain(clients).filter(|word| *word != 0);
        words
            .map(|word| {
                let [a, b, c, d, e, f, ..] = (word & !next_hop::NEEDS_ENCAP).to_le_bytes();
                [a, b, c, d, e, f]
            })
            .collect()
    }
}
