//! A client of a scenario. It only records what happens; the test judges.

use std::{
    collections::BTreeSet,
    io::{self, ErrorKind, Read, Write},
    net::{Shutdown, SocketAddr, TcpStream, UdpSocket},
    path::Path,
    sync::atomic::{AtomicUsize, Ordering},
    thread::{self, Scope, sleep},
    time::{Duration, Instant},
};

use socket2::{Domain, Socket, Type};

use super::{
    BUSY_TIME, CHUNK_INTERVAL, CHUNK_LEN, CLIENT_DSCP, Greeting, Phase, REQUEST_TIMEOUT, Record,
    Request, Stream, build_chunk, now,
};
use crate::scenario::{Scenario, Value};

const REQUEST_INTERVAL: Duration = Duration::from_millis(125);
/// The interval at which further connections of [`Value::Chat`] open.
const CHAT_OPEN_INTERVAL: Duration = Duration::from_millis(300);
/// The interval between two messages of a chat or a UDP flow.
const MESSAGE_INTERVAL: Duration = Duration::from_millis(200);
const BUSY_INTERVAL: Duration = Duration::from_millis(5);
/// The interval at which a UDP query is repeated, as TCP repeats a SYN.
const QUERY_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The number of connections with which a client tries to reach every backend.
const MAX_STREAM_ATTEMPTS: usize = 12;
/// Pauses below this length are not recorded.
const MIN_PAUSE: Duration = Duration::from_secs(1);

struct Client<'a> {
    dir: &'a Path,
    frontend: SocketAddr,
    backend_count: usize,
    /// Whether a UDP query is repeated from a new socket.
    sends_one_query_per_socket: bool,
    next_id: AtomicUsize,
}

enum Connection {
    Tcp(TcpStream),
    Udp(UdpSocket),
}

/// Sends the traffic of `scenario` and prints [`Record`]s, until the process is killed.
pub fn run_client(dir: &Path, scenario: Scenario) {
    let client = &Client {
        dir,
        frontend: scenario.frontend(),
        backend_count: scenario.backends().len(),
        sends_one_query_per_socket: scenario.has(Value::OneQuery),
        next_id: AtomicUsize::new(0),
    };
    thread::scope(|scope| {
        for protocol in scenario.values().in_dimension_of(Value::Tcp) {
            scope.spawn(move || {
                for number in 0..=usize::MAX {
                    scope.spawn(move || client.send_request(protocol, number));
                    sleep(add_jitter(REQUEST_INTERVAL));
                }
            });
        }
        Phase::Streams.wait(dir);
        for traffic in scenario.values().in_dimension_of(Value::Chat) {
            scope.spawn(move || client.open_stream_to_each_backend(scope, traffic));
        }
        while scenario.has(Value::Chat) && !Phase::Finish.has_begun(dir) {
            scope.spawn(|| {
                let opened = client.open_stream(Value::Chat);
                opened.map(|(connection, stream)| client.run_stream(&connection, stream))
            });
            sleep(add_jitter(CHAT_OPEN_INTERVAL));
        }
    });
}

/// Returns a random time whose mean is `interval`. Two clients with one fixed interval would take
/// turns at a node's round robin, and each would reach only one of two backends.
fn add_jitter(interval: Duration) -> Duration {
    interval.mul_f64(0.5 + fastrand::f64())
}

impl Client<'_> {
    fn send_request(&self, protocol: Value, number: usize) {
        let started_at = now();
        let result = Connection::open(self, protocol);
        print_record(&Record::Request(Request {
            protocol,
            number,
            started_at,
            ended_at: now(),
            result: result
                .map(|(_, local, greeting)| (local, greeting))
                .map_err(|error| error.to_string()),
        }));
    }

    /// Keeps one stream to each backend that a few attempts reach.
    fn open_stream_to_each_backend<'a>(&'a self, scope: &'a Scope<'a, '_>, traffic: Value) {
        let mut reached = BTreeSet::new();
        for _ in 0..MAX_STREAM_ATTEMPTS {
            if let Ok((connection, stream)) = self.open_stream(traffic)
                && reached.insert(stream.greeting.backend.clone())
            {
                scope.spawn(move || self.run_stream(&connection, stream));
            }
            if reached.len() == self.backend_count {
                return;
            }
        }
    }

    fn open_stream(&self, traffic: Value) -> io::Result<(Connection, Stream)> {
        let opened_at = now();
        let (connection, local, greeting) = Connection::open(self, traffic)?;
        let stream = Stream {
            id: self.next_id.fetch_add(1, Ordering::Relaxed),
            traffic,
            opened_at,
            local,
            greeting,
            longest_pause: None,
            moved: None,
            end: None,
        };
        Ok((connection, stream))
    }

    fn run_stream(&self, connection: &Connection, mut stream: Stream) {
        stream.print();
        let result = match (connection, stream.traffic) {
            (Connection::Udp(socket), _) => self.run_udp_flow(socket, &mut stream),
            (Connection::Tcp(socket), Value::Chat) => {
                self.exchange(socket, &mut stream, b"?", MESSAGE_INTERVAL)
            }
            (Connection::Tcp(socket), Value::Upload) => {
                self.exchange(socket, &mut stream, &build_chunk(), CHUNK_INTERVAL)
            }
            (Connection::Tcp(socket), Value::Download) => self.download(socket, &mut stream),
            (Connection::Tcp(socket), traffic) => wait_for_server(socket, traffic),
        };
        stream.end = Some((now(), result.err().map(|error| error.to_string())));
        stream.print();
    }

    /// Sends `message` again and again, until one from the last phase is acknowledged.
    fn exchange(
        &self,
        mut socket: &TcpStream,
        stream: &mut Stream,
        message: &[u8],
        interval: Duration,
    ) -> io::Result<()> {
        loop {
            let (sent_at, is_last) = (now(), Phase::Finish.has_begun(self.dir));
            socket.write_all(message)?;
            read_acknowledgement(socket)?;
            stream.record_answer(sent_at);
            if is_last {
                return Ok(());
            }
            sleep(interval);
        }
    }

    fn download(&self, mut socket: &TcpStream, stream: &mut Stream) -> io::Result<()> {
        let (expected, mut chunk) = (build_chunk(), vec![0; CHUNK_LEN]);
        loop {
            let due_at = now();
            if socket.peek(&mut [0])? == 0 && Phase::Finish.has_begun(self.dir) {
                return Ok(());
            }
            socket.read_exact(&mut chunk)?;
            if chunk != expected {
                return Err(io::Error::other("the data is damaged"));
            }
            stream.record_answer(due_at);
        }
    }

    fn run_udp_flow(&self, socket: &UdpSocket, stream: &mut Stream) -> io::Result<()> {
        socket.set_read_timeout(Some(MESSAGE_INTERVAL))?;
        let mut due_at = now();
        loop {
            let is_last = Phase::Finish.has_begun(self.dir);
            // An ICMP error does not end a UDP flow, so it counts as a missing answer.
            if let Ok(greeting) = send_query(socket) {
                stream.record_answer(due_at);
                if greeting.backend != stream.greeting.backend && stream.moved.is_none() {
                    stream.moved = Some((now(), greeting.backend));
                    stream.print();
                }
                if is_last {
                    return Ok(());
                }
                due_at = now() + MESSAGE_INTERVAL;
            }
            sleep(MESSAGE_INTERVAL);
        }
    }
}

/// Goes idle or closes the sending side, and waits until the server speaks in the last phase.
fn wait_for_server(mut socket: &TcpStream, traffic: Value) -> io::Result<()> {
    if traffic == Value::HalfClosed {
        socket.shutdown(Shutdown::Write)?;
    } else {
        let start = Instant::now();
        while start.elapsed() < BUSY_TIME {
            socket.write_all(b"?")?;
            read_acknowledgement(socket)?;
            sleep(BUSY_INTERVAL);
        }
        socket.write_all(b".")?;
    }
    read_acknowledgement(socket)
}

fn read_acknowledgement(mut socket: &TcpStream) -> io::Result<()> {
    let mut byte = [0];
    socket.read_exact(&mut byte)?;
    match &byte {
        b"+" => Ok(()),
        _ => Err(io::Error::other("the data is damaged")),
    }
}

fn send_query(socket: &UdpSocket) -> io::Result<Greeting> {
    let mut reply = [0; 128];
    socket.send(b"a query of some length")?;
    let length = socket.recv(&mut reply)?;
    String::from_utf8_lossy(&reply[..length]).parse()
}

fn open_query_socket(frontend: SocketAddr) -> io::Result<UdpSocket> {
    let socket = UdpSocket::from(open_marked_socket(frontend, Type::DGRAM)?);
    socket.connect(frontend)?;
    socket.set_read_timeout(Some(QUERY_RETRY_INTERVAL))?;
    Ok(socket)
}

fn open_marked_socket(frontend: SocketAddr, kind: Type) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(frontend), kind, None)?;
    let traffic_class = u32::from(CLIENT_DSCP) << 2;
    match frontend {
        SocketAddr::V4(_) => socket.set_tos_v4(traffic_class)?,
        SocketAddr::V6(_) => socket.set_tclass_v6(traffic_class)?,
    }
    Ok(socket)
}

fn print_record(record: &Record) {
    match serde_json::to_string(record) {
        Ok(line) => println!("{line}"),
        Err(error) => eprintln!("{error}"),
    }
}

// === impl Connection ===

impl Connection {
    /// Connects for a kind of traffic, and returns the local address and the server's greeting.
    fn open(client: &Client<'_>, traffic: Value) -> io::Result<(Self, SocketAddr, Greeting)> {
        let (start, frontend) = (Instant::now(), client.frontend);
        if matches!(traffic, Value::Udp | Value::UdpFlow) {
            let mut socket = open_query_socket(frontend)?;
            let greeting = loop {
                match send_query(&socket) {
                    Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                    answered => break answered?,
                }
                if start.elapsed() + QUERY_RETRY_INTERVAL > REQUEST_TIMEOUT {
                    return Err(ErrorKind::TimedOut.into());
                }
                if client.sends_one_query_per_socket {
                    socket = open_query_socket(frontend)?;
                }
            };
            let local = socket.local_addr()?;
            return Ok((Self::Udp(socket), local, greeting));
        }
        let socket = open_marked_socket(frontend, Type::STREAM)?;
        socket.connect_timeout(&frontend.into(), REQUEST_TIMEOUT)?;
        let mut socket = TcpStream::from(socket);
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(REQUEST_TIMEOUT))?;
        socket.write_all(format!("{traffic}\n").as_bytes())?;
        // The greeting is read byte by byte, so that no data behind it is lost in a buffer.
        let (mut line, mut byte) = (String::new(), [0]);
        while !line.ends_with('\n') {
            socket
                .read_exact(&mut byte)
                .map_err(|error| match error.kind() {
                    ErrorKind::WouldBlock => io::Error::other("no data after the handshake"),
                    _ => error,
                })?;
            line.push(byte[0].into());
        }
        socket.set_read_timeout(None)?;
        let local = socket.local_addr()?;
        Ok((Self::Tcp(socket), local, line.parse()?))
    }
}

// === impl Stream ===

impl Stream {
    /// Records that an answer has arrived, which has been due since `due_at`.
    fn record_answer(&mut self, due_at: Duration) {
        let longest = self.longest_pause.map_or(MIN_PAUSE, |(from, to)| to - from);
        if now().saturating_sub(due_at) > longest {
            self.longest_pause = Some((due_at, now()));
            self.print();
        }
    }

    fn print(&self) {
        print_record(&Record::Stream(self.clone()));
    }
}
