//! Where programs send frames by what they remember.

use std::collections::BTreeSet;

use lb_common::{config::MAX_BACKENDS, next_hop, tunnel};

use super::Datapath;

/// Words of an entry of map `HOPS`, the first of which has the link address.
pub(super) const HOP_WORDS: usize = 2;
/// The same of map `CLIENT_HOPS`.
pub(super) const CLIENT_HOP_WORDS: usize = 3;

impl Datapath {
    /// Has replies of pods on this node routed by their frontend's address, or by the pod's own, as the
    /// stack does.
    pub fn route_by_source(&self, frontends: bool) {
        self.maps.by_source.set(0, frontends.into());
    }

    /// Has clients send no segments that a packet to another node would have no room for, where packets of
    /// up to `mtu` bytes reach it. None: no packet travels inside another one.
    pub fn limit_segments(&self, mtu: Option<u32>) {
        self.maps.segments.set(0, mtu.map_or(0, tunnel::segments));
    }

    /// The link addresses to which frames of backends and clients are sent, or were, since all was
    /// loaded: nothing else tells the kernel that it is asked for them.
    pub fn next_hops(&self) -> BTreeSet<[u8; 6]> {
        let backends = (0..MAX_BACKENDS).map(|it| self.maps.hops.get(it * HOP_WORDS));
        let clients =
            (0..next_hop::CLIENT_HOPS).map(|it| self.maps.client_hops.get(it * CLIENT_HOP_WORDS));
        let words = backends.chain(clients).filter(|it| *it != 0);
        words
            .map(|word| {
                let [a, b, c, d, e, f, ..] = (word & !next_hop::TUNNEL).to_le_bytes();
                [a, b, c, d, e, f]
            })
            .collect()
    }
}
