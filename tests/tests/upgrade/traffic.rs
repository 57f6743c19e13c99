//! Client traffic that notices every broken connection: busy ones, idle ones, and new ones.

use std::{
    io::{self, Read, Write},
    net::{Ipv4Addr, SocketAddr},
    sync::atomic::{AtomicU16, Ordering},
    thread::sleep,
    time::Duration,
};

use naru_lab::{Background, NetNs, Protocol};
use socket2::{Domain, Socket, Type};

use crate::testbed::wait_for;

/// The number of busy connections to each target, and of idle ones. A multiple of the pods, so that
/// round robin reaches each.
const CONNECTIONS: usize = 12;
const TIMEOUT: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(200);

/// Naru always keeps a flow entry for client ports below 32768, so half of the connections use them.
/// The lab reserves the ports from 20000 on, so that no other connection has one.
static NEXT_LOW_PORT: AtomicU16 = AtomicU16::new(20_000);

/// An address that clients use.
#[derive(Clone, Debug)]
pub struct Target {
    pub name: String,
    pub address: SocketAddr,
    pub protocol: Protocol,
}

impl Target {
    /// Sends one request on a new connection, from the thread's namespace.
    pub fn request(&self) -> io::Result<()> {
        self.connect(0).map(drop)
    }

    fn connect(&self, port: u16) -> io::Result<Connection> {
        let kind = match self.protocol {
            Protocol::Udp => Type::DGRAM,
            _ => Type::STREAM,
        };
        let socket = Socket::new(Domain::IPV4, kind, None)?;
        if port != 0 {
            socket.bind(&SocketAddr::from((Ipv4Addr::UNSPECIFIED, port)).into())?;
        }
        socket.set_read_timeout(Some(TIMEOUT))?;
        socket.connect_timeout(&self.address.into(), TIMEOUT)?;
        let mut connection = Connection {
            target: self.clone(),
            socket,
            pod: String::new(),
        };
        connection.pod = connection.ask_pod_name()?;
        Ok(connection)
    }
}

struct Connection {
    target: Target,
    socket: Socket,
    /// The pod that answered first.
    pod: String,
}

impl Connection {
    fn ask_pod_name(&mut self) -> io::Result<String> {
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

/// Sends a request on each connection. Removes the broken ones, and describes them.
fn check(connections: &mut Vec<Connection>, kind: &str) -> Vec<String> {
    let mut faults = Vec::new();
    connections.retain_mut(|connection| {
        let fault = match connection.ask_pod_name() {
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
struct Progress {
    rounds: u64,
    faults: Vec<String>,
}

/// Runs until it is dropped.
pub struct Traffic {
    idle: Vec<Connection>,
    busy: Background<Progress>,
    /// The number of faults of `busy` that earlier steps have judged.
    judged: usize,
}

impl Traffic {
    /// Opens the connections, and starts requests on the busy ones and on new ones.
    pub fn start(client: &NetNs, targets: &[Target]) -> Self {
        let open = || {
            let mut connections = Vec::new();
            for target in targets {
                for number in 0..CONNECTIONS {
                    let port = match number < CONNECTIONS / 2 {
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
        let (mut busy, mut idle) = client.enter(|| (open(), open())).unwrap();
        // The entry of an idle UDP flow expires.
        idle.retain(|connection| connection.target.protocol == Protocol::Tcp);
        let targets = targets.to_vec();
        let busy = Background::run(client, Progress::default(), move |progress| {
            while !progress.is_stopped() {
                let mut faults = check(&mut busy, "busy");
                for target in &targets {
                    let error = target.request().err();
                    faults.extend(
                        error.map(|error| format!("{}: new connection: {error}", target.name)),
                    );
                }
                let mut progress = progress.lock();
                progress.faults.extend(faults);
                progress.rounds += 1;
                drop(progress);
                sleep(PAUSE);
            }
            Ok(())
        });
        Self {
            idle,
            busy,
            judged: 0,
        }
    }

    /// Asserts that no request has failed since the last call, and that every connection still reaches
    /// its pod. Busy connections to the `excused` targets may have been reset.
    #[track_caller]
    pub fn assert_unbroken(&mut self, step: &str, excused: &[&str]) {
        let enough = self.busy.so_far().rounds + 5;
        let mut faults = wait_for("more requests are sent", || {
            let Progress { rounds, faults } = self.busy.so_far();
            (rounds >= enough).then_some(faults).ok_or(rounds)
        });
        let judged = std::mem::replace(&mut self.judged, faults.len());
        faults.drain(..judged);
        faults.retain(|fault| {
            let is_busy = |name: &&str| fault.starts_with(&format!("{name}: busy connection"));
            !(fault.contains("reset by peer") && excused.iter().any(is_busy))
        });
        faults.extend(check(&mut self.idle, "idle"));
        assert!(
            faults.is_empty(),
            "{step}, after {enough} rounds: {faults:#?}"
        );
    }
}
