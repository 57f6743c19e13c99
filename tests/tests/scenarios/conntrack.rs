//! Checks that conntrack agrees with Naru about the open connections. This replaces waiting for
//! hours to see whether an idle connection survives.

use std::net::SocketAddr;

use naru_lab::scenario::{RunningScenario, Value, node_name, traffic::Stream};

use crate::{
    finding::{Finding, Kind},
    observations::ClientLog,
};

/// The time that has passed since a stream's last packet, at most.
const MAX_AGE_SECONDS: u32 = 30;

/// A conntrack entry. Each tuple is a source and a destination.
struct Entry {
    line: String,
    seconds_left: u32,
    original: (SocketAddr, SocketAddr),
    reply: (SocketAddr, SocketAddr),
}

/// Checks the entries on every node that concern the clients' streams.
pub fn check_entries(running: &RunningScenario, clients: &[ClientLog]) -> Vec<Finding> {
    let (scenario, mut findings) = (running.scenario(), Vec::new());
    let backends = scenario.backends();
    for node in (0..scenario.node_count()).map(node_name) {
        let list = "conntrack --dump --family ipv4; conntrack --dump --family ipv6";
        let listing = running.lab().netns(&node).run_shell(list).unwrap();
        let entries: Vec<Entry> = listing.lines().filter_map(Entry::parse).collect();
        for (client, stream) in clients
            .iter()
            .flat_map(|log| log.streams.iter().map(|stream| (log.client, stream)))
        {
            let backend = backends
                .iter()
                .find(|backend| backend.name == stream.greeting.backend);
            let server = match scenario.has_any(&[Value::Floating, Value::Direct]) {
                true => scenario.frontend(),
                false => scenario.backend_address(backend.unwrap()),
            };
            let judged = entries
                .iter()
                .filter_map(|entry| entry.judge(stream, server));
            findings.extend(judged.map(|(kind, entry)| {
                Finding::new(kind, format!("{node} has {entry}")).of_client(client, stream.traffic)
            }));
        }
    }
    findings
}

/// Returns the time for which docs/limits.md promises to keep a stream that falls silent.
fn promised_seconds(stream: &Stream) -> Option<u32> {
    match stream.traffic {
        Value::BusyThenIdle => Some(86_400),
        Value::HalfClosed => Some(3_600),
        _ => None,
    }
}

impl Entry {
    fn parse(line: &str) -> Option<Self> {
        let field = |name: &str, index: usize| {
            let words = line.split_whitespace();
            words.filter_map(|word| word.strip_prefix(name)).nth(index)
        };
        let end = |address: &str, port: &str, index| {
            let (address, port) = (field(address, index)?, field(port, index)?);
            Some(SocketAddr::new(address.parse().ok()?, port.parse().ok()?))
        };
        let tuple = |index| Some((end("src=", "sport=", index)?, end("dst=", "dport=", index)?));
        Some(Self {
            line: line.split_whitespace().collect::<Vec<_>>().join(" "),
            seconds_left: line.split_whitespace().nth(2)?.parse().ok()?,
            original: tuple(0)?,
            reply: tuple(1)?,
        })
    }

    /// Returns the violation if this is an entry of `stream`, whose backend listens at `server`.
    fn judge(&self, stream: &Stream, server: SocketAddr) -> Option<(Kind, &str)> {
        let is_udp = stream.traffic == Value::UdpFlow;
        let from_server = (server, stream.greeting.peer);
        let is_short_lived = |promised| self.seconds_left + MAX_AGE_SECONDS < promised;
        if self.line.starts_with("udp") != is_udp || stream.end.is_some() {
            None
        } else if self.original == from_server {
            // conntrack has missed the request, and takes the reply for a new connection.
            Some((Kind::ConntrackTuple, &self.line))
        } else if self.reply == from_server && promised_seconds(stream).is_some_and(is_short_lived)
        {
            Some((Kind::ConntrackTimeout, &self.line))
        } else {
            None
        }
    }
}
