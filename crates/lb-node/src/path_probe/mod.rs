//! Round trips: whether what clients send to a VIP reaches a backend, and the answer the client.
//!
//! The program's twin tells what becomes of a packet up to where the stack takes over. Here one goes all
//! the way: it comes in by the interface that clients come by (see [`lb_common::trip`]), through the
//! host's firewall to the backend, and its answer back to where it would leave for the client.

mod firewall;
mod packet;
mod tap;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    thread::sleep,
    time::{Duration, Instant},
};

use lb_common::{Addr, FlowState, Port, Protocol, Tuple};
use socket2::{Domain, Socket, Type};

use self::{
    packet::{Packet, Sender},
    tap::Tap,
};
use crate::{datapath::Records, net::Mac};

/// How long an answer may take.
const PATIENCE: Duration = Duration::from_millis(400);
/// Between looks for answers.
const LOOK: Duration = Duration::from_millis(10);

/// One to a VIP and back.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Trip {
    /// The interface that it comes in by: index, name and link address.
    pub interface: (u32, String, Mac),
    /// A station on the LAN there, in whose name it goes. It hears nothing of that.
    pub client: (IpAddr, Mac),
    /// That one's port, from 1 to [`lb_common::trip::LAST_PORT`]: others may lead to other backends.
    pub port: u16,
    /// Where to, over TCP.
    pub frontend: SocketAddr,
}

/// How one went.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The answer of this backend came back.
    Works(SocketAddr),
    /// It tells nothing: no backend answers, or not by this node.
    Unknown,
    /// This backend answers the host, and yet not a client.
    Lost {
        /// The backend.
        backend: SocketAddr,
        /// Where the packet or its answer was seen last.
        after: Seen,
        /// What drops it there, if the host's firewall tells.
        by: Option<String>,
    },
}

/// Where a packet or its answer was seen last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Seen {
    /// Where it came in.
    Arriving,
    /// On its way to the backend.
    SentOn,
    /// The answer, where that came in from the backend.
    Answered,
    /// The answer, leaving by the interface of this index, which the program is not attached to.
    LeavingBy(u32),
}

/// Makes these trips, which takes about a second. Blocks, and belongs into the agent's network
/// namespace.
///
/// # Errors
/// Where nothing can be sent by an interface.
pub fn make(trips: &[Trip], records: &Arc<Records>) -> io::Result<Vec<Outcome>> {
    let mut senders = BTreeMap::new();
    for (index, name, _) in trips.iter().map(|it| &it.interface) {
        if !senders.contains_key(index) {
            senders.insert(*index, Sender::open(name, *index)?);
        }
    }
    let send = |trip: &Trip, packet| senders[&trip.interface.0].send(trip, packet);
    let all: Vec<&Trip> = trips.iter().collect();
    for trip in &all {
        send(trip, Packet::Opening)?;
    }
    let silent = wait(&all, records, || Ok(()))?;
    let mut seen = BTreeMap::new();
    if !silent.is_empty() {
        let mut tap = Tap::open()?;
        for trip in &silent {
            send(trip, Packet::Opening)?;
        }
        let still = wait(&silent, records, || tap.read())?;
        for trip in still {
            seen.insert(trip.tuple(), tap.last(trip, answer(trip, records)));
        }
    }
    let backend = |trip| answer(trip, records).map(|it| socket(it.src, it.src_port));
    let doubted = trips.iter().filter(|it| seen.contains_key(&it.tuple()));
    let answering = answering(doubted.filter_map(backend).collect());
    let outcomes = trips.iter().map(|trip| {
        let outcome = match (backend(trip), seen.get(&trip.tuple())) {
            (Some(backend), None) => Outcome::Works(backend),
            (Some(backend), Some(&after)) if answering.contains(&backend) => {
                let here = matches!(after, Seen::Arriving | Seen::Answered);
                let again = || send(trip, Packet::Opening);
                let by = here.then(|| firewall::culprit(trip.frontend.is_ipv6(), again));
                let by = by.transpose().unwrap_or_else(|error| {
                    tracing::debug!("asking the firewall what drops packets: {error}");
                    None
                });
                let by = by.flatten();
                Outcome::Lost { backend, after, by }
            }
            _ => Outcome::Unknown,
        };
        // Its backend keeps nothing of it.
        send(trip, Packet::Ending)?;
        Ok(outcome)
    });
    outcomes.collect()
}

/// Waits for the answers, with something to do meanwhile; gives the trips without one.
fn wait<'a>(
    trips: &[&'a Trip],
    records: &Records,
    mut meanwhile: impl FnMut() -> io::Result<()>,
) -> io::Result<Vec<&'a Trip>> {
    let began = Instant::now();
    let mut silent = trips.to_vec();
    while !silent.is_empty() && began.elapsed() < PATIENCE {
        sleep(LOOK);
        meanwhile()?;
        silent.retain(|trip| {
            let record = records.get(&trip.tuple());
            !record.is_some_and(|it| it.flow.state.has(FlowState::REPLIED))
        });
    }
    Ok(silent)
}

/// What a trip's backend answers by, if that comes by this node.
fn answer(trip: &Trip, records: &Records) -> Option<Tuple> {
    records.get(&trip.tuple())?.reply
}

fn socket(addr: Addr, port: Port) -> SocketAddr {
    SocketAddr::new(addr.to_ip(), port.get())
}

/// Which of these servers answer the host itself, be it that they refuse.
fn answering(servers: BTreeSet<SocketAddr>) -> BTreeSet<SocketAddr> {
    let refuses = |error: &io::Error| error.kind() == io::ErrorKind::ConnectionRefused;
    let mut answering = BTreeSet::new();
    let mut asked = Vec::new();
    for server in servers {
        let ask = || {
            let socket = Socket::new(Domain::for_address(server), Type::STREAM, None)?;
            socket.set_nonblocking(true)?;
            Ok((socket.connect(&server.into()), socket))
        };
        match ask() {
            Ok((Err(error), _)) if refuses(&error) => {
                answering.insert(server);
            }
            Ok((_, socket)) => asked.push((server, socket)),
            Err(error) => {
                let error: io::Error = error;
                tracing::debug!("asking {server} whether it answers: {error}");
            }
        }
    }
    let began = Instant::now();
    while !asked.is_empty() && began.elapsed() < PATIENCE {
        sleep(LOOK);
        asked.retain(|(server, socket)| {
            let refused = matches!(socket.take_error(), Ok(Some(error)) if refuses(&error));
            let answers = refused || socket.peer_addr().is_ok();
            if answers {
                answering.insert(*server);
            }
            !answers
        });
    }
    answering
}

impl Trip {
    /// Its packets, as the client's.
    fn tuple(&self) -> Tuple {
        let (to, port) = (self.frontend.ip(), self.frontend.port());
        Tuple::new(
            self.client.0.into(),
            Port::new(self.port),
            to.into(),
            Port::new(port),
            Protocol::Tcp as u8,
        )
    }
}
