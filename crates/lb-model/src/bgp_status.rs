//! The state of the BGP and BFD sessions, as the speaker reports it and `naru bgp` prints it.

use serde::{Deserialize, Serialize};

/// The status of one BGP session, as shown by `naru bgp`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionStatus {
    /// The name of the BGP peer.
    pub name: String,
    /// The peer's address and port, or the interface name for an unnumbered peer.
    #[serde(rename = "address")]
    pub peer_address: String,
    /// The VRF through which the peer is reached. `None` means the default VRF.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vrf: Option<String>,
    /// Whether the session is in the Established state.
    pub established: bool,
    /// Seconds since the session last came up or went down.
    #[serde(rename = "since")]
    pub state_age_secs: u64,
    /// Number of routes currently advertised to the peer.
    #[serde(rename = "routes")]
    pub advertised_routes: usize,
    /// The reason why the last session ended or could not be established.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "error")]
    pub last_error: Option<String>,
    /// Counters of the BGP messages sent and received.
    #[serde(default)]
    #[serde(rename = "messages")]
    pub message_counts: MessageCounts,
    /// The status of the BFD session. `None` if BFD is not configured for the peer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bfd: Option<BfdStatus>,
}

/// The state and counters of the BFD session with one peer, accumulated over BGP reconnects.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BfdStatus {
    /// Whether the session is in the Up state.
    pub up: bool,
    /// Seconds since the session last came up or went down.
    #[serde(default, rename = "since")]
    pub state_age_secs: u64,
    /// The reason why the session is down, with its remedy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// Number of BFD control packets received.
    pub packets_received: u64,
    /// Number of BFD control packets sent.
    pub packets_sent: u64,
    /// Number of times the session came up.
    pub times_up: u64,
    /// Number of times the session went down.
    pub times_down: u64,
}

/// Counters of the BGP messages exchanged with one peer, accumulated over reconnects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MessageCounts {
    /// Messages that this node sent to the peer.
    pub sent: BgpMessageCountsByType,
    /// Messages that this node received from the peer.
    pub received: BgpMessageCountsByType,
}

/// BGP message counters for one direction, by message type.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[allow(
    missing_docs,
    reason = "the fields are named after BGP's message types"
)]
pub struct BgpMessageCountsByType {
    pub opens: u64,
    pub updates: u64,
    pub notifications: u64,
    pub keepalives: u64,
    /// Number of messages of all types, including ROUTE-REFRESH.
    pub total: u64,
}
