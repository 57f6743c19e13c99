//! Counters of the messages that a BGP session has sent and received.

use serde::{Deserialize, Serialize};

use super::parse::{KEEPALIVE, NOTIFICATION, OPEN, UPDATE};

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

impl BgpMessageCountsByType {
    pub(super) fn count_message(&mut self, message_type: u8) {
        self.total += 1;
        match message_type {
            OPEN => self.opens += 1,
            UPDATE => self.updates += 1,
            NOTIFICATION => self.notifications += 1,
            KEEPALIVE => self.keepalives += 1,
            _ => {}
        }
    }
}
