//! Hook probes: frames with which the agent checks that packets reach its TC programs although
//! other programs run before them.
//!
//! The agent registers a random token as a [`PendingProbe`] and sends it in an IPv4 packet. TC egress
//! records the token and redirects the packet to the ingress of the same interface, and TC ingress
//! records and drops it. If a second Naru agent runs on the host, its programs do not know the token,
//! and let the packet pass.

/// The IP protocol number of the packets with which the agent checks that its TC programs run. RFC 3692
/// reserves it for experiments.
pub const IP_PROTOCOL: u8 = 253;

/// The random value that identifies a probe. It is the probe's payload. The low bits of its first word are
/// the index of its [`PendingProbe`].
pub type HookProbeToken = [u32; 2];

/// The number of probes that can be under way at once.
pub const MAX_PENDING_PROBES: usize = 256;

/// A probe that the agent has sent and not yet evaluated.
#[repr(C)]
#[derive(Clone, Copy, Debug)]
pub struct PendingProbe {
    /// The probe's token, or zeros if the entry is free.
    pub token: HookProbeToken,
    /// The `SEEN_*` bits.
    pub seen: u64,
}

/// Returns the index of the [`PendingProbe`] that may have `token`.
#[inline(always)]
pub const fn locate_probe(token: HookProbeToken) -> u32 {
    token[0] % MAX_PENDING_PROBES as u32
}

/// The bit in [`PendingProbe::seen`] that TC egress sets when it sees the probe.
pub const SEEN_AT_EGRESS: u64 = 1;
/// The bit in [`PendingProbe::seen`] that TC ingress sets when it sees the probe.
pub const SEEN_AT_INGRESS: u64 = 2;
/// The bit in [`PendingProbe::seen`] that TC ingress sets if the reply to a peer probe ends with its IP
/// packet, see [`crate::peer_probe::TRAILER`].
pub const SEEN_WITHOUT_TRAILER: u64 = 4;
