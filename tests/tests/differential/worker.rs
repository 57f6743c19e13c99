//! The process that runs the servers and clients of one machine. It is this test program again,
//! because a socket belongs to the cgroup of the process that creates it.
//!
//! Each line on stdin is a JSON list of [`Task`]s, which run concurrently. The line on stdout has
//! their outcomes in the same order.

use std::{
    collections::BTreeMap,
    io::{self, ErrorKind},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    pin::pin,
    sync::{
        Mutex,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use serde::{Deserialize, Serialize};
use socket2::{Domain, Socket, Type};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Interest},
    net::{TcpListener, TcpSocket, TcpStream, UdpSocket},
    sync::Semaphore,
    time::{sleep, timeout},
};

use crate::{
    machine::{FAMILIES, Machine},
    service::{FIRST_TARGET_PORT, SENTINEL_TARGET_PORT},
};

/// The environment variable that makes this program a worker. Its value is the machine, as JSON.
pub(crate) const MACHINE_VARIABLE: &str = "NARU_DIFFERENTIAL_MACHINE";
/// The time after which a request counts as unanswered. It includes a retransmitted SYN, because
/// Linux ignores an ICMP error that arrives while `connect` still holds the socket.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(2500);
/// The time after which a request no longer delays others, because it has probably been dropped.
const PACING_TIMEOUT: Duration = Duration::from_millis(40);
const LARGE_MESSAGE_LEN: usize = 3000;

/// Limits the requests in flight, so that queues stay short compared with [`REQUEST_TIMEOUT`].
static PACING: Semaphore = Semaphore::const_new(6);
/// The sockets that each probe keeps open, by the endpoint that answered on them.
static OPEN_SOCKETS: Mutex<BTreeMap<usize, BTreeMap<Machine, Client>>> =
    Mutex::new(BTreeMap::new());

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum SocketKind {
    Tcp,
    ConnectedUdp,
    UnconnectedUdp,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Target {
    pub(crate) address: SocketAddr,
    pub(crate) socket_kind: SocketKind,
    pub(crate) is_large: bool,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Task {
    /// Sends `count` requests, each from a new socket, and stops at the first failure. With
    /// `keep_as`, one socket per endpoint stays open under that key.
    Sample {
        target: Target,
        count: usize,
        keep_as: Option<usize>,
    },
    /// Sends another request on each socket that is open under this key, and closes it.
    Resume(usize),
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Answer {
    pub(crate) endpoint: Machine,
    pub(crate) target_port: u16,
    /// The source address that the server saw.
    pub(crate) source: IpAddr,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Failure {
    Refused,
    Reset,
    Timeout,
    /// A firewall rule of the client's own machine made the send fail with `EPERM`.
    NotPermitted,
    /// The peer or the sender of the answer is not the address that the client asked.
    WrongPeer,
    Other(String),
}

/// The result of one request.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Outcome {
    /// For [`Task::Resume`], the endpoint that had answered on the socket before.
    pub(crate) previous_endpoint: Option<Machine>,
    pub(crate) result: Result<Answer, Failure>,
}

struct Client {
    target: Target,
    socket: ClientSocket,
}

enum ClientSocket {
    Tcp(BufReader<TcpStream>),
    Udp(UdpSocket),
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            ErrorKind::ConnectionRefused => Self::Refused,
            ErrorKind::ConnectionReset | ErrorKind::BrokenPipe => Self::Reset,
            ErrorKind::PermissionDenied => Self::NotPermitted,
            _ => Self::Other(error.to_string()),
        }
    }
}

/// Starts the servers, and runs tasks until stdin ends.
pub(crate) fn run_worker(machine: Machine) {
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    let runtime = runtime.worker_threads(1).enable_all().build().unwrap();
    let mut lines = io::stdin().lines().peekable();
    // The first line arrives after this process has been moved to its cgroup.
    if lines.peek().is_some() && machine != Machine::Outside {
        runtime.block_on(start_servers(machine));
    }
    for line in lines {
        let tasks: Vec<Task> = serde_json::from_str(&line.unwrap()).unwrap();
        let handles = tasks.into_iter().map(|task| runtime.spawn(run_task(task)));
        let handles: Vec<_> = handles.collect();
        let outcomes = handles.into_iter().map(|handle| runtime.block_on(handle));
        let outcomes: Vec<Vec<Outcome>> = outcomes.map(Result::unwrap).collect();
        println!("{}", serde_json::to_string(&outcomes).unwrap());
    }
}

async fn start_servers(machine: Machine) {
    for target_port in FIRST_TARGET_PORT..=SENTINEL_TARGET_PORT {
        // An answer is at least as long as its request.
        let build_answer = move |client: SocketAddr, len: usize| {
            let answer = Answer {
                endpoint: machine,
                target_port,
                source: client.ip(),
            };
            format!("{:len$}\n", serde_json::to_string(&answer).unwrap())
        };
        for family in FAMILIES {
            let address = (machine.address(family), target_port);
            let listener = TcpListener::bind(address).await.unwrap();
            tokio::spawn(async move {
                loop {
                    let (stream, client) = listener.accept().await.unwrap();
                    tokio::spawn(async move {
                        let mut lines = BufReader::new(stream).lines();
                        while let Some(request) = lines.next_line().await? {
                            let answer = build_answer(client, request.len());
                            lines.get_mut().write_all(answer.as_bytes()).await?;
                        }
                        io::Result::Ok(())
                    });
                }
            });
            let socket = UdpSocket::bind(address).await.unwrap();
            tokio::spawn(async move {
                let mut request = vec![0; LARGE_MESSAGE_LEN];
                loop {
                    let (len, client) = socket.recv_from(&mut request).await.unwrap();
                    let answer = build_answer(client, len);
                    if let Err(error) = socket.send_to(answer.as_bytes(), client).await {
                        eprintln!("{machine:?} cannot answer {client}: {error}");
                    }
                }
            });
        }
    }
}

async fn run_task(task: Task) -> Vec<Outcome> {
    match task {
        Task::Sample {
            target,
            count,
            keep_as,
        } => sample_target(target, count, keep_as).await,
        Task::Resume(key) => resume_sockets(key).await,
    }
}

async fn sample_target(target: Target, count: usize, keep_as: Option<usize>) -> Vec<Outcome> {
    let mut outcomes = Vec::new();
    for _ in 0..count {
        // Probes that take turns in lockstep would each see only a part of a round robin.
        sleep(Duration::from_millis(fastrand::u64(..3))).await;
        let result = pace_request(async {
            let mut client = Client::open_socket(target).await?;
            let answer = client.exchange_messages().await?;
            if let Some(key) = keep_as {
                let mut open_sockets = OPEN_SOCKETS.lock().unwrap();
                let sockets = open_sockets.entry(key).or_default();
                sockets.entry(answer.endpoint).or_insert(client);
            }
            Ok(answer)
        });
        let result = result.await;
        let has_failed = result.is_err();
        outcomes.push(Outcome {
            previous_endpoint: None,
            result,
        });
        if has_failed {
            break;
        }
    }
    outcomes
}

async fn resume_sockets(key: usize) -> Vec<Outcome> {
    let sockets = OPEN_SOCKETS.lock().unwrap().remove(&key);
    let handles = sockets.into_iter().flatten().map(|(endpoint, mut client)| {
        tokio::spawn(async move {
            Outcome {
                previous_endpoint: Some(endpoint),
                result: pace_request(client.exchange_messages()).await,
            }
        })
    });
    let mut outcomes = Vec::new();
    for handle in handles.collect::<Vec<_>>() {
        outcomes.push(handle.await.unwrap());
    }
    outcomes
}

/// Runs a request once few others are in flight, and gives up after [`REQUEST_TIMEOUT`].
async fn pace_request(
    request: impl Future<Output = Result<Answer, Failure>>,
) -> Result<Answer, Failure> {
    let mut request = pin!(request);
    let permit = PACING.acquire().await.unwrap();
    if let Ok(result) = timeout(PACING_TIMEOUT, &mut request).await {
        return result;
    }
    drop(permit);
    let result = timeout(REQUEST_TIMEOUT, request).await;
    result.unwrap_or(Err(Failure::Timeout))
}

// === impl Client ===

impl Client {
    async fn open_socket(target: Target) -> io::Result<Self> {
        let socket = bind_next_port(target)?;
        let socket = if target.socket_kind == SocketKind::Tcp {
            let socket = TcpSocket::from_std_stream(socket.into());
            ClientSocket::Tcp(BufReader::new(socket.connect(target.address).await?))
        } else {
            let socket = UdpSocket::from_std(socket.into())?;
            if target.socket_kind == SocketKind::ConnectedUdp {
                socket.connect(target.address).await?;
            }
            ClientSocket::Udp(socket)
        };
        Ok(Self { target, socket })
    }

    async fn exchange_messages(&mut self) -> Result<Answer, Failure> {
        let target = self.target;
        let len = if target.is_large {
            LARGE_MESSAGE_LEN
        } else {
            1
        };
        let request = format!("{:>len$}", "\n");
        let mut answer = Vec::with_capacity(2 * LARGE_MESSAGE_LEN);
        let peer = match &mut self.socket {
            ClientSocket::Tcp(stream) => {
                stream.write_all(request.as_bytes()).await?;
                stream.read_until(b'\n', &mut answer).await?;
                stream.get_ref().peer_addr()?
            }
            ClientSocket::Udp(socket) => {
                match target.socket_kind {
                    SocketKind::ConnectedUdp => socket.send(request.as_bytes()).await?,
                    _ => socket.send_to(request.as_bytes(), target.address).await?,
                };
                receive_datagram(socket, &mut answer).await?
            }
        };
        if peer != target.address {
            return Err(Failure::WrongPeer);
        }
        let answer = serde_json::from_slice(answer.trim_ascii_end());
        answer.map_err(|error| Failure::Other(format!("invalid answer: {error}")))
    }
}

/// Waits for a datagram and returns its sender, or for the ICMP error of a connected socket.
async fn receive_datagram(socket: &UdpSocket, buffer: &mut Vec<u8>) -> io::Result<SocketAddr> {
    loop {
        socket.ready(Interest::READABLE | Interest::ERROR).await?;
        if let Some(error) = socket.take_error()? {
            return Err(error);
        }
        match socket.try_recv_buf_from(buffer) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            received => return received.map(|(_, sender)| sender),
        }
    }
}

/// Creates a socket with the next source port in sequence. A random port could hit the flow of an
/// earlier socket, which was translated under an earlier configuration.
fn bind_next_port(target: Target) -> io::Result<Socket> {
    static BOUND_PORTS: AtomicU32 = AtomicU32::new(0);
    let any: IpAddr = match target.address {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket_type = match target.socket_kind {
        SocketKind::Tcp => Type::STREAM,
        SocketKind::ConnectedUdp | SocketKind::UnconnectedUdp => Type::DGRAM,
    };
    let socket = Socket::new(
        Domain::for_address(target.address),
        socket_type.nonblocking(),
        None,
    )?;
    loop {
        let port = 33_000 + BOUND_PORTS.fetch_add(1, Ordering::Relaxed) % 32_000;
        match socket.bind(&SocketAddr::new(any, port as u16).into()) {
            Err(error) if error.kind() == ErrorKind::AddrInUse => {}
            result => return result.map(|()| socket),
        }
    }
}
