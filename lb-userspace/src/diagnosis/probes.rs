//! The queue of all probes that the agent sends to backends, and their budget.
//!
//! A probe is one SYN, DNS query or NTP request from a socket of the host to the backend's own address. It
//! therefore poses as nobody, and no counter or algorithm of a service sees it.

use std::{
    collections::BTreeMap,
    io::{self, ErrorKind},
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use lb_common::Protocol;
use lb_linux::net::half_open::connect_half_open;
use tokio::{net::UdpSocket, task::JoinHandle, time::timeout};

/// The pauses between the probes of one backend. The last one repeats.
const PAUSES: [Duration; 4] = [
    Duration::from_secs(2),
    Duration::from_secs(8),
    Duration::from_secs(30),
    Duration::from_secs(60),
];
/// The least index into [`PAUSES`] after a probe that has arrived. It counts against the server's limit for
/// this node's address, which the clients share in mode `nat`, and `ufw limit` allows five in 30 s.
const PAUSE_INDEX_AFTER_ARRIVAL: usize = 2;
/// The time without a probe after which the pauses begin anew.
const RESET_TIME: Duration = Duration::from_secs(120);
/// The time for an answer. The kernel would repeat a SYN after a second.
const PROBE_TIMEOUT: Duration = Duration::from_millis(800);
const MAX_PROBES_PER_TICK: usize = 64;
/// A DNS query for the root's name servers that asks for no recursion (RFC 1035 section 4.1).
const DNS_QUERY: &[u8] = b"na\0\0\0\x01\0\0\0\0\0\0\0\0\x02\0\x01";
/// An NTP packet of version 4 in client mode (RFC 5905 section 7.3).
const NTP_REQUEST: [u8; 48] = {
    let mut packet = [0; 48];
    (packet[0], packet[47]) = (0x23, 1);
    packet
};

/// A question that a backend must answer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Probe {
    /// The backend whose budget pays. That of a port range has the port 0.
    backend: SocketAddr,
    server: SocketAddr,
    /// The UDP payload, or `None` for a SYN.
    datagram: Option<&'static [u8]>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProbeOutcome {
    Answered,
    /// The backend's machine has no server on the port.
    Refused,
    /// A router or a firewall has sent an ICMP error.
    Rejected,
    Silent,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct ProbeResult {
    pub(crate) outcome: ProbeOutcome,
    pub(crate) sent_at: Instant,
}

/// The reason for a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Occasion {
    /// This agent has started, and may take an address from another node.
    Start,
    ClientsFail,
}

type EndedProbe = (Probe, io::Result<ProbeOutcome>);

pub(crate) struct ProbeQueue {
    is_enabled: bool,
    /// The account of each recently probed backend, by its address and whether it uses UDP.
    accounts: BTreeMap<(SocketAddr, bool), Account>,
    queued: Vec<Probe>,
    probes_in_this_tick: usize,
    running: Option<JoinHandle<Vec<EndedProbe>>>,
}

struct Account {
    sent_at: Instant,
    occasion: Occasion,
    /// The index of the pause that follows `sent_at`.
    pause_index: usize,
    result: Option<ProbeResult>,
    /// Whether the result was read since the last tick.
    is_of_interest: bool,
}

impl Probe {
    /// Returns the probe for `backend` behind a frontend with this protocol and port. Returns `None` if Naru
    /// knows no request that such a server answers without harm.
    pub(crate) fn new(backend: SocketAddr, protocol: Protocol, frontend_port: u16) -> Option<Self> {
        let datagram = match (protocol, frontend_port) {
            (Protocol::Tcp, _) => None,
            (Protocol::Udp, 53) => Some(DNS_QUERY),
            (Protocol::Udp, 123) => Some(&NTP_REQUEST[..]),
            _ => return None,
        };
        let server = resolve_server(backend, frontend_port);
        Some(Self {
            backend,
            server,
            datagram,
        })
    }

    const fn account_key(&self) -> (SocketAddr, bool) {
        (self.backend, self.datagram.is_some())
    }

    /// Sends the probe. Fails if this host cannot, which says nothing about the backend.
    async fn ask_server(self) -> io::Result<ProbeOutcome> {
        let exchange = async {
            let Some(datagram) = self.datagram else {
                return connect_half_open(self.server).await;
            };
            let socket = match self.server {
                SocketAddr::V4(_) => UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?,
                SocketAddr::V6(_) => UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).await?,
            };
            socket.connect(self.server).await?;
            socket.send(datagram).await?;
            socket.recv(&mut [0]).await.map(drop)
        };
        match timeout(PROBE_TIMEOUT, exchange).await {
            Ok(Ok(())) => Ok(ProbeOutcome::Answered),
            Ok(Err(error)) => match error.kind() {
                ErrorKind::ConnectionRefused => Ok(ProbeOutcome::Refused),
                // "Administratively prohibited" is EHOSTUNREACH for IPv4, and EACCES for IPv6.
                ErrorKind::HostUnreachable | ErrorKind::PermissionDenied => {
                    Ok(ProbeOutcome::Rejected)
                }
                ErrorKind::NetworkUnreachable => Ok(ProbeOutcome::Silent),
                _ => Err(error),
            },
            Err(_) => Ok(ProbeOutcome::Silent),
        }
    }
}

/// Returns the address at which `backend` serves a frontend's port. The backend of a range keeps the port.
pub(crate) const fn resolve_server(backend: SocketAddr, frontend_port: u16) -> SocketAddr {
    match backend.port() {
        0 => SocketAddr::new(backend.ip(), frontend_port),
        _ => backend,
    }
}

impl ProbeResult {
    /// Returns whether the backend's machine has got the probe, and this node its reply.
    pub(crate) const fn has_arrived(self) -> bool {
        matches!(self.outcome, ProbeOutcome::Answered | ProbeOutcome::Refused)
    }
}

impl ProbeQueue {
    pub(crate) const fn new(is_enabled: bool) -> Self {
        Self {
            is_enabled,
            accounts: BTreeMap::new(),
            queued: Vec::new(),
            probes_in_this_tick: 0,
            running: None,
        }
    }

    /// Queues `probe` if its backend's budget allows that now.
    pub(crate) fn request_probe(&mut self, probe: Probe, occasion: Occasion, now: Instant) {
        let account = self.accounts.get(&probe.account_key());
        if !self.is_enabled
            || self.running.is_some()
            || self.probes_in_this_tick >= MAX_PROBES_PER_TICK
            || account.is_some_and(|account| now < account.sent_at + PAUSES[account.pause_index])
        {
            return;
        }
        let account = Account {
            sent_at: now,
            occasion,
            pause_index: account
                .map_or(0, |account| (account.pause_index + 1).min(PAUSES.len() - 1)),
            result: account.and_then(|account| account.result),
            is_of_interest: true,
        };
        self.accounts.insert(probe.account_key(), account);
        self.probes_in_this_tick += 1;
        self.queued.push(probe);
    }

    /// Returns the latest result for a backend, unless it has served a client since. A result that nobody
    /// reads for a tick is forgotten, so that it is no evidence in a later failure.
    pub(crate) fn read_result(
        &mut self,
        probe: Probe,
        served_at: Option<Instant>,
    ) -> Option<ProbeResult> {
        let account = self.accounts.get_mut(&probe.account_key())?;
        account.is_of_interest = true;
        account.result.take_if(|result| {
            result.outcome != ProbeOutcome::Answered && served_at > Some(result.sent_at)
        });
        account.result
    }

    pub(crate) fn begin_tick(&mut self, now: Instant) {
        self.probes_in_this_tick = 0;
        self.accounts.retain(|_, account| {
            let is_of_interest = std::mem::take(&mut account.is_of_interest);
            account.result.take_if(|_| !is_of_interest);
            is_of_interest || now < account.sent_at + RESET_TIME
        });
    }

    pub(crate) fn send_queued_probes(&mut self) {
        if !self.queued.is_empty() {
            let probes = self.queued.drain(..);
            let probes = probes.map(|probe| async move { (probe, probe.ask_server().await) });
            self.running = Some(tokio::spawn(join_all(probes)));
        }
    }

    /// Waits until the probes under way have ended. Never completes if there are none. Cancel safe.
    pub(crate) async fn wait_for_results(&mut self) {
        let Some(running) = &mut self.running else {
            return std::future::pending().await;
        };
        let outcomes = running
            .await
            .inspect_err(|error| tracing::error!("probing backends: {error}"));
        self.running = None;
        for (probe, outcome) in outcomes.into_iter().flatten() {
            match outcome {
                Ok(outcome) => self.record_outcome(probe, outcome),
                Err(error) => tracing::debug!("cannot probe {}: {error}", probe.server),
            }
        }
    }

    fn record_outcome(&mut self, probe: Probe, outcome: ProbeOutcome) {
        tracing::debug!("probed {}: {outcome:?}", probe.server);
        if let Some(account) = self.accounts.get_mut(&probe.account_key()) {
            let result = ProbeResult {
                outcome,
                sent_at: account.sent_at,
            };
            // A start ends with its first answer, and must not delay the report of a later failure.
            if result.has_arrived() && account.occasion == Occasion::ClientsFail {
                account.pause_index = account.pause_index.max(PAUSE_INDEX_AFTER_ARRIVAL);
            }
            account.result = Some(result);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds at which a port range's backend is probed while the clients of 100 ports fail.
    fn list_probe_times(is_enabled: bool, outcome: ProbeOutcome) -> Vec<u64> {
        let (mut queue, start, mut times) =
            (ProbeQueue::new(is_enabled), Instant::now(), Vec::new());
        for second in 0..200 {
            let now = start + Duration::from_secs(second);
            queue.begin_tick(now);
            for port in 1..=100 {
                let probe = Probe::new("10.0.0.1:0".parse().unwrap(), Protocol::Tcp, port);
                queue.request_probe(probe.unwrap(), Occasion::ClientsFail, now);
            }
            for probe in std::mem::take(&mut queue.queued) {
                queue.record_outcome(probe, outcome);
                times.push(second);
            }
        }
        times
    }

    #[test]
    fn no_number_of_failing_clients_or_ports_raises_the_budget() {
        assert_eq!(
            list_probe_times(true, ProbeOutcome::Silent),
            [0, 2, 10, 40, 100, 160]
        );
        assert_eq!(
            list_probe_times(true, ProbeOutcome::Refused),
            [0, 30, 90, 150]
        );
        assert!(list_probe_times(false, ProbeOutcome::Silent).is_empty());
    }
}
