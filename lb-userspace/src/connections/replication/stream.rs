//! The sending side of replication to one peer.
//!
//! The stream remembers which entries the peer lacks, not their contents. An entry is read when it
//! is sent, so a loss costs one more read, and memory is bounded by the size of the flow table.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use lb_datapath::Replica;
use lb_findings::{Finding, FindingId};
use lb_gossip::MAX_PEER_PAYLOAD_LEN;

use super::protocol::{self, DatagramId, MAX_UPDATE_LEN};

/// Maximum number of unacknowledged datagrams.
const WINDOW: usize = 32;
/// The lower bound of the time after which an unacknowledged datagram counts as lost. The timeout is
/// twice the round-trip time if that is longer.
const MIN_ACK_TIMEOUT: Duration = Duration::from_millis(150);
/// Time without any acknowledgement after which the stream counts as stalled.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which a peer that has entries is asked whether it still has them.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct OutboundStream {
    session: u64,
    next_sequence: u32,
    /// The epoch in the peer's latest acknowledgement. A change shows that the peer has dropped this
    /// node's entries, which must then be sent again.
    peer_epoch: Option<u64>,
    /// The indices of the entries that must be sent, because the peer's copy may be missing or out of
    /// date.
    indices_to_send: BTreeSet<u32>,
    /// The index from which `indices_to_send` is served next, so that busy entries do not starve others.
    round_robin_cursor: u32,
    /// The indices for which the peer may have an entry.
    indices_peer_may_have: BTreeSet<u32>,
    /// The time of sending and the indices of each unacknowledged datagram, by sequence number.
    in_flight: BTreeMap<u32, (Instant, Vec<u32>)>,
    /// The time of sending of the latest datagrams that count as lost. A late acknowledgement still
    /// shows the round-trip time.
    lost_datagrams_sent_at: BTreeMap<u32, Instant>,
    ack_timeout: Duration,
    /// The time at which the first datagram after the peer's last acknowledgement was sent. `None` if
    /// nothing has been sent since that acknowledgement.
    unanswered_since: Option<Instant>,
    /// Whether the latest datagram was lost. Only one is then in flight at a time.
    is_backing_off: bool,
    keepalive_sent_at: Option<Instant>,
    /// Whether the peer has acknowledged a keepalive, which makes it delete the entries that it got
    /// from this node in earlier sessions.
    has_peer_dropped_old_session_entries: bool,
}

impl OutboundStream {
    pub(super) const fn new(session: u64) -> Self {
        Self {
            session,
            next_sequence: 0,
            peer_epoch: None,
            indices_to_send: BTreeSet::new(),
            round_robin_cursor: 0,
            indices_peer_may_have: BTreeSet::new(),
            in_flight: BTreeMap::new(),
            lost_datagrams_sent_at: BTreeMap::new(),
            ack_timeout: MIN_ACK_TIMEOUT,
            unanswered_since: None,
            is_backing_off: false,
            keepalive_sent_at: None,
            has_peer_dropped_old_session_entries: false,
        }
    }

    /// Records that the entry at `index` has changed. `is_wanted` says whether the peer should have
    /// the new entry.
    pub(super) fn record_change(&mut self, index: u32, is_wanted: bool) {
        if is_wanted || self.indices_peer_may_have.contains(&index) {
            self.indices_to_send.insert(index);
        }
    }

    /// Records whether the peer should have the unchanged entry at `index`.
    pub(super) fn set_whether_peer_needs_entry(&mut self, index: u32, is_wanted: bool) {
        if is_wanted != self.indices_peer_may_have.contains(&index) {
            self.indices_to_send.insert(index);
        }
    }

    /// Returns whether the peer has acknowledged every change.
    pub(super) fn is_in_sync(&self) -> bool {
        let mut in_flight = self.in_flight.values();
        self.indices_to_send.is_empty() && in_flight.all(|(_, indices)| indices.is_empty())
    }

    /// Returns whether a change could be sent now.
    pub(super) fn has_sendable_changes(&self) -> bool {
        !self.indices_to_send.is_empty()
            && self.in_flight.len() < if self.is_backing_off { 1 } else { WINDOW }
    }

    /// Returns the indices for which the peer may have an entry.
    pub(super) fn sent_indices(&self) -> impl Iterator<Item = u32> {
        self.indices_peer_may_have.iter().copied()
    }

    /// Returns a finding if `peer` has acknowledged nothing for a long time.
    pub(super) fn report_stall(&self, peer: &str, now: Instant) -> Option<Finding> {
        (now >= self.unanswered_since? + STALL_TIMEOUT).then(|| {
            let cause = format!(
                "node {peer} does not confirm this node's connections, so they would break in a failover"
            );
            Finding::new(FindingId::ReplicationStalled, peer, cause)
        })
    }

    pub(super) fn on_ack(&mut self, id: DatagramId, epoch: u64, now: Instant) {
        if id.session != self.session {
            return;
        }
        (self.is_backing_off, self.unanswered_since) = (false, None);
        let mut sent_at = self.lost_datagrams_sent_at.remove(&id.sequence);
        if let Some((time, indices)) = self.in_flight.remove(&id.sequence) {
            self.has_peer_dropped_old_session_entries |= indices.is_empty();
            sent_at = Some(time);
        }
        if let Some(sent_at) = sent_at {
            self.ack_timeout = (2 * (now - sent_at)).clamp(MIN_ACK_TIMEOUT, STALL_TIMEOUT);
        }
        if self
            .peer_epoch
            .replace(epoch)
            .is_some_and(|known| known != epoch)
        {
            self.indices_to_send.extend(&self.indices_peer_may_have);
        }
    }

    /// Returns the next datagram to send, if any. `read` returns the entry that the peer should
    /// have at an index.
    pub(super) fn next_datagram(
        &mut self,
        now: Instant,
        read: impl Fn(u32) -> Option<Replica>,
    ) -> Option<Vec<u8>> {
        self.requeue_lost_datagrams(now);
        if !self.has_sendable_changes() && !self.is_keepalive_due(now) {
            return None;
        }
        let sequence = self.next_sequence;
        self.next_sequence = sequence.wrapping_add(1);
        let mut datagram = protocol::encode_updates_header(DatagramId {
            session: self.session,
            sequence,
        });
        let mut indices = Vec::new();
        while datagram.len() + MAX_UPDATE_LEN <= MAX_PEER_PAYLOAD_LEN
            && let Some(index) = self.pop_next_index_to_send()
        {
            let replica = read(index);
            match replica {
                Some(_) => self.indices_peer_may_have.insert(index),
                None => self.indices_peer_may_have.remove(&index),
            };
            protocol::append_update(&mut datagram, &(index, replica));
            indices.push(index);
        }
        if indices.is_empty() {
            self.keepalive_sent_at = Some(now);
        }
        self.unanswered_since.get_or_insert(now);
        self.in_flight.insert(sequence, (now, indices));
        Some(datagram)
    }

    fn pop_next_index_to_send(&mut self) -> Option<u32> {
        let after_cursor = self.indices_to_send.range(self.round_robin_cursor..).next();
        self.round_robin_cursor = *after_cursor.or_else(|| self.indices_to_send.first())?;
        self.indices_to_send.take(&self.round_robin_cursor)
    }

    fn is_keepalive_due(&self, now: Instant) -> bool {
        self.indices_to_send.is_empty()
            && self.in_flight.is_empty()
            && !(self.indices_peer_may_have.is_empty() && self.has_peer_dropped_old_session_entries)
            && self
                .keepalive_sent_at
                .is_none_or(|sent_at| now >= sent_at + KEEPALIVE_INTERVAL)
    }

    fn requeue_lost_datagrams(&mut self, now: Instant) {
        self.in_flight.retain(|sequence, (sent_at, indices)| {
            let is_lost = now >= *sent_at + self.ack_timeout;
            if is_lost {
                self.indices_to_send.extend(&*indices);
                self.is_backing_off = true;
                self.lost_datagrams_sent_at.insert(*sequence, *sent_at);
                if self.lost_datagrams_sent_at.len() > WINDOW {
                    self.lost_datagrams_sent_at.pop_first();
                }
            }
            !is_lost
        });
    }
}
