//! What both sides of a session have sent.

use netgauze_bgp_pkt::BgpMessage;
use serde::{Deserialize, Serialize};

/// Messages since the agent speaks to a router.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MessageCounts {
    /// By this node.
    pub sent: ByKind,
    /// By the router.
    pub received: ByKind,
}

/// Messages of one side.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "BGP's own words")]
pub struct ByKind {
    pub opens: u64,
    pub updates: u64,
    pub notifications: u64,
    pub keepalives: u64,
    /// Those of other kinds, too.
    pub total: u64,
}

impl ByKind {
    /// Counts a message; none stands for an update that nobody has read.
    pub(super) fn count(&mut self, message: Option<&BgpMessage>) {
        self.total += 1;
        match message {
            Some(BgpMessage::Open(_)) => self.opens += 1,
            None | Some(BgpMessage::Update(_)) => self.updates += 1,
            Some(BgpMessage::Notification(_)) => self.notifications += 1,
            Some(BgpMessage::KeepAlive) => self.keepalives += 1,
            Some(BgpMessage::RouteRefresh(_)) => {}
        }
    }
}
