//! The receiving side of flow replication: keeps in memory the flow entries and session affinities
//! (replicas) that each peer has sent.
//!
//! Replicas stay out of the maps until this node owns their VIP, because a stale reply entry would
//! capture another connection's replies.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    time::{Duration, Instant},
};

use lb_common::Addr;
use lb_datapath::Replica;
use lb_findings::{Finding, FindingId};

use super::protocol::ReplicaUpdate;

/// Time without a datagram after which a peer's replicas are dropped. The VIPs of a peer that has
/// failed have long moved by then.
const PEER_TIMEOUT: Duration = Duration::from_secs(60);
/// Time for which the store counts as full after a peer's entry last found no room in it.
const OVERFLOW_WARNING_PERIOD: Duration = Duration::from_secs(30);

/// The replicas of all peers. They are kept outside the BPF maps until this node owns their VIP.
pub(super) struct ReplicaStore {
    peers: BTreeMap<String, PeerReplicas>,
    /// The maximum number of replicas of all peers together.
    capacity: usize,
    /// The last time at which the store had no room for a replica.
    overflowed_at: Option<Instant>,
}

struct PeerReplicas {
    epoch: u64,
    heard_at: Instant,
    /// The ID of the latest replication session in which the peer has finished sending all its entries.
    /// A peer starts a new session whenever it sends everything anew.
    last_fully_synced_session: Option<u64>,
    replicas_by_index: BTreeMap<u32, StoredReplica>,
}

struct StoredReplica {
    replica: Replica,
    session: u64,
    received_at: Instant,
}

/// The result of storing one datagram's updates.
pub(super) struct ApplyUpdatesOutcome {
    /// The number to put into the acknowledgement. It changes whenever this node has dropped the
    /// sender's entries, which makes the sender repeat them all.
    pub(super) epoch: u64,
    /// Whether a replica was left out because the store is full.
    pub(super) has_overflowed: bool,
}

impl ReplicaStore {
    pub(super) const fn new(capacity: usize) -> Self {
        Self {
            peers: BTreeMap::new(),
            capacity,
            overflowed_at: None,
        }
    }

    /// Stores or removes the flow entries and affinities that one datagram of a peer lists. If nothing
    /// is stored for the peer yet, its acknowledgements carry `new_epoch` from now on.
    pub(super) fn apply_updates(
        &mut self,
        (peer, session): (&str, u64),
        updates: &[ReplicaUpdate],
        now: Instant,
        new_epoch: u64,
    ) -> ApplyUpdatesOutcome {
        let mut count = self.count_replicas();
        let peer = self.peers.entry(peer.to_owned()).or_insert(PeerReplicas {
            epoch: new_epoch,
            heard_at: now,
            last_fully_synced_session: None,
            replicas_by_index: BTreeMap::new(),
        });
        peer.heard_at = now;
        if updates.is_empty() && peer.last_fully_synced_session.replace(session) != Some(session) {
            peer.replicas_by_index
                .retain(|_, stored| stored.session == session);
        }
        let mut has_overflowed = false;
        for &(index, replica) in updates {
            let stored = replica.map(|replica| StoredReplica {
                replica,
                session,
                received_at: now,
            });
            match (peer.replicas_by_index.entry(index), stored) {
                (Entry::Occupied(mut entry), Some(stored)) => *entry.get_mut() = stored,
                (Entry::Occupied(entry), None) => {
                    entry.remove();
                    count -= 1;
                }
                (Entry::Vacant(entry), Some(stored)) if count < self.capacity => {
                    entry.insert(stored);
                    count += 1;
                }
                (Entry::Vacant(_), stored) => has_overflowed |= stored.is_some(),
            }
        }
        if has_overflowed {
            self.overflowed_at = Some(now);
        }
        ApplyUpdatesOutcome {
            epoch: peer.epoch,
            has_overflowed,
        }
    }

    /// Returns a finding if a replica has recently found no room.
    pub(super) fn report_overflow(&self, now: Instant) -> Option<Finding> {
        let cause = "the other nodes have more connections than this node can take over, so some \
                     would break in a failover";
        (now < self.overflowed_at? + OVERFLOW_WARNING_PERIOD)
            .then(|| Finding::about_this_node(FindingId::ReplicaStoreFull, cause))
    }

    /// Returns the number of replicas of all peers together.
    pub(super) fn count_replicas(&self) -> usize {
        self.peers
            .values()
            .map(|peer| peer.replicas_by_index.len())
            .sum()
    }

    /// Returns the names of the peers that have sent replicas.
    pub(super) fn peer_names(&self) -> impl Iterator<Item = &String> {
        self.peers.keys()
    }

    /// Looks at up to `limit` replicas of a peer, from index `first` on. Returns those for `vips`
    /// that have not expired, and the index at which to continue if there are more.
    pub(super) fn read_batch(
        &self,
        peer: &str,
        vips: &BTreeSet<Addr>,
        (first, limit): (u32, usize),
        now: Instant,
    ) -> (Vec<Replica>, Option<u32>) {
        let peer = self.peers.get(peer).into_iter();
        let mut entries = peer.flat_map(|peer| peer.replicas_by_index.range(first..));
        let batch = entries.by_ref().take(limit).map(|(_, stored)| stored);
        let batch = batch.filter(|stored| vips.contains(&stored.replica.vip()));
        let batch = batch.filter_map(|stored| {
            stored
                .replica
                .with_added_idle_time(now - stored.received_at)
        });
        (batch.collect(), entries.next().map(|(index, _)| *index))
    }

    /// Drops the replicas of peers that have stopped sending.
    pub(super) fn remove_silent_peers(&mut self, now: Instant) {
        self.peers
            .retain(|_, peer| now < peer.heard_at + PEER_TIMEOUT);
    }
}
