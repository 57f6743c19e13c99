//! What is known of a DHCP lease, in a form that nodes can exchange in any order.

use std::net::Ipv4Addr;

use lb_node::dhcp::Grant;
use serde::{Deserialize, Serialize};

/// The last word on a client's lease. Of two, the greater one counts.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct DhcpLease {
    /// Greater than that of every record that its writer knew.
    pub generation: u64,
    /// Why the client has no address, if so.
    pub ended: Option<String>,
    /// When it was written, in seconds since 1970.
    pub since: u64,
    /// What was granted last.
    pub grant: Option<Grant>,
}

impl DhcpLease {
    /// The grant, unless it has ended.
    pub fn held(&self) -> Option<Grant> {
        self.grant.filter(|_| self.ended.is_none())
    }

    /// The address, or why there is none.
    pub fn outcome(&self) -> Result<Ipv4Addr, String> {
        let address = self.held().map(|it| it.address);
        address.ok_or_else(|| self.ended.clone().unwrap_or_default())
    }

    /// Seconds until the grant ends.
    pub fn left(&self, now: u64) -> u64 {
        let seconds = self.grant.map_or(0, |it| it.seconds);
        u64::from(seconds).saturating_sub(now.saturating_sub(self.since))
    }
}
