//! The agent's instructions to the replication thread.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::{Duration, Instant},
};

use lb_common::Addr;
use lb_compile::flow_failures::NodesDroppingDatagrams;
use lb_group::ownership::{LocalOwnership, OwnerHistory};

/// Time after a VIP has moved, or a node has failed or returned, during which unknown connections
/// are not reset. A cable or a switch that is out for less than this breaks no connection.
pub(crate) const RESET_HOLD_PERIOD: Duration = Duration::from_secs(30);

/// The entries to send to each peer, and the VIPs for which to use the entries of peers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ReplicationPlan {
    /// The VIPs that this node announces.
    pub(crate) owned_vips: BTreeSet<Addr>,
    /// The VIPs whose entries each peer gets, by node name.
    pub(crate) vips_by_recipient: BTreeMap<String, BTreeSet<Addr>>,
    /// Maps each VIP that this node no longer owns to the name of its current owner, or to `None` until
    /// [`RESET_HOLD_PERIOD`] has passed. A router may still send this node new connections to such a
    /// VIP, whose handshakes then complete elsewhere.
    pub(crate) new_owner_by_released_vip: BTreeMap<Addr, Option<String>>,
    /// The address to which packets for each on-link peer are forwarded, by node name.
    pub(crate) peer_addresses: BTreeMap<String, Addr>,
    pub(crate) nodes_dropping_datagrams: NodesDroppingDatagrams,
}

impl ReplicationPlan {
    /// Derives from the owners of each VIP whether this node has it, and which of the `peers` get its entries.
    pub(crate) fn from_histories<'a>(
        histories: impl Iterator<Item = (IpAddr, &'a OwnerHistory)>,
        peers: &BTreeSet<&String>,
        now: Instant,
    ) -> Self {
        let mut plan = Self::default();
        for (vip, history) in histories {
            let targets = history.list_flow_replication_targets(now);
            for name in targets.filter(|name| peers.contains(name)) {
                let replicated = plan.vips_by_recipient.entry(name.clone()).or_default();
                replicated.insert(vip.into());
            }
            match history.local_ownership {
                LocalOwnership::Never => {}
                LocalOwnership::Current => _ = plan.owned_vips.insert(vip.into()),
                LocalOwnership::EndedAt(time) => {
                    let owner = history.remote_owner.clone();
                    let heir = owner.filter(|_| now >= time + RESET_HOLD_PERIOD);
                    plan.new_owner_by_released_vip.insert(vip.into(), heir);
                }
            }
        }
        plan
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::fixtures::VIP;

    #[test]
    fn a_released_vip_names_its_new_owner_only_after_the_reset_hold() {
        let (start, vip) = (Instant::now(), Addr::from(VIP));
        let plan_at = |ownership, elapsed| {
            let mut history = OwnerHistory::default();
            (history.local_ownership, history.remote_owner) = (ownership, Some("b".to_owned()));
            let histories = [(VIP, &history)].into_iter();
            let mut plan = ReplicationPlan::from_histories(histories, &[].into(), start + elapsed);
            (
                plan.owned_vips.contains(&vip),
                plan.new_owner_by_released_vip.remove(&vip),
            )
        };
        let released = LocalOwnership::EndedAt(start);
        assert_eq!(
            plan_at(LocalOwnership::Never, Duration::ZERO),
            (false, None)
        );
        assert_eq!(
            plan_at(LocalOwnership::Current, Duration::ZERO),
            (true, None)
        );
        assert_eq!(
            plan_at(released, RESET_HOLD_PERIOD / 2),
            (false, Some(None))
        );
        assert_eq!(
            plan_at(released, RESET_HOLD_PERIOD),
            (false, Some(Some("b".to_owned())))
        );
    }
}
