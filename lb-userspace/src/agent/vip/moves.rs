//! Follows each VIP from node to node, to decide where its connections may be.
//!
//! Three things keep a connection alive when its VIP moves. The new owner gets the connection's
//! flow entry by replication. It forwards connections without an entry to the previous owner. And
//! for a while after any change, no node resets a connection that it does not know.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::{Duration, Instant},
};

use crate::agent::replication::{RESET_HOLD_PERIOD, ReplicationPlan};

/// Time for which a node keeps getting a VIP's entries after it has ceased to be the VIP's owner or
/// successor. A successor that has won the election is neither until it announces the VIP.
const RECIPIENT_LINGER: Duration = Duration::from_secs(10);

/// The cluster as this node sees it now.
pub(crate) struct ClusterView<'a> {
    pub(crate) this_node: &'a str,
    /// The nodes that announce each VIP, including this node.
    pub(crate) owners_by_vip: BTreeMap<IpAddr, BTreeSet<&'a str>>,
    /// The node that would take each VIP if its owner failed.
    pub(crate) successor_by_vip: &'a BTreeMap<IpAddr, String>,
    /// The other nodes whose agent is running.
    pub(crate) live_peers: BTreeSet<&'a str>,
    pub(crate) down_nodes: BTreeSet<String>,
}

/// The history of all VIPs, as far as this node has seen it.
#[derive(Debug, Default)]
pub(crate) struct VipMoves {
    history_by_vip: BTreeMap<IpAddr, VipHistory>,
    down_nodes: BTreeSet<String>,
}

#[derive(Debug, Default)]
struct VipHistory {
    /// The nodes that announce the VIP, or that last did so.
    latest_owners: BTreeSet<String>,
    /// The other node that most recently announced the VIP.
    last_remote_owner: Option<String>,
    /// The node to which this node forwards unknown connections, unless it is down.
    previous_owner: Option<String>,
    /// The last time at which this node announced the VIP. If set, it may have flow entries that
    /// no other node has.
    last_owned_at: Option<Instant>,
    /// The nodes that get the VIP's entries, each with the last time at which it needed them.
    recipients: BTreeMap<String, Instant>,
}

impl VipMoves {
    /// Records that this node owned `vip` before its agent restarted.
    pub(crate) fn record_earlier_ownership(&mut self, vip: IpAddr, now: Instant) {
        self.history_by_vip.entry(vip).or_default().last_owned_at = Some(now);
    }

    /// Makes `node` the one to which unknown connections to `vip` are forwarded.
    pub(crate) fn set_previous_owner(&mut self, vip: IpAddr, node: String) {
        self.history_by_vip.entry(vip).or_default().previous_owner = Some(node);
    }

    /// Forgets the VIPs for which `is_served` does not hold.
    pub(crate) fn retain_vips(&mut self, is_served: impl Fn(IpAddr) -> bool) {
        self.history_by_vip.retain(|vip, _| is_served(*vip));
    }

    /// Records the current owners. `gained` has the VIPs that this node did not own, or did not own
    /// alone, until now. Returns the VIPs whose unknown connections must not be reset from now on.
    pub(crate) fn observe(
        &mut self,
        view: &ClusterView<'_>,
        gained: &BTreeSet<IpAddr>,
        now: Instant,
    ) -> BTreeSet<IpAddr> {
        let mut unsettled = BTreeSet::new();
        for (&vip, owners) in &view.owners_by_vip {
            let history = self.history_by_vip.entry(vip).or_default();
            if !history.latest_owners.iter().eq(owners) {
                if !history.latest_owners.is_empty() {
                    unsettled.insert(vip);
                }
                history.latest_owners = owners.iter().map(|&name| name.to_owned()).collect();
                if let Some(&remote) = owners.iter().find(|&&name| name != view.this_node) {
                    history.last_remote_owner = Some(remote.to_owned());
                }
            }
            if owners.contains(view.this_node) {
                history.last_owned_at = Some(now);
            }
            // The first owner has no predecessor. It points to the next owner, which also tells a
            // restarted agent that this node has owned the VIP.
            let lacks_pointer = history.last_owned_at.is_some() && history.previous_owner.is_none();
            if (gained.contains(&vip) || lacks_pointer) && history.last_remote_owner.is_some() {
                history
                    .previous_owner
                    .clone_from(&history.last_remote_owner);
            }
            if history.last_owned_at.is_some() {
                let successor = view.successor_by_vip.get(&vip).map(String::as_str);
                for name in owners.iter().copied().chain(successor) {
                    history.recipients.insert(name.to_owned(), now);
                }
            }
        }
        for history in self.history_by_vip.values_mut() {
            history.recipients.retain(|name, needed_at| {
                view.live_peers.contains(name.as_str()) && now < *needed_at + RECIPIENT_LINGER
            });
        }
        // A node that is cut off claims VIPs unseen, so it may have connections to any of them.
        if self.down_nodes != view.down_nodes {
            self.down_nodes.clone_from(&view.down_nodes);
            unsettled.extend(self.history_by_vip.keys());
        }
        unsettled
    }

    /// Returns each VIP's previous owner, unless that node is down.
    pub(crate) fn previous_owners(&self) -> impl Iterator<Item = (IpAddr, &String)> {
        let histories = self.history_by_vip.iter();
        let owners =
            histories.filter_map(|(vip, history)| Some((*vip, history.previous_owner.as_ref()?)));
        owners.filter(|(_, node)| !self.down_nodes.contains(*node))
    }

    /// Returns which entries to send to which node. The addresses of the peers are left empty.
    pub(crate) fn plan_replication(&self, view: &ClusterView<'_>, now: Instant) -> ReplicationPlan {
        let mut plan = ReplicationPlan::default();
        for (&vip, history) in &self.history_by_vip {
            let Some(last_owned_at) = history.last_owned_at else {
                continue;
            };
            for name in history.recipients.keys() {
                let vips = plan.vips_by_recipient.entry(name.clone()).or_default();
                vips.insert(vip.into());
            }
            let owners = view.owners_by_vip.get(&vip);
            if owners.is_some_and(|owners| owners.contains(view.this_node)) {
                plan.owned_vips.insert(vip.into());
            } else if now < last_owned_at + RESET_HOLD_PERIOD {
                plan.includes_handshakes = true;
            } else if let Some(&owner) = owners.and_then(BTreeSet::first) {
                plan.owners_of_released_vips
                    .insert(vip.into(), owner.to_owned());
            }
        }
        plan
    }
}
