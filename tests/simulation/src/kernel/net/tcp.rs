//! As much TCP as a load balancer can break: the handshake, retransmissions, resets and challenge ACKs, with
//! Linux's timers. A connection has no window, and ends with a reset.

use std::{net::SocketAddrV4, time::Duration};

use etherparse::{PacketBuilder, TcpHeader, TcpSlice};
use nix::errno::Errno;

use super::TTL;
use crate::kernel::{FileId, HostId, Kernel, TimerId};

const SYN_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of repeats of a SYN before its timeout begins to double.
const LINEAR_SYN_TIMEOUTS: u32 = 4;
const MIN_RETRANSMISSION_TIMEOUT: Duration = Duration::from_millis(200);
const MAX_RETRANSMISSIONS: u32 = 10;

/// The local and the remote address of a connection.
pub(crate) type Ends = (SocketAddrV4, SocketAddrV4);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    SynSent,
    SynReceived,
    Established,
}

pub(crate) struct Connection {
    phase: Phase,
    /// The socket of a client. A server's connection has none.
    socket: Option<FileId>,
    /// The sequence number of the SYN, or of the first byte in `unacknowledged`.
    oldest_unacknowledged: u32,
    unacknowledged: Vec<u8>,
    next_expected: u32,
    retransmission_count: u32,
    timeout: Option<TimerId>,
}

impl Connection {
    const fn new(
        phase: Phase,
        socket: Option<FileId>,
        initial_sequence_number: u32,
        next_expected: u32,
    ) -> Self {
        Self {
            phase,
            socket,
            oldest_unacknowledged: initial_sequence_number,
            unacknowledged: Vec::new(),
            next_expected,
            retransmission_count: 0,
            timeout: None,
        }
    }

    fn next_sequence_number(&self) -> u32 {
        let len = self.unacknowledged.len() as u32 + u32::from(self.phase != Phase::Established);
        self.oldest_unacknowledged.wrapping_add(len)
    }
}

impl Kernel {
    fn connection(&mut self, host: HostId, ends: Ends) -> &mut Connection {
        self.hosts[host].connections.get_mut(&ends).unwrap()
    }

    /// Sends a segment, which has the flag ACK if it has an `acknowledgement`.
    fn send_segment(
        &mut self,
        (host, (local, remote)): (HostId, Ends),
        (sequence_number, acknowledgement): (u32, Option<u32>),
        payload: &[u8],
        set_flags: impl FnOnce(&mut TcpHeader),
    ) {
        let mut header = TcpHeader::new(local.port(), remote.port(), sequence_number, u16::MAX);
        (header.ack, header.acknowledgment_number) =
            (acknowledgement.is_some(), acknowledgement.unwrap_or(0));
        set_flags(&mut header);
        let (mut packet, ip) = (
            Vec::new(),
            PacketBuilder::ipv4(local.ip().octets(), remote.ip().octets(), TTL),
        );
        ip.tcp_header(header).write(&mut packet, payload).unwrap();
        self.send_ip(host, &packet);
    }

    fn send_acknowledgement(&mut self, host: HostId, ends: Ends) {
        let connection = self.connection(host, ends);
        let numbers = (
            connection.next_sequence_number(),
            Some(connection.next_expected),
        );
        self.send_segment((host, ends), numbers, &[], |_| {});
    }

    /// Answers a segment that belongs to no connection (RFC 9293, section 3.10.7.1).
    fn refuse_segment(&mut self, host: HostId, ends: Ends, segment: &TcpSlice<'_>) {
        let len = segment.payload().len() as u32 + u32::from(segment.syn());
        let numbers = match segment.ack() {
            true => (segment.acknowledgment_number(), None),
            false => (0, Some(segment.sequence_number().wrapping_add(len))),
        };
        if !segment.rst() {
            self.send_segment((host, ends), numbers, &[], |header| header.rst = true);
        }
    }

    /// Sends the SYN or all data that the peer has not acknowledged, and repeats that after a timeout.
    fn send_unacknowledged(&mut self, host: HostId, ends: Ends) {
        let connection = self.connection(host, ends);
        let (phase, count, earlier) = (
            connection.phase,
            connection.retransmission_count,
            connection.timeout,
        );
        let acknowledgement = (phase != Phase::SynSent).then_some(connection.next_expected);
        let (numbers, data) = (
            (connection.oldest_unacknowledged, acknowledgement),
            connection.unacknowledged.clone(),
        );
        let delay = match phase {
            Phase::SynSent => SYN_TIMEOUT * (1 << count.saturating_sub(LINEAR_SYN_TIMEOUTS)),
            Phase::SynReceived => SYN_TIMEOUT * (1 << count),
            Phase::Established => MIN_RETRANSMISSION_TIMEOUT * (1 << count),
        };
        self.cancel(earlier);
        let timeout = self.schedule_on_host(host, delay, move |kernel| {
            kernel.connection(host, ends).retransmission_count += 1;
            match count < MAX_RETRANSMISSIONS {
                true => kernel.send_unacknowledged(host, ends),
                false => kernel.end_connection(host, ends, Errno::ETIMEDOUT),
            }
        });
        self.connection(host, ends).timeout = Some(timeout);
        self.send_segment((host, ends), numbers, &data, |header| {
            header.syn = phase != Phase::Established;
        });
    }

    pub(super) fn open_connection(
        &mut self,
        host: HostId,
        ends: Ends,
        socket: FileId,
        initial_sequence_number: u32,
    ) {
        let connection = Connection::new(Phase::SynSent, Some(socket), initial_sequence_number, 0);
        self.hosts[host].connections.insert(ends, connection);
        self.send_unacknowledged(host, ends);
    }

    pub(super) fn send_data(&mut self, host: HostId, ends: Ends, data: &[u8]) {
        self.connection(host, ends).unacknowledged.extend(data);
        self.send_unacknowledged(host, ends);
    }

    pub(super) fn abort_connection(&mut self, host: HostId, ends: Ends) {
        if let Some(connection) = self.hosts[host].connections.remove(&ends) {
            self.cancel(connection.timeout);
            if connection.phase == Phase::Established {
                let numbers = (
                    connection.next_sequence_number(),
                    Some(connection.next_expected),
                );
                self.send_segment((host, ends), numbers, &[], |header| header.rst = true);
            }
        }
    }

    fn end_connection(&mut self, host: HostId, ends: Ends, error: Errno) {
        let connection = self.hosts[host].connections.remove(&ends).unwrap();
        self.cancel(connection.timeout);
        if let Some(socket) = connection.socket {
            self.fail_socket(socket, error);
        }
    }

    pub(super) fn receive_segment(&mut self, host: HostId, ends: Ends, segment: &TcpSlice<'_>) {
        let (state, sequence_number) = (&mut self.hosts[host], segment.sequence_number());
        let Some(connection) = state.connections.get_mut(&ends) else {
            if !segment.syn() || segment.ack() || !state.served_ports.contains(&ends.0.port()) {
                return self.refuse_segment(host, ends, segment);
            }
            let accepted = Connection::new(
                Phase::SynReceived,
                None,
                self.rng.u32(..),
                sequence_number.wrapping_add(1),
            );
            state.connections.insert(ends, accepted);
            return self.send_unacknowledged(host, ends);
        };
        let acknowledges_all =
            segment.ack() && segment.acknowledgment_number() == connection.next_sequence_number();
        match connection.phase {
            Phase::SynSent | Phase::SynReceived if segment.ack() && !acknowledges_all => {
                self.refuse_segment(host, ends, segment);
            }
            Phase::SynSent if !segment.ack() => {}
            Phase::SynSent if segment.rst() => self.end_connection(host, ends, Errno::ECONNREFUSED),
            Phase::SynSent if segment.syn() => {
                connection.next_expected = sequence_number.wrapping_add(1);
                self.send_acknowledgement(host, ends);
                self.record_full_acknowledgement(host, ends);
            }
            Phase::SynSent => {}
            _ if segment.rst() && sequence_number == connection.next_expected => {
                self.end_connection(host, ends, Errno::ECONNRESET);
            }
            _ if segment.rst() => {}
            Phase::SynReceived if segment.syn() => self.send_unacknowledged(host, ends),
            // A challenge ACK (RFC 5961, section 4.2).
            Phase::Established if segment.syn() => self.send_acknowledgement(host, ends),
            _ => {
                if acknowledges_all {
                    self.record_full_acknowledgement(host, ends);
                }
                self.receive_data(host, ends, segment);
            }
        }
    }

    fn record_full_acknowledgement(&mut self, host: HostId, ends: Ends) {
        let connection = self.connection(host, ends);
        connection.oldest_unacknowledged = connection.next_sequence_number();
        connection.unacknowledged.clear();
        connection.retransmission_count = 0;
        let was_opening =
            std::mem::replace(&mut connection.phase, Phase::Established) == Phase::SynSent;
        let (timeout, socket) = (connection.timeout.take(), connection.socket);
        self.cancel(timeout);
        if let Some(socket) = socket.filter(|_| was_opening) {
            self.record_connected(socket);
        }
    }

    fn receive_data(&mut self, host: HostId, ends: Ends, segment: &TcpSlice<'_>) {
        if segment.payload().is_empty() {
            return;
        }
        let (identity, connection) = (self.server_identity(host), self.connection(host, ends));
        let known_len = connection
            .next_expected
            .wrapping_sub(segment.sequence_number());
        let new = segment
            .payload()
            .get(known_len as usize..)
            .unwrap_or_default();
        connection.next_expected = connection.next_expected.wrapping_add(new.len() as u32);
        match connection.socket {
            _ if new.is_empty() => self.send_acknowledgement(host, ends),
            None => self.send_data(host, ends, &[identity]),
            Some(socket) => {
                self.send_acknowledgement(host, ends);
                self.queue_ip_message(socket, new, ends.1);
            }
        }
    }
}
