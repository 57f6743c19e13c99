//! Packets of local backends that go without a record: whose they are. And connections that came by no
//! frontend.

use std::net::SocketAddr;

use lb_common::Verdict;

use super::{
    Choices, Input, Plan, Stop,
    entries::{Direct, Flow, Reply, Seen, Yields},
    fragments::remember,
    parse::{Fragment, Packet},
    slots::DIRECT,
    state::State,
};
use crate::wire::{SYN, TCP, Tuple};

/// What a record names in place of a service.
const NO_SERVICE: u32 = (1 << 29) - 1;

/// What leaves from a local backend is restored to, where there is no record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Primary {
    /// The frontend; none where there must be a record.
    pub(crate) frontend: Option<SocketAddr>,
    pub(crate) backend: u32,
    /// Whether replies without a record are restored yet.
    pub(crate) learned: bool,
    pub(crate) service: u32,
}

impl State {
    /// What is known of packets from this backend.
    pub(super) fn primary(&self, from: &Tuple) -> Option<Primary> {
        let addr = SocketAddr::new(from.src, from.sport);
        self.primaries.get(&(addr, from.protocol)).copied()
    }

    /// The frontend that a backend's packet comes from, if its connection came by that.
    pub(super) fn restored(&self, reply: &Tuple) -> Option<(SocketAddr, Primary)> {
        let primary = self.primary(reply)?;
        let frontend = primary.frontend?;
        // Not before direct connections are known.
        if !primary.learned {
            return None;
        }
        (!self.direct.contains_key(reply)).then_some((frontend, primary))
    }

    /// Whether a client may still have a connection to a backend by this one's own address.
    pub(super) fn is_open(&self, reply: &Tuple, now: u32) -> bool {
        let open = |it: &Direct| now <= it.expires && !it.seen.reset();
        self.direct.get(reply).is_some_and(open)
    }

    /// Decides over a packet to a backend's own address; none where it passes as it is. A client that
    /// comes by frontends, too, may have a connection there that nobody has recorded.
    pub(super) fn goes_to_backend(
        &mut self,
        input: &Input<'_>,
        packet: &Packet,
        choices: Choices<'_>,
    ) -> Result<Option<(Verdict, Plan)>, Stop> {
        let (tuple, tcp, now) = (packet.tuple(), packet.protocol == TCP, input.now);
        let reply = tuple.reversed();
        if !self.visitors.contains(&packet.src) || self.primary(&reply).is_none() {
            return Ok(None);
        }
        let known = self.flows.get(&tuple).filter(|flow| {
            let anew = packet.opens() && flow.seen.closing();
            flow.backend == DIRECT && now <= flow.expires && !anew
        });
        let mut flow = if let Some(flow) = known {
            *flow
        } else {
            let taken = match tcp {
                true => packet.opens() && !self.is_open(&reply, now),
                false => self.is_taken(&reply, &tuple, Yields::Closed, now),
            };
            if !taken {
                return Ok(None);
            }
            self.note("from another port, by the backend's own address");
            let port = self.other_port(input, packet, &tuple, choices)?;
            let seen = Tuple {
                sport: port,
                ..tuple
            };
            let whose = Reply {
                flow: tuple,
                backend: DIRECT,
                service: NO_SERVICE,
                fresh_until: Reply::never(now),
            };
            self.take_reply(&seen.reversed());
            let flow = Flow {
                backend: DIRECT,
                snat: Some((packet.src, port)),
                seen: Seen::default(),
                expires: 0,
            };
            self.record(tuple, flow, Some((seen.reversed(), whose)));
            flow
        };
        flow.seen = flow.seen.after_client(packet.flags());
        flow.expires = now + flow.seen.timeout(tcp);
        self.flows.insert(tuple, flow);
        remember(self, packet, now);
        let sport = flow.snat.map_or(tuple.sport, |(_, port)| port);
        let to = Tuple { sport, ..tuple };
        Ok(Some((Verdict::ForwardLocal, Plan::Deliver(to))))
    }

    /// Notes that a client speaks to a backend by the backend's own address.
    pub(super) fn note_direct(&mut self, packet: &Packet, now: u32) {
        let reply = packet.tuple().reversed();
        let known = self.primary(&reply).is_some();
        if packet.protocol == TCP && packet.fragment != Fragment::Later && known {
            self.goes_direct(reply, packet, now);
        }
    }

    /// Takes a packet for one of the client of a connection that came by no frontend.
    pub(super) fn goes_direct(&mut self, reply: Tuple, packet: &Packet, now: u32) {
        let before = self.direct.get(&reply).copied().unwrap_or_default();
        let anew = packet.flags() & SYN != 0 && before.seen.closing();
        let before = if anew { Seen::default() } else { before.seen };
        let seen = before.after_client_alone(packet.flags());
        // The backend of one that its client has ended may have an hour to think.
        let silence = match seen.closing() && !seen.reset() {
            true => 3600,
            false => seen.timeout(true),
        };
        let expires = now + silence;
        self.direct.insert(reply, Direct { seen, expires });
    }
}
