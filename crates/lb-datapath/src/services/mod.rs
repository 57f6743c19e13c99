//! Writes the configuration to the BPF maps: services, backends, and the VIPs for which this node answers
//! ARP and NDP.

pub(super) mod apply;
pub(super) mod caches;
pub(super) mod claims;
pub(super) mod clients;
pub(super) mod drain_window;
pub(super) mod multicast_filters;
pub(super) mod next_hops;
pub(super) mod predecessors;
pub(super) mod reset_holds;
