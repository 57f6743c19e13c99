//! Hook probes: frames with which the agent checks that packets reach its TC programs although
//! other programs run before them.
//!
//! The agent enters a random token into the `HOOK_PROBES` map and sends it in an IPv4 packet. TC egress
//! records the token and redirects the packet to the ingress of the same interface, and TC ingress
//! records and drops it. If a second Naru agent runs on the host, its programs do not know the token,
//! and let the packet pass.

/// The IP protocol number of the packets with which the agent checks that its TC programs run. RFC 3692
/// reserves it for experiments.
pub const IP_PROTOCOL: u8 = 253;

/// The random value that identifies a probe. It is the probe's payload and its key in the `HOOK_PROBES`
/// map.
pub type HookProbeToken = [u32; 2];

/// The bit in a value of `HOOK_PROBES` that TC egress sets when it sees the probe.
pub const SEEN_AT_EGRESS: u32 = 1;
/// The bit in a value of `HOOK_PROBES` that TC ingress sets when it sees the probe.
pub const SEEN_AT_INGRESS: u32 = 2;
/// The bit in a value of `HOOK_PROBES` that TC ingress sets if the reply to a peer probe ends with its IP
/// packet, see [`crate::peer_probe::TRAILER`].
pub const SEEN_WITHOUT_TRAILER: u32 = 4;
