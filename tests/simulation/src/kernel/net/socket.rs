//! Sockets of all families. No call waits here: it fails with `EAGAIN`, and the caller decides.

use std::{
    collections::VecDeque,
    fs,
    net::{Ipv4Addr, SocketAddrV4},
    path::PathBuf,
};

use etherparse::{EtherType, IpNumber, Ipv4Header};
use nix::{errno::Errno, libc};

use super::{TTL, tcp::Ends};
use crate::kernel::{
    CallResult, FileId, FileKind, HostId, Kernel, READABLE, WRITABLE, packet::Packet,
};

/// The number of messages that fill a receive buffer.
const MAX_QUEUED_MESSAGES: usize = 1024;
const EPHEMERAL_PORTS: std::ops::Range<u16> = 32768..61000;
const UNBOUND: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 0);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SocketAddress {
    Ip(SocketAddrV4),
    Link { ifindex: u32, packet_type: u8 },
    Netlink { groups: u32 },
    Unix(PathBuf),
}

#[derive(Clone, PartialEq, Eq)]
pub(crate) enum Endpoint {
    Netlink {
        protocol: i32,
        groups: u32,
    },
    Packet {
        ether_type: EtherType,
        ifindex: u32,
    },
    RawIp(IpNumber),
    Udp {
        local: SocketAddrV4,
        peer: Option<SocketAddrV4>,
    },
    Tcp {
        ends: Option<Ends>,
        is_connected: bool,
    },
    UnixListener {
        path: PathBuf,
        backlog: VecDeque<FileId>,
    },
    Unix {
        peer: Option<FileId>,
    },
}

/// A function that the kernel calls when a socket of a simulated client has news.
pub(crate) type Callback = std::rc::Rc<dyn Fn(&mut Kernel, FileId)>;

pub(crate) struct Socket {
    /// The test's own sockets are on no host.
    host: Option<HostId>,
    pub(crate) endpoint: Endpoint,
    inbox: VecDeque<(Vec<u8>, SocketAddress)>,
    pub(crate) error: Option<Errno>,
    has_peer_left: bool,
    /// The classic BPF filter of a packet socket, or the program that selects among the sockets of a UDP port.
    pub(crate) filter: Vec<libc::sock_filter>,
    /// Whether `SO_REUSEPORT` is set.
    pub(crate) shares_port: bool,
    pub(crate) callback: Option<Callback>,
}

impl Endpoint {
    pub(crate) const UDP: Self = Self::Udp {
        local: UNBOUND,
        peer: None,
    };
    pub(crate) const TCP: Self = Self::Tcp {
        ends: None,
        is_connected: false,
    };

    /// Returns the endpoint for the arguments of `socket(2)`.
    pub(crate) fn new(domain: i32, kind: i32, protocol: i32) -> CallResult<Self> {
        Ok(match (domain, kind) {
            (libc::AF_NETLINK, _) => Self::Netlink {
                protocol,
                groups: 0,
            },
            (libc::AF_PACKET, libc::SOCK_RAW) => Self::Packet {
                ether_type: EtherType(u16::from_be(protocol as u16)),
                ifindex: 0,
            },
            (libc::AF_INET, libc::SOCK_RAW) => Self::RawIp(IpNumber(protocol as u8)),
            (libc::AF_INET, libc::SOCK_DGRAM) => Self::UDP,
            (libc::AF_INET, libc::SOCK_STREAM) => Self::TCP,
            (libc::AF_UNIX, _) => Self::Unix { peer: None },
            _ => return Err(Errno::EAFNOSUPPORT),
        })
    }
}

impl Socket {
    pub(crate) fn readiness(&self) -> u32 {
        let (has_backlog, is_writable) = match &self.endpoint {
            Endpoint::UnixListener { backlog, .. } => (!backlog.is_empty(), false),
            Endpoint::Tcp { is_connected, .. } => (false, *is_connected || self.has_peer_left),
            _ => (false, true),
        };
        let is_readable = has_backlog || !self.inbox.is_empty() || self.has_peer_left;
        u32::from(is_readable) * READABLE
            + u32::from(is_writable) * WRITABLE
            + u32::from(self.error.is_some()) * libc::EPOLLERR as u32
    }

    /// Returns the result of the socket's classic BPF program, if it has one.
    pub(super) fn run_filter(&self, frame: &[u8]) -> Option<u32> {
        let (mut next, mut value, mut index) = (0, 0_u32, 0);
        loop {
            let instruction = self.filter.get(next)?;
            let byte = |offset: u32| frame.get(offset as usize).copied().map_or(0, u32::from);
            let (code, operand) = (u32::from(instruction.code), instruction.k);
            next += 1;
            match (code & 7, code & !7) {
                (libc::BPF_RET, _) => return Some(operand),
                (libc::BPF_LD, libc::BPF_LEN) => value = frame.len() as u32,
                (libc::BPF_LD, mode) if mode == libc::BPF_ABS | libc::BPF_B => {
                    value = byte(operand);
                }
                (libc::BPF_LD, mode) if mode == libc::BPF_IND | libc::BPF_B => {
                    value = byte(operand.wrapping_add(index));
                }
                (libc::BPF_LD, mode) if mode == libc::BPF_ABS | libc::BPF_H => {
                    value = byte(operand) << 8 | byte(operand + 1);
                }
                (libc::BPF_ALU, libc::BPF_ADD) => value = value.wrapping_add(operand),
                (libc::BPF_ALU, libc::BPF_SUB) => value = value.wrapping_sub(operand),
                (libc::BPF_MISC, libc::BPF_TAX) => index = value,
                (libc::BPF_JMP, mode) if mode & !libc::BPF_X == libc::BPF_JEQ => {
                    let other = if mode == libc::BPF_JEQ {
                        operand
                    } else {
                        index
                    };
                    next += usize::from(if value == other {
                        instruction.jt
                    } else {
                        instruction.jf
                    });
                }
                _ => panic!("the filter's opcode {code:#x} is not simulated"),
            }
        }
    }
}

impl Kernel {
    pub(crate) fn create_socket(&mut self, host: Option<HostId>, endpoint: Endpoint) -> FileId {
        let file = self.files.create(FileKind::Socket(Socket {
            host,
            endpoint,
            inbox: VecDeque::new(),
            error: None,
            has_peer_left: false,
            filter: Vec::new(),
            shares_port: false,
            callback: None,
        }));
        if let Some(host) = host {
            self.hosts[host].sockets.push(file);
        }
        file
    }

    pub(crate) fn socket(&mut self, file: FileId) -> &mut Socket {
        match &mut self.files[file].kind {
            FileKind::Socket(socket) => socket,
            _ => panic!("the file is no socket"),
        }
    }

    pub(super) fn select_sockets(
        &self,
        host: HostId,
        is_wanted: impl Fn(&Endpoint) -> bool,
    ) -> Vec<FileId> {
        let sockets = self.hosts[host].sockets.iter().copied();
        Vec::from_iter(sockets.filter(|file| {
            matches!(&self.files[*file].kind, FileKind::Socket(socket) if is_wanted(&socket.endpoint))
        }))
    }

    fn allocate_port(&mut self, host: HostId, ip: Ipv4Addr) -> SocketAddrV4 {
        loop {
            let address = SocketAddrV4::new(ip, self.rng.u16(EPHEMERAL_PORTS));
            let mut connections = self.hosts[host].connections.keys();
            if self.find_udp_socket(host, address).is_none()
                && connections.all(|(local, _)| *local != address)
            {
                return address;
            }
        }
    }

    pub(crate) fn bind(&mut self, file: FileId, address: SocketAddress) -> CallResult<()> {
        let (host, endpoint) = (
            self.socket(file).host.unwrap(),
            self.socket(file).endpoint.clone(),
        );
        self.socket(file).endpoint = match (endpoint, address) {
            (Endpoint::Netlink { protocol, .. }, SocketAddress::Netlink { groups }) => {
                Endpoint::Netlink { protocol, groups }
            }
            (Endpoint::Packet { ether_type, .. }, SocketAddress::Link { ifindex, .. }) => {
                Endpoint::Packet {
                    ether_type,
                    ifindex,
                }
            }
            (Endpoint::Udp { peer, .. }, SocketAddress::Ip(local)) => match local.port() {
                _ if !local.ip().is_unspecified() && !self.hosts[host].has_address(*local.ip()) => {
                    return Err(Errno::EADDRNOTAVAIL);
                }
                0 => Endpoint::Udp {
                    local: self.allocate_port(host, *local.ip()),
                    peer,
                },
                _ => match self.find_udp_socket(host, local) {
                    Some(other)
                        if !(self.socket(other).shares_port && self.socket(file).shares_port) =>
                    {
                        return Err(Errno::EADDRINUSE);
                    }
                    _ => Endpoint::Udp { local, peer },
                },
            },
            (Endpoint::Unix { .. }, SocketAddress::Unix(path)) => {
                fs::File::create_new(&path).map_err(|_| Errno::EADDRINUSE)?;
                Endpoint::UnixListener {
                    path,
                    backlog: VecDeque::new(),
                }
            }
            (_, address) => panic!("binding this socket to {address:?} is not simulated"),
        };
        Ok(())
    }

    pub(crate) fn connect(&mut self, file: FileId, address: SocketAddress) -> CallResult<()> {
        match (self.socket(file).endpoint.clone(), address) {
            (Endpoint::Tcp { .. }, SocketAddress::Ip(remote)) => {
                let initial_sequence_number = self.rng.u32(..);
                self.connect_tcp(file, remote, initial_sequence_number)?;
                Err(Errno::EINPROGRESS)
            }
            (Endpoint::Udp { local, .. }, SocketAddress::Ip(peer)) => {
                self.socket(file).endpoint = Endpoint::Udp {
                    local,
                    peer: Some(peer),
                };
                Ok(())
            }
            (Endpoint::Unix { .. }, SocketAddress::Unix(path)) => self.connect_unix(file, &path),
            _ => Ok(()),
        }
    }

    pub(crate) fn connect_tcp(
        &mut self,
        file: FileId,
        remote: SocketAddrV4,
        initial_sequence_number: u32,
    ) -> CallResult<()> {
        let host = self.socket(file).host.unwrap();
        let source = self.hosts[host]
            .select_source(*remote.ip())
            .ok_or(Errno::ENETUNREACH)?;
        let ends = (self.allocate_port(host, source), remote);
        self.socket(file).endpoint = Endpoint::Tcp {
            ends: Some(ends),
            is_connected: false,
        };
        self.open_connection(host, ends, file, initial_sequence_number);
        Ok(())
    }

    fn connect_unix(&mut self, client: FileId, wanted: &PathBuf) -> CallResult<()> {
        let is_listener = |endpoint: &Endpoint| matches!(endpoint, Endpoint::UnixListener { path, .. } if path == wanted);
        let mut listeners =
            (0..self.hosts.len()).flat_map(|host| self.select_sockets(host, is_listener));
        let listener = listeners.next().ok_or(Errno::ECONNREFUSED)?;
        let server = self.create_socket(None, Endpoint::Unix { peer: Some(client) });
        self.socket(client).endpoint = Endpoint::Unix { peer: Some(server) };
        if let Endpoint::UnixListener { backlog, .. } = &mut self.socket(listener).endpoint {
            backlog.push_back(server);
        }
        self.notify(listener, READABLE);
        Ok(())
    }

    pub(crate) fn accept(&mut self, listener: FileId) -> CallResult<FileId> {
        match &mut self.socket(listener).endpoint {
            Endpoint::UnixListener { backlog, .. } => backlog.pop_front().ok_or(Errno::EAGAIN),
            _ => Err(Errno::EINVAL),
        }
    }

    /// Returns the socket's own address, and that of its peer.
    pub(crate) fn socket_names(&mut self, file: FileId) -> (SocketAddress, Option<SocketAddress>) {
        match self.socket(file).endpoint {
            Endpoint::Netlink { groups, .. } => (SocketAddress::Netlink { groups }, None),
            Endpoint::Udp { local, peer } => {
                (SocketAddress::Ip(local), peer.map(SocketAddress::Ip))
            }
            Endpoint::Tcp {
                ends: Some((local, remote)),
                is_connected,
            } => (
                SocketAddress::Ip(local),
                is_connected.then_some(SocketAddress::Ip(remote)),
            ),
            _ => (SocketAddress::Ip(UNBOUND), None),
        }
    }

    pub(crate) fn send(
        &mut self,
        file: FileId,
        data: &[u8],
        to: Option<SocketAddress>,
    ) -> CallResult {
        let socket = self.socket(file);
        let to = to.and_then(|address| match address {
            SocketAddress::Ip(address) => Some(address),
            _ => None,
        });
        match (socket.endpoint.clone(), socket.host) {
            _ if socket.has_peer_left => return Err(socket.error.take().unwrap_or(Errno::EPIPE)),
            (Endpoint::Unix { peer: Some(peer) }, _) => {
                self.queue_message(peer, data, SocketAddress::Unix(PathBuf::new()));
            }
            (Endpoint::Netlink { protocol, .. }, Some(host)) => {
                self.answer_netlink((host, file), protocol, data);
            }
            (Endpoint::Packet { ifindex, .. }, Some(host)) => {
                self.transmit((host, ifindex), Packet::new(data.to_vec()));
            }
            (Endpoint::RawIp(IpNumber(255)), Some(host)) => self.send_ip(host, data),
            (Endpoint::RawIp(protocol), Some(host)) => {
                let to = *to.ok_or(Errno::EDESTADDRREQ)?.ip();
                let from = self.hosts[host]
                    .select_source(to)
                    .ok_or(Errno::ENETUNREACH)?;
                let mut header =
                    Ipv4Header::new(data.len() as u16, TTL, protocol, from.octets(), to.octets())
                        .unwrap();
                header.header_checksum = header.calc_header_checksum();
                self.send_ip(host, &[&header.to_bytes(), data].concat());
            }
            (Endpoint::Udp { mut local, peer }, Some(host)) => {
                let to = to.or(peer).ok_or(Errno::EDESTADDRREQ)?;
                let source = self.hosts[host]
                    .select_source(*to.ip())
                    .ok_or(Errno::ENETUNREACH)?;
                if local.ip().is_unspecified() {
                    local.set_ip(source);
                }
                self.send_udp(host, local, to, data);
            }
            (
                Endpoint::Tcp {
                    ends: Some(ends),
                    is_connected: true,
                },
                Some(host),
            ) => self.send_data(host, ends, data),
            (Endpoint::Tcp { ends: Some(_), .. }, _) => return Err(Errno::EAGAIN),
            _ => return Err(Errno::ENOTCONN),
        }
        Ok(data.len())
    }

    /// Returns the whole length of the next message and its sender. A stream keeps what does not fit into `buffer`.
    pub(crate) fn receive_message(
        &mut self,
        file: FileId,
        buffer: &mut [u8],
        is_peek: bool,
    ) -> CallResult<(usize, Option<SocketAddress>)> {
        let socket = self.socket(file);
        let is_stream = matches!(
            socket.endpoint,
            Endpoint::Tcp { .. } | Endpoint::Unix { .. }
        );
        let Some((data, sender)) = socket.inbox.front_mut() else {
            return match socket.error.take() {
                None if socket.has_peer_left => Ok((0, None)),
                error => Err(error.unwrap_or(Errno::EAGAIN)),
            };
        };
        let copied = data.len().min(buffer.len());
        buffer[..copied].copy_from_slice(&data[..copied]);
        let received = (
            if is_stream { copied } else { data.len() },
            Some(sender.clone()),
        );
        if !is_peek {
            data.drain(..received.0);
            socket.inbox.pop_front_if(|(data, _)| data.is_empty());
        }
        Ok(received)
    }

    fn report_readiness(&mut self, file: FileId) {
        let (events, callback) = (
            self.socket(file).readiness(),
            self.socket(file).callback.clone(),
        );
        self.notify(file, events);
        if let Some(callback) = callback {
            callback(self, file);
        }
    }

    pub(super) fn queue_message(&mut self, file: FileId, data: &[u8], sender: SocketAddress) {
        if self.socket(file).inbox.len() < MAX_QUEUED_MESSAGES {
            self.socket(file).inbox.push_back((data.to_vec(), sender));
            self.report_readiness(file);
        }
    }

    pub(super) fn queue_ip_message(&mut self, file: FileId, data: &[u8], sender: SocketAddrV4) {
        if !matches!(self.socket(file).endpoint, Endpoint::Udp { peer: Some(peer), .. } if peer != sender)
        {
            self.queue_message(file, data, SocketAddress::Ip(sender));
        }
    }

    pub(super) fn copy_to_packet_sockets(
        &mut self,
        (host, ifindex): (HostId, u32),
        ether_type: EtherType,
        packet: &Packet,
    ) {
        let packet_type = packet.context.packet_type as u8;
        for file in self.select_sockets(host, |endpoint| {
            *endpoint
                == Endpoint::Packet {
                    ether_type,
                    ifindex,
                }
        }) {
            if self.socket(file).run_filter(&packet.frame) != Some(0) {
                self.queue_message(
                    file,
                    &packet.frame,
                    SocketAddress::Link {
                        ifindex,
                        packet_type,
                    },
                );
            }
        }
    }

    pub(super) fn record_connected(&mut self, file: FileId) {
        if let Endpoint::Tcp { is_connected, .. } = &mut self.socket(file).endpoint {
            *is_connected = true;
        }
        self.report_readiness(file);
    }

    pub(super) fn fail_socket(&mut self, file: FileId, error: Errno) {
        let socket = self.socket(file);
        (socket.error, socket.has_peer_left, socket.endpoint) = (Some(error), true, Endpoint::TCP);
        self.report_readiness(file);
    }

    /// Tells the peer of a stream that no more data follow.
    pub(crate) fn shut_down_socket(&mut self, file: FileId) {
        match (self.socket(file).endpoint.clone(), self.socket(file).host) {
            (
                Endpoint::Tcp {
                    ends: Some(ends), ..
                },
                Some(host),
            ) => self.abort_connection(host, ends),
            (Endpoint::UnixListener { backlog, .. }, _) => backlog
                .into_iter()
                .for_each(|server| self.release_file(server)),
            (Endpoint::Unix { peer: Some(peer) }, _)
                if matches!(self.files[peer].kind, FileKind::Socket(_)) =>
            {
                self.socket(peer).has_peer_left = true;
                self.report_readiness(peer);
            }
            _ => {}
        }
    }

    pub(crate) fn close_socket(&mut self, file: FileId) {
        self.shut_down_socket(file);
        if let Some(host) = self.socket(file).host {
            self.hosts[host].sockets.retain(|other| *other != file);
        }
    }
}
