//! Opens TCP connections continuously, and sends data both ways on all of them.
//!
//! One thread holds both ends of every connection, so a report can show what the client and the pod
//! saw. It also captures the client's frames, whose MAC addresses name the nodes involved.

use std::{
    collections::BTreeMap,
    io::{ErrorKind, Read, Write},
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicU16, Ordering},
    },
    thread::sleep,
    time::{Duration, Instant},
};

use etherparse::{LinkSlice, SlicedPacket, TransportSlice};
use naru_lab::{BackgroundTask, Cluster, UPLINK};
use socket2::{Domain, Protocol, SockRef, Socket, Type};

use super::sequence::CLIENT;

const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The interval between new connections, which go to the Services in turn.
const OPEN_INTERVAL: Duration = Duration::from_millis(70);
/// The interval at which each end of a connection sends the client's port number.
const SEND_INTERVAL: Duration = Duration::from_millis(200);
/// The client gives up before it would retransmit its SYN. Two SYNs can pass through two nodes to
/// two pods, and such a connection has no single node and backend.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(700);
const ETH_P_ALL: u16 = 3;

/// A task that runs the traffic. Its result lists all connection attempts in order.
pub type Traffic = BackgroundTask<Vec<Connection>>;

/// The listening sockets in all pods of a cluster, each with the name of its pod's node.
pub struct PodListeners {
    sockets: Arc<Vec<(String, TcpListener)>>,
    /// Counts the cluster's connections, so that none meets the flow entry of an earlier one.
    opened: Arc<AtomicU16>,
}

/// The observations about one connection. All times are relative to the start of the traffic.
#[derive(Clone, Debug, Default)]
pub struct Connection {
    /// The index of the Service in the cluster's list.
    pub service: usize,
    pub client_port: u16,
    pub opened_at: Duration,
    /// Whether the client has completed the handshake.
    pub is_established: bool,
    /// The pod's node and the source address that the pod sees, once the client's data has arrived.
    pub pod: Option<(String, IpAddr)>,
    pub client_end: EndState,
    pub pod_end: EndState,
    /// The nodes to whose MAC addresses the client sent, each with the time of the first frame.
    pub next_hops: Vec<(Duration, String)>,
    /// The time of the first RST that the client received, and the node whose MAC address it had.
    pub reset: Option<(Duration, String)>,
}

/// The state of one end of a connection.
#[derive(Clone, Debug, Default)]
pub struct EndState {
    pub bytes_sent: usize,
    pub bytes_received: usize,
    pub last_received_at: Duration,
    /// The time at which the socket reported an error or the end of the stream, and its report.
    pub closed: Option<(Duration, String)>,
}

/// The sockets of one [`Connection`].
struct SocketPair {
    client: Option<TcpStream>,
    pod: Option<TcpStream>,
    next_send_at: Duration,
}

struct TrafficTask {
    start_time: Instant,
    frontends: Vec<SocketAddr>,
    listeners: Arc<Vec<(String, TcpListener)>>,
    opened: Arc<AtomicU16>,
    node_by_mac: BTreeMap<[u8; 6], String>,
    /// The sockets of each connection, in the order of the task's results.
    sockets: Vec<SocketPair>,
    index_by_port: BTreeMap<u16, usize>,
    /// Accepted sockets on which the client has not yet sent its port, with their pods' nodes.
    unidentified: Vec<(String, TcpStream)>,
}

// === impl PodListeners ===

impl PodListeners {
    /// Listens on the target port of every Service in every pod.
    pub fn bind(cluster: &Cluster) -> Self {
        let mut sockets = Vec::new();
        for pod in cluster.lab().pods() {
            for service in cluster.services() {
                let bind = || TcpListener::bind((pod.spec().address, service.target_port));
                let listener = pod.namespace().run_inside(bind).unwrap().unwrap();
                listener.set_nonblocking(true).unwrap();
                sockets.push((pod.spec().node.clone(), listener));
            }
        }
        Self {
            sockets: Arc::new(sockets),
            opened: Arc::default(),
        }
    }

    /// Starts the traffic from the client to these listeners. Stopping it aborts all connections.
    pub fn start_traffic(&self, cluster: &Cluster, start_time: Instant) -> Traffic {
        let lab = cluster.lab();
        let mac_of = |node: &str| lab.netns(node).mac_address(UPLINK).unwrap();
        let (nodes, services) = (lab.topology().nodes.iter(), cluster.services().iter());
        let mut task = TrafficTask {
            start_time,
            frontends: services
                .map(|service| (service.address, service.port).into())
                .collect(),
            listeners: Arc::clone(&self.sockets),
            opened: Arc::clone(&self.opened),
            node_by_mac: nodes
                .map(|node| (mac_of(&node.name), node.name.clone()))
                .collect(),
            sockets: Vec::new(),
            index_by_port: BTreeMap::new(),
            unidentified: Vec::new(),
        };
        Traffic::spawn(lab.netns(CLIENT), Vec::new(), move |state| {
            let all_protocols = Protocol::from(i32::from(ETH_P_ALL.to_be()));
            let capture =
                Socket::new(Domain::PACKET, Type::RAW.nonblocking(), Some(all_protocols)).unwrap();
            while !state.is_stop_requested() {
                task.poll(&capture, &mut state.lock_results());
                sleep(POLL_INTERVAL);
            }
            Ok(())
        })
    }
}

// === impl Connection ===

impl Connection {
    pub fn is_closed(&self) -> bool {
        self.client_end.closed.is_some() || self.pod_end.closed.is_some()
    }

    /// Returns whether each end has received data that was sent after the snapshot `earlier`.
    pub fn has_carried_data_since(&self, earlier: &Self) -> bool {
        !self.is_closed()
            && self.client_end.bytes_received > earlier.pod_end.bytes_sent
            && self.pod_end.bytes_received > earlier.client_end.bytes_sent
    }
}

// === impl EndState ===

impl EndState {
    /// Reads the pending data of this end's socket, and sends `payload`.
    fn exchange_data(&mut self, mut socket: &TcpStream, payload: &[u8], now: Duration) {
        if self.closed.is_some() {
            return;
        }
        match socket.read(&mut [0; 1024]) {
            Ok(0) => self.closed = Some((now, "end of stream".to_owned())),
            Ok(length) => {
                self.bytes_received += length;
                self.last_received_at = now;
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(error) => self.closed = Some((now, error.to_string())),
        }
        match socket.write(payload) {
            Ok(length) => self.bytes_sent += length,
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(error) => drop(self.closed.get_or_insert((now, error.to_string()))),
        }
    }
}

// === impl TrafficTask ===

impl TrafficTask {
    fn poll(&mut self, capture: &Socket, connections: &mut Vec<Connection>) {
        let now = self.start_time.elapsed();
        if connections
            .last()
            .is_none_or(|last| now >= last.opened_at + OPEN_INTERVAL)
        {
            self.open_connection(connections, now);
        }
        self.accept_connections(connections);
        for (sockets, connection) in self.sockets.iter_mut().zip(&mut *connections) {
            sockets.poll(connection, now);
        }
        let (mut capture, mut frame) = (capture, [0; 256]);
        while let Ok(length) = capture.read(&mut frame) {
            self.record_frame(&frame[..length], connections, now);
        }
    }

    fn open_connection(&mut self, connections: &mut Vec<Connection>, now: Duration) {
        let client_port = 10_000 + self.opened.fetch_add(1, Ordering::Relaxed) % 50_000;
        let service = connections.len() % self.frontends.len();
        let socket = Socket::new(Domain::IPV4, Type::STREAM.nonblocking(), None).unwrap();
        socket
            .bind(&SocketAddr::from((Ipv4Addr::UNSPECIFIED, client_port)).into())
            .unwrap();
        let error = socket.connect(&self.frontends[service].into()).err();
        let is_pending =
            error.is_none_or(|error| error.raw_os_error() == Some(nix::libc::EINPROGRESS));
        self.index_by_port.insert(client_port, connections.len());
        self.sockets.push(SocketPair {
            client: is_pending.then(|| configure_stream(socket.into())),
            pod: None,
            next_send_at: now,
        });
        connections.push(Connection {
            service,
            client_port,
            opened_at: now,
            ..Connection::default()
        });
    }

    /// Accepts connections in all pods, and matches each with its client by the first two bytes.
    fn accept_connections(&mut self, connections: &mut [Connection]) {
        for (node, listener) in self.listeners.iter() {
            while let Ok((stream, _)) = listener.accept() {
                self.unidentified
                    .push((node.clone(), configure_stream(stream)));
            }
        }
        for (node, stream) in std::mem::take(&mut self.unidentified) {
            let mut port = [0; 2];
            match (stream.peek(&mut port), stream.peer_addr()) {
                (Ok(2), Ok(source)) => {
                    // An unknown port belongs to a connection of an earlier sequence.
                    if let Some(&index) = self.index_by_port.get(&u16::from_be_bytes(port)) {
                        connections[index].pod = Some((node, source.ip()));
                        self.sockets[index].pod = Some(stream);
                    }
                }
                (Err(error), _) if error.kind() == ErrorKind::WouldBlock => {
                    self.unidentified.push((node, stream));
                }
                // The connection was reset before its first data, which the client notices too.
                _ => {}
            }
        }
    }

    /// Records the next hop of a segment from the client, or the sender of an RST to it.
    fn record_frame(&self, frame: &[u8], connections: &mut [Connection], now: Duration) {
        let Ok(SlicedPacket {
            link: Some(LinkSlice::Ethernet2(ethernet)),
            transport: Some(TransportSlice::Tcp(tcp)),
            ..
        }) = SlicedPacket::from_ethernet(frame)
        else {
            return;
        };
        let node_with = |mac| self.node_by_mac.get(&mac).map_or("no node", String::as_str);
        if let Some(&index) = self.index_by_port.get(&tcp.source_port()) {
            let (next_hops, node) = (
                &mut connections[index].next_hops,
                node_with(ethernet.destination()),
            );
            if next_hops.last().is_none_or(|(_, last)| last != node) {
                next_hops.push((now, node.to_owned()));
            }
        } else if let Some(&index) = self.index_by_port.get(&tcp.destination_port())
            && tcp.rst()
        {
            connections[index]
                .reset
                .get_or_insert((now, node_with(ethernet.source()).to_owned()));
        }
    }
}

// === impl SocketPair ===

impl SocketPair {
    /// Completes the handshake, or exchanges data if that is due.
    fn poll(&mut self, connection: &mut Connection, now: Duration) {
        let Some(client) = &self.client else { return };
        if !connection.is_established {
            // A connection that was reset after its handshake has no peer address any more, but
            // differs from a refused one in its error.
            let error = client.take_error().unwrap();
            if let Some(error) = error
                .as_ref()
                .filter(|error| error.kind() == ErrorKind::ConnectionReset)
            {
                connection.client_end.closed = Some((now, error.to_string()));
            } else if client.peer_addr().is_err() {
                if error.is_some() || now > connection.opened_at + CONNECT_TIMEOUT {
                    self.client = None;
                }
                return;
            }
            connection.is_established = true;
        }
        if now < self.next_send_at {
            return;
        }
        self.next_send_at = now + SEND_INTERVAL;
        let port = connection.client_port.to_be_bytes();
        connection.client_end.exchange_data(client, &port, now);
        if let Some(pod) = &self.pod {
            connection.pod_end.exchange_data(pod, &port, now);
        }
    }
}

/// Makes a stream send at once and never block. Closing it sends an RST, so that no socket keeps
/// retransmitting into the next sequence.
fn configure_stream(stream: TcpStream) -> TcpStream {
    stream.set_nonblocking(true).unwrap();
    stream.set_nodelay(true).unwrap();
    SockRef::from(&stream)
        .set_linger(Some(Duration::ZERO))
        .unwrap();
    stream
}
