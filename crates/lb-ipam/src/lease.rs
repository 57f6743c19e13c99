//! The replicated record of a DHCP lease. Nodes can merge records in any order.

use std::net::Ipv4Addr;

use lb_model::GrantedLease;
use serde::{Deserialize, Serialize};

/// The latest known state of a DHCP client's lease. When two records are merged, the greater one by
/// `Ord` wins.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct DhcpLease {
    /// The version of this lease record, for merging copies from different nodes. A writer picks a
    /// value above every version that it has seen.
    #[serde(rename = "generation")]
    pub record_version: u64,
    /// The reason why the client has no address. `None` while the lease is valid.
    #[serde(rename = "ended")]
    pub end_reason: Option<String>,
    /// The time at which the record was written, in seconds since the Unix epoch.
    #[serde(rename = "since")]
    pub written_at_unix_secs: u64,
    /// The address and lease time that the DHCP server last granted.
    #[serde(rename = "grant")]
    pub last_granted_lease: Option<GrantedLease>,
}

impl DhcpLease {
    /// Returns the DHCP server's grant, unless the lease has ended.
    pub fn granted_lease_unless_ended(&self) -> Option<GrantedLease> {
        self.last_granted_lease
            .filter(|_| self.end_reason.is_none())
    }

    /// Returns the leased address, or the reason why there is none.
    pub fn leased_address_or_error(&self) -> Result<Ipv4Addr, String> {
        let address = self.granted_lease_unless_ended().map(|grant| grant.address);
        address.ok_or_else(|| self.end_reason.clone().unwrap_or_default())
    }

    /// Returns the number of seconds until the lease expires. `now` is in seconds since the Unix
    /// epoch.
    pub fn remaining_seconds(&self, now: u64) -> u64 {
        let seconds = self.last_granted_lease.map_or(0, |grant| grant.lease_secs);
        u64::from(seconds).saturating_sub(now.saturating_sub(self.written_at_unix_secs))
    }
}
