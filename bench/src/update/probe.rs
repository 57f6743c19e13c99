//! A UDP client that sends requests at a fixed rate to detect when a different pod starts
//! answering.

use std::{
    io::ErrorKind,
    net::{Ipv4Addr, SocketAddr, UdpSocket},
    rc::Rc,
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};
use naru_lab::PROBE_PREFIX;

/// Interval between two requests.
const REQUEST_INTERVAL: Duration = Duration::from_micros(200);
/// Time after which an unanswered request counts as lost.
const REPLY_TIMEOUT: Duration = Duration::from_millis(200);
/// Maximum time for an endpoint change to take effect.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);

/// Selects whether requests share one source socket or each use a new one.
#[derive(Debug)]
pub(super) enum SourceSocketPolicy {
    /// A new socket and source port for each request, so that every request is a new flow.
    NewPerRequest,
    /// One socket for all requests, so that they form one long-lived flow.
    Shared(Rc<UdpSocket>),
}

/// Sends numbered UDP requests from the calling thread's network namespace, and tracks which pod
/// answers.
#[derive(Debug)]
pub(super) struct Prober {
    target: SocketAddr,
    socket_policy: SourceSocketPolicy,
    /// Number of requests sent, which is also the sequence number of the latest request.
    requests_sent: u64,
    /// The unanswered requests, as (sequence number, send time, socket).
    pending_requests: Vec<(u64, Instant, Rc<UdpSocket>)>,
    requests_lost: u64,
    /// The highest answered sequence number and the pod that answered it, identified by its name or
    /// by the address that received the request.
    latest_reply_sequence_and_pod: (u64, String),
}

// === impl Prober ===

impl Prober {
    pub(super) fn new(target: SocketAddr, source: SourceSocketPolicy) -> Self {
        Self {
            target,
            socket_policy: source,
            requests_sent: 0,
            pending_requests: Vec::new(),
            requests_lost: 0,
            latest_reply_sequence_and_pod: (0, String::new()),
        }
    }

    /// Returns the pod that answered the most recent request that has a reply.
    pub(super) fn last_responding_pod(&self) -> &str {
        &self.latest_reply_sequence_and_pod.1
    }

    /// Sends requests until the latest reply comes from a pod that satisfies `is_expected`. Returns
    /// the time at which that happened.
    pub(super) fn probe_until(&mut self, is_expected: impl Fn(&str) -> bool) -> Result<Instant> {
        let start = Instant::now();
        while start.elapsed() < CHANGE_TIMEOUT {
            self.send_request()?;
            if self.latest_reply_sequence_and_pod.0 > 0 && is_expected(self.last_responding_pod()) {
                return Ok(Instant::now());
            }
        }
        bail!(
            "no reply from the expected pod after {} s",
            CHANGE_TIMEOUT.as_secs()
        )
    }

    /// Sends requests for a random 50 to 100 ms, so that changes are not synchronized with the
    /// agent's periodic work.
    pub(super) fn probe_for_random_duration(&mut self) -> Result<()> {
        let start = Instant::now();
        let duration = Duration::from_micros(fastrand::u64(50_000..100_000));
        while start.elapsed() < duration {
            self.send_request()?;
        }
        Ok(())
    }

    /// Waits until all pending requests are answered or have timed out. Returns the total number of
    /// lost requests.
    pub(super) fn finish_and_count_lost(mut self) -> u64 {
        while !self.pending_requests.is_empty() {
            sleep(REQUEST_INTERVAL);
            self.collect_replies();
        }
        self.requests_lost
    }

    /// Sends one request, sleeps for the rest of the interval and collects replies. Never waits for
    /// a reply, so a lost request does not delay the next.
    fn send_request(&mut self) -> Result<()> {
        let start = Instant::now();
        let socket = match &self.socket_policy {
            SourceSocketPolicy::NewPerRequest => connect_udp_socket(self.target)?,
            SourceSocketPolicy::Shared(socket) => Rc::clone(socket),
        };
        self.requests_sent += 1;
        // A failed send counts as a lost request. Possible causes are a missing route or an ICMP
        // error for an earlier request.
        let _ = socket.send(format!("{PROBE_PREFIX}{}", self.requests_sent).as_bytes());
        self.pending_requests
            .push((self.requests_sent, start, socket));
        sleep(REQUEST_INTERVAL.saturating_sub(start.elapsed()));
        self.collect_replies();
        Ok(())
    }

    fn collect_replies(&mut self) {
        let sockets = self.pending_requests.iter().map(|(.., socket)| socket);
        for (number, pod) in sockets
            .flat_map(|socket| read_replies(socket))
            .collect::<Vec<_>>()
        {
            self.pending_requests
                .retain(|(pending_number, ..)| *pending_number != number);
            // A reply that arrives out of order does not show the current backend.
            if number > self.latest_reply_sequence_and_pod.0 {
                self.latest_reply_sequence_and_pod = (number, pod);
            }
        }
        let pending_before = self.pending_requests.len();
        self.pending_requests
            .retain(|(_, sent, _)| sent.elapsed() < REPLY_TIMEOUT);
        self.requests_lost += (pending_before - self.pending_requests.len()) as u64;
    }
}

/// Creates a non-blocking UDP socket in the current network namespace and connects it to `target`.
pub(super) fn connect_udp_socket(target: SocketAddr) -> Result<Rc<UdpSocket>> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).context("binding a UDP socket")?;
    socket.set_nonblocking(true)?;
    socket.connect(target)?;
    Ok(Rc::new(socket))
}

/// Reads all queued replies from a socket. Returns the sequence number and the answering pod of
/// each.
fn read_replies(socket: &UdpSocket) -> Vec<(u64, String)> {
    let mut replies = Vec::new();
    let mut buffer = [0; 512];
    loop {
        match socket.recv(&mut buffer) {
            Ok(length) => replies.extend(parse_reply(&buffer[..length])),
            // An ICMP port unreachable error; replies to other requests may still be queued.
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => {}
            Err(_) => return replies,
        }
    }
}

fn parse_reply(reply: &[u8]) -> Option<(u64, String)> {
    let (pod, request) = std::str::from_utf8(reply).ok()?.split_once('\n')?;
    Some((
        request.strip_prefix(PROBE_PREFIX)?.parse().ok()?,
        pod.to_owned(),
    ))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn prober_detects_the_first_reply_of_a_new_pod_and_counts_unanswered_requests_as_lost() {
        let server = UdpSocket::bind("127.0.0.1:0").unwrap();
        let target = server.local_addr().unwrap();
        let (first_pod_seen_tx, first_pod_seen_rx) = std::sync::mpsc::channel();
        let serving = std::thread::spawn(move || {
            for pod in ["a", "a", "", "b"] {
                // Wait until the prober has seen pod "a": if replies arrive together, it reports
                // only the latest.
                if pod == "b" {
                    first_pod_seen_rx.recv().unwrap();
                }
                let mut buffer = [0; 64];
                let (length, client) = server.recv_from(&mut buffer).unwrap();
                let reply = [pod.as_bytes(), b"\n", &buffer[..length]].concat();
                if !pod.is_empty() {
                    server.send_to(&reply, client).unwrap();
                }
            }
        });
        let mut prober = Prober::new(
            target,
            SourceSocketPolicy::Shared(connect_udp_socket(target).unwrap()),
        );
        prober.probe_until(|pod| pod == "a").unwrap();
        first_pod_seen_tx.send(()).unwrap();
        prober.probe_until(|pod| pod != "a").unwrap();
        assert_eq!(
            (
                prober.last_responding_pod(),
                prober.latest_reply_sequence_and_pod.0
            ),
            ("b", 4)
        );
        serving.join().unwrap();
        assert!(prober.finish_and_count_lost() >= 1);
    }
}
