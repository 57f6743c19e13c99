//! The process that runs the servers and clients of some machines. It is this test program again, because a socket
//! belongs to the cgroup of the process that creates it.
//!
//! Each line on its stdin is a [`Task`] as JSON, and the line on its stdout has the answers.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, BufRead, BufReader, ErrorKind, Write},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::{Path, PathBuf},
    process::{Child, ChildStdout, Stdio},
    sync::{
        Arc, Mutex,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use naru_lab::{Cgroup, NetNs};
use nix::sched::{CloneFlags, setns};
use serde::{Deserialize, Serialize};
use socket2::{Domain, Socket, Type};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, Interest},
    net::{TcpListener, TcpSocket, TcpStream, UdpSocket},
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::plan::{LOCALHOST_PORT, Machine};

/// The environment variable that makes this program a worker.
pub(crate) const WORKER_VARIABLE: &str = "NARU_TWIN_WORKER";
/// Ends before a client repeats its SYN, so that a lost first packet shows.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(850);
/// The pause between two requests, which keeps queues short.
const REQUEST_INTERVAL: Duration = Duration::from_millis(1);
const MAX_REPLY_LEN: usize = 200;
const WILDCARDS: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::UNSPECIFIED),
    IpAddr::V6(Ipv6Addr::UNSPECIFIED),
];
const LOOPBACKS: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::LOCALHOST),
    IpAddr::V6(Ipv6Addr::LOCALHOST),
];

static SESSIONS: Mutex<BTreeMap<SocketAddr, TcpStream>> = Mutex::new(BTreeMap::new());

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Transport {
    Tcp,
    Udp,
    /// A new TCP connection that stays open.
    NewSession,
    /// The connection that the last `NewSession` has opened to the same destination.
    Session,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Request {
    pub(crate) namespace: PathBuf,
    pub(crate) destination: SocketAddr,
    pub(crate) transport: Transport,
}

/// A server's reply, which describes the request as the server saw it.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Reply {
    pub(crate) server: Machine,
    pub(crate) port: u16,
    pub(crate) source: IpAddr,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum Answer {
    Served(Reply),
    Refused,
    Missing,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Task {
    /// Starts a server for TCP and UDP, in both families.
    Serve {
        namespace: PathBuf,
        machine: Machine,
        port: u16,
    },
    /// Replaces the UDP proxies, each with its frontend and backend. They stand in for HAProxy, which has no UDP.
    Proxy {
        namespace: PathBuf,
        proxies: Vec<(SocketAddr, SocketAddr)>,
    },
    /// Sends the requests concurrently.
    Ask(Vec<Request>),
}

/// The test's handle of a worker. Dropping it ends the process.
pub(crate) struct Worker {
    process: Child,
    answers: BufReader<ChildStdout>,
}

impl Worker {
    pub(crate) fn spawn(namespace: &NetNs, cgroup: Option<&Cgroup>) -> Self {
        let mut command = namespace.command(std::env::current_exe().unwrap());
        command
            .env(WORKER_VARIABLE, "1")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut process = command.spawn().unwrap();
        if let Some(cgroup) = cgroup {
            cgroup.add_process(process.id()).unwrap();
        }
        let answers = BufReader::new(process.stdout.take().unwrap());
        Self { process, answers }
    }

    pub(crate) fn send_task(&mut self, task: &Task) {
        let line = serde_json::to_string(task).unwrap() + "\n";
        self.process
            .stdin
            .as_ref()
            .unwrap()
            .write_all(line.as_bytes())
            .unwrap();
    }

    pub(crate) fn receive_answers(&mut self) -> Vec<Answer> {
        let mut line = String::new();
        self.answers.read_line(&mut line).unwrap();
        serde_json::from_str(&line).unwrap()
    }

    pub(crate) fn run_task(&mut self, task: &Task) -> Vec<Answer> {
        self.send_task(task);
        self.receive_answers()
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        // `wait` closes stdin first.
        _ = self.process.wait();
    }
}

/// Runs tasks until stdin ends.
pub(crate) fn run_worker() {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    let runtime = builder.worker_threads(1).enable_all().build().unwrap();
    let _context = runtime.enter();
    let mut udp_proxies = JoinSet::new();
    for line in io::stdin().lines() {
        let mut answers = Vec::new();
        match serde_json::from_str(&line.unwrap()).unwrap() {
            Task::Serve {
                namespace,
                machine,
                port,
            } => {
                let addresses = if port == LOCALHOST_PORT {
                    LOOPBACKS
                } else {
                    WILDCARDS
                };
                for address in addresses.map(|address| SocketAddr::new(address, port)) {
                    let listener = bind_socket(&namespace, address, Type::STREAM).unwrap();
                    listener.listen(1024).unwrap();
                    tokio::spawn(serve_tcp(
                        TcpListener::from_std(listener.into()).unwrap(),
                        machine,
                        port,
                    ));
                    tokio::spawn(serve_udp(
                        bind_udp(&namespace, address).unwrap(),
                        machine,
                        port,
                    ));
                }
            }
            Task::Proxy { namespace, proxies } => {
                runtime.block_on(udp_proxies.shutdown());
                for (frontend, backend) in proxies {
                    udp_proxies.spawn(proxy_udp(
                        bind_udp(&namespace, frontend).unwrap(),
                        namespace.clone(),
                        backend,
                    ));
                }
            }
            Task::Ask(requests) => {
                let handles = Vec::from_iter((0..).zip(requests).map(|(index, request)| {
                    tokio::spawn(async move {
                        sleep(REQUEST_INTERVAL * index).await;
                        send_request(request).await
                    })
                }));
                answers.extend(
                    handles
                        .into_iter()
                        .map(|handle| runtime.block_on(handle).unwrap()),
                );
            }
        }
        println!("{}", serde_json::to_string(&answers).unwrap());
    }
}

/// Creates a socket in `namespace`, and leaves the calling thread there.
fn create_socket(namespace: &Path, address: SocketAddr, kind: Type) -> Socket {
    setns(File::open(namespace).unwrap(), CloneFlags::CLONE_NEWNET).unwrap();
    let socket = Socket::new(Domain::for_address(address), kind.nonblocking(), None).unwrap();
    if address.is_ipv6() {
        socket.set_only_v6(true).unwrap();
    }
    socket
}

/// Binds a new socket to `address`, which the machine need not have.
fn bind_socket(namespace: &Path, address: SocketAddr, kind: Type) -> io::Result<Socket> {
    let socket = create_socket(namespace, address, kind);
    socket.set_freebind_v4(true)?;
    socket.bind(&address.into())?;
    Ok(socket)
}

fn bind_udp(namespace: &Path, address: SocketAddr) -> io::Result<UdpSocket> {
    UdpSocket::from_std(bind_socket(namespace, address, Type::DGRAM)?.into())
}

fn encode_reply(server: Machine, port: u16, client: SocketAddr) -> Vec<u8> {
    serde_json::to_vec(&Reply {
        server,
        port,
        source: client.ip(),
    })
    .unwrap()
}

async fn serve_tcp(listener: TcpListener, machine: Machine, port: u16) {
    loop {
        let (mut stream, client) = listener.accept().await.unwrap();
        tokio::spawn(async move {
            let reply = encode_reply(machine, port, client);
            while stream.read(&mut [0; 64]).await.is_ok_and(|len| len > 0)
                && stream.write_all(&reply).await.is_ok()
            {}
        });
    }
}

async fn serve_udp(socket: UdpSocket, machine: Machine, port: u16) {
    loop {
        let (_, client) = socket.recv_from(&mut [0; 1]).await.unwrap();
        // The machine may have no route to the client.
        _ = socket
            .send_to(&encode_reply(machine, port, client), client)
            .await;
    }
}

async fn proxy_udp(frontend: UdpSocket, namespace: PathBuf, backend: SocketAddr) {
    let frontend = Arc::new(frontend);
    loop {
        let (_, client) = frontend.recv_from(&mut [0; 1]).await.unwrap();
        // A request that waits for its backend must not keep the frontend's port bound.
        let (frontend, namespace) = (Arc::downgrade(&frontend), namespace.clone());
        tokio::spawn(async move {
            if let Ok(reply) = ask_by_udp(&namespace, backend).await
                && let Some(frontend) = frontend.upgrade()
            {
                _ = frontend.try_send_to(&reply, client);
            }
        });
    }
}

async fn send_request(request: Request) -> Answer {
    let reply = match request.transport {
        Transport::Udp => ask_by_udp(&request.namespace, request.destination).await,
        _ => ask_by_tcp(&request).await,
    };
    match reply {
        // A session may deliver the late reply to an earlier request too.
        Ok(reply) => match serde_json::Deserializer::from_slice(&reply)
            .into_iter()
            .next()
        {
            Some(reply) => Answer::Served(reply.unwrap()),
            None => Answer::Missing,
        },
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => Answer::Refused,
        // Whether a failed ARP request ends in an error or in the timeout depends on earlier requests.
        Err(_) => Answer::Missing,
    }
}

async fn ask_by_tcp(request: &Request) -> io::Result<Vec<u8>> {
    let mut stream = match request.transport {
        Transport::Tcp => connect_tcp(request).await?,
        transport => {
            let session = SESSIONS.lock().unwrap().remove(&request.destination);
            match transport {
                Transport::Session => session.ok_or(ErrorKind::NotConnected)?,
                _ => connect_tcp(request).await?,
            }
        }
    };
    stream.write_all(b"?").await?;
    let mut reply = Vec::with_capacity(MAX_REPLY_LEN);
    let result = timeout(REQUEST_TIMEOUT, stream.read_buf(&mut reply)).await;
    if request.transport != Transport::Tcp {
        SESSIONS.lock().unwrap().insert(request.destination, stream);
    }
    result?.map(|_| reply)
}

async fn connect_tcp(request: &Request) -> io::Result<TcpStream> {
    let socket = create_socket(&request.namespace, request.destination, Type::STREAM);
    let connecting =
        TcpSocket::from_std_stream(socket.try_clone()?.into()).connect(request.destination);
    match timeout(REQUEST_TIMEOUT, connecting).await {
        Ok(connected) => connected,
        // Linux only records an ICMP error that arrives while `connect` still holds the socket.
        Err(elapsed) => Err(socket.take_error()?.unwrap_or(elapsed.into())),
    }
}

async fn ask_by_udp(namespace: &Path, destination: SocketAddr) -> io::Result<Vec<u8>> {
    let socket = loop {
        let source = SocketAddr::new(
            WILDCARDS[usize::from(destination.is_ipv6())],
            take_udp_port(),
        );
        match bind_udp(namespace, source) {
            Err(error) if error.kind() == ErrorKind::AddrInUse => {}
            bound => break bound?,
        }
    };
    socket.connect(destination).await?;
    socket.send(b"?").await?;
    timeout(
        REQUEST_TIMEOUT,
        socket.ready(Interest::READABLE | Interest::ERROR),
    )
    .await??;
    if let Some(error) = socket.take_error()? {
        return Err(error);
    }
    let mut reply = Vec::with_capacity(MAX_REPLY_LEN);
    socket.try_recv_buf(&mut reply)?;
    Ok(reply)
}

/// Returns the ephemeral ports in turn. A random one may be that of an earlier flow, which the firewall still admits.
fn take_udp_port() -> u16 {
    static TAKEN_COUNT: AtomicU32 = AtomicU32::new(0);
    (32_768 + TAKEN_COUNT.fetch_add(1, Ordering::Relaxed) % 28_000) as u16
}
