//! Writes services, backends and claims to the maps.

pub(super) mod apply;
pub(super) mod caches;
pub(super) mod claims;
pub(super) mod clients;
pub(super) mod drain_window;
pub(super) mod next_hops;
pub(super) mod predecessors;
pub(super) mod reset_holds;
