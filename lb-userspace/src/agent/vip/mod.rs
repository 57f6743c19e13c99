//! The agent's side of VIP ownership: its own checks, the probes of the LAN, and BGP advertisements.

pub(super) mod bgp;
pub(super) mod eligibility;
pub(super) mod lan_prober;
pub(super) mod lingering;
pub(super) mod snat_neighbours;
