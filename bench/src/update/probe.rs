//! Requests one after the other, to see when another pod begins to answer.

use std::{
    io::ErrorKind,
    net::{Ipv4Addr, SocketAddr, UdpSocket},
    rc::Rc,
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};
use naru_lab::MARK;

/// How often the client asks.
const PERIOD: Duration = Duration::from_micros(200);
/// How long an answer is waited for; what comes later is lost.
const PATIENCE: Duration = Duration::from_millis(200);
/// How long a change may take at all.
const LONGEST: Duration = Duration::from_secs(60);

/// Where requests come from.
#[derive(Debug)]
pub(super) enum From {
    /// Each from a port of its own: a new flow every time.
    Fresh,
    /// All from one: a flow that goes on.
    One(Rc<UdpSocket>),
}

/// Asks an address over UDP, from the namespace that the calling thread is in.
#[derive(Debug)]
pub(super) struct Prober {
    to: SocketAddr,
    from: From,
    /// How many requests were sent, which is also the number of the last one.
    sent: u64,
    /// Requests that are not answered yet: the number, when it was sent, and from where.
    waiting: Vec<(u64, Instant, Rc<UdpSocket>)>,
    lost: u64,
    /// The newest request that was answered, and the pod's name or the address that it was asked at.
    newest: (u64, String),
}

// === impl Prober ===

impl Prober {
    pub(super) fn new(to: SocketAddr, from: From) -> Self {
        Self {
            to,
            from,
            sent: 0,
            waiting: Vec::new(),
            lost: 0,
            newest: (0, String::new()),
        }
    }

    /// The pod that gave the newest answer.
    pub(super) fn pod(&self) -> &str {
        &self.newest.1
    }

    /// Goes on asking until the newest answer is from a pod of which this is true; gives when that
    /// was.
    pub(super) fn until(&mut self, is_wanted: impl Fn(&str) -> bool) -> Result<Instant> {
        let began = Instant::now();
        while began.elapsed() < LONGEST {
            self.ask()?;
            if self.newest.0 > 0 && is_wanted(self.pod()) {
                return Ok(Instant::now());
            }
        }
        bail!("nobody else answers after {} s", LONGEST.as_secs())
    }

    /// Goes on asking for a while: not in step with anything that the agent does at regular times.
    pub(super) fn rest(&mut self) -> Result<()> {
        let began = Instant::now();
        let long = Duration::from_micros(fastrand::u64(50_000..100_000));
        while began.elapsed() < long {
            self.ask()?;
        }
        Ok(())
    }

    /// Waits for the last answers; gives how many requests were never answered.
    pub(super) fn finish(mut self) -> u64 {
        while !self.waiting.is_empty() {
            sleep(PERIOD);
            self.receive();
        }
        self.lost
    }

    /// Sends at its pace whether answers come or not: a lost one holds nobody up.
    fn ask(&mut self) -> Result<()> {
        let began = Instant::now();
        let socket = match &self.from {
            From::Fresh => connect(self.to)?,
            From::One(socket) => Rc::clone(socket),
        };
        self.sent += 1;
        // What cannot be sent is lost: no route, or the error that an earlier one met.
        let _ = socket.send(format!("{MARK}{}", self.sent).as_bytes());
        self.waiting.push((self.sent, began, socket));
        sleep(PERIOD.saturating_sub(began.elapsed()));
        self.receive();
        Ok(())
    }

    fn receive(&mut self) {
        let sockets = self.waiting.iter().map(|(.., socket)| socket);
        for (number, pod) in sockets.flat_map(|it| answers(it)).collect::<Vec<_>>() {
            self.waiting.retain(|(waiting, ..)| *waiting != number);
            // One that comes late tells of the past.
            if number > self.newest.0 {
                self.newest = (number, pod);
            }
        }
        let waiting = self.waiting.len();
        self.waiting
            .retain(|(_, sent, _)| sent.elapsed() < PATIENCE);
        self.lost += (waiting - self.waiting.len()) as u64;
    }
}

/// A socket of this namespace, to which answers come from nowhere else.
pub(super) fn connect(to: SocketAddr) -> Result<Rc<UdpSocket>> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).context("a socket")?;
    socket.set_nonblocking(true)?;
    socket.connect(to)?;
    Ok(Rc::new(socket))
}

/// All that has come to a socket: the number of each request, and the pod that answers it.
fn answers(socket: &UdpSocket) -> Vec<(u64, String)> {
    let mut answers = Vec::new();
    let mut buffer = [0; 512];
    loop {
        match socket.recv(&mut buffer) {
            Ok(length) => answers.extend(parse(&buffer[..length])),
            // The report of an unreachable port; who asks may still be answered.
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => {}
            Err(_) => return answers,
        }
    }
}

fn parse(answer: &[u8]) -> Option<(u64, String)> {
    let (pod, request) = std::str::from_utf8(answer).ok()?.split_once('\n')?;
    Some((request.strip_prefix(MARK)?.parse().ok()?, pod.to_owned()))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn another_pod_is_seen_by_its_first_answer_and_silence_is_lost() {
        let server = UdpSocket::bind("127.0.0.1:0").unwrap();
        let to = server.local_addr().unwrap();
        let (seen, has_seen) = std::sync::mpsc::channel();
        let serving = std::thread::spawn(move || {
            for pod in ["a", "a", "", "b"] {
                // Of answers that come together, the prober sees only the newest.
                if pod == "b" {
                    has_seen.recv().unwrap();
                }
                let mut buffer = [0; 64];
                let (length, client) = server.recv_from(&mut buffer).unwrap();
                let answer = [pod.as_bytes(), b"\n", &buffer[..length]].concat();
                if !pod.is_empty() {
                    server.send_to(&answer, client).unwrap();
                }
            }
        });
        let mut prober = Prober::new(to, From::One(connect(to).unwrap()));
        prober.until(|pod| pod == "a").unwrap();
        seen.send(()).unwrap();
        prober.until(|pod| pod != "a").unwrap();
        assert_eq!((prober.pod(), prober.newest.0), ("b", 4));
        serving.join().unwrap();
        assert!(prober.finish() >= 1);
    }
}
