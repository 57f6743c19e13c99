//! Repeats a client's failed attempt with well-formed packets, to tell a failing service from a client
//! that only seems to fail.
//!
//! A failed SYN is repeated as a SYN, which has the node's own address in mode `direct`. Failed
//! first data becomes a SYN with 64 bytes of data. For an ACK that a router may have dropped, the
//! node sends a SYN and an ACK from its own address to the BGP peer. A DNS server is asked for the
//! root's name servers, and an NTP server for the time.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    io,
    thread::sleep,
    time::Instant,
};

use lb_common::{BackendId, FlowState, Protocol, Tuple};
use lb_model::Mac;

use super::{
    POLL_INTERVAL, PathProbe, REPLY_TIMEOUT,
    packet::{ProbeSegment, ProbeSender},
    tap::ProbeCapture,
};
use crate::datapath::FlowTables;

/// The step of an attempt that is repeated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RepeatedPacket {
    /// The SYN.
    Syn,
    /// The first data. A SYN carries it, so that the server accepts no connection.
    FirstData,
    /// The handshake's ACK, on its way through the router with this MAC address.
    AckThroughRouter(Mac),
    /// A UDP request with this payload.
    Request(&'static [u8]),
}

/// A probe that stands for a client's attempt.
#[derive(Clone, Debug)]
pub struct RepeatedAttempt {
    /// The addresses. The client must be this host if the packet or its reply leaves it.
    pub probe: PathProbe,
    /// The step that has failed for the client.
    pub packet: RepeatedPacket,
}

/// The result of a [`RepeatedAttempt`].
#[derive(Clone, Copy, Debug, Default)]
pub struct RepeatOutcome {
    /// The backend in the probe's flow entry, if it has got one.
    pub backend: Option<BackendId>,
    /// Whether the step has worked.
    pub has_succeeded: bool,
}

/// Sends each attempt up to twice, and returns its outcome. Blocks for up to a second, and must run in
/// the agent's network namespace.
///
/// # Errors
///
/// Fails if packets cannot be sent or captured.
pub fn repeat_attempts(
    attempts: &[RepeatedAttempt],
    flows: &FlowTables,
) -> io::Result<Vec<RepeatOutcome>> {
    let mut senders = BTreeMap::new();
    for attempt in attempts {
        let (index, name, _) = &attempt.probe.ingress_index_name_and_mac;
        if let Entry::Vacant(entry) = senders.entry(*index) {
            entry.insert(ProbeSender::open(name, *index)?);
        }
        attempt.remove_flow_entry(flows);
    }
    let sender_of =
        |attempt: &RepeatedAttempt| &senders[&attempt.probe.ingress_index_name_and_mac.0];
    let mut tap = ProbeCapture::open()?;
    let mut outcomes = vec![RepeatOutcome::default(); attempts.len()];
    for _ in 0..2 {
        let unanswered = attempts.iter().zip(&outcomes);
        for (attempt, _) in unanswered.filter(|(_, outcome)| !outcome.has_succeeded) {
            attempt.send(sender_of(attempt))?;
        }
        let start = Instant::now();
        while start.elapsed() < REPLY_TIMEOUT
            && outcomes.iter().any(|outcome| !outcome.has_succeeded)
        {
            sleep(POLL_INTERVAL);
            tap.read_queued_packets()?;
            for (attempt, outcome) in attempts.iter().zip(&mut outcomes) {
                if !outcome.has_succeeded {
                    *outcome = attempt.read_outcome(flows, &tap);
                }
            }
        }
    }
    for attempt in attempts {
        if !matches!(attempt.packet, RepeatedPacket::Request(_)) {
            // The reset frees the backend's half-open connection.
            sender_of(attempt).send(&attempt.probe, ProbeSegment::Rst)?;
        }
    }
    Ok(outcomes)
}

impl RepeatedAttempt {
    fn tuple(&self) -> Tuple {
        let mut tuple = self.probe.tuple();
        if let RepeatedPacket::Request(_) = self.packet {
            tuple.protocol = Protocol::Udp as u8;
        }
        tuple
    }

    /// Removes the entry of an earlier probe, whose state would pass for this one's.
    fn remove_flow_entry(&self, flows: &FlowTables) {
        if let Some(stored) = flows.get(&self.tuple()) {
            flows.remove(&stored);
        }
    }

    fn send(&self, sender: &ProbeSender) -> io::Result<()> {
        let probe = &self.probe;
        match self.packet {
            RepeatedPacket::Syn => sender.send(probe, ProbeSegment::Syn),
            RepeatedPacket::FirstData => sender.send(probe, ProbeSegment::SynWithData),
            RepeatedPacket::Request(payload) => sender.send(probe, ProbeSegment::Datagram(payload)),
            RepeatedPacket::AckThroughRouter(router) => {
                sender.send_through_router(probe, ProbeSegment::Syn, router)?;
                sender.send_through_router(probe, ProbeSegment::Ack, router)
            }
        }
    }

    fn read_outcome(&self, flows: &FlowTables, tap: &ProbeCapture) -> RepeatOutcome {
        let flow = flows.get(&self.tuple()).map(|stored| stored.flow);
        let has_flag = |flag| flow.is_some_and(|flow| flow.state.contains(flag));
        RepeatOutcome {
            backend: flow.map(|flow| flow.backend),
            has_succeeded: match self.packet {
                RepeatedPacket::AckThroughRouter(_) => has_flag(FlowState::CONFIRMED),
                _ => {
                    has_flag(FlowState::REPLIED) && !has_flag(FlowState::BACKEND_RST)
                        || tap.has_direct_reply_to(&self.probe)
                }
            },
        }
    }
}
