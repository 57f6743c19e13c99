//! Path probes: synthetic client packets that a node injects to check that traffic to a VIP reaches
//! the backends and that replies come back, including through any firewall.

use crate::Port;

/// Path probes use client ports from 1 up to this value, which real clients do not use. Replies to
/// those ports are intercepted just before they would leave the node.
pub const LAST_PORT: u16 = 9;

/// The EtherType with which the agent sends path probes (IEEE 802 local experimental). TC egress
/// redirects such frames to the ingress of the same interface.
pub const ETHER_TYPE: u16 = 0x88b5;

/// Returns whether a client port is reserved for path probes, the synthetic client packets with
/// which a node tests its own VIPs.
#[inline(always)]
pub const fn is_reserved_for_synthetic_probes(port: Port) -> bool {
    port.get().wrapping_sub(1) < LAST_PORT
}
