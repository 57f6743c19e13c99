//! Keeps the latest events for `naru events`, such as gains and losses of addresses and changes of
//! health. Also counts how often this node has gained and lost each address.

use std::{
    collections::{BTreeMap, VecDeque},
    net::IpAddr,
    time::Instant,
};

use k8s_openapi::jiff::Timestamp;
use lb_api::{AddressMoves, Event, EventKind};
use lb_group::ownership::AddressMove;

/// Number of events that are kept.
const MAX_EVENTS: usize = 1000;

/// The events since the agent started.
#[derive(Default)]
pub(crate) struct EventLog {
    events: VecDeque<Event>,
    /// The number of times that this node has gained and lost each address, with the time of the last
    /// change.
    ownership_changes_by_address: BTreeMap<IpAddr, (AddressMoves, Instant)>,
}

impl EventLog {
    pub(crate) fn record_event(&mut self, kind: EventKind, subject: String, text: String) {
        if self.events.len() == MAX_EVENTS {
            self.events.pop_front();
        }
        self.events.push_back(Event {
            time: format!("{:.3}", Timestamp::now()),
            kind,
            subject,
            text,
        });
    }

    /// Records this node's gains and losses of addresses, and drops the counters of the addresses that no
    /// longer exist.
    pub(crate) fn record_address_moves(
        &mut self,
        moves: &[AddressMove],
        exists: impl Fn(IpAddr) -> bool,
    ) {
        if moves.is_empty() {
            return;
        }
        for change in moves {
            self.record_ownership_change(change);
        }
        self.ownership_changes_by_address
            .retain(|ip, _| exists(*ip));
    }

    /// Records that this node has gained or lost an address: logs it, counts it, and adds an event.
    fn record_ownership_change(
        &mut self,
        AddressMove {
            address,
            is_gained_by_this_node: is_gain,
            reason,
        }: &AddressMove,
    ) {
        let kind = if *is_gain {
            EventKind::Gained
        } else {
            EventKind::Lost
        };
        tracing::info!("{} {address}: {reason}", kind.name());
        self.record_event(kind, address.to_string(), reason.clone());
        let (mut moves, _) = self.ownership_changes_by_address.remove(address).unzip();
        let counts = moves.get_or_insert_default();
        counts.gains += u64::from(*is_gain);
        counts.losses += u64::from(!is_gain);
        counts.reason.clone_from(reason);
        self.ownership_changes_by_address
            .insert(*address, (counts.clone(), Instant::now()));
    }

    /// Returns the events, oldest first.
    pub(crate) fn list_events(&self) -> Vec<Event> {
        self.events.iter().cloned().collect()
    }

    pub(crate) fn list_ownership_change_counts(&self) -> BTreeMap<IpAddr, AddressMoves> {
        let moves = self
            .ownership_changes_by_address
            .iter()
            .map(|(ip, (moves, time))| {
                let age_secs = time.elapsed().as_secs();
                (
                    *ip,
                    AddressMoves {
                        age_secs,
                        ..moves.clone()
                    },
                )
            });
        moves.collect()
    }
}
