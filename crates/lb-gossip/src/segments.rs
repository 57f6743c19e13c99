//! Splits long gossip into datagrams that need no IP fragments, and joins them again.
//!
//! chitchat fills a message up to 64 KiB. As with fragments, one lost segment loses the message, and
//! the next round of gossip repeats it.

use std::{
    collections::{BTreeMap, VecDeque},
    net::SocketAddr,
};

use super::wire::{MAX_DATAGRAM_LEN, Segment};

/// Maximum number of message bytes in one segment, chosen so that the datagram fits into the minimum
/// IPv6 MTU.
pub(super) const MAX_BODY_LEN: usize = 1100;
/// Maximum number of partly received messages that are kept for reassembly. A further one evicts the
/// oldest.
const MAX_INCOMPLETE_MESSAGES: usize = 64;

/// The messages of which some segments have arrived.
#[derive(Default)]
pub(super) struct Reassembly(VecDeque<IncompleteMessage>);

struct IncompleteMessage {
    /// The sender's gossip address, and the ID that the sender has given to the message.
    sender_and_message_id: (SocketAddr, u64),
    parts: BTreeMap<u8, Vec<u8>>,
}

/// Splits the body of a message of the given kind. `message_id` must differ between messages.
pub(super) fn split_body(message_id: u64, kind: u8, body: &[u8]) -> impl Iterator<Item = Segment> {
    let parts = body.chunks(MAX_BODY_LEN);
    let count = u8::try_from(parts.len()).unwrap_or(u8::MAX);
    (0..count).zip(parts).map(move |(index, part)| Segment {
        message_id,
        kind,
        index,
        count,
        bytes: part.to_vec(),
    })
}

impl Reassembly {
    /// Adds a segment, and returns the body if its message is now complete.
    pub(super) fn add_segment(&mut self, sender: SocketAddr, segment: Segment) -> Option<Vec<u8>> {
        if segment.bytes.len() > MAX_BODY_LEN
            || usize::from(segment.index) * MAX_BODY_LEN > MAX_DATAGRAM_LEN
        {
            return None;
        }
        let key = (sender, segment.message_id);
        let position = self
            .0
            .iter()
            .position(|message| message.sender_and_message_id == key);
        let known = position.and_then(|position| self.0.remove(position));
        let mut parts = known.map(|message| message.parts).unwrap_or_default();
        parts.insert(segment.index, segment.bytes);
        if parts.keys().copied().eq(0..segment.count) {
            return Some(parts.into_values().flatten().collect());
        }
        if self.0.len() == MAX_INCOMPLETE_MESSAGES {
            self.0.pop_front();
        }
        self.0.push_back(IncompleteMessage {
            sender_and_message_id: key,
            parts,
        });
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interleaved_and_reordered_segments_are_joined_and_a_lost_one_costs_only_its_message() {
        let sender = ([192, 0, 2, 1], 7947).into();
        let bodies = [1, 2, 3].map(|id| Vec::from_iter((0..5000).map(|n| (n * id) as u8)));
        let mut segments: Vec<Segment> = (0..)
            .zip(&bodies)
            .flat_map(|(id, body)| split_body(id, 0, body))
            .collect();
        segments.pop();
        fastrand::Rng::with_seed(1).shuffle(&mut segments);
        let mut reassembly = Reassembly::default();
        let joined = segments
            .into_iter()
            .filter_map(|segment| reassembly.add_segment(sender, segment));
        let mut joined: Vec<_> = joined.collect();
        joined.sort();
        assert_eq!(joined, bodies[..2]);
    }
}
