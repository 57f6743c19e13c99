//! Sends numbered UDP probes at a fixed interval and records which ones are answered.

use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use crate::background::{BackgroundTask, TaskState};
use crate::error::Error;
use crate::netns::NetNs;
use crate::timeline::{UdpProbe, UdpProbeLog};

/// Time to wait for a reply before a probe counts as lost.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// The payload prefix of a probe. Pods echo datagrams that start with this prefix.
pub const PROBE_PREFIX: &str = "probe ";

/// The source port range. All probers cycle through it together, because the load balancer would
/// treat a recently used port as an existing flow.
const SOURCE_PORTS: std::ops::Range<u32> = 10_000..65_000;
static NEXT_PORT: AtomicU32 = AtomicU32::new(0);

/// Selects how a UDP prober chooses its source ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SourcePorts {
    /// Each probe uses a new source port and so starts a new flow.
    NewPerProbe,
    /// Probes cycle through this number of source ports, which form long-lived flows.
    Fixed(usize),
}

/// A background task that sends UDP probes until it is stopped. In a snapshot, the latest probes
/// may still be awaiting replies.
pub type UdpProber = BackgroundTask<UdpProbeLog>;

impl UdpProber {
    /// Starts sending a probe from `namespace` to `target` every `period`. Timestamps are relative
    /// to `start_time`.
    pub fn start(
        namespace: &NetNs,
        target: SocketAddr,
        period: Duration,
        ports: SourcePorts,
        start_time: Instant,
    ) -> Self {
        Self::spawn(namespace, UdpProbeLog::default(), move |shared| {
            let task = UdpProbeTask {
                shared,
                target,
                period,
                source_ports: ports,
                start_time,
                sockets: Vec::new(),
            };
            task.run()
                .map_err(Error::io(format!("sending UDP probes to {target}")))
        })
    }
}

struct UdpProbeTask<'a> {
    shared: &'a TaskState<UdpProbeLog>,
    target: SocketAddr,
    period: Duration,
    source_ports: SourcePorts,
    start_time: Instant,
    /// The open sockets, each with the time of its last probe.
    sockets: Vec<(UdpSocket, Instant)>,
}

// === impl UdpProbeTask ===

impl UdpProbeTask<'_> {
    fn run(mut self) -> io::Result<()> {
        let mut next_send = Instant::now();
        while !self.shared.is_stop_requested() {
            self.send_probe()?;
            // After a delay, skip the missed probes instead of sending them in a burst.
            next_send = (next_send + self.period).max(Instant::now());
            self.receive_until(next_send)?;
        }
        let deadline = Instant::now() + REPLY_TIMEOUT;
        while Instant::now() < deadline && self.has_pending_probes() {
            self.receive_until(Instant::now() + self.period)?;
        }
        Ok(())
    }

    fn send_probe(&mut self) -> io::Result<()> {
        let number = self.shared.lock_results().0.len();
        let index = match self.source_ports {
            SourcePorts::Fixed(count) if self.sockets.len() >= count => number % count,
            _ => {
                let socket = bind_next_port()?;
                socket.set_nonblocking(true)?;
                // A connected socket accepts replies only from the target address.
                socket.connect(self.target)?;
                self.sockets.push((socket, Instant::now()));
                self.sockets.len() - 1
            }
        };
        let (socket, last_used) = &mut self.sockets[index];
        *last_used = Instant::now();
        let sent = self.start_time.elapsed();
        self.shared.lock_results().0.push(UdpProbe {
            sent_at: sent,
            reply: None,
        });
        // A probe that cannot be sent counts as lost. The cause is a missing route, or a pending
        // ICMP error from an earlier probe.
        let _ = socket.send(format!("{PROBE_PREFIX}{number}").as_bytes());
        Ok(())
    }

    /// Receives and records replies until `deadline`.
    fn receive_until(&mut self, deadline: Instant) -> io::Result<()> {
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            let ready = self.poll_readable(remaining)?;
            let received_at = self.start_time.elapsed();
            for index in ready.into_iter().rev() {
                let answered = self.drain_socket(index, received_at);
                if answered && self.source_ports == SourcePorts::NewPerProbe {
                    self.sockets.swap_remove(index);
                }
            }
            if self.source_ports == SourcePorts::NewPerProbe {
                self.sockets
                    .retain(|(_, last_used)| last_used.elapsed() < REPLY_TIMEOUT);
            }
            if Instant::now() >= deadline {
                return Ok(());
            }
        }
    }

    /// Polls the sockets for up to `remaining`, and returns the indices of the readable ones.
    fn poll_readable(&self, remaining: Duration) -> io::Result<Vec<usize>> {
        let sockets = self.sockets.iter().map(|(socket, _)| socket.as_fd());
        let mut polled: Vec<PollFd<'_>> = sockets
            .map(|fd| PollFd::new(fd, PollFlags::POLLIN))
            .collect();
        // Round up to whole milliseconds and cap at one second. The caller loops until its
        // deadline.
        let remaining = remaining.as_micros().div_ceil(1000).min(1000) as u16;
        poll(&mut polled, PollTimeout::from(remaining))?;
        let ready = polled.iter().enumerate();
        Ok(ready
            .filter(|(_, fd)| fd.any().unwrap_or(false))
            .map(|(index, _)| index)
            .collect())
    }

    /// Reads all pending datagrams from a socket. Returns whether one of them was a probe reply.
    fn drain_socket(&self, index: usize, received_at: Duration) -> bool {
        let mut buffer = [0; 512];
        let mut answered = false;
        loop {
            match self.sockets[index].0.recv(&mut buffer) {
                Ok(length) => answered |= self.record_reply(&buffer[..length], received_at),
                // Ignore ICMP port-unreachable errors, because a reply may still be queued.
                Err(error) if error.kind() != ErrorKind::WouldBlock => {}
                Err(_) => return answered,
            }
        }
    }

    fn record_reply(&self, reply: &[u8], received_at: Duration) -> bool {
        let Some((pod, number)) = parse_reply(reply) else {
            return false;
        };
        if let Some(probe) = self.shared.lock_results().0.get_mut(number)
            && probe.reply.is_none()
        {
            probe.reply = Some((received_at, pod.to_owned()));
        }
        true
    }

    fn has_pending_probes(&self) -> bool {
        let since = self.start_time.elapsed().saturating_sub(REPLY_TIMEOUT);
        let requests = self.shared.lock_results();
        let recent = requests
            .0
            .iter()
            .rev()
            .take_while(|probe| probe.sent_at >= since);
        recent.into_iter().any(|probe| probe.reply.is_none())
    }
}

/// Binds a UDP socket to the next free port in `SOURCE_PORTS`.
fn bind_next_port() -> io::Result<UdpSocket> {
    loop {
        let offset = NEXT_PORT.fetch_add(1, Ordering::Relaxed) % SOURCE_PORTS.len() as u32;
        let port = (SOURCE_PORTS.start + offset) as u16;
        match UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port)) {
            Err(error) if error.kind() == ErrorKind::AddrInUse => {}
            bound => return bound,
        }
    }
}

/// Parses a probe reply into the pod's name and the probe's sequence number.
fn parse_reply(reply: &[u8]) -> Option<(&str, usize)> {
    let (pod, request) = std::str::from_utf8(reply).ok()?.split_once('\n')?;
    Some((pod, request.strip_prefix(PROBE_PREFIX)?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probe_reply_parses_into_pod_and_sequence_number_unless_malformed() {
        assert_eq!(parse_reply(b"web-1\nprobe 17"), Some(("web-1", 17)));
        assert_eq!(parse_reply(b"web-1"), None);
        assert_eq!(parse_reply(b"web-1\nprobe x"), None);
    }
}
