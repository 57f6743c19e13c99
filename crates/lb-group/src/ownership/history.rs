//! Tracks which nodes have owned an address, in order to know where to replicate its flow entries and
//! where to forward packets of unknown connections.
//!
//! Three things keep a connection alive when its address moves. The new owner gets the connection's
//! flow entry by replication. It forwards connections without an entry to the previous owner. And
//! for a while after any change, no node resets a connection that it does not know.

use std::{collections::BTreeMap, time::Instant};

use lb_model::timers::RECIPIENT_RETENTION_TIME;

use super::gains::GainCounts;

/// The owners of an address, as far as this node has seen them.
#[derive(Debug, Default)]
pub struct OwnerHistory {
    /// The nodes that announce the address, or that last did so.
    pub(super) latest_owners: Vec<String>,
    /// The other node that most recently announced the address.
    pub(super) last_remote_owner: Option<String>,
    /// The other node that announces the address now.
    pub remote_owner: Option<String>,
    /// The node that owned the address before this node. Unless that node is down, this node forwards
    /// to it the packets of connections that have no flow entry here. If this node was the first owner,
    /// it is the next owner instead.
    pub previous_owner: Option<String>,
    /// The numbers of gains, if [`super::Settings::counts_gains`] is set.
    pub gains: GainCounts,
    /// This node's part in the history.
    pub local_ownership: LocalOwnership,
    /// The nodes to which the address's flow entries are replicated. Those that no longer need them
    /// have an expiry time.
    flow_replication_expiry_by_node: BTreeMap<String, Option<Instant>>,
}

/// Whether this node owns an address, has owned it, or never has. A former owner may have flow entries
/// that no other node has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LocalOwnership {
    /// This node has never owned the address.
    #[default]
    Never,
    /// This node owns the address.
    Current,
    /// This node owned the address until the given time.
    EndedAt(Instant),
}

/// The nodes that announce an address now, and the node that is next in its election.
pub(super) struct OwnersAndRunnerUp<'a> {
    /// This node's name, if it announces the address.
    pub(super) this_node_if_owner: Option<&'a String>,
    /// The other members that announce the address.
    pub(super) remote_owners: &'a [&'a String],
    pub(super) runner_up: Option<&'a String>,
    /// A node that may take the address back. A UDP flow whose entry reaches it later than a datagram would
    /// get another backend.
    pub(super) returning_node: Option<&'a String>,
}

impl OwnerHistory {
    /// Records the nodes that announce the address now, and updates the address's previous owner and
    /// the recipients of its flow entries. `is_gained` is true if this node has just begun to announce
    /// the address, or has just become the only node that does. Returns whether the address has moved.
    pub(super) fn record_owners(
        &mut self,
        owners: &OwnersAndRunnerUp<'_>,
        is_gained: bool,
        now: Instant,
    ) -> bool {
        let all = owners
            .this_node_if_owner
            .into_iter()
            .chain(owners.remote_owners.iter().copied());
        let is_owned = all.clone().next().is_some();
        let mut has_moved = false;
        if is_owned && !self.latest_owners.iter().eq(all.clone()) {
            has_moved = !self.latest_owners.is_empty();
            self.latest_owners = all.clone().cloned().collect();
        }
        self.remote_owner = owners.remote_owners.first().copied().cloned();
        if self.remote_owner.is_some() {
            self.last_remote_owner.clone_from(&self.remote_owner);
        }
        self.local_ownership = match (owners.this_node_if_owner, self.local_ownership) {
            (Some(_), _) => LocalOwnership::Current,
            (None, LocalOwnership::Current) => LocalOwnership::EndedAt(now),
            (None, unchanged) => unchanged,
        };
        if self.local_ownership == LocalOwnership::Never {
            return has_moved;
        }
        // The first owner has no predecessor. It points to the next owner, which also tells a restarted
        // agent that this node has owned the address.
        if (is_gained || self.previous_owner.is_none()) && self.last_remote_owner.is_some() {
            self.previous_owner.clone_from(&self.last_remote_owner);
        }
        self.flow_replication_expiry_by_node
            .retain(|_, expiry| now < *expiry.get_or_insert(now + RECIPIENT_RETENTION_TIME));
        let successors = owners.runner_up.into_iter().chain(owners.returning_node);
        let needed = all.chain(successors.filter(|_| is_owned));
        self.flow_replication_expiry_by_node
            .extend(needed.map(|name| (name.clone(), None)));
        has_moved
    }

    /// Returns whether `node` has the address, or has recently had it.
    pub(super) fn is_recent_owner(&self, node: &String) -> bool {
        [&self.last_remote_owner, &self.previous_owner]
            .into_iter()
            .flatten()
            .any(|name| name == node)
    }

    /// Returns the nodes that should get the address's flow entries. This node may be among them.
    pub fn list_flow_replication_targets(&self, now: Instant) -> impl Iterator<Item = &String> {
        let recipients = self.flow_replication_expiry_by_node.iter();
        let current =
            recipients.filter(move |(_, expiry)| expiry.is_none_or(|expiry| now < expiry));
        current.map(|(name, _)| name)
    }
}
