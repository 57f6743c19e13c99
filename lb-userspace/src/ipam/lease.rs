//! The replicated record of a DHCP lease. Nodes can merge records in any order.

use std::net::Ipv4Addr;

use lb_node::dhcp::GrantedLease;
use serde::{Deserialize, Serialize};

/// The latest known state of a DHCP client's lease. When two records are merged, the greater one by
/// `Ord` wins.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct DhcpLease {
    /// The record's version: greater than that of every record that its writer had seen.
    pub generation: u64,
    /// The reason why the client has no address. `None` while the lease is valid.
    #[serde(rename = "ended")]
    pub end_reason: Option<String>,
    /// The time at which the record was written, in seconds since the Unix epoch.
    #[serde(rename = "since")]
    pub written_at: u64,
    /// The address and lease time that the DHCP server last granted.
    pub grant: Option<GrantedLease>,
}

impl DhcpLease {
    /// Returns the DHCP server's grant, unless the lease has ended.
    pub fn active_grant(&self) -> Option<GrantedLease> {
        self.grant.filter(|_| self.end_reason.is_none())
    }

    /// Returns the leased address, or the reason why there is none.
    pub fn address_or_reason(&self) -> Result<Ipv4Addr, String> {
        let address = self.active_grant().map(|grant| grant.address);
        address.ok_or_else(|| self.end_reason.clone().unwrap_or_default())
    }

    /// Returns the number of seconds until the lease expires. `now` is in seconds since the Unix
    /// epoch.
    pub fn remaining_seconds(&self, now: u64) -> u64 {
        let seconds = self.grant.map_or(0, |grant| grant.lease_secs);
        u64::from(seconds).saturating_sub(now.saturating_sub(self.written_at))
    }
}
