//! Lets local backends reply to a VIP that this node owns and that is the source of `nat` flows.
//!
//! A flow that was taken over from another node may have its backend here. The stack routes that
//! backend's replies to the VIP, and needs a MAC address for it before TC egress can translate
//! them. No other node answers for the VIP, so the agent supplies one. It takes the previous owner's, which
//! then gets the replies of the flows that it has not replicated.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    time::{Duration, Instant},
};

use lb_linux::net::{NetError, NetlinkClient};
use lb_model::Mac;

/// Interval at which the neighbour entries of this node's VIPs are rewritten as reachable. By default
/// the kernel trusts an entry for at least 15 s. The entries are not permanent, so that the
/// announcement of a VIP's next owner can replace them even if this agent is not running.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);

/// The neighbour entries that the agent maintains for its own VIPs.
#[derive(Debug, Default)]
pub(crate) struct SnatVipNeighbours {
    /// The last time at which each entry was written, and its MAC address, by interface index and VIP.
    written_at: BTreeMap<(u32, IpAddr), (Instant, Mac)>,
}

impl SnatVipNeighbours {
    /// Writes each `desired` neighbour entry that is new or due for a refresh, and invalidates the
    /// entries written earlier that are no longer desired.
    pub(crate) async fn sync(
        &mut self,
        desired: &BTreeMap<(u32, IpAddr), Mac>,
        netlink: &NetlinkClient,
    ) -> Result<(), NetError> {
        let released = self
            .written_at
            .extract_if(.., |key, _| !desired.contains_key(key));
        let mut outcome = Ok(());
        for ((interface, vip), _) in released.collect::<Vec<_>>() {
            outcome = outcome.and(netlink.invalidate_neighbour(interface, vip).await);
        }
        for (&(interface, vip), &mac) in desired {
            let written_at = self.written_at.get(&(interface, vip));
            if written_at
                .is_none_or(|(time, written)| *written != mac || time.elapsed() >= REFRESH_INTERVAL)
            {
                self.written_at
                    .insert((interface, vip), (Instant::now(), mac));
                netlink.set_reachable_neighbour(interface, vip, mac).await?;
            }
        }
        outcome
    }
}
