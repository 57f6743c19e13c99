//! Packets that the program generates or translates itself: ARP, NDP, ICMP, TCP resets, and the
//! agents' probes of hooks and peers.

pub mod arp_ndp;
pub mod icmp;
pub mod probe;
pub mod refuse;
