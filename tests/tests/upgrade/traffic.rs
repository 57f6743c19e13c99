//! Generates client traffic that detects failures of busy, idle and new connections.

use std::{
    io::{self, Read, Write},
    net::{Ipv4Addr, SocketAddr},
    sync::atomic::{AtomicU16, Ordering},
    thread::sleep,
    time::Duration,
};

use naru_lab::{BackgroundTask, NetNs, Protocol};
use socket2::{Domain, Socket, Type};

use crate::testbed::wait_for;

/// The number of busy connections to each target, and also the number of idle ones. It is a
/// multiple of the pod count, so that round robin reaches every pod.
const CONNECTIONS_PER_TARGET: usize = 12;
const TIMEOUT: Duration = Duration::from_secs(5);
const ROUND_INTERVAL: Duration = Duration::from_millis(200);

/// The next client port below 32768. Such a port always gets a flow entry, so half of the
/// connections use them. The lab reserves the ports from 20000 up, so no other connection uses
/// them.
static NEXT_LOW_PORT: AtomicU16 = AtomicU16::new(20_000);

/// A named destination of test traffic: a VIP, a node port or a pod address.
#[derive(Clone, Debug)]
pub struct Target {
    pub name: String,
    pub address: SocketAddr,
    pub protocol: Protocol,
}

impl Target {
    /// Sends one request on a new connection, from the calling thread's network namespace.
    pub fn send_request(&self) -> io::Result<()> {
        self.connect(0).map(drop)
    }

    fn connect(&self, port: u16) -> io::Result<Connection> {
        let kind = match self.protocol {
            Protocol::Udp => Type::DGRAM,
            _ => Type::STREAM,
        };
        let socket = Socket::new(Domain::IPV4, kind, None)?;
        socket.bind(&SocketAddr::from((Ipv4Addr::UNSPECIFIED, port)).into())?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        socket.connect_timeout(&self.address.into(), TIMEOUT)?;
        let mut connection = Connection {
            target: self.clone(),
            socket,
            pod: String::new(),
        };
        connection.pod = connection.request_pod_name()?;
        Ok(connection)
    }
}

struct Connection {
    target: Target,
    socket: Socket,
    /// The pod that answered the first request. It must answer all later requests too.
    pod: String,
}

impl Connection {
    fn request_pod_name(&mut self) -> io::Result<String> {
        let request = b"GET / HTTP/1.1\r\nHost: lab\r\n\r\n";
        self.socket.write_all(request)?;
        let (mut answer, mut buffer) = (String::new(), [0; 512]);
        loop {
            let length = self.socket.read(&mut buffer)?;
            if length == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            answer += &String::from_utf8_lossy(&buffer[..length]);
            if self.target.protocol == Protocol::Udp {
                return Ok(answer);
            }
            let body = answer.split_once("\r\n\r\n").map(|(_, body)| body);
            if let Some(pod) = body.and_then(|body| body.strip_suffix('\n')) {
                return Ok(pod.to_owned());
            }
        }
    }
}

/// Sends a request on each connection. Removes the broken connections, and returns a description of
/// each.
fn check_connections(connections: &mut Vec<Connection>, kind: &str) -> Vec<String> {
    let mut faults = Vec::new();
    connections.retain_mut(|connection| {
        let fault = match connection.request_pod_name() {
            Ok(pod) if pod == connection.pod => return true,
            Ok(pod) => format!("answered by {pod}"),
            Err(error) => error.to_string(),
        };
        let Connection { target, pod, .. } = &connection;
        let client = connection.socket.local_addr().unwrap().as_socket().unwrap();
        faults.push(format!(
            "{}: {kind} connection from {client} to {pod}: {fault}",
            target.name
        ));
        false
    });
    faults
}

#[derive(Clone, Default)]
struct TrafficProgress {
    rounds: u64,
    faults: Vec<String>,
}

/// Open client connections and a background thread that sends requests until this value is dropped.
pub struct Traffic {
    idle: Vec<Connection>,
    busy: BackgroundTask<TrafficProgress>,
    /// The number of failures in `busy` that earlier assertions have already checked.
    checked_faults: usize,
}

impl Traffic {
    /// Opens busy and idle connections to each target. Starts sending requests on the busy
    /// connections and on new connections.
    pub fn start(client: &NetNs, targets: &[Target]) -> Self {
        let open = || {
            let mut connections = Vec::new();
            for target in targets {
                for number in 0..CONNECTIONS_PER_TARGET {
                    let port = match number < CONNECTIONS_PER_TARGET / 2 {
                        true => NEXT_LOW_PORT.fetch_add(1, Ordering::Relaxed),
                        false => 0,
                    };
                    let connection = target.connect(port);
                    connections
                        .push(connection.unwrap_or_else(|error| panic!("{target:?}: {error}")));
                }
            }
            connections
        };
        let (mut busy, mut idle) = client.run_inside(|| (open(), open())).unwrap();
        // Drop the idle UDP sockets, because their flow entries would expire.
        idle.retain(|connection| connection.target.protocol == Protocol::Tcp);
        let targets = targets.to_vec();
        let busy = BackgroundTask::spawn(client, TrafficProgress::default(), move |progress| {
            while !progress.is_stop_requested() {
                let mut faults = check_connections(&mut busy, "busy");
                for target in &targets {
                    let error = target.send_request().err();
                    faults.extend(
                        error.map(|error| format!("{}: new connection: {error}", target.name)),
                    );
                }
                let mut progress = progress.lock_results();
                progress.faults.extend(faults);
                progress.rounds += 1;
                drop(progress);
                sleep(ROUND_INTERVAL);
            }
            Ok(())
        });
        Self {
            idle,
            busy,
            checked_faults: 0,
        }
    }

    /// Asserts that no request has failed since the last call, and that every connection still
    /// reaches its original pod.
    #[track_caller]
    pub fn assert_no_broken_connections(&mut self, step: &str) {
        let min_rounds = self.busy.snapshot().rounds + 5;
        let mut faults = wait_for("more requests are sent", || {
            let TrafficProgress { rounds, faults } = self.busy.snapshot();
            (rounds >= min_rounds).then_some(faults).ok_or(rounds)
        });
        let already_checked = std::mem::replace(&mut self.checked_faults, faults.len());
        faults.drain(..already_checked);
        faults.extend(check_connections(&mut self.idle, "idle"));
        assert!(
            faults.is_empty(),
            "{step}, after {min_rounds} rounds: {faults:#?}"
        );
    }
}
