//! Clients that use a service, and record what they see. They run inside the kernel, so they cost no thread.

use std::{
    cell::RefCell,
    collections::BTreeSet,
    fmt,
    net::{Ipv4Addr, SocketAddrV4},
    rc::Rc,
    time::Duration,
};

use nix::errno::Errno;

use crate::{
    Host,
    kernel::{
        FileId, Kernel,
        net::socket::{Endpoint, SocketAddress},
        with_kernel,
    },
};

/// An answer of a server.
#[derive(Clone, Copy, Debug)]
pub struct Answer {
    /// The time of its arrival.
    pub time: Duration,
    /// The last byte of the server's address.
    pub server: u8,
}

/// The answers and the failure of one TCP connection or UDP flow.
#[derive(Clone, Debug, Default)]
pub struct Record {
    /// The client's port.
    pub port: u16,
    /// The time of its first packet.
    pub started_at: Duration,
    /// The answers, in the order of their arrival.
    pub answers: Vec<Answer>,
    /// The time and the error with which the connection has ended.
    pub failure: Option<(Duration, Errno)>,
}

/// A connection or a UDP flow that asks its server at an interval.
#[derive(Clone)]
pub struct Client(Rc<RefCell<Record>>);

impl Record {
    /// Returns the servers that have answered.
    pub fn servers(&self) -> BTreeSet<u8> {
        self.answers.iter().map(|answer| answer.server).collect()
    }

    /// Returns whether an answer has arrived after `time`.
    pub fn is_answered_since(&self, time: Duration) -> bool {
        self.answers.last().is_some_and(|answer| answer.time > time)
    }

    /// Returns the longest time without an answer, from `start` until now.
    pub fn longest_pause_since(&self, start: Duration) -> Duration {
        let answers = self
            .answers
            .iter()
            .map(|answer| answer.time)
            .filter(|time| *time > start);
        let times = Vec::from_iter([start].into_iter().chain(answers).chain([crate::now()]));
        times
            .array_windows()
            .map(|[earlier, later]| *later - *earlier)
            .max()
            .unwrap()
    }
}

impl fmt::Display for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "port {}, begun at {:.3?}", self.port, self.started_at)?;
        for run in self
            .answers
            .chunk_by(|earlier, later| earlier.server == later.server)
        {
            write!(
                f,
                ", server {} from {:.3?} to {:.3?}",
                run[0].server,
                run[0].time,
                run[run.len() - 1].time
            )?;
        }
        self.failure.map_or(Ok(()), |(time, errno)| {
            write!(f, ", {errno:?} at {time:.3?}")
        })
    }
}

impl Client {
    /// Returns what the client has seen so far.
    pub fn record(&self) -> Record {
        self.0.borrow().clone()
    }

    pub(crate) fn observe(kernel: &mut Kernel, socket: FileId, interval: Duration) -> Self {
        let SocketAddress::Ip(local) = kernel.socket_names(socket).0 else {
            unreachable!("a client has an IP socket");
        };
        let record = Record {
            port: local.port(),
            started_at: kernel.now,
            ..Record::default()
        };
        let client = Self(Rc::new(RefCell::new(record)));
        let observer = client.clone();
        kernel.socket(socket).callback = Some(Rc::new(move |kernel, socket| {
            observer.read_answers(kernel, socket, interval);
        }));
        client
    }

    /// Records the news of a socket. A connection asks again `interval` after each answer.
    fn read_answers(&self, kernel: &mut Kernel, socket: FileId, interval: Duration) {
        let (mut record, mut server, time) = (self.0.borrow_mut(), [0], kernel.now);
        let delay = match kernel.receive_message(socket, &mut server, false) {
            Ok(_) => {
                record.answers.push(Answer {
                    time,
                    server: server[0],
                });
                interval
            }
            // The handshake is complete.
            Err(Errno::EAGAIN) => Duration::ZERO,
            Err(errno) => return record.failure = Some((time, errno)),
        };
        if matches!(kernel.socket(socket).endpoint, Endpoint::Tcp { .. }) {
            // The callback has recorded the failure of a connection that has ended meanwhile.
            kernel.schedule(delay, move |kernel| _ = kernel.send(socket, b"?", None));
        }
    }
}

fn send_datagrams(kernel: &mut Kernel, socket: FileId, interval: Duration) {
    kernel.send(socket, b"?", None).unwrap();
    kernel.schedule(interval, move |kernel| {
        send_datagrams(kernel, socket, interval);
    });
}

impl Host {
    /// Opens a TCP connection that asks again `interval` after each answer.
    pub fn open_connection(self, frontend: SocketAddrV4, interval: Duration) -> Client {
        let initial_sequence_number = with_kernel(|kernel| kernel.rng.u32(..));
        self.open_connection_with_sequence_number(frontend, interval, initial_sequence_number)
    }

    /// Opens a connection as [`Self::open_connection`] does, with a given initial sequence number.
    pub fn open_connection_with_sequence_number(
        self,
        frontend: SocketAddrV4,
        interval: Duration,
        number: u32,
    ) -> Client {
        with_kernel(|kernel| {
            let socket = kernel.create_socket(Some(self.0), Endpoint::TCP);
            kernel.connect_tcp(socket, frontend, number).unwrap();
            Client::observe(kernel, socket, interval)
        })
    }

    /// Sends a datagram from one port every `interval`.
    pub fn open_udp_flow(self, frontend: SocketAddrV4, interval: Duration) -> Client {
        with_kernel(|kernel| {
            let socket = kernel.create_socket(Some(self.0), Endpoint::UDP);
            kernel
                .bind(
                    socket,
                    SocketAddress::Ip(SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 0)),
                )
                .unwrap();
            kernel.connect(socket, SocketAddress::Ip(frontend)).unwrap();
            let phase = interval.mul_f64(kernel.rng.f64());
            kernel.schedule(phase, move |kernel| {
                send_datagrams(kernel, socket, interval);
            });
            Client::observe(kernel, socket, interval)
        })
    }
}
