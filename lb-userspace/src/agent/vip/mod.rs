//! VIP ownership: elections, address conflict detection, and BGP advertisements.

pub(super) mod bgp;
pub(super) mod conflicts;
pub(super) mod election_state;
pub(super) mod moves;
pub(super) mod snat_neighbours;
pub(super) mod unannounced;
