//! The clients and their servers, which note what goes wrong.

use std::{
    collections::BTreeMap,
    net::{Ipv4Addr, SocketAddrV4},
    time::Duration,
};

use crate::lan::{Addresses, Kind, Lan, RESOLVERS, SYSLOG, VPN, WEB};

/// The number of lasting flows of each protocol.
const LASTING_FLOWS: u32 = 60;

/// The traffic beside the lasting flows.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Load {
    /// Queries, of which a few get a slow answer, and one-way datagrams.
    Ordinary,
    /// Also SYNs whose senders never answer.
    Flood,
    /// Also a slow answer to nearly every query.
    StalledResolversAndFlood,
}

#[derive(Default)]
pub(crate) struct Outcome {
    pub(crate) leaks: Vec<String>,
    pub(crate) broken_flows: Vec<String>,
    pub(crate) needless_drops: Vec<String>,
    pub(crate) sent_answers: u32,
    pub(crate) delivered_answers: u32,
}

enum Event {
    /// A resolver answers the query of `client` that it has received with these addresses.
    Answer {
        client: SocketAddrV4,
        at_server: Addresses,
    },
    /// A client repeats its query.
    Repeat(Addresses),
    /// The client of a lasting flow sends, and its server answers. The server must see the same addresses as before.
    Exchange {
        flow: Addresses,
        at_server: Addresses,
    },
}

pub(crate) struct Clients {
    rng: fastrand::Rng,
    client_count: u32,
    lasting_flow_count: u32,
    events: BTreeMap<Duration, Vec<Event>>,
    outcome: Outcome,
}

impl Clients {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            rng: fastrand::Rng::with_seed(seed),
            client_count: 0,
            lasting_flow_count: 0,
            events: BTreeMap::new(),
            outcome: Outcome::default(),
        }
    }

    pub(crate) fn into_outcome(self) -> Outcome {
        self.outcome
    }

    /// Sends the packets of one step.
    pub(crate) fn send_due_packets(&mut self, lan: &mut Lan, load: Load) {
        while let Some(due) = self
            .events
            .first_entry()
            .filter(|entry| *entry.key() <= lan.now)
        {
            for event in due.remove() {
                match event {
                    Event::Answer { client, at_server } => self.answer(lan, client, at_server),
                    Event::Repeat(flow) => self.query(lan, flow, load),
                    Event::Exchange { flow, at_server } => self.exchange(lan, flow, at_server),
                }
            }
        }
        if self.lasting_flow_count < LASTING_FLOWS && self.rng.u8(..8) == 0 {
            self.lasting_flow_count += 1;
            self.open_lasting_flow(lan, VPN);
            self.open_lasting_flow(lan, WEB);
        }
        for resolver in [RESOLVERS; 5].concat() {
            let flow = (self.take_address(), resolver);
            // A resolver library asks for A and AAAA at once, and sometimes for HTTPS.
            for _ in 0..[1, 1, 2, 2, 3][self.rng.usize(..5)] {
                self.query(lan, flow, load);
            }
        }
        for _ in 0..3 {
            let flow = (self.take_address(), SYSLOG);
            // A table that grows drops a new datagram flow rather than disturb an exchange.
            if lan.send(Kind::Datagram, flow).is_none() && !lan.is_growing {
                self.outcome
                    .needless_drops
                    .push(format!("{flow:?} at {:?}", lan.now));
            }
        }
        for _ in 0..40 * u32::from(load != Load::Ordinary) {
            let flow = (self.take_address(), WEB);
            if lan.send(Kind::Syn, flow).is_none() {
                self.outcome
                    .needless_drops
                    .push(format!("{flow:?} at {:?}", lan.now));
            }
        }
    }

    fn take_address(&mut self) -> SocketAddrV4 {
        self.client_count += 1;
        SocketAddrV4::new(
            Ipv4Addr::from(0x0a40_0000 + self.client_count),
            self.rng.u16(1024..),
        )
    }

    fn schedule(&mut self, lan: &Lan, delay_ms: u64, event: Event) {
        let time = lan.now + Duration::from_millis(delay_ms);
        self.events.entry(time).or_default().push(event);
    }

    fn query(&mut self, lan: &mut Lan, flow: Addresses, load: Load) {
        let Some(at_server) = lan.send(Kind::Datagram, flow) else {
            return;
        };
        let slow_percent = match load {
            Load::StalledResolversAndFlood => 95,
            // A backend's first answers show that it gives any.
            _ if self.outcome.delivered_answers == 0 => 0,
            _ => 3,
        };
        let is_slow = self.rng.u8(..100) < slow_percent;
        let delay_ms = if is_slow {
            self.rng.u64(2_000..=10_000)
        } else {
            0
        };
        self.schedule(
            lan,
            delay_ms,
            Event::Answer {
                client: flow.0,
                at_server,
            },
        );
        if is_slow && self.rng.u8(..10) == 0 {
            self.schedule(lan, 1_000, Event::Repeat(flow));
        }
    }

    fn answer(&mut self, lan: &mut Lan, client: SocketAddrV4, (source, server): Addresses) {
        self.outcome.sent_answers += 1;
        match lan.send(Kind::Datagram, (server, source)) {
            Some((_, recipient)) if recipient == client => self.outcome.delivered_answers += 1,
            Some((_, recipient)) => self.outcome.leaks.push(format!(
                "at {:?}, the answer of {server} to {source} was for {client}, and reached {recipient}",
                lan.now
            )),
            None => {}
        }
    }

    /// Starts a handshake, which its client completes after 300 ms.
    fn open_lasting_flow(&mut self, lan: &mut Lan, frontend: SocketAddrV4) {
        let flow = (self.take_address(), frontend);
        let (request, reply) = match frontend {
            WEB => (Kind::Syn, Kind::SynAck),
            _ => (Kind::Datagram, Kind::Datagram),
        };
        match lan.send(request, flow) {
            Some((source, server)) => {
                lan.send(reply, (server, source));
                self.schedule(
                    lan,
                    300,
                    Event::Exchange {
                        flow,
                        at_server: (source, server),
                    },
                );
            }
            None if frontend == VPN && lan.is_growing => {}
            None => self
                .outcome
                .needless_drops
                .push(format!("{flow:?} at {:?}", lan.now)),
        }
    }

    fn exchange(&mut self, lan: &mut Lan, flow: Addresses, at_server: Addresses) {
        let kind = if flow.1 == WEB {
            Kind::Ack
        } else {
            Kind::Datagram
        };
        let seen = [
            lan.send(kind, flow),
            lan.send(kind, (at_server.1, at_server.0)),
        ];
        if seen != [Some(at_server), Some((flow.1, flow.0))] {
            return self.outcome.broken_flows.push(format!(
                "at {:?}, {flow:?} as {at_server:?}: {seen:?}",
                lan.now
            ));
        }
        // WireGuard's usual keepalive interval is longer than the time for which a flow counts as active.
        let delay_ms = [500, 5_000, 25_000][self.rng.usize(..3)];
        self.schedule(lan, delay_ms, Event::Exchange { flow, at_server });
    }
}
