//! Path probes: synthetic TCP SYNs that check whether a client's packets to a VIP reach a backend,
//! and whether the replies come back.
//!
//! The dry-run program follows a packet only until the network stack takes over. A path probe
//! covers the whole path. It enters through the interface that clients use and passes the host's
//! firewall to the backend. The reply is followed to the point where it would leave for the client.
//!
//! A probe is sent with a private EtherType, and TC egress redirects it to ingress. It has a source
//! port from 1 to 9, and replies to these ports do not leave the node. It completes no handshake,
//! because some servers block a client that connects and sends nothing.

mod firewall;
mod packet;
mod repeat;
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
use lb_model::Mac;

pub use self::repeat::{RepeatOutcome, RepeatedAttempt, RepeatedPacket, repeat_attempts};
use self::{
    packet::{ProbeSegment, ProbeSender},
    tap::ProbeCapture,
};
pub use crate::net::nftables::DroppingRule;
use crate::{datapath::FlowTables, net::half_open::open_half_open_socket};

/// The time to wait for a reply.
const REPLY_TIMEOUT: Duration = Duration::from_millis(400);
/// The interval between checks for replies.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A synthetic TCP SYN that tests the path from a client to a VIP and back.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PathProbe {
    /// The interface that the probe enters through, as (index, name, MAC address).
    pub ingress_index_name_and_mac: (u32, String, Mac),
    /// The IP and MAC address of the neighbour that the probe uses as its source. No packet is sent
    /// to this neighbour.
    pub spoofed_client: (IpAddr, Mac),
    /// The probe's TCP source port, from the range 1 to 9 that is reserved for probes. Different
    /// ports may select different backends.
    pub source_port: u16,
    /// The VIP and TCP port that the probe is sent to.
    pub frontend: SocketAddr,
}

/// The result of a path probe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProbeOutcome {
    /// The reply from this backend came back.
    Succeeded(SocketAddr),
    /// The probe says nothing about the path, because no backend answers, or the replies do not pass
    /// through this node.
    Inconclusive,
    /// The backend answers the host itself, but the probe or its reply was lost.
    Lost {
        /// The backend that the probe was sent to.
        backend: SocketAddr,
        /// The last point at which the probe or its reply was seen.
        last_seen: ProbeLastSeenAt,
        /// The firewall rules that may drop the packet. Empty if they could not be identified.
        dropped_by: Vec<DroppingRule>,
    },
}

/// The last point on the path at which a probe or its reply was seen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ProbeLastSeenAt {
    /// The probe arrived on the ingress interface.
    ProbeArrived,
    /// The probe was forwarded towards the backend.
    ProbeForwarded,
    /// The backend's reply arrived at this host.
    ReplyArrived,
    /// The reply left through the interface with this index, to which Naru's BPF programs are not
    /// attached.
    ReplyLeftVia(u32),
}

/// Sends the probes and returns the outcome of each. Blocks for about a second, and must run in the
/// agent's network namespace.
///
/// # Errors
///
/// Fails if packets cannot be sent on an interface.
pub fn run_probes(
    probes: &[PathProbe],
    flow_table: &Arc<FlowTables>,
) -> io::Result<Vec<ProbeOutcome>> {
    let mut senders = BTreeMap::new();
    for (index, name, _) in probes.iter().map(|probe| &probe.ingress_index_name_and_mac) {
        if !senders.contains_key(index) {
            senders.insert(*index, ProbeSender::open(name, *index)?);
        }
    }
    let send = |probe: &PathProbe, packet| {
        senders[&probe.ingress_index_name_and_mac.0].send(probe, packet)
    };
    let all_probes: Vec<&PathProbe> = probes.iter().collect();
    for probe in &all_probes {
        send(probe, ProbeSegment::Syn)?;
    }
    let unanswered = wait_for_replies(&all_probes, flow_table, || Ok(()))?;
    let mut last_seen_by_tuple = BTreeMap::new();
    if !unanswered.is_empty() {
        let mut tap = ProbeCapture::open()?;
        for probe in &unanswered {
            send(probe, ProbeSegment::Syn)?;
        }
        let still_unanswered =
            wait_for_replies(&unanswered, flow_table, || tap.read_queued_packets())?;
        for probe in still_unanswered {
            last_seen_by_tuple.insert(
                probe.tuple(),
                tap.where_probe_was_last_seen(probe, reply_tuple(probe, flow_table)),
            );
        }
    }
    let backend =
        |probe| reply_tuple(probe, flow_table).map(|reply| socket_addr(reply.src, reply.src_port));
    let failed_probes = probes
        .iter()
        .filter(|probe| last_seen_by_tuple.contains_key(&probe.tuple()));
    let responsive = find_responsive_servers(failed_probes.filter_map(backend).collect());
    let outcomes = probes.iter().map(|probe| {
        let outcome = match (backend(probe), last_seen_by_tuple.get(&probe.tuple())) {
            (Some(backend), None) => ProbeOutcome::Succeeded(backend),
            (Some(backend), Some(&last_seen)) if responsive.contains(&backend) => {
                let lost_on_this_host = matches!(
                    last_seen,
                    ProbeLastSeenAt::ProbeArrived | ProbeLastSeenAt::ReplyArrived
                );
                let resend = || send(probe, ProbeSegment::Syn);
                let dropped_by = lost_on_this_host
                    .then(|| firewall::find_dropping_rules(probe.frontend.is_ipv6(), resend));
                let dropped_by = dropped_by.transpose().unwrap_or_else(|error| {
                    tracing::debug!("asking the firewall what drops packets: {error}");
                    None
                });
                let dropped_by = dropped_by.unwrap_or_default();
                ProbeOutcome::Lost {
                    backend,
                    last_seen,
                    dropped_by,
                }
            }
            _ => ProbeOutcome::Inconclusive,
        };
        // Reset the connection, so that the backend keeps no state for it.
        send(probe, ProbeSegment::Rst)?;
        Ok(outcome)
    });
    outcomes.collect()
}

/// Waits for the replies, calling `on_poll` at each poll interval. Returns the probes that got no
/// reply.
fn wait_for_replies<'a>(
    probes: &[&'a PathProbe],
    flow_table: &FlowTables,
    mut on_poll: impl FnMut() -> io::Result<()>,
) -> io::Result<Vec<&'a PathProbe>> {
    let start = Instant::now();
    let mut unanswered = probes.to_vec();
    while !unanswered.is_empty() && start.elapsed() < REPLY_TIMEOUT {
        sleep(POLL_INTERVAL);
        on_poll()?;
        unanswered.retain(|probe| {
            let entry = flow_table.get(&probe.tuple());
            !entry.is_some_and(|entry| entry.flow.state.contains(FlowState::REPLIED))
        });
    }
    Ok(unanswered)
}

/// Returns the tuple of the backend's reply to a probe, if replies pass through this node.
fn reply_tuple(probe: &PathProbe, flow_table: &FlowTables) -> Option<Tuple> {
    flow_table.get(&probe.tuple())?.reply_tuple
}

fn socket_addr(addr: Addr, port: Port) -> SocketAddr {
    SocketAddr::new(addr.to_ip(), port.get())
}

/// Returns the servers that answer a TCP connection attempt from the host itself. A refusal counts
/// as an answer.
pub fn find_responsive_servers(servers: BTreeSet<SocketAddr>) -> BTreeSet<SocketAddr> {
    let is_refused = |error: &io::Error| error.kind() == io::ErrorKind::ConnectionRefused;
    let mut responsive = BTreeSet::new();
    let mut pending = Vec::new();
    for server in servers {
        let start_connect = || {
            let socket = open_half_open_socket(server)?;
            Ok((socket.connect(&server.into()), socket))
        };
        match start_connect() {
            Ok((Err(error), _)) if is_refused(&error) => {
                responsive.insert(server);
            }
            Ok((_, socket)) => pending.push((server, socket)),
            Err(error) => {
                let error: io::Error = error;
                tracing::debug!("cannot probe {server}: {error}");
            }
        }
    }
    let start = Instant::now();
    while !pending.is_empty() && start.elapsed() < REPLY_TIMEOUT {
        sleep(POLL_INTERVAL);
        pending.retain(|(server, socket)| {
            let refused = matches!(socket.take_error(), Ok(Some(error)) if is_refused(&error));
            let has_answered = refused || socket.peer_addr().is_ok();
            if has_answered {
                responsive.insert(*server);
            }
            !has_answered
        });
    }
    responsive
}

impl PathProbe {
    /// Returns the tuple of the probe's packets, from the client to the frontend.
    fn tuple(&self) -> Tuple {
        let (vip, port) = (self.frontend.ip(), self.frontend.port());
        Tuple::new(
            self.spoofed_client.0.into(),
            Port::new(self.source_port),
            vip.into(),
            Port::new(port),
            Protocol::Tcp as u8,
        )
    }
}
