//! The drains that hold for a whole group. Every node gossips all of them, and the later of two records
//! wins, so a drain reaches the nodes that were down or cut off when it was typed.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use serde::{Deserialize, Serialize};

use super::DrainTarget;

/// The number of undone drains that are remembered. A node that has missed more of them brings the
/// oldest drains back when it returns.
const MAX_UNDONE_DRAINS: usize = 64;
/// The number of backends for which a node reports the connections of one drain. A gossip value must fit
/// into a datagram.
const MAX_REPORTED_BACKENDS: usize = 12;

/// The latest `naru drain` command for each target.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct GroupDrains(BTreeMap<DrainTarget, DrainRecord>);

/// One `naru drain` command. The greater of two records is the later one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DrainRecord {
    /// The time of the command in milliseconds since the Unix epoch, but later than the record that it
    /// has replaced, whatever the clocks say.
    pub stamp: u64,
    /// Whether the command drains the target, or undoes that.
    #[serde(rename = "drained")]
    pub is_drained: bool,
}

/// The use that one node still makes of a drained target.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainProgress {
    /// The stamp of the drain that was in the node's maps when it counted.
    pub stamp: u64,
    /// The open connections of the backends that have the most.
    #[serde(rename = "connections")]
    pub connections_by_backend: BTreeMap<SocketAddr, u64>,
    /// The number of clients that have a session affinity to the target.
    #[serde(rename = "clients")]
    pub clients_with_affinity: usize,
}

// === impl GroupDrains ===

impl GroupDrains {
    /// Iterates over the records, also those that undo a drain.
    pub fn iter(&self) -> impl Iterator<Item = (&DrainTarget, &DrainRecord)> {
        self.0.iter()
    }

    /// Iterates over the drained targets, each with its stamp.
    pub fn list_drained(&self) -> impl Iterator<Item = (&DrainTarget, u64)> {
        let drained = self.iter().filter(|(_, record)| record.is_drained);
        drained.map(|(target, record)| (target, record.stamp))
    }

    /// Returns the latest drain or undrain of `target`.
    pub fn get(&self, target: &DrainTarget) -> Option<DrainRecord> {
        self.0.get(target).copied()
    }

    /// Returns whether neither a drain nor an undrain is recorded.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Records a command that was typed on this node at `now_ms`, and applies it to `drained`, the
    /// targets that this node drains.
    pub fn record_command(
        &mut self,
        (target, is_drained): (DrainTarget, bool),
        now_ms: u64,
        drained: &mut BTreeSet<DrainTarget>,
    ) {
        let latest = self.0.values().map(|record| record.stamp).max();
        let stamp = latest.map_or(now_ms, |latest| now_ms.max(latest.saturating_add(1)));
        self.merge(
            &Self([(target, DrainRecord { stamp, is_drained })].into()),
            drained,
        );
    }

    /// Adopts the records of `other` that are later than those known, and applies them to `drained`, the
    /// targets that this node drains. A record is applied once, so a later `--local` overrides it.
    pub fn merge(&mut self, other: &Self, drained: &mut BTreeSet<DrainTarget>) {
        for (target, &record) in other.iter() {
            if self.get(target) < Some(record) {
                self.0.insert(target.clone(), record);
                match record.is_drained {
                    true => drained.insert(target.clone()),
                    false => drained.remove(target),
                };
            }
        }
        let undone = self.iter().filter(|(_, record)| !record.is_drained);
        let mut stamps: Vec<u64> = undone.map(|(_, record)| record.stamp).collect();
        stamps.sort_unstable_by_key(|stamp| Reverse(*stamp));
        if let Some(&forgotten) = stamps.get(MAX_UNDONE_DRAINS) {
            (self.0).retain(|_, record| record.is_drained || record.stamp > forgotten);
        }
    }
}

impl From<BTreeMap<DrainTarget, DrainRecord>> for GroupDrains {
    fn from(records: BTreeMap<DrainTarget, DrainRecord>) -> Self {
        Self(records)
    }
}

// === impl DrainProgress ===

impl DrainProgress {
    /// Creates the report of a node from its counts, in a bounded size.
    pub fn from_counts(
        stamp: u64,
        connections: impl Iterator<Item = (SocketAddr, u64)>,
        clients_with_affinity: usize,
    ) -> Self {
        let mut busy: Vec<_> = connections.filter(|(_, count)| *count > 0).collect();
        busy.sort_by_key(|(_, count)| Reverse(*count));
        Self {
            stamp,
            connections_by_backend: busy.into_iter().take(MAX_REPORTED_BACKENDS).collect(),
            clients_with_affinity,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[derive(Clone, Debug, Default)]
    struct Node {
        group: GroupDrains,
        drained: BTreeSet<DrainTarget>,
    }

    impl Node {
        fn type_command(&mut self, host: u8, is_drained: bool, now_ms: u64) {
            let target = DrainTarget::Ip([10, 0, 0, host].into());
            (self.group).record_command((target, is_drained), now_ms, &mut self.drained);
        }

        fn merge_drains_of(&mut self, other: &Self) {
            self.group.merge(&other.group, &mut self.drained);
        }
    }

    #[test]
    fn undo_wins_on_a_node_whose_clock_is_behind_and_reaches_a_node_that_was_away() {
        let [mut first, mut second, mut away] = [(); 3].map(|()| Node::default());
        first.type_command(1, true, 9_000);
        second.merge_drains_of(&first);
        away.merge_drains_of(&first);
        second.type_command(1, false, 5);
        first.merge_drains_of(&second);
        first.merge_drains_of(&away);
        away.merge_drains_of(&first);
        assert!(first.drained.is_empty() && away.drained.is_empty());
    }

    #[test]
    fn local_undo_outlasts_the_gossip_of_the_same_drain() {
        let [mut first, mut second] = [(); 2].map(|()| Node::default());
        first.type_command(1, true, 1);
        second.merge_drains_of(&first);
        second.drained.clear();
        second.merge_drains_of(&first);
        assert!(second.drained.is_empty());
    }

    #[test]
    fn only_the_latest_undone_drains_are_remembered() {
        let mut node = Node::default();
        node.type_command(0, true, 0);
        (1..200).for_each(|host| node.type_command(host, false, 0));
        assert_eq!(node.group.iter().count(), MAX_UNDONE_DRAINS + 1);
        assert_eq!(node.group.list_drained().count(), 1);
    }

    proptest! {
        #[test]
        fn nodes_agree_once_they_have_heard_each_other(
            steps in prop::collection::vec((0..3_usize, 0..3_u8, any::<bool>(), 0..5_u64, 0..3_usize), 0..20)
        ) {
            let mut nodes = [(); 3].map(|()| Node::default());
            for (typed_on, host, is_drained, now_ms, heard_by) in steps {
                nodes[typed_on].type_command(host, is_drained, now_ms);
                let speaker = nodes[typed_on].clone();
                nodes[heard_by].merge_drains_of(&speaker);
            }
            for speaker in nodes.clone() {
                nodes.iter_mut().for_each(|node| node.merge_drains_of(&speaker));
            }
            prop_assert!(nodes.iter().all(|node| node.drained == nodes[0].drained));
        }
    }
}
