//! Packets that the program generates or translates itself: ARP, NDP, ICMP, TCP resets, and the
//! synthetic SYNs with which the agent tests a VIP.

pub mod arp_ndp;
pub mod icmp;
pub mod probe;
pub mod refuse;
