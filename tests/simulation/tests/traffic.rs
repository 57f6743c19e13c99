//! A steady mix of clients, and the judgement of what they have seen.

use std::{ops::Range, time::Duration};

use naru_simulation::{Client, Host, Record, now, sleep, sleep_ms};

use crate::group::{DNS, WEB};

const CONNECTION_INTERVAL: Duration = Duration::from_millis(100);
/// The time between two requests of a connection.
const REQUEST_INTERVAL: Duration = Duration::from_secs(1);
const DATAGRAM_INTERVAL: Duration = Duration::from_millis(100);
const UDP_FLOW_COUNT: usize = 6;

/// UDP flows that last for the whole test, and connections that begin one after the other and stay open.
pub(crate) struct Traffic {
    client: Host,
    connections: Vec<Client>,
    udp_flows: Vec<Client>,
}

impl Traffic {
    pub(crate) fn start(client: Host) -> Self {
        let udp_flows = (0..UDP_FLOW_COUNT).map(|_| client.open_udp_flow(DNS, DATAGRAM_INTERVAL));
        Self {
            client,
            connections: Vec::new(),
            udp_flows: udp_flows.collect(),
        }
    }

    pub(crate) fn open_connection(&mut self) {
        self.connections
            .push(self.client.open_connection(WEB, REQUEST_INTERVAL));
    }

    /// Opens connections for a number of milliseconds.
    pub(crate) fn run_for_ms(&mut self, milliseconds: u64) {
        let end = now() + Duration::from_millis(milliseconds);
        while now() < end {
            self.open_connection();
            sleep(CONNECTION_INTERVAL.min(end - now()));
        }
    }

    /// Opens connections as [`Self::run_for_ms`] does, and calls `check` every millisecond.
    pub(crate) fn run_and_check_for_ms(&mut self, milliseconds: u64, check: impl Fn()) {
        for elapsed_ms in 0..u128::from(milliseconds) {
            if elapsed_ms.is_multiple_of(CONNECTION_INTERVAL.as_millis()) {
                self.open_connection();
            }
            sleep_ms(1);
            check();
        }
    }

    /// Waits until the selected connections have got a further answer. Panics if one is reset, or hangs.
    pub(crate) fn assert_connections_work(&self, is_selected: impl Fn(&Record) -> bool) {
        const LONGEST_BACKOFF: Duration = Duration::from_secs(14);
        let start = now();
        for connection in &self.connections {
            loop {
                let record = connection.record();
                if !is_selected(&record)
                    || record.failure.is_none() && record.is_answered_since(start)
                {
                    break;
                }
                assert!(record.failure.is_none(), "a connection breaks: {record}");
                assert!(
                    now() < start + LONGEST_BACKOFF,
                    "a connection hangs: {record}"
                );
                sleep(CONNECTION_INTERVAL);
            }
        }
    }

    /// Asserts that the selected UDP flows are served, each by the server that it began with.
    pub(crate) fn assert_udp_flows_stay(&self, is_selected: impl Fn(&Record) -> bool) {
        self.assert_udp_flows_work();
        for record in self
            .udp_flows
            .iter()
            .map(Client::record)
            .filter(is_selected)
        {
            assert!(record.servers().len() == 1, "a UDP flow moves: {record}");
        }
    }

    pub(crate) fn assert_udp_flows_work(&self) {
        for record in self.udp_flows.iter().map(Client::record) {
            assert!(
                record.is_answered_since(now() - Duration::from_secs(1)),
                "a UDP flow hangs: {record}"
            );
        }
    }
}

/// Returns whether a connection was under a second old at some time in `period`.
pub(crate) fn is_young_during(record: &Record, period: &Range<Duration>) -> bool {
    let established_at = record
        .answers
        .first()
        .map_or(record.started_at, |answer| answer.time);
    record.started_at < period.end && period.start < established_at + Duration::from_secs(1)
}
