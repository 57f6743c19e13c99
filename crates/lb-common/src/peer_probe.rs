//! Peer probes, which test whether packets for DSR reach the programs of another node.
//!
//! A probe is a UDP datagram to the GUE tunnel port. If the peer is on the same link, the probe has the
//! source MAC address that marks DSR frames. The peer's TC ingress program turns the probe into a
//! reply, even while the peer's agent is stopped. This node's TC ingress program records the reply's
//! token in its [`crate::hook_probe::PendingProbe`]. Neither packet reaches a host's firewall.
//! The payload, with sizes in
//! bytes:
//!
//! ```text
//! kind (4) │ token (8) │ the sender's own MAC address (6)
//! ```
//!
//! Gossip cannot replace these probes. It proves neither that the peer's programs are attached nor
//! that the switch passes the source MAC address of DSR.

use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The sources of the probes that test whether the switch admits a client's address from a node, for IPv4 and
/// IPv6. These dummy addresses belong to no machine (RFC 7600, RFC 9780).
pub const DUMMY_SOURCES: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(192, 0, 0, 8)),
    IpAddr::V6(Ipv6Addr::new(0x100, 0, 0, 1, 0, 0, 0, 1)),
];
/// The UDP source port of both the probes that test the DSR path to another node and their replies.
/// Because a reply does not swap the ports, its tuple is not the reverse of its probe's, and no flow
/// table takes the two for one flow.
pub const SOURCE_PORT: u16 = 6081;
/// The first four payload bytes of a probe, which mark it as a request. They do not begin with a valid
/// IP version, so the probe is not mistaken for GUE.
pub const REQUEST: [u8; 4] = *b"\0n\0q";
/// The first four payload bytes of a reply to a probe. They have the same Internet checksum as
/// [`REQUEST`], so turning a probe into its reply needs no checksum update.
pub const REPLY: [u8; 4] = *b"\0q\0n";
/// The offset in a probe's UDP payload of the random token that matches a reply to its probe.
pub const TOKEN_OFFSET: usize = 4;
/// The offset of the sender's MAC address in the payload.
pub const MAC_OFFSET: usize = 12;
/// The bytes that follow the IP packet in a probe to an on-link peer. A switch keeps them, and so does the
/// peer. A bridge with `br_netfilter` removes them, which reveals that conntrack sees the frame.
pub const TRAILER: [u8; 8] = [0; 8];
