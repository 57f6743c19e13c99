//! Tracks the room that a takeover needs in the flow table, and the connections that have found none.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use lb_common::Tuple;
use lb_findings::{Finding, FindingId};

/// Time for which a peer's number of flows counts. A peer with many flows repeats it at least every 10 s.
const LOAD_LIFETIME: Duration = Duration::from_secs(30);
/// Time for which the warning stays after the last lost connection.
const LOSS_WARNING_PERIOD: Duration = Duration::from_secs(300);
/// The number of lost connections at which counting stops, which bounds its memory.
const MAX_COUNTED_LOSSES: usize = 1 << 16;

#[derive(Default)]
pub(super) struct TakeoverRoom {
    /// The number of each peer's flows, and the time of its report.
    flow_count_by_peer: BTreeMap<String, (u32, Instant)>,
    /// The recently lost connections. A peer may send one several times, so they are counted by their tuples.
    lost_flows: BTreeSet<Tuple>,
    last_loss_at: Option<Instant>,
}

impl TakeoverRoom {
    pub(super) fn record_load(&mut self, peer: String, flow_count: u32, now: Instant) {
        self.flow_count_by_peer.insert(peer, (flow_count, now));
    }

    pub(super) fn count_flows_of_peers(&self) -> usize {
        self.flow_count_by_peer
            .values()
            .map(|(count, _)| *count as usize)
            .sum()
    }

    pub(super) fn record_losses(&mut self, flows: Vec<Tuple>, now: Instant) {
        if !flows.is_empty() {
            let room = MAX_COUNTED_LOSSES - self.lost_flows.len();
            self.lost_flows.extend(flows.into_iter().take(room));
            self.last_loss_at = Some(now);
        }
    }

    /// Forgets the old loads and losses.
    pub(super) fn expire(&mut self, now: Instant) {
        self.flow_count_by_peer
            .retain(|_, (_, reported_at)| now < *reported_at + LOAD_LIFETIME);
        if self
            .last_loss_at
            .take_if(|lost_at| now >= *lost_at + LOSS_WARNING_PERIOD)
            .is_some()
        {
            self.lost_flows.clear();
        }
    }

    pub(super) fn report_losses(&self) -> Option<Finding> {
        let cause =
            "connections were lost when this node took them over, because its flow table was full";
        let evidence = match self.lost_flows.len() {
            0 => return None,
            MAX_COUNTED_LOSSES => format!("at least {MAX_COUNTED_LOSSES} recently"),
            count => format!("{count} recently"),
        };
        Some(Finding::about_this_node(FindingId::TakeoverIncomplete, cause).with_evidence(evidence))
    }
}

#[cfg(test)]
mod tests {
    use lb_common::{Addr, Port};

    use super::*;

    #[test]
    fn a_lost_connection_counts_once_until_five_minutes_after_the_last() {
        let (mut room, start) = (TakeoverRoom::default(), Instant::now());
        let flow = |port| {
            Tuple::new(
                Addr::UNSPECIFIED,
                Port::new(port),
                Addr::UNSPECIFIED,
                Port::new(80),
                6,
            )
        };
        room.record_losses(vec![flow(1), flow(2)], start);
        room.record_losses(vec![flow(2), flow(3)], start + LOAD_LIFETIME);
        room.expire(start + LOSS_WARNING_PERIOD);
        let finding = room.report_losses().unwrap();
        assert_eq!(finding.id().name(), "takeover-incomplete");
        assert!(finding.to_string().contains("3 recently"), "{finding}");
        room.expire(start + LOAD_LIFETIME + LOSS_WARNING_PERIOD);
        assert_eq!(room.report_losses(), None);
    }

    #[test]
    fn the_latest_loads_of_all_peers_add_up_until_they_are_old() {
        let (mut room, start) = (TakeoverRoom::default(), Instant::now());
        room.record_load("a".to_owned(), 9_000, start);
        room.record_load("b".to_owned(), 1_000, start);
        room.record_load("b".to_owned(), 3_000, start + LOAD_LIFETIME / 2);
        assert_eq!(room.count_flows_of_peers(), 12_000);
        room.expire(start + LOAD_LIFETIME);
        assert_eq!(room.count_flows_of_peers(), 3_000);
    }
}
