//! Peer probes, which test whether packets for DSR reach the programs of another node.
//!
//! A probe is a UDP datagram to the tunnel port. To a peer on the same link it has the source MAC address
//! of DSR. The peer's TC ingress turns it into a reply, also while its agent is stopped. This node's
//! TC ingress marks the reply's token in `HOOK_PROBES`, so neither host's firewall has a say.
//!
//! ```text
//! kind (4) │ token (8) │ the sender's own MAC address (6)
//! ```

/// The source port of probes and replies. Neither is then the reverse of the other for a flow table.
pub const SOURCE_PORT: u16 = 6081;
/// The kind of a probe. Its first four bits are no IP version, so it is not taken for GUE.
pub const REQUEST: [u8; 4] = *b"\0n\0q";
/// The kind of a reply. It has the same checksum as [`REQUEST`].
pub const REPLY: [u8; 4] = *b"\0q\0n";
/// The offset of the token in the payload.
pub const TOKEN_OFFSET: usize = 4;
/// The offset of the sender's MAC address in the payload.
pub const MAC_OFFSET: usize = 12;
